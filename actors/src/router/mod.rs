//! Request router: the entry point of every client operation. A node has one per shard.
//!
//! A new operation first waits for `admission`. The router then assigns it its id, and performs reads itself if it can. For other
//! operations it picks a coordinator on this or another node, and tries the next one after a
//! timeout. The state machine [`Routing`] makes these decisions, and this actor executes them.
//!
//! The router also assigns each locally coordinated key to a coordinator actor (`pool`), and
//! forwards the replicas' answers ([`MessageBatch`]) to it.
//!
//! One interval timer drives the timeouts of all operations and coordinators.

use crate::broken::{Rule, is_broken};
use crate::{
    common::{
        current_ring::CurrentRing,
        maps::FastMap,
        metrics::CommandKind,
        peer_status::PeerStatuses,
        shards::{Heartbeat, YieldCounter},
        silent_peers::{self, PeerEvent},
        turn_budget,
    },
    coordinator::{CoordinatorDeps, CoordinatorShared},
    detector::Detector,
    flow::{Actor as FlowActor, BatchTrace, Cause, ClientSpans, Route, is_observed},
    messages::{
        Completed, EnterPhase, Entry, Execute, Forget, FromNode, Heard, Liveness, LivenessChanged,
        MessageBatch, MessageBatcher, Phase, Reconnected, RequestStats, Resend, Restarted,
        RingChanged, Submission, TimedOut, Verdict,
    },
    settings::{ReadMode, Replication, Settings},
    storage::space::FullDisks,
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, ResponseFuture};
use pool::CoordinatorPool;
use simpledynamo_data::{entity, value::database::is_reserved};
use simpledynamo_protocol::{
    command::{Command, Reply, TxnReply},
    message::{self, Reason, Request},
    overload::{
        admission::{Decision, Permits},
        handler_queue::HandlerQueue,
    },
    record::{Key, ballot::Stamp, dedup::OpId},
    ring::NodeId,
    routing::{self, Routing, Step},
    time::{Now, Time},
};
use std::{
    collections::{BTreeSet, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::sync::oneshot;

mod admission;
mod coordinators;
mod following;
mod pool;
mod reads;
pub mod scan;
mod siblings;
mod statistics;
mod trace;
mod watermarks;

pub use siblings::RouterPart;

/// How often timeouts are checked. A retry is late by half of this on average.
const TICK: Duration = Duration::from_millis(5);

/// A longer gap between ticks means that the process was stopped or starved of CPU. Large
/// batches of messages have the same effect, because timers run only between them.
const STALL_THRESHOLD: Duration = Duration::from_millis(25);

const TO_CLIENT: Route<'_> = Route::new(FlowActor::Router, FlowActor::Client);
const FROM_CLIENT: Route<'_> = Route::new(FlowActor::Client, FlowActor::Router);
const FROM_DETECTOR: Route<'_> = Route::new(FlowActor::Detector, FlowActor::Router);
const FROM_MEMBERSHIP: Route<'_> = Route::new(FlowActor::Membership, FlowActor::Router);

struct Client {
    reply: oneshot::Sender<Completed>,
    /// Replaces `reply` if the operation continues after its deadline.
    late: Option<oneshot::Sender<Completed>>,
    key: Key,
    /// The client's key, if `key` is the register of its key group.
    member: Option<Key>,
    command: CommandKind,
    /// When the operation was admitted.
    since: Time,
    waited: Duration,
    permits: Permits,
    /// The trace event of the client's command.
    cause: Cause,
    retried: bool,
    /// Whether the command runs a handler, and has been retried.
    is_suspect: bool,
    /// Set if the command has a client's messages for entities.
    spans: Option<ClientSpans>,
}

pub struct Router {
    me: NodeId,
    settings: Settings,
    current: CurrentRing,
    phase: Phase,
    routing: Routing,
    steps: Vec<Step>,
    /// The local replica's answers to this router's reads, not yet handled.
    local_answers: Vec<(message::Message, Cause)>,
    clients: FastMap<u64, Client>,
    /// The operations that continue after their deadlines.
    in_doubt: BTreeSet<OpId>,
    /// Allocations to reuse for the next [`MessageBatch`].
    emptied: VecDeque<FromNode>,
    emptied_commands: VecDeque<Submission>,
    submissions: MessageBatcher<Submission>,
    /// The operations that wait for admission.
    waiting: usize,
    peer_times_version: u64,
    /// The last clock reading, taken after the current messages arrived.
    now: Now,
    suspected: BTreeSet<NodeId>,
    deps: Rc<CoordinatorDeps>,
    detector: Addr<Detector>,
    pool: CoordinatorPool,
    /// Has the sender and the cause of each request.
    handlers: HandlerQueue<(NodeId, Cause)>,
    incarnation: u64,
    heartbeat: Option<Arc<Heartbeat>>,
    full_disks: FullDisks,
    peers: PeerStatuses,
    yields: YieldCounter,
    last_tick: Time,
    /// The time and content of the last report of which operations have finished.
    reported: (Time, message::Finished),
    /// When the watermarks were last rotated.
    rotated_at: Time,
    stats: RequestStats,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::Tamper,
}

impl Router {
    /// Creates a shard's router, with its share of the limits on requests and coordinators.
    #[must_use]
    pub fn new(
        mut settings: Settings,
        RouterPart { shard_index, heartbeat, full_disks, peers, submissions }: RouterPart,
        deps: CoordinatorDeps,
        detector: Addr<Detector>,
    ) -> Router {
        let incarnation = deps.node.incarnation;
        let ring = deps.node.ring.clone();
        let config = routing::Config {
            entities: settings.entities,
            request_timeout: settings.request_timeout,
            deadline: settings.deadline,
            hedge: settings.hedge_after,
            lifetime: settings.request_lifetime(),
            reads: match (settings.replication, settings.reads) {
                (Replication::Quorum, ReadMode::Router) => Some(settings.write_quorum),
                _ => None,
            },
            chains: settings.replication == Replication::Chain,
        };
        let mut routing = Routing::new(settings.me, incarnation, settings.ring.clone(), config)
            .sharded(shard_index.of as u64, shard_index.index as u64)
            .with_pages(deps.pages.clone());
        routing.adopt(Time::default(), ring.get());
        let limits = &mut settings.limits;
        limits.requests = limits.requests.div_ceil(shard_index.of);
        let (deps, coordinators) = (Rc::new(deps), limits.coordinators.div_ceil(shard_index.of));
        let shared = CoordinatorShared::new(&settings, &deps.node, shard_index);
        shared.ring.replace(routing.ring().clone());
        Router {
            me: settings.me,
            current: ring,
            phase: Phase::Starting,
            reported: (Time::default(), routing.finished()),
            rotated_at: Time::default(),
            routing,
            steps: Vec::new(),
            local_answers: Vec::new(),
            clients: FastMap::default(),
            in_doubt: BTreeSet::new(),
            emptied: VecDeque::new(),
            emptied_commands: VecDeque::new(),
            submissions,
            waiting: 0,
            peer_times_version: 0,
            now: Now::default(),
            suspected: BTreeSet::new(),
            pool: CoordinatorPool::new(deps.clone(), shared, coordinators),
            handlers: HandlerQueue::default(),
            deps,
            detector,
            incarnation,
            yields: YieldCounter::of(heartbeat.is_some()),
            heartbeat,
            full_disks,
            peers,
            last_tick: Time::default(),
            stats: RequestStats::default(),
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
            settings,
        }
    }

    /// Calls [`Routing`] with the set of suspected nodes. Call [`Router::apply_effects`] afterward.
    fn decide<R>(
        &mut self,
        decision: impl FnOnce(&mut Routing, Now, &dyn Fn(NodeId) -> bool, &mut Vec<Step>) -> R,
    ) -> R {
        let (me, able, suspected) = (self.me, self.may_coordinate(), &self.suspected);
        // If this node cannot coordinate, it counts as suspected and is therefore tried last.
        let is_suspected = |node: NodeId| suspected.contains(&node) || node == me && !able;
        decision(&mut self.routing, self.now, &is_suspected, &mut self.steps)
    }

    /// Reads the clock, and switches to the current ring map. Call it before handling messages.
    fn refresh(&mut self) {
        self.now = self.deps.node.clock.now();
        let Some(ring) = self.current.newer_than(self.routing.ring()) else { return };
        self.pool.shared.ring.replace(ring.clone());
        #[cfg(feature = "broken-rules")]
        let ring = crate::broken::ring::for_router(ring);
        self.routing.adopt(self.now.mono, ring);
        self.pool.busy().for_each(|coordinator| coordinator.do_send(RingChanged));
    }

    /// Returns the verdict if the operation is rejected on arrival, or `None` if it is accepted.
    fn rejected(
        &self,
        key: &Key,
        command: &Command,
        entry: Entry,
        permits: Option<Permits>,
    ) -> Option<Verdict> {
        let is_full = self.routing.in_flight() >= self.settings.limits.requests;
        if permits.is_none_or(|permits| is_full && permits != Permits::NONE) {
            return Some(Verdict::NotApplied(Reason::Overloaded));
        }
        if self.phase == Phase::Starting {
            return Some(Verdict::NotApplied(Reason::Learning));
        }
        let needs_space = || entry != Entry::Draining && command.needs_space();
        // The catalog is small, and a full disk must not prevent the revocation of a user.
        if !(self.full_disks.is_any_full() && needs_space()) || is_reserved(key) {
            return None;
        }
        let range = self.routing.ring().locate_client_key(key);
        let chain = || self.routing.chain(range.id);
        let full = self.full_disks.blocking_nodes(&self.settings, &range.replicas, chain);
        (!full.is_empty()).then_some(Verdict::DiskFull(full))
    }

    /// The delivery point of an operation.
    fn crashes_at(&self, Execute { key, command, .. }: &Execute) -> bool {
        is_observed() && self.deps.recorder.crashes_at(FROM_CLIENT.key(key), command)
    }

    /// Starts an operation that has passed admission, or rejects it.
    fn execute(&mut self, submission: Submission, decision: Decision) {
        let Submission { execute, entry, batch, late } = submission;
        let Execute { key, command, keep, reply } = execute;
        let waited = decision.waited;
        let mut permits = decision.permits.unwrap_or(Permits::NONE);
        let spans = ClientSpans::of(self.deps.recorder.spans(), &command);
        if let Some(verdict) = self.rejected(&key, &command, entry, decision.permits) {
            self.deps.node.admission.finish(permits, None);
            let op = OpId { router: self.me, incarnation: self.incarnation, seq: 0 };
            let kind = CommandKind::from(&command);
            if is_counted(&key, kind, &verdict) {
                self.stats.refused += 1;
                self.deps.node.metrics.rejected(kind);
            }
            if decision.permits.is_none() {
                self.note_refusal(command.name(), &key, waited);
            }
            self.note_spans(spans.as_ref(), op, &verdict, waited);
            return self.reply(reply, &key, Completed { op, verdict, took: waited });
        }
        let (kind, name) = (CommandKind::from(&command), command.name());
        let (key, command, member) = if is_broken(Rule::SameGroups) && self.me.0.is_multiple_of(4) {
            (key, command, None)
        } else {
            self.settings.ring.groups().route(key, command, self.now.mono.0)
        };
        if self.lacks_quorum(&key) {
            self.deps.node.admission.finish(std::mem::replace(&mut permits, Permits::NONE), None);
        }
        let op = self.decide(|routing, now, is_suspected, out| {
            routing.submit(now, key.clone(), command, is_suspected, out)
        });
        if late.is_some() {
            self.routing.follow(op);
        }
        let keep = keep || batch.keep || spans.as_ref().is_some_and(ClientSpans::is_sampled);
        let shown = member.as_ref().unwrap_or(&key);
        let cause = self.note_command(op, name, shown, BatchTrace { keep, ..batch }, waited);
        let since = self.now.mono;
        let client = Client {
            reply,
            late,
            key,
            member,
            command: kind,
            since,
            waited,
            permits,
            cause,
            retried: false,
            is_suspect: false,
            spans,
        };
        self.clients.insert(op.seq, client);
        self.apply_effects(cause);
    }

    /// Executes the pending steps. `cause` is the message that led to them.
    fn apply_effects(&mut self, cause: Cause) {
        self.apply_steps(cause);
        self.take_local_answers();
    }

    /// Executes the pending steps, but leaves the local replica's answers in `local_answers`.
    fn apply_steps(&mut self, cause: Cause) {
        // A step may finish an operation but never starts another, so no step is added during the
        // loop.
        let mut steps = std::mem::take(&mut self.steps);
        // The last timeout. The trace names it as the cause of its operation's retry or failure.
        let mut last_timeout: Option<(OpId, Cause)> = None;
        let caused = |op: OpId, last_timeout: Option<(OpId, Cause)>, otherwise: Cause| {
            last_timeout.filter(|(of, _)| *of == op).map_or(otherwise, |(_, timeout)| timeout)
        };
        for step in steps.drain(..) {
            match step {
                Step::Request { to, request, why } => {
                    let cause = caused(request.op, last_timeout, cause);
                    self.send_request(to, request, why, cause);
                }
                Step::Query { to, op, query, first } => {
                    self.deps.node.metrics.read_round(first);
                    self.query(to, op, query, cause);
                }
                Step::Finish { op, verdict: Verdict::Unknown, .. }
                    if self.routing.pending(op).is_some() =>
                {
                    self.follow(op);
                }
                Step::Finish { op, verdict, agreed } => {
                    let agreement = agreed.map(|stamp| self.note_agreement(op, stamp, cause));
                    let cause = agreement.map_or(cause, |agreement| agreement.cause);
                    let unrecorded = agreement.and_then(|agreement| agreement.unrecorded);
                    self.finish(op, verdict, caused(op, last_timeout, cause), unrecorded);
                }
                Step::TimedOut { op, node, role, sent } => {
                    let timeout = self.note_timeout(op, node, role, sent);
                    last_timeout = Some((op, timeout));
                    let heard = self.routing.last_heard(node);
                    // A deadline can end an attempt long before its node is late.
                    let is_early =
                        heard <= Some(sent) && self.routing.is_alive(self.now.mono, node);
                    if node != self.me && !is_early {
                        let cause = timeout.id;
                        self.detector.do_send(TimedOut { node, sent, heard, op, cause });
                    }
                }
            }
        }
        // Reusing the vector saves an allocation per operation.
        self.steps = steps;
    }

    /// Sends a request to the coordinator `to`. The trace explains that choice with the text `why`,
    /// or else with the triggering event `cause`.
    fn send_request(
        &mut self,
        to: NodeId,
        request: Request,
        why: Option<&'static str>,
        cause: Cause,
    ) {
        if request.attempt > 1 {
            self.clients.entry(request.op.seq).and_modify(|client| {
                client.retried = true;
                client.is_suspect = entity::is_for_entity(&request.command);
            });
            // Count only retries at another coordinator. `why` is set for a resend to the same one.
            self.stats.retries += u64::from(why.is_none());
            log::debug!("{} key={} is retried at {to}", request.op, request.key);
        }
        let cause = self.note_choice(to, &request, why, cause);
        if to == self.me {
            let message = request.into();
            let cause = self.deps.recorder.local(&message, cause.into());
            self.coordinate(FromNode { from: to, message, cause, epoch: 0 });
        } else {
            self.deps.bridge.send(to, &request.into(), cause);
        }
    }

    /// Completes an operation. `agreed` is the stamp (ballot and version) on which a read's quorum
    /// agreed, if it has not been traced yet.
    fn finish(&mut self, op: OpId, verdict: Verdict, cause: Cause, agreed: Option<Stamp>) {
        let client = self.clients.remove(&op.seq);
        let was_in_doubt = self.in_doubt.remove(&op);
        let counts = client.as_ref().is_none_or(|it| is_counted(&it.key, it.command, &verdict));
        self.stats.operations += u64::from(counts);
        let took = client.as_ref().map(|client| client.waited + self.now.mono.since(client.since));
        if let (Some(client), Some(took)) = (&client, took) {
            // A retry beside a silent node measures a time-out, not a queue.
            let is_failover = was_in_doubt || (client.retried && !self.suspected.is_empty());
            let latency = (matches!(verdict, Verdict::Reply(_)) && !is_failover)
                .then(|| took - client.waited);
            self.deps.node.admission.finish(client.permits, latency);
            if counts {
                self.deps.node.metrics.ended(client.command, &verdict, took);
            }
            self.note_end(op, &verdict, client, cause, agreed);
            self.note_spans(client.spans.as_ref(), op, &verdict, took);
        }
        match verdict {
            Verdict::Reply(_) => {}
            Verdict::NotApplied(_) | Verdict::DiskFull(_) => {
                self.stats.refused += u64::from(counts)
            }
            Verdict::Unknown => self.stats.unknown += 1,
        }
        if let (Some(client), Some(took)) = (client, took) {
            // `Executor::resume` knows the command, and so can name the unknown message.
            let verdict = match verdict {
                Verdict::NotApplied(message::Reason::Unsupported) => {
                    Verdict::Reply(TxnReply::Unsupported.into())
                }
                Verdict::Reply(Reply::Txn(reply))
                    if client.is_suspect && *reply == TxnReply::Standalone =>
                {
                    Verdict::Reply(TxnReply::STANDALONE_AFTER_RETRY.into())
                }
                verdict => verdict,
            };
            self.reply(client.reply, &client.key, Completed { op, verdict, took });
        }
    }

    #[inline(always)]
    fn reply(&self, client: oneshot::Sender<Completed>, key: &Key, completed: Completed) {
        if !(is_observed() && self.deps.recorder.crashes_at(TO_CLIENT.key(key), &completed)) {
            let _ = client.send(completed);
        }
    }

    fn answered(&mut self, from: NodeId, message: message::Message, cause: Cause) {
        let receipt = self.deps.recorder.receipt(from, &message, cause);
        if let message::Message::Answer(answer) = message {
            #[cfg(feature = "broken-rules")]
            let answer = crate::broken::groups::without_large_result(answer);
            self.decide(|routing, now, is_suspected, out| {
                routing.answer(now.mono, from, answer, is_suspected, out);
            });
            self.apply_effects(cause);
        }
        self.deps.recorder.finish_receipt(receipt);
    }

    fn take(&mut self, delivery: FromNode) {
        if is_observed()
            && delivery.message.receiver() != FlowActor::Coordinator
            && self.deps.intercept(FlowActor::Router, &delivery)
        {
            return;
        }
        match &delivery.message {
            message::Message::Request(_) => return self.coordinate(delivery),
            // A peer sends `Finished` and `Announce` unasked, so they do not show that it answers
            // requests.
            message::Message::Finished(finished) => {
                return self.note_finished(delivery.from, *finished);
            }
            message::Message::Announce(announce) => {
                return self.routing.announced(announce.range, &announce.config);
            }
            _ => self.note_alive(delivery.from),
        }
        if routing::answers_router(&delivery.message) {
            self.replica_answered(delivery.from, delivery.message, delivery.cause);
        } else if let message::Message::Answer(_) = delivery.message {
            self.answered(delivery.from, delivery.message, delivery.cause);
        } else if let message::Message::Holding(holding) = delivery.message {
            self.deps.recorder.record_receipt(delivery.from, &delivery.message, delivery.cause);
            if !is_broken(Rule::HeldRequestsStay) {
                self.routing.held(self.now.mono, delivery.from, holding);
            }
        } else {
            self.pool.answer(delivery);
        }
    }

    fn note_alive(&mut self, from: NodeId) {
        if from == self.me {
            return;
        }
        let now = self.now.mono;
        self.routing.heard(now, from);
        self.share_heard(now, from);
        if self.suspected.contains(&from) {
            self.detector.do_send(Heard { node: from });
        }
    }

    fn tick(&mut self) {
        turn_budget::end_turn();
        self.deps.recorder.rest();
        self.refresh();
        let now = self.now.mono;
        self.deps.recorder.turn_at(now);
        if !self.sync_heartbeat(now) {
            return;
        }
        let gap = now.since(self.last_tick);
        self.last_tick = now;
        if gap > STALL_THRESHOLD {
            let span = gap.saturating_sub(TICK);
            self.routing.discount_stall(span);
        }
        self.sync_peer_times(now);
        self.deps.node.admission.tick(now);
        self.list_responsive_peers();
        self.list_silent_peers();
        self.pool.retire(now);
        self.pool.wake(now);
        self.advance_handlers();
        self.pool.shared.report_memory();
        self.report_finished();
        self.rotate_watermarks();
        self.abandon_unwanted();
        if self.routing.next_wake().is_some_and(|at| at <= now) {
            self.decide(|routing, now, is_suspected, out| {
                routing.wake(now.mono, is_suspected, out)
            });
            self.apply_effects(Cause::NONE);
        }
    }
}

/// Whether an operation appears in the statistics. A starting node repeats its read of the catalog
/// until a quorum is up, and these refusals would look like errors of clients.
fn is_counted(key: &Key, command: CommandKind, verdict: &Verdict) -> bool {
    !(matches!(verdict, Verdict::NotApplied(_))
        && is_reserved(key)
        && command == CommandKind::from(&Command::Get))
}

impl Actor for Router {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, |router, _| router.tick());
    }
}

impl Handler<EnterPhase> for Router {
    type Result = ();

    fn handle(&mut self, message: EnterPhase, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_MEMBERSHIP, &message, ctx) {
            return;
        }
        let EnterPhase(phase) = message;
        self.phase = phase;
    }
}

impl Handler<Execute> for Router {
    type Result = ();

    fn handle(&mut self, execute: Execute, ctx: &mut Context<Self>) {
        self.yields.count(ctx);
        self.refresh();
        self.deps.recorder.turn_at(self.now.mono);
        self.submit(Submission {
            execute,
            entry: Entry::New,
            batch: BatchTrace::default(),
            late: None,
        });
    }
}

impl Handler<MessageBatch<Submission>> for Router {
    type Result = ();

    fn handle(&mut self, batch: MessageBatch<Submission>, ctx: &mut Context<Self>) {
        let mut commands = batch.take(std::mem::take(&mut self.emptied_commands));
        self.refresh();
        self.deps.recorder.turn_at(self.now.mono);
        for submission in commands.drain(..) {
            self.yields.count(ctx);
            self.submit(submission);
        }
        self.emptied_commands = commands;
    }
}

impl Handler<MessageBatch> for Router {
    type Result = ();

    fn handle(&mut self, batch: MessageBatch, ctx: &mut Context<Self>) {
        let mut messages = batch.take(std::mem::take(&mut self.emptied));
        self.refresh();
        self.deps.recorder.turn_if_worker();
        for message in messages.drain(..) {
            self.yields.count(ctx);
            self.take(message);
        }
        self.emptied = messages;
    }
}

impl Handler<LivenessChanged> for Router {
    type Result = ();

    fn handle(&mut self, changed: LivenessChanged, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_DETECTOR, &changed, ctx) {
            return;
        }
        match changed.liveness {
            Liveness::Suspected => self.suspected.insert(changed.node),
            Liveness::Trusted | Liveness::Me => self.suspected.remove(&changed.node),
        };
        self.note_outage(changed.liveness == Liveness::Suspected);
        self.list_silent_peers();
    }
}

impl Handler<Restarted> for Router {
    type Result = ();

    fn handle(&mut self, message: Restarted, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_MEMBERSHIP, &message, ctx) {
            return;
        }
        let Restarted(node) = message;
        silent_peers::note(self.settings.entities, (self.me, node), PeerEvent::Restarted);
        self.now = self.deps.node.clock.now();
        self.routing.restarted(self.now.mono, node);
        self.decide(|routing, now, is_suspected, out| routing.wake(now.mono, is_suspected, out));
        self.apply_effects(Cause::NONE);
    }
}

impl Handler<Reconnected> for Router {
    type Result = ();

    fn handle(&mut self, message: Reconnected, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_MEMBERSHIP, &message, ctx) {
            return;
        }
        let Reconnected(node) = message;
        self.now = self.deps.node.clock.now();
        self.decide(|routing, now, _, out| routing.reconnected(now.mono, node, out));
        self.apply_effects(Cause::NONE);
        self.pool.busy().for_each(|coordinator| coordinator.do_send(Resend(node)));
        self.repeat_finished(node);
    }
}

impl Handler<Forget> for Router {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, forget: Forget, _: &mut Context<Self>) -> Self::Result {
        self.deps.recorder.note_call(FROM_MEMBERSHIP, &forget);
        self.routing.forget(self.deps.node.clock.mono(), forget.0);
        let forgotten: Vec<_> =
            self.pool.busy().map(|coordinator| coordinator.send(forget)).collect();
        Box::pin(async move {
            // `Err`: that coordinator has stopped, and so have its rounds.
            let _ = futures::future::join_all(forgotten).await;
        })
    }
}
