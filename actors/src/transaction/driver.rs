//! Transaction driver: gives the commit protocol access to keys, clocks and timers.
//!
//! A driver's requests never wait for admission. New work is admitted before it gets a driver.

use super::{
    Cancellation, RequestWindow, TransactionsInner, WindowProbe,
    compute::ComputeState,
    following::Doubt,
    leasing::{BatchLease, LeaseScope},
    pages,
    recovery::{Progress, RecoveryEnd},
};
use crate::messages::{Completed, Entry, Execute, Submission, Verdict, errors};
use crate::{
    broken::{Rule, is_broken},
    flow::BatchTrace,
};
use futures::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use simpledynamo_data::{
    commands::key_source::uncommitted_version,
    operation::{Command, KeySummary, Reply, TxnReply, TxnStep},
    value::{Key, intent::TxnId},
};
use simpledynamo_protocol::{message::Reason, outcome::CommandError};
use simpledynamo_protocol::{
    pages::{PageError, PageName, TreeNode},
    time::Now,
    transaction::{
        self, AttemptInDoubt, KeyAnswer, Registers, TxnOutput, TxnWork, limits::BATCH_KEYS_MAX,
    },
};
use std::collections::BTreeSet;
use std::{
    cell::{Cell, RefCell},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::{Instant, timeout},
};

/// The longest mean backoff between two attempts on fast links. Jitter changes it by up to half.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(16);
/// The same for the repeated requests of a cleanup, for which no client waits.
const CLEANUP_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest backoff.
const PAUSE_MIN: Duration = Duration::from_micros(500);
/// A conflict is retried this often even after the time limit, which one slow key can use up.
const TRIES_MIN: u32 = 7;
/// The pause of a caller's runs, as a multiple of the time that a declined one has wasted.
const RUN_PAUSE_FACTOR: u32 = 16;
const RUN_PAUSE_MAX: Duration = Duration::from_secs(5);
/// A run holds locks during all its rounds, so it may have this many requests in flight even if its
/// share of the admission window is smaller.
const RUN_WINDOW: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum DriverRole {
    /// Executes an ordinary transaction, a read or a recovery.
    Transaction,
    /// Executes a batch whose commands execute in their votes.
    Run,
    /// Only unlocks keys or removes markers.
    Cleanup,
    /// Repeats the failed requests of a cleanup, which share a budget.
    RepeatedCleanup,
}

/// The progress of a batch's waits for other transactions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WaitState {
    NotYet,
    /// The batch has waited, so its callers may have left.
    Waited,
    /// A recovery has run since the last backoff, which can then be short.
    Recovered,
    /// A hopeless recovery has outlasted the time limit, which ends all retries.
    Blocked,
    /// The batch has optional groups, and has reached their limit on a wait.
    GivenUp,
}

/// The properties of a batch that follow from its groups.
#[derive(Default)]
pub(crate) struct BatchMembers {
    /// The size of the smallest optional group, which limits the wait for a lease.
    pub(super) optional_commands: usize,
    /// Whether all commands are allowed on a nearly full disk.
    pub(super) is_draining: bool,
    /// Whether a client may wait for a result that is in doubt.
    pub(crate) may_follow: bool,
    pub(super) cancellations: Vec<Cancellation>,
    /// When the newest group entered the queue.
    pub(super) queued_at: Option<Instant>,
}

/// Implements [`Registers`] for one batch, and holds its deadline and its lease.
pub(crate) struct TxnDriver {
    pub(super) shared: Rc<TransactionsInner>,
    pub(super) trace: BatchTrace,
    role: Cell<DriverRole>,
    wait: Cell<WaitState>,
    pub(crate) members: BatchMembers,
    pub(super) lease: BatchLease,
    pub(super) compute: ComputeState,
    /// How long conflicts are retried. The wait for a lease does not count.
    pub(super) time_limit: Cell<Duration>,
    pub(super) began: Cell<Instant>,
    /// The end of the last backoff or wait for a lease, or else the admission.
    pub(super) last_wait_ended: Cell<Instant>,
    pub(crate) window: Cell<RequestWindow>,
    /// The requests that may be in flight whatever the share of the admission window.
    pub(super) window_min: Cell<usize>,
    /// The keys that have declined a run, and the end of the pause for their callers.
    pub(super) declined: Cell<Option<(BTreeSet<Key>, Instant)>>,
    /// Set for a long script, whose lease guards its reservation.
    long_script: RefCell<Option<OwnedSemaphorePermit>>,
    /// The wait for admission, until the first request has reported it.
    pub(super) admission_wait: Cell<Duration>,
    answered: Cell<u64>,
    /// A recovery also sets this if its previous round has failed at a key that this one needs.
    pub(super) has_failed_request: Cell<bool>,
    /// The sum of the latencies of the answered requests.
    latency: Cell<Duration>,
    pub(super) fastest: Cell<Duration>,
    pub(crate) doubt: Cell<Option<Doubt>>,
}

impl TransactionsInner {
    pub(super) fn driver(self: &Rc<Self>, keep: bool, time_limit: Duration) -> TxnDriver {
        let now = Instant::now();
        TxnDriver {
            shared: self.clone(),
            trace: BatchTrace { keep, ..BatchTrace::default() },
            role: Cell::new(DriverRole::Transaction),
            wait: Cell::new(WaitState::NotYet),
            members: BatchMembers::default(),
            lease: BatchLease::default(),
            compute: ComputeState::default(),
            time_limit: Cell::new(time_limit),
            began: Cell::new(now),
            last_wait_ended: Cell::new(now),
            window: Cell::new(RequestWindow::Full),
            window_min: Cell::new(0),
            declined: Cell::default(),
            long_script: RefCell::default(),
            admission_wait: Cell::default(),
            answered: Cell::default(),
            has_failed_request: Cell::default(),
            latency: Cell::default(),
            fastest: Cell::new(Duration::MAX),
            doubt: Cell::default(),
        }
    }

    /// Creates a driver that finishes committed attempts. Only a spawned task may use it, because a
    /// client can stall a future that its connection polls, and with it the budget.
    pub(super) fn cleanup_driver(self: &Rc<Self>, keep: bool) -> TxnDriver {
        let role = Cell::new(DriverRole::Cleanup);
        TxnDriver { role, ..self.driver(keep, transaction::MARKER_RETENTION) }
    }
}

impl Registers for TxnDriver {
    async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let count = commands.len();
        let are_votes = commands.first().is_some_and(|(_, command)| is_vote(command));
        // A narrow window only limits the bytes of values.
        let has_no_values = commands.iter().all(|(_, command)| reads_fingerprint(command));
        let window = || if has_no_values { BATCH_KEYS_MAX } else { self.window.get().requests() };
        let ends = commands.into_iter().map(|(key, command)| self.execute(key, command, None));
        let ends = ends.map(|end| end.inspect(|answer| self.note_end(answer)));
        let least = self.window_min.get();
        // Votes must not wait for each other, because the age of their reads has just been checked.
        let share =
            || if are_votes { usize::MAX } else { self.shared.admission.share().max(least) };
        if count <= window().min(share()) {
            return join_all(ends).await;
        }
        let mut unsent = ends.enumerate().map(|(at, end)| async move { (at, end.await) });
        let (mut running, mut ends) = (FuturesUnordered::new(), Vec::with_capacity(count));
        // Requests that wait for a quorum do not count toward the share.
        let mut stuck = 0;
        let mut probe = WindowProbe::start();
        while ends.len() < count {
            if !has_no_values {
                self.window.update(|it| probe.adjust(it, ends.len(), &self.shared.admission));
            }
            let limit = window().min(share().saturating_add(stuck));
            running.extend(unsent.by_ref().take(limit.saturating_sub(running.len())));
            match timeout(self.patience(), running.next()).await {
                Ok(end) => ends.extend(end),
                Err(_) => stuck = running.len(),
            }
        }
        ends.sort_unstable_by_key(|(at, _)| *at);
        ends.into_iter().map(|(_, answer)| answer).collect()
    }

    async fn execute_for_clients(&self, key: Key, command: Command) -> Option<KeyAnswer> {
        let (late, late_end) = self.members.may_follow.then(oneshot::channel).unzip();
        let answer = self.execute(key, command, late).await;
        if matches!(answer, KeyAnswer::Unknown(_)) {
            self.doubt.set(late_end.map(Doubt::Request));
        }
        Some(answer)
    }

    fn note_doubt(&self, attempt: AttemptInDoubt) {
        self.doubt.set(self.members.may_follow.then_some(Doubt::Attempt(attempt)));
    }

    fn compute(&self, work: TxnWork) -> impl Future<Output = TxnOutput> {
        self.compute.is_alone.set(work.is_alone);
        self.compute_with_answers(work)
    }

    async fn read_pages(
        &self,
        key: &Key,
        names: Vec<PageName>,
    ) -> Result<Vec<Arc<TreeNode>>, PageError> {
        pages::read(self.shared.deps.pages.as_ref().ok_or(PageError::Unavailable)?, key, names)
            .await
    }

    fn new_txn_id(&self) -> TxnId {
        self.shared.next_id()
    }

    async fn back_off(&self, tries: u32) -> bool {
        let has_recovered = self.wait.get() == WaitState::Recovered;
        if self.wait.get() <= WaitState::Recovered {
            self.wait.set(WaitState::Waited);
        }
        let doublings = if has_recovered { 0 } else { tries.min(11) };
        let is_cleanup =
            matches!(self.role.get(), DriverRole::Cleanup | DriverRole::RepeatedCleanup);
        if is_cleanup {
            self.role.set(if tries > 0 {
                DriverRole::RepeatedCleanup
            } else {
                DriverRole::Cleanup
            });
        }
        // The backoffs before a recovery outlast the round trips of a live attempt.
        let round_trip = self.shared.admission.round_trip().0;
        let most = if is_cleanup { CLEANUP_PAUSE_MAX } else { PAUSE_MAX.max(2 * round_trip) };
        let mean = (PAUSE_MIN.max(round_trip / 8) * (1 << doublings)).min(most);
        let mean = u64::try_from(mean.as_micros()).unwrap_or(u64::MAX);
        let pause = Duration::from_micros(mean / 2 + self.shared.random() % mean);
        let credit = self.lease.credit.replace(self.lease.credit.get().saturating_sub(pause));
        tokio::time::sleep(pause.saturating_sub(credit).max(PAUSE_MIN)).await;
        self.last_wait_ended.set(Instant::now());
        self.wait.get() < WaitState::Blocked
            && (tries < TRIES_MIN || self.began.get().elapsed() < self.time_limit.get())
    }

    fn acquire_lease(&self, keys: &[Key]) -> impl Future<Output = bool> {
        self.ensure_lease(keys, false)
    }

    fn acquire_brief_lease(&self, keys: &[Key]) -> impl Future<Output = bool> {
        self.ensure_lease(keys, true)
    }

    async fn begin_long_script(&self, keys: &[Key]) -> bool {
        // The script that has the permit may need this batch's lease.
        drop((self.lease.release(), self.long_script.take()));
        let permit = Arc::clone(&self.shared.renewal).acquire_owned().await;
        self.long_script.replace(permit.ok());
        self.enter(WaitState::Waited);
        self.lease.scope.set(LeaseScope::Provisional);
        self.ensure_lease(keys, false).await
    }

    async fn recover(&self, txn: TxnId, primary: &Key, blocked: &[Key]) {
        if self.wait.get() == WaitState::Blocked {
            return;
        }
        self.enter(WaitState::Recovered);
        // A snapshot or a single command names members, but the intent is at their group.
        let blocked =
            BTreeSet::from_iter(blocked.iter().map(|key| self.shared.groups.register_of(key)));
        let blocked = &Vec::from_iter(blocked)[..];
        // A reservation may be that of a long script, which has more to lose than a large attempt.
        let keeps_lease = self.long_script.borrow().is_some()
            || (self.lease.is_for_large_transaction() && !txn.is_reservation());
        if keeps_lease {
            transaction::resolve(self, txn, primary, blocked).await;
            return;
        }
        // A batch that has queued behind a failed one need not wait a whole deadline to learn the same.
        let is_known = self.shared.unrecoverable.borrow().contains(primary, Instant::now());
        let since = self.members.queued_at.filter(|_| is_known).unwrap_or(self.began.get());
        let deadline = since + self.time_limit.get();
        // The attempt's router cannot have a lease that this batch has. A stalled recovery must not
        // keep that lease, so the node's shared recovery then takes over.
        let mut has_stalled = false;
        if self.lease.has(primary) {
            let mut resolve = pin!(transaction::resolve(self, txn, primary, blocked));
            if self.unless_stalled(&mut resolve).await.is_some() {
                return;
            }
            has_stalled = true;
        }
        // A batch that kept its lease while it waits for another one could deadlock.
        let leased = self.lease.release();
        let joined = Instant::now();
        let limit = if is_known { Progress::Stalled } else { Progress::Stuck };
        let recovery = self.shared.join_recovery(txn, primary, blocked.to_vec(), deadline, limit);
        let end = match has_stalled && is_known && deadline <= joined {
            true => Some(RecoveryEnd::Hopeless),
            false => self.unless_given_up(true, recovery).await,
        };
        match end {
            None => return,
            Some(RecoveryEnd::Hopeless) => {
                let primary = std::slice::from_ref(primary);
                self.shared.unrecoverable.borrow_mut().insert(primary, Instant::now());
                return self.enter(WaitState::Blocked);
            }
            // The wait for a live attempt does not count.
            Some(RecoveryEnd::Needless) => self.began.update(|began| began + joined.elapsed()),
            Some(RecoveryEnd::Tried) => {}
        }
        if let Some(keys) = leased {
            let began = self.began.get();
            self.request_lease(&keys, !self.lease.is_for_large_transaction()).await;
            // Otherwise a key that stays locked would keep the batch retrying forever.
            self.began.set(began);
        }
    }

    fn note_execution_end(&self) {
        self.forbid_kill();
    }

    fn has_cancelled_request(&self) -> bool {
        self.has_given_up()
            || self.is_killed()
            || (self.wait.get() >= WaitState::Waited
                && self.members.cancellations.iter().any(|is_cancelled| is_cancelled()))
    }

    fn version_in_batch(&self, read: u64, position: usize) -> u64 {
        uncommitted_version(read, if is_broken(Rule::VersionsInBatchDiffer) { 0 } else { position })
    }

    fn coordinates(&self, key: &Key) -> bool {
        let Some(current) = &self.shared.ring else { return false };
        let ring = current.get();
        ring.replicas_of_key(key).first() == Some(&self.shared.me)
    }

    fn note_contention(&self, key: &Key) {
        self.shared.contended.borrow_mut().insert(std::slice::from_ref(key), Instant::now());
    }

    fn note_fallback(&self, declined: BTreeSet<Key>) {
        self.set_run(false);
        // The lease of a run lacks the keys that are only read.
        self.lease.scope.set(LeaseScope::Provisional);
        if !declined.is_empty() {
            let pause = self.began.get().elapsed().saturating_mul(RUN_PAUSE_FACTOR);
            self.declined.set(Some((declined, Instant::now() + pause.min(RUN_PAUSE_MAX))));
        }
    }

    fn now(&self) -> Now {
        self.shared.clock.now()
    }

    fn forget_later(&self, txn: TxnId, keys: Vec<Key>) {
        self.shared.forget_later(txn, keys);
    }

    fn forget_soon(&self, txn: TxnId, keys: &[Key]) {
        self.shared.forget_soon(txn, keys);
    }
}

impl TxnDriver {
    pub(super) fn patience(&self) -> Duration {
        self.shared.patience()
    }

    /// The number of requests that have ended.
    pub(super) fn answered(&self) -> u64 {
        self.answered.get()
    }

    fn note_end(&self, answer: &KeyAnswer) {
        self.answered.update(|count| count + 1);
        if matches!(answer, KeyAnswer::NotApplied(_) | KeyAnswer::Unknown(_)) {
            self.has_failed_request.set(true);
        }
    }

    pub(super) fn mean_latency(&self) -> Duration {
        self.latency.get().div_f64(self.answered().max(1) as f64)
    }

    /// Waits for this driver's requests. Returns `None` once they have stalled, which means that
    /// none has ended for the time of [`TxnDriver::patience`].
    pub(super) async fn unless_stalled<T>(
        &self,
        requests: &mut (impl Future<Output = T> + Unpin),
    ) -> Option<T> {
        loop {
            let answered = self.answered.get();
            let result = timeout(self.patience(), &mut *requests).await.ok();
            if result.is_some() || self.answered.get() == answered {
                return result;
            }
        }
    }

    async fn execute(
        &self,
        key: Key,
        command: Command,
        late: Option<oneshot::Sender<Completed>>,
    ) -> KeyAnswer {
        if let Err(text) = errors::check_key(&key) {
            return KeyAnswer::NotApplied(text.into());
        }
        let budget = if self.role.get() == DriverRole::RepeatedCleanup {
            self.shared.repeats.acquire().await.ok()
        } else {
            None
        };
        let read = command.is_read();
        #[cfg(feature = "broken-rules")]
        let (command, answer) = {
            let key = key.clone();
            (crate::broken::groups::request(&key, command), move |end, read| {
                crate::broken::groups::answer(&key, answer(end, read))
            })
        };
        let waited = self.admission_wait.get();
        let mut end = self.start(key, command, late);
        // A key without a quorum must not hold the budget until its deadline.
        if let Some(_budget) = budget
            && let Ok(end) = timeout(self.patience(), &mut end).await
        {
            return answer(end.ok(), read);
        }
        let end = end.await.ok();
        let took = end.as_ref().map_or(Duration::ZERO, |it| it.took.saturating_sub(waited));
        self.latency.update(|sum| sum + took);
        if end.as_ref().is_some_and(|it| matches!(it.verdict, Verdict::Reply(_))) {
            self.fastest.update(|fastest| fastest.min(took));
        }
        answer(end, read)
    }

    fn start(
        &self,
        key: Key,
        command: Command,
        late: Option<oneshot::Sender<Completed>>,
    ) -> oneshot::Receiver<Completed> {
        let (reply, end) = oneshot::channel();
        let keep = self.trace.keep;
        let waited = self.admission_wait.take();
        let entry = if self.members.is_draining && is_vote(&command) {
            Entry::Draining
        } else if waited.is_zero() {
            Entry::Admitted
        } else {
            Entry::AdmittedAfter(waited)
        };
        let execute = Execute { key, command, keep, reply };
        self.shared.routers.put(Submission { execute, entry, batch: self.trace, late });
        end
    }

    /// Moves to a wait state, unless the batch is in a later one.
    pub(super) fn enter(&self, state: WaitState) {
        self.wait.set(self.wait.get().max(state));
    }

    pub(super) fn has_given_up(&self) -> bool {
        self.wait.get() == WaitState::GivenUp
    }

    /// Chooses whether the batch's commands execute in their votes.
    pub(super) fn set_run(&self, is_run: bool) {
        self.role.set(if is_run { DriverRole::Run } else { DriverRole::Transaction });
        self.window_min.set(if is_run { RUN_WINDOW.min(self.shared.deps.requests / 2) } else { 0 });
    }

    pub(super) fn is_run(&self) -> bool {
        self.role.get() == DriverRole::Run
    }

    /// Waits for other transactions. A batch with optional groups gives up a long wait.
    pub(super) async fn unless_given_up<T>(
        &self,
        may_give_up: bool,
        wait: impl Future<Output = T>,
    ) -> Option<T> {
        let commands = self.members.optional_commands;
        if commands == 0 || !may_give_up {
            return Some(wait.await);
        }
        let limit =
            if self.has_given_up() { Duration::ZERO } else { self.shared.optional_wait(commands) };
        timeout(limit, wait).await.inspect_err(|_| self.enter(WaitState::GivenUp)).ok()
    }
}

fn reads_fingerprint(command: &Command) -> bool {
    matches!(command, Command::Step(step) if matches!(**step, TxnStep::Peek { value: false }))
}

fn is_vote(command: &Command) -> bool {
    matches!(command, Command::Step(step) if matches!(**step, TxnStep::Vote { .. }))
}

pub(crate) fn answer(end: Option<Completed>, read: bool) -> KeyAnswer {
    let op = end.as_ref().map(|end| end.op);
    match errors::into_outcome(end, read) {
        Ok(Reply::Txn(txn_reply)) => KeyAnswer::Txn(match *txn_reply {
            TxnReply::Peeked(summary) if is_broken(Rule::ReadsConfirmed) => {
                TxnReply::Peeked(KeySummary { fingerprint: 0, ..summary })
            }
            other => other,
        }),
        Ok(reply) => KeyAnswer::Reply(reply),
        Err(CommandError::NotApplied(text)) => KeyAnswer::NotApplied(text),
        Err(_) if read => KeyAnswer::NotApplied(errors::not_applied(op, Reason::NoQuorum).into()),
        Err(CommandError::Unknown(text)) => KeyAnswer::Unknown(text),
    }
}
