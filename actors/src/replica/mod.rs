//! The replica of this node: what it stores of every key, and how it answers for it.
//!
//! Coordinators, catch-up and scans of all nodes send their questions here. A query is answered at
//! once from the store, which shows durable records only. Everything that may change something goes
//! to the writer thread (`writer`). Its answers leave when the change is durable. So a disk that
//! stalls delays writes and nothing else.
//!
//! If the writer's queue is full, the answer is [`NoVote`](message::NoVote), at once: the round
//! goes on with the other replicas.
//!
//! | module | what it does |
//! |---|---|
//! | `front` | takes messages by a call, without a mailbox; one for each shard |
//! | `queue` | the work that waits for the writer |
//! | `writer` | decides with the acceptor, commits to the store, lets the answers out |
//! | `overlay` | the writes of a batch before their commit |
//! | `chain` | takes the acceptor's place if the ring has chains |
//! | `inventory` | reads the whole store at a start |
//! | `listing` | answers with digests, rows and records, for catch-up and scans |
//!
//! The actor [`Replica`] is for other threads, for the writer's results, and for what must stay in
//! order.

pub mod anti_entropy;
mod chain;
mod handle;
mod listing;
mod overlay;
mod protocol;
mod queue;
mod startup_scan;
pub mod timer_index;
pub mod watchers;
mod writer;

pub use chain::Chains;
pub use handle::Front;
pub use protocol::ReplicaProtocol;
pub use queue::{Queue, Shared, Work};
pub use writer::{Watch, Writer};

use crate::{
    common::shards::{Pace, Shards},
    flow::{Origin, Recorder},
    messages::{
        Forget, FromNode, Install, LocalGet, LocalPage, LocalRows, MessageBatcher, Part, Progress,
        Repeat,
    },
};
use actix::{
    Actor, AsyncContext, Context, Handler, Message, MessageResult, Recipient, ResponseFuture,
};
use simpledynamo_protocol::{message, record::Record, ring::NodeId};
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// An answer that waits for its commit.
#[derive(Debug)]
pub struct Out {
    /// To whom.
    pub to: NodeId,
    /// What.
    pub message: message::Message,
    /// For flow records.
    pub origin: Origin,
}

/// Writer thread → replica: durable; let these out.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Committed {
    /// The answers, in order.
    pub out: Vec<Out>,
    /// With chains: whether this node votes and holds everything that is committed in all its
    /// ranges.
    pub level: Option<bool>,
}

/// Stopper → replica: take no more work. The writer ends when the queue is empty.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Close;

/// Where the replica's own answers go inside the node.
#[derive(Clone)]
pub struct Locals {
    /// Answers to coordinators.
    pub routers: Shards<MessageBatcher>,
    /// Answers to catch-up and sweep.
    pub sync: Recipient<FromNode>,
    /// Answers to scans.
    pub scan: Recipient<FromNode>,
    /// Where it is told how far this node is.
    pub membership: Recipient<Progress>,
    /// Takes down what comes and goes.
    pub recorder: Recorder,
}

/// The replica store of one node.
pub struct Replica {
    front: Front,
    /// `None` with quorums. With chains: whether this replica is level.
    level: Option<bool>,
    overflow: VecDeque<Work>,
    pace: Pace,
}

impl Replica {
    /// The actor around `front`. With chains it also has the writer check their time-outs.
    #[must_use]
    pub fn new(front: Front) -> Replica {
        let level = front.has_chains().then_some(false);
        Replica { front, level, overflow: VecDeque::new(), pace: Pace::default() }
    }

    /// The same where it gets messages of other threads.
    #[must_use]
    pub(crate) fn apart(mut self) -> Replica {
        self.pace = Pace::of(true);
        self
    }

    /// Adds work that must not be lost, in its order. If the queue is full, the work waits in
    /// `overflow`. There is never much of it, because catch-up lists through the same queue before
    /// it fetches more.
    fn enqueue_surely(&mut self, work: Work) {
        self.overflow.push_back(work);
        self.drain_overflow();
    }

    fn drain_overflow(&mut self) {
        while let Some(work) = self.overflow.pop_front() {
            if let Some(work) = self.front.enqueue_surely(work) {
                return self.overflow.push_front(work);
            }
        }
    }
}

/// Microseconds from one time to another, as a record holds them.
fn waited(from: u64, to: u64) -> u32 {
    u32::try_from(to.saturating_sub(from)).unwrap_or(u32::MAX)
}

impl Actor for Replica {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if self.level.is_some() {
            ctx.run_interval(chain::TICK, |replica, _| replica.front.enqueue(Work::Tick));
        }
    }
}

impl Handler<Forget> for Replica {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, Forget(node): Forget, _: &mut Context<Self>) -> Self::Result {
        let (done, forgotten) = oneshot::channel();
        self.enqueue_surely(Work::Forget { node, done });
        Box::pin(async move {
            // `Err`: the writer has ended, so no vote counts any more.
            let _ = forgotten.await;
        })
    }
}

impl Handler<Repeat> for Replica {
    type Result = ();

    fn handle(&mut self, Repeat(node): Repeat, _: &mut Context<Self>) {
        // With quorums the coordinators ask again.
        if self.front.has_chains() {
            self.front.enqueue(Work::Repeat(node));
        }
    }
}

impl Handler<FromNode> for Replica {
    type Result = ();

    fn handle(&mut self, ask: FromNode, ctx: &mut Context<Self>) {
        let FromNode { from, message, cause } = ask;
        self.pace.keep(ctx);
        self.front.locals().recorder.turn_apart();
        self.front.take(from, message, cause);
    }
}

impl Handler<Install> for Replica {
    type Result = ();

    fn handle(&mut self, Install { key, record }: Install, _: &mut Context<Self>) {
        self.enqueue_surely(Work::Install { key, record });
    }
}

impl Handler<Part> for Replica {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, part: Part, _: &mut Context<Self>) -> Self::Result {
        let (done, durable) = oneshot::channel();
        self.enqueue_surely(Work::Part { part, done });
        // `Err`: the writer has ended before the commit, or with it.
        Box::pin(async move { durable.await.is_ok() })
    }
}

impl Handler<Committed> for Replica {
    type Result = ();

    fn handle(&mut self, committed: Committed, _: &mut Context<Self>) {
        let Locals { recorder, membership, .. } = self.front.locals();
        recorder.turn();
        if let Some(level) = committed.level.filter(|_| committed.level != self.level) {
            self.level = Some(level);
            membership.do_send(Progress { level, caught_up: level, copied: 0 });
        }
        self.drain_overflow();
        for out in committed.out {
            self.front.let_out(out);
        }
    }
}

impl Handler<LocalGet> for Replica {
    type Result = Option<Record>;

    fn handle(&mut self, LocalGet { key }: LocalGet, _: &mut Context<Self>) -> Self::Result {
        self.front.read(&key)
    }
}

impl Handler<LocalPage> for Replica {
    type Result = MessageResult<LocalPage>;

    fn handle(&mut self, page: LocalPage, _: &mut Context<Self>) -> Self::Result {
        let rows = listing::local_page(self.front.store(), page.from, page.rows);
        MessageResult(rows.unwrap_or_else(|error| {
            self.front.fatal().store(&error);
            LocalRows::default()
        }))
    }
}

impl Handler<Close> for Replica {
    type Result = ();

    fn handle(&mut self, _: Close, _: &mut Context<Self>) {
        self.front.close();
    }
}
