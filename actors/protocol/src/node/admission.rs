//! Admission: decides whether a node that is not yet a voter may vote, or must first learn.

use crate::message::Welcome;

/// A starting node, as its directory and its ring map describe it.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub store: u64,
    pub incarnation: u64,
    /// Whether the directory records a loss of data.
    pub is_learner: bool,
    pub has_ring_changed: bool,
    /// Whether the map names this store as that of a new node, which has no votes to forget.
    pub has_just_joined: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// A peer knows a later incarnation, which the node must exceed.
    Restart {
        above: u64,
    },
    /// The node may have forgotten votes. In their place it refuses all rounds up to `ceiling`.
    Learn {
        ceiling: u64,
    },
    Vote,
}

/// `welcomes` must come from every peer, unless the node has just joined.
#[must_use]
pub fn admit(node: Candidate, welcomes: &[&Welcome]) -> Admission {
    let latest = welcomes.iter().map(|welcome| welcome.incarnation).max().unwrap_or(0);
    if latest > node.incarnation {
        return Admission::Restart { above: latest };
    }
    let had_other_store = welcomes.iter().any(|welcome| welcome.known_store != node.store);
    // After a change, the nodes that remember an earlier store may all have left.
    if node.is_learner || had_other_store || (node.has_ring_changed && !node.has_just_joined) {
        Admission::Learn { ceiling: welcomes.iter().map(|it| it.ceiling).max().unwrap_or(0) }
    } else {
        Admission::Vote
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission::*, *};

    #[test]
    fn only_a_node_without_earlier_votes_is_admitted_as_a_voter() {
        let new = Candidate {
            store: 1,
            incarnation: 5,
            is_learner: false,
            has_ring_changed: false,
            has_just_joined: false,
        };
        let changed = Candidate { has_ring_changed: true, ..new };
        let joined = Candidate { has_just_joined: true, ..changed };
        let same = Welcome { store: 1, known_store: 1, incarnation: 5, ceiling: 9 };
        let other = Welcome { known_store: 2, ceiling: 7, ..same };
        let later = Welcome { incarnation: 6, ..other };
        for (node, welcomes, expected) in [
            (new, vec![], Vote),
            (new, vec![&same, &same], Vote),
            (new, vec![&same, &other], Learn { ceiling: 9 }),
            (new, vec![&later, &same], Restart { above: 6 }),
            (Candidate { is_learner: true, ..new }, vec![&same], Learn { ceiling: 9 }),
            (changed, vec![&same], Learn { ceiling: 9 }),
            (joined, vec![], Vote),
            (joined, vec![&other], Learn { ceiling: 7 }),
        ] {
            assert_eq!(admit(node, &welcomes), expected, "{node:?} {welcomes:?}");
        }
    }
}
