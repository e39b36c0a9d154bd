//! Startup plan: finds the ring that a node belongs to, before its directory is touched.
//!
//! A node with a stored ring map, or with a directory of the configured ring, needs no other node
//! for this. Any other node asks the seeds for the map: the running nodes that its file, its
//! neighboring directories or `--join ADDRESS` name. A new node then [joins](Startup::join).

use super::ServeError;
use crate::{
    client::{
        WRONG_PASSWORD,
        ring::{self, RingMaps},
    },
    config::{Address, Cluster, Node, NodeFields, node_dir},
};
use simpledynamo_actors::{
    common::current_ring::CurrentRing,
    messages::{ChangeRing, RingError},
    settings::Settings,
    storage::IdentitySummary,
};
use simpledynamo_protocol::ring::{
    NodeId, Ring, change::RingChange, driver::SILENCE_MAX, map::RingNode,
};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a new node repeats its request to join while the keepers have no quorum.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The retries after a refusal. A node refuses a peer that it already reaches, and that peer's ring
/// service then proposes the address.
const ANNOUNCE_RETRIES: u32 = 5;

/// The request that a node joins a running cluster, unless it has done so before.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoinOptions {
    /// The client address of a running node. The default is the other nodes of the file.
    pub(crate) seed: Option<Address>,
    pub(crate) fields: NodeFields,
    /// Whether the request is dropped unless a ring without this node is found.
    pub(crate) only_if_new: bool,
}

/// A node that is about to start.
#[derive(Clone)]
pub(crate) struct Startup {
    /// The configuration of the node's process. It has the node, even before the node has joined.
    pub(crate) cluster: Cluster,
    pub(crate) id: NodeId,
    pub(crate) data_dir: PathBuf,
    /// The nodes that can be asked for the map.
    pub(super) seeds: Vec<Node>,
    /// The replication and the quorums with which the directory was created.
    strategy: Option<String>,
    founding: Option<u64>,
    /// Whether the node was started with `--join`.
    is_joining: bool,
}

impl Startup {
    /// Plans the start of node `id`. A node that has to join does so in a dry run.
    pub(crate) async fn plan(
        cluster: &Cluster,
        id: NodeId,
        data_dir: &Path,
        request: Option<&JoinOptions>,
    ) -> Result<Startup, ServeError> {
        let join = request.filter(|it| !it.only_if_new);
        let dir = node_dir(data_dir, id);
        let identity = IdentitySummary::read(&dir);
        // The node reports an unreadable identity when it opens the directory.
        let is_unreadable = identity.is_err();
        let identity = identity.ok().flatten().filter(|identity| !identity.is_unused);
        let mut seeds = others(cluster, id);
        if let Some((address, any)) = join.and_then(|it| it.seed).zip(cluster.nodes.first()) {
            seeds = vec![Node { id: NodeId(0), client: address, ..*any }];
        }
        let stored = identity.as_ref().and_then(|it| it.ring.clone());
        let is_settled = |identity: &IdentitySummary| match &stored {
            Some(ring) => ring.node(id).is_some() || ring.map().removed.contains(&id),
            None => identity.cluster == cluster.cluster_id() && join.is_none(),
        };
        let ring = if is_unreadable {
            cluster.map.clone()
        } else if identity.as_ref().is_some_and(is_settled) {
            stored
        } else {
            let found = find_map(cluster, &seeds, id, join).await?;
            found
                .filter(|ring| identity.as_ref().is_none_or(|it| belongs_to(it, id, ring)))
                .or(stored)
        };
        let mut own = cluster.clone().without_map();
        if let Some(ring) = ring {
            own = own.with_map(ring);
        }
        let birth = |cluster: &Cluster| cluster.ring().map().birth;
        if own.was_removed(id) || (cluster.was_removed(id) && birth(cluster) == birth(&own)) {
            let has_run = identity.is_some();
            return Err(ServeError::Removed { id, dir: has_run.then_some(dir) });
        }
        let is_new = own.map.as_ref().is_some_and(|ring| ring.node(id).is_none());
        let join = if is_new { request } else { join };
        match (join, &own.map) {
            (Some(_), None) => return Err(foreign_directory(id, &dir)),
            (None, _) if is_new => drop(own.node(id)?),
            (None, None) => drop(own.node(id)?),
            _ => {}
        }
        if own.map.is_some() {
            own = own.with_own(id, &join.map(|it| it.fields.clone()).unwrap_or_default())?;
        }
        let startup = Startup {
            cluster: own.for_node(id)?,
            id,
            data_dir: data_dir.to_owned(),
            seeds,
            strategy: identity.as_ref().map(|it| it.strategy.clone()),
            founding: identity.as_ref().and_then(|it| it.founding),
            is_joining: join.is_some(),
        };
        // For an id that is in the ring, the dry run checks that this is the same node.
        if is_new || (join.is_some() && identity.is_none()) {
            startup.check_join().await?;
        }
        // A ring that has never changed is that of the configuration, so no map is stored.
        let is_founder = !is_new && startup.cluster.ring().epoch() == 0;
        if is_founder && birth(&startup.cluster) == cluster.cluster_id() {
            return Ok(Startup { cluster: startup.cluster.clone().without_map(), ..startup });
        }
        Ok(startup)
    }

    /// Whether the node is not in the ring yet.
    pub(crate) fn is_new(&self) -> bool {
        self.cluster.ring().node(self.id).is_none()
    }

    pub(super) fn settings(&self) -> Result<Settings, ServeError> {
        let mut settings = self.cluster.settings(self.id, &self.data_dir)?;
        settings.seed_ring.clone_from(&self.cluster.map);
        // The map has the number of replicas, so only the kind of replication must be the same.
        let kind = |strategy: &String| strategy.split(',').next().map(str::to_owned);
        if let Some(stored) = self.strategy.as_ref().filter(|_| settings.seed_ring.is_some())
            && kind(stored) == kind(&settings.strategy)
        {
            settings.strategy.clone_from(stored);
        }
        Ok(settings)
    }

    async fn check_join(&self) -> Result<(), ServeError> {
        let me = self.cluster.node(self.id)?;
        if me.peer.is_unspecified() {
            return Err(self.cannot_join(&format!(
                "other nodes cannot connect to {}; give its real peer address",
                me.peer
            )));
        }
        let began = Instant::now();
        loop {
            match self.request_join(0, true).await {
                Ok(()) => return Ok(()),
                // An emptied node may be a keeper that the quorum waits for.
                Err(RingError::Unavailable(_)) if self.has_mapped_address() => return Ok(()),
                // The cluster may still be starting.
                Err(RingError::Unavailable(_)) if began.elapsed() < JOIN_TIMEOUT => {
                    sleep(JOIN_RETRY_DELAY).await;
                }
                Err(
                    RingError::Refused(why) | RingError::Unavailable(why) | RingError::Unknown(why),
                ) => return Err(self.cannot_join(&why)),
            }
        }
    }

    fn has_mapped_address(&self) -> bool {
        let peer = |node: &RingNode| node.addresses.peer.clone();
        self.cluster.ring().node(self.id).map(peer) == self.cluster.table(self.id).map(peer)
    }

    /// Enters the running node, whose store has the id `store`, into the ring map.
    pub(super) async fn join(&self, store: u64) -> Result<(), ServeError> {
        let began = Instant::now();
        loop {
            match self.request_join(store, false).await {
                Ok(()) => return Ok(()),
                Err(RingError::Refused(why)) => return Err(self.cannot_join(&why)),
                Err(_) if began.elapsed() < JOIN_TIMEOUT => sleep(JOIN_RETRY_DELAY).await,
                Err(RingError::Unavailable(why) | RingError::Unknown(why)) => {
                    return Err(ServeError::Other(format!(
                        "node {} may not have joined: {why}; repeat the command",
                        self.id
                    )));
                }
            }
        }
    }

    /// Whether the operator has given a member of a changed ring another peer address than the map
    /// has. Without `--join`, the process may be an accidental copy of that member.
    pub(super) fn has_moved(&self) -> bool {
        let is_concrete = self.cluster.node(self.id).is_ok_and(|me| !me.peer.is_unspecified());
        let is_member = self.cluster.ring().epoch() > 0 && !self.is_new();
        self.is_joining && is_member && is_concrete && !self.has_mapped_address()
    }

    /// Records the node's new address in the map, through the client port of another node. Until then,
    /// this node's peers may refuse its connections.
    pub(super) async fn announce_address(self, store: u64, ring: CurrentRing) {
        let peer = |node: &RingNode| node.addresses.peer.clone();
        let is_outdated =
            || ring.get().node(self.id).map(peer) != self.cluster.table(self.id).map(peer);
        let mut refusals = 0;
        log::info!(
            "this node has a new peer address; the ring accepts it once the old one has been silent \
             for {} s",
            SILENCE_MAX.as_secs()
        );
        while is_outdated() {
            match self.request_join(store, false).await {
                Ok(()) => return,
                Err(RingError::Refused(why)) if refusals == ANNOUNCE_RETRIES => {
                    return log::warn!("the ring map keeps an old address: {why}");
                }
                Err(RingError::Refused(_)) => refusals += 1,
                Err(_) => {}
            }
            sleep(ANNOUNCE_RETRY_DELAY).await;
        }
    }

    async fn request_join(&self, store: u64, is_dry_run: bool) -> Result<(), RingError> {
        let mut nodes = others(&self.cluster, self.id);
        nodes.extend(self.seeds.iter().filter(|seed| seed.id == NodeId(0)));
        let mut maps = RingMaps::fetch_of(self.founding, &self.cluster, &nodes).await;
        if self.has_moved() {
            // A cluster that was restored from a backup would take the node for a new one, and then
            // adopt its map.
            let birth = self.cluster.ring().map().birth;
            maps.retain(|ring| ring.map().birth == birth && ring.node(self.id).is_some());
        }
        let (Some(contact), Some(own)) = (maps.contact(), self.cluster.table(self.id)) else {
            return Err(RingError::Unavailable(format!(
                "no node answers:{}",
                maps.describe_failures()
            )));
        };
        let change = RingChange::Join(RingNode { store, ..own.clone() });
        ring::change(&self.cluster, &contact, &ChangeRing { change, is_dry_run }).await.map(drop)
    }

    fn cannot_join(&self, why: &str) -> ServeError {
        ServeError::Other(format!("node {} cannot join: {why}", self.id))
    }
}

pub(super) fn others(cluster: &Cluster, id: NodeId) -> Vec<Node> {
    cluster.nodes.iter().filter(|node| node.id != id).copied().collect()
}

/// Asks the seeds for the map. Without `join`, a node that the configured ring has ignores the map
/// of epoch 0, so that differing files are reported when the nodes connect.
async fn find_map(
    cluster: &Cluster,
    seeds: &[Node],
    id: NodeId,
    join: Option<&JoinOptions>,
) -> Result<Option<Ring>, ServeError> {
    let maps = RingMaps::fetch(cluster, seeds).await;
    if let Some(Err(why)) = maps.newest().map(|ring| ring.groups().check_same(&cluster.groups)) {
        return Err(ServeError::Other(format!("node {id} cannot start: {why}")));
    }
    let Some(join) = join else {
        let changed = cluster.clone().with_newer_map(maps.newest()).map;
        return Ok(changed.or(maps.newest().filter(|ring| ring.node(id).is_none())));
    };
    if let Some(ring) = maps.newest() {
        return Ok(Some(ring));
    }
    let mistake =
        join.seed.and_then(|seed| cluster.nodes.iter().find_map(|it| other_port(it, seed)));
    let advice = match mistake {
        Some(mistake) => mistake,
        None if maps.has_wrong_password() => WRONG_PASSWORD.to_owned(),
        None if maps.has_other_version() => "the versions differ".to_owned(),
        None if join.seed.is_some() => {
            "--join needs the client address of a running node, not its peer or http address"
                .to_owned()
        }
        None => {
            "start the cluster first, or give the client address of a running node with --join \
                 ADDRESS"
                .to_owned()
        }
    };
    Err(ServeError::Other(format!(
        "node {id} cannot join, because no node has sent the ring map: {advice}{}",
        maps.describe_failures()
    )))
}

/// Describes the mistake if `address` is another address of `node` than its client address.
fn other_port(node: &Node, address: Address) -> Option<String> {
    let (purpose, _) = node.addresses().find(|it| it.1 == address && it.0 != "client")?;
    Some(format!(
        "{address} is the {purpose} address of node {}; use --join {}",
        node.id, node.client
    ))
}

/// Whether the directory belongs to this ring. The map of another cluster with the same
/// `cluster.toml` would delete a founder's data.
fn belongs_to(identity: &IdentitySummary, id: NodeId, ring: &Ring) -> bool {
    let is_foreign = identity.is_voter
        && (ring.node(id).is_none() || ring.map().is_foreign_to(id, &identity.cluster_stores));
    identity.cluster == ring.map().birth && (!is_foreign || ring.map().removed.contains(&id))
}

fn foreign_directory(id: NodeId, dir: &Path) -> ServeError {
    ServeError::Other(format!(
        "node {id} cannot join, because {} belongs to another cluster: move that directory away, \
         or choose another --data-dir",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founder_belongs_only_to_a_ring_that_names_a_store_of_its_cluster() {
        let mut map = Ring::new([1, 2, 3].map(NodeId), 3).map().successor();
        map.nodes.iter_mut().for_each(|node| node.store = 10 + u64::from(node.id.0));
        let ring = Ring::of(map).unwrap();
        let belongs = |stores: &[u64], is_voter| {
            let identity = IdentitySummary {
                cluster_stores: stores.to_vec(),
                cluster: ring.map().birth,
                is_voter,
                ..IdentitySummary::default()
            };
            belongs_to(&identity, NodeId(1), &ring)
        };
        assert!(belongs(&[11], true), "the map names its store");
        assert!(belongs(&[21, 12], true), "it has caught up from a store that the map names");
        assert!(belongs(&[21], false), "a learner has no data to lose");
        assert!(!belongs(&[21, 22], true), "the map is that of another cluster");
    }
}
