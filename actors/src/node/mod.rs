//! Node startup and shutdown: opens the data directory, then starts and connects the actors.
//!
//! All contexts are created first, so every actor is given the others' addresses without a
//! registry. A node runs on one thread, apart from the replica's writer thread and any configured
//! `workers`.

mod claims;
mod dispatcher;
mod first_ring;
pub mod preload;
mod workers;

pub(crate) use workers::ShardMode;

use dispatcher::Dispatcher;
use workers::{Threads, WaitingShards};

use crate::{
    backup::{SnapshotDeps, SnapshotService},
    bridge::{Bridge, BridgeHandle, PeerIdentity, net::Net},
    common::{
        clock::Clock,
        current_ring::CurrentRing,
        metrics::Metrics,
        peer_status::PeerStatuses,
        shards::{HEARTBEAT_INTERVAL, Heartbeat, Shards},
        threads::claim_thread,
    },
    coordinator::CoordinatorDeps,
    detector::{Detector, DetectorDeps},
    entity::{outbox::Outbox, supervision::quarantine::QuarantineSync},
    flow::{self, Recorder},
    membership::{Membership, MembershipDeps, StatusExchange},
    messages::{
        AdoptRing, ClientLinks, Execute, MessageBatcher, NodeHandle, PageDeps, RingLinks,
        TransactionDeps,
    },
    pages::{PageCache, PageService, PageServiceDeps, WalkDeps, Walker},
    replica::{
        Chains, Close, LocalRecipients, Mover, MoverDeps, PendingWalks, Queue, Replica,
        ReplicaHandle, ReplicaProtocol, Shared, Writer, WriterDeps,
        anti_entropy::{AntiEntropy, AntiEntropyDeps},
        change_feed::{ChangeFeed, ChangeQueue},
        prune::prune_after_changes,
        timer_index::TimerIndex,
        watchers::{WatchNotifier, WatchedKeys},
    },
    ring::{RingDeps, RingService},
    router::{
        Router, RouterPart,
        scan::{self, Scan, ScanDeps},
    },
    settings::{Replication, Settings},
    storage::{
        CachedStore, ExpectedIdentity, Identity, NodeStore, RecordCache, Store, StoreError,
        boot_id,
        fatal::{Fatal, StopReason},
        space::{DiskSpace, FullDisks},
    },
    transaction::{Initiator, LeaseManager, Transactions},
};
use actix::{Addr, AsyncContext, Context, Recipient};
use simpledynamo_data::value::field_expiry::Expiration;
use simpledynamo_protocol::{
    chain::{self, Chain},
    clients::feed::FeedSubscribers,
    message::{News, RpcId, callers},
    pages::{
        PageAccess,
        schedule::{GARBAGE_DELAY, WalkSchedule},
    },
    record::Key,
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        catchup::CatchUp,
        sweep::Sweep,
    },
    ring::{NodeId, Ring, map::SLOT_BITS_MAX},
    transaction::leases::NodeLeases,
};
use std::{
    fmt, io,
    ops::ControlFlow,
    sync::{Arc, Mutex, PoisonError},
    thread::JoinHandle,
    time::Duration,
};
use tokio::{
    sync::{broadcast, mpsc, watch},
    task::JoinSet,
};

/// The capacity of the notification channels. A lagging subscriber loses the oldest.
const NOTIFICATIONS_MAX: usize = 16 * 1024;

/// See [`PageDeps::inline_fetches`].
const INLINE_FETCHES_MAX: usize = 48;

/// How long the only node of a ring waits before it serves. If the ring has grown and the node has
/// lost its map, the other nodes dial it within this time.
const SOLE_FOUNDER_WAIT: Duration = crate::bridge::link::BACK_OFF_MAX.saturating_mul(2);

/// Why a node cannot start. `Display` includes advice.
#[derive(Debug)]
pub enum StartError {
    Store(StoreError),
    /// A socket or thread could not be created.
    Io(io::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Store(error) => error.fmt(f),
            StartError::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for StartError {}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> StartError {
        StartError::Store(error)
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> StartError {
        StartError::Io(error)
    }
}

pub struct Stopper {
    bridge: BridgeHandle,
    adopt_ring: Recipient<AdoptRing>,
    fatal: Fatal,
    replica: Addr<Replica>,
    shards: Shards<Shard>,
    threads: Option<Threads>,
    writer: Option<JoinHandle<()>>,
    store: Arc<CachedStore<Arc<dyn Store>>>,
    failed: watch::Receiver<Option<StopReason>>,
    identity: Arc<Mutex<Identity>>,
    recorder: Recorder,
    flow_writer: Option<JoinHandle<()>>,
    /// The background tasks: the outbox and the watch notifications of entities, and the walker of
    /// pages. Dropping the set ends them.
    tasks: JoinSet<()>,
}

impl Stopper {
    /// Waits for a fatal error, and returns its description.
    pub async fn failed(&mut self) -> String {
        match self.failed.wait_for(Option::is_some).await {
            Ok(failure) => failure.as_ref().map(|end| end.why.clone()).unwrap_or_default(),
            Err(_) => "the node has ended".to_owned(),
        }
    }

    /// Whether a restart can fix the fatal error.
    #[must_use]
    pub fn may_start_again(&self) -> bool {
        self.failed.borrow().as_ref().is_some_and(|end| end.again)
    }

    #[must_use]
    pub fn bridge(&self) -> BridgeHandle {
        self.bridge.clone()
    }

    #[must_use]
    pub fn adopt_ring(&self) -> Recipient<AdoptRing> {
        self.adopt_ring.clone()
    }

    #[must_use]
    pub fn fatal(&self) -> Fatal {
        self.fatal.clone()
    }

    /// Shuts down cleanly: closes the bridge, commits the queued work, and records the clean stop.
    pub async fn stop(mut self) {
        self.tasks.abort_all();
        self.bridge.stop();
        self.replica.do_send(Close);
        for shard in self.shards.iter() {
            shard.replica.do_send(Close);
        }
        if let Some(writer) = self.writer.take() {
            // `Err`: the thread panicked, which the panic hook has logged.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        if let Some(threads) = self.threads {
            threads.end().await;
        }
        let reader = self.recorder.reader();
        self.recorder.node_event(flow::Event::Stop, NodeId(0), |_| {});
        reader.close();
        if let Some(writer) = self.flow_writer.take() {
            // `Err`: the thread panicked, which the panic hook has logged.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(log::inherit(move || store.settle())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                return log::warn!("the last writes could not be synced: {error}");
            }
            // The task panicked, which the panic hook has logged.
            Err(_) => return,
        }
        let noted = self.identity.lock().unwrap_or_else(PoisonError::into_inner).stop_clean();
        if let Err(error) = noted {
            log::warn!("the clean shutdown could not be recorded: {error}");
        }
    }
}

/// Starts a node. Must be called inside an actix system.
///
/// # Errors
/// If the data directory is unusable, or the peer address cannot be bound.
pub async fn start<N: Net>(
    net: N,
    settings: Settings,
) -> Result<(NodeHandle, Stopper), StartError> {
    claim_thread();
    first_ring::activate_placement(&settings)?;
    let clock = Clock::system();
    let expected =
        expected(&settings, boot_id(), &clock, getrandom::u64().map_err(io::Error::other)?);
    let NodeStore { identity, store } =
        NodeStore::open_with(&settings.data_dir, &expected, settings.sync_method)?;
    let store: Arc<dyn Store> = Arc::new(store);
    let cache = RecordCache::new(settings.limits.cache_bytes);
    let store = Arc::new(CachedStore::new(store, cache));
    let parts = OpenedNode {
        settings,
        identity,
        store,
        clock,
        garbage_delay: GARBAGE_DELAY,
        slot_bits: SLOT_BITS_MAX,
    };
    let drive = |writer: Writer, replica| writer.spawn(replica).map(Some);
    let (handle, mut stopper) = wire(net, parts, ShardMode::Threads, drive).await?;
    if handle.ring.current.get().has_sole_founder()
        && let Ok(why) = tokio::time::timeout(SOLE_FOUNDER_WAIT, stopper.failed()).await
        && !stopper.may_start_again()
    {
        stopper.stop().await;
        return Err(StartError::Io(io::Error::other(why)));
    }
    Ok((handle, stopper))
}

/// Returns the identity that the data directory must match.
pub(crate) fn expected(
    settings: &Settings,
    boot: String,
    clock: &Clock,
    salt: u64,
) -> ExpectedIdentity {
    ExpectedIdentity {
        node: settings.me,
        cluster: settings.seed_ring.as_ref().map_or(settings.cluster_id, |ring| ring.map().birth),
        strategy: settings.strategy.clone(),
        durability: settings.durability,
        boot,
        now: clock.now().wall.saturating_mul(1_000),
        salt,
    }
}

pub(crate) struct OpenedNode {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(crate) clock: Clock,
    /// [`GARBAGE_DELAY`], unless a simulation shortens it.
    pub(crate) garbage_delay: Duration,
    /// [`SLOT_BITS_MAX`], unless a simulation lowers it.
    pub(crate) slot_bits: u32,
}

/// Starts the actors on an open store. `drive` starts the writer. In a simulation, where shards
/// have no threads, flow records stay in memory.
pub(crate) async fn wire<N: Net>(
    net: N,
    OpenedNode { mut settings, mut identity, store, clock, garbage_delay, slot_bits }: OpenedNode,
    mode: ShardMode,
    drive: impl FnOnce(Writer, Addr<Replica>) -> io::Result<Option<JoinHandle<()>>>,
) -> Result<(NodeHandle, Stopper), StartError> {
    let ring = CurrentRing::new(first_ring::load(&settings, &mut identity)?);
    settings.cluster_id = ring.get().map().birth;
    let (me, incarnation) = (settings.me, identity.incarnation());
    let myself = PeerIdentity { id: me, store: identity.store(), incarnation };
    let voter = identity.is_member() && identity.learner().is_none();
    let voter_state = if voter { VoterState::Voter } else { VoterState::Unconfirmed };
    let identity = Arc::new(Mutex::new(identity));
    let (fatal, failed) = Fatal::new(identity.clone());
    let on_failure = fatal.clone();
    store.inner().on_failure(Box::new(move |error| on_failure.store(error)));

    let peers = ring.get().nodes().filter(|node| *node != me).collect::<Vec<_>>().into_iter();
    let space = Arc::new(DiskSpace::new(store.inner().clone()).beside(&settings.data_dir, peers));
    let flow = settings.data_dir.join(flow::files::DIRECTORY);
    let flow = (mode == ShardMode::Threads).then_some(flow);
    let (recorder, flow_writer) =
        Recorder::start(me, incarnation, &settings.flow, flow.as_deref(), clock.clone(), &space)?;
    let time_from = recorder.is_on().then(|| clock.origin());

    // Corruption found by these first reads must be recorded, or every start would fail on it.
    let mark_damage = |error: &StoreError| {
        if error.is_corrupt() {
            fatal.store(error);
        }
    };
    let meta = store.meta().inspect_err(mark_damage)?;
    let persisted = AcceptorState { ceiling: meta.ceiling, absent_floor: meta.absent_floor };
    let chain_state = store.chains().inspect_err(mark_damage)?;
    let mut has_pages = false;
    let indexed = store.paged_keys(0, &mut |_| {
        has_pages = true;
        ControlFlow::Break(())
    });
    indexed.inspect_err(mark_damage)?;
    let walks = PendingWalks::new(WalkSchedule::new(settings.paging, has_pages));
    let (peers, cache) = (PeerStatuses::default(), (settings.limits.cache_bytes / 2, incarnation));
    let metrics = Arc::new(Metrics::of(settings.entities));
    let (rows, paging) = (store.inner().clone(), settings.paging);
    let pages = PageCache::new(rows, cache, paging, peers.clone(), fatal.clone(), metrics.clone());
    let pages = Arc::new(pages);
    let (stored, access) =
        ((persisted, &chain_state), (PageAccess::new(pages.clone()), walks.clone()));
    let protocol =
        protocol((&settings, ring.get()), incarnation, stored, voter_state, access, &clock);
    let due = TimerIndex::default();
    let (watched, changes) = (WatchedKeys::default(), ChangeQueue::default());
    let (expired, _) = broadcast::channel(NOTIFICATIONS_MAX);
    let full_disks = FullDisks::new(me, space, peers.clone());
    let deps = WriterDeps {
        me,
        metrics: metrics.clone(),
        time_from,
        full_disks: full_disks.clone(),
        write_quorum: (settings.write_quorum, settings.ring.replicas()),
        due: due.clone(),
        expired: expired.clone(),
        watched: watched.clone(),
        feed: changes.clone(),
        walks: walks.clone(),
        identity: identity.clone(),
    };
    let (durability, writer_store) = (settings.durability, store.clone());
    let (writer, queue, shared) = Writer::new(
        protocol,
        writer_store,
        durability,
        ring.clone(),
        clock.clone(),
        fatal.clone(),
        deps,
    )
    .inspect_err(mark_damage)?;

    let actors = Contexts::default();
    let workers = WaitingShards::prepare(settings.workers, mode).await?;
    let addresses = actors.addresses(workers.as_ref());
    let bridge = Bridge::default();
    let chains = settings.replication == Replication::Chain;
    let (sender, locals) = (bridge.sender(&recorder), addresses.locals(&recorder));
    let replica_handle = ReplicaHandle::new(
        (me, ring.clone()),
        store.clone(),
        queue.clone(),
        chains,
        sender,
        locals,
        fatal.clone(),
    );
    let (notifications, _) = broadcast::channel(NOTIFICATIONS_MAX);
    let (subscribe, subscriptions) = mpsc::channel(NOTIFICATIONS_MAX);
    let clients = ClientLinks {
        incarnation,
        // A chain's reads go to its tail, which is the last replica to store a record.
        quorum: if chains { settings.ring.replicas() } else { settings.write_quorum },
        send: addresses.membership.clone().recipient(),
        inbound: broadcast::channel(NOTIFICATIONS_MAX).0,
        subscribe,
    };
    let dispatcher = Dispatcher {
        me,
        ring: ring.clone(),
        clients: clients.clone(),
        addresses: addresses.clone(),
        routers: addresses.routers(),
        replica: replica_handle.clone(),
        has_workers: workers.is_some(),
        identity: identity.clone(),
        commits: store.last_commit(),
        peers: peers.clone(),
        notifications: notifications.clone(),
        fatal: fatal.clone(),
        recorder: recorder.clone(),
        pages: pages.clone(),
    };
    let bridge = bridge.start(net, (&settings, &ring.get()), myself, &recorder, dispatcher).await?;
    let (flow, spans) = (recorder.reader(), recorder.spans().clone());
    let node = Node {
        ring,
        clients,
        addresses,
        replica_handle,
        bridge: bridge.clone(),
        clock,
        settings,
        incarnation,
        fatal,
        peers,
        full_disks,
        metrics,
        recorder,
        pages,
        walks,
        spans,
        has_threads: mode == ShardMode::Threads,
    };
    let threads = workers.map(|workers| workers.run(&node.shard_parts(&store, &queue)));
    let has_shards = threads.is_some();
    // The writer exits only when every clone of its queue is dropped.
    drop(queue);
    let membership = node.membership(identity.clone(), shared, due.clone(), watched.clone());
    actors.run(
        &node,
        (membership, node.ring_service(identity.clone(), slot_bits)),
        (voter, has_shards),
    );

    let membership = node.addresses.membership.clone();
    let notifier = WatchNotifier {
        watched,
        notifications: notifications.clone(),
        route: membership.clone().recipient(),
        offer: membership.clone().recipient(),
        broadcast: membership.recipient(),
    };
    let outbox = node.outbox(due.clone(), notifier.clone());
    let quarantine = node.quarantine(&outbox);
    let mut tasks = JoinSet::new();
    tasks.spawn_local(outbox.run());
    tasks.spawn_local(quarantine.run());
    tasks.spawn_local(notifier.run());
    tasks.spawn_local(prune_after_changes(node.ring.clone(), node.addresses.replica.clone()));
    tasks.spawn_local(node.change_feed(changes, subscriptions).run());
    tasks.spawn_local(node.walker(store.clone(), garbage_delay).run());
    let (replica, shards) = (node.addresses.replica.clone(), node.addresses.shards.clone());
    let writer = drive(writer, replica.clone())?;
    let recorder = node.recorder.clone();
    let stopper = Stopper {
        bridge,
        fatal: node.fatal.clone(),
        adopt_ring: node.addresses.ring.clone().recipient(),
        replica,
        shards,
        threads,
        writer,
        store,
        failed,
        identity,
        recorder,
        flow_writer,
        tasks,
    };
    Ok((node.handle(notifications, expired, flow, due), stopper))
}

/// Creates the writer's state machine for the configured replication strategy.
fn protocol(
    (settings, ring): (&Settings, Ring),
    incarnation: u64,
    (persisted, chain_state): (AcceptorState, &chain::StoredChains),
    voter_state: VoterState,
    (pages, walks): (PageAccess, PendingWalks),
    clock: &Clock,
) -> Box<dyn ReplicaProtocol> {
    if settings.replication == Replication::Quorum {
        return Box::new(Acceptor::new(settings.me, persisted, voter_state));
    }
    let chain_settings = chain::Settings {
        me: settings.me,
        ring: ring.clone(),
        request_timeout: settings.request_timeout,
        value_bytes_max: settings.limits.value_bytes,
        entities: settings.entities,
    };
    let chain =
        Chain::new(chain_settings, incarnation, persisted, chain_state, voter_state, clock.mono());
    Box::new(Chains::new(chain.with_pages(pages), ring, walks))
}

/// The dependencies from which a node's actors are built.
struct Node {
    ring: CurrentRing,
    clients: ClientLinks,
    addresses: Addresses,
    replica_handle: ReplicaHandle,
    bridge: BridgeHandle,
    clock: Clock,
    settings: Settings,
    incarnation: u64,
    fatal: Fatal,
    peers: PeerStatuses,
    full_disks: FullDisks,
    metrics: Arc<Metrics>,
    recorder: Recorder,
    pages: Arc<PageCache>,
    walks: PendingWalks,
    spans: flow::SpanLog,
    /// False in a simulation.
    has_threads: bool,
}

impl Node {
    fn has_chains(&self) -> bool {
        self.settings.replication == Replication::Chain
    }

    fn first_rpc(&self, caller: u64) -> RpcId {
        RpcId { incarnation: self.incarnation, caller, n: 0 }
    }

    /// Creates the single router of a node without workers.
    fn router(&self) -> Router {
        let Addresses { shards, detector, .. } = self.addresses.clone();
        let (router, replica) = (shards.of(&[]).batcher.clone(), self.replica_handle.clone());
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.sender());
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let pages = PageAccess::new(self.pages.clone());
        let deps = CoordinatorDeps { me, clock, router, replica, bridge, metrics, recorder, pages };
        let part = RouterPart::all(self.full_disks.clone(), self.peers.clone(), self.ring.clone());
        Router::new(self.settings.clone(), self.incarnation, part, deps, detector)
    }

    fn transaction_deps(&self) -> TransactionDeps {
        TransactionDeps {
            execute: self.addresses.executors(),
            leases: self.addresses.leases.clone().recipient(),
            deadline: self.settings.deadline,
            requests: self.settings.limits.requests,
            spans: self.spans.clone(),
            pages: Some(PageDeps {
                store: self.pages.clone(),
                fetch: self.addresses.pages.clone().recipient(),
                keep: self.addresses.pages.clone().recipient(),
                memory_bytes: self.settings.limits.command_bytes(),
                inline_fetches: INLINE_FETCHES_MAX,
            }),
        }
    }

    fn transactions(&self, initiator: Initiator) -> Transactions {
        Transactions::new(self.settings.me, self.transaction_deps(), self.clock.clone(), initiator)
    }

    fn lease_manager(&self) -> LeaseManager {
        let Settings { me, ring, request_timeout, .. } = &self.settings;
        // The timeout covers a round trip, and the interval until a request is repeated.
        let (timeout, first_id) = (2 * *request_timeout, self.first_rpc(callers::LEASES));
        let leases = NodeLeases::new(*me, ring.nodes().collect(), timeout, first_id);
        LeaseManager::new(leases, self.ring.clone(), self.bridge.sender())
    }

    fn page_service(&self) -> PageService {
        let Settings { me, request_timeout, deadline, .. } = self.settings;
        let (clock, bridge) = (self.clock.clone(), self.bridge.sender());
        let (cache, walks) = (self.pages.clone(), self.walks.clone());
        let deps = PageServiceDeps {
            me,
            ring: self.ring.clone(),
            request_timeout,
            deadline,
            clock,
            bridge,
            cache,
            walks,
            metrics: self.metrics.clone(),
            has_threads: self.has_threads,
        };
        PageService::new(deps, self.first_rpc(callers::PAGES))
    }

    fn snapshot_service(&self) -> SnapshotService {
        SnapshotService::new(SnapshotDeps {
            ring: self.ring.clone(),
            settings: self.settings.clone(),
            incarnation: self.incarnation,
            clock: self.clock.clone(),
            bridge: self.bridge.sender(),
            replica: self.replica_handle.clone(),
            space: self.full_disks.own().clone(),
            fatal: self.fatal.clone(),
            has_threads: self.has_threads,
        })
    }

    fn walker(&self, store: Arc<dyn Store>, garbage_delay: Duration) -> Walker {
        let deps = WalkDeps {
            me: self.settings.me,
            ring: self.ring.clone(),
            store,
            replica: self.addresses.replica.clone(),
            fetch: self.addresses.pages.clone().recipient(),
            space: self.full_disks.own().clone(),
            fatal: self.fatal.clone(),
            metrics: self.metrics.clone(),
            has_threads: self.has_threads,
            garbage_delay,
            pace: std::cell::Cell::default(),
        };
        let chain_ring = self.has_chains().then(|| self.ring.get());
        let requests = (self.addresses.executors(), self.transactions(Initiator::Recovery));
        Walker::new(deps, self.walks.clone(), chain_ring, self.clock.clone(), requests)
    }

    fn outbox(&self, due: TimerIndex, notifier: WatchNotifier) -> Outbox {
        let (Settings { me, entities, limits, .. }, ring) =
            (self.settings.clone(), self.ring.clone());
        let (clock, transactions) = (self.clock.clone(), self.transactions(Initiator::Outbox));
        let value_bytes_max = limits.value_bytes;
        let spans = self.spans.clone();
        Outbox { me, ring, clock, due, transactions, entities, value_bytes_max, notifier, spans }
    }

    fn change_feed(&self, queue: ChangeQueue, requests: mpsc::Receiver<NodeId>) -> ChangeFeed {
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.sender());
        let (subscribers, local) =
            (FeedSubscribers::new(self.incarnation), self.clients.inbound.clone());
        ChangeFeed { me, clock, queue, subscribers, requests, bridge, local }
    }

    fn quarantine(&self, outbox: &Outbox) -> QuarantineSync {
        let Outbox { me, entities, value_bytes_max, .. } = *outbox;
        let (clock, notifier) = (self.clock.clone(), outbox.notifier.clone());
        let transactions = outbox.transactions.clone();
        QuarantineSync { me, clock, transactions, entities, value_bytes_max, notifier }
    }

    fn heartbeat(&self) -> Arc<Heartbeat> {
        let heartbeat = Arc::new(Heartbeat::new(self.clock.clone()));
        let (beating, recorder) = (Arc::downgrade(&heartbeat), self.recorder.clone());
        actix::spawn(async move {
            while let Some(heartbeat) = beating.upgrade() {
                heartbeat.beat();
                recorder.turn();
                drop(heartbeat);
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        heartbeat
    }

    fn shard_parts(
        &self,
        store: &Arc<CachedStore<Arc<dyn Store>>>,
        queue: &Queue,
    ) -> workers::ShardParts {
        workers::ShardParts {
            ring: self.ring.clone(),
            settings: self.settings.clone(),
            incarnation: self.incarnation,
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            for_other_thread: self.recorder.for_other_thread(),
            links: self.bridge.sender().links(),
            store: store.clone(),
            queue: queue.clone(),
            fatal: self.fatal.clone(),
            heartbeat: self.heartbeat(),
            full_disks: self.full_disks.clone(),
            peers: self.peers.clone(),
            addresses: self.addresses.clone(),
            pages: PageAccess::new(self.pages.clone()),
        }
    }

    fn detector(&self) -> Detector {
        let routers = self.addresses.shards.iter().map(|shard| shard.router.clone().recipient());
        let membership = self.addresses.membership.clone().recipient();
        let listeners = routers.chain([membership]).collect();
        let (me, ring) = (self.settings.me, self.ring.clone());
        let rpc = self.first_rpc(callers::DETECTOR);
        let (clock, bridge) = (self.clock.clone(), self.bridge.sender());
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let deps = DetectorDeps { me, ring, clock, bridge, listeners, metrics, recorder };
        Detector::new(deps, rpc)
    }

    fn membership(
        &self,
        identity: Arc<Mutex<Identity>>,
        shared: Arc<Shared>,
        due: TimerIndex,
        watched: WatchedKeys,
    ) -> Membership {
        let Addresses { shards, replica, anti_entropy, mover, .. } = self.addresses.clone();
        let routers = shards.map(|shard| shard.router.clone());
        let (bridge, space) = (self.bridge.clone(), self.full_disks.own().clone());
        let (pages, walks, metrics) =
            (self.pages.clone(), self.walks.clone(), self.metrics.clone());
        let deps = MembershipDeps {
            routers,
            replica,
            anti_entropy,
            mover,
            ring: self.ring.clone(),
            due,
            watched,
            bridge,
            shared,
            space,
            pages,
            walks,
            metrics,
        };
        let (clock, rpc) = (self.clock.clone(), self.first_rpc(callers::PEER_STATUS));
        let exchange = StatusExchange::new(&self.settings, clock, rpc, self.peers.clone());
        Membership::new(self.settings.clone(), identity, deps, self.fatal.clone(), exchange)
    }

    fn ring_service(&self, identity: Arc<Mutex<Identity>>, slot_bits: u32) -> RingService {
        let deps = RingDeps {
            settings: self.settings.clone(),
            ring: self.ring.clone(),
            identity,
            clock: self.clock.clone(),
            bridge: self.bridge.clone(),
            routers: self.addresses.executors(),
            replica: self.addresses.replica.clone(),
            mover: self.addresses.mover.clone(),
            peers: self.peers.clone(),
            space: self.full_disks.own().clone(),
            metrics: self.metrics.clone(),
            fatal: self.fatal.clone(),
            has_threads: self.has_threads,
            slot_bits,
        };
        RingService::new(deps, self.first_rpc(callers::RING))
    }

    fn mover(&self) -> Mover {
        let deps = MoverDeps {
            me: self.settings.me,
            ring: self.ring.clone(),
            clock: self.clock.clone(),
            routers: self.addresses.executors(),
            replica: self.addresses.replica.clone(),
            bridge: self.bridge.sender(),
            metrics: self.metrics.clone(),
            space: self.full_disks.own().clone(),
            walks: self.walks.clone(),
        };
        Mover::new(deps, self.first_rpc(callers::MOVER))
    }

    fn anti_entropy(&self, learner: bool) -> AntiEntropy {
        let (routers, replica) = (self.addresses.executors(), self.addresses.replica.clone());
        let membership = self.addresses.membership.clone().recipient();
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.sender());
        let ring = self.ring.get();
        let catch_up = CatchUp::new(me, ring.clone(), learner, self.first_rpc(callers::CATCH_UP));
        let ages = (self.settings.tombstone_grace, self.settings.longest_lifetime());
        let sweep = Sweep::new(me, ring.clone(), ages, self.first_rpc(callers::SWEEP));
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let space = self.full_disks.own().clone();
        let deps = AntiEntropyDeps {
            me,
            ring: self.ring.clone(),
            clock,
            routers,
            replica,
            membership,
            bridge,
            metrics,
            recorder,
            space,
            transactions: self.transactions(Initiator::Recovery),
            walks: self.walks.clone(),
        };
        AntiEntropy::new(deps, (catch_up, sweep), ring, self.has_chains())
    }

    fn scan(&self) -> Scan {
        let (routers, replica) = (self.addresses.executors(), self.addresses.replica.clone());
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.sender());
        let transactions = self.transactions(Initiator::Recovery);
        let deps =
            ScanDeps { me, ring: self.ring.clone(), clock, routers, replica, bridge, transactions };
        let Settings { ring, mut read_quorum, mut write_quorum, deadline, .. } =
            self.settings.clone();
        if self.has_chains() {
            // With chains, only the tail answers a listing.
            (read_quorum, write_quorum) = (1, 1);
        }
        let (replicas, has_chains) =
            (ring.replicas(), self.settings.replication == Replication::Chain);
        let config = scan::Config { replicas, read_quorum, write_quorum, has_chains, deadline };
        Scan::new(deps, config, self.first_rpc(callers::SCAN))
    }

    fn handle(
        self,
        notifications: broadcast::Sender<News>,
        expired: broadcast::Sender<(Key, Expiration)>,
        flow: flow::Reader,
        due: TimerIndex,
    ) -> NodeHandle {
        let Addresses { replica, membership, scan, .. } = self.addresses.clone();
        NodeHandle {
            tombstone_grace: self.settings.tombstone_grace,
            execute: self.addresses.executors(),
            commands: self
                .addresses
                .shards
                .map(|shard| MessageBatcher::new(shard.router.clone().recipient())),
            transactions: self.transaction_deps(),
            scan: scan.clone().recipient(),
            chosen: scan.clone().recipient(),
            count: scan.clone().recipient(),
            count_verified: scan.recipient(),
            snapshots: self.addresses.snapshots.clone().recipient(),
            local_get: replica.clone().recipient(),
            local_page: replica.recipient(),
            table: membership.clone().recipient(),
            status: membership.clone().recipient(),
            probe: membership.clone().recipient(),
            traffic: membership.clone().recipient(),
            broadcast: membership.clone().recipient(),
            notify: membership.clone().recipient(),
            add_job_worker: membership.recipient(),
            clients: self.clients,
            ring: RingLinks {
                current: self.ring,
                change: self.addresses.ring.clone().recipient(),
                progress: self.addresses.ring.clone().recipient(),
            },
            notifications,
            expired,
            peers: self.peers,
            metrics: self.metrics,
            flow,
            waiting: Arc::new(move || due.waiting(self.clock.now().wall)),
        }
    }
}

/// The actors' contexts, before the actors run.
#[derive(Default)]
struct Contexts {
    router: Context<Router>,
    replica: Context<Replica>,
    detector: Context<Detector>,
    membership: Context<Membership>,
    anti_entropy: Context<AntiEntropy>,
    scan: Context<Scan>,
    leases: Context<LeaseManager>,
    pages: Context<PageService>,
    snapshots: Context<SnapshotService>,
    ring: Context<RingService>,
    mover: Context<Mover>,
}

impl Contexts {
    fn run(
        self,
        node: &Node,
        (membership, ring): (Membership, RingService),
        (voter, has_shards): (bool, bool),
    ) {
        if !has_shards {
            self.router.run(node.router());
        }
        self.replica.run(Replica::new(node.replica_handle.clone()));
        self.detector.run(node.detector());
        self.anti_entropy.run(node.anti_entropy(!voter));
        self.scan.run(node.scan());
        self.leases.run(node.lease_manager());
        self.pages.run(node.page_service());
        self.snapshots.run(node.snapshot_service());
        self.mover.run(node.mover());
        self.ring.run(ring);
        self.membership.run(membership);
    }

    fn addresses(&self, workers: Option<&WaitingShards>) -> Addresses {
        let own = || Shard::new(self.router.address(), self.replica.address());
        Addresses {
            shards: workers.map_or_else(|| own().into(), WaitingShards::addresses),
            replica: self.replica.address(),
            detector: self.detector.address(),
            membership: self.membership.address(),
            anti_entropy: self.anti_entropy.address(),
            scan: self.scan.address(),
            leases: self.leases.address(),
            pages: self.pages.address(),
            snapshots: self.snapshots.address(),
            ring: self.ring.address(),
            mover: self.mover.address(),
        }
    }
}

#[derive(Clone)]
struct Shard {
    router: Addr<Router>,
    batcher: MessageBatcher,
    /// The shard's replica actor, which answers queries for the shard's keys.
    replica: Addr<Replica>,
}

impl Shard {
    fn new(router: Addr<Router>, replica: Addr<Replica>) -> Shard {
        Shard { batcher: MessageBatcher::new(router.clone().recipient()), router, replica }
    }
}

#[derive(Clone)]
struct Addresses {
    shards: Shards<Shard>,
    /// The main replica, which sends committed answers and handles node-wide messages.
    replica: Addr<Replica>,
    detector: Addr<Detector>,
    membership: Addr<Membership>,
    anti_entropy: Addr<AntiEntropy>,
    scan: Addr<Scan>,
    leases: Addr<LeaseManager>,
    pages: Addr<PageService>,
    snapshots: Addr<SnapshotService>,
    ring: Addr<RingService>,
    mover: Addr<Mover>,
}

impl Addresses {
    fn locals(&self, recorder: &Recorder) -> LocalRecipients {
        LocalRecipients {
            routers: self.routers(),
            anti_entropy: self.anti_entropy.clone().recipient(),
            mover: self.mover.clone().recipient(),
            scan: self.scan.clone().recipient(),
            membership: self.membership.clone().recipient(),
            recorder: recorder.clone(),
        }
    }

    fn routers(&self) -> Shards<MessageBatcher> {
        self.shards.map(|shard| shard.batcher.clone())
    }

    fn executors(&self) -> Shards<Recipient<Execute>> {
        self.shards.map(|shard| shard.router.clone().recipient())
    }
}
