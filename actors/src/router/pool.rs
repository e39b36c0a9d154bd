//! Coordinator pool: assigns keys to a router's coordinator actors.
//!
//! Most writes are for a key without a coordinator, and starting and stopping an actor costs as
//! much as a round. So once the pool has reached its limit, a new key takes over an idle
//! coordinator that was not used recently (clock algorithm). If all are busy, the pool grows, and
//! shrinks again soon afterward.

use crate::{
    common::maps::FastMap,
    coordinator::{Coordinator, CoordinatorDeps, CoordinatorShared, CoordinatorStatus},
    flow::{Actor as FlowActor, is_observed},
    messages::{FromNode, Retire, Wake},
};
use actix::{Actor, Addr};
use simpledynamo_protocol::{message::Message, record::Key, time::Time};
use std::{rc::Rc, time::Duration};

/// A coordinator that is unused for this long is stopped, because it keeps its value in memory.
const IDLE_FOR: Duration = Duration::from_secs(2);
/// The most entries that one search for an idle coordinator examines.
const REUSE_CANDIDATES: usize = 16;
/// Ticks over which one search for coordinators to stop is spread. Stopping thousands of actors
/// together would delay every request by 6 to 20 ms.
const PASS_TICKS: usize = 256;

struct PoolEntry {
    key: Key,
    coordinator: Addr<Coordinator>,
    status: Rc<CoordinatorStatus>,
    last_request: Time,
    /// The clock algorithm's reference bit: the key was requested again since the last check.
    is_wanted: bool,
}

impl PoolEntry {
    #[inline]
    fn send(&self, message: FromNode) {
        self.status.unread.update(|unread| unread + 1);
        self.coordinator.do_send(message);
    }
}

pub(super) struct CoordinatorPool {
    deps: Rc<CoordinatorDeps>,
    pub(super) shared: Rc<CoordinatorShared>,
    limit: usize,
    entries: Vec<PoolEntry>,
    /// Each key's index in `entries`.
    index: FastMap<Key, usize>,
    /// The cursor of the search for an entry to reuse.
    reusing: usize,
    /// The cursor of the search for coordinators to stop.
    retiring: usize,
}

impl CoordinatorPool {
    pub(super) fn new(
        deps: Rc<CoordinatorDeps>,
        shared: CoordinatorShared,
        limit: usize,
    ) -> CoordinatorPool {
        let (entries, index) = Default::default();
        CoordinatorPool {
            deps,
            shared: Rc::new(shared),
            limit,
            entries,
            index,
            reusing: 0,
            retiring: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The coordinators that have work. Idle ones await no answers and hold no votes.
    pub(super) fn busy(&self) -> impl Iterator<Item = &Addr<Coordinator>> {
        self.entries.iter().filter(|entry| !entry.status.is_idle()).map(|entry| &entry.coordinator)
    }

    /// Sets the key's [ring position](Key::prefix), without hashing if it has or had a coordinator.
    pub(super) fn set_position(&self, key: &mut Key) {
        match self.index.get_key_value(key) {
            Some((cached, _)) => key.set_prefix(cached.prefix()),
            None => self.shared.cache.borrow().set_position(key),
        }
    }

    /// Passes a request to its key's coordinator, and assigns one if necessary.
    #[inline]
    pub(super) fn request(&mut self, now: Time, request: FromNode) {
        let Some(key) = request.message.key() else { return };
        let existing = self.index.get(key).copied();
        let at = existing.unwrap_or_else(|| self.assign(key));
        if let Some(entry) = self.entries.get_mut(at) {
            (entry.last_request, entry.is_wanted) = (now, existing.is_some());
            entry.send(request);
        }
    }

    /// Passes a replica's answer to its key's coordinator, unless it is too late to matter.
    #[inline]
    pub(super) fn answer(&self, answer: FromNode) {
        let entry = answer.message.key().and_then(|key| self.entries.get(*self.index.get(key)?));
        let is_vote = matches!(answer.message, Message::Accepted(_));
        match entry.filter(|entry| !(is_vote && entry.status.is_idle())) {
            Some(entry) => entry.send(answer),
            None if is_observed() && self.deps.intercept(FlowActor::Coordinator, &answer) => {}
            None => self.deps.recorder.record_receipt(answer.from, &answer.message, answer.cause),
        }
    }

    fn assign(&mut self, key: &Key) -> usize {
        let at = self.reuse(key).unwrap_or_else(|| {
            let (deps, shared, status) = (self.deps.clone(), self.shared.clone(), Rc::default());
            let coordinator =
                Coordinator::new(key.clone(), deps, shared, Rc::clone(&status)).start();
            let (key, last_request) = (key.clone(), Time::default());
            self.entries.push(PoolEntry {
                key,
                coordinator,
                status,
                last_request,
                is_wanted: false,
            });
            self.entries.len() - 1
        });
        self.index.insert(key.clone(), at);
        at
    }

    fn reuse(&mut self, key: &Key) -> Option<usize> {
        if self.entries.len() < self.limit {
            return None;
        }
        let mut idle = None;
        for _ in 0..REUSE_CANDIDATES {
            self.reusing = (self.reusing + 1).checked_rem(self.entries.len())?;
            let entry = self.entries.get_mut(self.reusing)?;
            if entry.status.is_idle() {
                idle = Some(self.reusing);
                if !std::mem::take(&mut entry.is_wanted) {
                    break;
                }
            }
        }
        let left = std::mem::replace(&mut self.entries.get_mut(idle?)?.key, key.clone());
        self.index.remove(&left);
        idle
    }

    /// Wakes the coordinators that are due. Each then schedules its next wake-up.
    pub(super) fn wake(&self, now: Time) {
        if self.shared.first_wake.get().is_none_or(|first| first > now) {
            return;
        }
        self.shared.first_wake.set(None);
        for entry in &self.entries {
            match entry.status.wake_at.get() {
                Some(at) if at <= now => entry.coordinator.do_send(Wake),
                Some(at) => self.shared.wake_by(at),
                None => {}
            }
        }
    }

    /// Stops some idle coordinators: those above the limit, and those unused for [`IDLE_FOR`].
    pub(super) fn retire(&mut self, now: Time) {
        for _ in 0..self.entries.len().div_ceil(PASS_TICKS) {
            let at = (self.retiring + 1) % self.entries.len();
            self.retiring = at;
            let is_over = self.entries.len() > self.limit;
            let ends = |entry: &PoolEntry| {
                (is_over || now.since(entry.last_request) >= IDLE_FOR) && entry.status.is_idle()
            };
            if self.entries.get(at).is_some_and(ends) {
                let entry = self.entries.swap_remove(at);
                self.index.remove(&entry.key);
                entry.coordinator.do_send(Retire);
                if let Some(moved) = self.entries.get(at) {
                    self.index.insert(moved.key.clone(), at);
                }
            }
        }
    }
}
