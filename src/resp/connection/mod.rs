//! Client connections: the event loop of one connection, from accept to close.
//!
//! Each iteration, or turn, starts the buffered commands while there is space for their replies,
//! and sends all finished replies together. It then waits for a reply or for socket readiness. A
//! connection is not read while its pipeline or its output is full, or while it waits for its turn
//! at an overloaded node, so TCP applies backpressure. If its replies stall, it is read a little
//! further, to notice the client's `departure`.
//!
//! Commands after a blocking command wait until it ends. The socket is still read meanwhile to
//! detect a close, because a closed connection must not pop an element.
//!
//! Every wait is cancel-safe, so a stopping node can interrupt any of them.

mod backup;
mod catalog_gate;
mod departure;
mod events;
mod large_input;
mod order;
mod output;
pub(super) mod parser;
mod patience;
mod pipeline;
pub(super) mod socket;
mod state;

use super::{
    commands::{
        catalog::admission::{self, LeaseAdmission},
        pubsub, tracking, transactions,
    },
    dispatch::{self, Dispatched},
    execute::executor_of,
    state::{
        Action, READ_BYTES, Session, Shared, Spec,
        command_stats::CallRecord,
        inbox::Inbox,
        increment,
        session::{Endpoints, Port, Presence},
        unblock::UnblockReason,
        waiters::Blocked,
    },
};
use bytes::BytesMut;
use catalog_gate::CatalogGate;
use output::Output;
use parser::{Parser, ProtocolError, Request, RequestLimits};
use pipeline::ReplyOptions;
use simpledynamo_actors::{
    bridge::net::canonical, execution::Connection, messages::errors::STOPPING,
};
use simpledynamo_data::{frame::Frame, may_amplify, operation::Command};
use simpledynamo_protocol::execution::Body;
use socket::{ClientTransport, Socket};
use state::{Awaited, Close, Parked, State};
use std::{io, net::SocketAddr, os::fd::AsRawFd, rc::Rc, time::Duration};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout},
};

/// How long a stopping node waits for a connection's commands in flight. This is longer than the
/// request deadline.
const STOP_GRACE: Duration = Duration::from_secs(3);
/// The same for a node that is cut off, so that a pop in doubt outlasts a cut of 3 s.
const CUT_OFF_GRACE: Duration = Duration::from_secs(5);
/// The part of that time in which further commands start. The others are refused.
const START_GRACE: Duration = Duration::from_millis(900);
/// How many maximum-size values one command may carry. This limits the memory of a large `MSET`.
const VALUES_PER_COMMAND: usize = 16;
/// The partially received commands of all connections may total this many maximum-size commands.
/// Above that, a client that sends more of a large command is disconnected.
const UNFINISHED_COMMANDS: usize = 16;
/// The limit on the arguments of a connection's unanswered commands, as a multiple of
/// `limits.frame_bytes`. The pipeline's own limit counts the parsed commands, which are far smaller
/// if arguments are empty or keys are repeated.
const PIPELINED_FRAMES_MAX: usize = 16;
/// How many commands a connection starts before it yields to other connections.
const COMMANDS_PER_TURN: usize = 1024;
/// A command that computes for longer than this makes its connection yield.
const SLOW_COMMAND: Duration = Duration::from_millis(1);

struct Client<S> {
    shared: Rc<Shared>,
    socket: S,
    session: Session,
    parser: Parser,
    request_limits: RequestLimits,
    input: BytesMut,
    /// This connection's share of `Shared::unfinished`, in bytes.
    unfinished: usize,
    commands: Connection<ReplyOptions>,
    output: Output,
    state: State,
    parked: Option<Parked>,
    gate: CatalogGate,
    large_input: large_input::LargeInput,
    positions: order::InputPositions,
    reply_wait: departure::ReplyWait,
    current_pipeline: patience::CurrentPipeline,
    /// Whether the last command of the pipeline is a blocking command.
    blocking: bool,
    /// Whether the unfinished commands may include a write.
    has_write: bool,
    /// Whether the next command must wait for an empty pipeline, because the last command blocks,
    /// changes the catalog, or may have a very large reply.
    draining: bool,
    /// Whether the inbox waits for the reply to the last command, which may add messages to it.
    messages_wait: bool,
    needs_input: bool,
    /// Commands started since the connection last yielded.
    commands_this_turn: usize,
    /// Whether input has arrived since `Activity::last_input` was updated.
    has_new_input: bool,
    /// The start time of the next command.
    now: Instant,
}

impl<S: ClientTransport> Client<S> {
    fn new(shared: Rc<Shared>, socket: S, session: Session) -> Client<S> {
        let limits = &shared.settings.limits;
        let request_limits = RequestLimits {
            argument_bytes: shared.large_arguments.threshold,
            value_bytes: limits.value_bytes,
            command_bytes: VALUES_PER_COMMAND * (limits.inline_bytes() + limits.key_bytes),
        };
        Client {
            commands: Connection::new(executor_of(&shared, &session.tracker)),
            parser: Parser::new(request_limits),
            request_limits,
            unfinished: 0,
            gate: CatalogGate::new(&shared, &session),
            output: Output::new(Rc::clone(&shared.output_budget)),
            shared,
            socket,
            session,
            input: BytesMut::new(),
            state: State::Open,
            parked: None,
            large_input: Default::default(),
            positions: Default::default(),
            reply_wait: departure::ReplyWait::new(),
            current_pipeline: Default::default(),
            blocking: false,
            has_write: false,
            draining: false,
            messages_wait: false,
            needs_input: true,
            commands_this_turn: 0,
            has_new_input: false,
            now: Instant::now(),
        }
    }

    /// Serves the client until one side ends the connection or the node stops. Then finishes the
    /// commands in flight.
    async fn run(mut self) {
        let inbox = Rc::clone(&self.session.inbox);
        let stopped = tokio::select! {
            biased;
            is_graceful = inbox.closed() => {
                if !is_graceful {
                    self.state = State::Closing(Close::Immediate);
                }
                is_graceful
            }
            () = self.serve() => false,
        };
        if stopped {
            self.state.close();
            self.session.activity.is_stopping.set(true);
            self.session.unblocker.interrupt(UnblockReason::Closed);
            let grace = if self.shared.topology.is_cut_off() { CUT_OFF_GRACE } else { STOP_GRACE };
            let is_late = timeout(START_GRACE, self.turns()).await.is_err();
            self.commands.pipeline.stop(STOPPING);
            if is_late && timeout(grace.saturating_sub(START_GRACE), self.turns()).await.is_err() {
                let peer = self.session.endpoints.peer;
                self.shared.log_limits.closed.warn(|| {
                    let why = "the node is stopping or cut off";
                    format!("client {peer} closed with commands in flight: {why}")
                });
            }
        }
        self.session.activity.presence.set(Presence::Left);
        self.shared.clients.borrow_mut().remove(&self.session.id);
        self.shared.pubsub.leave(self.session.id, &self.session.inbox);
        self.shared.monitors.leave(self.session.id);
        self.shared.stop_tracking(&self.session);
        self.shared.node.metrics.clients_closed.increment();
        self.count_unfinished(0);
        if self.state.lingers() {
            self.socket.linger().await;
        }
    }

    async fn serve(&mut self) {
        if let Some(acceptor) = self.shared.settings.tls.clone()
            && let Err(error) = self.socket.start_tls(&acceptor).await
        {
            return log::debug!("client {}: {error}", self.session.endpoints.peer);
        }
        self.turns().await;
        if self.state.lingers() && self.session.activity.backup.get().is_granted {
            let peer = self.session.endpoints.peer;
            let sent = Box::pin(backup::send(&mut self.socket, &self.shared.settings.dir)).await;
            if let Err(error) = sent {
                log::warn!("the backup for client {peer} failed: {error}");
            }
        }
    }

    async fn turns(&mut self) {
        loop {
            match self.turn().await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    log::debug!("client {}: {error}", self.session.endpoints.peer);
                    self.state.skip_lingering();
                    return self.finish_without_replies().await;
                }
            }
        }
    }

    /// Runs one iteration of the connection's event loop. Returns false when the connection is
    /// closing and every reply has been sent.
    async fn turn(&mut self) -> io::Result<bool> {
        if self.shared.loading.get() && !self.input.is_empty() {
            self.shared.refresh_loading().await;
        }
        if self.commands.pipeline.has_unknown_outcome {
            Box::pin(self.refuse_pipelined_input()).await?;
        }
        self.end_draining();
        self.release_messages();
        self.take_commands();
        self.output.flush(&mut self.socket, &self.shared.node.metrics)?;
        self.socket.flush()?;
        self.update_activity();
        if let overdraft @ 1.. = self.output.take_overdraft() {
            self.evict_others(overdraft);
        }
        let is_done = self.commands.pipeline.is_empty();
        if self.state.is_closing() && is_done && self.output.is_empty() && !self.socket.has_unsent()
        {
            return Ok(false);
        }
        if self.commands_this_turn >= COMMANDS_PER_TURN {
            self.commands_this_turn = 0;
            tokio::task::yield_now().await;
            return Ok(true);
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        let is_idle = self.commands.pipeline.is_empty() && self.output.is_empty();
        let awaits_memory = self.parser.wanted_bytes().is_some();
        let is_deferred = self.is_paused() || self.awaits_catalog() || awaits_memory;
        if !self.needs_input && !self.state.is_closing() && is_idle && !is_deferred {
            // The buffered commands were waiting for output space, and the output has just been
            // flushed, so there is nothing to wait for.
            return Ok(true);
        }
        self.update_idle_time();
        let event = self.next_event().await?;
        self.handle(event)
    }

    /// Lets the idle time run if the connection is about to wait for its client to send or to read.
    /// As in Redis, subscribers, monitors, and blocked or paused clients are never idle.
    fn update_idle_time(&self) {
        let Session { inbox, activity, .. } = &self.session;
        let is_exempt = inbox.is_subscribed()
            || inbox.is_monitor.get()
            || self.blocking
            || self.is_paused()
            || self.awaits_catalog();
        let has_unsent = !self.output.is_empty() || self.socket.has_unsent();
        let awaits_input = self.needs_input && self.commands.pipeline.is_empty();
        let is_idle = !is_exempt && (has_unsent || awaits_input);
        activity.idle_seconds.update(|seconds| is_idle.then(|| seconds.unwrap_or(0)));
    }

    fn is_paused(&self) -> bool {
        matches!(self.parked, Some(Parked { awaits: Awaited::Unpause { .. }, .. }))
    }

    fn awaits_catalog(&self) -> bool {
        matches!(self.parked, Some(Parked { awaits: Awaited::Catalog, .. }))
    }

    /// Whether a blocking command is the only command in flight.
    fn is_only_blocked(&self) -> bool {
        self.blocking
            && self.commands.pipeline.len() == 1
            && self.commands.pipeline.has_unfinished()
    }

    /// Lets the next command start, if it was waiting for an empty pipeline.
    fn end_draining(&mut self) {
        if !self.draining || !self.commands.pipeline.is_empty() {
            return;
        }
        (self.draining, self.blocking) = (false, false);
        if self.session.unblocker.abandoned.get() {
            self.state.close();
        }
        self.session.unblocker.reset();
        if self.session.activity.may_change.take() {
            if let Some(changed) = self.shared.clients.borrow().get(&self.session.id) {
                self.session = Session { replies: self.session.replies, ..changed.clone() };
            }
            if self.session.activity.is_killed.get() {
                self.hang_up();
            }
        }
    }

    /// Passes on the invalidations and messages that were waiting for replies.
    fn release_messages(&mut self) {
        let Session { tracking, inbox, protocol, .. } = &self.session;
        if tracking.has_held() {
            let is_blocked = tracking.is_blocked() && self.is_only_blocked();
            let unanswered = if is_blocked { 0 } else { self.commands.pipeline.len() as u64 };
            let answered = tracking.started.get().saturating_sub(unanswered);
            self.shared.release_invalidations(&self.session, answered);
        }
        if self.messages_wait && self.commands.pipeline.is_empty() {
            self.messages_wait = false;
            // The next command may make them wait again.
            while self.output.takes_messages()
                && !self.gate.withholds_messages(&self.shared, &self.session)
                && let Some(message) = inbox.pop()
            {
                self.output.push_message(message, *protocol);
            }
        }
    }

    /// Whether more input may be read while a command is blocked or paused. If not, a blocking
    /// command is interrupted.
    fn may_read_ahead(&mut self) -> bool {
        if self.state != State::Open {
            self.session.unblocker.interrupt(UnblockReason::Closed);
            return false;
        }
        if !self.blocking {
            // During `CLIENT PAUSE`, buffer little input, so that TCP stalls a bulk writer.
            return self.input.len() < READ_BYTES;
        }
        let has_capacity =
            self.input.len() < self.request_limits.command_bytes && !self.is_over_shared_limit();
        if !has_capacity {
            self.session.unblocker.interrupt(UnblockReason::Overrun);
        }
        has_capacity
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
            let peer = other.endpoints.peer;
            let line = || format!("client {peer} closed: too many unread replies");
            self.shared.log_limits.closed.warn(line);
            other.inbox.close();
        }
    }

    /// Reads once. If `is_ahead`, the buffered commands come before the end of the input.
    fn read(&mut self, is_ahead: bool) -> io::Result<()> {
        let mut buffer = self.shared.read_buffer.borrow_mut();
        let read = self.socket.read(&mut buffer);
        let has_ended = matches!(read, Ok(0));
        match read {
            // A blocking command may complete without blocking, and those after it must then run.
            Ok(0) if is_ahead || self.blocking => self.state.end_input(),
            Ok(0) => self.state.close(),
            Ok(count) => {
                self.needs_input = false;
                self.has_new_input = true;
                self.positions.received += count as u64;
                self.input.extend_from_slice(buffer.get(..count).unwrap_or_default());
                self.shared.node.metrics.client_bytes_in.add(count);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        drop(buffer);
        if has_ended {
            self.note_disconnect();
        }
        Ok(())
    }

    /// Updates the buffer sizes that `CLIENT LIST` shows.
    fn update_activity(&self) {
        let activity = &self.session.activity;
        activity.unread.set(self.input.len());
        activity.unsent.set((self.output.unsent(), self.output.chunks()));
    }

    fn take_commands(&mut self) {
        if !self.input.is_empty() {
            self.now = Instant::now();
            if std::mem::take(&mut self.has_new_input) {
                self.session.activity.last_input.set(self.now);
            }
        }
        let has_commands = !self.input.is_empty() || self.parked.is_some();
        self.gate.begin_turn(&self.shared, &mut self.session, has_commands);
        let parked = self.parked.take_if(|parked| match parked.awaits {
            Awaited::Pipeline => !self.draining,
            Awaited::Catalog => !self.gate.is_fetching(),
            Awaited::Unpause { .. } => true,
        });
        if let Some(request) = parked.map(|it| it.request)
            && !self.state.is_closing()
        {
            self.take(request);
        }
        while !self.state.is_closing()
            && !self.draining
            && self.commands_this_turn < COMMANDS_PER_TURN
            && self.parked.is_none()
            && self.commands.has_capacity()
            && self.has_space_for_arguments()
            && self.output.has_capacity(self.commands.pipeline.len())
        {
            match self.parser.next(&mut self.input, !self.session.authenticated) {
                Ok(None) => {
                    self.needs_input = self.parser.wanted_bytes().is_none();
                    self.gate.input_drained();
                    self.state.input_drained();
                    self.limit_unfinished();
                    return;
                }
                Ok(Some(request)) => {
                    self.positions.parsed_request(self.input.len());
                    self.update_patience(&request);
                    self.take(request);
                }
                Err(ProtocolError(text)) => self.close(text),
            }
        }
    }

    fn has_space_for_arguments(&self) -> bool {
        let max = self.shared.settings.limits.frame_bytes.saturating_mul(PIPELINED_FRAMES_MAX);
        self.session.activity.guarded_bytes.get() < max || self.commands.pipeline.is_empty()
    }

    fn take(&mut self, request: Request) {
        if self.must_hold(&request) {
            self.parked = Some(Parked { request, awaits: Awaited::Pipeline });
            self.draining = true;
            return;
        }
        let refused = match self.gate.admit(&self.shared, &self.session, &request) {
            LeaseAdmission::Run => None,
            LeaseAdmission::Refuse(action) => Some(action),
            LeaseAdmission::Defer => {
                self.parked = Some(Parked { request, awaits: Awaited::Catalog });
                return;
            }
        };
        if self.shared.pause.is_on()
            && let Request::Command(args) = &request
            && dispatch::is_paused(&self.shared, &self.session, args)
        {
            let awaits = Awaited::Unpause { _blocked: Blocked::new(&self.shared) };
            self.parked = Some(Parked { request, awaits });
            // A close drops the paused commands, unless it is behind a bulk writer's input.
            if self.input.len() < READ_BYTES {
                self.state.input_drained();
            }
            self.limit_unfinished();
            return;
        }
        self.commands_this_turn += 1;
        self.session.tracking.started.update(|count| count + 1);
        self.session.replies.begin();
        let Dispatched { action, started, guard } = match &request {
            Request::Command(args) => match refused.or_else(|| self.refusal(args)) {
                None => dispatch::dispatch(&self.shared, &mut self.session, args),
                Some(action) => action.into(),
            },
            Request::TooLarge { name, error } => {
                transactions::refused_as_too_large(&self.session, name);
                Action::Reply(Frame::error(error.clone())).into()
            }
        };
        if matches!(action, Action::Close(_) | Action::Disconnect)
            || self.session.activity.is_killed.get()
        {
            self.hang_up();
        }
        let follows_write = self.has_write && self.commands.pipeline.has_unfinished();
        self.has_write = match &action {
            Action::Data(command) => follows_write || !command.is_read(),
            action => follows_write || matches!(action, Action::Task(_)),
        };
        match (&action, started, &request) {
            (Action::Wait(_), ..) => {
                self.session.unblocker.follows_write.set(follows_write);
                (self.blocking, self.draining) = (true, true);
            }
            (Action::Task(_), Some(spec), _) => self.draining = admission::changes_catalog(spec),
            (Action::Data(command), Some(spec), Request::Command(args))
                if matches!(command.body, Body::OnKey(_, Command::Call(_))) =>
            {
                self.draining = may_amplify(spec.name, args);
            }
            _ => {}
        }
        let name = started.map_or("", |spec| spec.name);
        let is_immediate = matches!(action, Action::Reply(_));
        if self.session.inbox.is_subscribed()
            && pubsub::may_add_messages(name)
            && !(is_immediate && self.commands.pipeline.is_empty())
        {
            (self.messages_wait, self.draining) = (true, true);
        }
        // Whether the next read is tracked depends on the result.
        self.draining |= name == "client|tracking" && !is_immediate;
        self.draining |= self.session.activity.may_change.get();
        if !self.session.in_transaction() {
            self.large_input.end_command();
        }
        tracking::end_caching(&self.session, started);
        // As in Redis, the confirmation of a subscription counts as a message.
        let is_confirmation = matches!(action, Action::Reply(Frame::Several(_)))
            || (!is_immediate && name.ends_with("subscribe"));
        let silent = self.session.replies.end() && !is_confirmation;
        self.reply_wait.is_silent = silent;
        let record = started.and_then(|spec| self.call_record(spec, request, &action));
        let protocol = (!silent).then_some(self.session.protocol);
        pipeline::push(&mut self.commands, action, guard, ReplyOptions { protocol, record });
    }

    /// Returns the `CallRecord` of a running command. A command that has already finished is added
    /// to the statistics now, and yields `None`.
    fn call_record(
        &mut self,
        spec: &'static Spec,
        request: Request,
        action: &Action,
    ) -> Option<CallRecord> {
        let args = match request {
            Request::Command(args) if self.shared.slow_log.is_on() => Some(args),
            _ => None,
        };
        let may_block = matches!(action, Action::Wait(_));
        let record = CallRecord::new(spec, self.session.id, args, may_block);
        if let Action::Reply(reply) | Action::Close(reply) = action {
            let now = Instant::now();
            let took = now - std::mem::replace(&mut self.now, now);
            if took > SLOW_COMMAND {
                self.commands_this_turn = COMMANDS_PER_TURN;
            }
            self.shared.record_call(record, took, reply);
            return None;
        }
        Some(record)
    }

    /// Closes this connection if it holds a large partial command, and the partial commands of all
    /// connections exceed their limit.
    fn limit_unfinished(&mut self) {
        if self.is_over_shared_limit() {
            self.close("BUSY not applied: too many large commands in progress, try again".into());
        }
    }

    fn is_over_shared_limit(&mut self) -> bool {
        let paused = self.parked.as_ref().filter(|_| self.is_paused());
        let paused = paused.map_or(0, |it| it.request.size());
        let buffered = self.input.len() + self.parser.partial_bytes() + paused;
        let total = self.count_unfinished(buffered);
        let limits = &self.shared.settings.limits;
        let ordinary = limits.inline_bytes().max(limits.key_bytes);
        buffered > ordinary && total > UNFINISHED_COMMANDS * self.request_limits.command_bytes
    }

    fn count_unfinished(&mut self, buffered: usize) -> usize {
        let total = self.shared.unfinished.get() - self.unfinished + buffered;
        self.shared.unfinished.set(total);
        self.unfinished = buffered;
        total
    }

    /// Sends an error after all earlier replies, and closes the connection.
    fn close(&mut self, reason: String) {
        let peer = self.session.endpoints.peer;
        self.shared.log_limits.closed.info(|| format!("client {peer} closed: {reason}"));
        self.session.replies.begin();
        let silent = self.session.replies.end();
        let protocol = (!silent).then_some(self.session.protocol);
        self.commands.push(
            Frame::error(reason).into(),
            None,
            ReplyOptions { protocol, record: None },
        );
        self.hang_up();
    }

    fn hang_up(&mut self) {
        self.state = State::Closing(Close::Lingering);
        self.parked = None;
        // Frees the memory that an unfinished command has reserved or waits for.
        self.session.transaction.clear();
        (self.parser, self.large_input) = (Parser::new(self.request_limits), Default::default());
        self.gate.cancel_fetch();
    }
}

/// Starts serving a new connection, or rejects it if `maxclients` is reached. A node that is cut
/// off drops the connections to its cluster port.
pub(super) fn accept(
    shared: &Rc<Shared>,
    (stream, peer): (TcpStream, SocketAddr),
    port: Port,
    connections: &mut JoinSet<()>,
) {
    // A connection pool silently replaces a closed connection. A cluster client reloads its slot
    // map only if the new connection fails too.
    if port == Port::Cluster && shared.topology.is_cut_off() {
        return;
    }
    if connections.len() >= shared.clients_max.get() {
        increment(&shared.rejected);
        shared.node.metrics.clients_rejected.increment();
        if shared.settings.tls.is_none() {
            // Best effort: the accept loop must not wait for a rejected client.
            let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
        }
        return;
    }
    // The output buffer already batches replies, so Nagle's algorithm would only add delay.
    let _ = stream.set_nodelay(true);
    let peer = canonical(peer);
    let local = stream.local_addr().map_or(peer, canonical);
    let endpoints = Endpoints { peer, local, descriptor: stream.as_raw_fd(), port };
    connections.spawn_local(open(shared, Socket::plain(stream), endpoints));
}

/// Registers a session, and returns the future that serves it.
pub(super) fn open<S: ClientTransport>(
    shared: &Rc<Shared>,
    socket: S,
    endpoints: Endpoints,
) -> impl Future<Output = ()> + use<S> {
    increment(&shared.accepted);
    shared.node.metrics.clients_opened.increment();
    let user = shared.settings.users.default_user();
    let id = shared.client_ids.nth(shared.accepted.get(), &shared.ring(), shared.settings.me);
    let inbox = Inbox::new(id, Rc::clone(&shared.pubsub.backlog));
    let session = Session::new(id, endpoints, user, inbox);
    shared.topology.connection_opened(&session);
    shared.update_session(&session);
    Client::new(Rc::clone(shared), socket, session).run()
}
