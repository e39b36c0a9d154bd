//! Heartbeat of the main thread: lets shards tell a silent peer from a stalled local node.
//!
//! The main thread reads from peers for all shards. While it stalls, answers stay unread, so a
//! shard that misses the heartbeat suspends its timeouts. Shards also share when they last heard
//! from each peer, and read those times before they check for timeouts.

use crate::common::clock::Clock;
use parking_lot::RwLock;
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
    heard: RwLock<BTreeMap<NodeId, AtomicU64>>,
}

impl Heartbeat {
    #[must_use]
    pub fn new(clock: Clock) -> Heartbeat {
        let beat = AtomicU64::new(clock.mono().0);
        Heartbeat { clock, beat, heard: RwLock::default() }
    }

    pub(crate) fn beat(&self) {
        self.beat.store(self.clock.mono().0, Ordering::Relaxed);
    }

    pub(crate) fn last_beat(&self) -> Time {
        Time(self.beat.load(Ordering::Relaxed))
    }

    pub(crate) fn note(&self, now: Time, peer: NodeId) {
        let raise = |heard: &AtomicU64| heard.fetch_max(now.0, Ordering::Relaxed);
        if self.heard.read().get(&peer).map(raise).is_none() {
            raise(self.heard.write().entry(peer).or_default());
        }
    }

    /// Returns when each peer was last heard from, omitting peers that never were.
    pub(crate) fn heard(&self) -> impl Iterator<Item = (NodeId, Time)> + use<> {
        let heard = self.heard.read();
        let heard = heard.iter().map(|(peer, at)| (*peer, Time(at.load(Ordering::Relaxed))));
        heard.collect::<Vec<_>>().into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_time_from_any_shard_is_kept() {
        let heartbeat = Heartbeat::new(Clock::system());
        for (peer, at) in [(1, 50), (1, 70), (1, 60), (3, 80)] {
            heartbeat.note(Time(at), NodeId(peer));
        }
        assert_eq!(
            heartbeat.heard().collect::<Vec<_>>(),
            [(NodeId(1), Time(70)), (NodeId(3), Time(80))]
        );
    }
}
