//! The events that end a connection's wait between two turns, and their handling.
//!
//! `select!` would build and visit all of its branches in each turn, although most turns wait for
//! only two of them.

use super::{COMMANDS_PER_TURN, Client, pipeline, socket::ClientTransport};
use simpledynamo_protocol::outcome::Outcome;
use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};
use tokio::{task::coop, time::Instant};

#[derive(Clone, Copy)]
pub(super) enum Event {
    /// The next turn can go on.
    Progress,
    /// Input has arrived, and may end an idle time that began then.
    Readable(Option<Instant>),
    /// Input has arrived from a client that may have left.
    ReadableAfterWait,
    /// A patient library's command has failed. The library sends its pipeline again if the
    /// connection closes, but would pass an error on to its worker.
    GivenUp,
    Messages,
    ReplyTimer,
    /// Memory for replies or for a large command is free, which is no progress of the client.
    Memory,
    SlowLargeCommand,
}

/// Returns the output of a future that is present and ready.
#[inline(always)]
fn poll_if_present<F: Future>(
    future: &mut Pin<&mut Option<F>>,
    cx: &mut Context<'_>,
) -> Option<F::Output> {
    match future.as_mut().as_pin_mut()?.poll(cx) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

impl<S: ClientTransport> Client<S> {
    pub(super) async fn next_event(&mut self) -> io::Result<Event> {
        let is_paused = self.is_paused();
        let is_closing = self.state.is_closing();
        let is_deferred = self.awaits_catalog();
        let reads_ahead = (self.blocking || is_paused) && self.may_read_ahead();
        let has_large_input = (self.parser.wanted_bytes().is_some()
            || (self.large_input.holds_memory() && self.needs_input))
            && !is_closing;
        let is_only_blocked = self.is_only_blocked();
        let owes_reply = self.owes_reply();
        let may_leave = owes_reply && self.has_waited();
        let idle_since = self.idle_since();
        let Client { shared, socket, commands, output, session, gate, parser, large_input, .. } =
            self;
        let withholds = gate.withholds_messages(shared, session);
        let awaits_catalog = withholds || is_deferred;
        let takes_messages = output.takes_messages() && !withholds && !self.messages_wait;
        // A blocked command proceeds even if its output is full, because it would otherwise hold up
        // the clients that wait behind it for the same key.
        let work = !commands.pipeline.is_empty() && (output.has_capacity(0) || is_only_blocked);
        let unsent = !output.is_empty() || socket.has_unsent();
        let awaits_budget = output.waits_for_budget(commands.pipeline.len());
        let reads = self.needs_input && !is_closing && !(work && commands.awaits_turn());
        // A close must be seen before a blocked command tries to pop.
        let reads_first = reads_ahead || may_leave;

        let mut readable = pin!((reads_first || reads).then(|| socket.readable()));
        let mut writable = pin!(unsent.then(|| socket.writable()));
        let mut budget = pin!(awaits_budget.then(|| shared.output_budget.freed()));
        let mut pause = pin!(is_paused.then(|| shared.pause.changed()));
        let mut catalog = pin!(awaits_catalog.then(|| gate.progressed(shared)));
        let mut message = pin!(takes_messages.then(|| session.inbox.has_message()));
        let mut tracking = pin!(session.tracking.is_on().then(|| session.tracking.changed()));
        let mut timer = pin!((owes_reply && !may_leave).then_some(self.reply_wait.timer.as_mut()));
        let received = self.positions.received;
        let mut memory = pin!(has_large_input.then(|| large_input.admit(shared, parser, received)));

        let mut poll_commands = |cx: &mut Context<'_>| {
            let mut event = Event::Progress;
            let polled = commands.poll(cx, |outcome: Outcome, state| {
                if session.activity.is_patient()
                    && outcome.as_ref().is_err_and(|it| it.is_unavailable() || it.is_unknown())
                {
                    event = Event::GivenUp;
                    return false;
                }
                if let Some((frame, protocol)) = pipeline::reply(shared, session, outcome, state) {
                    output.push(&frame, protocol);
                }
                output.has_capacity(0)
            });
            polled.map(|()| event)
        };
        poll_fn(|cx| {
            // A task without budget yields, as in `select!`. Dropping the result returns the unit.
            drop(ready!(coop::poll_proceed(cx)));
            let event = if reads_first && let Some(ready) = poll_if_present(&mut readable, cx) {
                ready?;
                if reads_ahead { Event::Readable(None) } else { Event::ReadableAfterWait }
            } else if work && let Poll::Ready(event) = poll_commands(cx) {
                event
            } else if poll_if_present(&mut budget, cx).is_some() {
                Event::Memory
            } else if poll_if_present(&mut pause, cx).is_some()
                || poll_if_present(&mut catalog, cx).is_some()
            {
                Event::Progress
            } else if poll_if_present(&mut message, cx).is_some() {
                Event::Messages
            } else if poll_if_present(&mut tracking, cx).is_some()
                || poll_if_present(&mut writable, cx).transpose()?.is_some()
            {
                Event::Progress
            } else if !reads_first && let Some(ready) = poll_if_present(&mut readable, cx) {
                ready?;
                Event::Readable(idle_since)
            } else if poll_if_present(&mut timer, cx).is_some() {
                Event::ReplyTimer
            } else if let Some(is_alive) = poll_if_present(&mut memory, cx) {
                if is_alive { Event::Memory } else { Event::SlowLargeCommand }
            } else {
                return Poll::Pending;
            };
            Poll::Ready(Ok(event))
        })
        .await
    }

    /// Returns whether the connection stays open.
    pub(super) fn handle(&mut self, event: Event) -> io::Result<bool> {
        match event {
            Event::Progress | Event::GivenUp | Event::Memory => {}
            Event::Readable(idle_since) => {
                if let Some(since) = idle_since {
                    self.end_idle_time(since);
                }
                self.read(false)?;
            }
            Event::ReadableAfterWait => _ = self.read_ahead()?,
            Event::Messages => self.take_messages(),
            Event::ReplyTimer => self.check_reply_wait()?,
            Event::SlowLargeCommand => {
                self.close("ERR not applied: a large command arrives too slowly".into());
            }
        }
        if !matches!(event, Event::Memory | Event::SlowLargeCommand) {
            self.session.activity.idle_seconds.set(None);
        }
        Ok(!matches!(event, Event::GivenUp))
    }

    fn take_messages(&mut self) {
        let may_send = !self.gate.withholds_messages(&self.shared, &self.session);
        while may_send
            && self.output.takes_messages()
            && let Some(message) = self.session.inbox.pop()
        {
            self.output.push_message(message, self.session.protocol);
        }
        // A subscriber that keeps up with a long backlog must not monopolize the thread.
        self.commands_this_turn += COMMANDS_PER_TURN / 16;
    }
}
