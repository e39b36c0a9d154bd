//! Replica: the actor that owns this node's copy of the data.
//!
//! It answers the coordinators, anti-entropy and scans of all nodes. Queries are answered from the
//! store, which shows only durable records, and the `loader` reads their rows from the disk. Anything
//! that may write goes through the `queue` to the `writer` thread, and is answered once the change is
//! durable. A slow commit therefore does not delay queries.
//!
//! If the queue is full, the replica answers [`NoVote`](message::NoVote) immediately, and the round
//! continues with the other replicas.
//!
//! Callers on the same thread use a [`ReplicaHandle`]. The actor [`Replica`] serves other threads,
//! the writer's results, and messages that must stay in order.

pub mod anti_entropy;
mod chain;
pub(crate) mod change_feed;
mod fence;
mod handle;
mod hold;
pub(crate) mod lease_index;
mod lister;
mod listing;
mod loader;
mod members;
mod mover;
mod open_pages;
mod overlay;
mod protocol;
pub(crate) mod prune;
mod queue;
mod scan_batches;
mod startup_scan;
pub(crate) mod subscription_index;
pub(crate) mod sweep_index;
pub mod timer_index;
mod walks;
pub mod watchers;
mod writer;

pub use chain::{ChainTimes, Chains};
pub use handle::ReplicaHandle;
pub use hold::{HoldRequest, ReplicaSnapshot};
pub use mover::{AskReadyRanges, Mover, MoverDeps, StartMoves};
pub use protocol::ReplicaProtocol;
pub use queue::{Queue, Shared, Work};
pub use walks::PendingWalks;
pub use writer::{Writer, WriterDeps};

use crate::{
    common::shards::{Shards, YieldCounter},
    flow::{Actor as FlowActor, Origin, Recorder, Route},
    messages::{
        AskInventory, Forget, FromNode, Install, Inventory, LocalGet, LocalPage, LocalRows,
        MessageBatcher, Progress, Prune, Resend, RoleChange, WritePages,
    },
};
use actix::{
    Actor, AsyncContext, Context, Handler, Message, MessageResult, Recipient, ResponseFuture,
};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::pages::PageStore;
use simpledynamo_protocol::{message, record::Record, ring::NodeId};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

const FROM_MEMBERSHIP: Route<'_> = Route::new(FlowActor::Membership, FlowActor::Replica);
const FROM_MOVER: Route<'_> = Route::new(FlowActor::Mover, FlowActor::Replica);
const FROM_SYNC: Route<'_> = Route::new(FlowActor::Sync, FlowActor::Replica);

/// An answer that waits for its commit.
#[derive(Debug)]
pub struct PendingAnswer {
    pub to: NodeId,
    pub message: message::Message,
    pub origin: Origin,
    /// The stamp of the request.
    pub epoch: u64,
}

/// Writer thread → replica: a batch is durable, so its answers may be sent.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Committed {
    pub out: Vec<PendingAnswer>,
    /// With chains: whether this node votes and is in sync in all its ranges.
    pub in_sync: Option<bool>,
}

/// Stopper → replica: accept no more work. The writer exits when its queue is empty.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Close;

/// The local actors that receive the replica's answers.
#[derive(Clone)]
pub struct LocalRecipients {
    pub routers: Shards<MessageBatcher>,
    pub anti_entropy: Recipient<FromNode>,
    pub mover: Recipient<FromNode>,
    pub scan: Recipient<FromNode>,
    pub membership: Recipient<Progress>,
    pub recorder: Recorder,
}

pub struct Replica {
    handle: ReplicaHandle,
    /// With chains, whether this replica is in sync. `None` with quorums.
    in_sync: Option<bool>,
    overflow: VecDeque<Work>,
    yields: YieldCounter,
    groups: Option<(KeyGroups, Arc<dyn PageStore>)>,
}

impl Replica {
    /// With chains, the actor also sends the writer its timeout ticks.
    #[must_use]
    pub fn new(handle: ReplicaHandle) -> Replica {
        let in_sync = handle.has_chains().then_some(false);
        Replica {
            handle,
            in_sync,
            overflow: VecDeque::new(),
            yields: YieldCounter::default(),
            groups: None,
        }
    }

    /// Lets [`LocalGet`] find the members of key groups.
    #[must_use]
    pub(crate) fn with_groups(self, groups: &KeyGroups, pages: Arc<dyn PageStore>) -> Replica {
        Replica { groups: Some((groups.clone(), pages)), ..self }
    }

    /// Makes the actor yield regularly, because other threads fill its mailbox.
    #[must_use]
    pub(crate) fn on_worker(mut self) -> Replica {
        self.yields = YieldCounter::of(true);
        self
    }

    /// Queues work that must not be lost, in order. If the queue is full, the work waits in
    /// `overflow`, which stays small: anti-entropy fetches more only after its records have passed
    /// the queue.
    fn enqueue_reliably(&mut self, work: Work) {
        self.overflow.push_back(work);
        self.drain_overflow();
    }

    fn drain_overflow(&mut self) {
        while let Some(work) = self.overflow.pop_front() {
            if let Some(work) = self.handle.enqueue_reliably(work) {
                return self.overflow.push_front(work);
            }
        }
    }
}

fn waited(from: u64, to: u64) -> u32 {
    u32::try_from(to.saturating_sub(from)).unwrap_or(u32::MAX)
}

impl Actor for Replica {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if self.in_sync.is_some() {
            ctx.run_interval(chain::TICK, |replica, _| replica.handle.enqueue(Work::Tick));
        }
    }
}

impl Handler<Forget> for Replica {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, message: Forget, _: &mut Context<Self>) -> Self::Result {
        self.handle.locals().recorder.note_call(FROM_MEMBERSHIP, &message);
        let Forget(node) = message;
        let (done, forgotten) = oneshot::channel();
        self.enqueue_reliably(Work::Forget { node, done });
        Box::pin(async move {
            // `Err` means that the writer has exited, so the peer's votes cannot be counted anyway.
            let _ = forgotten.await;
        })
    }
}

impl Handler<Resend> for Replica {
    type Result = ();

    fn handle(&mut self, message: Resend, ctx: &mut Context<Self>) {
        if self.handle.locals().recorder.intercept(FROM_MEMBERSHIP, &message, ctx) {
            return;
        }
        let Resend(node) = message;
        // Only chains resend from the replica. With quorum replication, the coordinators resend.
        if self.handle.has_chains() {
            self.handle.enqueue(Work::Resend(node));
        }
    }
}

impl Handler<FromNode> for Replica {
    type Result = ();

    fn handle(&mut self, delivery: FromNode, ctx: &mut Context<Self>) {
        self.yields.count(ctx);
        self.handle.locals().recorder.turn_if_worker();
        self.handle.take(delivery);
    }
}

impl Handler<Install> for Replica {
    type Result = ();

    fn handle(&mut self, message: Install, ctx: &mut Context<Self>) {
        let route = if message.is_transfer { FROM_MOVER } else { FROM_SYNC };
        if self.handle.locals().recorder.intercept(route.key(&message.key), &message, ctx) {
            return;
        }
        let Install { key, record, is_transfer } = message;
        self.enqueue_reliably(Work::Install { key, record, is_transfer });
    }
}

impl Handler<RoleChange> for Replica {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, change: RoleChange, _: &mut Context<Self>) -> Self::Result {
        self.handle.locals().recorder.note_call(FROM_MEMBERSHIP, &change);
        let (done, durable) = oneshot::channel();
        self.enqueue_reliably(Work::RoleChange { change, done });
        // `Err`: the writer exited before the change was durable.
        Box::pin(async move { durable.await.is_ok() })
    }
}

impl Handler<WritePages> for Replica {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, write: WritePages, _: &mut Context<Self>) -> Self::Result {
        let (done, durable) = oneshot::channel();
        self.enqueue_reliably(Work::Pages { write, done });
        Box::pin(async move { durable.await.is_ok() })
    }
}

impl Handler<AskInventory> for Replica {
    type Result = ResponseFuture<Option<Inventory>>;

    fn handle(&mut self, _: AskInventory, _: &mut Context<Self>) -> Self::Result {
        let (done, inventory) = oneshot::channel();
        self.enqueue_reliably(Work::Inventory(done));
        Box::pin(async move { inventory.await.ok() })
    }
}

impl Handler<Prune> for Replica {
    type Result = ResponseFuture<Option<bool>>;

    fn handle(&mut self, request: Prune, _: &mut Context<Self>) -> Self::Result {
        let (done, has_removed) = oneshot::channel();
        self.enqueue_reliably(Work::Prune(request, done));
        Box::pin(async move { has_removed.await.ok() })
    }
}

impl Handler<timer_index::RefillTimers> for Replica {
    type Result = ResponseFuture<Option<bool>>;

    fn handle(&mut self, _: timer_index::RefillTimers, _: &mut Context<Self>) -> Self::Result {
        let (done, has_more) = oneshot::channel();
        self.enqueue_reliably(Work::RefillTimers(done));
        Box::pin(async move { has_more.await.ok() })
    }
}

impl Handler<Committed> for Replica {
    type Result = ();

    fn handle(&mut self, committed: Committed, _: &mut Context<Self>) {
        let LocalRecipients { recorder, membership, .. } = self.handle.locals();
        recorder.turn();
        if let Some(in_sync) = committed.in_sync.filter(|_| committed.in_sync != self.in_sync) {
            self.in_sync = Some(in_sync);
            membership.do_send(Progress { in_sync, caught_up: in_sync, copied: 0 });
        }
        self.drain_overflow();
        for out in committed.out {
            self.handle.send_answer(out);
        }
    }
}

impl Handler<LocalGet> for Replica {
    type Result = Option<Record>;

    fn handle(&mut self, LocalGet { key }: LocalGet, _: &mut Context<Self>) -> Self::Result {
        self.record_of(&key)
    }
}

impl Handler<LocalPage> for Replica {
    type Result = MessageResult<LocalPage>;

    fn handle(&mut self, page: LocalPage, _: &mut Context<Self>) -> Self::Result {
        let rows = listing::local_page(self.handle.store(), page.from, page.rows);
        MessageResult(rows.unwrap_or_else(|error| {
            self.handle.fatal().store(&error);
            LocalRows::default()
        }))
    }
}

impl Handler<Close> for Replica {
    type Result = ();

    fn handle(&mut self, _: Close, _: &mut Context<Self>) {
        self.handle.close();
    }
}
