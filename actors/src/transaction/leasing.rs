//! The lease of a batch: the driver's requests to the [`LeaseManager`](super::LeaseManager).

use super::driver::{PAUSE_MAX, TxnDriver, WaitState};
use crate::messages::AcquireLease;
use simpledynamo_data::value::Key;
use simpledynamo_protocol::{ring::Position, transaction::limits::BATCH_KEYS_MAX};
use std::{
    cell::{Cell, RefCell},
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// The most that a wait for a lease takes off later backoffs: all of those before a recovery.
const CREDIT_MAX: Duration = PAUSE_MAX.saturating_mul(3);

/// The keys that a batch's lease must have.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LeaseScope {
    /// A lease may lack keys that a failed attempt has used.
    #[default]
    Provisional,
    /// The lease was checked against the keys of a failed attempt. That happens only once, because
    /// each new lease starts at the end of the queue.
    Final,
    /// A large transaction leases only its primary key.
    PrimaryKey,
}

#[derive(Default)]
pub(super) struct BatchLease {
    /// The keys of the lease, sorted. Dropping the sender releases it.
    held: RefCell<Option<(Vec<Key>, oneshot::Sender<()>)>>,
    pub(super) scope: Cell<LeaseScope>,
    /// The wait for the lease, which counts toward the next backoffs. A dead node delays both the
    /// lease and the keys, and the two delays must not add up.
    pub(super) credit: Cell<Duration>,
}

impl BatchLease {
    /// Returns the keys that were leased.
    pub(super) fn release(&self) -> Option<Vec<Key>> {
        self.held.take().map(|(keys, _)| keys)
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        self.held.borrow().as_ref().is_some_and(|(keys, _)| keys.binary_search(key).is_ok())
    }

    pub(super) fn is_for_large_transaction(&self) -> bool {
        self.scope.get() == LeaseScope::PrimaryKey
    }
}

impl TxnDriver {
    /// Returns whether the batch has requested a new lease.
    pub(super) async fn ensure_lease(&self, keys: &[Key], is_brief: bool) -> bool {
        let lease = &self.lease;
        // A request for a lease is repeated many times a second, so it must be short.
        if let Some(primary) = keys.first().filter(|_| keys.len() > BATCH_KEYS_MAX) {
            lease.scope.set(LeaseScope::PrimaryKey);
            self.time_limit.set(self.shared.deadline_for(keys.len()));
            let is_new = !lease.has(primary);
            if is_new {
                self.request_lease(std::slice::from_ref(primary), false).await;
            }
            return is_new;
        }
        self.shared.contended.borrow_mut().insert(keys, Instant::now());
        if lease.scope.get() == LeaseScope::Final {
            return false;
        }
        lease.scope.set(LeaseScope::Final);
        if lease.held.borrow().is_some() && keys.iter().all(|key| lease.has(key)) {
            return false;
        }
        self.request_lease(keys, is_brief).await;
        true
    }

    /// Gives up the batch's lease, if any, and waits for a brief one on these sorted keys. Returns
    /// whether another request was ahead.
    pub(super) async fn wait_for_lease(&self, keys: &[Key]) -> bool {
        self.request_lease(keys, true).await
    }

    pub(super) async fn request_lease(&self, keys: &[Key], is_brief: bool) -> bool {
        let ((release, released), (granted, grant)) = (oneshot::channel(), oneshot::channel());
        let mut sorted = keys.to_vec();
        sorted.sort_unstable();
        self.lease.held.replace(Some((sorted, release)));
        let positions = keys.iter().map(|key| Position::of(key).prefix()).collect();
        self.shared.deps.leases.do_send(AcquireLease {
            keys: positions,
            is_brief,
            granted,
            released,
        });
        let requested = Instant::now();
        let Some(grant) = self.unless_given_up(is_brief, grant).await else {
            self.lease.release();
            return true;
        };
        // An error means that the node is stopping, and the next request then fails.
        let waited = grant == Ok(true);
        self.lease.credit.set(requested.elapsed().min(CREDIT_MAX));
        if waited {
            self.enter(WaitState::Waited);
            self.shared.contended.borrow_mut().insert(keys, Instant::now());
        }
        self.began.set(Instant::now());
        self.last_wait_ended.set(self.began.get());
        waited
    }
}
