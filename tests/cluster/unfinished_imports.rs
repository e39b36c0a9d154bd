//! Live imports whose source is lost. `tests/external/migration` has imports from real servers.

use crate::support::{LocalNodes, decode, free_ports};
use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    process::Stdio,
    thread,
};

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
fn an_import_from_a_pipe_gets_the_real_expiries() {
    let mut node = importing("following");
    node.run("backup all.rdb").unwrap();
    node.run("convert all.rdb redis.rdb --for redis-8").unwrap();
    for file in ["all.rdb", "redis.rdb"] {
        node.connect("1").ok("FLUSHALL");
        let (input, mut pipe) = std::io::pipe().unwrap();
        node.spawn(file, node.command("import /dev/stdin").stdin(input));
        pipe.write_all(&fs::read(node.path(file)).unwrap()).unwrap();
        drop(pipe);
        assert_eq!(node.exit_code(file), Some(0));
        check_real_expiries(&node);
    }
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
fn only_a_checkpoint_blocks_a_plain_import() {
    let node = LocalNodes::single("");
    let mut client = node.connect("1");
    client.ok("SET key a");
    node.run("backup all.rdb").unwrap();
    for write in ["SET dynamo:import mine", "SET dynamo:import {}", "RPUSH dynamo:import a"] {
        client.ok(write);
        node.run("import all.rdb --replace").unwrap();
        client.ok("DEL dynamo:import");
    }
    for phase in ["following", "of-a-newer-version"] {
        client.ok(&checkpoint(phase, 77));
        assert!(node.run("import all.rdb --replace").unwrap_err().contains("in progress"));
    }
}

fn check_finished_after_confirmation(phase: &str, address: &str) {
    let node = importing(phase);
    let before = node.connect("1").ask("GET dynamo:import");
    let (code, text) = finish(&node, address, "");
    assert!(code == 1 && text.contains("ends at offset 77"), "{text}");
    assert_eq!(node.connect("1").ask("GET dynamo:import"), before);
    let (code, text) = finish(&node, address, "\n");
    assert_eq!(code, i32::from(phase == "loading"), "{text}");
    assert_eq!(text.contains("only a part"), phase == "loading", "{text}");
    assert!(text.contains("has ended without the source"), "{text}");
    check_real_expiries(&node);
    let (code, text) = finish(&node, address, "\n");
    assert!(code == 1 && !text.contains("Enter"), "{text}");
}

#[test]
fn an_import_is_finished_without_its_source_after_a_confirmation() {
    for phase in ["following", "finishing", "loading"] {
        check_finished_after_confirmation(phase, "");
    }
}

#[test]
#[ignore = "long tier"]
fn an_import_is_finished_with_the_address_of_its_lost_source() {
    check_finished_after_confirmation("following", &format!("127.0.0.1:{}", free_ports(1)[0]));
}

/// Starts a `--finish` that has its confirmation already, and whose source does not listen.
fn finish_during_outage(port: u16) -> LocalNodes {
    let mut node = importing("following");
    let (input, mut script) = std::io::pipe().unwrap();
    script.write_all(b"\n").unwrap();
    let line = format!("import --follow --finish 127.0.0.1:{port}");
    node.spawn("finish", node.command(&line).stdin(input));
    node.await_log("finish", "for the source");
    node
}

#[test]
fn a_short_outage_of_the_source_does_not_end_the_import() {
    let port = free_ports(1)[0];
    let mut node = finish_during_outage(port);
    let source = TcpListener::bind(("127.0.0.1", port)).unwrap();
    thread::spawn(move || {
        for mut stream in source.incoming().flatten() {
            while stream.read(&mut [0; 1_024]).is_ok_and(|bytes| bytes > 0) {
                let _ = stream.write_all(b"-ERR the source is back\r\n");
            }
        }
    });
    assert_eq!(node.exit_code("finish"), Some(1));
    assert!(node.log("finish").contains("the source is back"), "{}", node.log("finish"));
    assert_eq!(node.connect("1").ask("EXISTS dynamo:import expired"), ":2");
}

#[test]
fn a_mistyped_address_does_not_end_an_import_that_advances() {
    let mut node = finish_during_outage(free_ports(1)[0]);
    node.connect("1").ok(&checkpoint("following", 78));
    assert_eq!(node.exit_code("finish"), Some(1));
    assert!(node.log("finish").contains("another importer still follows"));
    assert_eq!(node.connect("1").ask("EXISTS dynamo:import expired"), ":2");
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
