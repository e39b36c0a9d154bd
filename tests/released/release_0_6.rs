//! The data of release 0.6.0 (fb8c22a): tables, idempotency keys, and messages and jobs that wait.
//!
//! The clusters are those of `dynamo init`, and their nodes ran `fb8c22a/market.rs` four times:
//!
//! 1. The bank bought twice at each shop, and all messages and jobs were handled.
//! 2. A turnstile got 40 idempotency keys by `DYNAMO CALL`. The wall clock showed the year 2100, so
//!    that they have not expired.
//! 3. Without the shops' type, the bank bought twice more at each shop.
//! 4. Without the bank's type and the job's function, each shop made these sales and two others.
//!    The nodes were then killed. Four deposits, two answers and four jobs of each shop wait.

use crate::{
    Cluster, awaited, isolated,
    market::{Bank, Event, Journal, Sell, Shop, Turnstile, ship},
    support::{RespConnection, until},
};
use simpledynamo::Ring;
use std::collections::BTreeSet;
use tokio::sync::watch;

const SHOPS: [&str; 3] = ["oslo", "rome", "york"];
const WAITING_JOBS: usize = 4 * SHOPS.len();
const VISITORS: u64 = 40;
/// The test adds two sales to the six of each shop. The answer to the last deposit shows that the
/// shop's earlier messages have been delivered.
const LAST_SALE: u64 = 8;

/// Starts all nodes. Their jobs do not proceed until `may_ship` is true.
fn join(cluster: &Cluster, may_ship: &watch::Receiver<bool>) -> Vec<Ring> {
    cluster.join(|joining| {
        let may_ship = may_ship.clone();
        let joining = joining.with::<Shop>().with::<Bank>().with::<Turnstile>();
        joining.job("ship", move |sale, cx| {
            let mut may_ship = may_ship.clone();
            async move {
                may_ship.wait_for(|may| *may).await.unwrap();
                ship(sale, cx).await
            }
        })
    })
}

/// Checks a shop's journal once it is complete. Returns the ids of the shop's jobs.
async fn check_shop(ring: &Ring, name: &str) -> Vec<String> {
    let shop = ring.get::<Shop>(name);
    let mut changes = shop.watch();
    // Each sale is recorded and shipped, and every second one is credited.
    while changes.changed().await.unwrap().events < 2 * LAST_SALE + LAST_SALE / 2 {}
    let mut sold = Vec::new();
    let mut credited = Vec::new();
    let mut shipped = Vec::new();
    let mut jobs = Vec::new();
    for (_, event) in shop.look(Journal).await.unwrap() {
        match event {
            Event::Sold(sale) => sold.push(sale),
            Event::Credited(sale) => credited.push(sale),
            Event::Shipped { sale, job } => {
                shipped.push(sale);
                jobs.push(job);
            }
            Event::Confirmed { .. } | Event::Deposited { .. } => panic!("{name} has {event:?}"),
        }
    }
    assert_eq!(sold, Vec::from_iter(1..=LAST_SALE), "{name}");
    assert_eq!(credited, [2, 4, 6, 8], "{name}");
    // Jobs have no order.
    shipped.sort_unstable();
    assert_eq!(shipped, sold, "{name}");
    jobs
}

async fn check_bank(ring: &Ring) {
    let journal = ring.get::<Bank>("central").look(Journal).await.unwrap();
    for name in SHOPS {
        let mut deposited = Vec::new();
        let mut confirmed = Vec::new();
        for (_, event) in &journal {
            match event {
                Event::Deposited { shop, sale } if shop == name => deposited.push(*sale),
                Event::Confirmed { shop, sale } if shop == name => confirmed.push(*sale),
                _ => {}
            }
        }
        assert_eq!(deposited, Vec::from_iter(1..=LAST_SALE), "{name}");
        assert_eq!(confirmed, [1, 2, 3, 4], "{name}");
    }
}

/// Repeats all idempotency keys, before and after this version has added one.
fn check_turnstile(client: &mut RespConnection) {
    const ENTER: &str = "DYNAMO CALL turnstile/gate Enter";
    let stored = 1..=VISITORS;
    let added = VISITORS + 1;
    for visitor in stored.clone().rev().chain([added]).chain(stored).chain([added]) {
        assert_eq!(client.ask(&format!("{ENTER} ID visitor-{visitor}")), visitor.to_string());
    }
    assert_eq!(client.ask(ENTER), (added + 1).to_string());
}

async fn check_market(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let (allow_shipping, may_ship) = watch::channel(false);
    let ring = &join(&cluster, &may_ship)[0];
    cluster.nodes.wait_in_sync();
    let mut client = cluster.clients().remove(0);
    let waiting_jobs = client.lines("KEYS @job/ship/*");
    assert_eq!(waiting_jobs.len(), WAITING_JOBS, "{waiting_jobs:?}");
    allow_shipping.send(true).unwrap();

    for sale in [LAST_SALE - 1, LAST_SALE] {
        for name in SHOPS {
            assert_eq!(ring.get::<Shop>(name).ask(Sell).await, Ok(sale));
        }
    }
    let mut jobs = BTreeSet::new();
    for name in SHOPS {
        for job in check_shop(ring, name).await {
            assert!(jobs.insert(format!("@job/ship/{job}")), "two jobs have the id {job}");
        }
    }
    assert!(waiting_jobs.iter().all(|job| jobs.contains(job)), "{waiting_jobs:?} in {jobs:?}");
    until("all jobs have ended", || client.lines("KEYS @job/ship/*").is_empty());
    check_bank(ring).await;
    check_turnstile(&mut client);
    assert_eq!(client.ask("HLEN @entities/dead-letters"), ":0");
}

archive_tests!(data_of_fb8c22a, "fb8c22a", isolated(awaited(check_market)), quick, quick);
