//! Lease table: decides when this replica ends a lease or a claim, and when it reminds the holder.
//!
//! Its time is the sum of the ticks, which excludes the pauses of this node. Each expiry is
//! conditional on the renewals that this replica has seen, so an outdated record ends no lease.

use crate::{
    broken::{Rule, is_broken},
    entity::lease_reminder::LeaseReminder,
};
use bytes::Bytes;
use simpledynamo_data::entity::leases::{
    LEASE_TIME, LeaseExpiry, LeaseRequest, ObservedLease, Successor, TryId,
};
use simpledynamo_protocol::{record::Key, ring::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The holder of an older lease is probed.
const PROBE_AFTER: Duration = Duration::from_millis(100);
/// For how long a holder must be suspected and silent, or have a new incarnation. A restarted node
/// meanwhile buries the job that has crashed it.
const ABSENCE: Duration = Duration::from_millis(500);
/// The first pause between the reminders of this node's own worker, which cost no message.
const LOCAL_REMINDER_PAUSE: Duration = Duration::from_millis(250);
const REMINDER_PAUSE: Duration = Duration::from_millis(750);
/// The pause after a failed expiry, if the holder is absent. Otherwise it has a whole lease to renew.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const EXPIRIES_IN_FLIGHT_MAX: usize = 256;

/// This node's knowledge of the cluster.
pub(super) trait Surroundings {
    fn holder(&self, node: NodeId) -> HolderStatus;
    fn suspects_other_than(&self, node: NodeId) -> bool;
    /// How much later than the key's first unsuspected replica this node acts. `None` if it is no
    /// replica.
    fn delay(&self, key: &Key) -> Option<Duration>;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HolderStatus {
    /// The last known one, or 0.
    pub(super) incarnation: u64,
    pub(super) is_suspected: bool,
    /// Counts the reads from its connections. A node with a slow disk is suspected, and yet sends.
    pub(super) received: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum LeaseAction {
    Probe(NodeId),
    Remind(LeaseReminder),
    /// [`LeaseTable::end_expiry`] must follow.
    Expire(Expiry),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Expiry {
    pub(super) key: Key,
    pub(super) job: Bytes,
    pub(super) id: TryId,
    pub(super) request: LeaseRequest,
}

pub(super) struct LeaseTable {
    me: NodeId,
    now: Duration,
    leases: BTreeMap<Key, Vec<Entry>>,
    holders: BTreeMap<NodeId, Holder>,
    in_flight: usize,
}

struct Entry {
    observed: ObservedLease,
    renewed: Duration,
    /// The last reminder, or the change that calls for the first.
    reminded: Duration,
    reminder_pause: Duration,
    next_expiry: Duration,
}

#[derive(Clone, Copy)]
struct Holder {
    status: HolderStatus,
    /// When it was last trusted or heard.
    heard: Duration,
    /// When its incarnation became known.
    started: Duration,
}

impl LeaseTable {
    pub(super) fn new(me: NodeId) -> LeaseTable {
        let now = Duration::ZERO;
        LeaseTable { me, now, leases: BTreeMap::new(), holders: BTreeMap::new(), in_flight: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Replaces the leases of a key.
    pub(super) fn update(&mut self, key: Key, leases: Vec<ObservedLease>) {
        let now = self.now;
        let mut old = self.leases.remove(&key).unwrap_or_default();
        let entries = Vec::from_iter(leases.into_iter().map(|observed| {
            let is_own = NodeId(observed.lease.terms.id.node) == self.me;
            let same = old.iter().position(|it| it.id() == observed.lease.terms.id);
            let mut entry = same.map(|index| old.swap_remove(index)).unwrap_or_else(|| Entry {
                observed: ObservedLease { is_obsolete: false, ..observed.clone() },
                renewed: now,
                reminded: now,
                reminder_pause: if is_own { LOCAL_REMINDER_PAUSE } else { REMINDER_PAUSE },
                next_expiry: now,
            });
            entry.observe(observed, now);
            entry
        }));
        if !entries.is_empty() {
            self.leases.insert(key, entries);
        }
    }

    pub(super) fn tick(
        &mut self,
        elapsed: Duration,
        world: &impl Surroundings,
    ) -> Vec<LeaseAction> {
        self.now += elapsed;
        let now = self.now;
        let earlier = std::mem::take(&mut self.holders);
        let mut probed = BTreeSet::new();
        let mut actions = Vec::new();
        for (key, entries) in &mut self.leases {
            let mut delay = None;
            for entry in entries {
                let node = entry.holder();
                let follow = || Holder::after(earlier.get(&node), world.holder(node), now);
                let holder = *self.holders.entry(node).or_insert_with(follow);
                if node != self.me && now >= entry.renewed + PROBE_AFTER && probed.insert(node) {
                    actions.push(LeaseAction::Probe(node));
                }
                let may_expire =
                    now >= entry.next_expiry && self.in_flight < EXPIRIES_IN_FLIGHT_MAX;
                let expiry = |delay| entry.expiry(&holder, now.checked_sub(delay)?, world);
                let may_remind = !holder.status.is_suspected && entry.awaits_reminder(now);
                // The first replica's turn comes before any other, and needs no look at the ring.
                if !may_remind && !(may_expire && expiry(Duration::ZERO).is_some()) {
                    continue;
                }
                let Some(delay) = *delay.get_or_insert_with(|| world.delay(key)) else { continue };
                if let Some(request) = expiry(delay).filter(|_| may_expire) {
                    entry.next_expiry = now + LEASE_TIME;
                    self.in_flight += 1;
                    let job = entry.observed.claimed_job.clone();
                    let job = job.unwrap_or_else(|| Bytes::copy_from_slice(key));
                    let expiry = Expiry { key: key.clone(), job, id: entry.id(), request };
                    actions.push(LeaseAction::Expire(expiry));
                } else if may_remind
                    && (node == self.me || entry.awaits_reminder(now.saturating_sub(delay)))
                {
                    entry.reminded = now;
                    entry.reminder_pause = (entry.reminder_pause * 2).max(LOCAL_REMINDER_PAUSE);
                    let reminder = LeaseReminder { key: key.clone(), id: entry.id() };
                    actions.push(LeaseAction::Remind(reminder));
                }
            }
        }
        actions
    }

    /// After a reply, the lease changes here or was outdated.
    pub(super) fn end_expiry(&mut self, Expiry { key, id, .. }: &Expiry, has_reply: bool) {
        self.in_flight -= 1;
        let holder = self.holders.get(&NodeId(id.node));
        let is_absent = holder.is_some_and(|it| it.status.is_suspected || it.has_restarted(*id));
        let mut entries = self.leases.get_mut(key).into_iter().flatten();
        if let Some(entry) = entries.find(|entry| entry.id() == *id)
            && !has_reply
        {
            entry.next_expiry = self.now + if is_absent { RETRY_PAUSE } else { LEASE_TIME };
        }
    }
}

impl Holder {
    fn after(earlier: Option<&Holder>, status: HolderStatus, now: Duration) -> Holder {
        let mut holder = Holder { status, heard: now, started: now };
        let Some(earlier) = earlier else { return holder };
        let is_silent = status.received == earlier.status.received;
        if status.is_suspected && is_silent {
            holder.heard = earlier.heard;
        }
        if status.incarnation == earlier.status.incarnation {
            holder.started = earlier.started;
        }
        holder
    }

    fn has_restarted(&self, id: TryId) -> bool {
        self.status.incarnation > id.incarnation
    }
}

impl Entry {
    fn id(&self) -> TryId {
        self.observed.lease.terms.id
    }

    fn holder(&self) -> NodeId {
        NodeId(self.id().node)
    }

    fn observe(&mut self, observed: ObservedLease, now: Duration) {
        if observed.lease.renewals != self.observed.lease.renewals {
            self.renewed = now;
        }
        if observed.lease != self.observed.lease {
            self.next_expiry = now;
        }
        if observed.is_obsolete && !self.observed.is_obsolete {
            self.reminded = now;
            self.reminder_pause = Duration::ZERO;
        }
        self.observed = observed;
    }

    fn awaits_reminder(&self, now: Duration) -> bool {
        let ObservedLease { claimed_job, is_obsolete, .. } = &self.observed;
        (claimed_job.is_some() || *is_obsolete) && now >= self.reminded + self.reminder_pause
    }

    /// The request that the key's first unsuspected replica would send at `now`.
    fn expiry(
        &self,
        holder: &Holder,
        now: Duration,
        world: &impl Surroundings,
    ) -> Option<LeaseRequest> {
        let ObservedLease { lease, successor, is_obsolete, .. } = self.observed;
        let is_early = now < self.renewed + LEASE_TIME;
        let expiry = LeaseExpiry { id: self.id(), renewals: lease.renewals, is_early };
        let grace = Duration::from_millis(lease.terms.grace_millis);
        let is_abandoned = now >= (self.renewed + LEASE_TIME).saturating_add(grace);
        if is_abandoned || (is_obsolete && is_broken(Rule::AnswerAwaitsTries)) {
            return Some(LeaseRequest::Remove(expiry));
        }
        let has_restarted = holder.has_restarted(expiry.id) && now >= holder.started + ABSENCE;
        let is_silent = now >= holder.heard + ABSENCE
            || (holder.status.is_suspected && is_broken(Rule::AbsenceLasts));
        if is_early && (!(has_restarted || is_silent) || is_broken(Rule::LeaseEndsWithHolder)) {
            return None;
        }
        // A job that crashes its process would otherwise take one node after the other.
        if let Successor::Try { is_first } = successor
            && is_early
            && (!is_first || world.suspects_other_than(self.holder()))
            && !is_broken(Rule::EarlyReleaseOnce)
        {
            return None;
        }
        match successor {
            _ if has_restarted => Some(LeaseRequest::Remove(expiry)),
            Successor::Nothing | Successor::Failure => None,
            Successor::Try { .. } | Successor::Delivery => Some(LeaseRequest::Revoke(expiry)),
        }
    }
}
