//! How far each router has finished its operations, on whichever keys.
//!
//! A request clears away the results of its own router only. Without watermarks the last result of every other router would
//! travel with each write of the key, however large the result is.
//!
//! A node with workers has several routers. They share the numbers of operations out by their remainders, and all operations
//! of one life on one key have the same router.

use super::OpId;
use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// More routers than any node has.
const ROUTERS_MAX: u32 = 1_024;

/// How far a router has finished its operations, on all keys. Their results are needed no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Finished {
    /// The life of the router's node.
    pub incarnation: u64,
    /// How many routers the node has. This router's numbers leave the same remainder as `below`.
    pub routers: u32,
    /// All operations of this router with a smaller seq are over.
    pub below: u64,
}

/// What routers have told. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Watermarks(Option<Arc<BTreeMap<NodeId, NodeMarks>>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct NodeMarks {
    incarnation: u64,
    /// [`Finished::below`] of each router, by its remainder.
    below: Vec<u64>,
}

impl NodeMarks {
    fn place(&self, seq: u64) -> Option<usize> {
        seq.checked_rem(self.below.len() as u64)?.try_into().ok()
    }
}

impl Watermarks {
    /// A router of `node` has told this. What was told once stays true, so the order does not matter.
    pub fn raise(&mut self, node: NodeId, Finished { incarnation, routers, below }: Finished) {
        if routers > ROUTERS_MAX {
            return;
        }
        let marks = Arc::make_mut(self.0.get_or_insert_default()).entry(node).or_default();
        if incarnation < marks.incarnation {
            return;
        }
        if (marks.incarnation, marks.below.len()) != (incarnation, routers as usize) {
            *marks = NodeMarks { incarnation, below: vec![0; routers as usize] };
        }
        if let Some(mark) = marks.place(below).and_then(|at| marks.below.get_mut(at)) {
            *mark = below.max(*mark);
        }
    }

    /// Whether the operation is known to be over, with all earlier ones of its router. All of an earlier life are.
    #[must_use]
    pub fn is_over(&self, op: OpId) -> bool {
        let Some(marks) = self.0.as_ref().and_then(|nodes| nodes.get(&op.router)) else {
            return false;
        };
        let below = marks.place(op.seq).and_then(|at| marks.below.get(at));
        below.is_some_and(|below| (op.incarnation, op.seq) < (marks.incarnation, *below))
    }
}
