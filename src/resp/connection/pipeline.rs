//! Pipelining: runs the commands of one connection concurrently, and replies in order.
//!
//! A command starts immediately unless the client could observe the reordering. A single-key
//! command waits for earlier commands on its key. A task (a multi-key command, `SCAN`, …) waits for
//! all earlier commands, and all later commands wait for it. The command that must wait is
//! deferred, and no further command is accepted until it starts.
//!
//! Concurrent reads of one key could overtake each other, so a read also waits for an earlier read,
//! but without holding up later commands. All waiting reads of a key then share one operation.
//!
//! Commands are not spawned: the connection polls their futures. It polls only the oldest, unless a
//! deferred command or a queued read depends on a later one.

mod reads;

use super::{
    WINDOW,
    account::Ticket,
    data::Executor,
    dispatch::Action,
    execute::{self, Shape},
    frame::{Frame, Protocol},
};
use futures::future::LocalBoxFuture;
use simpledynamo_actors::messages::{Completed, Verdict};
use simpledynamo_data::{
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

/// The limit on the value bytes that one connection has in flight, so that a pipeline of
/// maximum-size values does not hold [`WINDOW`] of them.
const VALUE_BYTES: usize = 8 * 1024 * 1024;

/// One command in flight.
struct Slot {
    state: State,
    protocol: Protocol,
    silent: bool,
    /// `None` if the command is not counted in the statistics, or has been counted already.
    ticket: Option<Ticket>,
}

enum State {
    Done(Frame),
    Single {
        end: oneshot::Receiver<Completed>,
        command: Command,
        of: OfKey,
    },
    /// A read that waits for an earlier read of its key.
    Queued {
        command: Command,
        of: OfKey,
    },
    /// A single-key command that waits for a transaction, has become one, or is a batched read.
    Later {
        work: LocalBoxFuture<'static, Frame>,
        of: OfKey,
        /// When the command entered this state, and how long it had taken until then.
        since: (Instant, Duration),
    },
    Task(LocalBoxFuture<'static, Frame>, Instant),
    Wait(LocalBoxFuture<'static, Frame>, Instant),
}

/// The bookkeeping of a single-key command.
#[derive(Clone)]
struct OfKey {
    key: Key,
    shape: Shape,
    read: bool,
    was_queued: bool,
    size: usize,
}

/// The commands in flight on one key: reads, or one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// The running reads share one operation. The queued reads wait for it.
    Reads {
        running: usize,
        queued: usize,
    },
    Write,
}

/// A command that has not started yet.
struct Held {
    action: Action,
    protocol: Protocol,
    silent: bool,
    ticket: Option<Ticket>,
}

pub(super) struct Pipeline {
    hands: Executor,
    slots: VecDeque<Slot>,
    keys: BTreeMap<Key, Use>,
    /// The value bytes in flight.
    bytes: usize,
    /// The number of unfinished reads that were queued behind another read.
    queued: usize,
    /// Whether a task is running. No other command may start then, except an immediate reply.
    alone: bool,
    held: Option<Held>,
}

impl Pipeline {
    pub(super) fn new(hands: Executor) -> Pipeline {
        Pipeline {
            hands,
            slots: VecDeque::new(),
            keys: BTreeMap::new(),
            bytes: 0,
            queued: 0,
            alone: false,
            held: None,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.held.is_none() && self.slots.len() < WINDOW && self.bytes < VALUE_BYTES
    }

    /// Returns the number of unanswered commands.
    pub(super) fn len(&self) -> usize {
        self.slots.len() + usize::from(self.held.is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.held.is_none()
    }

    /// Whether a blocking command is the only command in flight.
    pub(super) fn only_waits(&self) -> bool {
        self.held.is_none()
            && self.slots.len() == 1
            && matches!(self.slots.front(), Some(Slot { state: State::Wait(..), .. }))
    }

    /// Starts a command, or defers it. Requires [`Pipeline::has_capacity`].
    pub(super) fn push(
        &mut self,
        action: Action,
        protocol: Protocol,
        silent: bool,
        ticket: Option<Ticket>,
    ) {
        let held = Held { action, protocol, silent, ticket };
        if self.must_wait(&held.action) {
            self.held = Some(held);
        } else {
            self.start(held);
        }
    }

    fn must_wait(&self, action: &Action) -> bool {
        match action {
            Action::Reply(_) | Action::Close(_) | Action::Hang => false,
            Action::Single { key, command, .. } => {
                self.alone
                    || match self.keys.get(key) {
                        None => false,
                        Some(Use::Reads { .. }) => !command.is_read(),
                        Some(Use::Write) => true,
                    }
            }
            Action::Task(_) | Action::Wait(_) => self.alone || !self.keys.is_empty(),
        }
    }

    fn start(&mut self, held: Held) {
        let Held { action, protocol, silent, ticket } = held;
        let state = match action {
            Action::Reply(frame) | Action::Close(frame) => State::Done(frame),
            Action::Hang => return,
            Action::Single { key, command, shape } => self.start_single(key, command, shape),
            Action::Task(work) => {
                self.alone = true;
                State::Task(work, Instant::now())
            }
            Action::Wait(work) => {
                self.alone = true;
                self.hands.asking.mark.waited.set(Duration::ZERO);
                State::Wait(work, Instant::now())
            }
        };
        self.slots.push_back(Slot { state, protocol, silent, ticket });
    }

    fn start_single(&mut self, key: Key, command: Command, shape: Shape) -> State {
        let (read, size) = (command.is_read(), command.size());
        self.bytes += size;
        let of = OfKey { key, shape, read, was_queued: false, size };
        match self.keys.entry(of.key.clone()) {
            Entry::Vacant(free) => {
                free.insert(if read { Use::Reads { running: 1, queued: 0 } } else { Use::Write });
                let end = self.hands.asking.start(of.key.clone(), command.clone());
                State::Single { end, command, of }
            }
            // `must_wait` lets only a read behind other reads get here.
            Entry::Occupied(mut used) => {
                if let Use::Reads { queued, .. } = used.get_mut() {
                    *queued += 1;
                }
                self.queued += 1;
                State::Queued { command, of: OfKey { was_queued: true, ..of } }
            }
        }
    }

    /// Starts the queued reads of a key.
    fn start_queued(&mut self, key: &Key) {
        let (mut slots, mut commands) = (Vec::new(), Vec::new());
        for slot in &mut self.slots {
            if let State::Queued { command, of } = &slot.state
                && of.key == *key
            {
                commands.push((command.clone(), of.shape));
                slots.push((of.clone(), slot));
            }
        }
        let since = (Instant::now(), Duration::ZERO);
        for ((of, slot), work) in slots.into_iter().zip(reads::batch(&self.hands, key, commands)) {
            slot.state = State::Later { work, of, since };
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
        let mut room = true;
        while room && let Some(frame) = self.poll_slot(0, cx) {
            changed = Poll::Ready(());
            if let Frame::Error(text) = &frame {
                self.hands.shared.account.error(text);
            }
            if let Some(Slot { protocol, silent: false, .. }) = self.slots.pop_front() {
                room = reply(frame, protocol);
            }
        }
        if self.held.is_some() || self.queued > 0 {
            for at in 0..self.slots.len() {
                if let Some(frame) = self.poll_slot(at, cx)
                    && let Some(slot) = self.slots.get_mut(at)
                {
                    slot.state = State::Done(frame);
                }
            }
            if let Some(held) = self.held.take() {
                if self.must_wait(&held.action) {
                    self.held = Some(held);
                } else {
                    self.start(held);
                    changed = Poll::Ready(());
                }
            }
        }
        changed
    }

    /// Polls a slot. If its command has finished, releases its key and returns its reply.
    fn poll_slot(&mut self, at: usize, cx: &mut Context<'_>) -> Option<Frame> {
        let slot = self.slots.get_mut(at)?;
        let (frame, took) = match &mut slot.state {
            State::Done(frame) => return Some(std::mem::replace(frame, Frame::Nil)),
            State::Queued { .. } => return None,
            State::Task(work, since) => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                self.alone = false;
                (frame, since.elapsed())
            }
            State::Wait(work, since) => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                self.alone = false;
                (frame, since.elapsed().saturating_sub(self.hands.asking.mark.waited.get()))
            }
            State::Single { end, command, of } => {
                let Poll::Ready(end) = Pin::new(end).poll(cx) else { return None };
                let end = end.ok();
                let took = end.as_ref().map_or(Duration::ZERO, |end| end.took);
                self.hands.asking.ended(end.as_ref());
                if let Some(Completed { verdict: Verdict::Reply(Reply::Word(word)), .. }) = end {
                    let (of, command) = (of.clone(), command.clone());
                    let work = self.hands.clone().after(of.key.clone(), command, *word, of.shape);
                    let since = (Instant::now(), took);
                    slot.state = State::Later { work: Box::pin(work), of, since };
                    return self.poll_slot(at, cx);
                }
                let (of, shape) = (of.clone(), of.shape);
                let frame = execute::ended(end, shape, of.read);
                self.hands.shared.account.looked_up(command, &frame);
                self.free(&of);
                (frame, took)
            }
            State::Later { work, of, since: (since, before) } => {
                let Poll::Ready(frame) = work.as_mut().poll(cx) else { return None };
                let (of, took) = (of.clone(), *before + since.elapsed());
                self.free(&of);
                (frame, took)
            }
        };
        if let Some(ticket) = self.slots.get_mut(at).and_then(|slot| slot.ticket.take()) {
            self.hands.shared.ended(ticket, took, &frame);
        }
        Some(frame)
    }

    /// Releases the key of a finished command, and starts the reads queued behind it.
    fn free(&mut self, of: &OfKey) {
        let OfKey { key, read, was_queued, size, .. } = of;
        self.bytes -= *size;
        self.queued -= usize::from(*was_queued);
        if !*read {
            self.hands.shared.written(key);
        }
        match self.keys.get_mut(key) {
            Some(Use::Reads { running, .. }) if *running > 1 => *running -= 1,
            Some(Use::Reads { running, queued }) if *queued > 0 => {
                *running = std::mem::take(queued);
                self.start_queued(key);
            }
            _ => {
                self.keys.remove(key);
            }
        }
    }
}
