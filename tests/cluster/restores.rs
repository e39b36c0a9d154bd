//! The stored values after an online restore. The nodes have no entity types, so no work changes
//! them.

use crate::support::{LocalNodes, until};
use simpledynamo_data::{
    entity::{OutgoingMessage, Timer, subscriptions},
    rdb,
    types::{KeyData, StoredEntity},
};

const LIMIT: usize = 64 * 1024;
const KEYS: [(u8, &str); 5] =
    [(0, "a/busy"), (3, "a/busy"), (0, "a/full"), (0, "list"), (0, "set")];

fn busy_entity(state_bytes: usize) -> KeyData {
    let message = OutgoingMessage { to: "a/b".into(), message: "M".into(), ..Default::default() };
    let timer = Timer { at: 5, name: "t".into(), period: 9, ..Timer::default() };
    let entity = StoredEntity {
        state: vec![1; state_bytes].into(),
        outbox: [message.clone(), message].into(),
        timers: vec![timer, subscriptions::timer(b"@topic/t/a", "M", Some(3))],
        ..StoredEntity::default()
    };
    KeyData::Entity(entity.into())
}

fn dumps(node: &LocalNodes, keys: &[(u8, &str)]) -> Vec<Vec<u8>> {
    let mut client = node.connect("1");
    let dump = |(database, key): &(u8, &str)| {
        client.ok(&format!("SELECT {database}"));
        client.call(&[b"DUMP", key.as_bytes()]).remove(0)
    };
    keys.iter().map(dump).collect()
}

/// Returns a node with the backup `all.rdb` of [`KEYS`] and the key `gate`.
fn backed_up() -> LocalNodes {
    let node = LocalNodes::single("[limits]\nvalue_bytes = \"64KiB\"");
    let mut client = node.connect("1");
    client.fill("RPUSH list", 2_000, |number| format!("{number:0100}"));
    client.fill("SADD set", 500, |number| format!("member{number}"));
    client.ok("SET gate 1");
    // The length of the full entity's state takes two more bytes.
    let full = LIMIT - busy_entity(0).store(None).value().unwrap().len() - 2;
    for ((database, key), state_bytes) in KEYS.into_iter().zip([1, 2, full]) {
        let payload = rdb::dump(&mut busy_entity(state_bytes)).unwrap();
        client.ok(&format!("SELECT {database}"));
        assert_eq!(client.call(&[b"RESTORE", key.as_bytes(), b"0", &payload]), [b"+OK"]);
    }
    node.run("backup all.rdb").unwrap();
    node
}

#[test]
fn entities_are_unchanged_in_any_database_and_at_the_size_limit() {
    let node = backed_up();
    let before = dumps(&node, &KEYS[..4]);
    node.run("restore all.rdb --replace").unwrap();
    assert!(dumps(&node, &KEYS[..4]) == before);
    for option in ["", " --missing"] {
        node.connect("1").ok("FLUSHALL");
        assert!(node.run(&format!("restore all.rdb{option}")).unwrap().contains("6 keys copied"));
        assert!(dumps(&node, &KEYS[..4]) == before);
    }
}

#[test]
fn a_repetition_accepts_only_the_collections_that_it_would_write() {
    let mut node = backed_up();
    let mut client = node.connect("1");
    client.ok("FLUSHALL");
    // The restore waits for this load, and so does not begin its last pass.
    let mut lock = node.connect("1");
    lock.ok("DYNAMO LOAD gate BEGIN list REPLACE");
    node.spawn("restore", &mut node.command("restore all.rdb"));
    until("the large list", || client.ask("EXISTS list") == ":1");
    assert!(node.is_running("restore"));
    node.kill("restore");
    drop(lock);
    assert_eq!(client.ask("EXISTS a/full"), ":0");
    client.ok("RPUSH list more");
    let (code, text) = node.output("restore all.rdb");
    assert!(code == 1 && text.contains("\"list\" is not copied"), "{text}");
    assert!(text.contains("5 keys copied") && text.contains(" 1 failed"), "{text}");
    client.ok("RPOP list");
    assert!(node.run("restore all.rdb").unwrap().contains("6 keys copied"));
}
