//! Transaction queue: orders a node's transactions by their keys, and executes them in batches.
//!
//! The unit of the queue is a *group*: consecutive transactions of one caller. A group waits for
//! all earlier groups that have one of its keys. When it is first, it starts a batch, and takes
//! along the groups that wait behind it. The batch first waits for admission, and keeps its permits
//! until its keys are unlocked.

use super::{
    ABANDONED, Cancellation, GROUP_KEYS_MAX, RequestWindow, TransactionsInner, TxnResults,
    driver::TxnDriver,
    following::{Follower, IsFollowed},
    handler_lanes::LanePermit,
    key_groups::is_within_key_group,
    script_kill::KILLED,
};
use crate::{common::admission::Permit, flow::CommandTrace, messages::errors::NOT_ADMITTED};
use futures::future::{FusedFuture, FutureExt, join};
use simpledynamo_data::{dispatch::table, value::Key};
use simpledynamo_protocol::transaction::{
    self, BATCH_MAX, BatchResult, CommittedTxn, TxnBody, TxnRequest,
    key_queues::{KeyQueues, QueueTicket},
    limits::BATCH_KEYS_MAX,
};
use simpledynamo_protocol::{
    execution::Route,
    outcome::{CommandError, Outcome, RefusalCause},
    overload::admission::{Demand, WAIT_MAX, WaiterId},
    time::Time,
};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    future::pending,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    task::spawn_local,
    time::{Instant, sleep, timeout},
};

/// Groups whose callers have gone are removed only from a queue of at least this length.
const PRUNE_MIN: usize = 64;
/// For this long after a full disk has refused a batch, removals share none with other commands.
const DISK_FULL_FOR: Duration = Duration::from_secs(10);

/// Called with the changed keys, once the hot ones have applied the commit, or are about to.
pub(crate) type OnApplied = Box<dyn FnOnce(&[Key])>;

/// The time until which a caller takes part in no run, because one of its keys has declined one.
#[derive(Clone, Default)]
pub(crate) struct RunPause(Rc<Cell<Option<Instant>>>);

impl RunPause {
    pub(crate) fn is_over(&self) -> bool {
        self.0.get().is_none_or(|until| until <= Instant::now())
    }
}

pub(crate) struct TxnGroup {
    pub(crate) requests: Vec<Arc<TxnRequest>>,
    pub(crate) traces: Vec<CommandTrace>,
    pub(crate) reply: oneshot::Sender<TxnResults>,
    pub(crate) on_applied: OnApplied,
    /// Is asked after each wait. A half-closed connection still gets a reply that needs none.
    pub(crate) is_cancelled: Option<Cancellation>,
    /// `None` if the group's client never waits for a result that is in doubt.
    pub(crate) is_followed: Option<IsFollowed>,
    pub(crate) queued_at: Instant,
    /// When the group arrived, unless its command has already been admitted.
    pub(crate) unadmitted_since: Option<Time>,
    /// Whether the group's client is light, and so may pass the admission queue.
    pub(crate) is_light: bool,
    /// Whether the group has commands that need no transaction, and only share one to save round trips.
    pub(crate) is_optional: bool,
    /// Whether the commands of the group's batch should execute in their votes.
    pub(crate) is_run: bool,
    pub(crate) run_pause: RunPause,
}

/// Returns how many of the groups share a batch, and whether that is a run. A run shares none with
/// a group that needs an ordinary transaction, which would lock the keys that the run only reads.
fn shared_prefix(groups: &[(QueueTicket, TxnGroup)]) -> (usize, bool) {
    let first_run = groups.iter().position(|(_, it)| it.is_run && !it.requests.is_empty());
    let Some(first_run) = first_run else { return (groups.len(), false) };
    let divisible = groups.iter().take_while(|(_, it)| it.suits_run()).count();
    (divisible.max(first_run), divisible > first_run)
}

fn may_write(request: &TxnRequest) -> bool {
    match &request.body {
        TxnBody::Args(args) => {
            args.first().and_then(|name| table::find(name)).is_none_or(|it| !it.has("readonly"))
        }
        TxnBody::Operation(_, command) => !command.is_read(),
        TxnBody::SetAll(_) | TxnBody::DeleteAll => true,
    }
}

impl TxnGroup {
    fn suits_run(&self) -> bool {
        self.is_run
            || self.requests.is_empty()
            || (self.run_pause.is_over() && transaction::is_divisible(&self.requests))
    }

    /// Whether the node's batch limit has applied to the group.
    pub(super) fn is_limited(&self) -> bool {
        self.is_optional
            && self.requests.first().is_some_and(|it| !is_within_key_group(it))
            && self.requests.iter().any(|it| may_write(it))
    }

    fn optional_commands(&self) -> usize {
        if self.is_optional { self.requests.len() } else { 0 }
    }

    fn demand(&self) -> Demand {
        // The keys that a run only reads do not vote.
        let voters = self.requests.iter().filter(|it| !self.is_run || may_write(it));
        let keys = voters.map(|request| request.keys.len().max(1)).sum();
        Demand { keys, is_write: self.requests.iter().any(|it| may_write(it)) }
    }

    fn end_early(&mut self, results: TxnResults) {
        let _ = std::mem::replace(&mut self.reply, oneshot::channel().0).send(results);
        self.requests.clear();
    }

    /// Drops the requests if the caller has gone or withdraws them.
    fn clear_if_cancelled(&mut self) {
        if self.is_cancelled.take_if(|is_cancelled| is_cancelled()).is_some() {
            self.end_early(vec![Err(super::CANCELLED.into())]);
        }
        if self.reply.is_closed() {
            self.requests.clear();
        }
    }
}

#[derive(Default)]
pub(super) struct TxnQueue {
    /// The waiting groups, and those of the running batches.
    order: KeyQueues<Key>,
    waiting: BTreeMap<QueueTicket, TxnGroup>,
    /// The groups with a cancellation that have waited for no other group, admission or lease.
    immediate: BTreeSet<QueueTicket>,
    /// The groups whose batches wait in an adaptive lane of admission.
    admitting: BTreeMap<QueueTicket, WaiterId>,
    /// The length at which the queue is next pruned.
    prune_at: usize,
}

impl TxnQueue {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.order.contains(key)
    }

    /// The sorted registers that a waiting group will lock. A run locks only those that it writes.
    fn locked_by(&self, ticket: QueueTicket) -> Vec<Key> {
        let Some(run) = self.waiting.get(&ticket).filter(|group| group.is_run) else {
            return self.order.keys(ticket).cloned().collect();
        };
        let writers = run.requests.iter().filter(|it| may_write(it));
        Vec::from_iter(BTreeSet::from_iter(writers.flat_map(|it| it.registers())))
    }

    /// Adds a group, and returns its ticket and the groups that must now start a batch.
    fn push(&mut self, group: TxnGroup) -> (QueueTicket, Vec<QueueTicket>) {
        let mut first = self.prune();
        let keys = group.requests.iter().flat_map(|request| request.registers());
        // Readers do not conflict, so their keys need not enter the queue.
        let is_read_only = group.is_optional && !group.demand().is_write;
        let ticket = self.order.push(keys.filter(|_| !is_read_only).collect());
        if group.is_cancelled.is_some() && self.order.is_first(ticket) {
            self.immediate.insert(ticket);
        }
        self.waiting.insert(ticket, group);
        first.extend(self.order.is_first(ticket).then_some(ticket));
        (ticket, first)
    }

    /// Removes a group that waits behind another. Returns the groups that must now start a batch.
    fn withdraw(&mut self, ticket: QueueTicket) -> Vec<QueueTicket> {
        let waiting = if self.order.is_first(ticket) { None } else { self.waiting.remove(&ticket) };
        let Some(group) = waiting else { return Vec::new() };
        let _ = group.reply.send(Vec::new());
        self.end_batch(&[ticket])
    }

    /// Removes the waiting groups whose callers have gone, so that these cannot fill the memory.
    /// Returns the groups that must now start a batch.
    fn prune(&mut self) -> Vec<QueueTicket> {
        if self.waiting.len() < self.prune_at.max(PRUNE_MIN) {
            return Vec::new();
        }
        let mut first = Vec::new();
        self.waiting.retain(|ticket, group| {
            let stays = !group.reply.is_closed() || self.order.is_first(*ticket);
            if !stays {
                first.extend(self.order.remove(*ticket));
            }
            stays
        });
        self.prune_at = 2 * self.waiting.len();
        first
    }

    /// Takes the groups for the batch that `first` starts.
    fn take_batch(&mut self, first: QueueTicket) -> Vec<(QueueTicket, TxnGroup)> {
        let (mut groups, mut count) = (Vec::new(), 0);
        let mut tickets = self.order.with_followers(first);
        while count < BATCH_MAX
            && let Some((ticket, mut group)) =
                tickets.next().and_then(|it| self.waiting.remove_entry(&it))
        {
            if !self.immediate.remove(&ticket) {
                group.clear_if_cancelled();
            }
            count += group.requests.len();
            groups.push((ticket, group));
        }
        groups
    }

    /// Frees some keys of the groups that a batch has answered. Returns the groups that must now
    /// start a batch.
    fn release(
        &mut self,
        answered: &[QueueTicket],
        is_free: impl Fn(&Key) -> bool,
    ) -> Vec<QueueTicket> {
        let first = answered.iter().flat_map(|ticket| self.order.release(*ticket, &is_free));
        first.filter(|ticket| self.waiting.contains_key(ticket)).collect()
    }

    /// Removes the groups that a batch has answered. Returns the groups that must now start a batch.
    fn end_batch(&mut self, answered: &[QueueTicket]) -> Vec<QueueTicket> {
        let first = answered.iter().flat_map(|ticket| self.order.remove(*ticket));
        first.filter(|ticket| self.waiting.contains_key(ticket)).collect()
    }
}

impl TransactionsInner {
    /// Queues a group, and returns the results of its first requests. The others were not executed.
    /// Only an optional group can have no result: it leaves a queue that a long script or an
    /// unavailable key holds up, because its other keys must not wait for those.
    pub(crate) async fn submit(
        self: &Rc<Self>,
        group: impl FnOnce(oneshot::Sender<TxnResults>) -> TxnGroup,
    ) -> TxnResults {
        let (reply, mut results) = oneshot::channel();
        let group = group(reply);
        let count = group.requests.len();
        let is_optional = group.is_optional;
        let _counted = group.is_limited().then(|| Rc::clone(&self.limited_batches));
        let arrival = group.unadmitted_since;
        let (ticket, first) = self.queue.borrow_mut().push(group);
        if let Some(arrival) = arrival {
            self.refresh_batches(ticket, arrival);
        }
        self.start_batches(first);
        let results = loop {
            if !is_optional {
                break results.await;
            }
            if let Ok(results) = timeout(self.optional_wait(count), &mut results).await {
                break results;
            }
            let first = self.queue.borrow_mut().withdraw(ticket);
            self.start_batches(first);
        };
        results.unwrap_or_else(|_| vec![Err(ABANDONED); count])
    }

    /// Executes a batch. If its first transaction runs long and alone, the groups behind it return to
    /// the queue, and the keys that it has not declared are freed.
    async fn execute_batch(
        self: &Rc<Self>,
        driver: &TxnDriver,
        requests: &[Arc<TxnRequest>],
        groups: &mut Vec<(QueueTicket, TxnGroup)>,
    ) -> BatchResult {
        let mut execution = pin!(async {
            if driver.is_run() {
                transaction::execute_run(driver, requests).boxed_local().await
            } else {
                transaction::execute(driver, requests).await
            }
        });
        let is_shared = requests.len() > 1 || groups.len() > 1;
        let Some(first) = requests.first().filter(|_| is_shared) else { return execution.await };
        driver.compute.is_alone.set(false);
        while !driver.compute.is_alone.get() {
            if let Ok(result) = timeout(driver.patience(), &mut execution).await {
                return result;
            }
        }
        let cleared = groups.iter().take_while(|(_, group)| group.requests.is_empty()).count();
        self.queue.borrow_mut().waiting.extend(groups.split_off(cleared + 1));
        let tickets: Vec<_> = groups.iter().map(|(ticket, _)| *ticket).collect();
        let declared: BTreeSet<_> = first.registers().collect();
        let next = self.queue.borrow_mut().release(&tickets, |key| !declared.contains(key));
        self.start_batches(next);
        execution.await
    }

    fn start_batches(self: &Rc<Self>, first: Vec<QueueTicket>) {
        for ticket in first {
            spawn_local(Rc::clone(self).run_batch(ticket));
        }
    }

    /// Waits for the admission of the batch that the group `first` starts.
    async fn admit_batch(&self, first: QueueTicket) -> Option<Permit> {
        let (demand, since, may_time_out) = {
            let queue = self.queue.borrow();
            let group = queue.waiting.get(&first)?;
            let key = group.requests.first().and_then(|it| it.keys.first());
            if group.is_light
                && group.unadmitted_since.is_some()
                && let permit @ Some(_) = self.admit_light(group.demand(), key)
            {
                return permit;
            }
            (group.demand(), group.unadmitted_since, group.is_cancelled.is_some())
        };
        let Some(since) = since else { return Some(self.admission.occupy(demand.keys)) };
        if !may_time_out {
            return self.admission.acquire(demand, since).await;
        }
        let (waiter, permit) = self.admission.acquire_adaptive(demand, since);
        if let Some(waiter) = waiter {
            let TxnQueue { order, waiting, admitting, .. } = &mut *self.queue.borrow_mut();
            let members = order.with_followers(first).filter_map(|ticket| waiting.get(&ticket));
            let newest = members.filter_map(|group| group.unadmitted_since).max().unwrap_or(since);
            admitting.extend(self.admission.refresh(waiter, newest).map(|waiter| (first, waiter)));
        }
        let permit = permit.await;
        self.queue.borrow_mut().admitting.remove(&first);
        permit
    }

    /// Makes the batches ahead of a new group as recent as that group. Otherwise newer commands
    /// would overtake a hot key's batch in every overload.
    fn refresh_batches(&self, ticket: QueueTicket, arrival: Time) {
        let TxnQueue { order, admitting, .. } = &mut *self.queue.borrow_mut();
        if admitting.is_empty() {
            return;
        }
        for head in order.heads(ticket) {
            if let Some(waiter) = admitting.get_mut(&head) {
                *waiter = self.admission.refresh(*waiter, arrival).unwrap_or(*waiter);
            }
        }
    }

    fn refuse(self: &Rc<Self>, ticket: QueueTicket) {
        self.queue.borrow_mut().immediate.remove(&ticket);
        if let Some(group) = self.queue.borrow_mut().waiting.remove(&ticket) {
            // The caller may have gone.
            let _ = group.reply.send(vec![Err(NOT_ADMITTED.into()); group.requests.len()]);
        }
        let first = self.queue.borrow_mut().end_batch(&[ticket]);
        self.start_batches(first);
    }

    /// Ends a batch that has executed nothing. Its optional groups leave, and the others queue again.
    fn dissolve(self: &Rc<Self>, first: QueueTicket, groups: Vec<(QueueTicket, TxnGroup)>) {
        let mut queue = self.queue.borrow_mut();
        let mut ended = Vec::new();
        for (ticket, mut group) in groups {
            if group.is_optional {
                group.end_early(Vec::new());
                ended.push(ticket);
            } else {
                queue.waiting.insert(ticket, TxnGroup { unadmitted_since: None, ..group });
            }
        }
        let mut next = queue.end_batch(&ended);
        next.extend(queue.waiting.contains_key(&first).then_some(first));
        self.start_batches(next);
    }

    /// Runs the batch that the group `first` starts, after the wait in its lane if it has handlers.
    async fn run_batch(self: Rc<Self>, first: QueueTicket) {
        let lane = self.queue.borrow().waiting.get(&first).and_then(|group| {
            Some(self.handler_lanes.of(group.requests.first()?)?.enter(group.queued_at + WAIT_MAX))
        });
        let mut place = None;
        if let Some(entry) = lane {
            let Some(permit) = entry.await else { return self.refuse(first) };
            if permit.has_waited {
                self.queue.borrow_mut().immediate.remove(&first);
            }
            place = Some(Rc::new(Cell::new(Some(permit))));
        }
        let patience = self.patience();
        // A batch that waits for a lock or a dead node must not stop its lane.
        let expiry = async {
            if let Some(place) = &place {
                sleep(patience).await;
                place.take();
            }
            pending().await
        };
        tokio::select! {
            biased;
            () = self.admit_and_execute(first, place.clone()) => {}
            () = expiry => {}
        }
    }

    async fn admit_and_execute(
        self: Rc<Self>,
        first: QueueTicket,
        lane_permit: Option<Rc<Cell<Option<LanePermit>>>>,
    ) {
        let Some(permit) = self.admit_batch(first).await else { return self.refuse(first) };
        let mut has_waited = !permit.waited.is_zero();
        let mut driver = self.driver(false, self.deadline());
        driver.compute.lane_permit = lane_permit;
        driver.admission_wait.set(permit.waited);
        // Get the lease before forming the batch, so that the batch can grow during the wait.
        let keys = self.queue.borrow().locked_by(first);
        // A longer list has a large transaction, which gets its own lease.
        if keys.len() <= GROUP_KEYS_MAX + BATCH_KEYS_MAX && self.expects_conflict(&keys) {
            driver.members.optional_commands =
                self.queue.borrow().waiting.get(&first).map_or(0, TxnGroup::optional_commands);
            has_waited |= driver.wait_for_lease(&keys).await;
        }
        if has_waited {
            self.queue.borrow_mut().immediate.remove(&first);
        }
        let mut groups = self.queue.borrow_mut().take_batch(first);
        driver.members.queued_at = groups.iter().map(|(_, group)| group.queued_at).max();
        driver.trace = self.log.batch(groups.iter().flat_map(|(_, it)| it.traces.iter().copied()));
        let (requests, BatchResult { results, mut committed }) = loop {
            if driver.has_given_up() {
                return self.dissolve(first, groups);
            }
            driver.members.optional_commands = groups
                .iter()
                .map(|(_, it)| it.optional_commands())
                .filter(|it| *it > 0)
                .min()
                .unwrap_or(0);
            let (count, is_run) = shared_prefix(&groups);
            driver.set_run(is_run);
            let mut requests: Vec<_> =
                groups.iter().take(count).flat_map(|(_, it)| it.requests.clone()).collect();
            if self.last_disk_full.get().is_some_and(|at| at.elapsed() < DISK_FULL_FOR) {
                let alike = requests.chunk_by(|a, b| a.needs_space() == b.needs_space()).next();
                requests.truncate(alike.map_or(0, <[_]>::len));
            }
            if requests.iter().all(|request| request.is_blind()) {
                driver.window.set(RequestWindow::Probing);
            }
            driver.members.is_draining = !requests.iter().any(|request| request.needs_space());
            driver.members.cancellations =
                groups.iter().filter_map(|(_, it)| it.is_cancelled.clone()).collect();
            driver.members.may_follow = groups.iter().any(|(_, it)| it.is_followed.is_some());
            let mut result = self.execute_batch(&driver, &requests, &mut groups).await;
            // A script on a dedicated thread is the only transaction of its batch.
            if driver.is_killed() {
                debug_assert!(result.committed.is_none(), "a killed script has committed");
                result.results = vec![Err(KILLED.into())];
            }
            driver.compute.interrupt.take();
            if let Some((declined, until)) = driver.declined.take() {
                for (_, group) in groups.iter().take(count) {
                    if group.requests.iter().flat_map(|it| &it.keys).any(|it| declined.contains(it))
                    {
                        group.run_pause.0.set(Some(until));
                    }
                }
            }
            if !result.results.is_empty() || requests.is_empty() {
                self.sample_batch(&driver, &requests, &result, groups.iter().map(|(_, it)| it));
                break (requests, result);
            }
            for (_, group) in &mut groups {
                group.clear_if_cancelled();
            }
        };

        let is_disk_full = |error: &CommandError| error.cause() == Some(RefusalCause::DiskFull);
        if results.iter().any(|it| it.as_ref().is_err_and(is_disk_full)) {
            self.last_disk_full.set(Some(Instant::now()));
        }
        let doubt = driver.doubt.take();
        let count = results.len();
        let route = if driver.is_run() { Route::Run } else { Route::Batch };
        self.metrics.routes.add(route(count), count);
        self.metrics.transaction_batches.increment();
        let mut followers = Vec::new();
        let (mut results, mut others) = (results.into_iter(), Vec::new());
        let (mut answered, mut callbacks) = (Vec::new(), Vec::new());
        for (ticket, group) in groups {
            let own: TxnResults = results.by_ref().take(group.requests.len()).collect();
            if own.is_empty() && !group.requests.is_empty() {
                others.push((ticket, group));
                continue;
            }
            let is_unknown = |it: &Outcome<_>| it.as_ref().is_err_and(CommandError::is_unknown);
            if doubt.is_some()
                && own.iter().any(is_unknown)
                && let Some(is_followed) = group.is_followed.clone()
            {
                let end = count - results.len();
                let TxnGroup { reply, on_applied, .. } = group;
                let part = end - own.len()..end;
                followers.push(Follower { is_followed, part, unknown: own, reply, on_applied });
                answered.push(ticket);
                continue;
            }
            let written = own.iter().flatten().flat_map(|result| result.written.iter().cloned());
            let written = Vec::from_iter(BTreeSet::from_iter(written));
            // Only the first group's declared keys have counted toward the write rate.
            let charged = if ticket == first { group.demand().keys } else { 0 };
            self.admission.charge(written.len().saturating_sub(charged));
            callbacks.push((group.on_applied, written));
            answered.push(ticket);
            // The caller may have gone.
            let _ = group.reply.send(own);
        }
        if let Some(doubt) = doubt {
            spawn_local(Rc::clone(&self).follow(doubt, count, followers));
        }

        // One round unlocks all keys of a run. Its requests normally reach each coordinator
        // before those of the next batch, which therefore starts at once.
        let hands_over_early = driver.is_run() && committed.is_some();
        if let Some(committed) = &mut committed {
            self.last_commit.set(Some(Instant::now()));
            if !committed.expirations.is_empty() {
                let expirations = std::mem::take(&mut committed.expirations);
                spawn_local(self.expirations.clone().report_many(expirations));
            }
            if !hands_over_early {
                self.expedite_hot_keys(committed, &requests);
            }
        }
        drop(requests);

        // Otherwise the next batch would only meet this one's intents, and waits for their end.
        let mut finisher = self.cleanup_driver(false);
        finisher.trace = driver.trace;
        finisher.window.set(driver.window.get());
        finisher.window_min.set(driver.window_min.get());
        let (committed, mut driver) = (&committed, Some(driver));
        let key_count = committed.as_ref().map_or(0, CommittedTxn::key_count);
        let deadline = self.deadline_for(key_count);
        let (marked, is_marked) = oneshot::channel::<()>();
        let mut finish = pin!(
            async {
                let Some(committed) = committed else { return drop(marked) };
                if transaction::finish_marked(&finisher, committed).await {
                    drop(marked);
                    transaction::finish_deferred(&finisher, committed).await;
                }
            }
            .fuse()
        );
        let hand_over = async {
            let _ = timeout(deadline, is_marked).await;
            // Dropping the driver releases the lease, which a large transaction still needs.
            driver.take_if(|_| key_count <= BATCH_KEYS_MAX);
            for (on_applied, written) in callbacks {
                on_applied(&written);
            }
            let is_free =
                |key: &Key| hands_over_early || committed.as_ref().is_none_or(|it| !it.defers(key));
            self.queue.borrow_mut().waiting.extend(others);
            let first = self.queue.borrow_mut().release(&answered, is_free);
            self.start_batches(first);
        };
        let _ = join(timeout(deadline, &mut finish), hand_over).await;
        drop((driver, permit));
        let first = self.queue.borrow_mut().end_batch(&answered);
        self.start_batches(first);
        if !finish.is_terminated() {
            finish.await;
        }
    }

    /// Lets the keys that other batches probably wait for skip the second round. Their commit
    /// markers cost little, because one write removes those of many batches.
    fn expedite_hot_keys(&self, committed: &mut CommittedTxn, requests: &[Arc<TxnRequest>]) {
        let now = Instant::now();
        committed.expedite(|key| self.is_hot(key, now));
        for request in requests.iter().filter(|request| request.keys.len() <= BATCH_KEYS_MAX) {
            self.declared.borrow_mut().insert(&request.keys, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use simpledynamo_data::operation::Context;

    /// Several commands are a run.
    fn group(lines: &'static str) -> TxnGroup {
        let request = |line: &'static str| {
            Arc::new(TxnRequest {
                body: TxnBody::Args(line.split(' ').map(Bytes::from).collect()),
                database: Default::default(),
                keys: line.split(' ').skip(1).map(Key::from).collect(),
                context: Context::new(0, 1 << 20),
                seed: 0,
                groups: Default::default(),
            })
        };
        TxnGroup {
            requests: lines.split(';').map(request).collect(),
            traces: Vec::new(),
            reply: oneshot::channel().0,
            on_applied: Box::new(|_: &[Key]| {}),
            is_cancelled: None,
            is_followed: None,
            queued_at: Instant::now(),
            unadmitted_since: None,
            is_light: false,
            is_optional: false,
            is_run: lines.contains(';'),
            run_pause: RunPause::default(),
        }
    }

    #[test]
    fn a_run_is_charged_only_for_its_writes() {
        assert_eq!(group("INCR a;GET b;GET c").demand(), Demand { keys: 1, is_write: true });
    }

    #[test]
    fn a_run_shares_a_batch_only_with_divisible_groups() {
        let ticket = TxnQueue::default().push(group("INCR a")).0;
        for (groups, expected) in [
            (["INCR a;GET b", "INCR a", "RENAME a c"], (2, true)),
            (["RENAME a c", "INCR a", "INCR a;GET b"], (2, false)),
            (["INCR a", "INCR a;GET b", "INCR a"], (3, true)),
            (["INCR a", "RENAME a c", "INCR a"], (3, false)),
        ] {
            assert_eq!(shared_prefix(&groups.map(|it| (ticket, group(it)))), expected);
        }
    }
}
