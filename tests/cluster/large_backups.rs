//! Backup, restore and import of collections above the value size limit.

use crate::{
    recovery::accept_losses,
    support::{LocalNodes, RespConnection, until},
};
use nix::sys::signal::Signal;
use simpledynamo_data::value::Datum;
use std::fs;

const IDS: [&str; 3] = ["1", "2", "3"];
/// With [`element`], a collection has about 2.4 MB.
const ELEMENTS: usize = 6_000;
/// With so small a cache, a page that the store has removed is gone.
const SMALL_CACHE: &str = "[limits]\ncache_bytes = \"64KiB\"";

fn element(number: usize) -> String {
    format!("{number:0400}")
}

/// Creates a large and a small paged collection of each type, in different databases.
pub(crate) fn fill_all_types(client: &mut RespConnection) {
    for (database, count) in [(0, ELEMENTS), (3, 100)] {
        client.ok(&format!("SELECT {database}"));
        client.fill("RPUSH list", count, element);
        client.fill("SADD set", count, element);
        client.fill("HSET hash", count, |n| format!("f{n} {}", element(n)));
        client.fill("ZADD zset", count, |n| format!("{} {}", n % 97, element(n)));
        client.ok("HPEXPIREAT hash 9999999999000 FIELDS 2 f1 f7");
        client.ok("PEXPIREAT set 99999999999999");
        for id in 1..=count / 20 {
            client.ok(&format!("XADD stream {id}-1 field {}", element(id).repeat(20)));
        }
        client.ok("XGROUP CREATE stream group 0");
        client.ok("XREADGROUP GROUP group reader COUNT 3 STREAMS stream >");
    }
    client.ok("SET string value");
}

pub(crate) fn contents(port: u16) -> Vec<Vec<String>> {
    let (mut client, mut all) = (RespConnection::to(port), Vec::new());
    for database in [0, 3] {
        client.ok(&format!("SELECT {database}"));
        for command in [
            "DBSIZE",
            "GET string",
            "LRANGE list 0 -1",
            "SMEMBERS set",
            "PEXPIRETIME set",
            "HGETALL hash",
            "HPEXPIRETIME hash FIELDS 2 f1 f2",
            "ZRANGE zset 0 -1 WITHSCORES",
            "XRANGE stream - +",
            "XPENDING stream group",
            "XINFO GROUPS stream",
            // Lookups by key depend on the separators.
            "HGET hash f77",
            &format!("SISMEMBER set {}", element(77)),
            &format!("ZRANK zset {} WITHSCORE", element(77)),
            "XRANGE stream 4 4",
        ] {
            let reply = client.lines(command);
            assert!(!reply.concat().starts_with('-'), "{command}: {reply:?}");
            all.push(reply);
        }
    }
    all
}

#[test]
#[ignore = "long tier"]
fn all_types_survive_restore_import_and_offline_restore() {
    let mut nodes = LocalNodes::new(&IDS, "quorum").started();
    let mut client = nodes.connect("1");
    fill_all_types(&mut client);
    let before = contents(nodes.client_port("1"));
    assert_eq!(before[2].len(), ELEMENTS);
    assert!(nodes.run("backup all.rdb").unwrap().starts_with("11 keys"));
    assert!(nodes.run("verify all.rdb").unwrap().contains("11 keys"));

    client.ok("FLUSHALL");
    assert!(nodes.run("restore all.rdb").unwrap().contains("11 keys copied"));
    assert!(contents(nodes.client_port("2")) == before);

    client.ok("SELECT 0");
    client.ok("SET list other");
    client.ok("DEL zset");
    assert!(nodes.run("import all.rdb").unwrap().contains("10 skipped"));
    assert_eq!(client.ask("GET list"), "other");
    assert!(nodes.run("import all.rdb --replace").unwrap().contains("11 keys copied"));
    assert!(contents(nodes.client_port("3")) == before);

    IDS.iter().for_each(|id| nodes.kill(id));
    fs::remove_dir_all(nodes.path("data")).unwrap();
    for id in IDS {
        nodes.run(&format!("restore all.rdb --offline --node {id}")).unwrap();
    }
    let nodes = nodes.started();
    assert!(IDS.iter().all(|id| contents(nodes.client_port(id)) == before));
    let mut client = nodes.connect("1");
    assert_eq!(client.ask("RPUSH list last"), format!(":{}", ELEMENTS + 1));
    assert!(client.ask("DYNAMO LOCAL set").starts_with("(a paged set of "));
}

#[test]
#[ignore = "long tier"]
fn a_slow_backup_without_a_snapshot_has_a_collection_of_one_moment() {
    let mut node = LocalNodes::single(SMALL_CACHE);
    let mut client = node.connect("1");
    client.fill("RPUSH list", ELEMENTS, element);
    // At this rate the backup outlasts the delay of garbage collection.
    node.spawn("backup", &mut node.command("backup slow.rdb --rate 120KiB --no-snapshot"));
    until("the first pages", || {
        client.ok("LMOVE list list LEFT RIGHT");
        client.ask("INFO commandstats").contains("dynamo|pages")
    });
    (0..50).for_each(|_| client.ok("LMOVE list list LEFT RIGHT"));
    client.ok("DEL list");
    assert_eq!(node.exit_code("backup"), Some(0));
    assert_eq!(node.output("restore slow.rdb").0, 0);
    let list = client.lines("LRANGE list 0 -1");
    let first: usize = list.first().expect("the root was not pinned").parse().unwrap();
    assert!(list == Vec::from_iter((0..ELEMENTS).map(|n| element((first + n) % ELEMENTS))));
}

/// Returns a test of whether the node has a page of the key's present root.
fn page_request(
    client: &mut RespConnection,
    key: &str,
) -> impl FnMut(&mut RespConnection) -> bool + use<> {
    let key = key.as_bytes().to_vec();
    let root = client.call(&[b"DYNAMO", b"ROOT", &key, b"0"]).remove(0);
    let root: Datum = postcard::from_bytes(&root).unwrap();
    let names = postcard::to_vec(&[root.root().unwrap().trees[0].pages()[0].0][..]).unwrap();
    move |client| client.call(&[b"DYNAMO", b"PAGES", &key, b"0", b"0", &names]) != [b"$-1"]
}

#[test]
#[ignore = "long tier"]
fn a_backup_starts_a_key_again_if_its_root_is_outdated() {
    let mut node = LocalNodes::single(SMALL_CACHE);
    let mut client = node.connect("1");
    client.fill("RPUSH list", ELEMENTS, element);
    let mut has_old_page = page_request(&mut client, "list");
    node.spawn("backup", &mut node.command("backup slow.rdb --rate 400KiB --no-snapshot"));
    until("the first pages", || client.ask("INFO commandstats").contains("dynamo|pages"));
    node.signal("backup", Signal::SIGSTOP);
    client.ok("DEL list");
    client.fill("RPUSH list", 1_000, |n| element(n + 5));
    until("garbage collection", || {
        // This read evicts the old page from the cache.
        client.ok("LRANGE list 0 -1");
        !has_old_page(&mut client)
    });
    node.signal("backup", Signal::SIGCONT);
    assert_eq!(node.exit_code("backup"), Some(0));
    client.ok("DEL list");
    assert_eq!(node.output("restore slow.rdb").0, 0);
    assert!(client.lines("LRANGE list 0 -1") == Vec::from_iter((5..1_005).map(element)));
}

#[test]
#[ignore = "long tier"]
fn many_small_paged_keys_need_no_request_each() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    (0..60).for_each(|key| client.fill(&format!("RPUSH small{key}"), 300, element));
    // The replies end early, and together have each key once.
    let (mut from, mut counts) = ("0".to_owned(), Vec::new());
    while from != "$-1" {
        let reply = client.lines(&format!("DYNAMO DUMP {from} {} PAGED", u64::MAX));
        assert_eq!(reply.len(), 3, "no key is listed as large");
        counts.push(reply[1][1..].parse::<usize>().unwrap());
        from.clone_from(&reply[0]);
    }
    assert!(counts.iter().sum::<usize>() == 60 && counts.iter().all(|count| *count < 40));
}

#[test]
fn a_load_applies_all_of_a_valid_collection_or_nothing() {
    let node = LocalNodes::single("[limits]\nvalue_bytes = \"1MiB\"");
    let mut client = node.connect("1");
    client.ok("SET k old");
    let too_large = format!("ADD {0} {0}", "x".repeat(600_000));
    for (kind, steps, error) in [
        ("list", &["ADD  a"][..], "no tree"),
        ("list", &["TREE 0", "ADD key a"], "not in order"),
        ("set", &["TREE 8", "ADD bbbbbbbb ", "ADD aaaaaaaa "], "not in order"),
        ("set", &["TREE 8", &too_large], "limits.value_bytes"),
        ("list", &["TREE 0", "ADD  a", "COMMIT  2 0"], "1 elements, not 2"),
        ("list", &["TREE 0", "COMMIT  0 0"], "do not form"),
        ("list", &["TREE 0", "ADD  a", "COMMIT header 1 0"], "do not form"),
        ("zset", &["TREE 8", "ADD aaaaaaaa b", "COMMIT  1 0"], "do not form"),
        ("list", &["TREE 0"; 5], "do not form"),
    ] {
        client.ok(&format!("DYNAMO LOAD k BEGIN {kind} REPLACE"));
        let replies = steps.iter().map(|step| client.ask(&format!("DYNAMO LOAD k {step}")));
        let last = Vec::from_iter(replies).pop().unwrap();
        assert!(last.contains(error), "{error}: {last}");
        assert!(client.ask("DYNAMO LOAD k COMMIT  1 0").contains("not loading"));
        assert_eq!(client.ask("GET k"), "old");
    }
    assert!(client.ask("DYNAMO LOAD k BEGIN list").starts_with("-BUSYKEY"));
    client.ok("DYNAMO LOAD k BEGIN list REPLACE");
    assert!(client.ask("DYNAMO LOAD other TREE 0").contains("not loading"));

    // A reader sees the old value during a load, and a closed connection releases the key.
    let mut loader = node.connect("1");
    loader.ok("DYNAMO LOAD k BEGIN list REPLACE");
    loader.ok("DYNAMO LOAD k TREE 0");
    loader.fill("DYNAMO LOAD k ADD", ELEMENTS, |n| format!(" {}", element(n)));
    assert_eq!(client.ask("GET k"), "old");
    drop(loader);
    assert_eq!(client.ask("APPEND k er"), ":5");
}

#[test]
fn a_load_recovers_the_reservation_of_a_dead_node() {
    let mut nodes = LocalNodes::new(&IDS, "quorum").started();
    let [mut dead, mut client] = ["1", "2"].map(|id| nodes.connect(id));
    dead.ok("DYNAMO LOAD k BEGIN list");
    nodes.kill("1");
    for step in ["BEGIN list", "TREE 0", "ADD  a", "COMMIT  1 0"] {
        client.ok(&format!("DYNAMO LOAD k {step}"));
    }
    assert_eq!(client.ask("LRANGE k 0 -1"), "a");
}

#[test]
#[ignore = "long tier"]
fn dump_and_restore_work_up_to_their_limits() {
    let node = LocalNodes::single("[limits]\nvalue_bytes = \"1MiB\"");
    let mut client = node.connect("1");
    client.fill("SADD set", ELEMENTS, element);
    let dump = client.call(&[b"DUMP", b"set"]).remove(0);
    assert_eq!(client.call(&[b"RESTORE", b"copy", b"0", &dump]), [b"+OK"]);
    let members = client.lines("SMEMBERS copy");
    assert!(members.len() == ELEMENTS && members == client.lines("SMEMBERS set"));

    // A list of three million empty elements.
    let many = [&b"\x01\x80\x00\x30\0\0"[..], &vec![0; 3 << 20], b"\x0b\0", &[0; 8]].concat();
    for payload in [many, vec![0; 17 << 20]] {
        let reply = client.call(&[b"RESTORE", b"k", b"0", &payload]).remove(0);
        let reply = String::from_utf8(reply).unwrap();
        assert!(reply.contains("limits.value_bytes"), "{reply}");
    }
}

#[test]
#[ignore = "long tier"]
fn sort_stores_a_large_list_after_many_lookups() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    client.fill("RPUSH list", ELEMENTS, element);
    assert_eq!(client.ask("SORT list BY weight:* GET # STORE sorted"), format!(":{ELEMENTS}"));
    assert!(client.lines("LRANGE sorted 0 -1") == client.lines("LRANGE list 0 -1"));
}

#[test]
#[ignore = "long tier"]
fn restore_store_brings_back_pages() {
    let mut nodes = LocalNodes::new(&IDS, "quorum").started();
    nodes.connect("1").fill("RPUSH list", ELEMENTS, element);
    IDS.iter().for_each(|id| nodes.kill(id));
    IDS.iter().for_each(|id| nodes.damage(id));
    IDS.into_iter().for_each(|id| nodes.start(id));
    nodes.until("status", |it| it.matches("set aside").count() == IDS.len());
    IDS.iter().for_each(|id| nodes.kill(id));
    IDS.iter().for_each(|id| drop(nodes.run(&format!("restore-store {id}")).unwrap()));
    IDS.into_iter().for_each(|id| nodes.start(id));
    accept_losses(&mut nodes);
    let list = nodes.connect("3").lines("LRANGE list 0 -1");
    assert!(list == Vec::from_iter((0..ELEMENTS).map(element)));
}
