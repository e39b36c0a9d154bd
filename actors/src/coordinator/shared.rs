//! State that a router shares with its coordinators.

use crate::{
    common::{context::NodeContext, metrics::Gauge, shards::ShardIndex},
    coordinator::cache::ProposerCache,
    settings::{ReadMode, Settings},
};
use simpledynamo_protocol::{
    message::{RpcId, callers},
    overload::{proximity::Proximity, round_trip::RoundTrips},
    record::{Key, dedup::Watermarks},
    register::proposer::{CachedState, Config},
    ring::{NodeId, Ring, quorum::quorum_size},
    time::Time,
};
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
};

/// The timeout of a consensus round, as a multiple of the request timeout. Any two of three
/// replicas complete a round, so it times out only under overload or a double failure. An earlier
/// retry would add to the overload.
const ROUND_TIMEOUT_FACTOR: u32 = 5;

/// The quorums of a key's range.
pub(super) struct KeyQuorums {
    pub(super) config: Config,
    pub(super) joint: Vec<NodeId>,
    /// The epoch since which the range has these quorums.
    pub(super) since: u64,
}

pub(crate) struct CoordinatorShared {
    /// The router's map.
    pub(crate) ring: RefCell<Ring>,
    /// The number of replicas for which the template has its quorums.
    configured_for: usize,
    /// A template: `replicas` is filled in per key.
    config: Config,
    /// The next unused query id.
    next_rpc: Cell<RpcId>,
    reads: ReadMode,
    routers: u64,
    pub(crate) cache: RefCell<ProposerCache>,
    cache_gauge: Arc<Gauge>,
    /// The size of the values that coordinators have kept after their last requests.
    pub(super) idle_bytes: Cell<usize>,
    pub(super) idle_bytes_max: usize,
    idle_gauge: Arc<Gauge>,
    pub(crate) watermarks: RefCell<Watermarks>,
    /// The nodes that the router suspects, or whose responses are overdue.
    pub(crate) silent: RefCell<Vec<NodeId>>,
    /// The peers that can vote on conditional accepts, and have answered recently.
    pub(crate) responsive: RefCell<Vec<NodeId>>,
    pub(crate) round_trips: RefCell<RoundTrips>,
    pub(crate) proximity: RefCell<Proximity>,
    /// The earliest wake-up time of any coordinator.
    pub(crate) first_wake: Cell<Option<Time>>,
}

impl CoordinatorShared {
    pub(crate) fn new(
        settings: &Settings,
        node: &NodeContext,
        shard_index: ShardIndex,
    ) -> CoordinatorShared {
        let (incarnation, meters) = (node.incarnation, &node.metrics.memory);
        let config = Config {
            me: settings.me,
            replicas: Vec::new(),
            read_quorum: settings.read_quorum,
            write_quorum: settings.write_quorum,
            round_timeout: settings.request_timeout * ROUND_TIMEOUT_FACTOR,
            value_bytes_max: settings.limits.inline_bytes(),
            entities: settings.entities,
            contended: false,
        };
        let caller = callers::FIRST_COORDINATOR + shard_index.index as u64;
        let cache_bytes = settings.memory.proposer_cache() / shard_index.of.max(1);
        let idle_bytes_max = settings.memory.idle_coordinators() / shard_index.of.max(1);
        CoordinatorShared {
            ring: RefCell::new(settings.ring.clone()),
            configured_for: settings.ring.replicas(),
            config,
            next_rpc: Cell::new(RpcId { incarnation, caller, n: 0 }),
            reads: settings.reads,
            routers: shard_index.of as u64,
            cache: RefCell::new(ProposerCache::new(cache_bytes, !node.has_threads)),
            cache_gauge: meters.add_gauge("proposer_cache", cache_bytes),
            idle_bytes: Cell::new(0),
            idle_bytes_max,
            idle_gauge: meters.add_gauge("idle_coordinators", idle_bytes_max),
            watermarks: RefCell::default(),
            silent: RefCell::default(),
            responsive: RefCell::default(),
            round_trips: RefCell::default(),
            proximity: RefCell::default(),
            first_wake: Cell::new(None),
        }
    }

    pub(crate) fn report_memory(&self) {
        self.cache_gauge.set(self.cache.borrow().bytes());
        self.idle_gauge.set(self.idle_bytes.get());
    }

    /// Whether a query goes to only a quorum of these voters at first.
    pub(super) fn is_thrifty(&self, mut voters: impl Iterator<Item = NodeId>) -> bool {
        let silent = self.silent.borrow();
        self.reads == ReadMode::Router
            && (silent.is_empty() || !voters.any(|node| silent.contains(&node)))
    }

    /// Returns a key's quorums under the router's map.
    pub(super) fn quorums(&self, key: &Key) -> KeyQuorums {
        let ring = self.ring.borrow();
        let range = ring.locate(key);
        #[cfg(feature = "broken-rules")]
        let range = &crate::broken::ring::for_coordinator(range, self.config.me);
        let size = |configured| quorum_size(configured, self.configured_for, range.replicas.len());
        let config = Config {
            replicas: range.replicas.clone(),
            read_quorum: size(self.config.read_quorum),
            write_quorum: size(self.config.write_quorum),
            ..self.config
        };
        KeyQuorums { config, joint: range.joint().to_vec(), since: range.since }
    }

    /// Returns the state and the first RPC id for a new proposer of `key`. A cached ballot is
    /// removed from the cache, so that no two proposers own it.
    pub(super) fn proposer_parts(&self, key: &Key, since: u64) -> (CachedState, RpcId) {
        let rpc = self.next_rpc.get();
        self.next_rpc.set(RpcId { caller: rpc.caller + self.routers, ..rpc });
        (self.cache.borrow_mut().take(key, since), rpc)
    }

    /// Schedules a wake-up no later than `at`.
    pub(crate) fn wake_by(&self, at: Time) {
        self.first_wake.set(Some(self.first_wake.get().map_or(at, |first| first.min(at))));
    }
}

/// A coordinator's state, which its router reads without sending a message.
#[derive(Default)]
pub(crate) struct CoordinatorStatus {
    /// The number of requests and answers in the coordinator's mailbox.
    pub(crate) unread: Cell<usize>,
    /// `None` if no request is waiting and no round is running.
    pub(crate) wake_at: Cell<Option<Time>>,
}

impl CoordinatorStatus {
    pub(crate) fn is_idle(&self) -> bool {
        self.unread.get() == 0 && self.wake_at.get().is_none()
    }
}
