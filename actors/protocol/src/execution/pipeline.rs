//! Pipelines: the order in which the commands of one connection start and are answered.
//!
//! By default, one operation is in flight. It has the oldest command, and those that share its
//! route. After an unknown outcome that operation may still take effect, so the commands behind it
//! are refused.
//!
//! In the concurrent mode, each key has one operation in flight. Transactions, commands on several
//! keys and tasks still wait for all earlier commands, and all later commands wait for them.

use super::{DataCommand, Route, command::CommandKind};
use crate::{
    outcome::{CommandError, Outcome},
    overload::batch_limit::BATCH_LIMIT_MAX,
};
use simpledynamo_data::{
    common::args::{self, Failure},
    frame::Frame,
    value::Key,
};
use std::collections::{BTreeSet, VecDeque};

pub const BEHIND_UNKNOWN: Failure = Failure::Borrowed(
    "NOQUORUM - not applied: the outcome of an earlier command of this pipeline is unknown",
);

/// The most commands in a connection's first operation. The limit then follows the number that an
/// operation has executed, because a batch reads the keys even of those that turn out not to fit.
const FIRST_LIMIT: usize = 32;

/// How the pipelined commands of a connection take effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PipelineMode {
    /// In the order in which they were sent.
    #[default]
    Ordered,
    /// In order on each key, and concurrently on different keys.
    Concurrent,
}

impl PipelineMode {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            PipelineMode::Ordered => "ordered",
            PipelineMode::Concurrent => "concurrent",
        }
    }

    #[must_use]
    pub fn parse(raw: &bytes::Bytes) -> Option<PipelineMode> {
        [PipelineMode::Ordered, PipelineMode::Concurrent]
            .into_iter()
            .find(|it| args::is(raw, it.name()))
    }
}

#[derive(Debug)]
pub enum Work {
    Data(DataCommand),
    /// Work of the caller, between all earlier and all later commands.
    Task,
    /// A pub/sub message. It takes effect as it starts, so later commands need not await its reply.
    Message,
    Done(Outcome),
}

impl From<Frame> for Work {
    fn from(reply: Frame) -> Work {
        Work::Done(Ok(reply))
    }
}

#[derive(Debug)]
pub struct Slot<T> {
    pub work: Work,
    /// The caller's data about the command.
    pub tag: T,
    /// The id of the operation that has the command.
    operation: Option<u64>,
}

impl<T> Slot<T> {
    fn is_waiting(&self) -> bool {
        self.operation.is_none() && !matches!(self.work, Work::Done(_))
    }

    pub fn command(&self) -> Option<&DataCommand> {
        if let Work::Data(command) = &self.work { Some(command) } else { None }
    }

    /// The key, if the concurrent mode orders the command only against others on that key.
    fn concurrent_key(&self) -> Option<&Key> {
        self.command().filter(|it| it.kind() != CommandKind::Transaction)?.single_key()
    }
}

/// Commands that have started together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The sequence number of the first command.
    pub id: u64,
    /// `None` for a task or a message.
    pub route: Option<Route>,
}

#[derive(Debug)]
pub struct Pipeline<T> {
    /// It may change only while no command is unfinished.
    pub mode: PipelineMode,
    /// Set by an unknown outcome. The caller clears it once it has refused all input that its client
    /// sent before that reply.
    pub has_unknown_outcome: bool,
    slots: VecDeque<Slot<T>>,
    /// The sequence number of the first slot.
    answered: u64,
    waiting: usize,
    /// No slot before this index can start until an operation ends.
    scanned: usize,
    /// The running operation that all other commands wait for.
    exclusive: Option<u64>,
    /// The keys of the other running operations.
    busy_keys: BTreeSet<Key>,
    limit: usize,
    /// The reason why no further command starts.
    stopped: Option<Failure>,
}

impl<T> Default for Pipeline<T> {
    fn default() -> Pipeline<T> {
        Pipeline {
            mode: PipelineMode::default(),
            has_unknown_outcome: false,
            slots: VecDeque::new(),
            answered: 0,
            waiting: 0,
            scanned: 0,
            exclusive: None,
            busy_keys: BTreeSet::new(),
            limit: FIRST_LIMIT,
            stopped: None,
        }
    }
}

impl<T> Pipeline<T> {
    /// The number of unanswered commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    #[must_use]
    pub fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// Whether a command has yet to take effect.
    #[must_use]
    pub fn has_unfinished(&self) -> bool {
        self.has_waiting() || self.exclusive.is_some() || !self.busy_keys.is_empty()
    }

    /// Whether the last command is a task or a message that has not started.
    #[must_use]
    pub fn ends_with_barrier(&self) -> bool {
        self.slots.back().is_some_and(|slot| slot.is_waiting() && slot.command().is_none())
    }

    #[inline]
    pub fn push(&mut self, work: Work, tag: T) {
        self.waiting += usize::from(!matches!(work, Work::Done(_)));
        self.slots.push_back(Slot { work, tag, operation: None });
    }

    /// Removes the last command, which must be a task. Returns its operation's id if it has started.
    pub fn cancel_last(&mut self) -> Option<u64> {
        let slot = self.slots.pop_back()?;
        self.waiting -= usize::from(slot.is_waiting());
        self.scanned = 0;
        self.exclusive.take_if(|id| slot.operation == Some(*id))
    }

    /// Returns an operation that may start now. `plan` gets a command and those that may share its
    /// route, which end before the first one that fails `may_join`.
    pub fn start_next(
        &mut self,
        may_join: impl Fn(&T) -> bool,
        plan: impl FnOnce(&DataCommand, &[&DataCommand]) -> Route,
    ) -> Option<Operation> {
        if !self.has_waiting() || self.exclusive.is_some() {
            return None;
        }
        let is_ordered = self.mode == PipelineMode::Ordered;
        // The usual case needs no search.
        if let (true, 1, Some(slot)) = (is_ordered, self.slots.len(), self.slots.front_mut())
            && let Work::Data(command) = &slot.work
        {
            slot.operation = Some(self.answered);
            self.exclusive = slot.operation;
            self.waiting = 0;
            return Some(Operation { id: self.answered, route: Some(plan(command, &[])) });
        }
        let (first, key) = loop {
            let slot = self.slots.get(self.scanned)?;
            let key = if is_ordered { None } else { slot.concurrent_key() };
            if slot.is_waiting() && key.is_none_or(|key| !self.busy_keys.contains(key)) {
                break (slot, key.cloned());
            }
            self.scanned += 1;
        };
        // Replies could otherwise pile up behind one that the caller has not taken.
        let follows_reply = self.scanned > 0 && first.command().is_some();
        if key.is_none() && (follows_reply || !self.busy_keys.is_empty()) {
            return None;
        }
        let is_candidate = |slot: &Slot<T>| {
            slot.is_waiting() && (key.is_none() || slot.concurrent_key() == key.as_ref())
        };
        let route = first.command().map(|first| {
            if self.waiting == 1 {
                return plan(first, &[]);
            }
            let behind = self.slots.range(self.scanned + 1..).filter(|slot| slot.is_waiting());
            let behind = behind
                .take_while(|it| is_ordered || it.concurrent_key().is_some() == key.is_some());
            let behind = behind.filter(|slot| is_candidate(slot));
            let behind = behind.map_while(|slot| slot.command().filter(|_| may_join(&slot.tag)));
            // Further commands on the same key need no further read.
            let is_same = |it: &DataCommand| {
                first.single_key().is_some_and(|key| it.single_key() == Some(key))
            };
            let fitting = behind
                .zip(1..BATCH_LIMIT_MAX)
                .take_while(|(it, at)| *at < self.limit || is_same(it));
            plan(first, &fitting.map(|(it, _)| it).collect::<Vec<_>>())
        });
        let id = self.answered + self.scanned as u64;
        self.exclusive = (key.is_none() && !matches!(first.work, Work::Message)).then_some(id);
        let members = self.slots.range_mut(self.scanned..).filter(|slot| is_candidate(slot));
        for slot in members.take(route.map_or(1, Route::commands)) {
            slot.operation = Some(id);
            self.waiting -= 1;
        }
        if let Some(key) = key {
            self.busy_keys.insert(key);
        }
        Some(Operation { id, route })
    }

    /// Notes that an operation has not taken effect at its start. If it is a message, later commands
    /// must now wait for its end.
    pub fn hold(&mut self, operation: Operation) {
        if operation.route.is_none() {
            self.exclusive = Some(operation.id);
        }
    }

    #[inline]
    pub fn first_of(&mut self, operation: Operation) -> Option<&mut Slot<T>> {
        self.slots.get_mut(usize::try_from(operation.id - self.answered).ok()?)
    }

    /// The commands of a running operation.
    #[inline]
    pub fn members(
        &mut self,
        Operation { id, route }: Operation,
    ) -> impl Iterator<Item = &mut Slot<T>> {
        let slots = self.slots.iter_mut().skip(usize::try_from(id - self.answered).unwrap_or(0));
        slots.filter(move |slot| slot.operation == Some(id)).take(route.map_or(1, Route::commands))
    }

    /// Ends an operation with the outcomes of its first commands. The others had no effect, and wait
    /// again.
    pub fn finish(&mut self, operation: Operation, outcomes: impl IntoIterator<Item = Outcome>) {
        if self.exclusive.take_if(|id| *id == operation.id).is_none() {
            let key = self.first_of(operation).and_then(|it| it.concurrent_key().cloned());
            key.inspect(|key| _ = self.busy_keys.remove(key));
        }
        let mut outcomes = outcomes.into_iter();
        let mut done = 0;
        let mut is_unknown = false;
        for slot in self.members(operation) {
            slot.operation = None;
            if let Some(outcome) = outcomes.next() {
                is_unknown |= outcome.as_ref().is_err_and(CommandError::is_unknown);
                slot.work = Work::Done(outcome);
                done += 1;
            } else if let Work::Data(DataCommand { declined, .. }) = &mut slot.work {
                match (operation.route, done) {
                    (Some(Route::KeyBatch(_)), 0) => declined.key_batch = true,
                    // Reads of keys that change so often are faster one by one.
                    (Some(Route::Snapshot(_)), ..3) | (_, 0) => declined.batch = true,
                    _ => {}
                }
            }
        }
        let left = operation.route.map_or(1, Route::commands) - done;
        self.waiting += left;
        self.scanned = if self.has_waiting() { 0 } else { self.slots.len() };
        // The limit decays, so that a connection of single commands plans over few of them.
        let kept = if left > 0 { 0 } else { self.limit - self.limit / FIRST_LIMIT };
        self.limit = (2 * done).max(kept).max(FIRST_LIMIT);
        if is_unknown && self.mode == PipelineMode::Ordered {
            self.refuse_waiting(&BEHIND_UNKNOWN);
            self.has_unknown_outcome = true;
        } else if let Some(reason) = self.stopped.clone() {
            self.refuse_waiting(&reason);
        }
    }

    /// Refuses the commands that have not started, and those that an operation returns unexecuted.
    pub fn stop(&mut self, reason: Failure) {
        self.refuse_waiting(&reason);
        self.stopped = Some(reason);
    }

    fn refuse_waiting(&mut self, reason: &Failure) {
        for slot in self.slots.iter_mut().filter(|slot| slot.is_waiting()) {
            slot.work = Work::Done(Err(reason.clone().into()));
        }
        self.waiting = 0;
    }

    /// Removes the oldest command if it has ended.
    #[inline(always)]
    pub fn pop(&mut self) -> Option<(Outcome, T)> {
        self.slots.front().filter(|slot| matches!(slot.work, Work::Done(_)))?;
        let slot = self.slots.pop_front()?;
        self.answered += 1;
        self.scanned = self.scanned.saturating_sub(1);
        if let Work::Done(outcome) = slot.work { Some((outcome, slot.tag)) } else { None }
    }
}
