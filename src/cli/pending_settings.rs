//! Pending settings: the edits of `cluster.toml` that need a reload or a restart of running nodes.

use super::{ClusterPaths, status::PolledNode};
use crate::{
    common::{pidfile::holder, printable::printable},
    config::Cluster,
    server::process_record::ProcessRecord,
};
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeMap;

/// One line for each edit.
pub(super) fn describe(cluster: &Cluster, polled: &[PolledNode]) -> Vec<String> {
    let (wanted, mut edits) = (cluster.start_settings(), BTreeMap::<_, Vec<_>>::new());
    for node in polled {
        let http = cluster.node(NodeId(node.id)).ok().map(|node| node.http.to_string());
        let settings = node.status.iter().flat_map(|page| &page.settings);
        let settings = settings.map(|(name, value)| (name.as_str(), value, wanted.get(name)));
        for (name, from, to) in settings.chain([("http", &node.http, http.as_ref())]) {
            if let Some(to) = to.filter(|to| *to != from) {
                let edit = format!("{name}: {} -> {to}", printable(from));
                edits.entry(edit).or_default().push(node.id.to_string());
            }
        }
    }
    let line = |(edit, ids): (String, Vec<String>)| {
        format!("{edit} in {} needs a restart of {}", cluster.file.display(), ids.join(", "))
    };
    edits.into_iter().map(line).collect()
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
            "the running nodes have another `secret`, and would refuse a restarted node: reload the \
             nodes of all hosts first, here with `kill -HUP{pids}`. A new DYNAMO_SECRET needs a stop of \
             all nodes"
        )
    })
}
