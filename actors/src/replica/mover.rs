//! Mover: the actor that does this node's part of each range's move.
//!
//! While a range is copied, each newcomer runs [transfers](CatchUp::transfer) until one finds little
//! to copy. In the joint phase, every node of the new list runs one more. The node is *ready* for the
//! next phase once it also has the pages of these records.
//!
//! Progress is not stored. After a restart, a transfer finds by its digests what is left.

use super::{PendingWalks, Replica};
use crate::{
    bridge::BridgeSender,
    common::context::NodeContext,
    flow::Cause,
    messages::{Completed, Entry, Execute, Forget, FromNode, Install, Routers, Verdict},
    storage::space::DiskSpace,
};
use actix::{
    Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture,
};
use simpledynamo_protocol::{
    command::Command,
    message::{self, RpcId},
    pages::schedule::Barrier,
    record::Key,
    register::catchup::{CatchUp, Step},
    ring::{
        RangeId, Ring,
        map::{MovePhase, Range},
    },
    time::Time,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::oneshot;

const TICK: Duration = Duration::from_millis(10);
/// Copying ends after a pass that copied at most this many rows or took at most this long, or after
/// this many passes.
const LITTLE: (u64, Duration) = (1_000, Duration::from_secs(1));
const PASSES_MAX: u32 = 8;
/// The bits of an RPC's sequence number below those that identify its transfer.
const TRANSFER_SHIFT: u32 = 32;

/// Ring service → mover: requests the ranges for which this node is ready, each with the
/// [epoch](Range::copy_epoch) of its phase. Their records are durable after the replica's next
/// commit.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Vec<(RangeId, u64)>")]
pub struct AskReadyRanges;

/// Membership → mover: this node votes, so it may take part in moves.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct StartMoves;

pub struct MoverDeps {
    pub node: NodeContext,
    pub routers: Routers,
    pub replica: Addr<Replica>,
    pub bridge: BridgeSender,
    pub space: Arc<DiskSpace>,
    pub walks: PendingWalks,
}

enum MoveStage {
    /// The node copies one range at a time, so that the copying does not crowd out its clients.
    Queued,
    Running {
        since: Time,
    },
    AwaitingPages(Barrier),
    Ready,
}

struct RangeTransfer {
    range: RangeId,
    phase: MovePhase,
    epoch: u64,
    catch_up: CatchUp,
    stage: MoveStage,
    passes: u32,
}

pub struct Mover {
    deps: MoverDeps,
    ring: Ring,
    /// By their numbers, which are the upper part of their RPC ids.
    transfers: BTreeMap<u64, RangeTransfer>,
    last_rpc: RpcId,
    is_started: bool,
    is_tick_scheduled: bool,
}

impl Mover {
    /// The actor is idle until it receives [`StartMoves`]. `rpc` is the first RPC id.
    #[must_use]
    pub fn new(deps: MoverDeps, rpc: RpcId) -> Mover {
        let (ring, transfers) = (deps.node.ring.get(), BTreeMap::new());
        Mover { deps, ring, transfers, last_rpc: rpc, is_started: false, is_tick_scheduled: false }
    }

    /// Replaces the transfers by those that the current map requires.
    fn follow_map(&mut self, ctx: &mut Context<Self>) {
        let (me, ring) = (self.deps.node.me, self.ring.clone());
        #[cfg(feature = "broken-rules")]
        let ring = crate::broken::ring::for_mover(ring);
        self.transfers.retain(|_, it| ring.range(it.range).copy_epoch() == it.epoch);
        for transfer in self.transfers.values_mut() {
            transfer.catch_up.adopt(ring.clone());
        }
        let takes_part = |range: &&Range| {
            range.joint().contains(&me) || range.newcomers().any(|node| node == me)
        };
        for range in ring.map().ranges.iter().filter(takes_part).filter(|_| self.is_started) {
            let is_new = self.transfers.values().all(|transfer| transfer.range != range.id);
            let Some(phase) = range.phase().filter(|_| is_new) else { continue };
            self.last_rpc.n += 1 << TRANSFER_SHIFT;
            let catch_up = CatchUp::transfer(me, ring.clone(), range.id, self.last_rpc);
            let (epoch, stage) = (range.copy_epoch(), MoveStage::Queued);
            let transfer =
                RangeTransfer { range: range.id, phase, epoch, catch_up, stage, passes: 0 };
            self.transfers.insert(self.last_rpc.n >> TRANSFER_SHIFT, transfer);
        }
        self.advance(ctx);
    }

    fn refresh(&mut self, ctx: &mut Context<Self>) {
        if self.deps.node.ring.refresh(&mut self.ring) {
            self.follow_map(ctx);
        }
    }

    /// Starts queued transfers, handles timeouts, and notices copied pages.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let is_short = self.deps.space.measure().headroom.is_short();
        for number in Vec::from_iter(self.transfers.keys().copied()) {
            let is_copying = |it: &RangeTransfer| {
                it.phase == MovePhase::Copying
                    && matches!(it.stage, MoveStage::Running { .. })
                    && it.catch_up.is_busy()
            };
            let is_busy = self.transfers.values().any(is_copying);
            let (walks, ring) = (self.deps.walks.clone(), self.ring.clone());
            self.run(number, ctx, |transfer, now, out| {
                transfer.catch_up.set_disk_full(is_short);
                let in_range = |key: &Key| ring.range_of_key(key) == transfer.range;
                match transfer.stage {
                    MoveStage::Queued if transfer.phase == MovePhase::Joint || !is_busy => {
                        transfer.stage = MoveStage::Running { since: now };
                        transfer.catch_up.start(now, out);
                    }
                    MoveStage::Running { .. } => transfer.catch_up.wake(now, out),
                    MoveStage::AwaitingPages(barrier) if walks.has_passed(barrier, in_range) => {
                        transfer.stage = MoveStage::Ready;
                    }
                    _ => {}
                }
            });
        }
        let has_work = self.transfers.values().any(|it| !matches!(it.stage, MoveStage::Ready));
        if has_work && !std::mem::replace(&mut self.is_tick_scheduled, true) {
            ctx.run_later(TICK, |mover, ctx| {
                mover.is_tick_scheduled = false;
                mover.refresh(ctx);
                mover.advance(ctx);
            });
        }
    }

    /// Runs one step of a transfer, and executes its effects.
    fn run(
        &mut self,
        number: u64,
        ctx: &mut Context<Self>,
        step: impl FnOnce(&mut RangeTransfer, Time, &mut Vec<Step>),
    ) {
        let Some(transfer) = self.transfers.get_mut(&number) else { return };
        let MoverDeps { node, replica, bridge, walks, .. } = &self.deps;
        let NodeContext { me, clock, metrics, .. } = node;
        let (now, epoch, mut steps, mut repairs) = (clock.mono(), transfer.epoch, vec![], vec![]);
        step(transfer, now, &mut steps);
        for step in steps {
            match step {
                Step::Send { to, message } if to == *me => {
                    replica.do_send(FromNode { from: to, message, cause: Cause::NONE, epoch });
                }
                Step::Send { to, message } => {
                    bridge.send_stamped(to, &message, epoch, Cause::NONE);
                }
                Step::Install { key, record } => {
                    metrics.moved_bytes.add(key.len() + record.bytes());
                    // The transfer may end before the writer has seen the record.
                    if record.pages.is_some() {
                        walks.add_incomplete(&key);
                    }
                    replica.do_send(Install { key, record, is_transfer: true });
                }
                Step::Repair { key } => repairs.push(key),
                Step::Commit { .. } | Step::AwaitPages => debug_assert!(false, "{step:?}"),
                Step::InSync { copied, .. } => {
                    transfer.passes += 1;
                    let is_brief = matches!(transfer.stage, MoveStage::Running { since } if now.since(since) <= LITTLE.1);
                    let is_last = transfer.phase == MovePhase::Joint
                        || copied <= LITTLE.0
                        || is_brief
                        || transfer.passes >= PASSES_MAX;
                    transfer.stage = match is_last {
                        true => MoveStage::AwaitingPages(walks.schedule().barrier()),
                        false => MoveStage::Queued,
                    };
                }
            }
        }
        for key in repairs {
            self.repair(number, key, ctx);
        }
    }

    /// Has the key's coordinator write it again, under the joint quorums.
    fn repair(&self, number: u64, key: Key, ctx: &mut Context<Self>) {
        let (reply, completed) = oneshot::channel();
        let execute = Execute { key: key.clone(), command: Command::Rewrite, keep: false, reply };
        self.deps.node.metrics.repairs.increment();
        self.deps.routers.submit(execute, Entry::Admitted);
        ctx.spawn(completed.into_actor(self).map(move |completed, mover, ctx| {
            let ok = matches!(completed, Ok(Completed { verdict: Verdict::Reply(_), .. }));
            mover.refresh(ctx);
            mover.run(number, ctx, |it, now, out| it.catch_up.repaired(now, &key, ok, out));
        }));
    }

    fn await_next_map(&self, ctx: &mut Context<Self>) {
        let mut maps = self.deps.node.ring.subscribe();
        let known = self.ring.epoch();
        let changed = async move { maps.wait_for(|ring| ring.epoch() > known).await.is_ok() };
        ctx.spawn(changed.into_actor(self).map(|_, mover, ctx| {
            mover.refresh(ctx);
            mover.await_next_map(ctx);
        }));
    }
}

impl Actor for Mover {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.await_next_map(ctx);
    }
}

impl Handler<StartMoves> for Mover {
    type Result = ();

    fn handle(&mut self, _: StartMoves, ctx: &mut Context<Self>) {
        self.is_started = true;
        self.deps.node.ring.refresh(&mut self.ring);
        self.follow_map(ctx);
    }
}

impl Handler<FromNode> for Mover {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        let rpc = match &message {
            message::Message::Digests(body) => body.rpc,
            message::Message::Listed(body) => body.rpc,
            message::Message::Records(body) => body.rpc,
            other => return log::debug!("from {from}: not for the mover: {other}"),
        };
        self.refresh(ctx);
        self.run(rpc.n >> TRANSFER_SHIFT, ctx, |transfer, now, out| {
            transfer.catch_up.message(now, from, message, out);
        });
    }
}

impl Handler<Forget> for Mover {
    type Result = ();

    fn handle(&mut self, Forget(node): Forget, ctx: &mut Context<Self>) {
        for number in Vec::from_iter(self.transfers.keys().copied()) {
            self.run(number, ctx, |transfer, now, out| transfer.catch_up.forget(now, node, out));
        }
    }
}

impl Handler<AskReadyRanges> for Mover {
    type Result = MessageResult<AskReadyRanges>;

    fn handle(&mut self, _: AskReadyRanges, ctx: &mut Context<Self>) -> Self::Result {
        self.advance(ctx);
        let ready = self.transfers.values().filter(|it| matches!(it.stage, MoveStage::Ready));
        MessageResult(ready.map(|transfer| (transfer.range, transfer.epoch)).collect())
    }
}
