//! Invariant: each chosen state extends the earlier ones (CASPaxos, Rystsov 2018, appendix A; RIFL,
//! Lee et al., SOSP '15, §3).
//!
//! A state is chosen once a quorum of its ballot's ring map has stored it. In the order of stamps,
//! the version never decreases, equal versions have equal contents, and an applied operation is not
//! given another result, or forgotten while one of its requests is valid.
//!
//! When a range has moved, every quorum of its new replicas holds the newest chosen state.

use simpledynamo_protocol::{
    message::Message,
    record::{
        Key, Record,
        ballot::Stamp,
        dedup::{DedupStatus, OpId},
    },
    ring::{NodeId, Ring, quorum::Quorum},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How many recent operations are tracked per key: more than can be in flight.
const OPERATIONS: usize = 32;

#[derive(Default)]
pub(super) struct Chosen {
    /// The nodes that have stored each state. `None` once the state is chosen.
    stored: BTreeMap<(Key, Stamp), Option<BTreeSet<NodeId>>>,
    states: BTreeMap<Key, BTreeMap<Stamp, Record>>,
    /// The recent operations of each key, with the time of their first request.
    operations: BTreeMap<Key, VecDeque<(OpId, u64)>>,
    /// The simulated time, and how long a request is valid, in microseconds.
    pub(super) now: u64,
    pub(super) request_lifetime: u64,
    pub(super) count: u64,
}

impl Chosen {
    pub(super) fn sent(&mut self, now: u64, message: &Message) {
        self.now = now;
        let Message::Request(request) = message else { return };
        let operations = self.operations.entry(request.key.clone()).or_default();
        if operations.iter().all(|(op, _)| *op != request.op) {
            operations.push_back((request.op, now));
        }
        if operations.len() > OPERATIONS {
            operations.pop_front();
        }
    }

    pub(super) fn stored(
        &mut self,
        at: NodeId,
        (key, record): (&Key, &Record),
        quorum: Quorum<'_>,
    ) -> Result<(), String> {
        let voters =
            self.stored.entry((key.clone(), record.stamp)).or_insert(Some(BTreeSet::new()));
        let is_chosen = |voters: &mut BTreeSet<NodeId>| {
            voters.insert(at) && quorum.is_met_by(voters.iter().copied())
        };
        if voters.take_if(is_chosen).is_none() {
            return Ok(());
        }
        self.count += 1;
        let operations = self.operations.get(key).into_iter().flatten();
        let valid = operations.filter(|(_, began)| self.now - began <= self.request_lifetime);
        let operations = &Vec::from_iter(valid.map(|(op, _)| *op));
        let states = self.states.entry(key.clone()).or_default();
        let before = states.range(..record.stamp).next_back().map(|(_, state)| state);
        let after = states.range(record.stamp..).next().map(|(_, state)| state);
        before.map_or(Ok(()), |before| contains(key, before, record, operations))?;
        after.map_or(Ok(()), |after| contains(key, record, after, operations))?;
        states.insert(record.stamp, record.clone());
        Ok(())
    }

    /// Checks the keys whose move has ended in the map `new`. `lacks` tells whether a node has
    /// only an older state of a key.
    pub(super) fn moved(
        &self,
        (old, new): (&Ring, &Ring),
        lacks: impl Fn(NodeId, &Key, Stamp) -> bool,
    ) -> Result<(), String> {
        for (key, states) in &self.states {
            let (before, replicas) = (old.locate(key), new.replicas_of_key(key));
            let Some((stamp, _)) = states.last_key_value() else { continue };
            let behind = || replicas.iter().copied().filter(|node| lacks(*node, key, *stamp));
            if before.joint() == replicas && Quorum::majority(replicas).is_met_by(behind()) {
                return Err(format!(
                    "every new quorum holds what was chosen: at epoch {}, {:?} lack {key} {stamp}",
                    new.epoch(),
                    Vec::from_iter(behind().map(|node| node.0))
                ));
            }
        }
        Ok(())
    }

    /// Discards the node's votes for states that are not yet chosen.
    pub(super) fn wiped(&mut self, node: NodeId) {
        for voters in self.stored.values_mut().flatten() {
            voters.remove(&node);
        }
    }

    /// Restarts the history of a key whose tombstone was collected.
    pub(super) fn forget(&mut self, key: &Key) {
        self.states.remove(key);
    }
}

fn contains(key: &Key, old: &Record, new: &Record, ops: &[OpId]) -> Result<(), String> {
    let same = (&old.datum, &old.dedup) == (&new.datum, &new.dedup);
    if new.stamp.version < old.stamp.version || (new.stamp.version == old.stamp.version && !same) {
        return Err(format!("each chosen state extends the previous one: {key} {new} after {old}"));
    }
    for op in ops {
        let kept = match (old.dedup.lookup(*op), new.dedup.lookup(*op)) {
            (DedupStatus::New, _) | (_, DedupStatus::Stale) => true,
            (DedupStatus::Applied(old), DedupStatus::Applied(new)) => old == new,
            (DedupStatus::Applied(_) | DedupStatus::Stale, _) => false,
        };
        if !kept {
            return Err(format!(
                "a chosen operation stays chosen: {key} {op} is in {old}, not in {new}"
            ));
        }
    }
    Ok(())
}
