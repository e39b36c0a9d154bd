//! The rule for rolling restarts: nodes may stop if all others are in sync, and serve every key.

use super::status::PolledNode;
use crate::{
    common::printable::printable,
    config::Cluster,
    http::{ClusterVerdict, Health, StatusAnswer},
};
use simpledynamo_protocol::ring::NodeId;

/// Why the nodes `ids` must not stop now. Without ids, every single node must be able to stop.
pub(super) fn objection(
    cluster: &Cluster,
    polled: &[PolledNode],
    ids: &[NodeId],
) -> Option<String> {
    first_out_of_sync(polled, ids).or_else(|| match ids {
        [] => polled.iter().find_map(|node| outage(cluster, polled, &[NodeId(node.id)])),
        _ => outage(cluster, polled, ids),
    })
}

/// Describes a node outside `except` that is not in sync.
pub(super) fn first_out_of_sync(polled: &[PolledNode], except: &[NodeId]) -> Option<String> {
    polled.iter().filter(|node| !except.contains(&NodeId(node.id))).find_map(|node| {
        let why = node.status.as_ref().map_or(Some(node.state), |page| page.out_of_sync())?;
        Some(format!("node {}: {}", node.id, printable(why)))
    })
}

fn outage(cluster: &Cluster, polled: &[PolledNode], ids: &[NodeId]) -> Option<String> {
    let answers = polled.iter().filter_map(|polled| {
        let node = *cluster.node(NodeId(polled.id)).ok()?;
        Some((node, if ids.contains(&node.id) { StatusAnswer::Paused } else { polled.answer() }))
    });
    let verdict = ClusterVerdict::new(&cluster.into(), &Vec::from_iter(answers), &str::to_owned);
    let ids = Vec::from_iter(ids.iter().map(NodeId::to_string)).join(", ");
    (verdict.health == Health::Unavailable)
        .then(|| format!("some keys have no quorum without {ids}"))
}
