//! The data of release 0.5.0 (1c606e4): an entity's subscription, a singleton's lease and token,
//! and counters that a pipeline wrote in runs.
//!
//! The clusters are those of `dynamo init`, and their nodes ran `1c606e4/shop.rs`. The singleton
//! issued one invoice. The subscriber handled sales 1 to 3. The nodes then restarted without its
//! type, so that sales 4 and 5 wait in the topic, and were killed.

use crate::{
    Cluster, awaited, isolated,
    shop::{Bill, Billing, Invoices, Revenue, SALES},
};

async fn check_shop(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let ring = &cluster
        .join(|it| it.with::<Revenue>().with::<Invoices>().singleton("billing", Billing::new))[0];
    cluster.nodes.wait_in_sync();
    let mut client = cluster.clients().remove(0);
    for n in 0..10 {
        assert_eq!(client.ask(&format!("GET count:{n}")), "20");
    }

    assert_eq!(ring.topic(SALES, "oslo").publish(600).await, Ok(6));
    let mut revenue = ring.get::<Revenue>("all").watch();
    let handled = loop {
        let Revenue(handled) = revenue.changed().await.unwrap();
        if handled.last() == Some(&(6, 600)) {
            break handled;
        }
    };
    assert_eq!(handled, Vec::from_iter((1..=6).map(|n| (n, 100 * n))));

    // On a busy host, an instance can lose its lease during the call.
    let tokens = loop {
        if let Ok((_, Some(tokens))) = ring.singleton::<Billing>("billing").send(Bill).await {
            break tokens;
        }
    };
    let (stored, later) = tokens.split_first().unwrap();
    assert!(!later.is_empty() && later.iter().all(|token| token > stored), "{tokens:?}");
}

archive_tests!(data_of_1c606e4, "1c606e4", isolated(awaited(check_shop)), quick, quick);
