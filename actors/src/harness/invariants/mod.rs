//! Protocol invariants, one per file, checked at every message that a node sends.
//!
//! An invariant sees the messages between nodes and the durable writes. It fails at the step that
//! violates it, long before a client could notice. It does not see a node's messages to itself.
//! Collecting a tombstone resets the history of its key.

mod ballots;
mod ceiling;
mod chosen;
mod confirmations;
mod durable;
mod epochs;
mod fence;
mod maps;
mod pages;
mod promises;
mod provenance;
mod stamps;

pub(super) use pages::PageInvariants;

use super::disk::SimDisk;
use crate::{
    common::current_ring::CurrentRing,
    storage::{MemoryIdentity, Store},
};
use simpledynamo_data::dispatch::run::RunStep;
use simpledynamo_protocol::{
    effect::Write,
    message::{Message, NewRing},
    record::Key,
    ring::{NodeId, Ring},
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of invariants that are checked per message.
const RULES: u64 = 8;

pub(super) struct Invariants {
    pub(super) maps: maps::AdoptedMaps,
    fence: fence::Fence,
    ballots: ballots::Ballots,
    stamps: stamps::Stamps,
    epochs: epochs::Epochs,
    confirmations: confirmations::Confirmations,
    promises: promises::Promises,
    chosen: chosen::Chosen,
    provenance: provenance::Provenance,
    /// Set if the cluster has tiny pages.
    pub(super) pages: Option<PageInvariants>,
    /// Whether the cluster uses chains. The register's invariants are then skipped.
    pub(super) chains: bool,
    /// Nodes that lost their disk and are not yet known to vote again.
    learners: BTreeSet<NodeId>,
    /// The keys that each node has deleted because their range had moved away.
    pruned: BTreeSet<(NodeId, Key)>,
    violation: Option<String>,
    /// Set if a majority of disks may be lost. The invariants assume that none is.
    pub(super) are_void: bool,
    pub(super) checks: u64,
    /// The number of tombstone rows that were collected.
    pub(super) collected: u64,
    /// The number of requests whose commands execute in a vote.
    pub(super) run_steps: u64,
}

impl Invariants {
    /// `ring` is the map of epoch 0.
    pub(super) fn new(ring: Ring) -> Invariants {
        let (ballots, stamps, epochs, promises, chosen, provenance, fence) = Default::default();
        Invariants {
            maps: maps::AdoptedMaps::new(ring),
            ballots,
            stamps,
            epochs,
            promises,
            chosen,
            provenance,
            fence,
            pages: None,
            chains: false,
            confirmations: confirmations::Confirmations::default(),
            learners: BTreeSet::new(),
            pruned: BTreeSet::new(),
            violation: None,
            are_void: false,
            checks: 0,
            collected: 0,
            run_steps: 0,
        }
    }

    pub(super) fn set_request_lifetime(&mut self, lifetime: std::time::Duration) {
        self.chosen.request_lifetime = super::message_faults::micros(lifetime);
    }

    /// Checks a message that `from` sends with the stamp `epoch`.
    pub(super) fn sent(
        &mut self,
        now: u64,
        (from, to): (NodeId, NodeId),
        (message, epoch): (&Message, u64),
        disks: &BTreeMap<NodeId, SimDisk>,
    ) {
        self.follow_maps(now, disks);
        if let Message::NewRing(NewRing { ring }) = message {
            self.record_map(now, ring, disks);
        }
        let disk = disks.get(&from);
        for write in disk.map(SimDisk::take_durable_writes).unwrap_or_default() {
            self.stored(from, &write);
        }
        self.checks += RULES;
        self.pages.iter_mut().for_each(|pages| pages.sent(message));
        let was_pruned = |key: &Key| self.pruned.contains(&(from, key.clone()));
        let mut checked =
            self.stamps.check(message).and_then(|()| self.epochs.check(message)).and_then(|()| {
                disk.map_or(Ok(()), |it| durable::check(from, message, it, was_pruned))
            });
        if self.chains {
            checked = checked.and_then(|()| self.confirmations.check((from, to), (message, epoch)));
        } else {
            self.chosen.sent(now, message);
            self.provenance.sent(to, message);
            // An older copy of a directory reuses ballots until a peer exposes it. A peer that has
            // lost its own disk cannot do that, but does not promise either.
            let is_ignored = matches!(message, Message::Prepare(_) | Message::AcceptIf(_))
                && [from, to].iter().all(|node| self.learners.contains(node));
            if !is_ignored {
                checked =
                    checked.and_then(|()| self.ballots.check(from, (message, epoch), &self.maps));
            }
            checked = checked
                .and_then(|()| self.promises.check(from, to, message))
                .and_then(|()| self.fence.check((from, to), message, self.maps.epoch_of(from)))
                .and_then(|()| disk.map_or(Ok(()), |disk| ceiling::check(message, disk)));
        }
        if let Message::Request(request) = message
            && let Some(step) = RunStep::of(&request.command)
        {
            self.run_steps += 1;
            // Only such a request records an answer that changes nothing.
            if request.attempt > 1 && !request.record {
                self.violate(|| {
                    format!(
                        "invariant violated: a retried step of {} is not recorded",
                        step.intent.txn
                    )
                });
            }
        }
        if let Err(rule) = checked {
            self.violate(|| format!("invariant violated ({rule}): {from} sends {message}"));
        }
    }

    /// Notes a message that reaches `to`, with its stamp.
    pub(super) fn arrived(&mut self, (from, to): (NodeId, NodeId), stamped: (&Message, u64)) {
        if let Some(ring) = self.maps.of(to).filter(|_| !self.chains) {
            self.fence.arrived((from, to), stamped, &ring);
        }
    }

    /// Follows the ring maps of a node's new incarnation.
    pub(super) fn started(&mut self, node: NodeId, ring: CurrentRing) {
        if let Err(what) = self.maps.started(node, ring) {
            self.violate(|| format!("invariant violated: {what}"));
        }
    }

    pub(super) fn crashed(&mut self, node: NodeId) {
        self.maps.crashed(node);
    }

    fn follow_maps(&mut self, now: u64, disks: &BTreeMap<NodeId, SimDisk>) {
        for ring in self.maps.take_adopted() {
            self.record_map(now, &ring, disks);
        }
    }

    fn record_map(&mut self, now: u64, ring: &Ring, disks: &BTreeMap<NodeId, SimDisk>) {
        let checked = self.maps.record(now, ring).and_then(|before| {
            let Some(before) = before else { return Ok(()) };
            self.take_writes(disks);
            self.pages.iter_mut().for_each(|pages| pages.adopt(ring.clone()));
            self.chosen.moved((&before, ring), |node, key, stamp| {
                let stored = disks.get(&node).and_then(|disk| disk.get(key).ok()?);
                !self.learners.contains(&node) && stored.is_none_or(|record| record.stamp < stamp)
            })
        });
        if let Err(what) = checked {
            self.violate(|| format!("invariant violated: {what}"));
        }
    }

    fn take_writes(&mut self, disks: &BTreeMap<NodeId, SimDisk>) {
        for (node, disk) in disks {
            disk.take_durable_writes().iter().for_each(|write| self.stored(*node, write));
        }
    }

    /// Checks what no message shows: adopted ring maps, the writes of a ring that has changed, and
    /// pages.
    pub(super) fn check_disks(
        &mut self,
        now: u64,
        disks: &BTreeMap<NodeId, SimDisk>,
        identities: &BTreeMap<NodeId, MemoryIdentity>,
    ) {
        self.follow_maps(now, disks);
        if self.pages.is_none() && self.maps.newest().epoch() == 0 {
            return;
        }
        // A ring of one node sends no messages that would advance the time.
        self.chosen.now = now;
        self.take_writes(disks);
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
                let epoch = self.ballots.epoch(record.stamp.ballot);
                let ranges = self.maps.ranges_from(key, epoch.unwrap_or(0));
                let accepted = match self.provenance.stored(at, key, record.stamp, ranges) {
                    Ok(provenance::Origin::Accepted) => {
                        self.promises.accepted(at, key, record.stamp).and_then(|()| {
                            self.ballots.stored(at, key, record.stamp.ballot, &self.maps)
                        })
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
                let range = self.maps.range(key, epoch.unwrap_or(self.maps.epoch_of(at)));
                if let Err(what) = self.chosen.stored(at, (key, record), range.majority()) {
                    self.violate(|| format!("invariant violated: {what}"));
                }
            }
            Write::Remove(key) if !self.maps.range(key, self.maps.epoch_of(at)).is_voter(at) => {
                self.pruned.insert((at, key.clone()));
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
        self.maps.wiped(node);
        self.chosen.wiped(node);
        self.stamps.forget(&self.ballots.wiped(node));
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
        self.violation.as_deref().filter(|_| !self.are_void)
    }

    fn violate(&mut self, what: impl FnOnce() -> String) {
        self.violation.get_or_insert_with(what);
    }
}
