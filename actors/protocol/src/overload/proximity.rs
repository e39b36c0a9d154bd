//! Proximity: ranks the peers by their round trips, so that a read asks the nearest replicas.
//!
//! Peers with similar round trips share a rank and stay in ring order, which spreads the reads.
//! Safety does not depend on the ranks, because any quorum may answer a read.

use super::round_trip::RoundTrips;
use crate::ring::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Peers within this round trip have the first rank. Below it, a sample shows the scheduling of
/// threads as much as the network.
const NEAR: Duration = Duration::from_millis(5);
/// A rank includes the round trips that exceed its shortest by at most one part in this many.
const TOLERANCE_DIVISOR: u32 = 8;

/// Cheap to clone. By default, and for a peer without a measurement, the rank is the first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Proximity(Option<Arc<BTreeMap<NodeId, u32>>>);

impl Proximity {
    fn rank(distances: &BTreeMap<NodeId, Duration>) -> Proximity {
        let mut distant = Vec::from_iter(distances.iter().filter(|(_, time)| **time > NEAR));
        distant.sort_by_key(|(_, time)| **time);
        let mut ranks = BTreeMap::new();
        let mut rank = 0;
        let mut rank_ends = NEAR;
        for (peer, time) in distant {
            if *time > rank_ends {
                rank += 1;
                rank_ends = *time + *time / TOLERANCE_DIVISOR;
            }
            debug_assert!(rank > 0, "a distant peer ranks behind the near ones");
            ranks.insert(*peer, rank);
        }
        Proximity((!ranks.is_empty()).then(|| Arc::new(ranks)))
    }

    /// A smaller rank is nearer.
    #[must_use]
    #[inline]
    pub fn rank_of(&self, node: NodeId) -> u32 {
        self.0.as_ref().and_then(|ranks| ranks.get(&node).copied()).unwrap_or(0)
    }

    #[must_use]
    #[inline]
    pub fn is_any_distant(&self, nodes: &[NodeId]) -> bool {
        self.0.as_ref().is_some_and(|ranks| nodes.iter().any(|node| ranks.contains_key(node)))
    }
}

/// The estimated round trip to each peer without queues.
#[derive(Clone, Debug, Default)]
pub struct Distances(BTreeMap<NodeId, Duration>);

impl Distances {
    /// Takes new measurements, and returns the ranks. The queues of a busy node lengthen all its
    /// samples, so no distance grows while it `is_busy`.
    pub fn update(&mut self, round_trips: &RoundTrips, is_busy: bool) -> Proximity {
        let distance = |(peer, shortest): (NodeId, Duration)| {
            let limit = self.0.get(&peer).filter(|_| is_busy);
            (peer, limit.map_or(shortest, |limit| shortest.min(*limit)))
        };
        self.0 = round_trips.shortest().map(distance).collect();
        Proximity::rank(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Time;

    fn ranks(distances: &mut Distances, millis: &[u64], is_busy: bool) -> Vec<u32> {
        let peers = || (0..).map(NodeId).zip(millis);
        let mut round_trips = RoundTrips::default();
        for (peer, millis) in peers() {
            round_trips.add(Time(0), peer, Duration::from_millis(*millis));
        }
        let proximity = distances.update(&round_trips, is_busy);
        peers().map(|(peer, _)| proximity.rank_of(peer)).collect()
    }

    #[test]
    fn similar_round_trips_share_a_rank() {
        let ranks = |millis| ranks(&mut Distances::default(), millis, false);
        assert_eq!(ranks(&[0, 5, 2]), [0, 0, 0]);
        assert_eq!(ranks(&[120, 55, 2, 50, 60]), [3, 1, 0, 1, 2]);
    }

    #[test]
    fn the_queues_of_a_busy_node_make_no_peer_distant() {
        let mut distances = Distances::default();
        assert_eq!(ranks(&mut distances, &[1, 50], true), [0, 1], "the first samples count");
        assert_eq!(ranks(&mut distances, &[90, 60], true), [0, 1]);
        assert_eq!(ranks(&mut distances, &[90, 60], false), [2, 1]);
    }
}
