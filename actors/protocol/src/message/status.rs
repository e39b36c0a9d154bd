//! Peer status: a node's report of its limits, disk space, last commit and clocks.
//!
//! Each node requests the status of every peer once per second, and after each reconnect.
//!
//! A node has two clocks, both in Unix milliseconds. The *wall clock* is the system time, which can
//! be set. The *steady clock* starts at the wall clock's time when the process starts, and then
//! advances monotonically.
//!
//! A status may be out of date when it arrives, so safety must not depend on it. The exception is
//! the steady clock, which never falls behind a time that it has reported.

use crate::{message::RpcId, time::WallMillis};
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// The longest round trip that is used to measure a clock offset, whose error is up to half the
/// round trip. A longer one suggests a paused process or a delayed frame.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);

/// Requests a peer's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskCondition {
    /// The RPC id. Its sequence number is the time of sending, by the caller's monotonic clock.
    pub rpc: RpcId,
}

/// A node's status: the response to [`AskCondition`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Condition {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The wall clock, in Unix milliseconds.
    pub wall: WallMillis,
    /// The node's monotonic clock, which started at the wall-clock time, in Unix milliseconds.
    pub steady: WallMillis,
    /// The store's id.
    pub store: u64,
    /// The node's incarnation.
    pub incarnation: u64,
    /// The number of the store's last durable commit, counted across incarnations. 0 if the store
    /// does not number its commits.
    pub commits: u64,
    /// The state of the disk. The default if it has not been measured.
    pub disk: Disk,
    /// Free bytes on the disk. 0 if it has not been measured.
    pub disk_free: u64,
    /// The node's limit on the size of a value.
    pub value_bytes: u64,
    /// The node's limit on the size of a key.
    pub key_bytes: u64,
    /// The node's `frame_bytes` setting.
    pub frame_bytes: u64,
    /// The node's `tombstone_grace` setting, in milliseconds.
    pub tombstone_grace: u64,
    /// Whether the node serves clients and votes.
    pub ready: bool,
    /// Whether the node has copied all writes that it missed.
    pub in_sync: bool,
    /// The newest data format that the node can read: [`DATA_FORMAT`] of its version.
    pub data_format: u32,
    /// The program's version, such as `0.3.0`.
    pub version: String,
}

/// The newest data format that this version reads. Each format includes the earlier ones. Release
/// 0.7.0 uses all its features only beside nodes that report at least 17.
pub const DATA_FORMAT: u32 = 18;

/// The format from which jobs have claims, and leases that name their tries. In a data directory,
/// it is format 13.
pub const JOB_LEASES_FORMAT: u32 = 18;

/// The state of a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Disk {
    /// The disk has enough free space.
    #[default]
    Ample,
    /// The disk will be full soon, but the node still accepts writes.
    Short,
    /// The node refuses writes that need more space.
    Full,
}

impl Disk {
    /// The name that status output uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Disk::Ample => "room",
            Disk::Short => "short",
            Disk::Full => "full",
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ready = if self.ready { "ready" } else { "not ready" };
        write!(f, "{ready} commits={} disk={}", self.commits, self.disk.name())
    }
}

/// How far a peer's wall clock is ahead of the local one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset {
    /// The offset in milliseconds. Negative if the peer's clock is behind.
    pub millis: i64,
    /// The maximum error, in milliseconds.
    pub within: u64,
}

impl ClockOffset {
    /// Measures the offset from one status exchange. `sent` and `received` are times of the local
    /// steady clock, `own` is the local wall clock now, and `theirs` is the peer's wall clock in
    /// its response. Returns `None` if the round trip exceeded [`ROUND_TRIP_MAX`].
    #[must_use]
    pub fn measure(
        (sent, received): (WallMillis, WallMillis),
        own: WallMillis,
        theirs: WallMillis,
    ) -> Option<ClockOffset> {
        let trip = received.checked_sub(sent)?;
        if u128::from(trip) > ROUND_TRIP_MAX.as_millis() {
            return None;
        }
        // Assume that the peer read its clock in the middle of the round trip.
        let within = trip.div_ceil(2);
        let then = own.saturating_sub(within);
        let millis = i64::try_from(i128::from(theirs) - i128::from(then)).unwrap_or(i64::MAX);
        Some(ClockOffset { millis, within })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_error_is_half_the_round_trip_and_slow_responses_are_ignored() {
        // The peer's clock is an hour ahead, and it responds at any point of the round trip.
        const HOUR: u64 = 3_600_000;
        for trip in [0, 1, 7, 200] {
            for at in 0..=trip {
                let (sent, received) = (5_000, 5_000 + trip);
                // The local wall clock was set, so it differs from the steady clock.
                let (own_sent, own) = (90_000, 90_000 + trip);
                let theirs = own_sent + at + HOUR;
                let offset = ClockOffset::measure((sent, received), own, theirs).unwrap();
                assert!(offset.millis.abs_diff(3_600_000) <= offset.within, "{offset:?}");
                assert!(offset.within <= 100);
            }
        }
        assert_eq!(ClockOffset::measure((5_000, 5_201), 90_000, 90_000), None);
        assert_eq!(ClockOffset::measure((5_001, 5_000), 90_000, 90_000), None, "no answer yet");
        let behind = ClockOffset::measure((5_000, 5_000), 90_000, 0).unwrap();
        assert_eq!(behind.millis, -90_000);
    }
}
