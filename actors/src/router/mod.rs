//! The request router: takes every operation of a client and sees it through. A node has one, or
//! one for each shard.
//!
//! The router names each operation. It answers reads itself where it can. For everything else it
//! picks a coordinator, at this node or another, and after a silence the next one. [`Routing`]
//! decides all this, and the actor here executes it.
//!
//! The router also gives each key that this node coordinates to a coordinator actor (`roster`). What peers and replicas
//! answer comes in here, too ([`MessageBatch`]), and goes on to the coordinator of its key.
//!
//! One interval drives all time-outs: those of the operations and those of the coordinators.

use crate::{
    common::{
        maps::QuickMap,
        metrics::CommandKind,
        shards::{Pace, Pulse},
    },
    coordinator::{CoordinatorDeps, CoordinatorShared},
    detector::Detector,
    flow::Cause,
    messages::{
        Completed, Enter, Execute, Forget, FromNode, Heard, MessageBatch, Phase, Reconnected,
        Repeat, RequestFigures, Restarted, StandingChanged, TimedOut, Verdict, VoterState,
    },
    settings::{Replication, Settings},
    storage::space::Shortage,
};
use actix::{Actor, Addr, AsyncContext, Context, Handler, ResponseFuture};
use pool::CoordinatorPool;
use simpledynamo_protocol::{
    command::Command,
    message::{self, Reason, Request},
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

mod coordinators;
mod pool;
mod reads;
pub mod scan;
mod siblings;
mod statistics;
mod trace;
mod watermarks;

pub use siblings::RouterPart;

/// How often time-outs are checked. A retry is late by half of it on average.
const TICK: Duration = Duration::from_millis(5);

/// A tick that is late by more than this means that the process was stopped or got no processor. A
/// flood of messages has the same effect, because mailboxes are drained before timers run.
const STOOD_STILL: Duration = Duration::from_millis(25);

/// A client that waits.
struct Client {
    reply: oneshot::Sender<Completed>,
    key: Key,
    command: CommandKind,
    since: Time,
    /// The record of its command.
    cause: Cause,
    retried: bool,
}

/// The request router of one shard of a node.
pub struct Router {
    me: NodeId,
    settings: Settings,
    phase: Phase,
    routing: Routing,
    steps: Vec<Step>,
    /// Answers of this node's own replica to reads of this router.
    own: Vec<(message::Message, Cause)>,
    clients: QuickMap<u64, Client>,
    /// An empty list for the next [`MessageBatch`].
    emptied: VecDeque<FromNode>,
    /// Read after the messages that are being handled had arrived.
    now: Now,
    suspected: BTreeSet<NodeId>,
    ways: Rc<CoordinatorDeps>,
    detector: Addr<Detector>,
    roster: CoordinatorPool,
    incarnation: u64,
    pulse: Option<Arc<Pulse>>,
    shortage: Shortage,
    pace: Pace,
    last_tick: Time,
    /// When the other nodes were last told what is finished here, and what they were told.
    reported: (Time, message::Finished),
    figures: RequestFigures,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::Tamper,
}

impl Router {
    /// The router of this life of the node. A router for a share of the keys also gets only its
    /// share of the operations that may be in flight.
    #[must_use]
    pub fn new(
        mut settings: Settings,
        incarnation: u64,
        RouterPart { share, pulse, shortage }: RouterPart,
        ways: CoordinatorDeps,
        detector: Addr<Detector>,
    ) -> Router {
        let config = routing::Config {
            entities: settings.entities,
            request_timeout: settings.request_timeout,
            deadline: settings.deadline,
            hedge: settings.hedge_after,
            lifetime: settings.request_lifetime(),
            reads: match settings.replication {
                Replication::Quorum => Some(settings.write_quorum),
                Replication::Chain => None,
            },
            chains: settings.replication == Replication::Chain,
        };
        let routing = Routing::new(settings.me, incarnation, settings.ring.clone(), config)
            .one_of(share.of as u64, share.index as u64);
        let limits = &mut settings.limits;
        limits.requests = limits.requests.div_ceil(share.of);
        let (ways, coordinators) = (Rc::new(ways), limits.coordinators.div_ceil(share.of));
        let office = CoordinatorShared::new(&settings, incarnation, share);
        Router {
            me: settings.me,
            phase: Phase::Starting,
            reported: (Time::default(), routing.finished()),
            routing,
            steps: Vec::new(),
            own: Vec::new(),
            clients: QuickMap::default(),
            emptied: VecDeque::new(),
            now: Now::default(),
            suspected: BTreeSet::new(),
            roster: CoordinatorPool::new(ways.clone(), office, coordinators),
            ways,
            detector,
            incarnation,
            pace: Pace::of(pulse.is_some()),
            pulse,
            shortage,
            last_tick: Time::default(),
            figures: RequestFigures::default(),
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
            settings,
        }
    }

    /// Asks [`Routing`] for a decision, and tells it which nodes are suspected. Call
    /// [`Router::carry_out`] afterwards.
    fn decide<R>(
        &mut self,
        decision: impl FnOnce(&mut Routing, Now, &dyn Fn(NodeId) -> bool, &mut Vec<Step>) -> R,
    ) -> R {
        let (me, able, suspected) = (self.me, self.may_coordinate(), &self.suspected);
        // A node that cannot coordinate asks itself last.
        let doubtful = |node: NodeId| suspected.contains(&node) || node == me && !able;
        decision(&mut self.routing, self.now, &doubtful, &mut self.steps)
    }

    /// The verdict on an operation that is refused on arrival. `None`: the operation is accepted.
    fn turned_away(&self, key: &Key, command: &Command) -> Option<Verdict> {
        if self.routing.in_flight() >= self.settings.limits.requests {
            return Some(Verdict::NotApplied(Reason::Overloaded));
        }
        if self.phase == Phase::Starting {
            return Some(Verdict::NotApplied(Reason::Learning));
        }
        if !(self.shortage.is_any() && command.needs_space()) {
            return None;
        }
        let chain = || self.routing.chain(self.settings.ring.range_of(key));
        let full = self.shortage.against(&self.settings, key, chain);
        (!full.is_empty()).then_some(Verdict::NoRoom(full))
    }

    /// Executes what was decided. `cause` is the message that led to it.
    fn carry_out(&mut self, cause: Cause) {
        self.carry_out_steps(cause);
        self.take_own();
    }

    /// The same, without the answers that the own replica gives meanwhile.
    fn carry_out_steps(&mut self, cause: Cause) {
        // A step may finish an operation but never starts another, so the list only becomes
        // shorter.
        let mut steps = std::mem::take(&mut self.steps);
        // The time-out that a further attempt, or the end, follows from.
        let mut silent: Option<(OpId, Cause)> = None;
        let caused = |op: OpId, silent: Option<(OpId, Cause)>, otherwise: Cause| {
            silent.filter(|(of, _)| *of == op).map_or(otherwise, |(_, silence)| silence)
        };
        for step in steps.drain(..) {
            match step {
                Step::Ask { to, request, why } => {
                    let cause = caused(request.op, silent, cause);
                    self.ask(to, request, why, cause);
                }
                Step::Query { to, op, query, first } => {
                    self.ways.metrics.read_round(first);
                    self.query(to, op, query, cause);
                }
                Step::Finish { op, verdict, agreed } => {
                    let agreement = agreed.map(|stamp| self.note_agreement(op, stamp, cause));
                    let cause = agreement.map_or(cause, |agreement| agreement.cause);
                    let untold = agreement.and_then(|agreement| agreement.untold);
                    self.finish(op, verdict, caused(op, silent, cause), untold);
                }
                Step::TimedOut { op, node, by, sent } => {
                    let silence = self.note_silence(op, node, by, sent);
                    silent = Some((op, silence));
                    if node != self.me {
                        let (heard, cause) = (self.routing.last_heard(node), silence.id);
                        self.detector.do_send(TimedOut { node, sent, heard, op, cause });
                    }
                }
            }
        }
        // Put back to be used again: this saves an allocation for each operation.
        self.steps = steps;
    }

    /// Asks a coordinator. `why`: the reason, if `cause` does not tell it.
    fn ask(&mut self, to: NodeId, request: Request, why: Option<&'static str>, cause: Cause) {
        if request.attempt > 1 {
            // This counts attempts at a further coordinator. If there is another reason, it is the
            // same coordinator.
            self.figures.retries += u64::from(why.is_none());
            log::debug!("{} key={} is tried again, at {to}", request.op, request.key);
        }
        let cause = self.note_choice(to, &request, why, cause);
        if to == self.me {
            let message = request.into();
            let cause = self.ways.recorder.local(&message, cause.into());
            self.coordinate(FromNode { from: to, message, cause });
        } else {
            self.ways.bridge.send(to, &request.into(), cause);
        }
    }

    /// An operation has ended. `agreed`: the stamp on which replicas agreed, if no flow record of
    /// its own says so.
    fn finish(&mut self, op: OpId, verdict: Verdict, cause: Cause, agreed: Option<Stamp>) {
        self.figures.operations += 1;
        let client = self.clients.remove(&op.seq);
        let took = client.as_ref().map(|client| self.now.mono.since(client.since));
        if let (Some(client), Some(took)) = (&client, took) {
            self.ways.metrics.ended(client.command, &verdict, took);
            self.note_end(op, &verdict, client, cause, agreed);
        }
        match verdict {
            Verdict::Reply(_) => {}
            Verdict::NotApplied(_) | Verdict::NoRoom(_) => self.figures.refused += 1,
            Verdict::Unknown => self.figures.unknown += 1,
        }
        if let (Some(client), Some(took)) = (client, took) {
            // Best effort: the client may be gone.
            let _ = client.reply.send(Completed { op, verdict, took });
        }
    }

    /// A coordinator at another node has answered.
    fn answered(&mut self, from: NodeId, message: message::Message, cause: Cause) {
        let receipt = self.ways.recorder.receipt(from, &message, cause);
        if let message::Message::Answer(answer) = message {
            self.decide(|routing, now, doubtful, out| {
                routing.answer(now.mono, from, answer, doubtful, out);
            });
            self.carry_out(cause);
        }
        self.ways.recorder.taken_up(receipt);
    }

    /// A message between nodes.
    fn take(&mut self, told: FromNode) {
        match &told.message {
            message::Message::Request(_) => return self.coordinate(told),
            // Nobody asked for these two, so they prove no life.
            message::Message::Finished(finished) => {
                return self.note_finished(told.from, *finished);
            }
            message::Message::Announce(announce) => {
                return self.routing.announced(announce.range, &announce.config);
            }
            _ => self.note_life(told.from),
        }
        if routing::answers_router(&told.message) {
            self.told(told.from, told.message, told.cause);
        } else if let message::Message::Answer(_) = told.message {
            self.answered(told.from, told.message, told.cause);
        } else {
            self.roster.answer(told);
        }
    }

    /// `from` has answered something, so it is alive.
    fn note_life(&mut self, from: NodeId) {
        if from == self.me {
            return;
        }
        let now = self.now.mono;
        self.routing.heard(now, from);
        self.tell_others(now, from);
        if self.suspected.contains(&from) {
            self.detector.do_send(Heard { node: from });
        }
    }

    fn tick(&mut self) {
        self.ways.recorder.rest();
        self.now = self.ways.clock.now();
        let now = self.now.mono;
        self.ways.recorder.turn_at(now);
        if !self.hears(now) {
            return;
        }
        let gap = now.since(self.last_tick);
        self.last_tick = now;
        if gap > STOOD_STILL {
            let span = gap.saturating_sub(TICK);
            self.routing.stood_still(span);
        }
        self.roster.retire(now);
        self.roster.wake(now);
        self.report_finished();
        if self.routing.next_wake().is_some_and(|at| at <= now) {
            self.decide(|routing, now, doubtful, out| routing.wake(now.mono, doubtful, out));
            self.carry_out(Cause::NONE);
        }
    }
}

impl Actor for Router {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(TICK, |router, _| router.tick());
    }
}

impl Handler<Enter> for Router {
    type Result = ();

    fn handle(&mut self, Enter(phase): Enter, _: &mut Context<Self>) {
        self.phase = phase;
    }
}

impl Handler<Execute> for Router {
    type Result = ();

    fn handle(&mut self, execute: Execute, ctx: &mut Context<Self>) {
        let Execute { key, command, keep, reply } = execute;
        self.pace.keep(ctx);
        if let Some(verdict) = self.turned_away(&key, &command) {
            let op = OpId { router: self.me, incarnation: self.incarnation, seq: 0 };
            self.figures.refused += 1;
            self.ways.metrics.turned_away(CommandKind::from(&command));
            let _ = reply.send(Completed { op, verdict, took: Duration::ZERO });
            return;
        }
        self.now = self.ways.clock.now();
        let (kind, name, of) = (CommandKind::from(&command), command.name(), key.clone());
        let op = self
            .decide(|routing, now, doubtful, out| routing.submit(now, of, command, doubtful, out));
        self.ways.recorder.turn_at(self.now.mono);
        let cause = self.note_command(op, name, &key, keep);
        let since = self.now.mono;
        let client = Client { reply, key, command: kind, since, cause, retried: false };
        self.clients.insert(op.seq, client);
        self.carry_out(cause);
    }
}

impl Handler<MessageBatch> for Router {
    type Result = ();

    fn handle(&mut self, arrivals: MessageBatch, ctx: &mut Context<Self>) {
        let mut messages = arrivals.take(std::mem::take(&mut self.emptied));
        self.now = self.ways.clock.now();
        self.ways.recorder.turn_apart();
        for message in messages.drain(..) {
            self.pace.keep(ctx);
            self.take(message);
        }
        self.emptied = messages;
    }
}

impl Handler<StandingChanged> for Router {
    type Result = ();

    fn handle(&mut self, changed: StandingChanged, _: &mut Context<Self>) {
        match changed.standing {
            VoterState::Suspected => self.suspected.insert(changed.node),
            VoterState::Trusted | VoterState::Me => self.suspected.remove(&changed.node),
        };
        self.roster.office.calm.set(self.suspected.is_empty());
    }
}

impl Handler<Restarted> for Router {
    type Result = ();

    fn handle(&mut self, Restarted(node): Restarted, _: &mut Context<Self>) {
        self.now = self.ways.clock.now();
        self.routing.restarted(self.now.mono, node);
        self.decide(|routing, now, doubtful, out| routing.wake(now.mono, doubtful, out));
        self.carry_out(Cause::NONE);
    }
}

impl Handler<Reconnected> for Router {
    type Result = ();

    fn handle(&mut self, Reconnected(node): Reconnected, _: &mut Context<Self>) {
        self.now = self.ways.clock.now();
        self.decide(|routing, now, _, out| routing.reconnected(now.mono, node, out));
        self.carry_out(Cause::NONE);
        self.roster.at_work().for_each(|coordinator| coordinator.do_send(Repeat(node)));
        self.repeat_finished(node);
    }
}

impl Handler<Forget> for Router {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, forget: Forget, _: &mut Context<Self>) -> Self::Result {
        self.routing.forget(self.ways.clock.mono(), forget.0);
        let told: Vec<_> =
            self.roster.at_work().map(|coordinator| coordinator.send(forget)).collect();
        Box::pin(async move {
            // `Err`: that coordinator has ended, and its rounds with it.
            let _ = futures::future::join_all(told).await;
        })
    }
}
