//! Chain writes with pages: the head builds on a record with new pages only after the tail has
//! acknowledged that record.
//!
//! Only a key's newest record is resent or copied. Without this rule a member could skip a record,
//! and lack its pages. The requests that wait meanwhile are applied together, in one record.

use super::{ChainIo, Core, RangeChain, write::Parked};
use crate::{
    message::Reason,
    record::{Key, Record, ballot::Stamp},
    register::proposer::QUEUE_MAX,
};
use std::collections::{BTreeMap, VecDeque};

/// Limit on remembered acknowledgments. A forgotten one costs the key's next write a round trip.
const REMEMBERED_MAX: usize = 16_384;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PageAcks {
    /// The last record with new pages that the tail has acknowledged, for each key.
    acknowledged: BTreeMap<Key, Stamp>,
    /// The requests that wait for an acknowledgment.
    held: BTreeMap<Key, VecDeque<Parked>>,
    /// Whether the head waits for one of this member's unsent acknowledgments.
    pub(super) is_urgent: bool,
}

impl PageAcks {
    pub(super) fn held(&self) -> impl Iterator<Item = &Parked> {
        self.held.values().flatten()
    }

    pub(super) fn take_held(&mut self) -> impl Iterator<Item = Parked> + use<> {
        std::mem::take(&mut self.held).into_values().flatten()
    }

    pub(super) fn expire(&mut self, io: &mut ChainIo<'_>) {
        self.held.retain(|_, held| {
            held.retain(|parked| {
                let is_late = parked.deadline <= io.now.mono;
                if is_late {
                    parked.refuse(Reason::NoQuorum, io);
                }
                !is_late
            });
            !held.is_empty()
        });
    }
}

impl RangeChain {
    /// Whether the head must not build on this record yet.
    pub(super) fn awaits_ack(&self, key: &Key, stored: Option<&Record>) -> bool {
        stored.is_some_and(|stored| {
            !stored.new_pages().is_empty()
                && !self.is_alone()
                && self.page_acks.acknowledged.get(key) != Some(&stored.stamp)
        })
    }

    /// Keeps a request until the tail has acknowledged `stored`. If no acknowledgment is on its way,
    /// as after a restart, the record is forwarded again.
    pub(super) fn hold(
        &mut self,
        core: &mut Core,
        parked: Parked,
        stored: Option<Record>,
        io: &mut ChainIo<'_>,
    ) {
        let key = parked.request.key.clone();
        let held = self.page_acks.held.entry(key.clone()).or_default();
        if held.len() >= QUEUE_MAX {
            return parked.refuse(Reason::Overloaded, io);
        }
        held.push_back(parked);
        if !self.unacked.contains_key(&key) {
            self.forward(core, key, stored, Vec::new(), io);
        }
    }

    /// Notes at the head that the tail has a record with new pages, and applies the held requests.
    pub(super) fn pages_acked(
        &mut self,
        core: &mut Core,
        key: &Key,
        stamp: Stamp,
        io: &mut ChainIo<'_>,
    ) {
        let PageAcks { acknowledged, held, .. } = &mut self.page_acks;
        if acknowledged.len() >= REMEMBERED_MAX {
            acknowledged.clear();
        }
        acknowledged.insert(key.clone(), stamp);
        let mut held = held.remove(key).unwrap_or_default();
        if !self.serves(core) || !self.may_apply() {
            return self.parked.append(&mut held);
        }
        while !held.is_empty() {
            let stored = io.row(key);
            if self.awaits_ack(key, stored.as_ref()) {
                held.drain(..).for_each(|parked| self.hold(core, parked, stored.clone(), io));
            } else {
                self.apply_batch(core, key, stored, || held.pop_front(), io);
            }
        }
    }
}
