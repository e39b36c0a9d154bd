//! The configuration: `cluster.toml` (what was typed) → [`Cluster`] (what cannot be wrong) →
//! [`Settings`] (what one node starts with).
//!
//! The file is read and checked once, as a whole, before anything is started; every finding says
//! where it is, what is wrong and the mend. The shipped `cluster.toml` documents every field and is
//! tested to equal the defaults here.
//!
//! Caveats: only the first finding is reported. Names in addresses are not looked up here. That nodes have the same file
//! is not checked here but by their bridges, which compare [`Cluster::cluster_id`].

mod check;
mod error;
mod file;
mod forms;
mod units;

#[cfg(test)]
mod tests;

pub(crate) use check::VALUE_BYTES_MAX;
pub use error::ConfigError;
pub use units::{parse_size, parse_time, size, time};

pub use crate::tls::TlsFiles;
use crate::{tls::Dialer, users::Users};
use log::LevelFilter;
pub use simpledynamo_actors::settings::{Replication, address::Address, secret::Secret};

use simpledynamo_actors::settings::{
    Durability, Flow, Limits, Peer, Settings, SyncMethod, address::Host,
};
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_protocol::ring::{NodeId, Position, Ring};
use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

/// Bytes of a `cluster.toml`: more than any ring needs, less than hurts.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The shipped `cluster.toml`: a ring of five on one machine.
pub const BUILT_IN: &str = include_str!("../../cluster.toml");

/// What the environment may add to the file; it wins over the file.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// `DYNAMO_SECRET`, unless empty.
    pub secret: Option<Secret>,
    /// `DYNAMO_PASSWORD`, unless empty.
    pub password: Option<Secret>,
}

impl Environment {
    /// The environment of this process.
    #[must_use]
    pub fn of_process() -> Environment {
        let read = |name| std::env::var(name).ok().filter(|text| !text.is_empty()).map(Secret);
        Environment { secret: read("DYNAMO_SECRET"), password: read("DYNAMO_PASSWORD") }
    }
}

/// One node of the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its id, which gives its place on the ring.
    pub id: NodeId,
    /// Where Redis clients connect.
    pub client: Address,
    /// Where the other nodes connect.
    pub peer: Address,
    /// Where /health, /ready, /status and /flow are.
    pub http: Address,
    /// How to connect to it where it encrypts.
    pub tls: Option<&'static Dialer>,
}

impl Node {
    /// The hosts under which the node is reached.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        let addresses = [self.client, self.peer, self.http].into_iter();
        addresses.filter(|address| !address.is_unspecified()).map(|address| address.host).collect()
    }
}

/// A cluster that can be started: every rule of `cluster.toml` holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The file it was read from, for messages.
    pub file: PathBuf,
    /// In the order of the file; ids and addresses are distinct.
    pub nodes: Vec<Node>,
    /// How the nodes of a key agree.
    pub replication: Replication,
    /// Nodes that keep each key: 1, 3 or 5, at most as many as there are.
    pub replicas: u32,
    /// Answers a read needs; more than half of `replicas`.
    pub read_quorum: u32,
    /// Acknowledgements a write needs; more than half of `replicas`.
    pub write_quorum: u32,
    /// Silence after which the next coordinator is asked; less than `deadline`.
    pub request_timeout: Duration,
    /// The least silence after which a second coordinator is asked as well; with `request_timeout`
    /// or more, none is.
    pub hedge_after: Duration,
    /// Time after which a client gets an error.
    pub deadline: Duration,
    /// Age at which a tombstone held by all replicas may be forgotten.
    pub tombstone_grace: Duration,
    /// Threads that a node's keys are spread over; 0: none beside its own.
    pub workers: usize,
    /// When a write counts as kept.
    pub durability: Durability,
    /// How the commit log syncs.
    pub sync_method: SyncMethod,
    /// Bounds.
    pub limits: Limits,
    /// How much the log says.
    pub level: LevelFilter,
    /// What is taken down of requests.
    pub flow: Flow,
    /// What peers prove to each other, any of these; there is one wherever an address is off the loopback range.
    pub secrets: Vec<Secret>,
    /// What clients prove; set wherever an address is off the loopback range.
    pub password: Option<Secret>,
    /// Further passwords that are right while the password changes.
    pub old_passwords: Vec<Secret>,
    /// Where users with rights of their own are described.
    pub users_file: Option<PathBuf>,
    /// Where connections are encrypted: with what.
    pub tls: Option<TlsFiles>,
}

impl Cluster {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// The first finding, or that the file cannot be read.
    pub fn load(file: &Path, environment: &Environment) -> Result<Cluster, ConfigError> {
        Cluster::read(file, environment)?.encrypting()
    }

    /// Reads the same file again, for a process that runs. It goes on with the certificates that it has.
    ///
    /// # Errors
    /// As [`Cluster::load`].
    pub fn read_again(&self, environment: &Environment) -> Result<Cluster, ConfigError> {
        let mut again = Cluster::read(&self.file, environment)?;
        let tls = self.nodes.first().and_then(|node| node.tls);
        again.nodes.iter_mut().for_each(|node| node.tls = tls);
        if let (Some(again), Some(now)) = (&mut again.tls, &self.tls) {
            again.hosts.clone_from(&now.hosts);
        }
        Ok(again)
    }

    /// The cluster for the process that runs node `id`: renewed certificates must name that node.
    pub(crate) fn for_node(mut self, id: NodeId) -> Result<Cluster, ConfigError> {
        let hosts = self.node(id)?.hosts();
        if let Some(files) = &mut self.tls {
            files.hosts = hosts;
        }
        self.encrypting()
    }

    fn read(file: &Path, environment: &Environment) -> Result<Cluster, ConfigError> {
        let fail = |what: String| Err(ConfigError::of_file(file, what));
        let mut text = String::new();
        let read = File::open(file)
            .and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
        match read {
            Ok(length) if length as u64 > FILE_BYTES_MAX => fail(format!(
                "is longer than {FILE_BYTES_MAX} bytes: name a cluster.toml with --config FILE"
            )),
            Ok(_) => Cluster::parse(file, &text, environment),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                fail("is not text: save it as UTF-8".to_owned())
            }
            Err(error) => fail(format!(
                "cannot be read ({error}): run where your cluster.toml is, or name it with \
                 --config FILE"
            )),
        }
    }

    /// Reads the files that `[tls]` names.
    fn encrypting(mut self) -> Result<Cluster, ConfigError> {
        let Some(files) = &self.tls else { return Ok(self) };
        let dialer = Dialer::load(files).map_err(|why| ConfigError::of_file(&self.file, why))?;
        // It is needed as long as the process runs.
        let dialer: &'static Dialer = Box::leak(Box::new(dialer));
        self.nodes.iter_mut().for_each(|node| node.tls = Some(dialer));
        Ok(self)
    }

    /// Checks a file's content; `file` is for messages, and where the files lie that it names.
    ///
    /// # Errors
    /// The first finding.
    pub fn parse(
        file: &Path,
        text: &str,
        environment: &Environment,
    ) -> Result<Cluster, ConfigError> {
        let typed = toml::from_str(text).map_err(|error| check::syntax(&error));
        typed
            .and_then(|typed| check::cluster(file, typed, environment))
            .map_err(|finding| ConfigError::locate(file, text, finding))
    }

    /// The node with this id.
    ///
    /// # Errors
    /// There is none; the message names those there are.
    pub fn node(&self, id: NodeId) -> Result<&Node, ConfigError> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| {
            let ids: Vec<_> = self.nodes.iter().map(|node| node.id.to_string()).collect();
            let what = format!("has no node {id}: name one of {}", ids.join(", "));
            ConfigError::of_file(&self.file, what)
        })
    }

    /// All passwords that are right. The ring's own commands use the first.
    #[must_use]
    pub fn passwords(&self) -> Vec<Secret> {
        self.password.iter().chain(&self.old_passwords).cloned().collect()
    }

    /// Who may come in at a node.
    ///
    /// # Errors
    /// What is wrong with the file of users.
    pub fn users(&self) -> Result<Users, ConfigError> {
        let passwords = self.passwords();
        let Some(file) = &self.users_file else { return Ok(Users::new(passwords)) };
        Users::load(passwords, file)
            .map_err(|what| ConfigError::of_file(&self.file, format!("its file of users: {what}")))
    }

    /// The ring of these nodes.
    #[must_use]
    pub fn ring(&self) -> Ring {
        let replicas = usize::try_from(self.replicas).unwrap_or(usize::MAX);
        Ring::new(self.nodes.iter().map(|node| node.id), replicas)
    }

    /// The cluster's identity: the first 8 bytes of the SHA-1 of
    /// [`Cluster::strategy`] and the sorted ids, a space before each.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        let mut ids: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
        ids.sort();
        let mut text = self.strategy();
        for id in ids {
            text.push_str(&format!(" {id}"));
        }
        Position::of(text.as_bytes()).prefix()
    }

    /// Strategy, replicas, read and write quorum: `quorum, 3 replicas, read 2, write 2`, or
    /// `chain, 3 replicas`.
    #[must_use]
    pub fn strategy(&self) -> String {
        let (replicas, read, write) = (self.replicas, self.read_quorum, self.write_quorum);
        match self.replication {
            Replication::Quorum => {
                format!("quorum, {replicas} replicas, read {read}, write {write}")
            }
            Replication::Chain => format!("chain, {replicas} replicas"),
        }
    }

    /// Peers that others cannot connect to with this file, in words. Such a file may be right for one of the nodes,
    /// because each node's file may give other addresses for its peers.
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
                "node {} is reached at {} only from its own machine, and node {} seems to be on another one: write \
                 an address that all machines reach",
                node.id, node.peer, away.id
            )),
            _ => None,
        };
        self.nodes.iter().filter_map(why).collect()
    }

    /// The other nodes, as node `id` reaches them.
    #[must_use]
    pub fn peers(&self, id: NodeId) -> Vec<Peer> {
        let others = self.nodes.iter().filter(|node| node.id != id);
        others.map(|node| Peer { id: node.id, address: node.peer }).collect()
    }

    /// What one node starts with; its own directory is `data_dir/ID`.
    ///
    /// # Errors
    /// There is no such node, or a peer's address is one nobody can connect to.
    pub fn settings(&self, id: NodeId, data_dir: &Path) -> Result<Settings, ConfigError> {
        let me = self.node(id)?;
        let others = || self.nodes.iter().filter(|node| node.id != id);
        if let Some(peer) = others().find(|node| node.peer.is_unspecified()) {
            let what = format!(
                "node {id} cannot connect to node {} at {}: give that node's real address in this \
                 node's file",
                peer.id, peer.peer
            );
            return Err(ConfigError::of_file(&self.file, what));
        }
        let count = |quorum: u32| usize::try_from(quorum).unwrap_or(usize::MAX);
        Ok(Settings {
            me: id,
            listen: me.peer.listened(),
            peers: self.peers(id),
            ring: self.ring(),
            replication: self.replication,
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
            flow: self.flow.clone(),
            cluster_id: self.cluster_id(),
            secrets: self.secrets.clone(),
            data_dir: node_dir(data_dir, id),
            entities: EntityTypes::NONE,
        })
    }
}

/// A node's own directory.
#[must_use]
pub fn node_dir(data_dir: &Path, id: NodeId) -> PathBuf {
    data_dir.join(id.to_string())
}
