//! The simulated cluster and its configuration.

use super::{
    Failure,
    beside::Beside,
    events::Pattern,
    invariants::PageInvariants,
    message_faults::micros,
    message_log::MessageLog,
    ms,
    node::{SimNode, default_sync},
    panics,
    placement::has_slots,
    planned_faults::Strictness,
    rng::Rng,
    tasks::ClientTasks,
    wire::{Traffic, Wire},
    world::World,
};
use crate::{
    bridge::codec::PLAIN_BYTES_MAX,
    common::clock::Clock,
    entity::{Entity, EntityTypes, message_types::set_simulated_types, observe_executions},
    messages::{NodeHandle, Phase, Status},
    settings::{Durability, Flow, Limits, Peer, ReadMode, Replication, Settings, SyncMethod},
};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::value::placement::{DefaultPlacement, Placement};
use simpledynamo_protocol::{
    pages::Paging,
    ring::{
        NodeId, Ring,
        map::{NodeAddresses, RingNode, SLOT_BITS_MAX},
    },
    routing::request_lifetime,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    net::SocketAddr,
    ops::{Deref, DerefMut, Range},
    path::PathBuf,
    rc::Rc,
    time::Duration,
};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

/// The configuration of a simulated cluster. The default is five nodes with the default timeouts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The seed, which determines everything that happens in the run.
    pub seed: u64,
    /// The ids of the nodes with which the cluster starts.
    pub nodes: Vec<u32>,
    /// The number of replicas with which the cluster starts.
    pub replicas: usize,
    /// The number of zones, or 0 for none. The nodes, including later ones, get them in turn.
    pub zones: usize,
    /// Limits the ring to 2 to the power of this many slots, so that a change takes few moves.
    #[doc(hidden)]
    pub slot_bits: u32,
    /// The time after which a router tries the next coordinator.
    pub request_timeout: Duration,
    /// The minimum time after which a router hedges a request to a second coordinator.
    pub hedge_after: Duration,
    /// The time after which a client gets an error.
    pub deadline: Duration,
    /// The maximum number of coordinators per node.
    pub coordinators: usize,
    /// The replication strategy.
    pub replication: Replication,
    /// See [`Config::with_reads`].
    #[doc(hidden)]
    pub reads: ReadMode,
    /// The duration of a sync.
    pub sync: Range<Duration>,
    /// The time that each write adds to its sync, which limits a node's capacity.
    #[doc(hidden)]
    pub write_time: Duration,
    /// Whether clients use their node's executor, as they also do with `tiny_pages`.
    #[doc(hidden)]
    pub has_front_end: bool,
    /// The age at which a tombstone that all replicas hold may be collected.
    pub tombstone_grace: Duration,
    /// Gives every second node the smallest permitted limits on frames and peer buffers.
    pub uneven_limits: bool,
    /// The number of shards per node, or 0 for no sharding. All shards run on the simulation's
    /// thread.
    pub workers: usize,
    /// Whether to keep the text of the message log, for [`Sim::messages`].
    pub keep_log: bool,
    /// The entity types that the nodes know.
    pub entities: EntityTypes,
    /// User-defined actors in each node. See [`Config::beside`].
    pub beside: Option<Beside>,
    /// Gives every collection tiny pages, whose garbage is collected after this delay. Clients then
    /// use their node's executor, and the invariants of pages are checked.
    #[doc(hidden)]
    pub tiny_pages: Option<Duration>,
    /// The patterns of key groups.
    #[doc(hidden)]
    pub groups: KeyGroups,
    /// The protocol rule to disable, for a negative control.
    #[cfg(feature = "broken-rules")]
    pub broken: Option<crate::broken::Rule>,
    /// The nodes' durability, for the controls of `os`. Each restart then acts as a power cut.
    #[cfg(feature = "broken-rules")]
    pub durability: Durability,
}

impl Config {
    /// Returns the default configuration with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Config {
        let sync = default_sync();
        Config {
            seed,
            nodes: vec![5554, 5556, 5558, 5560, 5562],
            replicas: 3,
            zones: 0,
            slot_bits: SLOT_BITS_MAX,
            request_timeout: ms(100),
            hedge_after: ms(10),
            deadline: ms(2_000),
            coordinators: Limits::default().coordinators,
            replication: Replication::Quorum,
            reads: ReadMode::Router,
            sync: Duration::from_micros(sync.start)..Duration::from_micros(sync.end),
            write_time: Duration::ZERO,
            has_front_end: false,
            tombstone_grace: Duration::from_hours(1),
            uneven_limits: false,
            workers: 0,
            keep_log: false,
            entities: EntityTypes::NONE,
            beside: None,
            tiny_pages: None,
            groups: KeyGroups::default(),
            #[cfg(feature = "broken-rules")]
            broken: None,
            #[cfg(feature = "broken-rules")]
            durability: Durability::Sync,
        }
    }

    /// Sets the read mode, like `reads` in `cluster.toml`. It has no effect on chains.
    #[must_use]
    pub fn with_reads(self, reads: ReadMode) -> Config {
        Config { reads, ..self }
    }

    /// Registers an entity type on all nodes.
    ///
    /// # Panics
    /// If another type has the same name.
    #[must_use]
    pub fn with<E: Entity>(mut self) -> Config {
        match EntityTypes::new(self.entities.iter().cloned().chain([E::entity_type()])) {
            Ok(entities) => self.entities = entities,
            Err(wrong) => panic!("{wrong}"),
        }
        self
    }

    /// Calls `start` at each start of a node, to spawn user-defined actors in it. The arguments are
    /// the node's handle, clock and settings.
    #[must_use]
    pub fn beside(
        mut self,
        start: impl Fn(NodeHandle, Clock, &Settings) + Send + Sync + 'static,
    ) -> Config {
        self.beside = Some(Beside::new(start));
        self
    }

    /// The ring of epoch 0, as a node computes it from `cluster.toml`.
    pub(super) fn first_ring(&self) -> Ring {
        self.first_ranges().with_groups(self.groups.clone())
    }

    fn first_ranges(&self) -> Ring {
        let ids = self.nodes.iter().copied().map(NodeId);
        if !has_slots() {
            return Ring::new(ids, self.replicas);
        }
        match self.replication {
            Replication::Chain => Ring::new(ids, self.replicas).with_placement(Placement::Slots),
            Replication::Quorum => {
                let nodes = Vec::from_iter(ids.enumerate().map(|(at, id)| self.ring_node(id, at)));
                Ring::of_limited_slots(&nodes, self.replicas, self.slot_bits)
            }
        }
    }

    /// The settings of a node. `index` counts the nodes in the order of their first start.
    pub(super) fn settings(&self, me: NodeId, index: usize, first_ring: Ring) -> Settings {
        let ids = self.nodes.iter().map(|id| NodeId(*id));
        let defaults = Limits::default();
        let (frame_bytes, peer_bytes) = if self.uneven_limits && index % 2 == 1 {
            (PLAIN_BYTES_MAX, PLAIN_BYTES_MAX)
        } else {
            (defaults.frame_bytes, defaults.peer_bytes)
        };
        let peers =
            ids.clone().enumerate().map(|(at, id)| Peer { id, address: address(at).into() });
        let nodes = match index < self.nodes.len() {
            true => ids.clone().enumerate().map(|(at, id)| self.ring_node(id, at)).collect(),
            false => vec![self.ring_node(me, index)],
        };
        let (replicas, majority) = (self.replicas, self.replicas / 2 + 1);
        let strategy = match self.replication {
            Replication::Quorum => {
                format!("quorum, {replicas} replicas, read {majority}, write {majority}")
            }
            Replication::Chain => format!("chain, {replicas} replicas"),
        };
        Settings {
            me,
            listen: address(index),
            nodes,
            seed_ring: None,
            peers: peers.filter(|peer| peer.id != me).collect(),
            ring: first_ring,
            read_quorum: self.quorum(),
            write_quorum: self.quorum(),
            request_timeout: self.request_timeout,
            hedge_after: self.hedge_after,
            deadline: self.deadline,
            tombstone_grace: self.tombstone_grace,
            workers: self.workers,
            replication: self.replication,
            reads: self.reads,
            strategy,
            #[cfg(feature = "broken-rules")]
            durability: self.durability,
            #[cfg(not(feature = "broken-rules"))]
            durability: Durability::Sync,
            sync_method: SyncMethod::Direct,
            // Flow records are kept only in memory, but messages still carry trace ids.
            flow: Flow { memory_bytes: 64 * 1024, ..Flow::default() },
            limits: Limits {
                // The cache is small, so that records are evicted and read again.
                cache_bytes: 256 * 1024,
                coordinators: self.coordinators,
                frame_bytes,
                peer_bytes,
                ..defaults
            },
            memory: Default::default(),
            cluster_id: 1,
            secrets: Vec::new(),
            data_dir: PathBuf::new(),
            entities: self.entities,
            paging: if self.tiny_pages.is_some() { &Paging::TINY } else { &Paging::DEFAULT },
        }
    }

    fn ring_node(&self, id: NodeId, index: usize) -> RingNode {
        let peer = address(index).to_string();
        let zone = index.checked_rem(self.zones).map(|zone| format!("zone-{zone}"));
        let addresses = NodeAddresses { peer, ..NodeAddresses::default() };
        RingNode { addresses, zone: zone.unwrap_or_default(), ..RingNode::new(id) }
    }

    fn quorum(&self) -> usize {
        #[cfg(feature = "broken-rules")]
        if self.broken == Some(crate::broken::Rule::Majority) {
            return 1;
        }
        self.replicas / 2 + 1
    }

    /// Starts the cluster and waits until every node serves.
    ///
    /// # Panics
    /// If the cluster does not start.
    #[must_use]
    pub fn start(self) -> Sim {
        match Sim::start(self) {
            Ok(mut sim) => {
                sim.planned.strictness = Strictness::Warn;
                sim.world.clients.timeout = Some(micros(sim.config.deadline));
                sim
            }
            Err(failure) => panic!("{failure}"),
        }
    }
}

fn address(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], u16::try_from(12_000 + index).unwrap_or(u16::MAX)))
}

/// Starts a simulated cluster with the default [`Config`]. The environment variable `SEED`
/// overrides `seed`.
#[must_use]
pub fn sim(seed: u64) -> Sim {
    Config::new(seed_or(seed)).start()
}

/// Returns the environment variable `SEED` if it is set, and `seed` otherwise.
#[must_use]
pub fn seed_or(seed: u64) -> u64 {
    std::env::var("SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(seed)
}

/// A simulated cluster.
pub struct Sim {
    pub(super) world: World,
    pub(super) runtime: Runtime,
    /// Whether the scenario has received the fatal error. If not, `drop` panics with that error.
    pub(super) reported: bool,
    /// Whether the scenario has received any failure, which a report of unfired faults would hide.
    has_failed: Cell<bool>,
    // These guards separate the simulated nodes from real ones in the same process. They are
    // dropped last.
    _log: log::SimulationSink,
    _placement: Option<DefaultPlacement>,
}

impl Sim {
    pub(super) fn start(config: Config) -> Result<Sim, Failure> {
        #[cfg(feature = "broken-rules")]
        crate::broken::disable(config.broken);
        let log_sink = log::SimulationSink::install();
        let placement = (!has_slots()).then(DefaultPlacement::pin);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| Failure { text: error.to_string() })?;
        let entered = runtime.enter();
        let origin = Instant::now();
        let ring = config.first_ring();
        let nodes: BTreeMap<_, _> = config
            .nodes
            .iter()
            .enumerate()
            .map(|(at, id)| {
                let mut node =
                    SimNode::new(config.settings(NodeId(*id), at, ring.clone()), &config);
                node.first_founding = Some(1);
                (node.id(), node)
            })
            .collect();
        let addresses = nodes.values().map(|node| (node.settings.listen, node.id())).collect();
        let log = MessageLog::new(config.keep_log);
        let mut wire = Wire::new(origin, Rng::new(config.seed, 1), addresses, log, ring.clone());
        wire.invariants.chains = config.replication == Replication::Chain;
        wire.invariants
            .set_request_lifetime(request_lifetime(config.deadline, config.tombstone_grace));
        wire.invariants.pages =
            config.tiny_pages.map(|_| PageInvariants::new(ring, wire.invariants.chains));
        let wire = Rc::new(RefCell::new(wire));
        let ids: Vec<_> = nodes.keys().copied().collect();
        let mut world = World::new(origin, config.clone(), wire, nodes);
        for id in ids {
            world.boot(id, false);
        }
        drop(entered);
        let mut sim = Sim {
            world,
            runtime,
            reported: false,
            has_failed: Cell::new(false),
            _log: log_sink,
            _placement: placement,
        };
        sim.until_serving()?;
        Ok(sim)
    }

    /// Waits until every running node serves.
    ///
    /// # Errors
    /// That takes more than a simulated minute, or the run has failed.
    pub fn until_serving(&mut self) -> Result<(), Failure> {
        for _ in 0..3_000 {
            let statuses = self.statuses()?;
            let up = self.nodes.values().filter(|node| node.is_up()).count();
            let serve = statuses.values().all(|status| self.is_ready(status));
            if serve && statuses.len() == up {
                return Ok(());
            }
            self.advance(ms(20))?;
        }
        Err(self.failure("a node does not start to serve"))
    }

    /// Whether the node serves and, with chains, is in sync.
    pub(super) fn is_ready(&self, status: &Status) -> bool {
        let chains = self.config.replication == Replication::Chain;
        status.phase == Phase::Serving && (status.in_sync || !chains)
    }

    /// Returns the seed of the run.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.config.seed
    }

    /// Returns the network's counters.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.world.wire.borrow().traffic
    }

    /// Returns the messages sent so far and their bytes, by message type.
    #[doc(hidden)]
    #[must_use]
    pub fn traffic_by_type(&self) -> BTreeMap<&'static str, (u64, u64)> {
        self.world.wire.borrow().by_type.values().map(|(name, sent)| (*name, *sent)).collect()
    }

    /// Returns the number of entries in the message log, and their hash.
    #[must_use]
    pub fn digest(&self) -> (u64, u64) {
        self.world.wire.borrow().log.digest()
    }

    /// Returns the message log if [`Config::keep_log`] is set: sends, arrivals (indented) and
    /// faults.
    #[must_use]
    pub fn messages(&self) -> Vec<String> {
        self.world.wire.borrow().log.lines().to_vec()
    }

    /// Whether the test has received a failure or is panicking. A check at a drop would hide that.
    #[doc(hidden)]
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.has_failed.get() || std::thread::panicking()
    }

    pub(super) fn failure(&self, what: &str) -> Failure {
        self.failure_at(what, &[])
    }

    /// A failure with the diagram of the events that concern `patterns`.
    pub(super) fn failure_at(&self, what: &str, patterns: &[Pattern]) -> Failure {
        self.has_failed.set(true);
        Failure { text: format!("{what}\n{}{}", self.draw_events(patterns), self.replay()) }
    }

    pub(super) fn replay(&self) -> String {
        let placement = if has_slots() { " PLACEMENT=slots" } else { "" };
        let variables = format!("SEED={}{placement}", self.config.seed);
        // The test runner names each thread after its test.
        match std::thread::current().name().filter(|name| *name != "main") {
            Some(test) => {
                format!("replay: {variables} cargo test -- --include-ignored --exact {test}")
            }
            None => format!("replay: {variables} with the same test"),
        }
    }

    /// Runs the cluster until `done` returns true, for at most `span`. Returns whether it did.
    pub(super) fn run(
        &mut self,
        span: Duration,
        mut done: impl FnMut(&mut World) -> bool,
    ) -> Result<bool, Failure> {
        let Sim { world, runtime, .. } = self;
        let until = world.now().saturating_add(micros(span));
        let outer = observe_executions(Some(world.handler_observer()));
        let outer_types = set_simulated_types(Some(world.program_types()));
        let result =
            panics::watch(|| runtime.block_on(poll_fn(|cx| world.poll(cx, until, &mut done))));
        set_simulated_types(outer_types);
        observe_executions(outer);
        if let Some(died) = self.world.died.clone() {
            self.reported = true;
            return Err(self.failure(&died));
        }
        Ok(result)
    }

    /// Lets the cluster run for `span` of simulated time.
    ///
    /// # Errors
    /// An actor has panicked, or an invariant was violated.
    pub fn advance(&mut self, span: Duration) -> Result<(), Failure> {
        self.run(span, |_| false).map(|_| ())
    }
}

impl Deref for Sim {
    type Target = World;
    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Sim {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        let unfired = if self.is_failing() { Ok(()) } else { self.check_faults() };
        // Dropping a timer needs its runtime.
        let _entered = self.runtime.enter();
        self.world.tasks = ClientTasks::default();
        for id in self.world.ids() {
            self.world.crash(id);
        }
        let died = self.world.died.take().filter(|_| !self.reported && !std::thread::panicking());
        if let Some(died) = died {
            panic!("{died}\n{}", self.replay());
        }
        if let Err(failure) = unfired {
            panic!("{failure}");
        }
    }
}
