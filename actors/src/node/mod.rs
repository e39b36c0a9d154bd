//! One node: opens its directory, starts its actors, connects them.
//!
//! Contexts are made first, so that every actor knows the others' addresses when it starts; nothing
//! is looked up in a registry. The system is single-threaded but for the writer thread below the
//! replica and, where the configuration says so, `workers`.

mod dispatcher;
pub mod preload;
mod workers;

pub(crate) use workers::ShardPlace;

use dispatcher::Door;
use workers::{Threads, WaitingShards};

use crate::{
    bridge::{Bridge, BridgeHandle, PeerIdentity, net::Net},
    common::{
        clock::Clock,
        metrics::Metrics,
        peer_status::PeerStatuses,
        shards::{BEAT, Pulse, Shards},
        threads::claim_thread,
    },
    coordinator::CoordinatorDeps,
    detector::{Detector, DetectorDeps},
    entity::outbox::Outbox,
    flow::{self, Recorder},
    membership::{Exchange, Membership, MembershipDeps},
    messages::{Execute, MessageBatcher, NodeHandle},
    replica::{
        Chains, Close, Front, Locals, Queue, Replica, ReplicaProtocol, Shared, Watch, Writer,
        anti_entropy::{AntiEntropyDeps, Sync},
        timer_index::TimerIndex,
        watchers::{WatchNotifier, WatchedKeys},
    },
    router::{
        Router, RouterPart,
        scan::{self, Scan, ScanDeps},
    },
    settings::{Replication, Settings},
    storage::{
        CachedStore, Expected, Identity, NodeStore, RecordCache, Store, StoreError, boot_id,
        fatal::{End, Fatal},
        space::{Shortage, Space},
    },
    transaction::{Maker, Transactions},
};
use actix::{Addr, AsyncContext, Context, Recipient};
use simpledynamo_protocol::{
    chain::{self, Chain},
    message::{Ask, News, askers},
    record::Key,
    register::{
        acceptor::{Acceptor, Durable, VoterState},
        catchup::CatchUp,
        sweep::Sweep,
    },
    ring::NodeId,
};
use std::{
    fmt, io,
    sync::{Arc, Mutex, PoisonError},
    thread::JoinHandle,
};
use tokio::{
    sync::{broadcast, watch},
    task::JoinSet,
};

/// What is told to this node's clients and nobody has taken in yet; beyond that the eldest goes.
const NEWS_KEPT: usize = 16 * 1024;

/// Why a node cannot start; `Display` has the mend.
#[derive(Debug)]
pub enum StartError {
    /// Its directory.
    Store(StoreError),
    /// The network, or a thread.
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

/// Stops a node.
pub struct Stopper {
    bridge: BridgeHandle,
    replica: Addr<Replica>,
    shards: Shards<Shard>,
    threads: Option<Threads>,
    writer: Option<JoinHandle<()>>,
    store: Arc<CachedStore<Arc<dyn Store>>>,
    failed: watch::Receiver<Option<End>>,
    identity: Arc<Mutex<Identity>>,
    recorder: Recorder,
    flow_writer: Option<JoinHandle<()>>,
    /// What sees to entities; it ends when this is dropped.
    tasks: JoinSet<()>,
}

impl Stopper {
    /// Waits until the node must stop by itself; says why.
    pub async fn failed(&mut self) -> String {
        match self.failed.wait_for(Option::is_some).await {
            Ok(told) => told.as_ref().map(|end| end.why.clone()).unwrap_or_default(),
            Err(_) => "the node has ended".to_owned(),
        }
    }

    /// Whether the node ended for a reason that a new start mends.
    #[must_use]
    pub fn may_start_again(&self) -> bool {
        self.failed.borrow().as_ref().is_some_and(|end| end.again)
    }

    /// The connections to the other nodes.
    #[must_use]
    pub fn bridge(&self) -> BridgeHandle {
        self.bridge.clone()
    }

    /// Ends in order: no more messages, what is queued is committed, the stop is noted.
    pub async fn stop(mut self) {
        self.tasks.abort_all();
        self.bridge.stop();
        self.replica.do_send(Close);
        for shard in self.shards.iter() {
            shard.replica.do_send(Close);
        }
        if let Some(writer) = self.writer.take() {
            // Err: it panicked, which the panic hook has told.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        if let Some(threads) = self.threads {
            threads.end().await;
        }
        let me = self.recorder.reader();
        self.recorder.node_fact(flow::Event::Stop, NodeId(0), |_| {});
        me.close();
        if let Some(writer) = self.flow_writer.take() {
            // Err: it panicked, which the panic hook has told.
            let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(move || store.settle()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                return log::warn!("what was stored last could not be synced: {error}");
            }
            // It panicked, which the panic hook has told.
            Err(_) => return,
        }
        let noted = self.identity.lock().unwrap_or_else(PoisonError::into_inner).stop_clean();
        if let Err(error) = noted {
            log::warn!("the stop could not be noted: {error}");
        }
    }
}

/// Starts one node. To be called inside an actix system.
///
/// # Errors
/// Its directory cannot be used, or its peer address cannot be listened at.
pub async fn start<N: Net>(
    net: N,
    settings: Settings,
) -> Result<(NodeHandle, Stopper), StartError> {
    claim_thread();
    let clock = Clock::system();
    let expected =
        expected(&settings, boot_id(), &clock, getrandom::u64().map_err(io::Error::other)?);
    let NodeStore { identity, store } =
        NodeStore::open_with(&settings.data_dir, &expected, settings.sync_method)?;
    let store: Arc<dyn Store> = Arc::new(store);
    let cache = RecordCache::new(settings.limits.cache_bytes);
    let parts =
        Parts { settings, identity, store: Arc::new(CachedStore::new(store, cache)), clock };
    wire(net, parts, ShardPlace::Threads, |writer, replica| writer.spawn(replica).map(Some)).await
}

/// What the node's directory must be.
pub(crate) fn expected(settings: &Settings, boot: String, clock: &Clock, salt: u64) -> Expected {
    Expected {
        node: settings.me,
        cluster: settings.cluster_id,
        strategy: settings.strategy.clone(),
        durability: settings.durability,
        boot,
        now: clock.now().wall.saturating_mul(1_000),
        salt,
    }
}

/// An open node before its actors run.
pub(crate) struct Parts {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) store: Arc<CachedStore<Arc<dyn Store>>>,
    pub(crate) clock: Clock,
}

/// Starts the actors over an open store; `drive` lets the writer run. Where shards have no threads,
/// in a simulation, flow records are not written to files, and are in memory only.
pub(crate) async fn wire<N: Net>(
    net: N,
    Parts { settings, identity, store, clock }: Parts,
    place: ShardPlace,
    drive: impl FnOnce(Writer, Addr<Replica>) -> io::Result<Option<JoinHandle<()>>>,
) -> Result<(NodeHandle, Stopper), StartError> {
    let (me, incarnation) = (settings.me, identity.incarnation());
    let myself = PeerIdentity { id: me, store: identity.store(), incarnation };
    let voter = identity.is_member() && identity.learner().is_none();
    let standing = if voter { VoterState::Voter } else { VoterState::Outside };
    let identity = Arc::new(Mutex::new(identity));
    let (fatal, failed) = Fatal::new(identity.clone());
    let of_store = fatal.clone();
    store.inner().on_failure(Box::new(move |error| of_store.store(error)));

    let space = Arc::new(Space::new(store.inner().clone()));
    let flow = settings.data_dir.join(flow::files::DIRECTORY);
    let flow = (place == ShardPlace::Threads).then_some(flow);
    let (recorder, flow_writer) =
        Recorder::start(me, incarnation, &settings.flow, flow.as_deref(), clock.clone(), &space)?;
    let time_from = recorder.is_on().then(|| clock.origin());

    // Damage that these first reads find must be marked, or every start would fail on it.
    let mark_damage = |error: &StoreError| {
        if error.is_corrupt() {
            fatal.store(error);
        }
    };
    let meta = store.meta().inspect_err(mark_damage)?;
    let durable = Durable { ceiling: meta.ceiling, absent_floor: meta.absent_floor };
    let kept = store.chains().inspect_err(mark_damage)?;
    let voice = voice(&settings, incarnation, durable, &kept, standing, &clock);
    let ring = settings.ring.clone();
    let metrics = Arc::new(Metrics::of(settings.entities));
    let due = TimerIndex::default();
    let awaited = WatchedKeys::default();
    let (expired, _) = broadcast::channel(NEWS_KEPT);
    let watch = Watch {
        metrics: metrics.clone(),
        time_from,
        space: space.clone(),
        due: due.clone(),
        expired: expired.clone(),
        awaited: awaited.clone(),
    };
    let (durability, its_store) = (settings.durability, store.clone());
    let (writer, queue, shared) =
        Writer::new(voice, its_store, durability, ring, clock.clone(), fatal.clone(), watch)
            .inspect_err(mark_damage)?;

    let actors = Contexts::default();
    let apart = WaitingShards::prepare(settings.workers, place).await?;
    let addresses = actors.addresses(apart.as_ref());
    let bridge = Bridge::new(&settings);
    let chains = settings.replication == Replication::Chain;
    let (outlet, locals) = (bridge.outlet(&recorder), addresses.locals(&recorder));
    let (its_store, its_queue) = (store.clone(), queue.clone());
    let front = Front::new(me, its_store, its_queue, chains, outlet, locals, fatal.clone());
    let peers = PeerStatuses::default();
    let (news, _) = broadcast::channel(NEWS_KEPT);
    let door = Door {
        addresses: addresses.clone(),
        routers: addresses.routers(),
        replica: front.clone(),
        spread: apart.is_some(),
        identity: identity.clone(),
        commits: store.last_commit(),
        peers: peers.clone(),
        news: news.clone(),
        fatal: fatal.clone(),
        recorder: recorder.clone(),
    };
    let bridge = bridge.start(net, &settings, myself, &recorder, door).await?;
    let flow = recorder.reader();
    let shortage = Shortage::new(me, space, peers.clone());
    let node = Node {
        addresses,
        front,
        bridge: bridge.clone(),
        clock,
        settings,
        incarnation,
        fatal,
        peers,
        shortage,
        metrics,
        recorder,
    };
    let threads = apart.map(|apart| apart.run(&node.of_shards(&store, &queue)));
    let has_shards = threads.is_some();
    // The writer ends when every way to it is gone.
    drop(queue);
    let membership = node.membership(identity.clone(), shared);
    actors.run(&node, membership, (voter, has_shards));

    let others = node.addresses.membership.clone().recipient();
    let teller = WatchNotifier { awaited, news: news.clone(), others };
    let letters = node.letters(due, teller.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn_local(letters.run());
    tasks.spawn_local(teller.run());
    let (replica, shards) = (node.addresses.replica.clone(), node.addresses.shards.clone());
    let writer = drive(writer, replica.clone())?;
    let recorder = node.recorder.clone();
    let stopper = Stopper {
        bridge,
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
    let grace = node.settings.tombstone_grace;
    Ok((node.addresses.handle((node.peers, news, expired), node.metrics, flow, grace), stopper))
}

/// What decides in the writer.
fn voice(
    settings: &Settings,
    incarnation: u64,
    durable: Durable,
    kept: &chain::Kept,
    standing: VoterState,
    clock: &Clock,
) -> Box<dyn ReplicaProtocol> {
    if settings.replication == Replication::Quorum {
        return Box::new(Acceptor::new(settings.me, durable, standing));
    }
    let of_chain = chain::Settings {
        me: settings.me,
        ring: settings.ring.clone(),
        request_timeout: settings.request_timeout,
        value_bytes_max: settings.limits.value_bytes,
        entities: settings.entities,
    };
    let chain = Chain::new(of_chain, incarnation, durable, kept, standing, clock.mono());
    Box::new(Chains::new(chain))
}

/// What the actors of a node are made of.
struct Node {
    addresses: Addresses,
    front: Front,
    bridge: BridgeHandle,
    clock: Clock,
    settings: Settings,
    incarnation: u64,
    fatal: Fatal,
    peers: PeerStatuses,
    shortage: Shortage,
    metrics: Arc<Metrics>,
    recorder: Recorder,
}

impl Node {
    fn has_chains(&self) -> bool {
        self.settings.replication == Replication::Chain
    }

    fn ask(&self, asker: u64) -> Ask {
        Ask { incarnation: self.incarnation, asker, n: 0 }
    }

    /// The router of all keys, where they are not spread over threads.
    fn router(&self) -> Router {
        let Addresses { shards, detector, .. } = self.addresses.clone();
        let (router, replica) = (shards.of(&[]).tray.clone(), self.front.clone());
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.outlet());
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let ways = CoordinatorDeps { me, clock, router, replica, bridge, metrics, recorder };
        let part = RouterPart::all(self.shortage.clone());
        Router::new(self.settings.clone(), self.incarnation, part, ways, detector)
    }

    /// What sees to the letters and timers of the node's entities.
    fn letters(&self, due: TimerIndex, teller: WatchNotifier) -> Outbox {
        let Settings { me, ring, entities, limits, .. } = self.settings.clone();
        let (clock, execute) = (self.clock.clone(), self.addresses.doors());
        let transactions = Transactions::new(me, execute, clock.clone(), Maker::Outbox);
        let value_bytes_max = limits.value_bytes;
        Outbox { me, ring, clock, due, transactions, entities, value_bytes_max, teller }
    }

    /// Beats from now on.
    fn pulse(&self) -> Arc<Pulse> {
        let peers = self.settings.peers.iter().map(|peer| peer.id);
        let pulse = Arc::new(Pulse::new(self.clock.clone(), peers));
        let (beating, recorder) = (Arc::downgrade(&pulse), self.recorder.clone());
        actix::spawn(async move {
            while let Some(pulse) = beating.upgrade() {
                pulse.beat();
                recorder.turn();
                drop(pulse);
                tokio::time::sleep(BEAT).await;
            }
        });
        pulse
    }

    fn of_shards(
        &self,
        store: &Arc<CachedStore<Arc<dyn Store>>>,
        queue: &Queue,
    ) -> workers::ShardParts {
        workers::ShardParts {
            settings: self.settings.clone(),
            incarnation: self.incarnation,
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            twin: self.recorder.twin(),
            links: self.bridge.outlet().links(),
            store: store.clone(),
            queue: queue.clone(),
            fatal: self.fatal.clone(),
            pulse: self.pulse(),
            shortage: self.shortage.clone(),
            addresses: self.addresses.clone(),
        }
    }

    fn detector(&self) -> Detector {
        let routers = self.addresses.shards.iter().map(|shard| shard.router.clone().recipient());
        let membership = self.addresses.membership.clone().recipient();
        let listeners = routers.chain([membership]).collect();
        let peers = self.settings.peers.iter().map(|peer| peer.id);
        let ask = self.ask(askers::DETECTOR);
        let (clock, bridge) = (self.clock.clone(), self.bridge.outlet());
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let ways = DetectorDeps { clock, bridge, listeners, metrics, recorder };
        Detector::new(peers, ways, ask)
    }

    fn membership(&self, identity: Arc<Mutex<Identity>>, shared: Arc<Shared>) -> Membership {
        let Addresses { shards, replica, sync, .. } = self.addresses.clone();
        let routers = shards.map(|shard| shard.router.clone());
        let (bridge, space) = (self.bridge.clone(), self.shortage.own().clone());
        let ways = MembershipDeps { routers, replica, sync, bridge, shared, space };
        let (clock, ask) = (self.clock.clone(), self.ask(askers::CONDITION));
        let exchange = Exchange::new(&self.settings, clock, ask, self.peers.clone());
        Membership::new(self.settings.clone(), identity, ways, self.fatal.clone(), exchange)
    }

    fn sync(&self, learner: bool) -> Sync {
        let (routers, replica) = (self.addresses.doors(), self.addresses.replica.clone());
        let membership = self.addresses.membership.clone().recipient();
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.outlet());
        let ring = self.settings.ring.clone();
        let catch_up = CatchUp::new(me, ring.clone(), learner, self.ask(askers::CATCH_UP));
        let ages = (self.settings.tombstone_grace, self.settings.longest_lifetime());
        let sweep = Sweep::new(me, ring, ages, self.ask(askers::SWEEP));
        let (metrics, recorder) = (self.metrics.clone(), self.recorder.clone());
        let space = self.shortage.own().clone();
        let ways = AntiEntropyDeps {
            me,
            clock,
            routers,
            replica,
            membership,
            bridge,
            metrics,
            recorder,
            space,
        };
        Sync::new(ways, catch_up, sweep, self.has_chains())
    }

    fn scan(&self) -> Scan {
        let (routers, replica) = (self.addresses.doors(), self.addresses.replica.clone());
        let (me, clock, bridge) = (self.settings.me, self.clock.clone(), self.bridge.outlet());
        let ways = ScanDeps { me, clock, routers, replica, bridge };
        let Settings { ring, mut read_quorum, mut write_quorum, deadline, .. } =
            self.settings.clone();
        if self.has_chains() {
            // The tail's listing.
            (read_quorum, write_quorum) = (1, 1);
        }
        let config = scan::Config { ring, read_quorum, write_quorum, deadline };
        Scan::new(ways, config, self.ask(askers::SCAN))
    }
}

/// Every actor's context before it runs.
#[derive(Default)]
struct Contexts {
    router: Context<Router>,
    replica: Context<Replica>,
    detector: Context<Detector>,
    membership: Context<Membership>,
    sync: Context<Sync>,
    scan: Context<Scan>,
}

impl Contexts {
    fn run(self, node: &Node, membership: Membership, (voter, has_shards): (bool, bool)) {
        if !has_shards {
            self.router.run(node.router());
        }
        self.replica.run(Replica::new(node.front.clone()));
        self.detector.run(node.detector());
        self.sync.run(node.sync(!voter));
        self.scan.run(node.scan());
        self.membership.run(membership);
    }

    fn addresses(&self, apart: Option<&WaitingShards>) -> Addresses {
        let own = || Shard::new(self.router.address(), self.replica.address());
        Addresses {
            shards: apart.map_or_else(|| own().into(), WaitingShards::addresses),
            replica: self.replica.address(),
            detector: self.detector.address(),
            membership: self.membership.address(),
            sync: self.sync.address(),
            scan: self.scan.address(),
        }
    }
}

/// The actors of a shard that are spoken to from outside it.
#[derive(Clone)]
struct Shard {
    /// Of its operations and coordinators.
    router: Addr<Router>,
    /// Takes messages between nodes for the router.
    tray: MessageBatcher,
    /// Answers queries.
    replica: Addr<Replica>,
}

impl Shard {
    fn new(router: Addr<Router>, replica: Addr<Replica>) -> Shard {
        Shard { tray: MessageBatcher::new(router.clone().recipient()), router, replica }
    }
}

/// Every actor's address.
#[derive(Clone)]
struct Addresses {
    shards: Shards<Shard>,
    /// Lets out what was committed, and takes what concerns the node as a whole.
    replica: Addr<Replica>,
    detector: Addr<Detector>,
    membership: Addr<Membership>,
    sync: Addr<Sync>,
    scan: Addr<Scan>,
}

impl Addresses {
    fn locals(&self, recorder: &Recorder) -> Locals {
        Locals {
            routers: self.routers(),
            sync: self.sync.clone().recipient(),
            scan: self.scan.clone().recipient(),
            membership: self.membership.clone().recipient(),
            recorder: recorder.clone(),
        }
    }

    /// The routers, for messages between nodes.
    fn routers(&self) -> Shards<MessageBatcher> {
        self.shards.map(|shard| shard.tray.clone())
    }

    /// The routers, for operations.
    fn doors(&self) -> Shards<Recipient<Execute>> {
        self.shards.map(|shard| shard.router.clone().recipient())
    }

    fn handle(
        self,
        (peers, news, expired): (PeerStatuses, broadcast::Sender<News>, broadcast::Sender<Key>),
        metrics: Arc<Metrics>,
        flow: flow::Reader,
        tombstone_grace: std::time::Duration,
    ) -> NodeHandle {
        NodeHandle {
            tombstone_grace,
            execute: self.doors(),
            scan: self.scan.clone().recipient(),
            chosen: self.scan.clone().recipient(),
            count: self.scan.recipient(),
            local_get: self.replica.clone().recipient(),
            local_page: self.replica.recipient(),
            table: self.membership.clone().recipient(),
            status: self.membership.clone().recipient(),
            traffic: self.membership.clone().recipient(),
            tell_all: self.membership.recipient(),
            news,
            expired,
            peers,
            metrics,
            flow,
        }
    }
}
