//! Cluster-wide client state: queries about the clients of other nodes, the routing of their
//! notifications, and the invalidation of client-side caches.
//!
//! Silence is counted in ticks of this process, not in elapsed time, so a node that was paused does
//! not blame its peers.

pub mod announcement;
pub mod feed;
pub mod interests;
pub mod invalidation;
pub mod queries;
pub mod remote_calls;
pub mod subscriptions;

use std::time::Duration;

/// The interval at which the state machines of this module get a tick.
pub const TICK: Duration = Duration::from_millis(100);
