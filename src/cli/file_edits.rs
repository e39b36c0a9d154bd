//! File edits: the differences between `cluster.toml` and the cluster that exists.

use super::{ClusterPaths, Failure};
use crate::config::Cluster;
use simpledynamo_actors::{settings::Replication, storage::IdentitySummary};
use simpledynamo_protocol::ring::{NodeId, Ring, map::NodeState};
use std::fmt;

const REPLICATION: &str = "replication";
const PLACEMENT: &str = "placement";
const GROUPS: &str = "groups";
const QUORUMS: &str = "quorums";
const NEW_CLUSTER: &str = "needs a new cluster, into which you restore a backup";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileEdit {
    Added(NodeId),
    /// The file has no table for a node of the ring. That is normal in a file of seeds.
    Dropped(NodeId),
    Replicas {
        from: usize,
        to: usize,
    },
    Weight {
        id: NodeId,
        from: u32,
        to: u32,
    },
    Zone {
        id: NodeId,
        from: String,
        to: String,
    },
    /// No running cluster can change this setting.
    Fixed {
        setting: &'static str,
        from: String,
        to: String,
    },
}

impl fmt::Display for FileEdit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileEdit::Added(id) => write!(f, "add node {id}"),
            FileEdit::Dropped(id) => write!(f, "remove node {id}"),
            FileEdit::Replicas { from, to } => write!(f, "replicas: {from} -> {to}"),
            FileEdit::Weight { id, from, to } => write!(f, "weight of node {id}: {from} -> {to}"),
            FileEdit::Zone { id, from, to } => write!(f, "zone of node {id}: {from:?} -> {to:?}"),
            FileEdit::Fixed { setting, from, to } => {
                write!(f, "{setting}: {from} -> {to} ({NEW_CLUSTER})")
            }
        }
    }
}

fn fixed(setting: &'static str, from: &str, to: &str) -> Option<FileEdit> {
    (from != to).then(|| FileEdit::Fixed { setting, from: from.to_owned(), to: to.to_owned() })
}

fn replicas(cluster: &Cluster, from: usize) -> Option<FileEdit> {
    let to = cluster.replicas as usize;
    match cluster.replication {
        Replication::Chain => fixed("replicas", &from.to_string(), &to.to_string()),
        Replication::Quorum => (from != to).then_some(FileEdit::Replicas { from, to }),
    }
}

/// The changes that lead from `ring` to the file, in an order in which each has enough nodes.
pub(super) fn between(ring: &Ring, cluster: &Cluster) -> Vec<FileEdit> {
    let map = ring.map();
    let replication = if map.has_chains { Replication::Chain } else { Replication::Quorum };
    let mut edits =
        Vec::from_iter(fixed(REPLICATION, replication.name(), cluster.replication.name()));
    edits.extend(fixed(PLACEMENT, map.placement.name(), cluster.placement.name()));
    edits.extend(fixed(GROUPS, &map.groups.to_string(), &cluster.groups.to_string()));
    let tables = || cluster.tables().iter().filter(|table| !map.removed.contains(&table.id));
    let is_new = |id: &NodeId| ring.node(*id).is_none_or(|node| node.state == NodeState::Joined);
    edits.extend(tables().map(|table| table.id).filter(is_new).map(FileEdit::Added));
    for (table, node) in tables().filter_map(|table| Some((table, ring.node(table.id)?))) {
        let id = table.id;
        if table.zone != node.zone && !table.zone.is_empty() {
            edits.push(FileEdit::Zone { id, from: node.zone.clone(), to: table.zone.clone() });
        }
        if table.weight != node.weight {
            edits.push(FileEdit::Weight { id, from: node.weight, to: table.weight });
        }
    }
    edits.extend(replicas(cluster, map.replicas));
    edits.extend(ring.nodes().filter(|id| cluster.table(*id).is_none()).map(FileEdit::Dropped));
    edits
}

/// Describes the edits that have no effect, because the ring map decides.
pub(super) fn ineffective(cluster: &Cluster, paths: &ClusterPaths) -> Option<String> {
    let ring = cluster.map.as_ref()?;
    let mut edits = between(ring, cluster);
    edits.retain(|edit| match edit {
        FileEdit::Added(id) => ring.node(*id).is_none() && !paths.node_dir(*id).exists(),
        FileEdit::Dropped(_) => false,
        _ => true,
    });
    let refusal = if ring.epoch() == 0 { " Its nodes cannot restart with this file." } else { "" };
    let apply = if edits.iter().any(|edit| matches!(edit, FileEdit::Fixed { .. })) {
        String::new()
    } else {
        format!("`{}` changes the cluster, and ", paths.command("ring apply"))
    };
    (!edits.is_empty()).then(|| {
        format!(
            "{} differs from the cluster, which ignores that: {}.{refusal} {apply}`{}` writes a current file",
            cluster.file.display(),
            Vec::from_iter(edits.iter().map(FileEdit::to_string)).join("; "),
            paths.command("ring export FILE")
        )
    })
}

/// Compares the file with the [strategy](Cluster::strategy) with which a directory was created.
fn against_strategy(cluster: &Cluster, stored: &str) -> Vec<FileEdit> {
    let parts = |text: &str| {
        let mut parts = text.splitn(3, ", ").map(str::to_owned);
        [(); 3].map(|()| parts.next().unwrap_or_default())
    };
    let [kind, count, quorums] = parts(stored);
    let [_, _, new_quorums] = parts(&cluster.strategy());
    let count = count.split(' ').next().and_then(|number| number.parse().ok());
    let (kind, groups) = kind.split_once(" and groups ").unwrap_or((&kind, ""));
    let groups = format!("{:?}", Vec::from_iter(groups.split_whitespace()));
    let (replication, placement) = kind.split_once(" with ").unwrap_or((kind, "sha1"));
    let edit = fixed(REPLICATION, replication, cluster.replication.name())
        .or_else(|| fixed(PLACEMENT, placement, cluster.placement.name()))
        .or_else(|| fixed(GROUPS, &groups, &cluster.groups.to_string()))
        .or_else(|| replicas(cluster, count?))
        .or_else(|| fixed(QUORUMS, &quorums, &new_quorums));
    Vec::from_iter(edit)
}

/// The edits of quorum sizes, which only the nodes' directories record.
pub(super) fn of_quorums(cluster: &Cluster, paths: &ClusterPaths) -> Vec<FileEdit> {
    let identity = cluster.nodes.iter().find_map(|node| used_directory(paths, node.id));
    let mut edits = identity.map_or_else(Vec::new, |it| against_strategy(cluster, &it.strategy));
    edits.retain(|edit| matches!(edit, FileEdit::Fixed { setting: QUORUMS, .. }));
    edits
}

fn used_directory(paths: &ClusterPaths, id: NodeId) -> Option<IdentitySummary> {
    IdentitySummary::read(&paths.node_dir(id)).ok()?.filter(|identity| !identity.is_unused)
}

/// Fails with the differences if one of the nodes would refuse its directory because of the file.
pub(super) fn check_directories(
    cluster: &Cluster,
    paths: &ClusterPaths,
    ids: &[NodeId],
) -> Result<(), Failure> {
    let refusal = |id: &NodeId| {
        let identity = used_directory(paths, *id)?;
        let mut edits = against_strategy(cluster, &identity.strategy);
        if identity.ring.is_some() || cluster.map.is_some() {
            edits.retain(|edit| {
                matches!(edit, FileEdit::Fixed { setting: REPLICATION | PLACEMENT | GROUPS, .. })
            });
            return (!edits.is_empty()).then_some((*id, edits));
        }
        let is_added = |other: &NodeId| other != id && !identity.peers.contains(other);
        edits.extend(cluster.tables().iter().map(|it| it.id).filter(is_added).map(FileEdit::Added));
        let dropped = identity.peers.iter().copied().filter(|it| cluster.table(*it).is_none());
        edits.extend(dropped.map(FileEdit::Dropped));
        (identity.cluster != cluster.cluster_id()).then_some((*id, edits))
    };
    let Some((id, edits)) = ids.iter().find_map(refusal) else { return Ok(()) };
    let mut text = format!(
        "node {id} cannot start, because {} differs from the cluster in {}:",
        cluster.file.display(),
        paths.node_dir(id).display()
    );
    text.extend(edits.iter().map(|edit| format!("\n  {edit}")));
    if edits.is_empty() {
        text.push_str("\n  other zones or weights");
    }
    text.push_str("\nStart with the former file, or choose an empty --data-dir for a new cluster.");
    if !edits.iter().any(|edit| matches!(edit, FileEdit::Fixed { .. })) {
        let apply = paths.command("ring apply");
        text.push_str(&format!(" While the cluster runs, `{apply}` carries such edits out."));
    }
    Err(Failure::new(text))
}
