//! Pipelining: runs the commands of one connection, and replies in order.
//!
//! By default, single-key commands take effect [in order](ordered). In the concurrent mode they start
//! immediately. In both, a task (`MGET`, `SCAN`, …) waits for all earlier commands, and all later
//! commands wait for it. The command that must wait is deferred, and no further command is accepted
//! until it starts.
//!
//! `PUBLISH` also waits for all earlier commands, but not for other messages.
//!
//! Transactions are ordered like tasks, but consecutive ones are accepted while they wait. When the
//! first of them is the oldest command, they start together as a group, which one batch can commit.
//!
//! A started command queues behind earlier commands on its key. Even reads do, because they could
//! overtake each other. The queued commands of a key then share one operation: a [`KeyBatch`], or a
//! [batch](read_batch) if they are all reads.
//!
//! Commands are not spawned: the connection polls their futures. It polls only the oldest, unless a
//! deferred or queued command depends on a later one.

mod batch;
mod ordered;

pub(super) use ordered::BEHIND_UNKNOWN;

use super::{
    key_batch::{GroupOutcome, KeyBatch},
    read_batch,
};
use crate::resp::state::session::PipelineMode;
use crate::resp::{
    commands::scripting,
    execute::{self, Executor},
    state::{Action, command_stats::CallRecord},
};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::{
    messages::{Completed, Verdict},
    transaction::AtomicCommand,
};
use simpledynamo_data::{
    commands::spec::ReplyShape,
    frame::{Frame, Protocol},
    operation::{Command, Reply},
    value::Key,
};
use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// How many commands of one connection may be in flight. This is enough to hide the round trips of
/// a deep pipeline.
pub(crate) const WINDOW: usize = 128;
/// The limit on the value bytes that one connection has in flight, so that a pipeline of
/// maximum-size values does not hold [`WINDOW`] of them.
const VALUE_BYTES: usize = 8 * 1024 * 1024;
/// The size limit of a connection's first group of transactions. The limit then follows the number
/// that a batch has taken, because a batch reads the keys even of those that turn out not to fit.
const FIRST_GROUP_MAX: usize = 16;

struct Slot {
    state: SlotState,
    protocol: Protocol,
    silent: bool,
    /// `None` if the command is not counted in the statistics, or has been counted already.
    record: Option<CallRecord>,
}

impl Slot {
    /// Returns the command if it is queued on `key`.
    fn queued_on(&self, key: &Key) -> Option<(&Command, &KeyOperation)> {
        match &self.state {
            SlotState::Queued { command, op } if op.key == *key => Some((command, op)),
            _ => None,
        }
    }
}

enum SlotState {
    Done(Frame),
    Single {
        result: oneshot::Receiver<Completed>,
        command: Command,
        op: KeyOperation,
    },
    /// A single-key command that waits for all earlier commands, or is part of the running batch.
    Ordered {
        command: Command,
        op: KeyOperation,
    },
    /// A command that waits for earlier commands on its key, or is part of a running [`KeyBatch`].
    Queued {
        command: Command,
        op: KeyOperation,
    },
    /// A single-key command that continues in its own future: it waits for a transaction, runs as a
    /// transaction, or is part of a batch of reads.
    Continued {
        work: LocalBoxFuture<'static, Frame>,
        op: KeyOperation,
        /// When the command entered this state, and how long it had taken until then.
        since: (Instant, Duration),
    },
    /// A transaction that has not been answered. It may be part of the running group.
    Transaction(Box<AtomicCommand>),
    /// A message that waits for the number of its receivers, with its size.
    Publish(LocalBoxFuture<'static, Frame>, Instant, usize),
    Task(LocalBoxFuture<'static, Frame>, Instant),
    Wait(LocalBoxFuture<'static, Frame>, Instant),
}

#[derive(Clone)]
struct KeyOperation {
    key: Key,
    shape: ReplyShape,
    read: bool,
    was_queued: bool,
    /// False once the command has been part of a group that was not applied.
    may_group: bool,
    /// The same for a batch.
    may_batch: bool,
    size: usize,
}

/// The commands in flight on one key. The `running` commands share one operation, and the `queued`
/// commands wait for its end.
struct KeyAccess {
    running: usize,
    queued: usize,
}

struct DeferredCommand {
    action: Action,
    protocol: Protocol,
    silent: bool,
    record: Option<CallRecord>,
}

pub(super) struct Pipeline {
    /// It may change only while no command is unfinished.
    pub(super) mode: PipelineMode,
    /// Whether the connection has input after the command that it pushes next.
    pub(super) expects_more: bool,
    ordered: ordered::OrderedCommands,
    executor: Executor,
    slots: VecDeque<Slot>,
    keys: BTreeMap<Key, KeyAccess>,
    /// The keys that have queued commands and no running one. They start in the connection's next
    /// turn, so that the commands that it accepts first can join them.
    ready: Vec<Key>,
    key_batches: Vec<KeyBatch>,
    /// The total size of the values in flight, in bytes.
    bytes: usize,
    /// The number of unfinished commands that were queued behind another on their key.
    queued: usize,
    /// Whether a task is running. No other command may start then, except an immediate reply.
    runs_task: bool,
    /// The number of unanswered transactions. Later commands of other kinds wait for them.
    transactions: usize,
    /// The running group of transactions: its replies, and when it started.
    group: Option<(LocalBoxFuture<'static, Vec<Frame>>, Instant)>,
    group_max: usize,
    deferred: Option<DeferredCommand>,
}

impl Pipeline {
    pub(super) fn new(executor: Executor) -> Pipeline {
        Pipeline {
            executor,
            mode: PipelineMode::default(),
            expects_more: false,
            ordered: Default::default(),
            slots: VecDeque::new(),
            keys: BTreeMap::new(),
            ready: Vec::new(),
            key_batches: Vec::new(),
            bytes: 0,
            queued: 0,
            runs_task: false,
            transactions: 0,
            group: None,
            group_max: FIRST_GROUP_MAX,
            deferred: None,
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.deferred.is_none()
            && self.slots.len() < WINDOW
            && self.bytes < VALUE_BYTES
            // An ordered pipeline has only one operation in flight anyway.
            && (self.is_ordered() || !self.awaits_turn())
    }

    /// Whether other work waits for admission while this connection has commands in flight.
    pub(super) fn awaits_turn(&self) -> bool {
        self.has_unfinished() && self.executor.shared.node.admission.has_waiters()
    }

    /// Returns the number of unanswered commands.
    pub(super) fn len(&self) -> usize {
        self.slots.len() + usize::from(self.deferred.is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.deferred.is_none()
    }

    /// Whether a command has yet to take effect.
    pub(super) fn has_unfinished(&self) -> bool {
        self.runs_task || self.transactions > 0 || self.ordered.count > 0 || !self.keys.is_empty()
    }

    /// Drops the last command if it is a blocking one.
    pub(super) fn cancel_blocking(&mut self) {
        self.deferred.take_if(|it| matches!(it.action, Action::Wait(_)));
        self.slots.retain(|slot| !matches!(slot.state, SlotState::Wait(..)));
    }

    /// Whether a blocking command is the only command in flight.
    pub(super) fn is_only_blocked(&self) -> bool {
        self.deferred.is_none()
            && self.slots.len() == 1
            && matches!(self.slots.front(), Some(Slot { state: SlotState::Wait(..), .. }))
    }

    /// Starts a command, or defers it. Requires [`Pipeline::has_capacity`].
    pub(super) fn push(
        &mut self,
        action: Action,
        protocol: Protocol,
        silent: bool,
        record: Option<CallRecord>,
    ) {
        let deferred = DeferredCommand { action, protocol, silent, record };
        if self.must_wait(&deferred.action) {
            self.deferred = Some(deferred);
        } else {
            self.start(deferred);
        }
    }

    fn must_wait(&self, action: &Action) -> bool {
        match action {
            Action::Reply(_) | Action::Close(_) | Action::Disconnect | Action::Transaction(_) => {
                false
            }
            Action::Single { key, .. } => {
                // A traced command needs its own request, which must start before tracing ends.
                let is_traced = self.executor.router.tracker.keep.get();
                self.runs_task
                    || self.transactions > 0
                    || (is_traced
                        && (self.keys.contains_key(key)
                            || self.is_ordered() && !self.slots.is_empty()))
            }
            Action::Publish { .. } | Action::Task(_) | Action::Wait(_) => self.has_unfinished(),
        }
    }

    fn start(&mut self, deferred: DeferredCommand) {
        let DeferredCommand { action, protocol, silent, record } = deferred;
        let state = match action {
            Action::Reply(frame) | Action::Close(frame) => SlotState::Done(frame),
            Action::Disconnect => return,
            Action::Single { key, command, shape } => self.start_single(key, command, shape),
            Action::Transaction(command) => {
                self.transactions += 1;
                self.bytes += memory_of(&command);
                SlotState::Transaction(command)
            }
            Action::Publish { bytes, start } => {
                self.bytes += bytes;
                SlotState::Publish(start(), Instant::now(), bytes)
            }
            Action::Task(work) => {
                self.runs_task = true;
                SlotState::Task(work, Instant::now())
            }
            Action::Wait(work) => {
                self.runs_task = true;
                self.executor.router.tracker.waited.set(Duration::ZERO);
                SlotState::Wait(work, Instant::now())
            }
        };
        self.slots.push_back(Slot { state, protocol, silent, record });
    }

    fn start_single(&mut self, key: Key, command: Command, shape: ReplyShape) -> SlotState {
        let (read, size) = (command.is_read(), command.size());
        self.bytes += size;
        let op = KeyOperation {
            key,
            shape,
            read,
            was_queued: false,
            may_group: true,
            may_batch: true,
            size,
        };
        let has_neighbors = self.expects_more || !self.slots.is_empty();
        if has_neighbors && self.is_ordered() && !self.executor.router.tracker.keep.get() {
            self.ordered.count += 1;
            return SlotState::Ordered { command, op };
        }
        self.start_on_key(command, op)
    }

    fn start_on_key(&mut self, command: Command, op: KeyOperation) -> SlotState {
        match self.keys.entry(op.key.clone()) {
            Entry::Vacant(entry) => {
                entry.insert(KeyAccess { running: 1, queued: 0 });
                let result = self.executor.router.start(op.key.clone(), command.clone());
                SlotState::Single { result, command, op }
            }
            Entry::Occupied(mut access) => {
                access.get_mut().queued += 1;
                self.queued += 1;
                SlotState::Queued { command, op: KeyOperation { was_queued: true, ..op } }
            }
        }
    }

    /// Starts the next operation of a key that has queued commands and no running one.
    fn start_queued(&mut self, key: &Key) {
        let queued = self.slots.iter().filter_map(|slot| slot.queued_on(key));
        let members = queued.clone().map_while(|(command, op)| op.may_group.then_some(command));
        let running = if let Some(group) = KeyBatch::of(&self.executor, key, members) {
            let count = group.count;
            self.key_batches.push(group);
            count
        } else {
            let reads = queued.map_while(|(it, op)| op.read.then(|| (it.clone(), op.shape)));
            let reads: Vec<_> = reads.collect();
            let count = reads.len().max(1);
            let mut batch = read_batch::batch(&self.executor, key, reads);
            let since = (Instant::now(), Duration::ZERO);
            let slots = self.slots.iter_mut().filter(|slot| slot.queued_on(key).is_some());
            for slot in slots.take(count) {
                let SlotState::Queued { command, op } = &slot.state else { continue };
                let op = op.clone();
                slot.state = if let Some(work) = batch.next() {
                    SlotState::Continued { work, op, since }
                } else {
                    let result = self.executor.router.start(op.key.clone(), command.clone());
                    SlotState::Single { result, command: command.clone(), op }
                };
            }
            count
        };
        if let Some(access) = self.keys.get_mut(key) {
            *access = KeyAccess { running, queued: access.queued - running };
        }
    }

    /// Starts the operations of the ready keys, and finishes the groups that have an outcome.
    fn poll_queued(&mut self, cx: &mut Context<'_>) {
        for key in std::mem::take(&mut self.ready) {
            self.start_queued(&key);
        }
        for mut group in std::mem::take(&mut self.key_batches) {
            match group.poll(cx) {
                Poll::Ready(outcome) => self.finish_key_batch(&group, outcome),
                Poll::Pending => self.key_batches.push(group),
            }
        }
    }

    /// Gives the commands of a group their replies, or queues them again to be sent separately.
    fn finish_key_batch(&mut self, group: &KeyBatch, mut outcome: GroupOutcome) {
        let KeyBatch { key, count, since, .. } = group;
        let (shared, took, mut unanswered) = (&self.executor.shared, since.elapsed(), 0);
        let slots = self.slots.iter_mut().filter(|slot| slot.queued_on(key).is_some());
        for (at, slot) in slots.take(*count).enumerate() {
            let SlotState::Queued { command, op } = &mut slot.state else { continue };
            let Some(frame) = outcome.take_reply(at, op.read) else {
                op.may_group = false;
                unanswered += 1;
                continue;
            };
            let frame = op.shape.of(frame);
            self.bytes -= op.size;
            self.queued -= 1;
            shared.stats.record_lookup(command, &frame);
            if let Some(record) = slot.record.take() {
                shared.record_call(record, took, &frame);
            }
            slot.state = SlotState::Done(frame);
        }
        if let Some(access) = self.keys.get_mut(key) {
            access.queued += unanswered;
        }
        self.end_running(key, *count);
        if matches!(outcome, GroupOutcome::Unknown(_)) {
            self.refuse_unstarted();
        }
    }

    /// Passes finished replies to `reply` in order, each with its command's protocol, until `reply`
    /// returns false. Returns `Ready` if any progress was made.
    pub(super) fn progress(
        &mut self,
        cx: &mut Context<'_>,
        mut reply: impl FnMut(Frame, Protocol) -> bool,
    ) -> Poll<()> {
        let mut changed = Poll::Pending;
        let mut has_space = true;
        if self.queued > 0 {
            self.poll_queued(cx);
        }
        while has_space && let Some(frame) = self.poll_slot(0, cx) {
            changed = Poll::Ready(());
            if let Frame::Error(text) = &frame {
                self.executor.shared.stats.record_error(text);
            }
            if let Some(Slot { protocol, silent: false, .. }) = self.slots.pop_front() {
                has_space = reply(frame, protocol);
            }
        }
        if self.deferred.is_some() || self.queued > 0 {
            for at in 0..self.slots.len() {
                if let Some(frame) = self.poll_slot(at, cx)
                    && let Some(slot) = self.slots.get_mut(at)
                {
                    if at == 0 {
                        changed = Poll::Ready(());
                    }
                    slot.state = SlotState::Done(frame);
                }
            }
            if let Some(deferred) = self.deferred.take() {
                if self.must_wait(&deferred.action) {
                    self.deferred = Some(deferred);
                } else {
                    self.start(deferred);
                    changed = Poll::Ready(());
                }
            }
        }
        if self.slots.is_empty() {
            self.ordered.counted = None;
        }
        if self.ready.is_empty() { changed } else { Poll::Ready(()) }
    }

    /// Polls a slot. If its command has finished, releases its key and returns its reply.
    fn poll_slot(&mut self, at: usize, cx: &mut Context<'_>) -> Option<Frame> {
        let slot = self.slots.get_mut(at)?;
        let (frame, took) = match &mut slot.state {
            SlotState::Done(frame) => return Some(std::mem::replace(frame, Frame::Nil)),
            SlotState::Transaction(_) if at == 0 => {
                self.poll_group(cx)?;
                return self.poll_slot(at, cx);
            }
            SlotState::Ordered { .. } if at == 0 => {
                self.poll_ordered(cx)?;
                return self.poll_slot(at, cx);
            }
            SlotState::Ordered { .. } | SlotState::Queued { .. } | SlotState::Transaction(_) => {
                return None;
            }
            SlotState::Publish(work, since, bytes) => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                self.bytes -= *bytes;
                (frame, since.elapsed())
            }
            SlotState::Task(work, since) => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                self.runs_task = false;
                (frame, since.elapsed())
            }
            SlotState::Wait(work, since) => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                self.runs_task = false;
                (frame, since.elapsed().saturating_sub(self.executor.router.tracker.waited.get()))
            }
            SlotState::Single { result, command, op } => {
                let Poll::Ready(result) = Pin::new(result).poll(cx) else { return None };
                let result = result.ok();
                let took = result.as_ref().map_or(Duration::ZERO, |result| result.took);
                self.executor.router.record_last(result.as_ref());
                if let Some(Completed { verdict: Verdict::Reply(Reply::Txn(txn_reply)), .. }) =
                    result
                {
                    let (op, command) = (op.clone(), command.clone());
                    let work =
                        self.executor.clone().resume(op.key.clone(), command, *txn_reply, op.shape);
                    let since = (Instant::now(), took);
                    slot.state = SlotState::Continued { work: Box::pin(work), op, since };
                    return self.poll_slot(at, cx);
                }
                let (op, shape) = (op.clone(), op.shape);
                let frame = execute::reply_of(result, shape, op.read);
                self.executor.shared.stats.record_lookup(command, &frame);
                self.release_key(&op);
                (frame, took)
            }
            SlotState::Continued { work, op, since: (since, before) } => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                let (op, took) = (op.clone(), *before + since.elapsed());
                self.release_key(&op);
                (frame, took)
            }
        };
        if let Some(record) = self.slots.get_mut(at).and_then(|slot| slot.record.take()) {
            self.executor.shared.record_call(record, took, &frame);
        }
        if ordered::is_unknown(&frame) {
            self.refuse_unstarted();
        }
        Some(frame)
    }

    /// Polls the group of transactions at the front, and starts it if necessary. Returns `Some`
    /// once the slots have its replies. Transactions without a reply join the next group.
    fn poll_group(&mut self, cx: &mut Context<'_>) -> Option<()> {
        let (work, since) = self.group.get_or_insert_with(|| {
            // Only immediate replies can be among the transactions: other commands are deferred.
            let commands = self.slots.iter().filter_map(|slot| match &slot.state {
                SlotState::Transaction(command) => Some(AtomicCommand::clone(command)),
                _ => None,
            });
            let commands = commands.take(self.group_max).collect();
            (Box::pin(self.executor.clone().execute_group(commands)), Instant::now())
        });
        let Poll::Ready(replies) = work.as_mut().poll(cx) else { return None };
        let (since, took) = (*since, since.elapsed());
        self.group = None;
        self.group_max = FIRST_GROUP_MAX.max(2 * replies.len());
        let is_unknown = replies.iter().any(ordered::is_unknown);
        let mut replies = replies.into_iter();
        for slot in &mut self.slots {
            let SlotState::Transaction(command) = &slot.state else { continue };
            let Some(frame) = replies.next() else { break };
            self.transactions -= 1;
            self.bytes -= memory_of(command);
            if let Some(work) = scripting::retry_with_listings(&self.executor, command, &frame) {
                (slot.state, self.runs_task) = (SlotState::Task(work, since), true);
                break;
            }
            if let Some(record) = slot.record.take() {
                self.executor.shared.record_call(record, took, &frame);
            }
            slot.state = SlotState::Done(frame);
        }
        if is_unknown {
            self.refuse_unstarted();
        }
        Some(())
    }

    /// Releases the key of a finished command.
    fn release_key(&mut self, op: &KeyOperation) {
        let KeyOperation { key, read, was_queued, size, .. } = op;
        self.bytes -= *size;
        self.queued -= usize::from(*was_queued);
        if !*read {
            self.executor.shared.wake_waiters(key);
        }
        self.end_running(key, 1);
    }

    /// Notes that `count` commands on a key are no longer running.
    fn end_running(&mut self, key: &Key, count: usize) {
        match self.keys.get_mut(key) {
            Some(access) if access.running > count => access.running -= count,
            Some(access) if access.queued > 0 => {
                access.running = 0;
                self.ready.push(key.clone());
            }
            _ => {
                self.keys.remove(key);
            }
        }
    }
}

/// The memory of a waiting transaction. The running group has a copy of both lists.
fn memory_of(command: &AtomicCommand) -> usize {
    let args = command.args.iter().map(|arg| arg.len());
    let keys = command.keys.iter().map(|key| key.len());
    args.chain(keys).map(|length| length + 2 * size_of::<Bytes>()).sum()
}
