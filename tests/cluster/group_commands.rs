//! Commands that treat key groups specially, on a single node.

use crate::support::{LocalNodes, run_in, until};
use nix::sys::signal::Signal;
use simpledynamo_actors::flow::ShortKey;
use simpledynamo_data::value::database::reserved_key;
use std::fs;

/// A node with the member `q:a`.
fn start() -> LocalNodes {
    let node = LocalNodes::single(r#"groups = ["q:"]"#);
    node.client("1").ok("SET q:a v");
    node
}

#[test]
fn init_groups_the_queues_of_both_bullmq_prefixes() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_in(dir.path(), &["init"]).0, 0);
    let file = fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
    let node = LocalNodes::single(file.lines().find(|it| it.starts_with("groups = ")).unwrap());
    let mut client = node.client("1");
    for prefix in ["bull:q:", "{bull}:q:"] {
        client.ok(&format!("RPUSH {prefix}wait job"));
        assert_eq!(client.ask(&format!("DYNAMO DELGROUP {prefix}")), ":1", "{prefix}");
        assert_eq!(client.ask(&format!("EXISTS {prefix}wait")), ":0", "{prefix}");
    }
}

#[test]
fn the_permission_for_a_prefix_does_not_allow_deleting_its_group() {
    let node = start();
    let mut client = node.client("1");
    client.ok("ACL SETUSER app on >secret ~q: +@all");
    client.ok("AUTH app secret");
    let reply = client.ask("DYNAMO DELGROUP q:");
    assert!(reply.starts_with("-NOPERM only a user with all permissions"), "{reply}");
    assert_eq!(node.client("1").ask("GET q:a"), "v");
}

#[test]
fn a_key_pattern_that_matches_a_register_does_not_allow_reading_its_group() {
    let node = start();
    let mut client = node.client("1");
    client.ok("ACL SETUSER app on >secret ~*q: +@all");
    client.ok("AUTH app secret");
    client.send(&[&b"DYNAMO"[..], b"ROOT", &reserved_key("group:0:q:"), b"GROUP"]).unwrap();
    let reply = client.reply().concat();
    assert!(reply.starts_with("-NOPERM") && reply.contains("a whole key group"), "{reply}");
}

#[test]
fn a_member_gives_no_access_to_the_pages_of_its_group() {
    let node = start();
    let reply = node.client("1").try_ask(&["DYNAMO", "PAGES", "q:a", "0", "0", "\0"]).unwrap();
    assert_eq!(reply, "-ERR the pages of this key belong to its key group");
}

#[test]
fn randomkey_returns_every_member() {
    let node = start();
    let mut client = node.client("1");
    client.ok("SET q:b v");
    for member in ["q:a", "q:b"] {
        assert!((0..100).any(|_| client.ask("RANDOMKEY") == member), "{member}");
    }
}

#[test]
fn members_count_in_their_own_database() {
    let node = start();
    let mut client = node.client("1");
    client.ok("SELECT 11");
    client.ok("MSET q:a v q:b v");
    until("the counts", || [node.client("1").ask("DBSIZE"), client.ask("DBSIZE")] == [":1", ":2"]);
}

#[test]
fn a_reload_with_other_patterns_is_refused_with_the_difference() {
    let mut node = start();
    node.edit(|text| text.replace(r#"["q:"]"#, r#"["rq:"]"#));
    node.signal("1", Signal::SIGHUP);
    node.await_log("1", r#"not reloaded: its cluster has groups = ["q:"]"#);
}

#[test]
fn a_pipeline_batch_ends_at_the_boundary_of_a_group() {
    let node = start();
    let mut client = node.client("1");
    // Returns how many of eight increments ran outside a batch.
    let mut unbatched = |prefixes: [&str; 2]| {
        let count = || node.metric("1", r#"dynamo_requests_total{command="incrby",outcome="ok"}"#);
        client.ok("INCR alone");
        let before = count();
        let pipeline = Vec::from_iter((0..8).map(|n| format!("INCR {}{n}", prefixes[n / 4])));
        client.inline(&pipeline.join("\r\n"));
        (1..8).for_each(|_| assert!(client.reply()[0].starts_with(':')));
        count() - before
    };
    until("a batch of eight keys", || unbatched(["a", "b"]) == 0);
    // Four keys are too few for a batch of their own.
    assert!(unbatched(["q:", "c"]) >= 4);
    assert!(unbatched(["d", "q:"]) >= 4);
}

#[test]
fn a_change_whose_members_cannot_be_listed_invalidates_all_keys() {
    let node = start();
    let [mut writer, mut cache, mut listener] = ["1"; 3].map(|id| node.client(id));
    // These exceed the memory in which a replica compares two versions of a group.
    writer.fill("MSET", 6_000, |n| format!("q:{n} {}", "v".repeat(900)));
    let id = listener.ask("CLIENT ID");
    listener.ok("SUBSCRIBE __redis__:invalidate");
    cache.ok(&format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]));
    until("the invalidation of one key", || {
        cache.ok("MGET q:a plain");
        writer.ok("INCR plain");
        listener.reply()[2..] == ["plain"]
    });
    writer.ok("DYNAMO DELGROUP q:");
    let message = listener.reply();
    assert!(message[2].ends_with("-1"), "{message:?}");
}

#[test]
fn logs_of_a_member_show_the_messages_of_its_group() {
    let node = LocalNodes::configure(&[1], "replicas = 1\ngroups = [\"q:\"]");
    let key = ShortKey::of(&reserved_key("group:0:q:"));
    let line =
        format!("2026-01-31T12:00:00.100200Z DEBUG 1 flow: 1-7-3 client → 1/router SET {key:?}\n");
    fs::create_dir_all(node.path("data/1")).unwrap();
    fs::write(node.path("data/1/log"), &line).unwrap();
    assert_eq!(node.run("logs --key q:a"), Ok(line.replace(&key.to_string(), "q:*")));
}

#[test]
fn a_scan_with_count_1_lists_two_groups_that_are_close_on_the_ring() {
    // A step within the second group also lists the register of the first.
    let prefixes = ["q:226298:", "q:290175:"];
    let [first, second] = prefixes.map(|it| reserved_key(&format!("group:0:{it}")).prefix());
    assert!(second - first < 1 << 30);
    let node = LocalNodes::single("placement = \"sha1\"\ngroups = [\"q:*:\"]");
    let mut client = node.client("1");
    let keys = Vec::from_iter((0..40).map(|n| format!("{}{n}", prefixes[n / 20])));
    keys.iter().for_each(|key| client.ok(&format!("SET {key} v")));
    let (mut found, mut cursor) = (Vec::new(), "0".to_owned());
    let has_ended = (0..200).any(|_| {
        let mut page = client.lines(&format!("SCAN {cursor} COUNT 1"));
        cursor = page.remove(0);
        found.extend(page);
        cursor == "0"
    });
    assert_eq!((has_ended, found), (true, keys));
}
