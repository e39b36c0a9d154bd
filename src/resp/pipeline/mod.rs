//! Many commands of one connection in flight, replies in order.
//!
//! A command starts at once unless that could change what the client sees: not while an earlier one
//! on its key is in flight, and work of its own (multi-key commands, SCAN, …) not
//! before everything earlier has ended, nor anything after it before it has. A command that must not
//! start yet is held, and with it all that follows: so there is one at most.
//!
//! Reads of one key are the exception: concurrent reads could overtake each other, so a read also
//! waits for the earlier one, but it holds nothing back. All reads that have waited then share one
//! operation ([`reads`]).
//!
//! No task is spawned for a command: its end is a oneshot channel, polled by the connection. Only the
//! front of the queue is polled, as nothing behind it can be told to the client before, unless a
//! command waits for one further back.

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

/// Bytes of values of one connection on their way to the node, from which no further command starts:
/// a pipeline of the largest values must not cost [`WINDOW`] of them.
const VALUE_BYTES: usize = 8 * 1024 * 1024;

/// One command between its start and its reply.
struct Slot {
    state: State,
    protocol: Protocol,
    silent: bool,
    /// None where nobody keeps account of it any more.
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
    /// One key's command that has to wait for a transaction, became one, or was queued.
    Later {
        work: LocalBoxFuture<'static, Frame>,
        of: OfKey,
        /// When that turned out, and how long it had taken until then.
        since: (Instant, Duration),
    },
    Task(LocalBoxFuture<'static, Frame>, Instant),
    /// It may last for ever.
    Wait(LocalBoxFuture<'static, Frame>, Instant),
}

/// One key's command in flight.
#[derive(Clone)]
struct OfKey {
    key: Key,
    shape: Shape,
    read: bool,
    was_queued: bool,
    size: usize,
}

/// What is in flight on a key: reads, or one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// The running reads share one operation; the queued ones wait for its end.
    Reads {
        running: usize,
        queued: usize,
    },
    Write,
}

/// A command that must not start yet.
struct Held {
    action: Action,
    protocol: Protocol,
    silent: bool,
    ticket: Option<Ticket>,
}

/// The commands of one connection in flight.
pub(super) struct Pipeline {
    hands: Executor,
    slots: VecDeque<Slot>,
    keys: BTreeMap<Key, Use>,
    /// Bytes of values on their way to the node.
    bytes: usize,
    /// Reads that were queued and have not ended.
    queued: usize,
    /// Whether work of its own runs; it is then the last slot.
    alone: bool,
    held: Option<Held>,
}

impl Pipeline {
    /// Nothing in flight.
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

    /// Whether a further command may come.
    pub(super) fn has_room(&self) -> bool {
        self.held.is_none() && self.slots.len() < WINDOW && self.bytes < VALUE_BYTES
    }

    /// Commands that have no reply yet.
    pub(super) fn len(&self) -> usize {
        self.slots.len() + usize::from(self.held.is_some())
    }

    /// Whether nothing is in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.held.is_none()
    }

    /// Whether nothing is in flight but a command that waits until there is something.
    pub(super) fn only_waits(&self) -> bool {
        self.held.is_none()
            && self.slots.len() == 1
            && matches!(self.slots.front(), Some(Slot { state: State::Wait(..), .. }))
    }

    /// Takes a command on: starts it, or holds it back. Only while there is room.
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
            // Only a read behind reads is not held.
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

    /// Gives the next replies to `reply`, in order, while it says that there is room. Ready once
    /// anything has changed; `reply` gets each frame with the protocol of its command.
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

    /// The reply of a slot that has ended; its key is free from then on.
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

    /// A command on this key has ended.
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
