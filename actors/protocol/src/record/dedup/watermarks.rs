//! Watermarks: for each router, the sequence number below which all its operations are finished.
//!
//! A request drops only the results of its own router. Without watermarks, the last result of every
//! other router, however large, would be sent with each write of the key.
//!
//! An entry without results still refuses late requests. It is dropped once those have expired, so
//! that a record does not grow with every node that has ever written it.
//!
//! A node with workers has several routers. Each uses the sequence numbers of one residue class.
//! Within an incarnation, all operations on a key go through the same router.

use super::OpId;
use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// An upper bound on the routers of a node. Reports with more are ignored.
const ROUTERS_MAX: u32 = 1_024;

/// A router's watermark for all keys. Results below it are no longer needed. It goes to all routers
/// at most four times a second, and less often with more than eight nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Finished {
    /// The incarnation of the router's node.
    pub incarnation: u64,
    /// The number of routers on that node. This router's sequence numbers are congruent to `below`
    /// modulo this number.
    pub routers: u32,
    /// The router has finished all its operations with a smaller sequence number.
    pub below: u64,
}

/// The watermarks that routers have reported. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Watermarks(Option<Arc<Generations>>);

type Generation = BTreeMap<NodeId, NodeWatermarks>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Generations {
    current: Generation,
    /// The watermarks at the last call of [`Watermarks::rotate`], and at the call before it.
    previous: Generation,
    expired: Generation,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct NodeWatermarks {
    incarnation: u64,
    /// The [`Finished::below`] of each router, indexed by sequence number modulo the router count.
    below: Vec<u64>,
}

impl NodeWatermarks {
    fn router_index(&self, seq: u64) -> Option<usize> {
        seq.checked_rem(self.below.len() as u64)?.try_into().ok()
    }

    fn covers(&self, op: OpId) -> bool {
        let below = self.router_index(op.seq).and_then(|at| self.below.get(at));
        below.is_some_and(|below| (op.incarnation, op.seq) < (self.incarnation, *below))
    }
}

impl Watermarks {
    /// Raises the watermark of a router of `node`. Reports may arrive in any order.
    pub fn raise(&mut self, node: NodeId, Finished { incarnation, routers, below }: Finished) {
        if routers > ROUTERS_MAX {
            return;
        }
        let watermarks =
            Arc::make_mut(self.0.get_or_insert_default()).current.entry(node).or_default();
        if incarnation < watermarks.incarnation {
            return;
        }
        if (watermarks.incarnation, watermarks.below.len()) != (incarnation, routers as usize) {
            *watermarks = NodeWatermarks { incarnation, below: vec![0; routers as usize] };
        }
        if let Some(watermark) =
            watermarks.router_index(below).and_then(|at| watermarks.below.get_mut(at))
        {
            *watermark = below.max(*watermark);
        }
    }

    /// Whether `op` and all earlier operations of its router are known to be finished. That
    /// includes all operations of earlier incarnations.
    #[must_use]
    pub fn is_finished(&self, op: OpId) -> bool {
        self.0.as_ref().and_then(|it| it.current.get(&op.router)).is_some_and(|it| it.covers(op))
    }

    /// Whether no coordinator accepts a request of `op`, or of an earlier operation of its router.
    #[must_use]
    pub fn is_expired(&self, op: OpId) -> bool {
        self.0.as_ref().and_then(|it| it.expired.get(&op.router)).is_some_and(|it| it.covers(op))
    }

    /// Makes the watermarks of the previous call count as expired. Calls must be at least
    /// `entry_retention` apart. `removed` are the nodes whose removal every other node knows.
    pub fn rotate(&mut self, removed: impl Iterator<Item = NodeId>) {
        let generations = Arc::make_mut(self.0.get_or_insert_default());
        let ended = NodeWatermarks { incarnation: u64::MAX, below: vec![0] };
        let mut previous = generations.current.clone();
        previous.extend(removed.map(|node| (node, ended.clone())));
        generations.expired = std::mem::replace(&mut generations.previous, previous);
    }
}
