//! Client-side caching (`CLIENT TRACKING`): decides which clients get an invalidation.
//!
//! While a client tracks keys, the node subscribes to the change feeds of all replicas, and the
//! [`Invalidator`] merges them. A key enters the table before its read starts.

pub(crate) mod client;
mod delivery;
mod expiry;
pub(crate) mod table;

use super::{Session, Shared};
use client::{ClientTracking, Invalidation, TrackingMode, TrackingOptions};
use expiry::ExpiryTimers;
use simpledynamo_actors::messages::SendToPeers;
use simpledynamo_data::value::{Value, database::Database};
use simpledynamo_protocol::{
    clients::invalidation::{CacheStep, Invalidator},
    message::{Changes, KeyChange, SubscribeChanges},
    record::dedup::OpId,
    ring::NodeId,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::Arc,
};
use table::TrackingTable;
use tokio::sync::Notify;

/// Redis's default of `tracking-table-max-keys`.
const KEYS_MAX: usize = 1_000_000;
/// How long the subscriptions outlast the last tracking client, which may be about to reconnect.
const LINGER_TICKS: u32 = 10;

#[derive(Default)]
pub(crate) struct NodeTracking {
    /// The ids of the tracking connections.
    pub(crate) clients: RefCell<BTreeSet<u64>>,
    pub(crate) table: RefCell<TrackingTable>,
    /// The setting `tracking-table-max-keys`. 0 means no limit.
    pub(crate) keys_max: Cell<usize>,
    /// `None` while the node subscribes to no change feed.
    invalidator: RefCell<Option<Invalidator>>,
    /// Notified when a feed may have started.
    progressed: Notify,
    idle_ticks: Cell<u32>,
    /// The memory of the held invalidations of all connections.
    held_bytes: Cell<usize>,
    timers: RefCell<ExpiryTimers>,
    timers_changed: Notify,
}

impl NodeTracking {
    pub(crate) fn new() -> NodeTracking {
        NodeTracking { keys_max: Cell::new(KEYS_MAX), ..NodeTracking::default() }
    }

    /// Changes a connection's held invalidations, and updates the total.
    fn accounting<R>(
        &self,
        client: &ClientTracking,
        change: impl FnOnce(&ClientTracking) -> R,
    ) -> R {
        let others = self.held_bytes.get() - client.held_bytes.get();
        let result = change(client);
        self.held_bytes.set(others + client.held_bytes.get());
        result
    }
}

impl Shared {
    /// Turns tracking on, or changes its options and adds prefixes.
    pub(crate) fn start_tracking(
        &self,
        session: &Session,
        options: TrackingOptions,
        new: &[Value],
    ) {
        session.tracking.options.set(Some(options));
        session.tracking.is_redirect_broken.set(false);
        if self.tracking.clients.borrow_mut().insert(session.id) {
            session.tracking.rules.replace(Some(session.user.rules()));
        }
        self.tracking.idle_ticks.set(0);
        let mut table = self.tracking.table.borrow_mut();
        let added = new.iter().filter(|prefix| table.insert_prefix(session.id, prefix));
        session.tracking.prefixes.borrow_mut().extend(added.cloned());
        self.tracking.invalidator.borrow_mut().get_or_insert_with(|| {
            self.subscribe_to_changes();
            Invalidator::new(&self.ring(), (self.node.clients.quorum, self.settings.replicas))
        });
    }

    pub(crate) fn stop_tracking(&self, session: &Session) {
        if !self.tracking.clients.borrow_mut().remove(&session.id) {
            return;
        }
        self.tracking.accounting(&session.tracking, ClientTracking::turn_off);
        let prefixes = session.tracking.prefixes.take();
        let names = self.tracking.table.borrow_mut().remove_client(session.id, &prefixes);
        names.iter().for_each(|name| self.forget_expiry_if_untracked(name));
        if self.tracking.clients.borrow().is_empty() {
            self.tracking.timers.take();
        }
    }

    /// Waits until the running nodes report their changes, or until the timeout expires.
    pub(crate) async fn feeds_started(&self) {
        let is_starting = |it: &Invalidator| it.is_starting(|node| self.is_running(node));
        while self.tracking.invalidator.borrow().as_ref().is_some_and(is_starting) {
            self.tracking.progressed.notified().await;
        }
    }

    fn is_running(&self, node: NodeId) -> bool {
        node == self.settings.me || self.topology.reachable(node).is_some()
    }

    fn subscribe_to_changes(&self) {
        // `Err`: the feed is behind or has stopped. Its silence then causes a flush.
        let _ = self.node.clients.subscribe.try_send(self.settings.me);
        let peers = self.topology.peer_ids().collect();
        self.node.clients.send.do_send(SendToPeers(peers, SubscribeChanges {}.into()));
    }

    /// Notes that a tracking client is about to read a key, and may cache it.
    pub(crate) fn track_read(&self, session: &Session, database: Database, name: &[u8]) {
        let name = Value::from(name);
        if session.tracking.options.get().is_some_and(|it| it.mode != TrackingMode::Broadcast) {
            self.tracking.table.borrow_mut().insert(session.id, &name);
        }
        self.learn_expiry((name, database));
        self.evict_tracked_keys();
    }

    /// Invalidates a key for one client, unless the table still has that client's read of it.
    pub(crate) fn invalidate_if_untracked(&self, id: u64, client: &ClientTracking, name: &[u8]) {
        if client.is_on() && !self.tracking.table.borrow().has(id, name) {
            self.hold(client, Invalidation { name: Some(name.into()), ..Invalidation::ALL });
        }
    }

    /// Invalidates keys until the table is within its limits.
    pub(crate) fn evict_tracked_keys(&self) {
        let (keys_max, bytes_max) = (self.tracking.keys_max.get(), self.settings.registry_bytes());
        loop {
            let mut table = self.tracking.table.borrow_mut();
            let is_full = (1..table.keys()).contains(&keys_max) || table.key_bytes > bytes_max;
            let Some(name) = is_full.then(|| table.next_victim()).flatten() else { return };
            drop(table);
            self.invalidate_readers(&name, None);
        }
    }

    pub(super) fn receive_changes(&self, from: NodeId, changes: Changes) {
        self.decide(|invalidator, steps| invalidator.receive(from, changes, steps));
    }

    pub(super) fn tick_tracking(&self) {
        if self.tracking.clients.borrow().is_empty() {
            self.tracking.idle_ticks.update(|ticks| ticks.saturating_add(1));
        }
        if self.tracking.idle_ticks.get() > LINGER_TICKS {
            self.tracking.invalidator.take();
        }
        self.invalidate_own_expiries();
        self.decide(|invalidator, steps| invalidator.tick(|node| self.is_running(node), steps));
    }

    fn decide(&self, decision: impl FnOnce(&mut Invalidator, &mut Vec<CacheStep>)) {
        let mut steps = Vec::new();
        if let Some(invalidator) = &mut *self.tracking.invalidator.borrow_mut() {
            invalidator.follow(&self.ring(), &mut steps);
            decision(invalidator, &mut steps);
        }
        for step in steps {
            match step {
                CacheStep::Subscribe => self.subscribe_to_changes(),
                CacheStep::Invalidate(change) => self.apply_change(&change),
                CacheStep::Flush => self.flush_caches(),
            }
        }
        self.tracking.progressed.notify_waiters();
    }

    fn apply_change(&self, KeyChange { key, op, expiry, .. }: &KeyChange) {
        let (database, name) = Database::of(key);
        let is_client_key = *database.stored(name) == **key;
        if !is_client_key || !self.tracking.table.borrow().is_tracked(name) {
            return;
        }
        let name = Value::from(name);
        self.invalidate(&name, op.filter(|op| op.router == self.settings.me));
        if let Some(expiry) = expiry {
            self.check_expiry_at((name, database), *expiry);
        }
    }

    /// `op` is the operation of this node that has changed the key, if that is known.
    fn invalidate(&self, name: &Value, op: Option<OpId>) {
        self.invalidate_readers(name, op);
        let clients = self.clients.borrow();
        for (id, prefix_length) in self.tracking.table.borrow().by_prefix(name) {
            let Some(Session { user, tracking, .. }) = clients.get(&id) else { continue };
            let rules = (!user.is_unrestricted()).then(|| user.rules());
            if let Some(rules) = rules.filter(|rules| !rules.permissions.allow_key_name(name)) {
                // The client may have cached the key under earlier rules.
                let earlier = tracking.rules.replace(Some(Arc::clone(&rules)));
                if !earlier.is_some_and(|earlier| Arc::ptr_eq(&earlier, &rules)) {
                    self.hold(tracking, Invalidation::ALL);
                }
            } else {
                let op = op.filter(|_| tracking.has_no_loop());
                self.hold(tracking, Invalidation { name: Some(name.clone()), prefix_length, op });
            }
        }
    }

    fn invalidate_readers(&self, name: &Value, op: Option<OpId>) {
        let readers: Vec<_> = self.tracking.table.borrow().readers(name).collect();
        for id in readers {
            let client = self.clients.borrow().get(&id).map(|session| session.tracking.clone());
            let op = op.filter(|_| client.as_ref().is_some_and(|client| client.has_no_loop()));
            // An invalidation that `NOLOOP` may suppress leaves the key in the client's cache.
            if op.is_none() {
                self.tracking.table.borrow_mut().remove(id, name);
            }
            if let Some(client) = client {
                self.hold(&client, Invalidation { name: Some(name.clone()), prefix_length: 0, op });
            }
        }
        self.forget_expiry_if_untracked(name);
    }

    fn forget_expiry_if_untracked(&self, name: &Value) {
        if !self.tracking.table.borrow().is_tracked(name) {
            self.tracking.timers.borrow_mut().forget(name);
        }
    }

    /// Invalidates all keys for all tracking clients of this node.
    pub(crate) fn flush_caches(&self) {
        self.tracking.table.borrow_mut().clear_keys();
        self.tracking.timers.take();
        let (clients, ids) = (self.clients.borrow(), self.tracking.clients.borrow());
        let tracking = ids.iter().filter_map(|id| clients.get(id)).map(|it| &it.tracking);
        for client in tracking.filter(|client| client.is_confirmed.get()) {
            self.hold(client, Invalidation::ALL);
        }
    }

    /// Queues an invalidation. Beyond the memory limits, the client's cache is flushed instead.
    fn hold(&self, client: &ClientTracking, invalidation: Invalidation) {
        let is_full = client.held_bytes.get() > self.settings.limits.client_output_bytes / 2
            || self.tracking.held_bytes.get() > self.settings.registry_bytes();
        self.tracking.accounting(client, |client| {
            if is_full { client.collapse() } else { client.hold(invalidation) }
        });
    }
}
