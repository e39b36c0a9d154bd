//! The stored values after an online restore. The nodes have no entity types, so no work changes
//! them.

use crate::support::{LocalNodes, RespConnection, until};
use simpledynamo_data::{
    entity::{OutgoingMessage, Subscription, Timer, pause::RESTORE_KEY},
    rdb,
    types::{KeyData, StoredEntity},
};
use std::{
    fs,
    time::{Duration, Instant},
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
        timers: vec![timer],
        subscriptions: vec![Subscription {
            topic: "@topic/t/a".into(),
            position: 3,
            ..Default::default()
        }],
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

fn put_entity(client: &mut RespConnection, key: &str) {
    let payload = rdb::dump(&mut busy_entity(1)).unwrap();
    assert_eq!(client.call(&[b"RESTORE", key.as_bytes(), b"0", &payload]), [b"+OK"]);
}

/// Makes the writers of a key wait until the connection is dropped.
fn lock(node: &LocalNodes, key: &str) -> RespConnection {
    let mut client = node.connect("1");
    client.ok(&format!("DYNAMO LOAD {key} BEGIN list REPLACE"));
    client
}

fn restore_key(node: &LocalNodes) -> String {
    node.connect("1").ask(&format!("GET {RESTORE_KEY}"))
}

/// Starts a restore into the emptied cluster, which then waits for the lock of `gate`.
fn stall(node: &mut LocalNodes) -> RespConnection {
    let mut client = node.connect("1");
    client.ok("FLUSHALL");
    let lock = lock(node, "gate");
    node.spawn("restore", &mut node.command("restore all.rdb"));
    until("the large list", || client.ask("EXISTS list") == ":1");
    node.shorten_deadline();
    lock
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
    let lock = stall(&mut node);
    assert!(node.is_running("restore"));
    node.kill("restore");
    drop(lock);
    assert_eq!(client.ask("EXISTS a/full"), ":0");
    client.ok("RPUSH list more");
    let (code, text) = node.output("restore all.rdb");
    assert!(code == 1 && text.contains("\"list\" is not copied"), "{text}");
    assert!(text.contains("4 keys copied") && text.contains(" 1 failed"), "{text}");
    // This entity cannot be paused, so it would work while a key is missing.
    assert_eq!(client.ask("EXISTS a/full"), ":0");
    assert!(text.contains("too large for a pause"), "{text}");
    client.ok("RPOP list");
    assert!(node.run("restore all.rdb").unwrap().contains("6 keys copied"));
}

#[test]
fn an_entity_without_a_slash_in_its_key_is_resumed() {
    let node = LocalNodes::single("");
    put_entity(&mut node.connect("1"), "saved");
    let before = dumps(&node, &[(0, "saved")]);
    node.run("backup all.rdb").unwrap();
    node.run("restore all.rdb --replace").unwrap();
    assert!(dumps(&node, &[(0, "saved")]) == before);
}

#[test]
fn topics_and_spilled_idempotency_keys_are_written_before_entities() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    for number in 0..20 {
        put_entity(&mut client, &format!("a/{number}"));
        client.ok(&format!("SET @entities/once/{number} reply"));
        assert_eq!(client.ask(&format!("XADD @topic/t/{number} 0-1 json 7")), "0-1");
    }
    node.run("backup all.rdb").unwrap();
    client.ok("FLUSHALL");
    client.ok("MONITOR");
    node.run("restore all.rdb").unwrap();
    let commands = std::iter::repeat_with(|| client.reply().concat());
    let keys = commands.filter_map(|line| line.split_once(r#""RESTORE" ""#)?.1.chars().next());
    assert_eq!(String::from_iter(keys.take(60)), "@".repeat(40) + &"a".repeat(20));
}

#[test]
fn another_file_does_not_end_the_pause_of_an_unfinished_restore() {
    let mut node = backed_up();
    node.connect("1").ok("DEL gate");
    node.run("backup other.rdb").unwrap();
    let lock = stall(&mut node);
    node.kill("restore");
    drop(lock);
    let before = restore_key(&node);
    for line in ["import other.rdb", "restore other.rdb --missing", "restore other.rdb --replace"] {
        let (code, text) = node.output(line);
        assert!(code == 1 && text.contains("another file"), "{text}");
        assert_eq!(restore_key(&node), before);
    }
    node.run("entities resume").unwrap();
    node.run("import other.rdb").unwrap();
}

#[test]
fn a_pause_that_is_taken_over_lasts_until_pending_writes_have_ended() {
    let node = LocalNodes::single("");
    node.shorten_deadline();
    node.connect("1").call(&[b"SET", RESTORE_KEY.as_bytes(), b"filling 0000000000000001 2"]);
    let begun = Instant::now();
    let (code, text) = node.output("entities resume");
    assert!(code == 0 && text.contains("pending writes"), "{text}");
    assert!(begun.elapsed() >= Duration::from_secs(1));
    assert!(!node.output("entities resume").1.contains("pending writes"));
}

#[test]
fn a_restore_that_is_overtaken_by_a_resumption_keeps_its_pause_visible() {
    let mut node = backed_up();
    let lock = stall(&mut node);
    // `entities resume` writes this value, and deletes it at its end.
    node.connect("1").call(&[b"SET", RESTORE_KEY.as_bytes(), b"resuming 0000000000000000 2"]);
    drop(lock);
    assert_eq!(node.exit_code("restore"), Some(1));
    assert!(restore_key(&node).starts_with("merging"), "{}", restore_key(&node));
}

const LIBRARY: &[u8] = b"#!lua name=mine\nredis.register_function('one', function() return 1 end)";

/// Starts a command that has written all keys, and waits for the lock of an entity to resume it.
fn stall_resumption(line: &str) -> (LocalNodes, RespConnection) {
    let mut node = LocalNodes::single("");
    let mut client = node.connect("1");
    put_entity(&mut client, "a/1");
    assert_eq!(client.call(&[b"FUNCTION", b"LOAD", LIBRARY]), [b"mine"]);
    node.run("backup all.rdb").unwrap();
    client.ok("FUNCTION FLUSH");
    client.ok("RENAME a/1 a/stranger");
    let lock = lock(&node, "a/stranger");
    node.spawn("restore", &mut node.command(line));
    until("the last key", || restore_key(&node).starts_with("resuming"));
    node.shorten_deadline();
    (node, lock)
}

#[test]
fn libraries_are_loaded_before_the_entities_resume() {
    for line in ["restore all.rdb --replace", "import all.rdb"] {
        let (node, _lock) = stall_resumption(line);
        assert_eq!(node.connect("1").ask("FCALL one 0"), ":1");
    }
}

#[test]
fn a_restore_that_fails_while_it_resumes_is_not_rewound_by_its_repetition() {
    let (mut node, lock) = stall_resumption("restore all.rdb --replace");
    // The lock delays one entity, so the other one shows that the resumption has begun.
    until("the resumption", || {
        dumps(&node, &[(0, "a/1")])[0] == rdb::dump(&mut busy_entity(1)).unwrap()
    });
    assert_eq!(node.connect("1").ask(&format!("DEL {RESTORE_KEY}")), ":1");
    drop(lock);
    assert_eq!(node.exit_code("restore"), Some(1));
    let (code, text) = node.output("restore all.rdb --replace");
    assert!(code == 0 && text.contains("only its entities resume"), "{text}");
}

#[test]
fn refused_users_are_restored_without_rewinding_the_keys() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    client.ok("SET a 1");
    client.ok("ACL SETUSER app");
    node.run("backup all.rdb").unwrap();
    client.ok("FLUSHALL");
    client.ok("ACL SETUSER default -@admin");
    for _ in 0..2 {
        let (code, text) = node.output("restore all.rdb");
        assert!(code == 1 && text.contains("--settings without --replace"), "{text}");
    }
}

#[test]
fn a_backup_of_an_unfinished_restore_is_reported() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    for (phase, is_partial) in [("filling", true), ("resuming", false)] {
        client.ok("SET a 1");
        let value = format!("{phase} 0000000000000001 2");
        client.call(&[b"SET", RESTORE_KEY.as_bytes(), value.as_bytes()]);
        node.run("backup all.rdb").unwrap();
        let _ = fs::remove_file(node.path("redis.rdb"));
        for line in ["convert all.rdb redis.rdb --for redis-8", "import all.rdb", "restore all.rdb"]
        {
            client.ok("FLUSHALL");
            let (code, text) = node.output(line);
            assert!(code == 0 && text.contains("unfinished restore") == is_partial, "{text}");
            assert_eq!(client.ask(&format!("EXISTS {RESTORE_KEY}")), ":0");
        }
    }
}

#[test]
fn only_an_administrator_resumes_an_entity() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    client.ok("ACL SETUSER app on nopass ~* +dynamo -@dangerous");
    client.ok("AUTH app any");
    assert!(client.ask("DYNAMO RESUME a/1").contains("NOPERM"));
}
