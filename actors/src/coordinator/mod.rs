//! The coordinator of one key: carries out the key's requests, in order. It is an actor around
//! [`Proposer`], which decides, and it has the key while the key is in use.
//!
//! All its messages come from the router. What [`Proposer`] wants done goes to the own replica, to
//! peers through the bridge, and back to the router.
//!
//! A coordinator has no timer of its own: its door sign tells the router when to wake it. An idle coordinator may get a
//! request for another key. It then leaves what it knew in a cache, and is the coordinator of that key from then on.

pub(crate) mod cache;
mod shared;
mod trace;

use crate::{
    bridge::BridgeSender,
    common::{
        clock::Clock,
        metrics::{Metrics, RoundWatch},
    },
    flow::{Cause, Recorder},
    messages::{Forget, FromNode, MessageBatcher, Repeat, Retire, Wake},
    replica::Front,
};
use actix::{Actor, ActorContext, Context, Handler};
use simpledynamo_protocol::{
    effect::{Effect, Effects, Note},
    message,
    record::Key,
    register::proposer::Proposer,
    ring::NodeId,
    time::Now,
};
use std::{rc::Rc, sync::Arc};

pub(crate) use shared::{CoordinatorShared, DoorSign};
use trace::Story;

/// Whom a coordinator sends to, and what all coordinators of a node share.
pub struct CoordinatorDeps {
    /// The node.
    pub me: NodeId,
    /// Its clocks.
    pub clock: Clock,
    /// The own router.
    pub router: MessageBatcher,
    /// The own replica.
    pub replica: Front,
    /// The peers.
    pub bridge: BridgeSender,
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// Takes down what is done.
    pub recorder: Recorder,
}

/// The coordinator of one key.
pub struct Coordinator {
    key: Key,
    /// Shared by all keys, so that it stays in the processor's caches and takes no memory for each
    /// key.
    ways: Rc<CoordinatorDeps>,
    office: Rc<CoordinatorShared>,
    sign: Rc<DoorSign>,
    /// `None` before the first request.
    proposer: Option<Proposer>,
    effects: Effects,
    /// When the clocks were read last.
    now: Now,
    watch: RoundWatch,
    story: Story,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::Tamper,
}

impl Coordinator {
    /// An actor that waits for a request on `key`.
    pub(crate) fn new(
        key: Key,
        ways: Rc<CoordinatorDeps>,
        office: Rc<CoordinatorShared>,
        sign: Rc<DoorSign>,
    ) -> Coordinator {
        Coordinator {
            key,
            ways,
            office,
            sign,
            proposer: None,
            effects: Effects::new(),
            now: Now::default(),
            watch: RoundWatch::default(),
            story: Story::default(),
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
        }
    }

    /// Becomes the coordinator of `key`, unless it is.
    fn turn_to(&mut self, key: &Key) {
        if self.proposer.is_some() && self.key == *key {
            return;
        }
        self.leave_key();
        let (config, known, ask) = self.office.hand_out(key);
        #[cfg(feature = "broken-rules")]
        self.tamper.begin(key.clone(), config.clone(), ask);
        let seed = ask.asker ^ ask.incarnation << 32 ^ u64::from(config.me.0) << 48;
        self.proposer = Some(Proposer::new(key.clone(), config, known, ask, seed));
        (self.key, self.watch, self.story) = (key.clone(), RoundWatch::default(), Story::default());
    }

    fn leave_key(&mut self) {
        if let Some(proposer) = self.proposer.take() {
            debug_assert!(proposer.is_idle(), "the router takes keys from idle coordinators only");
            self.office.known.borrow_mut().put(self.key.clone(), proposer.into_known());
        }
    }

    /// One step of the proposer, and its effects. A negative control may change what goes in and
    /// comes out.
    #[cfg(feature = "broken-rules")]
    fn step(&mut self, cause: Cause, step: impl FnOnce(&mut Proposer, &mut Effects)) {
        let Some(proposer) = &mut self.proposer else { return };
        self.tamper.step(proposer, self.ways.clock.now(), &mut self.effects, step);
        self.carry_out(cause);
    }

    #[cfg(not(feature = "broken-rules"))]
    fn step(&mut self, cause: Cause, step: impl FnOnce(&mut Proposer, &mut Effects)) {
        let Some(proposer) = &mut self.proposer else { return };
        step(proposer, &mut self.effects);
        self.carry_out(cause);
    }

    /// The cause of whatever follows from a silence: the round that met it.
    fn of_round(&self) -> Cause {
        let (id, at) = (self.story.round, self.ways.recorder.now());
        Cause { id, at, keep: false }
    }

    /// Executes the effects of the state machine. `cause` is the message that led to them.
    fn carry_out(&mut self, cause: Cause) {
        let CoordinatorDeps { me, router, replica, bridge, metrics, recorder, .. } = &*self.ways;
        let from = *me;
        let mut cause = Cause { keep: self.story.keeps(cause), ..cause };
        for effect in self.effects.drain(..) {
            self.watch.sent(*me, &effect, metrics);
            match effect {
                Effect::Send { to, message } => {
                    let origin = self.story.origin(cause, &message);
                    if to != from {
                        bridge.send(to, &message, origin);
                        continue;
                    }
                    if let answer @ message::Message::Answer(_) = message {
                        let cause = recorder.local(&answer, origin);
                        router.put(FromNode { from, message: answer, cause });
                    } else {
                        let cause = recorder.ask_own(&message, origin);
                        replica.take(from, message, cause);
                    }
                }
                Effect::Begin { key, above } => replica.begin(key, above, cause),
                // Only chains have listings wait.
                Effect::List { .. } => {}
                Effect::Note(note) => {
                    let id = recorder.record(|record| {
                        trace::describe(record, note, from, &self.key, cause);
                    });
                    // The effects after a decision are caused by it. A request that joins a round
                    // changes nothing about the round.
                    match note {
                        Note::Serves { .. } => {}
                        Note::Round { .. } => (cause.id, self.story.round) = (id, id),
                        Note::Quorum { .. }
                        | Note::WriteBack
                        | Note::GivenUp { .. }
                        | Note::BackOff { .. } => cause.id = id,
                    }
                }
                // Only an acceptor persists.
                Effect::Persist(_) => {}
            }
        }
        let next = self.proposer.as_ref().and_then(Proposer::next_wake);
        self.sign.wake_at.set(next);
        if let Some(at) = next {
            self.office.wake_by(at);
        }
    }
}

impl Actor for Coordinator {
    type Context = Context<Self>;
}

impl Handler<FromNode> for Coordinator {
    type Result = ();

    fn handle(&mut self, take: FromNode, _: &mut Context<Self>) {
        self.sign.unread.update(|unread| unread - 1);
        if let message::Message::Request(request) = &take.message {
            self.turn_to(&request.key);
        }
        let receipt = self.ways.recorder.receipt(take.from, &take.message, take.cause);
        let Some(proposer) = &mut self.proposer else {
            return self.ways.recorder.taken_up(receipt);
        };
        proposer.be_thrifty(self.office.calm.get());
        if matches!(take.message, message::Message::Request(_)) {
            proposer.set_watermarks(self.office.watermarks.borrow().clone());
        }
        if proposer.needs_time(&take.message) {
            self.now = self.ways.clock.now();
        }
        let now = self.now;
        self.watch.heard(&take.message);
        if self.ways.recorder.is_on() {
            self.story.asked(&take.message, take.cause);
        }
        #[cfg(feature = "broken-rules")]
        for (from, message) in self.tamper.incoming(take.from, take.message) {
            self.step(take.cause, |proposer, out| proposer.message(now, from, message, out));
        }
        #[cfg(not(feature = "broken-rules"))]
        self.step(take.cause, |proposer, out| proposer.message(now, take.from, take.message, out));
        self.ways.recorder.taken_up(receipt);
    }
}

impl Handler<Wake> for Coordinator {
    type Result = ();

    fn handle(&mut self, _: Wake, _: &mut Context<Self>) {
        let now = self.ways.clock.now();
        self.step(self.of_round(), |proposer, out| proposer.wake(now, out));
    }
}

impl Handler<Repeat> for Coordinator {
    type Result = ();

    fn handle(&mut self, Repeat(node): Repeat, _: &mut Context<Self>) {
        self.step(self.of_round(), |proposer, out| proposer.repeat(node, out));
    }
}

impl Handler<Forget> for Coordinator {
    type Result = ();

    fn handle(&mut self, Forget(node): Forget, _: &mut Context<Self>) {
        if let Some(proposer) = &mut self.proposer {
            proposer.forget(node);
        }
    }
}

impl Handler<Retire> for Coordinator {
    type Result = ();

    fn handle(&mut self, _: Retire, ctx: &mut Context<Self>) {
        self.leave_key();
        ctx.stop();
    }
}
