//! Pending settings: the edits of `cluster.toml` that need a reload or a restart of running nodes.

use super::{ClusterPaths, status::PolledNode};
use crate::{
    common::{pidfile::holder, printable::printable},
    config::{Address, Cluster, Node},
    server::process_record::ProcessRecord,
};
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeMap;

/// One line for each edit.
pub(super) fn describe(
    cluster: &Cluster,
    paths: &ClusterPaths,
    polled: &[PolledNode],
) -> Vec<String> {
    let (wanted, mut edits) = (cluster.start_settings(), BTreeMap::<_, Vec<_>>::new());
    for node in polled {
        let mut add = |name: &str, from: &str, to: &str| {
            let edit = format!("{name}: {} -> {to}", printable(from));
            edits.entry(edit).or_default().push(node.id.to_string());
        };
        for (name, from) in node.status.iter().flat_map(|page| &page.settings) {
            if let Some(to) = wanted.get(name).filter(|to| *to != from) {
                add(name, from, to);
            }
        }
        let configured = cluster.node(NodeId(node.id)).into_iter();
        for (name, from, to) in configured.flat_map(|node| new_addresses(paths, node)) {
            add(name, &from.map_or("none".into(), |it| it.to_string()), &to.to_string());
        }
    }
    let line = |(edit, ids): (String, Vec<String>)| {
        format!("{edit} in {} needs a restart of {}", cluster.file.display(), ids.join(", "))
    };
    edits.into_iter().map(line).collect()
}

/// Each field of a node's table that its process on this host does not have, with the old and the new
/// address.
pub(super) fn new_addresses(
    paths: &ClusterPaths,
    node: &Node,
) -> Vec<(&'static str, Option<Address>, Address)> {
    let Some(record) = ProcessRecord::read(&paths.node_dir(node.id)) else { return Vec::new() };
    let all = node.addresses().map(|(field, new)| (field, record.address(field, new), new));
    all.filter(|(_, old, new)| *old != Some(*new)).collect()
}

/// Says why the running nodes of this host would refuse a node that starts with the file's secret.
pub(super) fn unknown_secret(cluster: &Cluster, paths: &ClusterPaths) -> Option<String> {
    let refuses = |id: &NodeId| {
        cluster.nodes.len() > 1
            && ProcessRecord::read(&paths.node_dir(*id)).is_some_and(|it| !it.accepts(cluster))
    };
    let ids = cluster.nodes.iter().map(|node| node.id).filter(refuses);
    let pids: String =
        ids.filter_map(|id| Some(format!(" {}", holder(&paths.pid_file(id))?))).collect();
    (!pids.is_empty()).then(|| {
        format!(
            "the running nodes do not have this `secret`, and would refuse a restarted node: reload the \
             nodes of all hosts first, here with `kill -HUP{pids}`. A new DYNAMO_SECRET needs a stop of \
             all nodes"
        )
    })
}
