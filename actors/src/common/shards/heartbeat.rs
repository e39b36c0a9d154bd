//! Heartbeat of the main thread: lets shards tell a silent peer from a stalled local node.
//!
//! The main thread reads from peers for all shards. While it stalls, answers stay unread, so a
//! shard that misses the heartbeat suspends its timeouts. Shards also share when they last heard
//! from each peer, and read those times before they check for timeouts.

use crate::common::clock::Clock;
use simpledynamo_protocol::{ring::NodeId, time::Time};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(5);

/// When the main thread last ran, and when each peer was last heard from.
pub struct Heartbeat {
    clock: Clock,
    beat: AtomicU64,
    heard: BTreeMap<NodeId, AtomicU64>,
}

impl Heartbeat {
    #[must_use]
    pub fn new(clock: Clock, peers: impl IntoIterator<Item = NodeId>) -> Heartbeat {
        let beat = AtomicU64::new(clock.mono().0);
        let heard = peers.into_iter().map(|peer| (peer, AtomicU64::new(0))).collect();
        Heartbeat { clock, beat, heard }
    }

    pub(crate) fn beat(&self) {
        self.beat.store(self.clock.mono().0, Ordering::Relaxed);
    }

    pub(crate) fn last_beat(&self) -> Time {
        Time(self.beat.load(Ordering::Relaxed))
    }

    pub(crate) fn note(&self, now: Time, peer: NodeId) {
        if let Some(heard) = self.heard.get(&peer) {
            heard.fetch_max(now.0, Ordering::Relaxed);
        }
    }

    /// Returns when each peer was last heard from, omitting peers that never were.
    pub(crate) fn heard(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let heard = self.heard.iter().map(|(peer, at)| (*peer, Time(at.load(Ordering::Relaxed))));
        heard.filter(|(_, at)| at.0 > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_time_from_any_shard_is_kept() {
        let heartbeat = Heartbeat::new(Clock::system(), [NodeId(1), NodeId(2)]);
        for (peer, at) in [(1, 50), (1, 70), (1, 60), (3, 80)] {
            heartbeat.note(Time(at), NodeId(peer));
        }
        assert_eq!(heartbeat.heard().collect::<Vec<_>>(), [(NodeId(1), Time(70))]);
    }
}
