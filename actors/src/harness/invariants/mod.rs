//! Protocol invariants, one per file, checked at every message that a node sends.
//!
//! An invariant sees the messages between nodes and the durable writes. It fails at the step that
//! violates it, long before a client could notice. It does not see a node's messages to itself.
//! Collecting a tombstone resets the history of its key.

mod ballots;
mod ceiling;
mod chosen;
mod durable;
mod epochs;
mod pages;
mod promises;
mod provenance;
mod stamps;

pub(super) use pages::PageInvariants;

use super::disk::SimDisk;
use crate::storage::MemoryIdentity;
use simpledynamo_protocol::{effect::Write, message::Message, ring::NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The number of invariants that are checked per message.
const RULES: u64 = 7;

#[derive(Default)]
pub(super) struct Invariants {
    ballots: ballots::Ballots,
    stamps: stamps::Stamps,
    epochs: epochs::Epochs,
    promises: promises::Promises,
    chosen: chosen::Chosen,
    provenance: provenance::Provenance,
    /// Set if the cluster has tiny pages.
    pub(super) pages: Option<PageInvariants>,
    /// Whether the cluster uses chains. The register's invariants are then skipped.
    pub(super) chains: bool,
    /// Nodes that lost their disk and are not yet known to vote again.
    learners: BTreeSet<NodeId>,
    violation: Option<String>,
    pub(super) checks: u64,
    /// The number of tombstone rows that were collected.
    pub(super) collected: u64,
}

impl Invariants {
    /// Checks a message that `from` sends. `disk` is the sender's disk.
    pub(super) fn sent(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
        disk: Option<&SimDisk>,
    ) {
        for write in disk.map(SimDisk::take_durable_writes).unwrap_or_default() {
            self.stored(from, &write);
        }
        self.checks += RULES;
        self.pages.iter_mut().for_each(|pages| pages.sent(message));
        let mut checked = self
            .stamps
            .check(message)
            .and_then(|()| self.epochs.check(message))
            .and_then(|()| disk.map_or(Ok(()), |disk| durable::check(from, message, disk)));
        if !self.chains {
            self.chosen.sent(message);
            self.provenance.sent(to, message);
            checked = checked
                .and_then(|()| self.ballots.check(from, message))
                .and_then(|()| self.promises.check(from, to, message))
                .and_then(|()| disk.map_or(Ok(()), |disk| ceiling::check(message, disk)));
        }
        if let Err(rule) = checked {
            self.violate(|| format!("invariant violated ({rule}): {from} sends {message}"));
        }
    }

    /// Checks the invariants of pages, if the cluster has tiny pages.
    pub(super) fn check_pages(
        &mut self,
        disks: &BTreeMap<NodeId, SimDisk>,
        identities: &BTreeMap<NodeId, MemoryIdentity>,
    ) {
        if self.pages.is_none() {
            return;
        }
        for (node, disk) in disks {
            disk.take_durable_writes().iter().for_each(|write| self.stored(*node, write));
        }
        match self.pages.as_mut().map_or(Ok(0), |pages| pages.check(disks, identities)) {
            Ok(checks) => self.checks += checks,
            Err(what) => self.violate(|| format!("invariant violated: {what}")),
        }
    }

    /// Checks a write that became durable.
    fn stored(&mut self, at: NodeId, write: &Write) {
        if let Some(Err(what)) = self.pages.as_mut().map(|pages| pages.stored(write)) {
            self.violate(|| format!("invariant violated: {what}"));
        }
        match write {
            // Chains do not use ballots and promises for their rows.
            Write::Put(..) if self.chains => {}
            Write::Put(key, record) => {
                self.checks += 3;
                let accepted = match self.provenance.stored(at, key, record.stamp) {
                    Ok(provenance::Origin::Accepted) => {
                        self.promises.accepted(at, key, record.stamp)
                    }
                    Ok(provenance::Origin::Copied) => Ok(()),
                    Err(rule) => Err(rule),
                };
                if let Err(rule) = accepted {
                    self.violate(|| {
                        format!("invariant violated ({rule}): {at} stores {key} {record}")
                    });
                }
                if self.learners.contains(&at) {
                    return;
                }
                if let Err(what) = self.chosen.stored(at, key, record) {
                    self.violate(|| format!("invariant violated: {what}"));
                }
            }
            Write::Remove(key) => {
                self.collected += 1;
                self.chosen.forget(key);
            }
            Write::Ceiling(_)
            | Write::AbsentFloor(_)
            | Write::Pages(..)
            | Write::Config(..)
            | Write::MemberState(..) => {}
        }
    }

    /// Tells the invariants that `node` has lost data.
    pub(super) fn wiped(&mut self, node: NodeId) {
        self.learners.insert(node);
        self.chosen.wiped(node);
        self.ballots.wiped(node);
        self.pages.iter_mut().for_each(|pages| pages.wiped(node));
    }

    /// Tells the invariants that `node` is a voter again after a loss of data.
    pub(super) fn votes(&mut self, node: NodeId) {
        self.learners.remove(&node);
    }

    /// Returns the number of chosen states, summed over all keys.
    pub(super) fn chosen(&self) -> u64 {
        self.chosen.count
    }

    pub(super) fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    fn violate(&mut self, what: impl FnOnce() -> String) {
        self.violation.get_or_insert_with(what);
    }
}
