//! Client time-outs: tells a client that has given up on a reply from one that never wanted it.
//!
//! Both close their connection. The first has *left*, and will probably send its commands again, so
//! they must not start. The second, such as `nc`, closes right after its last command. A client has
//! therefore left only if its connection was seen open, without any new input or reply, for two
//! checks in a row. A stalled node makes no such observation, and so never drops a command by
//! mistake.

use super::{
    Client,
    parser::Request,
    socket::ClientTransport,
    state::{Close, State},
};
use crate::state::session::{Presence, Replies};
use simpledynamo_data::common::args;
use std::{io, pin::Pin, time::Duration};
use tokio::time::{Instant, Sleep, sleep};

/// Two intervals make the shortest wait. Even three are below the shortest common time-out of 1 s.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const QUIET_CHECKS: u32 = 2;
/// The most input that is buffered to find its end.
const READ_AHEAD_BYTES: usize = 1 << 20;

/// The wait of a client for its next reply.
pub(super) struct ReplyWait {
    /// It is reset only after it has fired, so a quick command costs no timer operation.
    pub(super) timer: Pin<Box<Sleep>>,
    /// Whether the last command has no reply.
    pub(super) is_silent: bool,
    /// The number of answered commands at the last check.
    answered: Option<u64>,
    /// The number of received bytes at the last check.
    received: u64,
    quiet_checks: u32,
}

impl ReplyWait {
    pub(super) fn new() -> ReplyWait {
        let timer = Box::pin(sleep(Duration::ZERO));
        ReplyWait { timer, is_silent: false, answered: None, received: 0, quiet_checks: 0 }
    }
}

fn is_client_reply(request: &Request) -> bool {
    let Request::Command(words) = request else { return false };
    matches!(&words[..], [name, verb, _] if args::is(name, "client") && args::is(verb, "reply"))
}

impl<S: ClientTransport> Client<S> {
    /// Whether the client may be waiting for this node. A blocked command notices a close itself.
    pub(super) fn owes_reply(&self) -> bool {
        (self.commands.pipeline.has_unfinished() || self.awaits_catalog())
            && self.wants_replies()
            && self.output.is_empty()
            && self.state == State::Open
            && !self.is_only_blocked()
    }

    fn wants_replies(&self) -> bool {
        let next = self.parked.as_ref().filter(|_| !self.is_paused()).map(|it| &it.request);
        self.session.replies == Replies::On
            && !self.reply_wait.is_silent
            && !next.is_some_and(is_client_reply)
    }

    /// Whether the client has waited for a reply since it sent its last byte.
    pub(super) fn has_waited(&self) -> bool {
        self.reply_wait.quiet_checks >= QUIET_CHECKS
            && self.reply_wait.received == self.positions.received
    }

    /// Handles the timer. Input is read only once the replies have stalled, so that TCP still slows
    /// down a bulk writer.
    pub(super) fn check_reply_wait(&mut self) -> io::Result<()> {
        self.reply_wait.timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        let unanswered = self.commands.pipeline.len() as u64;
        let answered = Some(self.session.tracking.started.get().saturating_sub(unanswered));
        let is_quiet = answered == self.reply_wait.answered
            && self.read_ahead()?
            && self.state == State::Open
            && self.reply_wait.received == self.positions.received;
        let wait = &mut self.reply_wait;
        wait.quiet_checks = if is_quiet { wait.quiet_checks + 1 } else { 0 };
        wait.answered = answered;
        wait.received = self.positions.received;
        Ok(())
    }

    /// Reads until the socket is empty. Returns false if the input buffer is full first.
    pub(super) fn read_ahead(&mut self) -> io::Result<bool> {
        self.read_while(|client| client.input.len() < READ_AHEAD_BYTES)
    }

    /// Handles the end or the failure of the connection. If the client has left, its commands that
    /// have not started are dropped.
    pub(super) fn note_disconnect(&mut self) {
        self.session.activity.presence.update(|it| it.max(Presence::Disconnected));
        if !(self.has_waited() && self.wants_replies()) {
            return;
        }
        self.session.activity.presence.set(Presence::Left);
        self.input.clear();
        self.hang_up();
        self.state = State::Closing(Close::Immediate);
    }
}
