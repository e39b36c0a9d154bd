//! Reachability: which peers still answer this node's status polls.
//!
//! Silence is counted in ticks of this process, not in elapsed time, so a node that was paused does
//! not blame its peers. The result only steers clients. No request depends on it.

use simpledynamo_protocol::ring::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A peer is unreachable after this many ticks without a report. Peers are polled once a second,
/// and the limit is below the default `deadline`, so a client moves after its first failed command.
const SILENT_TICKS: u32 = 17;

/// For each peer, the arrival time of its last report and the number of ticks since.
#[derive(Default)]
pub(crate) struct Reachability(BTreeMap<NodeId, (Instant, u32)>);

impl Reachability {
    /// Counts one tick for a peer whose last report arrived at `heard`.
    pub(crate) fn tick(&mut self, peer: NodeId, heard: Instant) {
        self.0.insert(peer, (heard, self.silence(peer, heard).saturating_add(1)));
    }

    pub(crate) fn is_reachable(&self, peer: NodeId, heard: Instant) -> bool {
        self.silence(peer, heard) < SILENT_TICKS
    }

    fn silence(&self, peer: NodeId, heard: Instant) -> u32 {
        self.0.get(&peer).filter(|(last, _)| *last == heard).map_or(0, |(_, ticks)| *ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ticks_without_a_new_report_count_as_silence() {
        let (peer, heard) = (NodeId(1), Instant::now());
        let mut peers = Reachability::default();
        for _ in 0..SILENT_TICKS {
            assert!(peers.is_reachable(peer, heard));
            peers.tick(peer, heard);
        }
        assert!(!peers.is_reachable(peer, heard));
        assert!(peers.is_reachable(peer, heard + TICK), "a report counts before the next tick");
        peers.tick(peer, heard + TICK);
        assert!(peers.is_reachable(peer, heard + TICK));
    }
}
