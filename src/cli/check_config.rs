//! `check-config`: checks the users file and the certificates, and prints the cluster's layout. The
//! caller has already validated `cluster.toml`.

use super::{
    ClusterPaths, Failure, file_edits,
    out::{self, GREEN, PLAIN, YELLOW},
};
use crate::{
    common::{plural::plural, program_name},
    config::{Cluster, Node, size, time},
    http::QuorumRules,
    tls,
};
use simpledynamo_actors::settings::{Durability, ReadMode, Replication};
use simpledynamo_protocol::ring::{
    map::{RingNode, WEIGHT_DEFAULT},
    progress,
};

pub(super) fn run(current: &Cluster, paths: &ClusterPaths) -> Result<(), Failure> {
    let cluster = &current.clone().without_map();
    let Cluster { replicas, read_quorum, write_quorum, limits, .. } = cluster;
    let users = cluster.users()?;
    let hosts: Vec<_> = cluster.nodes.iter().map(Node::hosts).collect();
    let warnings = cluster.tls.as_ref().map(|files| tls::check_files(files, &hosts));
    let warnings = warnings.transpose().map_err(Failure::usage)?;
    let strategy = match cluster.replication {
        Replication::Quorum if cluster.reads == ReadMode::Coordinator => format!(
            "reads go through the coordinator and wait for {read_quorum}, writes for {write_quorum}"
        ),
        Replication::Quorum => format!("reads wait for {read_quorum}, writes for {write_quorum}"),
        Replication::Chain => "chain replication (quorum sizes are ignored)".to_owned(),
    };
    out::line(format!(
        "{GREEN}{} is valid{PLAIN}: {}, {} of each key, {strategy}",
        cluster.file.display(),
        plural(cluster.nodes.len(), "node"),
        plural(replicas, "replica")
    ))?;
    out::line(format!(
        "next coordinator after {}, error after {}, values up to {}, keys up to {}, durability \
         {}, {}, secret {}, password {}",
        time(cluster.request_timeout),
        time(cluster.deadline),
        size(limits.value_bytes),
        size(limits.key_bytes),
        match cluster.durability {
            Durability::Sync => "sync",
            Durability::Os => "os",
        },
        match cluster.workers {
            0 => "one thread per node".to_owned(),
            workers => format!("{} per node", plural(workers, "worker")),
        },
        if cluster.secrets.is_empty() { "not set" } else { "set" },
        if cluster.password.is_some() { "set" } else { "not set" },
    ))?;
    if let Some(file) = &cluster.users_file {
        out::line(format!("{} in {}", plural(users.count(), "user"), file.display()))?;
    }
    if !cluster.groups.is_empty() {
        out::line(format!("key groups: {}", cluster.groups))?;
    }
    out::line("in ring order:")?;
    let ring = cluster.ring();
    for id in ring.nodes() {
        let node = cluster.node(id)?;
        let mut more = node.cluster.map(|it| format!("  cluster {it}")).unwrap_or_default();
        more.extend(node.sentinel.map(|it| format!("  sentinel {it}")));
        more.extend(ring.node(id).map(placement));
        out::line(format!(
            "  {id:<10} client {:<21} peer {:<21} http {:<21} {:5.1} % of the ring{more}",
            node.client.to_string(),
            node.peer.to_string(),
            node.http.to_string(),
            100.0 * ring.share(id)
        ))?;
    }
    let mut notes = cluster.unreachable();
    let mut warnings = warnings.unwrap_or_default();
    warnings.extend(file_edits::ineffective(current, paths));
    let ids = Vec::from_iter(current.nodes.iter().map(|node| node.id));
    warnings
        .extend(file_edits::check_directories(current, paths, &ids).err().map(|it| it.to_string()));
    match &current.map {
        Some(map) => notes.push(format!(
            "the ring has changed (epoch {}), so the nodes above are only seeds. `dynamo ring \
             status` shows the nodes, zones, weights and replicas, and `dynamo ring` changes them",
            map.epoch()
        )),
        None => {
            if !ring.is_split() && ring.map().nodes.iter().any(|node| !placement(node).is_empty()) {
                notes.push("zones and weights take effect with `dynamo ring rebalance`".to_owned());
            }
            let mut placement = progress::warnings(ring.map());
            if placement.is_empty() {
                let rules = QuorumRules::from(cluster);
                placement.extend(rules.zone_warning(&|command| paths.command(command)));
            }
            warnings.extend(placement);
        }
    }
    for note in notes.iter().map(|note| program_name::in_hints(note)) {
        out::line(format!("{YELLOW}note{PLAIN}: {note}"))?;
    }
    for warning in warnings {
        out::line(format!("{YELLOW}warning{PLAIN}: {warning}"))?;
    }
    Ok(())
}

/// Describes the node's zone and weight, unless they are the defaults.
fn placement(RingNode { zone, weight, .. }: &RingNode) -> String {
    let zone = (!zone.is_empty()).then(|| format!("  zone {zone}"));
    let weight = (*weight != WEIGHT_DEFAULT).then(|| format!("  weight {weight}"));
    zone.into_iter().chain(weight).collect()
}
