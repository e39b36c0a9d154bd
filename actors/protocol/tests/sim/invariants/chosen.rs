//! Chosen states extend each other. A state is chosen once a majority has durably accepted it. In
//! stamp order, the version never decreases, each version has one content, and later states never
//! treat an applied operation as new or change its result. Sources: CASPaxos (Rystsov, 2018),
//! appendix A; RIFL (Lee et al., 2015), §3.

use super::{Fact, Violation, recorded_ops, violation};
use simpledynamo_protocol::{
    record::{
        Key, Record,
        ballot::Stamp,
        dedup::{DedupStatus, OpId},
    },
    ring::NodeId,
};
use std::collections::{BTreeMap, BTreeSet};

const MAJORITY: usize = 2;

#[derive(Debug, Default)]
pub struct Chosen {
    accepted: BTreeMap<(Key, Stamp), BTreeSet<NodeId>>,
    states: BTreeMap<Key, BTreeMap<Stamp, Record>>,
    ops: BTreeMap<Key, BTreeSet<OpId>>,
}

impl Chosen {
    /// Checks a fact. Returns the state that became chosen through it, if any.
    pub fn check(&mut self, fact: &Fact) -> Result<Option<(Key, Record)>, Violation> {
        match fact {
            Fact::Submitted { key, op, .. } => {
                self.ops.entry(key.clone()).or_default().insert(*op);
            }
            Fact::Accepted { at, key, record } => {
                let voters = self.accepted.entry((key.clone(), record.stamp)).or_default();
                if voters.insert(*at) && voters.len() == MAJORITY {
                    self.add(key, record)?;
                    return Ok(Some((key.clone(), record.clone())));
                }
            }
            Fact::Welcomed { at } => {
                // The node has lost its store. Its votes still count only for states already
                // chosen.
                for voters in self.accepted.values_mut().filter(|voters| voters.len() < MAJORITY) {
                    voters.remove(at);
                }
            }
            Fact::Committed { key, record } => {
                self.add(key, record)?;
                return Ok(Some((key.clone(), record.clone())));
            }
            Fact::Began { .. }
            | Fact::Stored { .. }
            | Fact::Configured { .. }
            | Fact::Proposed { .. }
            | Fact::Installed { .. }
            | Fact::Promised { .. }
            | Fact::PromiseInForce { .. }
            | Fact::Wiped { .. } => {}
        }
        Ok(None)
    }

    pub fn is_chosen(&self, key: &Key, stamp: Stamp) -> bool {
        self.states.get(key).is_some_and(|states| states.contains_key(&stamp))
    }

    pub fn len(&self) -> usize {
        self.states.values().map(BTreeMap::len).sum()
    }

    fn add(&mut self, key: &Key, record: &Record) -> Result<(), Violation> {
        let ops = self.ops.entry(key.clone()).or_default();
        let states = self.states.entry(key.clone()).or_default();
        let before = states.range(..record.stamp).next_back().map(|(_, state)| state);
        let after = states.range(record.stamp..).next().map(|(_, state)| state);
        before.map_or(Ok(()), |before| contains(key, before, record, ops))?;
        after.map_or(Ok(()), |after| contains(key, record, after, ops))?;
        states.insert(record.stamp, record.clone());
        Ok(())
    }
}

fn contains(key: &Key, old: &Record, new: &Record, ops: &BTreeSet<OpId>) -> Result<(), Violation> {
    let same = (&old.datum, &old.dedup) == (&new.datum, &new.dedup);
    if new.stamp.version < old.stamp.version || (new.stamp.version == old.stamp.version && !same) {
        return violation("chosen", format!("{key}: {new} does not follow {old}"));
    }
    for op in recorded_ops(old, ops) {
        let kept = match (old.dedup.lookup(*op), new.dedup.lookup(*op)) {
            (_, DedupStatus::Stale) => true,
            (DedupStatus::Applied(old), DedupStatus::Applied(new)) => old == new,
            (DedupStatus::Applied(_) | DedupStatus::Stale | DedupStatus::New, _) => false,
        };
        if !kept {
            return violation("chosen", format!("{key}: {op} is in {old}, but not in {new}"));
        }
    }
    Ok(())
}
