//! Reconciliation: decides from the listings of a key whether it is copied, repaired or left alone.

use super::{Context, check::RangeCheck, times::Coverage};
use crate::{
    message::{Listed, Row},
    record::Key,
    ring::{NodeId, map::MovePhase},
};
use std::collections::BTreeMap;

impl RangeCheck {
    pub(super) fn reconcile(
        &mut self,
        cx: &Context,
        key: Key,
        rows: &BTreeMap<NodeId, &Row>,
        answers: &BTreeMap<NodeId, Listed>,
    ) {
        let range = cx.ring.range(self.range);
        let newest = rows.values().map(|row| row.stamp).max();
        // A tombstone that this node may already have collected does not count as missing.
        let floor = answers.get(&cx.me).map_or(0, |listed| listed.absent_floor);
        let collected = |row: &&&Row| {
            row.deleted_at.is_some() && Some(row.stamp) == newest && row.stamp.ballot.round <= floor
        };
        let mine = match rows.get(&cx.me) {
            Some(row) => Some(row.stamp),
            None => rows.values().find(collected).map(|row| row.stamp),
        };
        // Only the first replica sweeps a range, and it collects a tombstone last. So it has missed this
        // one, which would stay for good without a rewrite above the floor.
        let is_first = range.replicas.first() == Some(&cx.me);
        if is_first && mine.is_some() && !rows.contains_key(&cx.me) {
            return self.to_repair.push_back(key);
        }
        let others: Vec<_> = answers.keys().filter(|from| **from != cx.me).collect();
        // A peer counts as holding a tombstone only if it lists the row. Its largest collected
        // round (`absent_floor`) proves nothing, because that may come from another key.
        let stamps: Vec<_> =
            others.iter().map(|from| rows.get(*from).map(|row| row.stamp)).collect();
        let agreed = stamps.len() + 1 == range.voters().count()
            && range.majority().is_met_by(others.iter().map(|node| **node))
            && stamps.array_windows().all(|[one, next]| one == next);
        let behind = mine < newest;
        let alone = stamps.iter().all(Option::is_none);
        if !(behind || cx.learner && (alone || !agreed)) {
            return;
        }
        let deleted = |row: &&Row| Some(row.stamp) == newest && row.deleted_at.is_some();
        if cx.disk_full && !rows.values().any(deleted) {
            self.coverage = Coverage::Incomplete;
            return;
        }
        if let (true, Some(newest)) = (behind, newest) {
            let target =
                if self.rounds == 0 { Some(newest) } else { self.missing.get(&key).copied() };
            if let Some(target) = target.filter(|target| mine < Some(*target)) {
                self.still_missing.insert(key.clone(), target);
            }
        }
        let holders = others.iter().filter(|from| rows.contains_key(**from));
        let source = holders.min_by_key(|from| cx.replicas.round_trip(***from));
        match (agreed, source, newest) {
            (true, Some(source), Some(newest)) => {
                self.wanted.entry(**source).or_default().insert(key, newest);
            }
            _ => self.to_repair.push_back(key),
        }
    }

    /// Brings this node up to the newest record that an old replica has listed.
    pub(super) fn reconcile_moving(
        &mut self,
        cx: &Context,
        phase: MovePhase,
        key: Key,
        rows: &BTreeMap<NodeId, &Row>,
    ) {
        let range = cx.ring.range(self.range);
        let stamp_at = |node: &NodeId| rows.get(node).map(|row| row.stamp);
        let mine = stamp_at(&cx.me);
        let newest = range.replicas.iter().filter_map(stamp_at).max();
        let Some(newest) = newest.filter(|newest| mine <= Some(*newest)) else { return };
        let holders = || range.voters().filter(|node| stamp_at(node) == Some(newest));
        // The last replica has the least other work.
        let source = holders().last().filter(|_| range.majority().is_met_by(holders()));
        if mine == Some(newest) {
            // A minority of a long list can be a quorum of a short one. A failed write at that
            // minority would then look chosen, although a silent replica has a higher ballot.
            if range.joint().len() < range.replicas.len()
                && phase == MovePhase::Joint
                && source.is_none()
                && (self.rounds == 0 || self.missing.contains_key(&key))
            {
                self.to_repair.push_back(key);
            }
            return;
        }
        if phase == MovePhase::Joint {
            let target =
                if self.rounds == 0 { Some(newest) } else { self.missing.get(&key).copied() };
            let Some(target) = target.filter(|target| mine < Some(*target)) else { return };
            self.still_missing.insert(key.clone(), target);
        }
        match source {
            _ if cx.disk_full => self.coverage = Coverage::Incomplete,
            Some(source) => drop(self.wanted.entry(source).or_default().insert(key, newest)),
            // In the first round the write is probably in flight, and arrives by itself.
            None if phase == MovePhase::Joint && self.rounds > 0 => self.to_repair.push_back(key),
            None => {}
        }
    }
}
