//! Live imports whose source is lost. `tests/external/migration` has imports from real servers.

use crate::support::{LocalNodes, decode, free_ports};
use std::{io::Write, process::Stdio};

/// The source's expiry of the key `session` and of the field `cart/item`.
const EXPIRY: u64 = 9_000_000_000_000;
const KEY_DEFERRAL: u64 = 1 << 56;
const FIELD_DEFERRAL: u64 = 1 << 45;

fn checkpoint(phase: &str, offset: u64) -> String {
    let position = format!(r#"{{"replication_id":"a","offset":{offset},"database":0}}"#);
    let horizon = format!(r#"{{"at":{KEY_DEFERRAL},"deadline":{}}}"#, u64::MAX);
    let fields = format!(r#""phase":"{phase}","position":{position},"horizon":{horizon}"#);
    format!(r#"SET dynamo:import {{"owner":1,"sequence":1,{fields}}}"#)
}

/// Returns a node with the keys that an importer leaves behind.
fn importing(phase: &str) -> LocalNodes {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    client.ok(&checkpoint(phase, 77));
    client.ok(&format!("SET expired a PXAT {}", KEY_DEFERRAL + 1));
    client.ok(&format!("SET adjusted a PXAT {EXPIRY}"));
    client.ok("SELECT 3");
    client.ok(&format!("SET session a PXAT {}", KEY_DEFERRAL + EXPIRY));
    client.ok("HSET cart item a expired b lasting c");
    client.ok(&format!("HPEXPIREAT cart {} FIELDS 1 item", FIELD_DEFERRAL + EXPIRY));
    client.ok(&format!("HPEXPIREAT cart {} FIELDS 1 expired", FIELD_DEFERRAL + 1));
    node
}

#[track_caller]
fn check_real_expiries(node: &LocalNodes) {
    let mut client = node.client("1");
    assert_eq!(client.ask("KEYS *"), "adjusted");
    assert_eq!(client.ask("PEXPIRETIME adjusted"), format!(":{EXPIRY}"));
    client.ok("SELECT 3");
    assert_eq!(client.ask("PEXPIRETIME session"), format!(":{EXPIRY}"));
    let fields = client.ask("HPEXPIRETIME cart FIELDS 3 item expired lasting");
    assert_eq!(fields, format!(":{EXPIRY} :-2 :-1"));
}

/// Runs `--finish` with this standard input.
fn finish(node: &LocalNodes, address: &str, input: &str) -> (i32, String) {
    let mut command = node.command(&format!("import --follow --finish {address}"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut importer = command.spawn().unwrap();
    // The command may end without a question.
    let _ = importer.stdin.take().unwrap().write_all(input.as_bytes());
    let (code, out, err) = decode(importer.wait_with_output().unwrap());
    (code, out + &err)
}

#[test]
fn a_backup_of_an_unfinished_import_gets_the_real_expiries() {
    let node = importing("following");
    node.run("backup all.rdb").unwrap();
    node.connect("1").ok(&format!("SET later a PXAT {}", KEY_DEFERRAL + 1));
    node.run("restore all.rdb --replace").unwrap();
    check_real_expiries(&node);
    node.run("convert all.rdb redis.rdb --for redis-8").unwrap();
    for line in
        ["restore all.rdb", "restore all.rdb --missing", "import all.rdb", "import redis.rdb"]
    {
        node.connect("1").ok("FLUSHALL");
        node.run(line).unwrap();
        check_real_expiries(&node);
    }
    let offline = LocalNodes::configure(&[1], "replicas = 1");
    let (code, text) =
        offline.output(&format!("restore {} --offline", node.path("all.rdb").display()));
    assert!(code == 0 && text.contains("unfinished live import"), "{text}");
    check_real_expiries(&offline.started());
}

#[test]
fn distant_expiries_stay_in_a_backup_without_a_checkpoint() {
    let node = importing("following");
    node.connect("1").ok("SET dynamo:import mine");
    node.run("backup all.rdb").unwrap();
    node.connect("1").ok("FLUSHALL");
    node.run("restore all.rdb").unwrap();
    assert_eq!(node.connect("1").ask("GET dynamo:import"), "mine");
    assert_eq!(node.connect("1").ask("PEXPIRETIME expired"), format!(":{}", KEY_DEFERRAL + 1));
}

#[test]
fn an_import_is_finished_without_its_source_after_a_confirmation() {
    let unreachable = format!("127.0.0.1:{}", free_ports(1)[0]);
    for (phase, address, expected) in
        [("following", &unreachable[..], 0), ("finishing", "", 0), ("loading", "", 1)]
    {
        let node = importing(phase);
        let before = node.connect("1").ask("GET dynamo:import");
        let (code, text) = finish(&node, address, "");
        assert!(code == 1 && text.contains("ends at offset 77"), "{text}");
        assert_eq!(node.connect("1").ask("GET dynamo:import"), before);
        let (code, text) = finish(&node, address, "\n");
        assert_eq!(code, expected, "{text}");
        assert_eq!(text.contains("only a part"), phase == "loading", "{text}");
        check_real_expiries(&node);
        let (code, text) = finish(&node, address, "\n");
        assert!(code == 1 && !text.contains("Enter"), "{text}");
    }
}

#[test]
fn an_import_that_still_advances_is_not_finished() {
    let mut node = importing("following");
    let (input, mut keyboard) = std::io::pipe().unwrap();
    node.spawn("finish", node.command("import --follow --finish").stdin(input));
    node.await_log("finish", "press Enter");
    node.connect("1").ok(&checkpoint("following", 78));
    keyboard.write_all(b"\n").unwrap();
    assert_eq!(node.exit_code("finish"), Some(1));
    assert!(node.log("finish").contains("another importer still follows"));
    assert_eq!(node.connect("1").ask("EXISTS dynamo:import expired"), ":2");
}
