//! A canary and a rolling deploy on five real processes under load.

use crate::{
    IDS, child,
    seeds::by_scale,
    support::{LocalNodes, retry, runtime, until},
    versions::{self, Book, Show, Step, combined, old, raised},
};
use futures::future::join_all;
use simpledynamo::{Failed, Ring, harness::Rng};
use std::{
    collections::BTreeMap,
    env,
    io::Read,
    process::Stdio,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    time::{Duration, Instant},
};

const VERSION: &str = "LEDGER_VERSION";
const LEDGERS: u64 = 40;
const SUBSCRIBERS: u64 = 2;
const CALLERS: u64 = 8;

#[test]
#[ignore = "runs as a child process of another test"]
fn manual_node() {
    let id: u32 = env::var(crate::NODE).unwrap().parse().unwrap();
    let joining = Ring::open("cluster.toml").unwrap();
    let joining = match &env::var(VERSION).unwrap()[..] {
        "combined" => joining.with::<combined::Ledger>(),
        "raised" => joining.with::<raised::Ledger>(),
        _ => joining.with::<old::Ledger>(),
    };
    let _ring = joining.join(id).unwrap();
    // The test holds the other end of standard input until it ends.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

fn spawn(nodes: &mut LocalNodes, id: u32, version: &str) {
    let mut command = child("deploys::manual_node", id);
    nodes.spawn(&id.to_string(), command.env(VERSION, version).stdin(Stdio::piped()));
}

#[derive(Default)]
struct Load {
    sends_new_messages: AtomicBool,
    is_stopped: AtomicBool,
    messages: AtomicU32,
    /// The messages that add to a count.
    counted: AtomicU32,
    /// The calls that were repeated after an overload or an outage.
    repeated: AtomicU32,
}

/// Stops the load when the test ends, also by a panic.
struct Running<'a>(&'a Load);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, SeqCst);
    }
}

impl Load {
    async fn run(&self, ring: &Ring, caller: u64) {
        let mut rng = Rng::new(caller, 0);
        while !self.is_stopped.load(SeqCst) {
            let id = self.messages.fetch_add(1, SeqCst).to_string();
            let number = rng.below(LEDGERS);
            let to = rng.below(LEDGERS).to_string();
            let step = match rng.below(100) {
                0..5 if number.is_multiple_of(2) => Step::Mark,
                0..45 => Step::Count,
                45..75 => Step::Send { to: to.clone(), is_ask: rng.chance(400) },
                75..95 => Step::SetTimers { millis: rng.below(1_000) },
                _ => Step::Publish,
            };
            let is_count = matches!(step, Step::Count);
            let is_new = self.sends_new_messages.load(SeqCst) && rng.chance(500);
            let is_atomic = is_count && rng.chance(300);
            let ledger = ring.get::<old::Ledger>(number.to_string());
            self.counted.fetch_add(u32::from(is_count) + u32::from(is_atomic), SeqCst);
            if !is_atomic && rng.chance(200) {
                ledger.tell(old::Do::new(step)).unwrap();
                continue;
            }
            let ledger = ledger.once(&id);
            let call = async || match (is_atomic, is_new) {
                (true, _) => {
                    let count = || old::Do::new(Step::Count);
                    let other = ring.get::<old::Ledger>(&to);
                    ring.atomically((ledger.call(count()), other.call(count()))).await.map(drop)
                }
                (false, true) => {
                    let ledger = ring.get::<combined::Ledger>(number.to_string()).once(&id);
                    ledger.ask(combined::Do::new(step.clone())).await.map(drop)
                }
                (false, false) => ledger.ask(old::Do::new(step.clone())).await.map(drop),
            };
            while let Err(failed) = call().await {
                assert!(
                    !matches!(&failed, Failed::NotHandled(it) if it.contains("REFUSED")),
                    "{failed}"
                );
                self.repeated.fetch_add(1, SeqCst);
            }
        }
    }

    fn until_more(&self, messages: u32, span: Duration) {
        let (before, began) = (self.messages.load(SeqCst), Instant::now());
        retry(span + Duration::from_secs(120), Duration::from_millis(50), || {
            let sent = self.messages.load(SeqCst) - before;
            let is_done = sent >= messages && began.elapsed() >= span;
            if is_done { Ok(()) } else { Err(format!("only {sent} messages were sent")) }
        });
    }
}

/// At full scale, the canary is alone for two minutes.
fn deploy_under_load(replication: &str, version: &str) {
    let mut nodes = LocalNodes::configure(&IDS, &format!("replication = {replication:?}"));
    IDS.iter().for_each(|id| spawn(&mut nodes, *id, "old"));
    nodes.wait_in_sync();
    let ring = Ring::open(nodes.path("cluster.toml")).unwrap().visit().unwrap();
    for name in 0..SUBSCRIBERS {
        let ledger = ring.get::<old::Ledger>(name.to_string());
        until("a subscription", || {
            runtime().block_on(ledger.ask(old::Do::new(Step::Subscribe))).is_ok()
        });
    }
    let load = Load::default();
    std::thread::scope(|scope| {
        let _running = Running(&load);
        scope.spawn(|| runtime().block_on(join_all((0..CALLERS).map(|it| load.run(&ring, it)))));
        load.until_more(50, Duration::ZERO);
        for (index, id) in IDS.into_iter().enumerate() {
            nodes.kill(&id.to_string());
            spawn(&mut nodes, id, version);
            nodes.wait_in_sync();
            load.sends_new_messages.store(version == "combined", SeqCst);
            let seconds = if index == 0 { by_scale(0, 120) } else { 0 };
            load.until_more(if index == 0 { 400 } else { 50 }, Duration::from_secs(seconds));
        }
    });
    assert_eq!(runtime().block_on(ring.flush()), Ok(()));
    let book = |name: String| -> Result<(String, Book), String> {
        let book = runtime().block_on(ring.get::<old::Ledger>(&name).look(Show));
        book.map(|book| (name, book)).map_err(|failed| failed.to_string())
    };
    let counted: u32 = retry(Duration::from_secs(120), Duration::from_millis(200), || {
        let books: BTreeMap<_, _> =
            (0..LEDGERS).map(|it| book(it.to_string())).collect::<Result<_, _>>()?;
        versions::check(&books, SUBSCRIBERS).map(|()| books.values().map(|it| it.count).sum())
    });
    assert_eq!(counted, load.counted.load(SeqCst));
    let letters = nodes.client("5554").ask("HLEN @entities/dead-letters");
    assert_eq!(letters, ":0");
    let Load { messages, repeated, .. } = &load;
    println!(
        "{replication}, {version}: {messages:?} messages, {repeated:?} repeated by their caller"
    );
}

#[test]
#[ignore = "long tier"]
fn a_deploy_of_all_compatible_edits_refuses_no_message() {
    deploy_under_load("quorum", "combined");
}

#[test]
#[ignore = "long tier"]
fn a_deploy_of_a_raised_version_refuses_no_message_with_chains() {
    deploy_under_load("chain", "raised");
}
