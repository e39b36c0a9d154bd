//! The tracking state of one connection: its options, and its undelivered invalidations.
//!
//! An invalidation is *held* until the commands that were in flight at its arrival are answered.
//! Otherwise it could overtake the reply to a read, and the client would cache a stale value.

use simpledynamo_config::users::UserRules;
use simpledynamo_data::value::{Value, WallMillis};
use simpledynamo_protocol::record::dedup::OpId;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tokio::sync::Notify;

/// How many of its last operations a `NOLOOP` connection recognizes: twice its pipeline.
const OWN_OPERATIONS_MAX: usize = 256;

/// Which reads and writes cause invalidations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TrackingMode {
    /// The keys that the client has read.
    #[default]
    Reads,
    /// The keys that it has read after `CLIENT CACHING YES`.
    OptIn,
    /// The keys that it has read, except after `CLIENT CACHING NO`.
    OptOut,
    /// All keys with certain prefixes.
    Broadcast,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrackingOptions {
    pub(crate) mode: TrackingMode,
    pub(crate) no_loop: bool,
    /// The id of the connection that gets the invalidations.
    pub(crate) redirect: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Invalidation {
    /// `None` stands for all keys.
    pub(super) name: Option<Value>,
    /// The length of the prefix that the key has matched, in broadcast mode.
    pub(super) prefix_length: usize,
    /// The operation that changed the key, if it is known.
    pub(super) op: Option<OpId>,
}

impl Invalidation {
    pub(super) const ALL: Invalidation = Invalidation { name: None, prefix_length: 0, op: None };

    pub(super) fn bytes(&self) -> usize {
        2 * size_of::<(u64, Invalidation)>() + self.name.as_ref().map_or(0, |name| name.len())
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClientTracking {
    /// `None` while tracking is off.
    pub(crate) options: Cell<Option<TrackingOptions>>,
    pub(crate) prefixes: RefCell<Vec<Value>>,
    /// Whether `CLIENT CACHING` applies to the next command or transaction.
    pub(crate) caching: Cell<bool>,
    /// Whether `CLIENT TRACKING ON` has succeeded. Until then the client has no cache to flush.
    pub(crate) is_confirmed: Cell<bool>,
    pub(crate) is_redirect_broken: Cell<bool>,
    /// The number of commands that the connection has started.
    pub(crate) started: Cell<u64>,
    /// The user's rules when tracking began, or when a key name was last withheld.
    pub(crate) rules: RefCell<Option<Arc<UserRules>>>,
    /// Each invalidation with the number of commands that must be answered first.
    held: RefCell<VecDeque<(u64, Invalidation)>>,
    pub(super) held_bytes: Cell<usize>,
    own_operations: RefCell<VecDeque<OpId>>,
    /// The keys to which a `NOLOOP` connection has just given an expiry, each with the time by which
    /// it must have been invalidated.
    pub(super) expiring: RefCell<BTreeMap<Value, WallMillis>>,
    is_blocked: Cell<bool>,
    changed: Notify,
}

impl ClientTracking {
    pub(crate) fn is_on(&self) -> bool {
        self.options.get().is_some()
    }

    pub(crate) fn has_no_loop(&self) -> bool {
        self.options.get().is_some_and(|options| options.no_loop)
    }

    /// Remembers a completed operation of this connection, for `NOLOOP`.
    pub(crate) fn note_operation(&self, op: OpId) {
        if self.has_no_loop() {
            let mut own = self.own_operations.borrow_mut();
            own.truncate(OWN_OPERATIONS_MAX - 1);
            own.push_front(op);
        }
    }

    /// Notes whether a blocking command is between two attempts. It holds nothing back meanwhile.
    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.set(is_blocked);
        if is_blocked && self.has_held() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.get()
    }

    pub(crate) fn has_held(&self) -> bool {
        self.held_bytes.get() > 0
    }

    /// Waits until an invalidation may have become deliverable.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn hold(&self, invalidation: Invalidation) {
        if let Invalidation { name: Some(name), op: None, .. } = &invalidation {
            self.expiring.borrow_mut().remove(name);
        }
        self.held_bytes.update(|bytes| bytes + invalidation.bytes());
        self.held.borrow_mut().push_back((self.started.get(), invalidation));
        self.changed.notify_one();
    }

    /// Replaces the held invalidations by flushes. The earliest keeps its place, so that a busy
    /// pipeline cannot postpone it forever.
    pub(super) fn collapse(&self) {
        let earliest = self.held.take().pop_front().map(|(after, _)| (after, Invalidation::ALL));
        self.held_bytes.set(earliest.as_ref().map_or(0, |(_, all)| all.bytes()));
        self.held.borrow_mut().extend(earliest);
        self.hold(Invalidation::ALL);
    }

    /// Removes the invalidations that wait for at most `answered` commands. Returns them, except
    /// for those that `NOLOOP` suppresses.
    pub(super) fn release(&self, answered: u64) -> Vec<Invalidation> {
        let (mut held, own) = (self.held.borrow_mut(), self.own_operations.borrow());
        let count = held.partition_point(|(after, _)| *after <= answered);
        let mut released: Vec<_> = held.drain(..count).map(|(_, it)| it).collect();
        if held.is_empty() {
            held.shrink_to_fit();
        }
        let freed: usize = released.iter().map(Invalidation::bytes).sum();
        self.held_bytes.update(|bytes| bytes - freed);
        released.retain(|it| !it.op.is_some_and(|op| own.contains(&op)));
        released
    }

    pub(super) fn turn_off(&self) {
        self.options.take();
        self.caching.take();
        self.is_confirmed.take();
        self.is_redirect_broken.take();
        self.rules.take();
        self.held.take();
        self.held_bytes.take();
        self.own_operations.take();
        self.expiring.take();
    }
}
