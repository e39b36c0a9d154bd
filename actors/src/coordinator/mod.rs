//! Per-key coordinator: the actor that runs a key's consensus rounds, in request order.
//!
//! It wraps the state machine [`Proposer`]. All its messages come from the router, and the
//! proposer's effects go to the local replica, the peers and the router.
//!
//! A coordinator has no timer: the router wakes it at the time in its `CoordinatorStatus`. An idle
//! coordinator can be reassigned to another key, and then moves its state to the proposer cache. It
//! also does so if the idle coordinators would exceed their memory budget.

pub(crate) mod cache;
mod shared;
mod trace;

use crate::{
    bridge::{BridgeSender, send_queue::FrameNumber},
    broken::{Rule, is_broken},
    common::{context::NodeContext, expiration_feed::PendingExpiration, metrics::RoundClassifier},
    flow::{Actor as FlowActor, Cause, Recorder, Route, is_observed},
    messages::{Forget, FromNode, MessageBatcher, Resend, Retire, RingChanged, Wake},
    replica::ReplicaHandle,
};
use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler};
use simpledynamo_protocol::{
    effect::{Effect, Effects, Note},
    message,
    pages::PageAccess,
    record::Key,
    register::proposer::Proposer,
    ring::NodeId,
    time::Now,
};
use std::rc::Rc;

use shared::KeyQuorums;
pub(crate) use shared::{CoordinatorShared, CoordinatorStatus};
use trace::RequestTracker;

const FROM_ROUTER: Route<'_> = Route::new(FlowActor::Router, FlowActor::Coordinator);

/// The dependencies that all coordinators of a shard share.
pub struct CoordinatorDeps {
    pub node: NodeContext,
    pub router: MessageBatcher,
    pub replica: ReplicaHandle,
    pub bridge: BridgeSender,
    pub recorder: Recorder,
    pub pages: PageAccess,
}

impl CoordinatorDeps {
    /// The delivery point of a message that the router handles, refuses or discards.
    pub(crate) fn intercept(&self, to: FlowActor, delivery: &FromNode) -> bool {
        delivery.intercept(&self.recorder, to, &self.router, MessageBatcher::put)
    }
}

pub struct Coordinator {
    key: Key,
    /// Behind an `Rc`, so that the dependencies stay in the CPU cache and cost no memory per key.
    deps: Rc<CoordinatorDeps>,
    shared: Rc<CoordinatorShared>,
    status: Rc<CoordinatorStatus>,
    proposer: Option<Proposer>,
    /// This coordinator's part of [`CoordinatorShared::idle_bytes`].
    idle_bytes: usize,
    /// The current round's requests that may wait in the queue of a link.
    waiting_frames: Vec<(NodeId, FrameNumber)>,
    /// The stamp of the proposer's messages: the epoch since which its range has its quorums.
    since: u64,
    /// The epoch of the map at which `since` was last checked.
    checked: u64,
    effects: Effects,
    now: Now,
    rounds: RoundClassifier,
    requests: RequestTracker,
    pending_expiration: Option<PendingExpiration>,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::Tamper,
}

impl Coordinator {
    pub(crate) fn new(
        key: Key,
        deps: Rc<CoordinatorDeps>,
        shared: Rc<CoordinatorShared>,
        status: Rc<CoordinatorStatus>,
    ) -> Coordinator {
        Coordinator {
            key,
            deps,
            shared,
            status,
            proposer: None,
            idle_bytes: 0,
            waiting_frames: Vec::new(),
            since: 0,
            checked: 0,
            effects: Effects::new(),
            now: Now::default(),
            rounds: RoundClassifier::default(),
            requests: RequestTracker::default(),
            pending_expiration: None,
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
        }
    }

    /// Becomes the coordinator of `key`, if it is not already.
    fn switch_to(&mut self, key: &Key) {
        if self.proposer.is_some() && self.key == *key {
            return self.follow_ring();
        }
        self.leave_key();
        let KeyQuorums { config, joint, since } = self.shared.quorums(key);
        (self.since, self.checked) = (since, self.shared.ring.borrow().epoch());
        let (cached, rpc) = self.shared.proposer_parts(key, since);
        #[cfg(feature = "broken-rules")]
        self.tamper.begin(key.clone(), config.clone(), rpc);
        let seed = rpc.caller ^ rpc.incarnation << 32 ^ u64::from(config.me.0) << 48;
        self.proposer = Some(
            Proposer::new(key.clone(), config, cached, rpc, seed)
                .with_joint(joint)
                .with_pages(self.deps.pages.clone()),
        );
        (self.key, self.rounds, self.requests) =
            (key.clone(), RoundClassifier::default(), RequestTracker::default());
    }

    /// Gives the proposer the quorums of the router's map, if they have changed.
    fn follow_ring(&mut self) {
        let epoch = self.shared.ring.borrow().epoch();
        if std::mem::replace(&mut self.checked, epoch) == epoch {
            return;
        }
        let KeyQuorums { config, joint, since } = self.shared.quorums(&self.key);
        if std::mem::replace(&mut self.since, since) != since {
            if is_broken(Rule::RoundHasOneMap) {
                return;
            }
            let now = self.deps.node.clock.now();
            self.step(self.round_cause(), |proposer, out| {
                proposer.reconfigure(now, config, joint, out)
            });
        }
    }

    /// Keeps the value for the key's next request only if it fits the budget of idle coordinators.
    fn limit_idle_memory(&mut self) {
        if self.status.is_idle() {
            self.set_idle_bytes(self.proposer.as_ref().map_or(0, Proposer::cached_bytes));
            if self.shared.idle_bytes.get() > self.shared.idle_bytes_max {
                self.leave_key();
            }
        }
    }

    fn set_idle_bytes(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.idle_bytes, bytes);
        self.shared.idle_bytes.update(|sum| sum - old + bytes);
    }

    fn leave_key(&mut self) {
        self.set_idle_bytes(0);
        if let Some(proposer) = self.proposer.take() {
            debug_assert!(proposer.is_idle(), "the router takes keys from idle coordinators only");
            self.shared.cache.borrow_mut().put(
                self.key.clone(),
                proposer.into_cached(),
                self.since,
            );
        }
    }

    /// Runs one step of the proposer and executes its effects. A negative control may tamper with
    /// the input and output.
    #[cfg(feature = "broken-rules")]
    fn step(&mut self, cause: Cause, step: impl FnOnce(&mut Proposer, &mut Effects)) {
        let Some(proposer) = &mut self.proposer else { return };
        self.tamper.step(proposer, self.deps.node.clock.now(), &mut self.effects, step);
        self.apply_effects(cause);
    }

    #[cfg(not(feature = "broken-rules"))]
    fn step(&mut self, cause: Cause, step: impl FnOnce(&mut Proposer, &mut Effects)) {
        let Some(proposer) = &mut self.proposer else { return };
        step(proposer, &mut self.effects);
        self.apply_effects(cause);
    }

    /// Returns the current round's flow record, as the cause of timeouts and resends.
    fn round_cause(&self) -> Cause {
        let (id, at) = (self.requests.round, self.deps.recorder.now());
        Cause { id, at, keep: false }
    }

    /// Executes the effects of the state machine. `cause` is the message that led to them.
    fn apply_effects(&mut self, cause: Cause) {
        let CoordinatorDeps { node, router, replica, bridge, recorder, .. } = &*self.deps;
        let NodeContext { me, metrics, expirations, claims, .. } = node;
        let (from, epoch) = (*me, self.since);
        let mut cause = Cause { keep: self.requests.keeps(cause), ..cause };
        for effect in self.effects.drain(..) {
            self.rounds.sent(*me, &effect, metrics);
            match effect {
                Effect::Send { to, message } => {
                    let origin = self.requests.origin(cause, &message);
                    let is_answer = matches!(
                        message,
                        message::Message::Answer(_) | message::Message::Holding(_)
                    );
                    if to != from {
                        if is_answer {
                            bridge.send(to, &message, origin);
                        } else if let Some(frame) =
                            bridge.send_withdrawable(to, &message, epoch, origin)
                        {
                            self.waiting_frames.push((to, frame));
                        }
                        continue;
                    }
                    if is_answer {
                        let cause = recorder.local(&message, origin);
                        router.put(FromNode { from, message, cause, epoch: 0 });
                    } else {
                        let cause = recorder.local_request(&message, origin);
                        replica.take(FromNode { from, message, cause, epoch });
                    }
                }
                Effect::Begin { key, above } => replica.begin(key, above, epoch, cause),
                Effect::Expired(keys) => expirations.report(keys),
                Effect::Claimed(entity, header) => claims.report(&entity, &header),
                // Only chain replication emits this effect.
                Effect::List { .. } => {}
                Effect::Note(note) => {
                    if matches!(note, Note::Quorum { .. } | Note::Abandoned { .. }) {
                        withdraw(bridge, &mut self.waiting_frames);
                    }
                    let id = recorder.record(|record| {
                        trace::describe(record, note, from, &self.key, cause);
                    });
                    // In the trace, each decision becomes the cause of the effects after it.
                    // `Serves` is not a decision, so the cause stays.
                    match note {
                        Note::Serves { .. } => {}
                        Note::Round { .. } => (cause.id, self.requests.round) = (id, id),
                        Note::Quorum { .. }
                        | Note::WriteBack
                        | Note::Abandoned { .. }
                        | Note::BackOff { .. } => cause.id = id,
                    }
                }
                // Only acceptors emit this effect.
                Effect::Persist(_) => {}
            }
        }
        let is_pending = self.proposer.as_ref().is_some_and(Proposer::awaits_expirations);
        self.pending_expiration = is_pending.then(|| expirations.pending());
        let next = self.proposer.as_ref().and_then(Proposer::next_wake);
        self.status.wake_at.set(next);
        if let Some(at) = next {
            self.shared.wake_by(at);
        }
    }
}

/// Withdraws the requests of a round that has ended.
fn withdraw(bridge: &BridgeSender, frames: &mut Vec<(NodeId, FrameNumber)>) {
    while let Some((to, frame)) = frames.pop() {
        if !is_broken(Rule::EndedRoundsWithdrawn) {
            bridge.withdraw(to, frame);
        }
    }
}

impl Actor for Coordinator {
    type Context = Context<Self>;
}

impl Handler<FromNode> for Coordinator {
    type Result = ();

    fn handle(&mut self, delivery: FromNode, ctx: &mut Context<Self>) {
        // A held message stays unread, so this coordinator keeps its key.
        let to = FlowActor::Coordinator;
        if is_observed()
            && delivery.intercept(&self.deps.recorder, to, &ctx.address(), Addr::do_send)
        {
            return;
        }
        self.status.unread.update(|unread| unread - 1);
        if let message::Message::Request(request) = &delivery.message {
            self.switch_to(&request.key);
        }
        let receipt = self.deps.recorder.receipt(delivery.from, &delivery.message, delivery.cause);
        // A `Begin` names no ballot, so only its stamp shows that an answer is for older quorums.
        let is_new_ballot = delivery.from == self.deps.node.me
            && matches!(delivery.message, message::Message::Promise(_));
        let is_outdated =
            is_new_ballot && delivery.epoch != self.since && !is_broken(Rule::OwnPromiseHasOneMap);
        let Some(proposer) = self.proposer.as_mut().filter(|_| !is_outdated) else {
            return self.deps.recorder.finish_receipt(receipt);
        };
        proposer.set_thrifty(self.shared.is_thrifty(proposer.voters()));
        if matches!(delivery.message, message::Message::Request(_)) {
            proposer.set_round_trip(self.shared.round_trips.borrow().slowest_of(proposer.voters()));
            proposer.set_proximity(self.shared.proximity.borrow().clone());
            proposer.set_watermarks(self.shared.watermarks.borrow().clone());
        }
        if is_new_ballot {
            // Another replica coordinates only if the first one is late, and so is not responsive.
            let is_first = proposer.is_first_replica();
            proposer
                .set_responsive(|peer| is_first && self.shared.responsive.borrow().contains(&peer));
        }
        if proposer.needs_time(&delivery.message) {
            self.now = self.deps.node.clock.now();
        }
        let now = self.now;
        self.rounds.heard(&delivery.message);
        if self.deps.recorder.is_on() {
            self.requests.track(&delivery.message, delivery.cause);
        }
        #[cfg(feature = "broken-rules")]
        let messages = self.tamper.incoming(delivery.from, delivery.message);
        #[cfg(not(feature = "broken-rules"))]
        let messages = [(delivery.from, delivery.message)];
        let deps = self.deps.clone();
        for (from, message) in messages {
            self.step(delivery.cause, |proposer, out| match message {
                message::Message::Request(request) => {
                    proposer.request_with_hint(now, request, |key| deps.replica.hint(key), out);
                }
                message => proposer.message(now, from, message, out),
            });
        }
        self.deps.recorder.finish_receipt(receipt);
        self.limit_idle_memory();
    }
}

impl Handler<Wake> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: Wake, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER.key(&self.key), &message, ctx) {
            return;
        }
        let now = self.deps.node.clock.now();
        self.step(self.round_cause(), |proposer, out| proposer.wake(now, out));
        self.limit_idle_memory();
    }
}

impl Handler<RingChanged> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: RingChanged, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER.key(&self.key), &message, ctx) {
            return;
        }
        self.follow_ring();
    }
}

impl Handler<Resend> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: Resend, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER.key(&self.key), &message, ctx) {
            return;
        }
        let Resend(node) = message;
        self.step(self.round_cause(), |proposer, out| proposer.resend(node, out));
    }
}

impl Handler<Forget> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: Forget, _: &mut Context<Self>) {
        self.deps.recorder.note_call(FROM_ROUTER.key(&self.key), &message);
        let Forget(node) = message;
        if let Some(proposer) = &mut self.proposer {
            proposer.forget(node);
        }
    }
}

impl Handler<Retire> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: Retire, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_ROUTER.key(&self.key), &message, ctx) {
            return;
        }
        self.leave_key();
        ctx.stop();
    }
}
