//! Commands that treat key groups specially, on a single node.

use crate::support::{LocalNodes, run_in, until};
use nix::sys::signal::Signal;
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
