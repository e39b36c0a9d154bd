//! Capacity: the part of a worker that the node's coordinators ask, on any thread, for a claim.
//!
//! Each claim has a number that is *issued* until its job starts. A job thus starts once, however
//! often its claim is reported.

use super::{RetryPolicy, slots::JobSlots};
use parking_lot::Mutex;
use simpledynamo_actors::broken::{Rule, is_broken};
use simpledynamo_data::entity::leases::{
    Claim, ClaimerSlot, JobClaimer, LEASE_TIME, LeaseTerms, TryId,
};
use simpledynamo_protocol::record::Key;
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// The numbers of discarded writes stay until they are old, or this many.
const ISSUED_MAX: usize = 64 * 1024;

pub(super) struct Capacity {
    slot: Option<&'static ClaimerSlot>,
    claimed: mpsc::UnboundedSender<ClaimedJob>,
    state: Mutex<CapacityState>,
}

struct CapacityState {
    /// Empty while the worker takes no new job.
    names: BTreeMap<String, (RetryPolicy, JobSlots)>,
    last_id: TryId,
    issued: BTreeMap<u64, Instant>,
}

pub(super) struct ClaimedJob {
    /// A stored key.
    pub(super) entity: Key,
    pub(super) claim: Claim,
    /// No replica has seen the claim before this time.
    pub(super) issued: Instant,
}

impl Capacity {
    /// The numbers of its tries follow that of `first_id`.
    pub(super) fn new(
        names: BTreeMap<String, (RetryPolicy, JobSlots)>,
        first_id: TryId,
        slot: Option<&'static ClaimerSlot>,
    ) -> (Capacity, mpsc::UnboundedReceiver<ClaimedJob>) {
        let (claimed, receiver) = mpsc::unbounded_channel();
        let state = CapacityState { names, last_id: first_id, issued: BTreeMap::new() };
        (Capacity { slot, claimed, state: Mutex::new(state) }, receiver)
    }

    /// Whether all nodes know claims, and leases that name their tries.
    pub(super) fn has_leases(&self) -> bool {
        self.slot.is_some_and(ClaimerSlot::has_leases) && !is_broken(Rule::LeaseNamesTry)
    }

    /// `None` if no further job of that name may begin.
    pub(super) fn with_slots<T>(
        &self,
        name: &str,
        change: impl FnOnce(&mut JobSlots) -> T,
    ) -> Option<T> {
        self.state.lock().names.get_mut(name).map(|(_, slots)| change(slots))
    }

    pub(super) fn close(&self) {
        self.state.lock().names.clear();
    }

    pub(super) fn new_terms(&self, policy: RetryPolicy) -> LeaseTerms {
        self.state.lock().new_terms(policy)
    }

    pub(super) fn is_issued(&self, id: TryId) -> bool {
        let state = self.state.lock();
        state.is_own(id) && state.issued.contains_key(&id.number)
    }

    /// Returns whether the claim was issued. It then never starts.
    pub(super) fn withdraw(&self, id: TryId) -> bool {
        let mut state = self.state.lock();
        state.is_own(id) && state.issued.remove(&id.number).is_some()
    }

    /// Whether a claim of this age or less has not been reported. Its write may be in flight.
    pub(super) fn has_issued_within(&self, span: Duration) -> bool {
        self.state.lock().issued.last_key_value().is_some_and(|(_, at)| at.elapsed() <= span)
    }
}

impl CapacityState {
    fn new_terms(&mut self, policy: RetryPolicy) -> LeaseTerms {
        self.last_id.number += 1;
        let grace_millis = u64::try_from(policy.grace.as_millis()).unwrap_or(u64::MAX);
        LeaseTerms { id: self.last_id, tries_max: policy.tries, grace_millis }
    }

    fn is_own(&self, id: TryId) -> bool {
        (id.node, id.incarnation) == (self.last_id.node, self.last_id.incarnation)
    }
}

impl JobClaimer for Capacity {
    fn claim(&self, name: &str, earlier: usize) -> Option<LeaseTerms> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let number = state.last_id.number + 1;
        let &mut (policy, ref mut slots) = state.names.get_mut(name)?;
        if !self.has_leases() || !slots.claim(now, number, earlier) {
            return None;
        }
        while let Some((_, &issued)) = state.issued.first_key_value()
            && (state.issued.len() >= ISSUED_MAX || now > issued + 2 * LEASE_TIME)
        {
            state.issued.pop_first();
        }
        let terms = state.new_terms(policy);
        state.issued.insert(terms.id.number, now);
        Some(terms)
    }

    fn start(&self, entity: &Key, claim: Claim) {
        let mut state = self.state.lock();
        if state.is_own(claim.terms.id)
            && let Some(issued) = state.issued.remove(&claim.terms.id.number)
        {
            // `Err`: the node stops.
            let _ = self.claimed.send(ClaimedJob { entity: entity.clone(), claim, issued });
        }
    }
}
