//! Invariant: a replica stores a record only if it received an `Accept` for it, or if a quorum of
//! other replicas has stored it (catch-up).
//!
//! Otherwise two replicas could hold a state that no quorum chose, and a read would return it.

use simpledynamo_protocol::{
    message::Message,
    record::{Key, ballot::Stamp},
    ring::{NodeId, map::Range},
};
use std::collections::{BTreeMap, BTreeSet};

/// How a replica got a record. A record that a quorum of others holds counts as copied.
pub(super) enum Origin {
    Accepted,
    Copied,
}

#[derive(Default)]
pub(super) struct Provenance {
    /// The nodes that were sent an `Accept` for each state.
    proposed_to: BTreeMap<(Key, Stamp), BTreeSet<NodeId>>,
    /// The nodes that have ever stored each state.
    stored: BTreeMap<(Key, Stamp), BTreeSet<NodeId>>,
}

impl Provenance {
    pub(super) fn sent(&mut self, to: NodeId, message: &Message) {
        if let Some((key, record)) = message.proposal() {
            let state = (key.clone(), record.stamp);
            self.proposed_to.entry(state).or_default().insert(to);
        }
    }

    /// `ranges` are the key's range in the maps under which the record may have been chosen.
    pub(super) fn stored<'a>(
        &mut self,
        at: NodeId,
        key: &Key,
        stamp: Stamp,
        mut ranges: impl Iterator<Item = &'a Range>,
    ) -> Result<Origin, &'static str> {
        let state = (key.clone(), stamp);
        let proposed_to =
            self.proposed_to.get(&state).is_some_and(|proposed_to| proposed_to.contains(&at));
        let stored = self.stored.entry(state).or_default();
        let others = stored.iter().copied().filter(|node| *node != at);
        let is_chosen = ranges.any(|range| range.majority().is_met_by(others.clone()));
        stored.insert(at);
        if is_chosen {
            Ok(Origin::Copied)
        } else if stamp.ballot.node == at || proposed_to {
            Ok(Origin::Accepted)
        } else {
            Err("a replica stores only records that were proposed to it or that a quorum holds")
        }
    }
}
