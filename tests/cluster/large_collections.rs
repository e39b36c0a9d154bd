//! Collections above the size of the largest value, on real processes: reads, catch-up, drafts,
//! garbage collection, limits, and what an operator sees of them.

use crate::support::{LocalNodes, NIL, RespConnection, hex, strategy_tests, until, until_some};
use std::ops::Range;

const THREE: [&str; 3] = ["1", "2", "3"];
/// One of four nodes is no replica of a key.
const FOUR: [&str; 4] = ["1", "2", "3", "4"];

/// Each key is named after its type.
const KEYS: [&str; 5] = ["list", "set", "zset", "hash", "stream"];
/// Together 1.2 MB. Few large elements keep an unoptimized build fast.
const ELEMENTS: usize = 150;
const ELEMENT_BYTES: usize = 8_000;
const COLLECTION_BYTES: usize = ELEMENTS * ELEMENT_BYTES;

/// Sends the words of `command`, followed by `more`. The reply must not be an error.
#[track_caller]
fn call(client: &mut RespConnection, command: &str, more: &[String]) -> Vec<String> {
    let reply = client.lines(format!("{command} {}", more.join(" ")).trim_end());
    assert!(reply.first().is_none_or(|it| !it.starts_with('-')), "{command}: {reply:?}");
    reply
}

fn element(number: usize) -> String {
    format!("{number:07},").repeat(ELEMENT_BYTES / 8)
}

fn elements(numbers: Range<usize>) -> Vec<String> {
    numbers.map(element).collect()
}

/// Each element after its number.
fn pairs(numbers: Range<usize>) -> Vec<String> {
    numbers.flat_map(|number| [number.to_string(), element(number)]).collect()
}

/// Adds these elements to the collection of each type.
fn add(client: &mut RespConnection, numbers: Range<usize>) {
    call(client, "RPUSH list", &elements(numbers.clone()));
    call(client, "SADD set", &elements(numbers.clone()));
    call(client, "ZADD zset", &pairs(numbers.clone()));
    call(client, "HSET hash", &pairs(numbers.clone()));
    for number in numbers.clone() {
        client.send(&["XADD", "stream", &format!("1-{number}"), "f", &element(number)]).unwrap();
    }
    numbers.for_each(|number| assert_eq!(client.reply(), [format!("1-{number}")]));
}

/// Checks every element of each collection. `assert_eq!` would print megabytes.
fn check_all(nodes: &LocalNodes, id: &str) {
    let (mut client, all) = (nodes.connect(id), 0..ELEMENTS);
    let mut read = |command| client.lines(command);
    assert!(read("LRANGE list 0 -1") == elements(all.clone()), "the list at {id}");
    assert!(read("ZRANGE zset 0 -1") == elements(all.clone()), "the sorted set at {id}");
    let mut members = read("SMEMBERS set");
    members.sort();
    assert!(members == elements(all.clone()), "the set at {id}");
    let mut fields: Vec<_> = read("HGETALL hash").chunks(2).map(<[String]>::to_vec).collect();
    fields.sort_by_key(|pair| pair[0].parse::<usize>().unwrap());
    assert!(fields.concat() == pairs(all.clone()), "the hash at {id}");
    let entries = all.flat_map(|number| [format!("1-{number}"), "f".to_owned(), element(number)]);
    assert!(read("XRANGE stream - +") == Vec::from_iter(entries), "the stream at {id}");
}

fn total(nodes: &LocalNodes, ids: &[&str], metric: &str) -> usize {
    ids.iter().map(|id| nodes.metric(id, metric)).sum()
}

/// The web page's lookup must describe the collection, and not its root.
fn check_key_view(nodes: &LocalNodes, key: &str) {
    let view = until_some("three equal replicas", || {
        let view = nodes.get("1", &format!("/view/key/{}", hex(key)));
        Some(view.parse::<serde_json::Value>().unwrap()).filter(|view| view["agree"] == true)
    });
    let stored = &view["replicas"][0]["stored"];
    assert!(stored["type"] == key && stored["elements"] == ELEMENTS, "{stored}");
    assert!(stored["paged"] == true && stored["value"] == "", "{stored}");
    assert!(stored["bytes"].as_u64().unwrap() >= COLLECTION_BYTES as u64, "{stored}");
}

fn check_reads_and_deletion(replication: &str) {
    let nodes = LocalNodes::new(&FOUR, replication).started();
    // One command with all elements needs a draft.
    add(&mut nodes.connect("1"), 0..ELEMENTS);
    FOUR.iter().for_each(|id| check_all(&nodes, id));
    KEYS.iter().for_each(|key| check_key_view(&nodes, key));
    assert!(total(&nodes, &FOUR, "dynamo_pages_cache_bytes") > COLLECTION_BYTES);

    let removed = || total(&nodes, &FOUR, "dynamo_pages_removed_bytes_total");
    let stored = 3 * KEYS.len() * COLLECTION_BYTES;
    assert!(removed() < stored / 10);
    assert_eq!(nodes.connect("2").ask(&format!("DEL {}", KEYS.join(" "))), ":5");
    until("the removal of all pages", || removed() >= stored);
    assert_eq!(total(&nodes, &FOUR, "dynamo_pages_lost_total"), 0);
}

strategy_tests!(
    every_node_reads_them_and_del_frees_their_pages,
    check_reads_and_deletion,
    long,
    long
);

fn check_losses(replication: &str) {
    let mut nodes = LocalNodes::new(&THREE, replication).started();
    add(&mut nodes.connect("1"), 0..ELEMENTS / 2);
    nodes.kill("3");
    add(&mut nodes.connect("1"), ELEMENTS / 2..ELEMENTS - 1);
    // The pages of the last write travel with its record, and so do not count as copied.
    add(&mut nodes.connect("1"), ELEMENTS - 1..ELEMENTS);
    // Node 3 lacks half of the pages when it becomes necessary for a quorum.
    nodes.start("3");
    until("node 3", || nodes.connect("3").ask("PING") == "+PONG");
    nodes.kill("1");
    check_all(&nodes, "3");
    nodes.start("1");
    nodes.wait_in_sync();

    // In the end, every page is a copy that catch-up has made.
    for id in THREE {
        nodes.wipe(id);
        nodes.start(id);
        nodes.wait_in_sync();
        let copied = nodes.metric(id, "dynamo_pages_copied_bytes_total");
        assert!(copied >= KEYS.len() * COLLECTION_BYTES, "{id} is in sync after {copied} bytes");
        let pages = nodes.metric(id, "dynamo_pages_copied_total");
        assert!(pages > 0 && nodes.metric(id, "dynamo_pages_fetched_total") >= pages);
        assert!(nodes.get(id, "/status").contains(&format!("\"copied_pages\":{pages},")));
    }
    check_all(&nodes, "1");
    assert!(total(&nodes, &THREE, "dynamo_pages_read_total") > 0);
}

strategy_tests!(they_survive_an_absence_and_the_loss_of_each_disk, check_losses, long, long);

fn check_interrupted_rename(replication: &str) {
    const PARTS: usize = 8;
    let mut nodes = LocalNodes::new(&THREE, replication).started();
    let (mut client, all) = (nodes.connect("1"), elements(0..PARTS * 100));
    all.chunks(100).for_each(|part| drop(call(&mut client, "RPUSH old", part)));
    client.ok("RPUSH new before");
    nodes.wait_in_sync();

    // The draft has a dozen pieces. Its node is killed when a replica has received two or three.
    let received = || nodes.metric("2", "dynamo_bridge_received_bytes_total");
    let before = received();
    client.send(&["RENAME", "old", "new"]).unwrap();
    until("the first pieces", || received() > before + (1 << 20));
    nodes.kill("1");

    let mut client = nodes.connect("2");
    let mut read = |key| client.lines(&format!("LRANGE {key} 0 -1"));
    let (old, new) = (read("old"), read("new"));
    println!("the rename took effect: {}", old.is_empty());
    if old.is_empty() {
        assert!(new == all, "the new key has {} elements", new.len());
    } else {
        assert!(old == all && new == ["before"], "{} and {} elements", old.len(), new.len());
        assert_eq!(client.ask("RENAME old new"), "+OK");
        assert!(client.lines("LRANGE new 0 -1") == all);
    }
}

strategy_tests!(
    an_interrupted_rename_leaves_the_old_or_the_new_state,
    check_interrupted_rename,
    long,
    long
);

#[test]
fn a_reply_result_or_element_above_its_limit_is_refused_without_an_effect() {
    // One command may use 16 MiB, and the list has 20 MB.
    let limits = "[limits]\nvalue_bytes = \"64KiB\"\nclient_output_bytes = \"1MiB\"";
    let node = LocalNodes::single(limits);
    let mut client = node.connect("1");
    let part = vec!["x".repeat(50_000); 10];
    (0..40).for_each(|_| drop(call(&mut client, "RPUSH list", &part)));
    client.ok("RPUSH result before");

    for command in ["LRANGE list 0 -1", "LPOP list 400", "SORT list ALPHA STORE result"] {
        let error = client.ask(command);
        let names_limit = error.contains("16777216") && error.contains("client_output_bytes");
        assert!(error.starts_with("-ERR") && names_limit, "{command}: {error:.200}");
    }
    let script = "redis.call('LPOP',KEYS[1])redis.call('RPUSH',KEYS[1],('x'):rep(65537))";
    let error = client.ask(&format!("EVAL {script} 1 list"));
    assert!(
        error.starts_with('-') && error.contains("65536") && error.contains("limits.value_bytes"),
        "{error}"
    );
    let error = node.connect("1").ask(&format!("RPUSH list {}", "x".repeat(65_537)));
    assert!(error.starts_with('-') && error.contains("65536"), "{error}");

    assert_eq!([client.ask("LLEN list"), client.ask("LRANGE result 0 -1")], [":400", "before"]);
    assert!(client.lines("LRANGE list 390 -1") == part);
}

#[test]
#[ignore = "long tier"]
fn one_command_may_add_more_than_a_message_holds() {
    let nodes = LocalNodes::new(&THREE, "quorum").started();
    let mut client = nodes.connect("1");
    assert_eq!(call(&mut client, "RPUSH list", &elements(0..400)), [":400"]);
    assert!(nodes.connect("2").ask("LINDEX list 399") == element(399));
}

#[test]
#[ignore = "long tier"]
fn fields_of_a_paged_hash_expire_across_a_restart() {
    let mut nodes = LocalNodes::new(&THREE, "quorum").started();
    let mut client = nodes.connect("1");
    call(&mut client, "HSET hash", &pairs(0..ELEMENTS));
    assert_eq!(client.ask("HPEXPIREAT hash 4102444800000 FIELDS 2 0 none"), ":1 :-2");
    assert_eq!(client.ask("HPEXPIRE hash 300 FIELDS 3 1 2 3"), ":1 :1 :1");
    THREE.iter().for_each(|id| nodes.kill(id));
    THREE.iter().for_each(|id| nodes.start(id));
    nodes.wait_in_sync();

    let mut client = nodes.connect("2");
    until("the expiry", || client.ask("HLEN hash") == format!(":{}", ELEMENTS - 3));
    assert_eq!(client.ask("HPEXPIRETIME hash FIELDS 3 0 1 4"), ":4102444800000 :-2 :-1");
    assert!(client.lines("HMGET hash 0 1") == [element(0), NIL.to_owned()]);
    let rest = Vec::from_iter((0..ELEMENTS).map(|number| number.to_string()));
    call(&mut client, &format!("HPEXPIRE hash 50 FIELDS {ELEMENTS}"), &rest);
    until("the expiry of the last field", || client.ask("EXISTS hash") == ":0");
}

#[test]
#[ignore = "long tier"]
fn a_diagram_shows_that_a_command_continues_as_a_transaction() {
    let nodes = LocalNodes::new(&THREE, "quorum").started();
    // The coordinator answers another node, or its own.
    for id in THREE {
        let mut client = nodes.connect(id);
        client.ok("DYNAMO FLOW ON");
        call(&mut client, "RPUSH list", &elements(0..ELEMENTS));
        let request = format!("flow --request {}", client.ask("DYNAMO LAST"));
        nodes.until(&request, |diagram| diagram.contains("continues as a transaction"));
    }
    nodes.until("flow --key list --list --limit 100", |list| list.contains(" PIECE "));
}
