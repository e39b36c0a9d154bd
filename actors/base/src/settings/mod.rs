//! Node settings. The configuration loader creates and validates them, so they are not checked
//! here.

pub mod address;
pub mod secret;

use crate::{
    common::memory::NodeBudget,
    settings::{address::Address, secret::Secret},
};
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_protocol::{
    pages::Paging,
    ring::{NodeId, Ring, map::RingNode, quorum::quorum_size},
    routing::{DEADLINE_MAX, request_lifetime},
};
use std::{net::SocketAddr, path::PathBuf, time::Duration};

/// The longest key that any configuration allows.
pub const KEY_BYTES_MAX: usize = 64 * 1024;

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After it is synced to disk. It survives a host crash.
    Sync,
    /// After the operating system has it. It survives a process crash, but not a host crash.
    Os,
}

/// How the commit log syncs. Both methods are equally durable, and use the same file format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMethod {
    /// One write that bypasses the page cache (`O_DIRECT`, `O_DSYNC`), if the system supports it.
    #[default]
    Direct,
    /// A write to the page cache, and an `fdatasync`.
    Fdatasync,
}

/// The actor that queries the replicas for a read, with quorum replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadMode {
    /// The router of the client's node queries a quorum, and further replicas only if needed.
    #[default]
    Router,
    /// The key's coordinator queries all replicas, as in Dynamo.
    Coordinator,
}

/// Limits on memory and work. The defaults suit a laptop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Largest value, bytes.
    pub value_bytes: usize,
    /// Largest key, bytes; at most [`KEY_BYTES_MAX`].
    pub key_bytes: usize,
    /// Largest frame that a peer may send without announcing its length first, bytes.
    pub frame_bytes: usize,
    /// Send buffer per peer, bytes. Further messages are dropped.
    pub peer_bytes: usize,
    /// Client requests in flight at one node. Further requests get `-BUSY`.
    pub requests: usize,
    /// The most client connections at one node.
    pub clients: usize,
    /// Unread reply bytes at which the node stops reading from a client. A single larger reply is
    /// an error.
    pub client_output_bytes: usize,
    /// Size of the record cache, bytes.
    pub cache_bytes: usize,
    /// Coordinators per node above which idle ones are reused or stopped.
    pub coordinators: usize,
}

impl Limits {
    /// The largest value that fits into one record, and so into one frame. A larger string or
    /// element needs chunks.
    #[must_use]
    pub fn inline_bytes(&self) -> usize {
        const MIN: usize = 1 << 20;
        /// The results of recent commands, and the other fields of a record.
        const RECORD_BYTES: usize = 960 * 1024;
        self.value_bytes
            .min(self.frame_bytes.saturating_sub(self.key_bytes + RECORD_BYTES).max(MIN))
    }

    /// The largest reply that a node builds from the values of several keys.
    #[must_use]
    pub fn reply_bytes(&self) -> usize {
        self.client_output_bytes.max(self.value_bytes.saturating_mul(2))
    }

    /// The memory that one command may use for the elements and nodes of large collections.
    #[must_use]
    pub fn command_bytes(&self) -> usize {
        self.client_output_bytes
            .saturating_mul(16)
            .max(self.value_bytes.saturating_mul(4))
            .max(16 << 20)
    }
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Limits {
            value_bytes: 64 * MIB,
            key_bytes: KEY_BYTES_MAX,
            frame_bytes: 2 * MIB,
            peer_bytes: 16 * MIB,
            requests: 8_192,
            clients: 10_000,
            client_output_bytes: 32 * MIB,
            cache_bytes: 64 * MIB,
            coordinators: 128,
        }
    }
}

/// The replication strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// Any replica can coordinate, and a majority decides.
    Quorum,
    /// Writes enter at the head of a chain, reads go to its tail.
    Chain,
}

impl Replication {
    /// The name in the configuration and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Replication::Quorum => "quorum",
            Replication::Chain => "chain",
        }
    }
}

/// Which requests' flow records are written to files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowMode {
    /// Nothing is recorded.
    Off,
    /// Slow, failed, retried and explicitly traced requests, and a sample of the rest.
    Sampled,
    /// Every request.
    All,
}

/// Settings for flow records (request tracing).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Which requests are written to files.
    pub mode: FlowMode,
    /// A request that takes at least this long counts as slow.
    pub slow: Duration,
    /// One request in this many is sampled. 0 disables sampling.
    pub one_in: u64,
    /// Size of the in-memory ring buffer, bytes.
    pub memory_bytes: usize,
    /// Total size of the record files, bytes.
    pub file_bytes: u64,
}

impl Default for Flow {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Flow {
            mode: FlowMode::Sampled,
            slow: Duration::from_millis(20),
            one_in: 1_000,
            memory_bytes: 8 * MIB,
            file_bytes: 64 * MIB as u64,
        }
    }
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's id.
    pub id: NodeId,
    /// The address of its peer port.
    pub address: Address,
}

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node's id.
    pub me: NodeId,
    /// The address on which it listens for peers.
    pub listen: SocketAddr,
    /// All other nodes of the configuration.
    pub peers: Vec<Peer>,
    /// The hash ring of the configuration. Once the ring has changed, the node uses its stored map.
    pub ring: Ring,
    /// The addresses, zone and weight of each node of the configuration, including this one.
    #[doc(hidden)]
    pub nodes: Vec<RingNode>,
    /// The map of the running cluster that this node joins, if its directory has none.
    #[doc(hidden)]
    pub seed_ring: Option<Ring>,
    /// The replication strategy.
    pub replication: Replication,
    #[doc(hidden)]
    pub reads: ReadMode,
    /// Answers that a read needs.
    pub read_quorum: usize,
    /// Acknowledgments that a write needs.
    pub write_quorum: usize,
    /// The timeout after which the next coordinator is tried.
    pub request_timeout: Duration,
    /// The minimum delay before a request is hedged to a second coordinator. A value of
    /// `request_timeout` or more disables hedging.
    pub hedge_after: Duration,
    /// How long an operation may take before the client gets an error.
    pub deadline: Duration,
    /// The age at which a tombstone that all replicas hold may be removed.
    pub tombstone_grace: Duration,
    /// Worker threads that share the keys. With 0, the main thread serves all keys.
    pub workers: usize,
    /// A readable description of strategy, replicas and quorums, which the data directory records.
    pub strategy: String,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// How the commit log syncs.
    pub sync_method: SyncMethod,
    /// Limits on memory and work.
    pub limits: Limits,
    #[doc(hidden)]
    pub memory: NodeBudget,
    /// Request tracing.
    pub flow: Flow,
    /// Hash of the node ids, strategy and quorums. Peers with another value are refused.
    pub cluster_id: u64,
    /// A peer must prove that it knows one of these. Only a cluster on loopback addresses may have
    /// none.
    pub secrets: Vec<Secret>,
    /// This node's data directory.
    pub data_dir: PathBuf,
    /// The registered entity types.
    pub entities: EntityTypes,
    /// The sizes of pages. Only tests use other than the default ones.
    #[doc(hidden)]
    pub paging: &'static Paging,
}

impl Settings {
    /// The configured peer address from which `listen` derives. It may have a name.
    #[doc(hidden)]
    pub fn own_address(&self) -> Address {
        let own = self.nodes.iter().find(|node| node.id == self.me);
        let address = own.and_then(|node| Address::read(&node.addresses.peer));
        address.filter(|it| it.listen_address() == self.listen).unwrap_or(self.listen.into())
    }

    /// The answers that a read needs and the acknowledgments that a write needs, from a list of this
    /// many replicas.
    #[must_use]
    pub fn quorums(&self, replicas: usize) -> (usize, usize) {
        let size = |configured| quorum_size(configured, self.ring.replicas(), replicas);
        (size(self.read_quorum), size(self.write_quorum))
    }

    /// How long after the start of an operation a coordinator may accept its request.
    #[must_use]
    pub fn request_lifetime(&self) -> Duration {
        request_lifetime(self.deadline, self.tombstone_grace)
    }

    /// The longest request lifetime of any node, whatever its configured deadline.
    #[must_use]
    pub fn longest_lifetime(&self) -> Duration {
        request_lifetime(DEADLINE_MAX, self.tombstone_grace)
    }
}
