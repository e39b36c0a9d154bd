//! The node's cached catalog, and its lease.

use super::ClientSettings;
use simpledynamo_actors::{common::clock::Clock, messages::NodeHandle};
use simpledynamo_config::catalog::{
    Catalog,
    keys::{self, CopyKeys},
};
use simpledynamo_config::users::Users;
use simpledynamo_data::{common::args::Failure, value::Key};
use simpledynamo_protocol::{
    node::catalog_lease::CatalogLease,
    ring::{NodeId, map::NodeState},
};
use std::{
    cell::{Cell, RefCell, RefMut},
    collections::BTreeSet,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, timeout},
};

/// The error of a node whose lease has expired.
pub(crate) const NO_LEASE: Failure = Failure::Borrowed(
    "NOQUORUM - not applied: this node reaches no quorum and cannot confirm its users and settings; use another node",
);
/// The longest time for which a waiter does not check its condition.
const RECHECK: Duration = Duration::from_millis(50);
/// An empty file in the node's directory, which records that the cluster has users. The node's
/// store may hold no copy of the catalog.
const USERS_MARKER: &str = "has-users";

pub(crate) struct CachedCatalog {
    node: NodeHandle,
    users: Users,
    clock: Clock,
    pub(crate) primary: Key,
    pub(crate) copies: Vec<CopyKeys>,
    pub(crate) current: RefCell<Rc<Catalog>>,
    lease: RefCell<CatalogLease>,
    pub(crate) users_marker: PathBuf,
    /// Whether the node assumes that the cluster has users, until its first lease.
    expects_users: bool,
    /// Whether this process has ever had the lease.
    pub(crate) has_had_lease: Cell<bool>,
    /// The peers that wait for a report.
    pub(crate) owed_reports: RefCell<BTreeSet<NodeId>>,
    /// Whether a command waits for a lease.
    pub(crate) is_wanted: Cell<bool>,
    /// Wakes the task that renews the lease.
    pub(crate) renewal: Notify,
    /// Wakes all waiters after a report or a renewal.
    pub(crate) progress: Notify,
    /// Serializes this node's changes, which would otherwise conflict.
    pub(crate) writing: Mutex<()>,
    /// Admits one change at a time to `writing`, except for changes of users.
    pub(crate) low_priority: Mutex<()>,
}

impl CachedCatalog {
    pub(super) fn new(node: NodeHandle, settings: &ClientSettings, clock: Clock) -> CachedCatalog {
        let ClientSettings { me, ref dir, .. } = *settings;
        let ring = &node.ring.current.get();
        let process = getrandom::u64().unwrap_or_else(|_| clock.wall_micros());
        let users_marker = dir.join(USERS_MARKER);
        let is_newcomer = ring.node(me).is_none_or(|node| node.state == NodeState::Joined);
        CachedCatalog {
            expects_users: is_newcomer || (!ring.is_classic() && users_marker.exists()),
            users_marker,
            primary: keys::primary(),
            copies: keys::copies(ring),
            current: RefCell::default(),
            lease: RefCell::new(CatalogLease::start(clock.steady(), me, process, ring)),
            has_had_lease: Cell::new(false),
            owed_reports: RefCell::default(),
            is_wanted: Cell::new(false),
            renewal: Notify::new(),
            progress: Notify::new(),
            writing: Mutex::new(()),
            low_priority: Mutex::new(()),
            users: settings.users.clone(),
            node,
            clock,
        }
    }

    pub(crate) fn get(&self) -> Rc<Catalog> {
        Rc::clone(&self.current.borrow())
    }

    /// Waits for a report or a renewal, but only briefly, because time alone can end a wait.
    pub(crate) async fn progressed(&self) {
        let _ = timeout(RECHECK, self.progress.notified()).await;
    }

    /// Requests a renewal, if necessary by a quorum read.
    pub(crate) fn want_lease(&self) {
        if !self.is_wanted.replace(true) {
            self.renewal.notify_one();
        }
    }

    /// The lease, with the nodes of the current ring map.
    pub(crate) fn lease(&self) -> RefMut<'_, CatalogLease> {
        let mut lease = self.lease.borrow_mut();
        lease.follow(self.clock.steady(), &self.node.ring.current.get());
        lease
    }

    /// The [lease](CachedCatalog::lease), which has just observed the peers' traffic.
    pub(crate) fn observed_lease(&self) -> RefMut<'_, CatalogLease> {
        let mut lease = self.lease();
        let received = self.node.peers.received();
        lease.observe(self.clock.steady(), &received);
        lease
    }

    pub(crate) fn has_lease(&self) -> bool {
        self.lease.borrow().remaining(self.clock.steady()) > 0
    }

    /// Whether the cluster is known or expected to have users that another node could revoke.
    pub(crate) fn has_replicated_users(&self) -> bool {
        self.current.borrow().users.is_some()
            || self.lease.borrow().knows_of_users()
            || (self.expects_users && !self.has_had_lease.get())
            || self.users.file().is_some()
    }

    /// For how many more milliseconds this node's users count as the cluster's.
    pub(crate) fn users_confirmed_for(&self) -> u64 {
        let (lease, now) = (self.lease.borrow(), self.clock.steady());
        let assumed =
            if self.has_replicated_users() { 0 } else { lease.remaining_without_users(now) };
        lease.remaining(now).max(assumed)
    }

    /// Whether a user may have been revoked without this node's knowledge.
    pub(crate) fn has_unconfirmed_users(&self) -> bool {
        self.users_confirmed_for() == 0
    }

    /// Waits until the users are confirmed, but no longer than a request's deadline.
    pub(crate) async fn confirm_users(&self) -> Result<(), Failure> {
        let began = Instant::now();
        while self.has_unconfirmed_users() {
            if began.elapsed() >= self.node.transactions.deadline {
                return if self.has_replicated_users() { Err(NO_LEASE) } else { Ok(()) };
            }
            self.progressed().await;
        }
        Ok(())
    }
}
