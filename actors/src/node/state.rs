//! Node state: the store and the tables that a node's threads share, and the writer on top of them.

use super::{OpenedNode, StartError, first_ring};
use crate::replica::sweep_index::SharedSweepIndex;
use crate::{
    bridge::{BridgeSender, PeerIdentity},
    common::{
        admission::{AdmissionControl, AdmissionSettings},
        claim_feed::ClaimFeed,
        context::NodeContext,
        current_ring::CurrentRing,
        metrics::Metrics,
        peer_status::PeerStatuses,
        peer_times::PeerTimes,
    },
    flow::Recorder,
    pages::PageCache,
    replica::{
        ChainTimes, Chains, LocalRecipients, PendingWalks, Queue, ReplicaHandle, ReplicaProtocol,
        Shared, Writer, WriterDeps,
        change_feed::ChangeQueue,
        timer_index::{BYTES_MIN, TimerIndex},
        watchers::WatchedKeys,
    },
    settings::{Replication, Settings},
    storage::{
        CachedStore, Identity, Store, StoreError, StoreOptions,
        fatal::{Fatal, StopReason},
        space::{DiskSpace, FullDisks},
    },
};
use simpledynamo_protocol::clients::interests::WorkersByName;
use simpledynamo_protocol::{
    chain::{self, Chain},
    message::News,
    pages::{PageAccess, schedule::WalkSchedule},
    register::acceptor::{Acceptor, AcceptorState, VoterState},
    ring::NodeId,
};
use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{broadcast, watch};

/// The capacity of the notification channels. A lagging subscriber loses the oldest.
pub(super) const NOTIFICATIONS_MAX: usize = 16 * 1024;

#[derive(Clone)]
pub(super) struct NodeState {
    pub(super) context: NodeContext,
    pub(super) settings: Settings,
    pub(super) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(super) identity: Arc<Mutex<Identity>>,
    pub(super) myself: PeerIdentity,
    /// Whether the node votes from its start.
    pub(super) is_voter: bool,
    pub(super) fatal: Fatal,
    pub(super) failed: watch::Receiver<Option<StopReason>>,
    pub(super) peers: PeerStatuses,
    pub(super) full_disks: FullDisks,
    pub(super) pages: Arc<PageCache>,
    pub(super) walks: PendingWalks,
    pub(super) due: TimerIndex,
    pub(super) sweep_index: SharedSweepIndex,
    pub(super) watched: WatchedKeys,
    pub(super) job_workers: watch::Sender<WorkersByName>,
    pub(super) suspected: watch::Sender<BTreeSet<NodeId>>,
    pub(super) changes: ChangeQueue,
    pub(super) notifications: broadcast::Sender<News>,
    pub(super) garbage_delay: Duration,
    pub(super) slot_bits: u32,
}

/// Corruption found by the first reads must be recorded, or every start would fail on it.
pub(super) fn mark_damage(fatal: &Fatal, error: &StoreError) {
    if error.is_corrupt() {
        fatal.store(error);
    }
}

impl NodeState {
    pub(super) fn load(opened: OpenedNode, has_threads: bool) -> Result<NodeState, StartError> {
        let OpenedNode { mut settings, mut identity, store, clock, .. } = opened;
        let ring = CurrentRing::new(first_ring::load(&settings, &mut identity)?);
        settings.cluster_id = ring.get().map().birth;
        let me = settings.me;
        let claims = ClaimFeed::new(me);
        settings.entities = settings.entities.with_claimer(Some(claims.claimer()));
        let incarnation = identity.incarnation();
        let myself = PeerIdentity { id: me, store: identity.store(), incarnation };
        let is_voter = identity.is_member() && identity.learner().is_none();
        let identity = Arc::new(Mutex::new(identity));
        let (fatal, failed) = Fatal::new(identity.clone());
        let on_failure = fatal.clone();
        store.inner().on_failure(Box::new(move |error| on_failure.store(error)));

        let others = Vec::from_iter(ring.get().nodes().filter(|node| *node != me)).into_iter();
        let space = DiskSpace::new(store.inner().clone()).beside(&settings.data_dir, others);
        let mut has_pages = false;
        let indexed = store.paged_keys(0, &mut |_| {
            has_pages = true;
            ControlFlow::Break(())
        });
        indexed.inspect_err(|error| mark_damage(&fatal, error))?;
        let peers = PeerStatuses::default();
        let metrics = Arc::new(Metrics::of(settings.entities));
        let page_bytes = settings.limits.cache_bytes / 2;
        let pages = Arc::new(PageCache::new(
            store.inner().clone(),
            (page_bytes, incarnation),
            &settings,
            fatal.clone(),
            metrics.clone(),
        ));
        let meters = &metrics.memory;
        let StoreOptions { cache_bytes, memtable_bytes, .. } = (&settings).into();
        meters.add("memtables", memtable_bytes, store.inner(), |it| it.memory().memtables);
        meters.add("block_cache", cache_bytes, store.inner(), |it| it.memory().block_cache);
        meters.add("record_cache", settings.limits.cache_bytes, &store, |it| it.cache().bytes());
        meters.add("page_cache", page_bytes, &pages, PageCache::bytes);
        let sweep_index = SharedSweepIndex::new(me, settings.limits.cache_bytes, meters);
        // A simulation has a small cache, and so tests the refills.
        let timer_bytes = settings.limits.cache_bytes.max(if has_threads { BYTES_MIN } else { 0 });
        let due = TimerIndex::new(timer_bytes, clock.wall(), meters);
        let changes = ChangeQueue::new(settings.memory.change_feed(), meters);
        let peer_times = PeerTimes::default();
        let Settings { request_timeout, deadline, .. } = settings;
        let limits =
            AdmissionSettings { requests: settings.limits.requests, request_timeout, deadline };
        let admission =
            AdmissionControl::new(limits, clock.clone(), peer_times.clone(), metrics.clone());
        Ok(NodeState {
            context: NodeContext {
                me,
                incarnation,
                clock,
                ring,
                metrics,
                admission,
                peer_times,
                expirations: Default::default(),
                claims,
                has_threads,
            },
            full_disks: FullDisks::new(me, Arc::new(space), peers.clone()),
            pages,
            walks: PendingWalks::new(WalkSchedule::new(settings.paging, has_pages)),
            due,
            job_workers: watch::Sender::default(),
            suspected: watch::Sender::default(),
            sweep_index,
            watched: WatchedKeys::default(),
            changes,
            notifications: broadcast::channel(NOTIFICATIONS_MAX).0,
            garbage_delay: opened.garbage_delay,
            slot_bits: opened.slot_bits,
            settings,
            store,
            identity,
            myself,
            is_voter,
            fatal,
            failed,
            peers,
        })
    }

    pub(super) fn has_chains(&self) -> bool {
        self.settings.replication == Replication::Chain
    }

    /// Creates the writer's state machine for the configured replication strategy.
    fn protocol(&self) -> Result<Box<dyn ReplicaProtocol>, StoreError> {
        let NodeState { settings, store, context: node, .. } = self;
        let meta = store.meta()?;
        let persisted = AcceptorState { ceiling: meta.ceiling, absent_floor: meta.absent_floor };
        let chains = store.chains()?;
        let role = if self.is_voter { VoterState::Voter } else { VoterState::Unconfirmed };
        if !self.has_chains() {
            return Ok(Box::new(Acceptor::new(node.me, persisted, role)));
        }
        let config = chain::Settings {
            me: node.me,
            ring: node.ring.get(),
            request_timeout: settings.request_timeout,
            value_bytes_max: settings.limits.inline_bytes(),
            entities: settings.entities,
        };
        let chain =
            Chain::new(config, node.incarnation, persisted, &chains, role, node.clock.mono())
                .with_pages(PageAccess::new(self.pages.clone()));
        let times = ChainTimes::new(
            node.peer_times.clone(),
            node.metrics.clone(),
            node.clock.clone(),
            settings.deadline,
        );
        Ok(Box::new(Chains::new(chain, node.ring.get(), self.walks.clone(), times)))
    }

    pub(super) fn writer(
        &self,
        recorder: &Recorder,
    ) -> Result<(Writer, Queue, Arc<Shared>), StoreError> {
        let state = self.clone();
        let deps = WriterDeps {
            time_from: recorder.is_on().then(|| state.context.clock.origin()),
            node: state.context,
            full_disks: state.full_disks,
            write_quorum: (state.settings.write_quorum, state.settings.ring.replicas()),
            queue_bytes: state.settings.memory.writer_queue(),
            due: state.due,
            sweep_index: state.sweep_index,
            pages: state.pages,
            watched: state.watched,
            feed: state.changes,
            walks: state.walks,
        };
        Writer::new(self.protocol()?, state.store, state.settings.durability, state.fatal, deps)
    }

    /// Creates one thread's access to the replica.
    pub(super) fn replica(
        &self,
        queue: Queue,
        drives_chains: bool,
        bridge: BridgeSender,
        locals: LocalRecipients,
    ) -> ReplicaHandle {
        let NodeState { context, store, fatal, .. } = self.clone();
        ReplicaHandle::new(context, store, queue, drives_chains, bridge, locals, fatal)
    }
}
