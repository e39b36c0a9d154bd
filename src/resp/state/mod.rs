//! Server state: [`Shared`] for the node and [`Session`] for each connection. Also defines the
//! interface between dispatch and the command handlers.

pub(super) mod acl_log;
pub(super) mod backup;
mod call;
pub(super) mod catalog;
mod channel_filters;
mod client_ids;
pub(super) mod command_stats;
pub(super) mod idle_timeout;
pub(super) mod inbox;
pub(super) mod internal;
pub(super) mod large_arguments;
pub(super) mod latency;
mod monitor;
pub(super) mod notifications;
pub(super) mod output_budget;
pub(super) mod pause;
mod peer_messages;
pub(super) mod peer_queries;
pub(super) mod pubsub;
mod script_cache;
pub(super) mod session;
pub(super) mod slowlog;
pub(super) mod spec;
pub(super) mod topology;
pub(super) mod tracking;
pub(super) mod transaction;
mod transaction_budget;
pub(super) mod unblock;
pub(super) mod waiters;

pub(super) use call::{Action, Call};
pub(super) use session::Session;
pub(super) use spec::Spec;
pub use topology::FailoverSettings;

use acl_log::DenialLog;
use catalog::CachedCatalog;
use client_ids::ClientIds;
use command_stats::CommandStats;
use idle_timeout::IdleTimeout;
use inbox::Backlog;
use latency::LatencyMonitor;
use monitor::Monitors;
use notifications::Notifications;
use output_budget::OutputBudget;
use pause::Pause;
use peer_queries::OpenQueries;
use pubsub::PubSub;
use script_cache::NodeScripts;
use simpledynamo_actors::{
    common::{clock::Clock, log_limit::LogLimiter},
    messages::{AskStatus, NodeHandle, Phase},
    settings::Limits,
    transaction::{Initiator, Transactions},
};
use simpledynamo_config::{tls::TlsPort, users::Users};
use simpledynamo_data::{common::splitmix, entity::EntityTypes, operation::Context};
use simpledynamo_protocol::{
    clients::queries::PeerQueries,
    register::counts::KeyCounts,
    ring::{NodeId, Ring, quorum::quorum_size},
};
use slowlog::SlowLog;
use spec::CommandTable;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    rc::Rc,
};
use tokio::time::Instant;
use topology::Topology;
use tracking::NodeTracking;
use transaction_budget::TransactionBudget;
use waiters::Waiters;

/// The size of the read buffer. All connections share it, so an idle connection holds no buffer.
pub(crate) const READ_BYTES: usize = 64 * 1024;

#[derive(Clone, Debug)]
pub struct ClientSettings {
    pub limits: Limits,
    pub users: Users,
    pub me: NodeId,
    /// The node's directory.
    pub dir: PathBuf,
    /// The configured number of replicas, and the size of their write quorum.
    pub replicas: usize,
    pub write_quorum: usize,
    pub failover: FailoverSettings,
    /// The prefixes of the library names whose pipelines may wait through an outage.
    pub patient_libraries: Vec<String>,
    /// The glob patterns of the keys that such a pipeline may name.
    pub patient_keys: Vec<String>,
    /// Whether `HELLO` names Redis 7.4 as the server.
    pub hello_as_redis: bool,
    pub entities: EntityTypes,
    pub tls: Option<TlsPort>,
    pub internal: internal::InternalClient,
}

impl ClientSettings {
    /// Returns the node's memory limit for each of these: blocked commands, subscriptions, unread
    /// pub/sub messages, and each table of client-side caching.
    pub(crate) fn registry_bytes(&self) -> usize {
        self.limits.client_output_bytes.saturating_mul(4)
    }
}

/// The open connections, by id.
pub(crate) type Sessions = RefCell<BTreeMap<u64, Session>>;

/// The state that all connections of a node share. They all run on one thread.
///
/// A new feature is a component with its own methods, like [`Topology`], and adds no `impl Shared`.
pub(crate) struct Shared {
    pub(crate) table: &'static CommandTable,
    pub(crate) node: NodeHandle,
    pub(crate) settings: ClientSettings,
    /// The address that the client listener is bound to.
    pub(crate) address: SocketAddr,
    pub(crate) started: Instant,
    pub(crate) clients: Sessions,
    pub(crate) accepted: Cell<u64>,
    pub(crate) rejected: Cell<u64>,
    pub(crate) commands: Cell<u64>,
    /// The bytes of partially received commands of all connections.
    pub(crate) unfinished: Cell<usize>,
    pub(crate) large_arguments: large_arguments::ArgumentMemory,
    /// The setting `pipelines`.
    pub(crate) pipelines: Cell<session::PipelineMode>,
    pub(crate) output_budget: Rc<OutputBudget>,
    pub(crate) transaction_budget: TransactionBudget,
    /// The last sample for `instantaneous_ops_per_sec`: its time, the command count, and the rate.
    rate_sample: Cell<(Instant, u64, u64)>,
    /// The cluster's key counts, as last fetched by `INFO`.
    pub(crate) keys: Cell<KeyCounts>,
    /// The same for the cluster port, which counts only the ranges that this node leads.
    pub(crate) led_keys: Cell<KeyCounts>,
    /// Whether data commands are refused with `-LOADING`.
    pub(crate) loading: Cell<bool>,
    rng_state: Cell<u64>,
    pub(crate) log_limits: ClientLogLimits,
    pub(crate) scripts: NodeScripts,
    pub(crate) catalog: CachedCatalog,
    pub(crate) waiters: Waiters,
    pub(crate) transactions: Transactions,
    pub(crate) clock: Clock,
    pub(crate) blocked: Cell<u64>,
    /// The values that clients have given to Redis settings that have no effect here.
    pub(crate) inert_settings: RefCell<BTreeMap<&'static str, String>>,
    pub(crate) pubsub: PubSub,
    channel_filters: channel_filters::ChannelFilters,
    pub(crate) client_ids: ClientIds,
    queries: OpenQueries,
    pub(crate) tracking: NodeTracking,
    pub(crate) pause: Pause,
    pub(crate) topology: Topology,
    pub(crate) stats: CommandStats,
    pub(crate) slow_log: SlowLog,
    pub(crate) latency: LatencyMonitor,
    pub(crate) denials: DenialLog,
    pub(crate) monitors: Monitors,
    pub(crate) notifications: Notifications,
    /// The setting `maxclients`.
    pub(crate) clients_max: Cell<usize>,
    pub(crate) idle_timeout: IdleTimeout,
    /// The totals at the last `CONFIG RESETSTAT`.
    totals_at_reset: Cell<ClientTotals>,
    /// All connections read into this buffer, and copy out only the bytes received.
    pub(crate) read_buffer: RefCell<Box<[u8]>>,
}

/// Monotonic counters over all connections.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClientTotals {
    pub(crate) accepted: u64,
    pub(crate) rejected: u64,
    pub(crate) commands: u64,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
}

/// Rate limits for the log lines that any client can trigger at will.
#[derive(Default)]
pub(crate) struct ClientLogLimits {
    pub(crate) accept: LogLimiter,
    pub(crate) closed: LogLimiter,
    pub(crate) http: LogLimiter,
    pub(crate) password: LogLimiter,
}

impl Shared {
    pub(crate) fn new(
        node: NodeHandle,
        settings: ClientSettings,
        address: SocketAddr,
        table: &'static CommandTable,
        clock: Clock,
    ) -> Shared {
        let me = settings.me;
        let transactions = Transactions::new(me, (&node).into(), clock.clone(), Initiator::Clients);
        let clients_max = settings.limits.clients;
        let backlog = Backlog::new(settings.limits.client_output_bytes, settings.registry_bytes());
        let ring = node.ring.current.get();
        let peers = ring.nodes().filter(|node| *node != me);
        Shared {
            catalog: CachedCatalog::new(node.clone(), &settings, clock.clone()),
            topology: Topology::new(me, node.clone(), settings.failover.clone(), clock.clone()),
            client_ids: ClientIds::new(clock.wall()),
            queries: OpenQueries::new(PeerQueries::new(node.clients.incarnation, peers)),
            tracking: NodeTracking::new(),
            table,
            output_budget: Rc::new(
                OutputBudget::new(
                    settings.limits.client_output_bytes,
                    2 * settings.limits.inline_bytes(),
                )
                .metered(&node.metrics.memory),
            ),
            node,
            large_arguments: large_arguments::ArgumentMemory::new(&settings.limits),
            transaction_budget: TransactionBudget::new(settings.limits.frame_bytes),
            pipelines: Cell::default(),
            rate_sample: Cell::new((Instant::now(), 0, 0)),
            keys: Cell::default(),
            led_keys: Cell::default(),
            settings,
            address,
            started: Instant::now(),
            clients: RefCell::default(),
            accepted: Cell::new(0),
            rejected: Cell::new(0),
            commands: Cell::new(0),
            unfinished: Cell::new(0),
            loading: Cell::new(true),
            rng_state: Cell::new(clock.now().wall),
            log_limits: ClientLogLimits::default(),
            scripts: NodeScripts::default(),
            waiters: Waiters::default(),
            transactions,
            clock,
            blocked: Cell::new(0),
            inert_settings: RefCell::default(),
            pubsub: PubSub::new(backlog),
            channel_filters: channel_filters::ChannelFilters::default(),
            pause: Pause::default(),
            stats: CommandStats::default(),
            slow_log: SlowLog::default(),
            latency: LatencyMonitor::default(),
            denials: DenialLog::default(),
            monitors: Monitors::default(),
            notifications: Notifications::default(),
            clients_max: Cell::new(clients_max),
            idle_timeout: IdleTimeout::default(),
            totals_at_reset: Cell::default(),
            read_buffer: RefCell::new(vec![0; READ_BYTES].into_boxed_slice()),
        }
    }

    pub(crate) fn context(&self) -> Context {
        let context = Context::new(self.clock.wall(), self.settings.limits.inline_bytes());
        let chunked_bytes_max = self.settings.limits.value_bytes;
        Context { entities: self.settings.entities, chunked_bytes_max, ..context }
    }

    /// The newest ring map that this node knows.
    pub(crate) fn ring(&self) -> Ring {
        self.node.ring.current.get()
    }

    /// The fewest replicas that acknowledge a write, in any range.
    pub(crate) fn write_quorum(&self) -> usize {
        let (ring, settings) = (self.ring(), &self.settings);
        let size = |replicas| quorum_size(settings.write_quorum, settings.replicas, replicas);
        ring.map().ranges.iter().map(|range| size(range.replicas.len())).min().unwrap_or(0)
    }

    /// Updates the copy of a session that other connections see, for example in `CLIENT LIST`.
    pub(crate) fn update_session(&self, session: &Session) {
        self.clients.borrow_mut().insert(session.id, session.clone());
    }

    /// Closes the connections that match. Returns their number, and whether the calling connection
    /// `me` is among them.
    ///
    /// The caller closes `me` after replying. Until then `me` stays registered, so that a stopping
    /// node still finds it.
    pub(crate) fn close_connections(
        &self,
        me: Option<u64>,
        matches: impl Fn(&Session) -> bool,
    ) -> (usize, bool) {
        let mut clients = self.clients.borrow_mut();
        let before = clients.len();
        clients.retain(|id, session| {
            let closes = Some(*id) != me && matches(session);
            if closes {
                session.inbox.close();
            }
            !closes
        });
        let includes_me = me.and_then(|me| clients.get(&me)).is_some_and(matches);
        (before - clients.len() + usize::from(includes_me), includes_me)
    }

    /// Updates `loading` from the node's status. Called only until the node has started.
    pub(crate) async fn refresh_loading(&self) {
        if let Ok(status) = self.node.status.send(AskStatus).await {
            self.loading.set(status.phase == Phase::Starting);
        }
    }

    fn totals(&self) -> ClientTotals {
        ClientTotals {
            accepted: self.accepted.get(),
            rejected: self.rejected.get(),
            commands: self.commands.get(),
            bytes_in: self.node.metrics.client_bytes_in.get(),
            bytes_out: self.node.metrics.client_bytes_out.get(),
        }
    }

    pub(crate) fn totals_since_reset(&self) -> ClientTotals {
        let (now, at_reset) = (self.totals(), self.totals_at_reset.get());
        ClientTotals {
            accepted: now.accepted - at_reset.accepted,
            rejected: now.rejected - at_reset.rejected,
            commands: now.commands - at_reset.commands,
            bytes_in: now.bytes_in - at_reset.bytes_in,
            bytes_out: now.bytes_out - at_reset.bytes_out,
        }
    }

    pub(crate) fn reset_stats(&self) {
        self.totals_at_reset.set(self.totals());
        self.stats.reset();
    }

    /// Returns the command rate since the previous sample, or since startup. A sample is reused for
    /// one second.
    pub(crate) fn ops_per_second(&self) -> u64 {
        let (since, before, rate) = self.rate_sample.get();
        let millis = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        if millis < 1_000 {
            return rate;
        }
        let now = self.commands.get();
        let rate = now.wrapping_sub(before).saturating_mul(1_000) / millis;
        self.rate_sample.set((Instant::now(), now, rate));
        rate
    }

    /// Returns a pseudorandom number that clients cannot control.
    pub(crate) fn random(&self) -> u64 {
        let mut state = self.rng_state.get();
        let number = splitmix::next(&mut state);
        self.rng_state.set(state);
        number
    }
}

pub(crate) fn increment(cell: &Cell<u64>) {
    cell.set(cell.get().wrapping_add(1));
}
