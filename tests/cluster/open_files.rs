//! With a low open file limit, a node rejects clients before the store or a peer runs out of
//! descriptors.

use crate::support::{LocalNodes, RespConnection};
use std::{fs, process::Command};

const FILES: usize = 256;

#[test]
fn idle_clients_cannot_exhaust_file_descriptors() {
    let mut node = LocalNodes::configure(&[1], "replicas = 1");
    let script = format!("ulimit -n {FILES}; exec \"$0\" node 1");
    node.spawn("1", Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_dynamo")]));

    let mut writer = node.client("1");
    let mut idle: Vec<_> = (0..FILES).map(|_| RespConnection::to(node.client_port("1"))).collect();
    let replies = idle.iter_mut().map(|client| client.inline("PING").concat());
    let (served, rejected): (Vec<_>, Vec<_>) = replies.partition(|reply| reply == "+PONG");
    assert!(served.len() > 10, "{} clients were accepted", served.len());
    assert!(!rejected.is_empty());
    for reply in rejected {
        assert_eq!(reply, "-ERR max number of clients reached");
    }
    // Write more than the memtable holds, so that the store must open new files.
    let value = "v".repeat(1_000_000);
    for i in 0..40 {
        assert_eq!(writer.ask(&format!("SET {} {value}", i % 10)), "+OK");
    }
    let open = fs::read_dir(format!("/proc/{}/fd", node.pid("1"))).unwrap().count();
    assert!(open < FILES - 100, "{open} files are open: the reserve is used up");
    let logged = node.log("1");
    assert_eq!(logged.matches("clients are accepted").count(), 1, "{logged}");
    assert!(logged.lines().count() < 20, "{logged}");

    drop(idle);
    node.client("1");
}
