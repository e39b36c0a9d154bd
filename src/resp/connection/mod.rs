//! Client connections: the event loop of one connection, from accept to close.
//!
//! Each iteration, or turn, starts the buffered commands as far as their replies have space, and
//! writes all finished replies at once. It then waits for a reply or for socket readiness. A
//! connection is not read while its pipeline or its output is full, so TCP applies backpressure.
//!
//! No command starts behind a blocking command. The socket is still read meanwhile to detect a
//! close, because a closed connection must not be given an element.
//!
//! Every wait is cancel-safe, so a stopping node can interrupt any of them.

use super::{
    STOP_GRACE, Shared,
    account::Ticket,
    control::Unblocking,
    data::Executor,
    dispatch::{self, Action, Spec},
    execute::Asking,
    frame::Frame,
    output::Output,
    parser::{Bounds, Lost, Parser, Request},
    pipeline::Pipeline,
    session::Session,
    socket::Socket,
    transactions,
    waiting::Blocked,
};
use bytes::BytesMut;
use simpledynamo_actors::settings::KEY_BYTES_MAX;
use simpledynamo_data::{may_amplify, operation::Command, value::database::Database};
use std::{future::poll_fn, io, rc::Rc, time::Duration};
use tokio::time::Instant;

/// The size of the read buffer. All connections share it, so an idle connection holds no buffer.
pub(super) const READ_BYTES: usize = 64 * 1024;
/// How many maximum-size values one command may carry. This limits the memory of a large `MSET`.
const VALUES_PER_COMMAND: usize = 16;
/// The limit on the partially received commands of all connections, in maximum-size commands. Above
/// it, a client that extends a large command is disconnected.
const UNFINISHED_COMMANDS: usize = 16;
/// How many commands a connection starts before it yields to other connections.
const COMMANDS_PER_TURN: usize = 1024;
/// A command that computes for longer than this makes its connection yield.
const SLOW_COMMAND: Duration = Duration::from_millis(1);
/// How long, and for how many bytes, a closing connection is drained. Closing with unread input
/// makes the kernel send a reset, and the client would never see the final error.
const LINGER: (Duration, usize) = (Duration::from_millis(500), 1024 * 1024);

pub(super) struct Client {
    shared: Rc<Shared>,
    socket: Socket,
    session: Session,
    parser: Parser,
    bounds: Bounds,
    input: BytesMut,
    /// This connection's share of `Shared::unfinished`, in bytes.
    unfinished: usize,
    pipeline: Pipeline,
    output: Output,
    /// A command that `CLIENT PAUSE` holds back. It counts as a blocked client.
    postponed: Option<(Request, Blocked)>,
    /// Whether the last command of the pipeline is a blocking command.
    blocking: bool,
    /// Whether the pipeline must be empty before the next command: its last command blocks, or may
    /// have a reply of the largest size.
    draining: bool,
    /// Whether reading ahead has found the end of the input.
    input_closed: bool,
    starved: bool,
    /// Whether the connection accepts no more commands.
    ending: bool,
    hung_up: bool,
    /// Commands started since the connection last yielded.
    taken: usize,
    /// Whether input has arrived since `Activity::last_input` was updated.
    hears: bool,
    /// The start time of the next command.
    now: Instant,
}

impl Client {
    pub(super) fn new(shared: Rc<Shared>, socket: Socket, session: Session) -> Client {
        let limits = &shared.settings.limits;
        let bounds = Bounds {
            argument_bytes: limits.value_bytes.max(KEY_BYTES_MAX),
            command_bytes: VALUES_PER_COMMAND * (limits.value_bytes + limits.key_bytes),
        };
        let asking = Asking { node: shared.node.clone(), mark: Rc::clone(&session.mark) };
        Client {
            pipeline: Pipeline::new(Executor {
                shared: Rc::clone(&shared),
                asking,
                database: Database::ZERO,
            }),
            parser: Parser::new(bounds),
            bounds,
            unfinished: 0,
            output: Output::new(Rc::clone(&shared.output_room)),
            shared,
            socket,
            session,
            input: BytesMut::new(),
            postponed: None,
            blocking: false,
            draining: false,
            input_closed: false,
            starved: true,
            ending: false,
            hung_up: false,
            taken: 0,
            hears: false,
            now: Instant::now(),
        }
    }

    /// Serves the client until one side ends the connection or the node stops. Then finishes the
    /// commands in flight.
    pub(super) async fn run(mut self) {
        let inbox = Rc::clone(&self.session.inbox);
        let stopped = tokio::select! {
            biased;
            stops = inbox.ended() => {
                self.hung_up &= stops;
                stops
            }
            () = self.serve() => false,
        };
        if stopped {
            self.ending = true;
            self.session.unblocker.interrupt(Unblocking::Closed);
            if tokio::time::timeout(STOP_GRACE, self.turns()).await.is_err() {
                let peer = self.session.ends.peer;
                self.shared.lines.closed.warn(|| {
                    format!("client {peer} closed with commands in flight: the node is stopping")
                });
            }
        }
        self.shared.clients.borrow_mut().remove(&self.session.id);
        self.shared.channels.leave(self.session.id, &self.session.inbox);
        self.shared.monitors.leave(self.session.id);
        self.shared.node.metrics.clients_closed.increment();
        self.count_unfinished(0);
        if self.hung_up {
            self.linger().await;
        }
    }

    async fn serve(&mut self) {
        if let Some(acceptor) = self.shared.settings.tls.clone()
            && let Err(error) = self.socket.encrypt(&acceptor).await
        {
            return log::debug!("client {}: {error}", self.session.ends.peer);
        }
        self.turns().await;
    }

    async fn turns(&mut self) {
        loop {
            match self.turn().await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    log::debug!("client {}: {error}", self.session.ends.peer);
                    self.ending = true;
                    self.hung_up = false;
                    return;
                }
            }
        }
    }

    /// Runs one turn. Returns false when the connection is closing and every reply has been sent.
    async fn turn(&mut self) -> io::Result<bool> {
        if self.shared.loading.get() && !self.input.is_empty() {
            self.shared.ask_phase().await;
        }
        if self.draining && self.pipeline.is_empty() {
            (self.draining, self.blocking) = (false, false);
            self.ending |= self.session.unblocker.abandoned.get();
            self.session.unblocker.reset();
        }
        self.take_commands();
        self.output.flush(&mut self.socket, &self.shared.node.metrics)?;
        self.socket.flush()?;
        self.note_activity();
        if let overdraft @ 1.. = self.output.take_overdraft() {
            self.evict_others(overdraft);
        }
        let is_done = self.pipeline.is_empty();
        if self.ending && is_done && self.output.is_empty() && !self.socket.has_unsent() {
            return Ok(false);
        }
        if self.taken >= COMMANDS_PER_TURN {
            self.taken = 0;
            tokio::task::yield_now().await;
            return Ok(true);
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        let is_idle = self.pipeline.is_empty() && self.output.is_empty();
        if !self.starved && !self.ending && is_idle && self.postponed.is_none() {
            // The buffered commands were waiting for output space, and the output has just been
            // flushed, so there is nothing to wait for.
            return Ok(true);
        }
        let reads_ahead = (self.blocking || self.postponed.is_some()) && self.may_read_ahead();
        let (inbox, protocol) = (Rc::clone(&self.session.inbox), self.session.protocol);
        let Client { shared, socket, pipeline, output, .. } = self;
        let socket = &*socket;
        let hears = output.takes_messages();
        // A blocked command proceeds even if its output is full: other waiters queue behind it.
        let work = !pipeline.is_empty() && (output.has_room(0) || pipeline.only_waits());
        let unsent = !output.is_empty() || socket.has_unsent();
        let crowded = output.waits_for_others(pipeline.len());
        let postponed = self.postponed.is_some();
        tokio::select! {
            biased;
            // First, so that a close is seen before a blocked command makes an attempt.
            ready = socket.readable(), if reads_ahead => {
                ready?;
                self.read()?;
            }
            () = poll_fn(|cx| pipeline.progress(cx, |frame, protocol| {
                output.push(&frame, protocol);
                output.has_room(0)
            })), if work => {}
            () = shared.output_room.freed(), if crowded => {}
            () = shared.pause.changed(), if postponed => {}
            () = inbox.has_message(), if hears => {
                while output.takes_messages() && let Some(message) = inbox.pop() {
                    output.push_message(message, protocol);
                }
                // A subscriber that keeps up with a long backlog must not monopolize the thread.
                self.taken += COMMANDS_PER_TURN / 16;
            }
            ready = socket.writable(), if unsent => ready?,
            ready = socket.readable(), if self.starved && !self.ending => {
                ready?;
                self.read()?;
            }
        }
        Ok(true)
    }

    /// Whether input may be read while a command waits. If not, a blocking command is interrupted.
    fn may_read_ahead(&mut self) -> bool {
        if self.input_closed || self.ending {
            self.session.unblocker.interrupt(Unblocking::Closed);
            return false;
        }
        if !self.blocking {
            // A pause must hold a bulk writer back, not fill the buffer for unfinished commands.
            return self.input.len() < READ_BYTES;
        }
        let has_room = self.input.len() < self.bounds.command_bytes && !self.is_over_shared_limit();
        if !has_room {
            self.session.unblocker.interrupt(Unblocking::Overrun);
        }
        has_room
    }

    /// Disconnects the other clients with the most unread replies, until `bytes` are freed.
    fn evict_others(&self, mut bytes: usize) {
        let clients = self.shared.clients.borrow();
        let others = clients.values().filter(|other| other.id != self.session.id);
        let mut others: Vec<_> = others.filter(|other| other.activity.unsent.get().0 > 0).collect();
        others.sort_by_key(|other| other.activity.unsent.get());
        while bytes > 0
            && let Some(other) = others.pop()
        {
            bytes = bytes.saturating_sub(other.activity.unsent.take().0);
            let peer = other.ends.peer;
            self.shared
                .lines
                .closed
                .warn(|| format!("client {peer} closed: too many unread replies"));
            other.inbox.end();
        }
    }

    fn read(&mut self) -> io::Result<()> {
        let mut buffer = self.shared.read_buffer.borrow_mut();
        match self.socket.read(&mut buffer) {
            // The commands behind a blocking command still run if it does not have to block.
            Ok(0) if self.blocking => self.input_closed = true,
            Ok(0) => self.ending = true,
            Ok(count) => {
                self.starved = false;
                self.hears = true;
                self.input.extend_from_slice(buffer.get(..count).unwrap_or_default());
                self.shared.node.metrics.client_bytes_in.add(count);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Updates the buffer sizes that `CLIENT LIST` shows.
    fn note_activity(&self) {
        let activity = &self.session.activity;
        activity.unread.set(self.input.len());
        activity.unsent.set((self.output.unsent(), self.output.pieces()));
    }

    fn take_commands(&mut self) {
        if !self.input.is_empty() {
            self.now = Instant::now();
            if std::mem::take(&mut self.hears) {
                self.session.activity.heard.set(self.now);
            }
        }
        if let Some((request, _)) = self.postponed.take()
            && !self.ending
        {
            self.take(request);
        }
        while !self.ending
            && !self.draining
            && self.taken < COMMANDS_PER_TURN
            && self.postponed.is_none()
            && !self.session.activity.selecting.get()
            && self.pipeline.has_room()
            && self.output.has_room(self.pipeline.len())
        {
            match self.parser.next(&mut self.input, !self.session.authenticated) {
                Ok(None) => {
                    self.starved = true;
                    self.ending = self.input_closed;
                    self.bound_unfinished();
                    return;
                }
                Ok(Some(request)) => self.take(request),
                Err(Lost(text)) => self.close(text),
            }
        }
    }

    fn take(&mut self, request: Request) {
        if self.shared.pause.is_on() && self.shared.pause.holds(&self.session, &request) {
            self.postponed = Some((request, Blocked::new(&self.shared)));
            self.ending = self.input_closed;
            self.bound_unfinished();
            return;
        }
        self.taken += 1;
        self.session.replies.begin();
        let (action, begun) = match &request {
            Request::Command(args) => dispatch::dispatch(&self.shared, &mut self.session, args),
            Request::TooLarge { name, error } => {
                transactions::refused_as_too_large(&self.session, name);
                (Action::Reply(Frame::error(error.clone())), None)
            }
        };
        if matches!(action, Action::Close(_) | Action::Hang) {
            self.hang_up();
        }
        match (&action, begun, &request) {
            (Action::Wait(_), ..) => (self.blocking, self.draining) = (true, true),
            (
                Action::Single { command: Command::Call(_), .. },
                Some(spec),
                Request::Command(args),
            ) => {
                self.draining = may_amplify(spec.name, args);
            }
            _ => {}
        }
        let silent = self.session.replies.end();
        let ticket = begun.and_then(|spec| self.ticket(spec, request, &action));
        self.pipeline.push(action, self.session.protocol, silent, ticket);
    }

    /// Returns the record for the command's statistics, or records them now if it has already
    /// finished.
    fn ticket(&mut self, spec: &'static Spec, request: Request, action: &Action) -> Option<Ticket> {
        let args = match request {
            Request::Command(args) if self.shared.slow_log.is_on() => Some(args),
            _ => None,
        };
        let lasts = matches!(action, Action::Wait(_));
        let ticket = Ticket::new(spec, self.session.id, args, lasts);
        if let Action::Reply(reply) | Action::Close(reply) = action {
            let now = Instant::now();
            let took = now - std::mem::replace(&mut self.now, now);
            if took > SLOW_COMMAND {
                self.taken = COMMANDS_PER_TURN;
            }
            self.shared.ended(ticket, took, reply);
            return None;
        }
        Some(ticket)
    }

    /// Closes this connection if it holds a large partial command and the node's total is over its
    /// limit.
    fn bound_unfinished(&mut self) {
        if self.is_over_shared_limit() {
            self.close(
                "BUSY not applied: too many large commands are in progress, try again".into(),
            );
        }
    }

    fn is_over_shared_limit(&mut self) -> bool {
        let postponed = self.postponed.as_ref().map_or(0, |(request, _)| request.size());
        let held = self.input.len() + self.parser.kept() + postponed;
        let total = self.count_unfinished(held);
        let limits = &self.shared.settings.limits;
        let ordinary = limits.value_bytes.max(limits.key_bytes);
        held > ordinary && total > UNFINISHED_COMMANDS * self.bounds.command_bytes
    }

    fn count_unfinished(&mut self, held: usize) -> usize {
        let total = self.shared.unfinished.get() - self.unfinished + held;
        self.shared.unfinished.set(total);
        self.unfinished = held;
        total
    }

    /// Sends an error after all earlier replies, and closes the connection.
    fn close(&mut self, why: String) {
        let peer = self.session.ends.peer;
        self.shared.lines.closed.info(|| format!("client {peer} closed: {why}"));
        self.session.replies.begin();
        let silent = self.session.replies.end();
        let reply = Action::Reply(Frame::error(why));
        self.pipeline.push(reply, self.session.protocol, silent, None);
        self.hang_up();
    }

    fn hang_up(&mut self) {
        self.ending = true;
        self.hung_up = true;
        self.postponed = None;
    }

    /// Shuts down the sending side, and discards what the client still sends.
    async fn linger(self) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (time, most) = LINGER;
        let mut stream = self.socket.end();
        let read = async {
            let _ = stream.shutdown().await;
            let mut input = BytesMut::with_capacity(READ_BYTES);
            let mut left = most;
            while let Ok(count @ 1..) = stream.read_buf(&mut input).await {
                left = left.saturating_sub(count);
                if left == 0 {
                    return;
                }
                input.clear();
            }
        };
        // Best effort: the connection is dropped in any case.
        let _ = tokio::time::timeout(time, read).await;
    }
}
