//! Configuration: `cluster.toml` is validated into a [`Cluster`], which yields each node's
//! [`Settings`].
//!
//! The whole file is validated before anything starts. The first error is reported, with its
//! location and advice. The shipped `cluster.toml` documents every field, and a test compares it
//! with the defaults here.
//!
//! Host names are not resolved here. Nodes detect mismatched files when they connect, by comparing
//! [`Cluster::cluster_id`].
//!
//! The public modules are the other parts that the servers and the command line share. None of them
//! starts a node or listens for clients.
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![allow(missing_docs, reason = "only the other packages of the workspace use this one")]
#![cfg_attr(
    not(feature = "tls"),
    allow(dead_code, unused_imports, reason = "the full build finds unused code")
)]

mod announce;
pub mod catalog;
pub mod client;
pub mod common;
pub mod cookie;
mod deserialize;
mod error;
mod file;
mod ring_map;
mod start_settings;
#[cfg_attr(not(feature = "tls"), path = "tls/without_tls.rs")]
pub mod tls;
mod units;
pub mod users;
mod validate;

#[cfg(test)]
mod tests;

pub use error::ConfigError;
pub use ring_map::{NodeFields, retain_one_founding, stored_maps};
pub use units::{parse_size, parse_time, size, time};
pub use validate::VALUE_BYTES_MAX;

pub use crate::tls::TlsFiles;
use crate::{tls::Dialer, users::Users};
use log::LevelFilter;
pub use simpledynamo_actors::settings::{ReadMode, Replication, address::Address, secret::Secret};
pub use simpledynamo_data::value::placement::Placement;

use simpledynamo_actors::common::{
    cgroup::{self, MemoryLimit},
    memory::NodeBudget,
};
use simpledynamo_actors::settings::{
    Durability, Flow, Limits, Peer, Settings, SyncMethod, address::Host,
};
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::ring::{
    NodeId, Position, Ring,
    map::{NodeAddresses, RingNode},
};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The shipped `cluster.toml`: five nodes on one host.
// A package has only the files of its folder, so this is a link to the repository's file.
pub const BUILT_IN: &str = include_str!("cluster.toml");

/// The environment variables that override the file, and the process's memory limit.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// `DYNAMO_SECRET`, unless empty.
    pub secret: Option<Secret>,
    /// `DYNAMO_PASSWORD`, unless empty.
    pub password: Option<Secret>,
    /// Determines the node's memory budget, and the defaults of some limits.
    pub memory: Option<MemoryLimit>,
}

impl Environment {
    #[must_use]
    pub fn of_process() -> Environment {
        let read = |name| std::env::var(name).ok().filter(|text| !text.is_empty()).map(Secret);
        Environment {
            secret: read("DYNAMO_SECRET"),
            password: read("DYNAMO_PASSWORD"),
            memory: cgroup::memory(),
        }
    }
}

/// One `[[node]]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    /// With SHA-1 placement, it also determines the node's first position on the ring.
    pub id: NodeId,
    pub client: Address,
    pub peer: Address,
    pub http: Address,
    /// The address for Redis Cluster clients.
    pub cluster: Option<Address>,
    /// The address for Sentinel clients.
    pub sentinel: Option<Address>,
    pub tls: Option<&'static Dialer>,
}

impl Node {
    /// Returns the node's entry for the ring map.
    fn described(&self) -> RingNode {
        let addresses = NodeAddresses {
            peer: self.peer.to_string(),
            client: self.client.to_string(),
            http: self.http.to_string(),
            cluster: self.cluster.map(|address| address.to_string()).unwrap_or_default(),
        };
        RingNode { addresses, ..RingNode::new(self.id) }
    }

    /// Returns the addresses on which the node listens, each with its field name.
    pub fn addresses(&self) -> impl Iterator<Item = (&'static str, Address)> + use<> {
        let required = [("client", self.client), ("peer", self.peer), ("http", self.http)];
        let optional = [("cluster", self.cluster), ("sentinel", self.sentinel)];
        required.into_iter().chain(optional.into_iter().filter_map(|(name, it)| Some((name, it?))))
    }

    /// Returns the hosts in the node's addresses, except wildcards.
    pub fn hosts(&self) -> Vec<Host> {
        let addresses = self.addresses().map(|(_, address)| address);
        addresses.filter(|address| !address.is_unspecified()).map(|address| address.host).collect()
    }
}

/// A validated cluster configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Replaces `password` for a program that is only a client.
    pub login: Option<Login>,
    /// The nodes' [cookies](Cluster::with_cookies), which a client tries before `password`.
    cookies: BTreeMap<NodeId, cookie::Cookie>,
    /// The path of the configuration file, for error messages.
    pub file: PathBuf,
    /// The master name for Sentinel clients.
    pub name: String,
    /// The nodes of [`Cluster::ring`], in file order.
    pub nodes: Vec<Node>,
    /// The `[[node]]` tables. Ids and addresses are distinct.
    tables: Vec<RingNode>,
    /// The `sentinel` addresses of the tables. The stored ring map has no field for them.
    sentinels: BTreeMap<NodeId, Address>,
    /// The ring map, if one has been [applied](Cluster::with_map).
    pub map: Option<Ring>,
    announced: Vec<announce::Announced>,
    /// The node that this process runs under a map. It is in `nodes` even before it has joined.
    own: Option<NodeId>,
    pub replication: Replication,
    pub reads: ReadMode,
    pub placement: Placement,
    /// The prefixes whose keys share a register.
    pub groups: KeyGroups,
    /// Replicas per key: 1, 3 or 5, and at most the number of nodes.
    pub replicas: u32,
    /// More than half of `replicas`.
    pub read_quorum: u32,
    /// More than half of `replicas`.
    pub write_quorum: u32,
    /// Time without a reply after which the next coordinator is tried. Less than `deadline`.
    pub request_timeout: Duration,
    /// Minimum delay of a hedged request to a second coordinator. At `request_timeout` or above,
    /// hedging is off.
    pub hedge_after: Duration,
    /// Time after which a client gets an error.
    pub deadline: Duration,
    /// The prefixes of the client libraries' names whose repeatable commands wait through an outage.
    pub patient_libraries: Vec<String>,
    /// The glob patterns of the keys whose commands wait.
    pub patient_keys: Vec<String>,
    /// Whether `HELLO` names Redis 7.4 as the server.
    pub hello_as_redis: bool,
    /// Age at which a tombstone that all replicas hold may be removed.
    pub tombstone_grace: Duration,
    /// How long a stop waits for the tasks and running jobs of a node's program.
    pub stop_timeout: Duration,
    /// Worker threads that share a node's keys. With 0, the node's own thread handles all keys.
    pub workers: usize,
    pub durability: Durability,
    pub sync_method: SyncMethod,
    pub limits: Limits,
    pub memory: NodeBudget,
    pub level: LevelFilter,
    pub flow: Flow,
    /// Shared secrets for peer authentication; any one is accepted. At least one is required if any
    /// node has an address outside the loopback range.
    pub secrets: Vec<Secret>,
    /// The client password. It is required if any node has an address outside the loopback range.
    pub password: Option<Secret>,
    /// Additional passwords accepted during a rotation.
    pub old_passwords: Vec<Secret>,
    pub users_file: Option<PathBuf>,
    pub tls: Option<TlsFiles>,
}

/// The credentials of an ACL user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: Secret,
}

impl Cluster {
    /// The longest time from SIGTERM until a node closes its store. The tells, the singletons and
    /// the clients' last commands follow `stop_timeout`.
    #[must_use]
    pub fn stop_time(&self) -> Duration {
        self.stop_timeout + Duration::from_secs(10)
    }

    pub fn load(file: &Path, environment: &Environment) -> Result<Cluster, ConfigError> {
        Cluster::read(file, environment)?.load_tls()
    }

    /// Rereads the file for a running process. The result reuses the loaded TLS client (`Dialer`).
    pub fn read_again(&self, environment: &Environment) -> Result<Cluster, ConfigError> {
        let mut again = Cluster::read(&self.file, environment)?;
        let tls = self.dialer();
        again.nodes.iter_mut().for_each(|node| node.tls = tls);
        if let (Some(again), Some(now)) = (&mut again.tls, &self.tls) {
            again.hosts.clone_from(&now.hosts);
        }
        Ok(again)
    }

    /// Returns the configuration for the process that runs node `id`. A renewed TLS certificate
    /// must then be valid for that node's hosts.
    pub fn for_node(mut self, id: NodeId) -> Result<Cluster, ConfigError> {
        let hosts = self.node(id)?.hosts();
        if let Some(files) = &mut self.tls {
            files.hosts = hosts;
        }
        self.load_tls()
    }

    fn read(file: &Path, environment: &Environment) -> Result<Cluster, ConfigError> {
        let fail = |what: String| Err(ConfigError::of_file(file, what));
        let mut text = String::new();
        let read = File::open(file)
            .and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
        match read {
            Ok(length) if length as u64 > FILE_BYTES_MAX => fail(format!(
                "the file is longer than {FILE_BYTES_MAX} bytes: name a cluster.toml with --config FILE"
            )),
            Ok(_) => Cluster::parse(file, &text, environment),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                fail("the file is not text: save it as UTF-8".to_owned())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => fail(format!(
                "cannot be read ({error}): change to the directory of your cluster.toml, or give \
                 its path with --config FILE"
            )),
            Err(error) => fail(format!("cannot be read ({error})")),
        }
    }

    /// Loads the files named in `[tls]` into a TLS client (`Dialer`), and stores it in each `Node`.
    fn load_tls(mut self) -> Result<Cluster, ConfigError> {
        let Some(files) = &self.tls else { return Ok(self) };
        let dialer = Dialer::load(files).map_err(|why| ConfigError::of_file(&self.file, why))?;
        // The dialer lives as long as the process.
        let dialer: &'static Dialer = Box::leak(Box::new(dialer));
        self.nodes.iter_mut().for_each(|node| node.tls = Some(dialer));
        Ok(self)
    }

    /// Validates `text`. `file` is used in errors and to resolve relative paths.
    pub fn parse(
        file: &Path,
        text: &str,
        environment: &Environment,
    ) -> Result<Cluster, ConfigError> {
        let raw = toml::from_str(text).map_err(|error| validate::syntax(&error));
        raw.and_then(|raw| validate::cluster(file, raw, environment))
            .map_err(|finding| ConfigError::locate(file, text, finding))
    }

    /// Looks up a node. The error lists the valid ids.
    pub fn node(&self, id: NodeId) -> Result<&Node, ConfigError> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| {
            let ids: Vec<_> = self.nodes.iter().map(|node| node.id.to_string()).collect();
            let what = if self.was_removed(id) {
                format!("node {id} was removed from the ring")
            } else if self.table(id).is_some() {
                format!("node {id} is not in the ring: a new node must start with --join")
            } else {
                format!("there is no node {id}; the node ids are {}", ids.join(", "))
            };
            ConfigError::of_file(&self.file, what)
        })
    }

    /// All accepted passwords. The `dynamo` subcommands use the first.
    #[must_use]
    pub fn passwords(&self) -> Vec<Secret> {
        self.password.iter().chain(&self.old_passwords).cloned().collect()
    }

    /// Builds the ACL users from the passwords and the users file.
    pub fn users(&self) -> Result<Users, ConfigError> {
        let passwords = self.passwords();
        let Some(file) = &self.users_file else { return Ok(Users::new(passwords)) };
        Users::load(passwords, file)
            .map_err(|what| ConfigError::of_file(&self.file, format!("users file: {what}")))
    }

    /// The ring map, or else the ring of the file.
    #[must_use]
    pub fn ring(&self) -> Ring {
        self.map.clone().unwrap_or_else(|| {
            let ring = self.configured_ring();
            let mut map = ring.map().clone();
            map.birth = self.cluster_id();
            map.has_chains = self.replication == Replication::Chain;
            for node in &mut map.nodes {
                if let Some(table) = self.table(node.id) {
                    *node = RingNode { index: node.index, ..table.clone() };
                }
            }
            Ring::of(map).unwrap_or(ring)
        })
    }

    fn configured_ring(&self) -> Ring {
        let replicas = usize::try_from(self.replicas).unwrap_or(usize::MAX);
        if self.has_slot_ranges() {
            return Ring::of_slots(&self.tables, replicas).with_groups(self.groups.clone());
        }
        Ring::new(self.tables.iter().map(|table| table.id), replicas)
            .with_placement(self.placement)
            .with_groups(self.groups.clone())
    }

    /// Whether the first ring is divided by weights and zones. Chains need one range per node.
    fn has_slot_ranges(&self) -> bool {
        self.placement == Placement::Slots && self.replication == Replication::Quorum
    }

    /// The cluster's identity: the first 8 bytes of the SHA-1 of [`Cluster::strategy`] and the
    /// sorted ids, a space before each. Zones and weights follow an id if the ranges depend on them.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        let mut tables: Vec<_> = self.tables.iter().collect();
        tables.sort_by_key(|table| table.id);
        let mut text = self.strategy();
        for RingNode { id, zone, weight, .. } in tables {
            text.push_str(&match self.has_slot_ranges() {
                true => format!(" {id}/{zone}/{weight}"),
                false => format!(" {id}"),
            });
        }
        Position::sha1(text.as_bytes()).prefix()
    }

    /// Describes the replication settings: `quorum, 3 replicas, read 2, write 2`, or
    /// `chain with slots and groups rq:, 3 replicas`.
    #[must_use]
    pub fn strategy(&self) -> String {
        let (replicas, read, write) = (self.replicas, self.read_quorum, self.write_quorum);
        let slots = if self.placement == Placement::Slots { " with slots" } else { "" };
        let groups = match self.groups.patterns() {
            [] => String::new(),
            patterns => format!(" and groups {}", patterns.join(" ")),
        };
        match self.replication {
            Replication::Quorum => {
                format!("quorum{slots}{groups}, {replicas} replicas, read {read}, write {write}")
            }
            Replication::Chain => format!("chain{slots}{groups}, {replicas} replicas"),
        }
    }

    /// Warnings about peer addresses that other nodes cannot dial. They are not errors, because
    /// each node may have its own file with other addresses for its peers.
    #[must_use]
    pub fn unreachable(&self) -> Vec<String> {
        let is_local = |node: &Node| node.peer.is_loopback();
        let is_away = |node: &&Node| !is_local(node) && !node.peer.is_unspecified();
        let away = self.nodes.iter().find(is_away);
        let why = |node: &Node| match away {
            _ if node.peer.is_unspecified() => Some(format!(
                "no other node can connect to node {} at {}: in their files, write its real address",
                node.id, node.peer
            )),
            Some(away) if is_local(node) => Some(format!(
                "node {} is reachable at {} only from its own host, and node {} seems to be on \
                 another one: write an address that all hosts can reach",
                node.id, node.peer, away.id
            )),
            _ => None,
        };
        self.nodes.iter().filter_map(why).collect()
    }

    /// Returns the ids and peer addresses of the nodes that have a table, except `id`.
    #[must_use]
    pub fn peers(&self, id: NodeId) -> Vec<Peer> {
        let others = self.nodes.iter().filter(|it| it.id != id && self.table(it.id).is_some());
        others.map(|node| Peer { id: node.id, address: node.peer }).collect()
    }

    /// The settings of node `id`, whose directory is `data_dir/ID`. Fails if the node does not
    /// exist or a peer has a wildcard address.
    pub fn settings(&self, id: NodeId, data_dir: &Path) -> Result<Settings, ConfigError> {
        let me = self.node(id)?;
        if let Some(peer) = self.peers(id).iter().find(|peer| peer.address.is_unspecified()) {
            let what = format!(
                "node {id} cannot connect to node {} at {}: give that node's real address in this \
                 node's file",
                peer.id, peer.address
            );
            return Err(ConfigError::of_file(&self.file, what));
        }
        let count = |quorum: u32| usize::try_from(quorum).unwrap_or(usize::MAX);
        Ok(Settings {
            me: id,
            listen: me.peer.listen_address(),
            peers: self.peers(id),
            ring: self.configured_ring(),
            nodes: self.tables.clone(),
            seed_ring: None,
            replication: self.replication,
            reads: self.reads,
            read_quorum: count(self.read_quorum),
            write_quorum: count(self.write_quorum),
            request_timeout: self.request_timeout,
            hedge_after: self.hedge_after,
            deadline: self.deadline,
            tombstone_grace: self.tombstone_grace,
            workers: self.workers,
            strategy: self.strategy(),
            durability: self.durability,
            sync_method: self.sync_method,
            limits: self.limits.clone(),
            memory: self.memory,
            flow: self.flow.clone(),
            cluster_id: self.cluster_id(),
            secrets: self.secrets.clone(),
            data_dir: node_dir(data_dir, id),
            entities: EntityTypes::NONE,
            paging: &simpledynamo_protocol::pages::Paging::DEFAULT,
        })
    }
}

#[must_use]
pub fn node_dir(data_dir: &Path, id: NodeId) -> PathBuf {
    data_dir.join(id.to_string())
}
