//! Active expiry of tracked keys.
//!
//! An expired value is deleted only when a command or the sweep finds it, and a client with a cache
//! sends no command. The node therefore looks up the expiry of each key that a tracking client
//! reads, and reads the key again at that time. The deletion is then reported like any other write.

use super::client::Invalidation;
use crate::state::{Session, Shared};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use simpledynamo_actors::messages::Execute;
use simpledynamo_data::{
    operation::{Command, TypedCommand},
    value::{Datum, Value, WallMillis, database::Database},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{sync::oneshot, time::sleep};

/// The time of a key that has no expiry, or whose lookup is running.
const NEVER: WallMillis = WallMillis::MAX;
const LOOKUPS_IN_FLIGHT: usize = 64;
/// The pause before an expired key is checked again, in milliseconds. The clock of its coordinator
/// may be behind, or a transaction may have locked it.
const RECHECK_MILLIS: u64 = 100;
/// The longest sleep, in milliseconds, because the wall clock may be set.
const SLEEP_MILLIS_MAX: u64 = 1_000;
/// The memory of a timer in addition to the key's name, in bytes.
const TIMER_OVERHEAD: usize = 160;

/// How long the deletion of an expired key may take to be reported, in milliseconds.
const REPORT_MILLIS: u64 = 300;
/// How many expiries of its own a `NOLOOP` connection can await.
const OWN_EXPIRIES_MAX: usize = 128;

type TrackedKey = (Value, Database);

/// When each key must next be looked up.
#[derive(Default)]
pub(super) struct ExpiryTimers {
    times: BTreeMap<TrackedKey, WallMillis>,
    queue: BTreeSet<(WallMillis, TrackedKey)>,
    bytes: usize,
}

impl ExpiryTimers {
    fn set(&mut self, key: TrackedKey, at: WallMillis) {
        self.remove(&key);
        self.bytes += TIMER_OVERHEAD + key.0.len();
        self.queue.insert((at, key.clone()));
        self.times.insert(key, at);
    }

    fn remove(&mut self, key: &TrackedKey) {
        if let Some(at) = self.times.remove(key) {
            self.bytes -= TIMER_OVERHEAD + key.0.len();
            self.queue.remove(&(at, key.clone()));
        }
    }

    /// Removes the timers of a name in all databases.
    pub(super) fn forget(&mut self, name: &Value) {
        while let Some((key, _)) = self.times.range((name.clone(), Database::ZERO)..).next()
            && key.0 == *name
        {
            self.remove(&key.clone());
        }
    }

    fn take_due(&mut self, now: WallMillis) -> Option<TrackedKey> {
        let (_, key) = self.queue.first().filter(|(at, _)| *at <= now)?.clone();
        self.set(key.clone(), NEVER);
        Some(key)
    }
}

impl Shared {
    /// Looks up the expiry of a key, unless it is known.
    pub(super) fn learn_expiry(&self, key: TrackedKey) {
        if !self.tracking.timers.borrow().times.contains_key(&key) {
            self.check_expiry_at(key, 0);
        }
    }

    /// Looks a key up at `at` or earlier, if a client tracks it.
    pub(super) fn check_expiry_at(&self, key: TrackedKey, at: WallMillis) {
        let mut timers = self.tracking.timers.borrow_mut();
        let is_earlier = timers.times.get(&key).is_none_or(|known| at < *known);
        if !is_earlier || !self.tracking.table.borrow().is_tracked(&key.0) {
            return;
        }
        timers.set(key, at);
        self.tracking.timers_changed.notify_one();
        let mut evicted = Vec::new();
        while timers.bytes > self.settings.registry_bytes()
            && let Some((at, key)) = timers.queue.last().cloned()
        {
            timers.remove(&key);
            evicted.extend((at != NEVER).then_some(key.0));
        }
        drop(timers);
        evicted.iter().for_each(|name| self.invalidate(name, None));
    }

    /// Notes that a `NOLOOP` client gives a key an expiry. If that time passes before the write
    /// arrives, nothing is stored and no deletion follows, although the client may cache the value.
    pub(crate) fn expect_own_expiry(&self, session: &Session, name: &[u8], at: WallMillis) {
        let remaining = Duration::from_millis(at.saturating_sub(self.clock.wall()));
        let table = self.tracking.table.borrow();
        let is_tracked =
            table.has(session.id, name) || table.by_prefix(name).any(|(id, _)| id == session.id);
        if !is_tracked || remaining > self.node.transactions.deadline {
            return;
        }
        let mut expiring = session.tracking.expiring.borrow_mut();
        if expiring.len() < OWN_EXPIRIES_MAX {
            expiring.insert(name.into(), at.saturating_add(REPORT_MILLIS));
        } else {
            drop(expiring);
            self.hold(
                &session.tracking,
                Invalidation { name: Some(name.into()), ..Invalidation::ALL },
            );
        }
    }

    /// Invalidates the keys of [`Shared::expect_own_expiry`] whose deletion was not reported.
    pub(super) fn invalidate_own_expiries(&self) {
        let (clients, now) = (self.clients.borrow(), self.clock.wall());
        for session in self.tracking.clients.borrow().iter().filter_map(|id| clients.get(id)) {
            let mut expiring = session.tracking.expiring.borrow_mut();
            let due = expiring.iter().filter(|(_, at)| **at <= now);
            let due: Vec<_> = due.map(|(name, _)| name.clone()).collect();
            expiring.retain(|_, at| *at > now);
            drop(expiring);
            for name in due {
                self.hold(
                    &session.tracking,
                    Invalidation { name: Some(name), ..Invalidation::ALL },
                );
            }
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn expire_tracked_keys(&self) {
        let mut lookups = FuturesUnordered::new();
        loop {
            let now = self.clock.wall();
            while lookups.len() < LOOKUPS_IN_FLIGHT
                && let Some(key) = self.tracking.timers.borrow_mut().take_due(now)
            {
                lookups.push(self.check_expiry(key));
            }
            let next = self.tracking.timers.borrow().queue.first().map_or(NEVER, |(at, _)| *at);
            let pause = Duration::from_millis(next.saturating_sub(now).min(SLEEP_MILLIS_MAX));
            tokio::select! {
                Some(()) = lookups.next() => {}
                () = self.tracking.timers_changed.notified() => {}
                () = sleep(pause), if next != NEVER && lookups.len() < LOOKUPS_IN_FLIGHT => {}
            }
        }
    }

    async fn check_expiry(&self, (name, database): TrackedKey) {
        if !self.tracking.table.borrow().is_tracked(&name) {
            return self.tracking.timers.borrow_mut().forget(&name);
        }
        let key = database.key(&name);
        let Ok(mut read) = self.transactions.read(vec![key.clone()], false).await else {
            self.tracking.timers.borrow_mut().remove(&(name.clone(), database));
            return self.invalidate(&name, None);
        };
        let datum = read.remove(&key).and_then(|(datum, _)| datum);
        let Some(expiry) = datum.as_ref().and_then(Datum::next_expiry) else { return };
        let now = self.clock.wall();
        if expiry > now {
            return self.check_expiry_at((name, database), expiry);
        }
        let command = if datum.is_some_and(|datum| datum.expired(now)) {
            Command::Exists
        } else {
            Command::Call(TypedCommand::new(&["HLEN".into(), Bytes::copy_from_slice(&name)], 0))
        };
        let (reply, completed) = oneshot::channel();
        self.node.execute.do_send(Execute { key, command, keep: false, reply });
        // The next lookup shows whether the command had its effect.
        let _ = completed.await;
        self.check_expiry_at((name, database), self.clock.wall() + RECHECK_MILLIS);
    }
}
