//! The fixture for tests that run real processes.

#![allow(dead_code, unused_imports, reason = "each test executable uses a part")]

mod nodes;
mod process;
mod resp;
mod wait;

pub(crate) use self::{nodes::*, process::*, resp::*, wait::*};
use std::{
    net::TcpListener,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// A `cluster.toml` line whose deadline outlasts any stall, for tests that are not about timeouts.
pub(crate) const LONG_DEADLINE: &str = "deadline = \"60s\"\n";

/// Timeout of waits for a condition. Only a failing test waits this long.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns unused ports, each only once per process. They lie below the ephemeral range, because an
/// outgoing connection could otherwise take a port before its node binds it.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    const FIRST: u32 = 14_000;
    const COUNT: u32 = 18_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Concurrent test processes start at different ports.
    let start = std::process::id().wrapping_mul(977);
    let candidates = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed));
    candidates
        .map(|n| u16::try_from(FIRST + start.wrapping_add(n) % COUNT).unwrap())
        .filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .take(count)
        .collect()
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

pub(crate) fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
