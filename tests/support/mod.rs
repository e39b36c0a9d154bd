//! The fixture for tests that run real processes.

#![allow(dead_code, unused_imports, reason = "each test executable uses a part")]

mod nodes;
mod process;
mod resp;
mod wait;

pub(crate) use self::{nodes::*, process::*, resp::*, wait::*};
use simpledynamo::processes::launcher::Port;
use std::{cell::RefCell, time::Duration};

/// Defines the tests `NAME::quorums` and `NAME::chains`, which call `check` with that value of
/// `replication`. The last two arguments are their tiers.
#[allow(unused_macros, reason = "each test executable uses a part")]
macro_rules! strategy_tests {
    (@quick $test:ident, $replication:literal $(, $attribute:meta)?) => {
        #[test]
        $(#[$attribute])?
        fn $test() {
            CHECK($replication);
        }
    };
    (@long $test:ident, $replication:literal) => {
        $crate::support::strategy_tests!(@quick $test, $replication, ignore = "long tier");
    };
    ($name:ident, $check:expr, $quorums:ident, $chains:ident) => {
        mod $name {
            use super::*;
            const CHECK: fn(&str) = $check;
            $crate::support::strategy_tests!(@$quorums quorums, "quorum");
            $crate::support::strategy_tests!(@$chains chains, "chain");
        }
    };
}
pub(crate) use strategy_tests;

/// A `cluster.toml` line whose deadline outlasts any stall, for tests that are not about timeouts.
pub(crate) const LONG_DEADLINE: &str = "deadline = \"60s\"\n";

/// Timeout of waits for a condition. Only a failing test waits this long.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns free ports, which stay reserved until the test's thread ends.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    thread_local!(static RESERVED: RefCell<Vec<Port>> = RefCell::default());
    let ports = Vec::from_iter((0..count).map(|_| Port::reserve().unwrap()));
    let numbers = ports.iter().map(|port| port.address.port()).collect();
    RESERVED.with_borrow_mut(|reserved| reserved.extend(ports));
    numbers
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

pub(crate) fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
