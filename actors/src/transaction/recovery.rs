//! Recovery on a node: waits for a router that is alive, and recovers each attempt only once.
//!
//! Recovery aborts an attempt that is still voting, and costs requests to all its keys. An attempt
//! that takes long holds a lease on its primary key, so recovery waits for that lease. It keeps the
//! lease while it works, so the recoveries of other nodes wait too, and then find nothing to do.
//!
//! All requests of a node that one attempt blocks share one task, which outlives them. If its
//! requests get no answers, the recovery is *stalled* and frees its lease. Once a key seems to have
//! no quorum, its waiters leave at their own deadlines.

use super::{LEFTOVERS_MAX, TransactionsInner, driver::TxnDriver};
use crate::{
    broken::{Rule, is_broken},
    common::ordered_watch::OrderedWatch,
};
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{
        Datum, Key,
        intent::{LockedKey, TxnId},
    },
};
use simpledynamo_protocol::transaction::{self, KeyAnswer, Registers, limits::BATCH_KEYS_MAX};
use std::{cell::RefCell, collections::BTreeSet, future::poll_fn, pin::pin, rc::Rc, task::Poll};
use tokio::{
    sync::{oneshot, watch},
    task::spawn_local,
    time::{Instant, sleep_until, timeout},
};

/// The most waiters of one attempt that background tasks add. Each sweep finds all keys of a large
/// attempt again for as long as it runs.
const BACKGROUND_WAITERS_MAX: usize = 1_024;

/// How the wait for a recovery has ended.
pub(super) enum RecoveryEnd {
    /// The attempt's router or another node has finished it.
    Needless,
    /// This node has tried to finish the attempt.
    Tried,
    /// The recovery will probably fail, and the waiter's deadline has passed.
    Hopeless,
}

/// A request that an attempt blocks.
struct Waiter {
    /// The first of them shows whether the attempt has finished.
    blocked: Vec<Key>,
    deadline: Instant,
    ended: oneshot::Sender<RecoveryEnd>,
}

impl Waiter {
    fn needs_any(&self, keys: &BTreeSet<Key>) -> bool {
        self.blocked.iter().any(|key| keys.contains(key))
    }

    fn end(self, end: RecoveryEnd) {
        // The request may have left.
        let _ = self.ended.send(end);
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    #[default]
    Working,
    /// No request has ended for a while, as during a failover or an overload.
    Stalled,
    /// The stall follows a failure, or has lasted half a deadline during an outage. A key probably
    /// has no quorum.
    Stuck,
}

/// The recovery of one attempt.
pub(super) struct Recovery {
    /// The waiters for the next round.
    waiters: RefCell<Vec<Waiter>>,
    progress: watch::Sender<Progress>,
    progress_watch: Rc<OrderedWatch<Progress>>,
}

impl Default for Recovery {
    fn default() -> Recovery {
        let (progress, receiver) = watch::channel(Progress::default());
        let progress_watch = Rc::new(OrderedWatch::new(receiver));
        Recovery { waiters: RefCell::default(), progress, progress_watch }
    }
}

impl TransactionsInner {
    /// Whether a background task should leave `txn` to the recoveries that have begun, or for later.
    pub(super) fn has_recovery_backlog(&self, txn: TxnId) -> bool {
        let recoveries = self.recoveries.borrow();
        recoveries.get(&txn).map_or(recoveries.len() >= LEFTOVERS_MAX, |recovery| {
            recovery.waiters.borrow().len() >= BACKGROUND_WAITERS_MAX
        })
    }

    /// Whether `txn` has an open intent in the state `locked` of `key`, or a stored vote whose
    /// removal is not scheduled.
    pub(super) fn needs_recovery(&self, key: &Key, locked: &LockedKey, txn: TxnId) -> bool {
        locked.intents.iter().any(|intent| intent.txn == txn && !intent.finished)
            || (locked.txns().any(|other| other == txn)
                && !self.to_forget.borrow().contains(&(key.clone(), txn)))
    }

    /// Joins or starts the recovery of an attempt. The recovery continues if the future is dropped.
    /// After `deadline`, the wait ends once the progress is as bad as `limit`.
    pub(super) fn join_recovery(
        self: &Rc<Self>,
        txn: TxnId,
        primary: &Key,
        blocked: Vec<Key>,
        deadline: Instant,
        limit: Progress,
    ) -> impl Future<Output = RecoveryEnd> + use<> {
        let start = || {
            let recovery = Rc::<Recovery>::default();
            // A connection may poll the waiter, and must not be able to stall a lease.
            spawn_local(Rc::clone(self).run_recovery(txn, primary.clone(), Rc::clone(&recovery)));
            recovery
        };
        let recovery = Rc::clone(self.recoveries.borrow_mut().entry(txn).or_insert_with(start));
        let (ended, end) = oneshot::channel();
        recovery.waiters.borrow_mut().push(Waiter { blocked, deadline, ended });
        let progress = Rc::clone(&recovery.progress_watch);
        let gives_up = async move {
            sleep_until(deadline).await;
            progress.wait_for(|progress| *progress >= limit).await;
        };
        async move {
            tokio::select! {
                biased;
                end = end => end.unwrap_or(RecoveryEnd::Tried),
                () = gives_up => RecoveryEnd::Hopeless,
            }
        }
    }

    async fn run_recovery(self: Rc<Self>, txn: TxnId, primary: Key, recovery: Rc<Recovery>) {
        let mut locked = BTreeSet::new();
        while let mut waiters = recovery.waiters.take()
            && !waiters.is_empty()
        {
            let driver = self.driver(false, self.deadline());
            let has_failed =
                locked.contains(&primary) || waiters.iter().any(|it| it.needs_any(&locked));
            driver.has_failed_request.set(has_failed);
            locked.clear();
            recovery.release_finished(&driver, txn, &mut waiters).await;
            if waiters.is_empty() {
                continue;
            }
            // The lease of a batch may have only its declared keys, and so lack the primary key.
            let mut keys =
                BTreeSet::from_iter(first_keys(&waiters).into_iter().take(BATCH_KEYS_MAX - 1));
            keys.insert(primary.clone());
            if driver.wait_for_lease(&Vec::from_iter(keys)).await {
                recovery.release_finished(&driver, txn, &mut waiters).await;
            }
            if waiters.is_empty() {
                continue;
            }
            let blocked = Vec::from_iter(waiters.iter().flat_map(|it| it.blocked.iter().cloned()));
            let resolve = transaction::resolve(&driver, txn, &primary, &blocked);
            locked = recovery.watch(&driver, resolve).await;
            // The waiters' next tries need the lease.
            drop(driver);
            for waiter in waiters {
                let is_hopeless = waiter.deadline <= Instant::now() && waiter.needs_any(&locked);
                waiter.end(if is_hopeless { RecoveryEnd::Hopeless } else { RecoveryEnd::Tried });
            }
        }
        self.recoveries.borrow_mut().remove(&txn);
    }
}

fn first_keys(waiters: &[Waiter]) -> BTreeSet<Key> {
    waiters.iter().filter_map(|waiter| waiter.blocked.first().cloned()).collect()
}

impl Recovery {
    /// Answers and removes the waiters whose keys are known to need no recovery of `txn`.
    async fn release_finished(&self, driver: &TxnDriver, txn: TxnId, waiters: &mut Vec<Waiter>) {
        let keys = first_keys(waiters);
        let steps = keys.iter().map(|key| (key.clone(), TxnStep::Inspect.into())).collect();
        let answers = self.watch(driver, driver.execute_all(steps)).await;
        let is_finished = |(key, answer): &(Key, KeyAnswer)| match answer {
            KeyAnswer::Txn(TxnReply::Inspected { datum: Some(Datum::Locked(locked)), .. }) => {
                !driver.shared.needs_recovery(key, locked, txn)
            }
            answer => matches!(answer, KeyAnswer::Txn(TxnReply::Inspected { .. })),
        };
        let finished = keys.into_iter().zip(answers).filter(is_finished);
        let finished = BTreeSet::from_iter(finished.map(|(key, _)| key));
        let is_free = |it: &mut Waiter| it.blocked.first().is_none_or(|key| finished.contains(key));
        for waiter in waiters.extract_if(.., is_free) {
            waiter.end(RecoveryEnd::Needless);
        }
    }

    /// Runs the driver's requests, and notes whether they stall.
    async fn watch<T>(&self, driver: &TxnDriver, requests: impl Future<Output = T>) -> T {
        let mut requests = pin!(requests);
        loop {
            let answered = driver.answered();
            let next_answer = poll_fn(|context| match requests.as_mut().poll(context) {
                Poll::Pending if driver.answered() != answered => Poll::Ready(None),
                poll => poll.map(Some),
            });
            let result = self.await_answer(driver, next_answer).await;
            self.progress.send_replace(Progress::Working);
            if let Some(result) = result {
                return result;
            }
        }
    }

    async fn await_answer<T>(&self, driver: &TxnDriver, answer: impl Future<Output = T>) -> T {
        let mut answer = pin!(answer);
        if let Ok(result) = timeout(driver.patience(), &mut answer).await {
            return result;
        }
        // The recoveries of other nodes can then find out the same for their waiters.
        driver.lease.release();
        let mut is_stuck = driver.has_failed_request.get();
        let mut wait = driver.shared.deadline() / 2;
        if !is_stuck {
            self.progress.send_replace(Progress::Stalled);
        }
        while !is_stuck {
            if let Ok(result) = timeout(wait, &mut answer).await {
                return result;
            }
            // Without an outage, the requests may only be slow.
            is_stuck = driver.shared.admission.is_outage() || is_broken(Rule::SlowRecoveryAwaited);
            wait = driver.patience();
        }
        self.progress.send_replace(Progress::Stuck);
        answer.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::{
        Transactions,
        tests::{ATTEMPT, with_one_blocking_thread},
    };
    use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
    use std::time::Duration;
    use tokio::{task::unconstrained, time::sleep};

    #[test]
    fn background_recoveries_are_limited_in_total_and_per_attempt() {
        with_one_blocking_thread(async |transactions| {
            let shared = &transactions.0;
            let begin = |txn: TxnId| {
                assert!(!shared.has_recovery_backlog(txn));
                let key = Key::from("k");
                drop(shared.join_recovery(
                    txn,
                    &key,
                    vec![key.clone()],
                    Instant::now(),
                    Progress::Stuck,
                ));
            };
            (0..128).for_each(|number| begin(TxnId(1, number)));
            assert!(shared.has_recovery_backlog(TxnId(1, 128)));
            (1..1_024).for_each(|_| begin(TxnId(1, 0)));
            assert!(shared.has_recovery_backlog(TxnId(1, 0)));
        });
    }

    #[test]
    fn the_waiters_of_a_stalled_recovery_leave_in_their_order() {
        with_one_blocking_thread(async |transactions| {
            let (shared, txn, key) = (&transactions.0, TxnId(1, 1), Key::from("k"));
            let deadline = Instant::now() - Duration::from_secs(1);
            let wait = |number: u32| {
                let end = shared.join_recovery(txn, &key, vec![], deadline, Progress::Stalled);
                unconstrained(end).map(move |_| number)
            };
            let mut waiters: FuturesUnordered<_> = (0..40).map(wait).collect();
            let mut left =
                || Vec::from_iter((0..200).filter_map(|_| waiters.next().now_or_never()?));
            assert_eq!(left(), [0; 0]);
            shared.recoveries.borrow()[&txn].progress.send_replace(Progress::Stalled);
            assert_eq!(left(), Vec::from_iter(0..40));
        });
    }

    #[test]
    fn a_failed_round_fails_only_its_overdue_waiters() {
        with_one_blocking_thread(async |transactions| {
            tokio::time::pause();
            let shared = &transactions.0;
            let too_long = Key::from("k".repeat(1 << 20).as_str());
            let [overdue, recent] = [0, 3_600].map(|seconds| {
                let deadline = Instant::now() + Duration::from_secs(seconds);
                let blocked = vec![too_long.clone()];
                shared.join_recovery(TxnId(1, 4), &too_long, blocked, deadline, Progress::Stuck)
            });
            assert!(matches!(recent.await, RecoveryEnd::Tried));
            assert!(matches!(overdue.await, RecoveryEnd::Hopeless));
        });
    }

    /// An overdue request for `keys` joins the recovery of a reservation.
    fn join(
        shared: &Rc<TransactionsInner>,
        primary: &str,
        keys: &str,
    ) -> impl Future<Output = RecoveryEnd> + use<> {
        let (txn, blocked) = (ATTEMPT.reservation(), keys.split(' ').map(Key::from).collect());
        shared.join_recovery(txn, &primary.into(), blocked, Instant::now(), Progress::Stuck)
    }

    #[test]
    fn a_round_fails_only_the_waiters_whose_keys_stay_locked() {
        with_one_blocking_thread(async |transactions| {
            tokio::time::pause();
            let [freed, locked] =
                ["reserved", "lost"].map(|key| join(&transactions.0, "large", key));
            assert!(matches!(locked.await, RecoveryEnd::Hopeless));
            assert!(matches!(freed.await, RecoveryEnd::Tried));
        });
    }

    /// Runs one round for each of `requests`. Returns whether the last round, which stalls,
    /// is stuck at once.
    fn ends_stuck(primary: &'static str, requests: &'static [&str]) -> bool {
        let mut is_stuck = false;
        with_one_blocking_thread(async |Transactions(shared)| {
            tokio::time::pause();
            let mut running = join(&shared, primary, requests[0]);
            // A local task resumes before the stub answers, and so joins while a round runs.
            let rounds = spawn_local(async move {
                for keys in &requests[1..] {
                    assert!(shared.recoveries.borrow().contains_key(&ATTEMPT.reservation()));
                    std::mem::replace(&mut running, join(&shared, primary, keys)).await;
                }
                matches!(timeout(2 * shared.patience(), running).await, Ok(RecoveryEnd::Hopeless))
            });
            is_stuck = rounds.await.unwrap();
        });
        is_stuck
    }

    #[test]
    fn a_stall_is_stuck_at_once_after_a_failure_at_the_primary_key() {
        assert!(ends_stuck("lost", &["reserved", "hung"]));
    }

    #[test]
    fn a_failure_at_another_key_counts_only_for_its_own_waiters() {
        assert!(ends_stuck("large", &["lost", "hung lost"]));
        assert!(!ends_stuck("large", &["lost", "hung"]));
    }

    #[test]
    fn a_round_that_finds_its_keys_free_forgets_an_earlier_failure() {
        assert!(!ends_stuck("lost", &["reserved", "large", "hung"]));
    }

    /// Watches `requests`, which get a recovery and its driver.
    fn watch_requests(requests: impl AsyncFnOnce(&Recovery, &TxnDriver)) {
        with_one_blocking_thread(async |transactions| {
            tokio::time::pause();
            let recovery = Recovery::default();
            let driver = transactions.0.driver(false, transactions.0.deadline());
            recovery.watch(&driver, requests(&recovery, &driver)).await;
        });
    }

    /// Reads a key, and lets the recovery notice the answer.
    async fn read(driver: &TxnDriver, key: &str) {
        driver.execute_all(vec![(key.into(), TxnStep::Read.into())]).await;
        sleep(Duration::from_millis(5)).await;
    }

    #[test]
    fn a_long_stall_is_stuck_only_during_an_outage() {
        watch_requests(async |recovery, driver| {
            let progress = || *recovery.progress.borrow();
            for (is_outage, end) in [(true, Progress::Stuck), (false, Progress::Stalled)] {
                driver.shared.admission.set_outage(is_outage);
                read(driver, "large").await;
                read(driver, "large").await;
                assert!(progress() == Progress::Working);
                sleep(driver.patience()).await;
                assert!(progress() == Progress::Stalled);
                sleep(driver.shared.deadline() / 2).await;
                assert!(progress() == end);
            }
            driver.shared.admission.set_outage(true);
            sleep(driver.patience()).await;
            assert!(progress() == Progress::Stuck, "a late suspicion counts too");
        });
    }

    #[test]
    fn a_failed_request_counts_only_during_a_stall() {
        watch_requests(async |recovery, driver| {
            for key in ["k".repeat(1 << 20).as_str(), "large"] {
                read(driver, key).await;
                assert!(driver.has_failed_request.get());
                assert!(*recovery.progress.borrow() == Progress::Working);
                sleep(driver.patience()).await;
                assert!(*recovery.progress.borrow() == Progress::Stuck);
            }
        });
    }
}
