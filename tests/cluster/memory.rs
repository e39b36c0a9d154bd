//! The memory budget of a real node, as its metrics show it.

use crate::support::{LocalNodes, until};
use std::{fs, process::Command, thread};

const MIB: usize = 1 << 20;

fn bytes(node: &LocalNodes, metric: &str, part: &str) -> usize {
    node.metric("1", &format!("dynamo_memory_{metric}_bytes{{part=\"{part}\"}}"))
}

const LIMIT: usize = 64 * MIB;

/// The limit is only a file in a mount namespace, so the kernel does not enforce it. Returns `None`
/// on a system without such namespaces.
fn limited_node() -> Option<LocalNodes> {
    let limited = |command: &str| {
        let script = format!(
            "cd /sys/fs && mount -t tmpfs tmpfs cgroup && mkdir cgroup/memory && echo {LIMIT} | tee \
             cgroup/memory.max >cgroup/memory/memory.limit_in_bytes && cd - && exec {command}"
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--map-root-user", "sh", "-c", &script]);
        unshare.arg(env!("CARGO_BIN_EXE_dynamo"));
        unshare
    };
    limited("true").output().ok().filter(|output| output.status.success())?;
    let mut node = LocalNodes::configure(&[1], "replicas = 1");
    node.spawn("1", &mut limited("\"$0\" node 1"));
    Some(node)
}

#[test]
fn large_values_leave_no_memory_in_the_allocator() {
    let Some(node) = limited_node() else { return };
    let value = "v".repeat(500_000);
    thread::scope(|scope| {
        for key in 0..48 {
            let mut client = node.client("1");
            let command = format!("SET {key} {value}");
            scope.spawn(move || (0..3).for_each(|_| client.ok(&command)));
        }
    });
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid("1"))).unwrap();
    let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let kib: usize = anonymous.trim_end_matches("kB").trim().parse().unwrap();
    assert!(kib * 1024 < LIMIT, "the node keeps {kib} KiB");
}

#[test]
fn every_part_follows_the_memory_limit() {
    let Some(node) = limited_node() else { return };
    let mut client = node.client("1");
    let value = "v".repeat(200_000);
    let parts = [
        ("memtables", 8),
        ("writer_queue", 4),
        ("record_cache", 4),
        ("proposer_cache", 2),
        ("idle_coordinators", 2),
        ("timer_index", 4),
        ("change_feed", 1),
        ("peer_queue", 4),
        ("replies", 16),
        ("tells", 16),
    ];
    for key in 0..100 {
        client.ok(&format!("SET {key} {value}"));
        for (part, mib) in parts.into_iter().filter(|_| key % 20 == 19) {
            assert_eq!(bytes(&node, "budget", part), mib * MIB, "{part}");
            // A commit can exceed the limit of each of the two memtables.
            let used = bytes(&node, "used", part);
            assert!(used <= mib * MIB + 2 * value.len(), "{part} has {used} bytes");
        }
    }
    assert_eq!(client.ask("GET 50"), value);
    for part in ["record_cache", "proposer_cache"] {
        until(part, || bytes(&node, "used", part) > 0);
    }
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid("1"))).unwrap();
    assert!(!status.contains("THP_enabled:\t1"), "{status}");
}
