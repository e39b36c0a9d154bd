//! Idempotency keys on a real node: after an edit of the message's type, and after a rewind.

use crate::{
    runtime,
    support::{LocalNodes, RespConnection},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Failed, Handle, Joining, Ring, entity};

/// More than a row holds.
const LARGE_BYTES: usize = 1_100_000;

#[derive(Default, Serialize, Deserialize)]
struct OldAccount(u64);
#[derive(Default, Serialize, Deserialize)]
struct Account(u64);
#[derive(Serialize, Deserialize)]
struct OldPay {
    cents: u64,
}
#[derive(Serialize, Deserialize)]
struct Pay {
    #[serde(default)]
    receipt_bytes: usize,
    cents: u64,
}

impl Handle<OldPay> for OldAccount {
    type Reply = (u64, String);
    fn handle(&mut self, _: OldPay, _: &mut Cx<Self>) -> (u64, String) {
        panic!("no node runs this version")
    }
}

impl Handle<Pay> for Account {
    type Reply = (u64, String);
    fn handle(&mut self, pay: Pay, _: &mut Cx<Self>) -> (u64, String) {
        self.0 += pay.cents;
        (self.0, "x".repeat(pay.receipt_bytes))
    }
}

entity!(OldAccount as "account": OldPay as "Pay");
entity!(Account as "account": Pay);

fn open(cluster: &LocalNodes) -> Joining {
    Ring::open(cluster.path("cluster.toml")).unwrap().data_dir(cluster.dir.path())
}

#[test]
fn asks_tells_and_atomic_calls_are_repeated_by_a_newer_client() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let _node = open(&cluster).with::<Account>().join(1).unwrap();
    cluster.wait_in_sync();
    let client = open(&cluster).visit().unwrap();
    let old = |id| client.get::<OldAccount>("a").once(id);
    let new = |id| client.get::<Account>("a").once(id);
    let pay = |cents| Pay { receipt_bytes: 0, cents };
    runtime().block_on(async {
        let asked = old("ask").ask(OldPay { cents: 1 }).await.unwrap();
        old("tell").tell(OldPay { cents: 2 }).unwrap();
        client.flush().await.unwrap();
        let other = client.get::<OldAccount>("b").call(OldPay { cents: 3 });
        let both = client.atomically((old("both").call(OldPay { cents: 3 }), other)).await.unwrap();

        assert_eq!(new("ask").ask(pay(1)).await, Ok(asked));
        new("tell").tell(pay(2)).unwrap();
        client.flush().await.unwrap();
        let other = client.get::<Account>("b").call(pay(3));
        assert_eq!(client.atomically((new("both").call(pay(3)), other)).await, Ok(both));
        assert!(matches!(new("ask").ask(pay(2)).await, Err(Failed::NotHandled(_))));
        assert_eq!(new("last").ask(pay(0)).await.unwrap().0, 6);
    });
}

#[test]
fn a_rewound_entity_handles_its_later_messages_again() {
    let cluster = LocalNodes::configure(&[1], "replicas = 1");
    let node = open(&cluster).with::<Account>().join(1).unwrap();
    cluster.wait_in_sync();
    let runtime = runtime();
    let mut redis = RespConnection::to(cluster.client_port("1"));
    let pay = |name: &str, id: &str| {
        let receipt_bytes = if id.starts_with("large") { LARGE_BYTES } else { 0 };
        let account = node.get::<Account>(name).once(id);
        let (paid, receipt) =
            runtime.block_on(account.ask(Pay { receipt_bytes, cents: 1 })).unwrap();
        assert_eq!(receipt.len(), receipt_bytes);
        paid
    };
    assert_eq!(["small-1", "large-1"].map(|id| pay("a", id)), [1, 2]);
    cluster.run("backup before.rdb").unwrap();
    assert_eq!(["small-2", "large-2", "large-3"].map(|id| pay("a", id)), [3, 4, 5]);
    assert_eq!(pay("other", "large-2"), 1);
    assert_eq!(redis.lines("KEYS @entities/once/*").len(), 4, "large replies are spilled");

    cluster.run("restore before.rdb --replace").unwrap();
    let ids = ["large-3", "large-2", "small-2", "large-1", "small-1", "large-3"];
    assert_eq!(ids.map(|id| pay("a", id)), [3, 4, 5, 2, 1, 3]);

    redis.ask("DEL account/a");
    assert_eq!(ids.map(|id| pay("a", id)), [1, 2, 3, 4, 5, 1]);
    assert_eq!(["large-2", "small-1"].map(|id| pay("other", id)), [1, 2]);

    redis.ask("FLUSHALL");
    assert_eq!(["large-1", "large-3", "small-2"].map(|id| pay("a", id)), [1, 2, 3]);
}
