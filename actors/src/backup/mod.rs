//! Snapshot service: the actor that takes part in cuts, initiates them, and serves the reads of
//! backups. [`simpledynamo_protocol::backup`] makes its decisions.

mod kept;
mod reads;

pub use kept::KeptSnapshot;

use crate::{
    bridge::BridgeSender,
    common::context::NodeContext,
    flow::Cause,
    messages::{AskSnapshot, FromNode},
    replica::{HoldRequest, ReplicaHandle, ReplicaSnapshot},
    settings::{Replication, Settings},
    storage::{fatal::Fatal, space::DiskSpace},
};
use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, ResponseFuture, WrapFuture};
use simpledynamo_protocol::{
    backup::{
        Cut, CutInitiator, HOLD_MAX, RING_MAPS, ReleaseCause, SnapshotRead, SnapshotReply,
        SnapshotRequest, SnapshotTable,
    },
    effect::{Effect, Effects},
    message::{CommitsHeld, CommitsResumed, CutId, HoldCommits, Message, ResumeCommits},
    ring::NodeId,
    time::{Time, WallMillis},
};
use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// How often leases and the disk are checked while there are snapshots.
const EXPIRE_EVERY: Duration = Duration::from_millis(200);

pub struct SnapshotDeps {
    pub node: NodeContext,
    pub settings: Settings,
    pub bridge: BridgeSender,
    pub replica: ReplicaHandle,
    pub space: Arc<DiskSpace>,
    pub fatal: Fatal,
}

/// A cut that this node has initiated.
struct PendingCut {
    initiator: CutInitiator,
    wall: WallMillis,
    reply: oneshot::Sender<SnapshotReply>,
}

pub struct SnapshotService {
    deps: SnapshotDeps,
    table: SnapshotTable<ReplicaSnapshot>,
    /// Ends the writer's current hold.
    resume: Option<oneshot::Sender<()>>,
    is_expiry_scheduled: bool,
    cuts: BTreeMap<CutId, PendingCut>,
    last_number: u64,
}

impl SnapshotService {
    #[must_use]
    pub fn new(deps: SnapshotDeps) -> SnapshotService {
        let (table, resume, is_expiry_scheduled, cuts, last_number) = Default::default();
        SnapshotService { deps, table, resume, is_expiry_scheduled, cuts, last_number }
    }

    fn send(&self, to: NodeId, message: impl Into<Message>, ctx: &mut Context<Self>) {
        let message = message.into();
        if to == self.deps.settings.me {
            ctx.notify(FromNode { from: to, message, cause: Cause::NONE, epoch: 0 });
        } else {
            self.deps.bridge.send(to, &message, Cause::NONE);
        }
    }

    fn initiate(
        &mut self,
        nodes: &[NodeId],
        ctx: &mut Context<Self>,
    ) -> oneshot::Receiver<SnapshotReply> {
        let SnapshotDeps { settings, node: NodeContext { ring, incarnation, clock, .. }, .. } =
            &self.deps;
        self.last_number += 1;
        let id = CutId { node: settings.me, incarnation: *incarnation, number: self.last_number };
        let invited = ring.get().nodes().filter(|node| nodes.contains(node)).collect();
        let (now, mut out, (reply, taken)) = (clock.now(), Effects::new(), oneshot::channel());
        let initiator = CutInitiator::start(now.mono, id, invited, &mut out);
        self.cuts.insert(id, PendingCut { initiator, wall: now.wall, reply });
        self.execute(out, ctx);
        self.advance(id, ctx, CutInitiator::wake);
        taken
    }

    fn execute(&self, effects: Effects, ctx: &mut Context<Self>) {
        for effect in effects {
            if let Effect::Send { to, message } = effect {
                self.send(to, message, ctx);
            }
        }
    }

    /// Runs one step of a cut's initiator, and replies once the cut has ended.
    fn advance(
        &mut self,
        id: CutId,
        ctx: &mut Context<Self>,
        step: impl FnOnce(&mut CutInitiator, Time, &mut Effects),
    ) {
        let Some(mut cut) = self.cuts.remove(&id) else { return };
        let (now, mut out) = (self.deps.node.clock.mono(), Effects::new());
        step(&mut cut.initiator, now, &mut out);
        self.execute(out, ctx);
        let Some(members) = cut.initiator.members() else {
            let wake = move |service: &mut Self, ctx: &mut Context<Self>| {
                service.advance(id, ctx, CutInitiator::wake);
            };
            ctx.run_later(cut.initiator.next_wake().since(now), wake);
            self.cuts.insert(id, cut);
            return;
        };
        let Settings { ring, replication, read_quorum, limits, .. } = &self.deps.settings;
        let read_quorum = (*replication == Replication::Quorum).then_some(*read_quorum);
        let is_classic = self.deps.node.ring.get().is_classic();
        let nodes = if is_classic { ring.nodes().collect() } else { vec![RING_MAPS] };
        let (wall, replicas) = (cut.wall, ring.replicas());
        let request_bytes = limits.inline_bytes() + limits.key_bytes;
        let taken = Cut { id, members, wall, nodes, replicas, read_quorum, request_bytes };
        // If the client has gone, the leases end the snapshots.
        let _ = cut.reply.send(SnapshotReply::Taken(taken));
    }

    fn hold(&mut self, from: NodeId, cut: CutId, ctx: &mut Context<Self>) {
        if !self.table.grant(self.deps.node.clock.mono(), cut) {
            return self.send(from, CommitsHeld { cut, has_begun: false }, ctx);
        }
        let ((taken, snapshot), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
        self.resume = Some(resume);
        self.deps.replica.hold(HoldRequest { taken, resumed, until: Instant::now() + HOLD_MAX });
        ctx.spawn(snapshot.into_actor(self).map(move |snapshot, service, ctx| {
            let has_begun = snapshot.is_ok_and(|snapshot| service.keep(cut, snapshot, ctx));
            service.send(from, CommitsHeld { cut, has_begun }, ctx);
        }));
    }

    fn keep(&mut self, cut: CutId, snapshot: ReplicaSnapshot, ctx: &mut Context<Self>) -> bool {
        let (now, headroom) = (self.deps.node.clock.mono(), self.deps.space.measure().headroom);
        let unwanted = self.table.insert(now, cut, snapshot, headroom);
        self.schedule_expiry(ctx);
        unwanted.map(|snapshot| self.discard(snapshot)).is_none()
    }

    fn resume(&mut self, from: NodeId, request: &ResumeCommits, ctx: &mut Context<Self>) {
        let ResumeCommits { cut, keep } = *request;
        let end_hold = || self.resume.take().is_some_and(|resume| resume.send(()).is_ok());
        let is_kept = self.table.resume(self.deps.node.clock.mono(), (cut, keep), end_hold);
        if !is_kept {
            self.release(cut);
        }
        self.send(from, CommitsResumed { cut, is_kept }, ctx);
    }

    fn release(&mut self, cut: CutId) {
        if let Some(snapshot) = self.table.release(cut) {
            self.discard(snapshot);
        }
    }

    /// Dropping a snapshot frees memtables and deletes obsolete files, which takes time.
    fn discard(&self, snapshot: ReplicaSnapshot) {
        drop(self.deps.node.offload(move || drop(snapshot)));
    }

    fn schedule_expiry(&mut self, ctx: &mut Context<Self>) {
        if !self.table.is_empty() && !std::mem::replace(&mut self.is_expiry_scheduled, true) {
            ctx.run_later(EXPIRE_EVERY, SnapshotService::expire);
        }
    }

    fn expire(&mut self, ctx: &mut Context<Self>) {
        let (now, headroom) = (self.deps.node.clock.mono(), self.deps.space.measure().headroom);
        for (cut, snapshot, cause) in self.table.expire(now, headroom) {
            match cause {
                ReleaseCause::Abandoned => {
                    log::info!("snapshot {cut} is released: no backup reads it");
                }
                ReleaseCause::DiskSpace => {
                    log::warn!("snapshot {cut} of a backup is released: the disk is nearly full");
                }
            }
            self.discard(snapshot);
        }
        self.is_expiry_scheduled = false;
        self.schedule_expiry(ctx);
    }

    fn read(&mut self, cut: CutId, read: SnapshotRead) -> ResponseFuture<SnapshotReply> {
        let Some(snapshot) = self.table.renew(self.deps.node.clock.mono(), cut).cloned() else {
            return Box::pin(ready(SnapshotReply::Released));
        };
        let fatal = self.deps.fatal.clone();
        let answer = move || {
            let reply = reads::answer(&snapshot, read).inspect_err(|error| fatal.store(error));
            reply.unwrap_or(SnapshotReply::Released)
        };
        let reply = self.deps.node.offload(answer);
        Box::pin(async move { reply.await.unwrap_or(SnapshotReply::Released) })
    }
}

impl Actor for SnapshotService {
    type Context = Context<Self>;
}

impl Handler<AskSnapshot> for SnapshotService {
    type Result = ResponseFuture<SnapshotReply>;

    fn handle(
        &mut self,
        AskSnapshot(request): AskSnapshot,
        ctx: &mut Context<Self>,
    ) -> Self::Result {
        match request {
            SnapshotRequest::Take(nodes) => {
                let taken = self.initiate(&nodes, ctx);
                Box::pin(async move { taken.await.unwrap_or(SnapshotReply::Released) })
            }
            SnapshotRequest::Read(cut, read) => self.read(cut, read),
            SnapshotRequest::Release(cut) => {
                self.release(cut);
                Box::pin(ready(SnapshotReply::Released))
            }
        }
    }
}

impl Handler<FromNode> for SnapshotService {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        match &message {
            Message::HoldCommits(HoldCommits { cut }) => self.hold(from, *cut, ctx),
            Message::ResumeCommits(request) => self.resume(from, request, ctx),
            Message::CommitsHeld(CommitsHeld { cut, .. })
            | Message::CommitsResumed(CommitsResumed { cut, .. }) => {
                self.advance(*cut, ctx, |cut, now, out| cut.message(now, from, &message, out));
            }
            other => log::debug!("from {from}: not for the snapshot service: {other}"),
        }
    }
}
