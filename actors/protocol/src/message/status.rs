//! What nodes tell each other of themselves, and how far their clocks differ.
//!
//! Every node asks every other one once a second, and at once when a connection is new. The answer
//! says what the others cannot see: limits, room on the disk, the last durable commit, the clocks.
//!
//! **Two clocks.** The *wall clock* is what a person sees and may set. The *steady clock* shows the
//! wall clock's time at the start of the node's process and is carried on by the machine's monotonic
//! clock: nobody sets it, and it never jumps. Both count milliseconds since the Unix epoch.
//!
//! Caveat: an answer is true of the moment in which it was given. Nothing that must be right may rest
//! on it, except for the steady clock: once a node has shown a time, its steady clock is never behind it.

use crate::{message::Ask, time::WallMillis};
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// The longest round trip from which the difference of two clocks is measured. It is known to half of
/// this time; a process that was paused, or a frame that was held up, shows a longer one.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);

/// How are you?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskCondition {
    /// Name of the question. Its number is the asker's steady clock.
    pub ask: Ask,
}

/// How a node is, in its own words.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Condition {
    /// Which question.
    pub ask: Ask,
    /// The wall clock, Unix milliseconds.
    pub wall: WallMillis,
    /// The steady clock, Unix milliseconds.
    pub steady: WallMillis,
    /// The store's id.
    pub store: u64,
    /// Which life of the node this is.
    pub incarnation: u64,
    /// The number of the store's last durable commit, counted through all lives of the store; 0 where
    /// the store does not number its commits.
    pub commits: u64,
    /// Whether the disk has room; `Room` also where it has not been measured.
    pub disk: Disk,
    /// Bytes that are free on the disk; 0 where it has not been measured.
    pub disk_free: u64,
    /// The largest value that clients may write there, bytes.
    pub value_bytes: u64,
    /// The largest key that clients may write there, bytes.
    pub key_bytes: u64,
    /// `frame_bytes` of its configuration, bytes.
    pub frame_bytes: u64,
    /// `tombstone_grace` of its configuration, milliseconds.
    pub tombstone_grace: u64,
    /// Whether it serves clients and votes.
    pub ready: bool,
    /// Whether it has copied all that it had missed.
    pub level: bool,
    /// The newest form of keys' contents that it reads: [`CONTENTS`] of its version.
    pub contents: u32,
    /// The program's version, such as `0.3.0`.
    pub version: String,
}

/// The forms of keys' contents that this version reads: strings, [`COLLECTIONS`] and [`ENTITIES`]. A node is never sent
/// what it cannot read, so a new form is used once every node of the ring reads it.
pub const CONTENTS: u32 = ENTITIES;
/// Lists, hashes, sets, sorted sets and streams, and what transactions leave in keys.
pub const COLLECTIONS: u32 = 1;
/// Entities.
pub const ENTITIES: u32 = 2;

/// Room on a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Disk {
    /// Enough.
    #[default]
    Room,
    /// It will be full soon: the node still takes writes.
    Short,
    /// The node takes no writes that need room.
    Full,
}

impl Disk {
    /// In one word.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Disk::Room => "room",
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

/// How far a peer's wall clock is ahead of the own one; negative where it is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset {
    /// Milliseconds.
    pub millis: i64,
    /// The truth is at most so many milliseconds away.
    pub within: u64,
}

impl ClockOffset {
    /// From one question and its answer: when the question was asked and answered by the own steady
    /// clock, what the own wall clock shows now, and what the peer's showed when it answered. None
    /// where the round trip took too long to tell.
    #[must_use]
    pub fn measure(
        (asked, answered): (WallMillis, WallMillis),
        own: WallMillis,
        theirs: WallMillis,
    ) -> Option<ClockOffset> {
        let trip = answered.checked_sub(asked)?;
        if u128::from(trip) > ROUND_TRIP_MAX.as_millis() {
            return None;
        }
        // The peer looked at its clock at some moment of the round trip: most likely in its middle.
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
    fn offset_is_right_to_half_of_the_round_trip_and_slow_answers_tell_nothing() {
        // The peer's clock is an hour ahead, and it answers anywhere within the round trip.
        const HOUR: u64 = 3_600_000;
        for trip in [0, 1, 7, 200] {
            for at in 0..=trip {
                let (asked, answered) = (5_000, 5_000 + trip);
                // The own wall clock was set: it has nothing to do with the steady one.
                let (own_asked, own) = (90_000, 90_000 + trip);
                let theirs = own_asked + at + HOUR;
                let offset = ClockOffset::measure((asked, answered), own, theirs).unwrap();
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
