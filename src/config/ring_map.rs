//! Applies a ring map to the configuration.
//!
//! Once the ring has changed, the map has the nodes, and the `[[node]]` tables are seeds: addresses
//! at which the cluster can be found. A table's addresses override those in the map.

use super::{Address, Cluster, ConfigError, Node, validate};
use crate::tls::Dialer;
use simpledynamo_actors::storage::IdentitySummary;
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    map::{NodeAddresses, RingNode},
};
use std::{fs, path::Path};

/// The fields of a `[[node]]` table that the command line can set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFields {
    pub client: Option<String>,
    pub peer: Option<String>,
    pub http: Option<String>,
    pub cluster: Option<String>,
    pub zone: Option<String>,
    pub weight: Option<u32>,
}

impl Node {
    fn of(entry: &RingNode, tls: Option<&'static Dialer>) -> Option<Node> {
        let NodeAddresses { peer, client, http, cluster } = &entry.addresses;
        Some(Node {
            id: entry.id,
            client: Address::read(client)?,
            peer: Address::read(peer)?,
            http: Address::read(http)?,
            cluster: Address::read(cluster),
            sentinel: None,
            tls,
        })
    }

    /// Replaces wildcards, on which the node listens, by the host at which its peers reach it.
    fn seen_from_outside(mut self) -> Node {
        let addresses = [&mut self.client, &mut self.http].into_iter().chain(&mut self.cluster);
        addresses.filter(|it| it.is_unspecified()).for_each(|it| it.host = self.peer.host);
        self
    }
}

impl Cluster {
    /// Returns the cluster with the nodes of `ring`: first those with a table, in file order.
    #[must_use]
    pub fn with_map(self, ring: Ring) -> Cluster {
        Cluster { map: Some(ring), ..self }.with_nodes()
    }

    /// Returns the cluster as the file describes it.
    #[must_use]
    pub fn without_map(self) -> Cluster {
        Cluster { map: None, ..self }.with_nodes()
    }

    /// Applies the newest map in the node directories under `data_dir`, unless it belongs to
    /// another cluster.
    #[must_use]
    pub fn with_stored_map(self, data_dir: &Path) -> Cluster {
        let related = stored_maps(data_dir).filter(|ring| self.is_seed_of(ring));
        let newest = related.max_by_key(Ring::epoch);
        self.with_newer_map(newest)
    }

    /// Applies `ring` if it has changed, unless this cluster has a newer map of the same ring.
    #[must_use]
    pub fn with_newer_map(self, ring: Option<Ring>) -> Cluster {
        let is_newer = |ring: &Ring| {
            let is_older =
                |own: &Ring| own.map().birth != ring.map().birth || own.epoch() < ring.epoch();
            ring.epoch() > 0 && self.map.as_ref().is_none_or(is_older)
        };
        match ring.filter(is_newer) {
            Some(ring) => self.with_map(ring),
            None => self,
        }
    }

    /// Whether the file names a present or a former node of `ring`. Ids alone prove nothing, because
    /// most clusters have those of the shipped file.
    fn is_seed_of(&self, ring: &Ring) -> bool {
        let is_same = |table: &RingNode| {
            ring.node(table.id).is_some_and(|node| node.addresses.peer == table.addresses.peer)
        };
        let is_removed = |table: &RingNode| ring.map().removed.contains(&table.id);
        self.tables.iter().any(is_same) || self.tables.iter().all(is_removed)
    }

    fn with_nodes(mut self) -> Cluster {
        let tls = self.dialer();
        let is_current = |table: &&RingNode| {
            Some(table.id) == self.own
                || self.map.as_ref().is_none_or(|ring| ring.node(table.id).is_some())
        };
        let listed = self.tables.iter().filter(is_current).filter_map(|it| Node::of(it, tls));
        let mapped = self.map.iter().flat_map(|ring| &ring.map().nodes);
        let unlisted = mapped.filter(|node| self.table(node.id).is_none());
        let unlisted = unlisted.filter_map(|it| Some(Node::of(it, tls)?.seen_from_outside()));
        self.nodes = listed.chain(unlisted).collect();
        self.nodes.iter_mut().for_each(|it| it.sentinel = self.sentinels.get(&it.id).copied());
        self
    }

    pub(super) fn dialer(&self) -> Option<&'static Dialer> {
        self.nodes.first().and_then(|node| node.tls)
    }

    pub fn tables(&self) -> &[RingNode] {
        &self.tables
    }

    pub fn table(&self, id: NodeId) -> Option<&RingNode> {
        self.tables.iter().find(|table| table.id == id)
    }

    /// Returns the cluster for the process of node `id`, which need not be in the ring yet. The
    /// node is described by `fields`, or else by its table, or else by the map.
    pub fn with_own(mut self, id: NodeId, fields: &NodeFields) -> Result<Cluster, ConfigError> {
        // The Sentinel port moves to another host with the client port.
        if let Some(old) = self.table(id).and_then(|it| Address::read(&it.addresses.client))
            && let Some(new) = fields.client.as_deref().and_then(Address::read)
            && let Some(sentinel) = self.sentinels.get_mut(&id).filter(|it| it.host == old.host)
        {
            sentinel.host = new.host;
        }
        let known = self.table(id).or_else(|| self.map.as_ref()?.node(id));
        let own = validate::own_node(&self, id, known, fields);
        let own = own.map_err(|finding| ConfigError::of_file(&self.file, finding.what))?;
        Ok(self.with_own_table(own))
    }

    pub fn with_own_table(mut self, own: RingNode) -> Cluster {
        self.own = Some(own.id);
        match self.tables.iter_mut().find(|table| table.id == own.id) {
            Some(table) => *table = own,
            None => self.tables.push(own),
        }
        self.with_nodes()
    }

    /// Returns the cluster with the `[[node]]` tables of `other`.
    pub fn with_tables_of(self, other: &Cluster) -> Cluster {
        Cluster { tables: other.tables.clone(), sentinels: other.sentinels.clone(), ..self }
            .with_nodes()
    }

    pub fn with_sentinel(mut self, id: NodeId, address: Option<Address>) -> Cluster {
        self.sentinels.remove(&id);
        self.sentinels.extend(address.map(|address| (id, address)));
        self.with_nodes()
    }

    /// The ids of the tables whose nodes have never been in the ring.
    pub fn not_joined(&self) -> Vec<NodeId> {
        let is_new = |id: &NodeId| {
            self.map.as_ref().is_some_and(|it| it.node(*id).is_none()) && !self.was_removed(*id)
        };
        self.tables.iter().map(|table| table.id).filter(is_new).collect()
    }

    pub fn was_removed(&self, id: NodeId) -> bool {
        self.map.as_ref().is_some_and(|ring| ring.map().removed.contains(&id))
    }
}

/// The maps in the node directories under `data_dir`. An unreadable identity is skipped: its node
/// reports the error when it starts.
pub fn stored_maps(data_dir: &Path) -> impl Iterator<Item = Ring> + use<> {
    let dirs = fs::read_dir(data_dir).into_iter().flatten().flatten();
    let dirs = dirs.filter(|dir| dir.file_name().to_string_lossy().parse::<u32>().is_ok());
    let mut identities = dirs.filter_map(|dir| IdentitySummary::read(&dir.path()).ok()?).collect();
    retain_one_founding(&mut identities, |identity| identity.founding);
    identities.into_iter().filter_map(|identity| identity.ring)
}

/// Keeps the items with the most frequent founding id, unless no item has an id.
pub fn retain_one_founding<T>(items: &mut Vec<T>, founding: impl Fn(&T) -> Option<u64>) {
    let count = |id: &u64| items.iter().filter(|item| founding(item) == Some(*id)).count();
    let most = items.iter().filter_map(&founding).max_by_key(count);
    items.retain(|item| founding(item) == most);
}
