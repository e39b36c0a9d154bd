//! The Rust interface of release 0.2.0, as its README, `docs/actors.md` and `docs/harness.md` show.

use crate::support::{LONG_DEADLINE, WAIT_TIMEOUT, free_ports};
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, EntityRef, Failed, Handle, JoinError, Joining, Look, Ring, entity,
    harness::{Cluster, Command, Config, Failure, Key, Mix, Rng, ms},
};
use simpledynamo_protocol::message::Accepted;
use std::{error::Error, fs, path::Path};
use tokio::sync::mpsc;

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);
#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
struct Get;

impl Handle<Add> for Counter {
    type Reply = u64;
    fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
        self.0 += n;
        self.0
    }
}

impl Look<Get> for Counter {
    type Reply = u64;
    fn look(&self, _: Get, _: &Cx<Self>) -> u64 {
        self.0
    }
}

entity!(Counter as "counter": Add, Get);

#[derive(Default, Serialize, Deserialize)]
struct Order(bool);
#[derive(Serialize, Deserialize)]
struct Pay;
#[derive(Serialize, Deserialize)]
struct Ship;

impl Handle<Pay> for Order {
    type Reply = ();
    fn handle(&mut self, _: Pay, cx: &mut Cx<Self>) {
        self.0 = true;
        cx.send::<Counter, _>("sales", Add(10));
        cx.after(ms(10), Ship);
    }
}

impl Handle<Ship> for Order {
    type Reply = ();
    fn handle(&mut self, _: Ship, cx: &mut Cx<Self>) {
        cx.job("mail", cx.key.clone());
    }
}

fn older(version: u64, state: &[u8]) -> Option<Order> {
    postcard::from_bytes(state).ok().filter(|_| version == 1).map(Order)
}

entity!(Order as "order", version 2, from older: Pay as "pay-2", Ship);

fn open(dir: &Path) -> Result<Joining, JoinError> {
    Ok(Ring::open(dir.join("cluster.toml"))?.data_dir(dir).with::<Counter>().with::<Order>())
}

/// Repeats a message with an idempotency key until it is handled.
async fn add_once(counter: EntityRef<Counter>, id: &str, n: u64) -> u64 {
    let counter = counter.once(id).within(WAIT_TIMEOUT);
    loop {
        match counter.ask(Add(n)).await {
            Ok(sum) => return sum,
            Err(Failed::NotHandled(_) | Failed::Unknown) => tokio::task::yield_now().await,
        }
    }
}

#[tokio::test]
async fn messages_timers_jobs_and_watches() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let [client, peer, http] = [0; 3].map(|_| format!("\"127.0.0.1:{}\"", free_ports(1)[0]));
    let node = format!("[[node]]\nid = 1\nclient = {client}\npeer = {peer}\nhttp = {http}\n");
    fs::write(dir.path().join("cluster.toml"), format!("replicas = 1\n{LONG_DEADLINE}{node}"))?;
    let (outbox, mut mails) = mpsc::unbounded_channel();
    let send = move |to: String, _| std::future::ready(outbox.send(to));
    let node = open(dir.path())?.job("mail", send).join(1)?;
    let client = open(dir.path())?.visit()?;

    let program = async {
        assert_eq!(add_once(node.get("sales"), "first", 1).await, 1);
        assert_eq!(add_once(client.get("sales"), "first", 1).await, 1);
        let mut sales = node.get::<Counter>("sales").watch();
        node.get::<Order>("17").tell(Pay)?;
        while sales.changed().await?.0 != 11 {}
        assert_eq!(client.get::<Counter>("sales").look(Get).await?, 11);
        assert_eq!(mails.recv().await.as_deref(), Some("17"));
        Ok(())
    };
    tokio::time::timeout(WAIT_TIMEOUT, program).await?
}

fn count(_client: u32, n: u64, _: &mut Rng) -> (Key, Command) {
    entity::ask::<Counter, _>("a", &Add(n)).unwrap()
}

#[test]
fn entities_under_the_harness() -> Result<(), Failure> {
    let mut t = Config::new(1).with::<Counter>().start();
    let first = t.holders("counter/a")?[0];
    t.crash_when(move |e| e.received::<Accepted>().at(first).nth(20));
    t.after(ms(400), move |t| t.restart(first).keep_disk());
    t.disk("5556").low(ms(50));
    t.disk("5556").spent(ms(50));
    let history = t.clients(5).run(Mix::default().asking(count)).operations(200)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}
