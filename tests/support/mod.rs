//! What tests of real processes share.

use std::{
    net::TcpListener,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// A line of `cluster.toml` for tests that are not about time-outs: a request outwaits any stall of a busy host.
pub(crate) const LONG_DEADLINE: &str = "deadline = \"60s\"\n";

/// How long a test waits for a condition: far longer than a busy host needs. Only a failing test waits so long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(180);

/// So many ports that nobody has; none twice in this process. From below the range that the system
/// takes the ports of outgoing connections from: one of those could get a node's before the node.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    const FIRST: u32 = 14_000;
    const COUNT: u32 = 18_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Another test process at the same time starts elsewhere.
    let start = std::process::id().wrapping_mul(977);
    let candidates = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed));
    candidates
        .map(|n| u16::try_from(FIRST + start.wrapping_add(n) % COUNT).unwrap())
        .filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .take(count)
        .collect()
}
