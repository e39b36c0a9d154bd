//! Convergence check: after all faults have ended, the replicas must become equal.

use super::{Failure, Sim, ms, node::SimNode};
use crate::messages::Status;
use simpledynamo_protocol::{
    record::{Datum, Key, ballot::Stamp},
    ring::NodeId,
};
use std::{collections::BTreeMap, time::Duration};

/// Long enough for three passes of anti-entropy.
const SETTLE_TIME_MAX: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = ms(250);

impl Sim {
    /// Ends all faults, starts all stopped nodes, and waits until every node serves, the ring is at
    /// rest, and each key is at exactly its replicas, with equal records.
    ///
    /// # Errors
    /// That takes more than two simulated minutes, an actor has panicked, or an invariant was
    /// violated. In [strict mode](Sim::strict), also if a fault has not fired.
    pub fn heal_and_settle(&mut self) -> Result<(), Failure> {
        self.check_faults()?;
        self.event_log.borrow_mut().end_faults();
        self.world.wire.borrow_mut().triggers.clear();
        self.heal();
        for id in self.ids() {
            self.set_paused(id, false);
            if let Some(node) = self.nodes.get(&id) {
                node.disk.repair();
            }
            if self.nodes.get(&id).is_some_and(|node| !node.is_up()) {
                self.boot(id, false);
            }
        }
        let until = self.elapsed() + SETTLE_TIME_MAX;
        loop {
            for id in self.ids() {
                if self.is_removed(id) {
                    // The node may have missed the map that removes it.
                    self.crash(id);
                } else if self.nodes.get(&id).is_some_and(SimNode::needs_restart) {
                    self.boot(id, false);
                }
            }
            let differs = self.difference();
            let Some(what) = differs else {
                let statuses = self.statuses()?;
                let serve = statuses.values().all(|status| self.is_ready(status));
                if serve && statuses.len() == self.ids().len() && self.difference().is_none() {
                    return Ok(());
                }
                if self.elapsed() > until {
                    return Err(self.failure(&self.describe_unready(&statuses)));
                }
                self.advance(POLL_INTERVAL)?;
                continue;
            };
            if self.elapsed() > until {
                return Err(self.ring_failure(&what));
            }
            self.advance(POLL_INTERVAL)?;
        }
    }

    fn describe_unready(&self, statuses: &BTreeMap<NodeId, Status>) -> String {
        let lagging = self.ids().into_iter().filter_map(|id| match statuses.get(&id) {
            Some(status) if self.is_ready(status) => None,
            Some(Status { phase, in_sync, .. }) => {
                Some(format!("{id} is {phase:?}, in sync: {in_sync}"))
            }
            None => Some(format!("{id} is down")),
        });
        let lagging: Vec<_> = lagging.chain(self.difference()).collect();
        format!("not every node serves, long after all faults ended: {}", lagging.join("; "))
    }

    /// Describes the first key whose replicas differ.
    fn difference(&self) -> Option<String> {
        if let Some(what) = self.ring_unrest() {
            return Some(what);
        }
        let mut rows_by_key: BTreeMap<Key, BTreeMap<NodeId, (Stamp, Datum)>> = BTreeMap::new();
        for node in self.remaining() {
            for (key, record) in node.disk.rows() {
                let row = (record.stamp, record.datum);
                rows_by_key.entry(key).or_default().insert(node.id(), row);
            }
        }
        let ring = self.ring();
        rows_by_key.into_iter().find_map(|(key, rows)| {
            let replicas = ring.replicas_of(&key);
            let mut expected: Vec<_> = replicas;
            expected.sort_unstable();
            let complete = rows.keys().copied().eq(expected.iter().copied());
            let mut states = rows.values();
            let first = states.next();
            let equal = states.all(|state| Some(state) == first);
            (!complete || !equal).then(|| {
                let rows: Vec<_> =
                    rows.iter().map(|(node, (stamp, _))| format!("{node} {stamp}")).collect();
                format!("the replicas of {key} differ after healing: {}", rows.join(", "))
            })
        })
    }
}
