//! Membership: the table of all nodes and their liveness, and the decision whether this node may
//! vote.
//!
//! The nodes are those of the ring map. This actor also maintains the node's durable
//! identity, which decides how it joins:
//!
//! - A member that still has its store votes from the start.
//! - A node with an empty store asks **every** peer which store id it has recorded for this node.
//!   If none knows another id, the node is new and votes. Otherwise it has lost acknowledged data.
//!   It becomes a non-voting learner, and votes once anti-entropy has caught up. In place of its
//!   lost promises, it refuses all rounds up to the largest that a peer may have promised or used.
//! - A peer durably stores the asking node's store id before it answers. Its answer counts only once
//!   the asking node has that peer's ring map, and so knows every range and node that it may have
//!   voted for.
//! - In a ring that has changed, only a node that has just joined is new.
//!
//! The actor also exchanges [status reports](crate::common::peer_status) with every peer.

mod availability;
mod backlogs;
mod founding;
mod inheritance;
mod ring_changes;
mod status_exchange;

pub use status_exchange::StatusExchange;

use availability::PollTimes;

use crate::{
    bridge::{BridgeHandle, PeerIdentity},
    broken::{Rule, is_broken},
    common::{context::NodeContext, peer_status::STATUS_INTERVAL, shards::Shards},
    flow::{Actor as FlowActor, Cause, Recorder, Route},
    messages::{
        AskRequestStats, AskStatus, AskTable, AskTraffic, EnterPhase, Forget, FromNode, Liveness,
        LivenessChanged, Member, PeerConnected, Phase, Progress, Reconnected, RequestStats, Resend,
        Restarted, RoleChange, StartPass, Status, Table, Traffic,
    },
    replica::{
        Mover, PendingWalks, Replica, Shared, StartMoves, anti_entropy::AntiEntropy,
        prune::prune_all, timer_index::TimerIndex,
    },
    router::Router,
    settings::{Replication, Settings},
    storage::{Identity, fatal::Fatal, space::DiskSpace},
};
use actix::{
    Actor, ActorFutureExt, Addr, AsyncContext, Context, Handler, MessageResult, ResponseFuture,
    WrapFuture,
};
use futures::future::{Either, join_all, try_join_all};
use simpledynamo_protocol::{
    message::{self, Greet, Welcome},
    node::admission::{self, Admission, Candidate},
    ring::{NodeId, Ring},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

/// How often a greeting is resent to peers that have not answered.
const GREET_EVERY: Duration = Duration::from_millis(100);
/// The number of greetings between two log lines about peers that have not answered.
const MENTION_EVERY: u32 = 50;

const FROM_DETECTOR: Route<'_> = Route::new(FlowActor::Detector, FlowActor::Membership);
const FROM_REPLICA: Route<'_> = Route::new(FlowActor::Replica, FlowActor::Membership);
const FROM_SYNC: Route<'_> = Route::new(FlowActor::Sync, FlowActor::Membership);

pub struct MembershipDeps {
    pub node: NodeContext,
    pub routers: Shards<Addr<Router>>,
    pub replica: Addr<Replica>,
    pub anti_entropy: Addr<AntiEntropy>,
    pub mover: Addr<Mover>,
    pub due: TimerIndex,
    pub bridge: BridgeHandle,
    pub recorder: Recorder,
    /// The writer's published state.
    pub shared: Arc<Shared>,
    pub space: Arc<DiskSpace>,
    pub page_cache_bytes: Box<dyn Fn() -> u64>,
    pub walks: PendingWalks,
}

pub struct Membership {
    settings: Settings,
    ring: Ring,
    own: PeerIdentity,
    identity: Arc<Mutex<Identity>>,
    deps: MembershipDeps,
    fatal: Fatal,
    phase: Phase,
    liveness: BTreeMap<NodeId, Liveness>,
    welcomes: BTreeMap<NodeId, Welcome>,
    met: BTreeMap<NodeId, PeerIdentity>,
    has_new_directory: bool,
    /// The peers that have sent their records of incarnations.
    inherited_from: BTreeSet<NodeId>,
    greetings: u32,
    /// Whether all peers have answered this node's greeting.
    admitted: bool,
    progress: Progress,
    exchange: StatusExchange,
    polls: PollTimes,
    backlogs: backlogs::Backlogs,
}

impl Membership {
    #[must_use]
    pub fn new(
        settings: Settings,
        identity: Arc<Mutex<Identity>>,
        deps: MembershipDeps,
        fatal: Fatal,
        exchange: StatusExchange,
    ) -> Membership {
        let (own, has_new_directory) = {
            let identity = identity.lock().unwrap_or_else(PoisonError::into_inner);
            exchange.peers().foundings().own = identity.founding().id();
            let (store, incarnation) = (identity.store(), identity.incarnation());
            (PeerIdentity { id: settings.me, store, incarnation }, identity.is_new())
        };
        Membership {
            ring: deps.node.ring.get(),
            own,
            settings,
            identity,
            deps,
            fatal,
            phase: Phase::Starting,
            liveness: BTreeMap::from([(own.id, Liveness::Me)]),
            welcomes: BTreeMap::new(),
            met: BTreeMap::new(),
            has_new_directory,
            inherited_from: BTreeSet::new(),
            greetings: 0,
            admitted: false,
            progress: Progress { in_sync: false, caught_up: false, copied: 0 },
            exchange,
            polls: PollTimes::new(),
            backlogs: Default::default(),
        }
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.set_router_phase(phase);
        let (replica, anti_entropy) = (self.deps.replica.clone(), self.deps.anti_entropy.clone());
        match phase {
            Phase::Starting => {}
            // The pass must not end while a range that is being copied has outdated rows.
            Phase::Learning if self.ring.epoch() > 0 => drop(actix::spawn(async move {
                prune_all(&replica, false)
                    .await
                    .map(|()| anti_entropy.do_send(StartPass { learner: true }))
            })),
            _ => anti_entropy.do_send(StartPass { learner: phase == Phase::Learning }),
        }
    }

    /// Tells the routers the new phase. If this node now votes, also polls the peers.
    fn set_router_phase(&mut self, phase: Phase) {
        for router in self.deps.routers.iter() {
            router.do_send(EnterPhase(phase));
        }
        if phase == Phase::Serving {
            // The peers poll back, and so learn immediately that this node votes.
            self.request_all_statuses();
            // A chain copies its ranges itself.
            if !self.ring.map().has_chains {
                self.deps.mover.do_send(StartMoves);
            }
        }
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ring.nodes().filter(|node| *node != self.settings.me)
    }

    fn greet(&mut self, ctx: &mut Context<Self>) {
        if self.phase != Phase::Starting {
            return;
        }
        let store = self.identity().store();
        let silent: Vec<_> =
            self.peers().filter(|peer| !self.welcomes.contains_key(peer)).collect();
        if self.ring.node(self.settings.me).is_none() {
            // The node has yet to join.
            ctx.run_later(GREET_EVERY, Membership::greet);
            return;
        }
        if silent.is_empty() || self.has_just_joined() {
            return self.admit(ctx);
        }
        for peer in &silent {
            self.deps.bridge.send(*peer, &Greet { store }.into(), Cause::NONE);
        }
        self.greetings += 1;
        if self.greetings.is_multiple_of(MENTION_EVERY) {
            let silent: Vec<_> = silent.iter().map(ToString::to_string).collect();
            log::info!(
                "this store is new: waiting for all peers to report whether this node had an \
                 earlier store; no answer yet from: {}",
                silent.join(", ")
            );
        }
        ctx.run_later(GREET_EVERY, Membership::greet);
    }

    /// Runs once all peers have answered this node's greeting, or the node has just joined.
    fn admit(&mut self, ctx: &mut Context<Self>) {
        if std::mem::replace(&mut self.admitted, true) {
            return;
        }
        let has_just_joined = self.has_just_joined();
        let identity = self.identity();
        let candidate = Candidate {
            store: identity.store(),
            incarnation: identity.incarnation(),
            is_learner: identity.learner().is_some(),
            has_ring_changed: self.ring.epoch() > 0 && !is_broken(Rule::ChangedRingLearner),
            has_just_joined,
        };
        drop(identity);
        match admission::admit(candidate, &Vec::from_iter(self.welcomes.values())) {
            Admission::Restart { above } => self.fatal.restart_above(above),
            Admission::Learn { ceiling } => self.become_learner(ceiling, ctx),
            Admission::Vote => self.become_voter(ctx),
        }
    }

    fn become_learner(&mut self, ceiling: u64, ctx: &mut Context<Self>) {
        let started = self.identity().start_learning("its peers know another store of this node");
        if let Err(error) = started {
            return self.fatal.store(&error);
        }
        log::warn!(
            "this node has lost its data: it will not vote until it has copied the data from \
             its peers"
        );
        let again = self.identity().has_begun_learning();
        self.once_durable(RoleChange::Learn { ceiling, again }, ctx, |membership| {
            let begun = membership.identity().begin_learning();
            if let Err(error) = begun {
                membership.fatal.store(&error);
            }
        });
        self.enter(Phase::Learning);
        if is_broken(Rule::LearnerSilent) {
            self.deps.replica.do_send(RoleChange::Vote);
            self.phase = Phase::Serving;
            self.set_router_phase(Phase::Serving);
        }
    }

    fn become_voter(&self, ctx: &mut Context<Self>) {
        // Persist the admission only once the initial state of each chain is durable, because a
        // later incarnation relies on that state.
        self.once_durable(RoleChange::Vote, ctx, |membership| {
            let admitted = membership.identity().admit();
            if let Err(error) = admitted {
                return membership.fatal.store(&error);
            }
            log::info!("this node is new to the cluster and now votes");
            membership.choose_founding();
            membership.enter(Phase::Serving);
        });
    }

    /// Changes the replica's role, and calls `then` once the change is durable.
    fn once_durable(
        &self,
        change: RoleChange,
        ctx: &mut Context<Self>,
        then: impl FnOnce(&mut Membership) + 'static,
    ) {
        let replica = self.deps.replica.clone();
        let durable = if matches!(change, RoleChange::Vote) && self.ring.epoch() > 0 {
            // The driver may have chosen this node as an empty newcomer before its data was replaced.
            Either::Left(async move {
                prune_all(&replica, true).await;
                replica.send(change).await
            })
        } else {
            Either::Right(replica.send(change))
        };
        let durable = durable.into_actor(self);
        ctx.spawn(durable.map(move |done, membership, _| {
            // Any other result means that the node is stopping. `then` records what the next
            // incarnation may rely on, so it must not run unless the change is durable.
            if matches!(done, Ok(true)) {
                then(membership);
            }
        }));
    }

    /// Answers the greeting of a peer that has a new store, with the store id recorded for that
    /// peer.
    fn welcome(&mut self, from: NodeId, greet: &Greet) {
        // The peer was recorded when its connection was admitted.
        let Some(known) = self.identity().peer(from) else { return };
        let (store, known_store, incarnation) = (greet.store, known.store, known.incarnation);
        let (routers, anti_entropy) = (self.deps.routers.clone(), self.deps.anti_entropy.clone());
        let (shared, bridge) = (self.deps.shared.clone(), self.deps.bridge.clone());
        let (replica, mover) = (self.deps.replica.clone(), self.deps.mover.clone());
        let ring = self.deps.node.ring.clone();
        // Discard all votes of the peer's earlier incarnation before welcoming it. Otherwise a
        // value could be chosen with a vote that the peer has lost, after the peer has finished
        // learning.
        actix::spawn(async move {
            let routers = routers.iter().map(|router| router.send(Forget(from)));
            let forgotten = (
                try_join_all(routers).await.map(drop),
                anti_entropy.send(Forget(from)).await.and(mover.send(Forget(from)).await),
                replica.send(Forget(from)).await,
            );
            // `Err`: this node is stopping, and the votes may not be discarded yet.
            if let (Ok(()), Ok(()), Ok(())) = forgotten {
                let ceiling = shared.ceiling.load(Ordering::SeqCst);
                let welcome = Welcome { store, known_store, incarnation, ceiling };
                bridge.sender().send_stamped(from, &welcome.into(), ring.epoch(), Cause::NONE);
            }
        });
    }

    fn member(&self, id: NodeId) -> Member {
        let own = || self.settings.listen.into();
        let position = self.ring.position(id);
        Member {
            id,
            peer: self.deps.bridge.address(id).unwrap_or_else(own),
            position: position.map(|position| format!("{position:?}")).unwrap_or_default(),
            share: self.ring.share(id),
            liveness: self.liveness.get(&id).copied().unwrap_or(Liveness::Trusted),
        }
    }
}

impl Actor for Membership {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let is_voter = {
            let identity = self.identity();
            identity.is_member() && identity.learner().is_none()
        };
        // A single-node cluster has no peer status to wait for.
        self.allow_data_format();
        if is_voter {
            self.enter(Phase::Serving)
        } else {
            self.greet(ctx)
        }
        self.await_next_map(ctx);
        ctx.run_interval(STATUS_INTERVAL, |membership, _| {
            membership.poll_peers();
            membership.throttle_writers();
        });
    }
}

impl Handler<PeerConnected> for Membership {
    type Result = ();

    fn handle(&mut self, PeerConnected(peer): PeerConnected, _: &mut Context<Self>) {
        self.choose_founding();
        self.request_status(peer.id);
        self.send_epoch(peer.id);
        let before = self.met.insert(peer.id, peer);
        for router in self.deps.routers.iter() {
            match before {
                Some(before) if before.incarnation == peer.incarnation => {
                    router.do_send(Reconnected(peer.id));
                }
                Some(_) => router.do_send(Restarted(peer.id)),
                None => {}
            }
        }
        self.deps.replica.do_send(Resend(peer.id));
    }
}

impl Handler<FromNode> for Membership {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, epoch, .. }: FromNode, ctx: &mut Context<Self>) {
        self.refresh_ring(ctx);
        match message {
            // The greeting is repeated, and the peer's map arrives meanwhile.
            message::Message::Welcome(_)
                if epoch > self.ring.epoch() && !is_broken(Rule::WelcomeNeedsMap) => {}
            message::Message::Greet(greet) => self.welcome(from, &greet),
            message::Message::Welcome(welcome) => {
                if self.phase == Phase::Starting && welcome.store == self.identity().store() {
                    self.welcomes.insert(from, welcome);
                    if self.peers().all(|peer| self.welcomes.contains_key(&peer)) {
                        self.admit(ctx);
                    }
                }
            }
            message::Message::AskCondition(poll) => {
                self.send_status(from, poll);
                self.poll_back(from);
            }
            message::Message::Condition(_) if self.ring.node(from).is_none() => {}
            message::Message::Condition(condition) => self.receive_status(from, condition),
            message::Message::AskIncarnations(request) => self.send_incarnations(from, &request),
            message::Message::KnownIncarnations(known) => self.inherit_incarnations(from, known),
            message::Message::Backlog(backlog) => self.backlogs.report(backlog),
            other => log::debug!("from {from}: not for membership: {other}"),
        }
    }
}

impl Handler<LivenessChanged> for Membership {
    type Result = ();

    fn handle(&mut self, changed: LivenessChanged, ctx: &mut Context<Self>) {
        if self.deps.recorder.intercept(FROM_DETECTOR, &changed, ctx) {
            return;
        }
        self.liveness.insert(changed.node, changed.liveness);
    }
}

impl Handler<Progress> for Membership {
    type Result = ();

    fn handle(&mut self, progress: Progress, ctx: &mut Context<Self>) {
        let route = match self.settings.replication {
            Replication::Quorum => FROM_SYNC,
            Replication::Chain => FROM_REPLICA,
        };
        if self.deps.recorder.intercept(route, &progress, ctx) {
            return;
        }
        self.progress = progress;
        if progress.caught_up && self.phase == Phase::Learning {
            // The role change is queued behind all copied records, so the node votes only once they
            // are durable. With chain replication the replica already votes.
            self.once_durable(RoleChange::Vote, ctx, |membership| {
                if membership.phase != Phase::Learning {
                    return;
                }
                let ended = membership.identity().end_learning();
                if let Err(error) = ended {
                    return membership.fatal.store(&error);
                }
                log::info!("this node has recovered its lost data and votes again");
                membership.phase = Phase::Serving;
                membership.set_router_phase(Phase::Serving);
            });
        }
    }
}

impl Handler<AskTable> for Membership {
    type Result = MessageResult<AskTable>;

    fn handle(&mut self, _: AskTable, _: &mut Context<Self>) -> Self::Result {
        let nodes = self.ring.nodes().map(|id| self.member(id)).collect();
        MessageResult(Table { me: self.settings.me, nodes })
    }
}

impl Handler<AskStatus> for Membership {
    type Result = ResponseFuture<Status>;

    fn handle(&mut self, _: AskStatus, _: &mut Context<Self>) -> Self::Result {
        let PeerIdentity { store, incarnation, .. } = self.own;
        let shared = &self.deps.shared;
        let unserved = self.unserved();
        let status = Status {
            phase: self.phase,
            incarnation,
            store,
            rows: shared.rows.load(Ordering::Relaxed),
            live: shared.live.load(Ordering::Relaxed),
            in_sync: self.is_in_sync(&unserved),
            caught_up: self.progress.caught_up,
            copied: self.progress.copied,
            copied_pages: self.deps.node.metrics.pages.copied.get(),
            incomplete_keys: self.deps.walks.schedule().backlog().0 as u64,
            dropped: self.deps.bridge.counters().dropped(),
            commits: shared.commits.load(Ordering::Relaxed),
            committed: shared.committed.load(Ordering::Relaxed),
            unserved,
            ..Status::default()
        };
        let pending: Vec<_> =
            self.deps.routers.iter().map(|router| router.send(AskRequestStats)).collect();
        Box::pin(async move {
            let stats = join_all(pending).await.into_iter().flatten();
            let requests = stats.fold(RequestStats::default(), RequestStats::and);
            Status { requests, ..status }
        })
    }
}

impl Handler<AskTraffic> for Membership {
    type Result = MessageResult<AskTraffic>;

    fn handle(&mut self, _: AskTraffic, _: &mut Context<Self>) -> Self::Result {
        let MembershipDeps { bridge, shared, space, walks, node, .. } = &self.deps;
        MessageResult(Traffic {
            counters: bridge.counters(),
            links: bridge.links(),
            frames_per_write: bridge.frames_per_write(),
            queued: shared.queued.load(Ordering::Relaxed) as u64,
            queued_bytes: shared.waiting.load(Ordering::Relaxed) as u64,
            disk_bytes: shared.disk_bytes.load(Ordering::Relaxed),
            disk: space.measure(),
            page_cache_bytes: (self.deps.page_cache_bytes)(),
            garbage_keys: walks.schedule().backlog().1 as u64 + node.metrics.pages.collecting.get(),
        })
    }
}
