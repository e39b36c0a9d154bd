//! Recognizes the nodes of another cluster at the addresses of the file.

use super::{ClusterPaths, Failure};
use crate::{
    client::ring::{NodeIdentity, RingMaps},
    config::{Cluster, Node},
};
use simpledynamo_actors::storage::IdentitySummary;
use std::collections::BTreeMap;

/// Fails if a foreign node answers. With `tolerates_some`, fails only if no own node answers too.
/// Returns the other nodes, first those that have answered.
pub(super) async fn check(
    cluster: &Cluster,
    paths: &ClusterPaths,
    tolerates_some: bool,
) -> Result<Vec<Node>, Failure> {
    let found = RingMaps::fetch(cluster, &cluster.nodes).await.identities;
    // Each directory is read once, because a new cluster may be founded at any moment.
    let stored = |id| Some((id, IdentitySummary::read(&paths.node_dir(id)).ok()??.founding?));
    let foundings = BTreeMap::from_iter(cluster.nodes.iter().filter_map(|node| stored(node.id)));
    let difference = |NodeIdentity { node, ring, founding }: &NodeIdentity| {
        let start = format!("the node at {} belongs to another cluster than", node.client);
        let has = |id| ring.node(id).is_some() || ring.map().removed.contains(&id);
        if !cluster.nodes.iter().any(|node| has(node.id)) {
            let ids = Vec::from_iter(ring.nodes().map(|id| id.to_string())).join(", ");
            let file = cluster.file.display();
            return Some(format!(
                "{start} that of {file}, with the nodes {ids}: name its file with --config"
            ));
        }
        // A local directory says nothing about a node on another host.
        let is_local = node.client.is_loopback() && foundings.contains_key(&node.id);
        (is_local && founding.is_some_and(|id| foundings.values().all(|own| *own != id))).then(
            || {
                format!(
                    "{start} that in {}: name its directory with --data-dir",
                    paths.data_dir.display()
                )
            },
        )
    };
    let is_tolerated = tolerates_some && found.iter().any(|it| difference(it).is_none());
    if let Some(why) = found.iter().find_map(difference).filter(|_| !is_tolerated) {
        return Err(Failure::usage(why));
    }
    let answer = |node: &Node| found.iter().find(|it| it.node.id == node.id);
    let mut nodes = cluster.nodes.clone();
    nodes.retain(|node| answer(node).and_then(difference).is_none());
    nodes.sort_by_key(|node| answer(node).is_none());
    Ok(nodes)
}
