//! `check-config`: checks the users file and the certificates, and prints the cluster's layout. The
//! caller has already validated `cluster.toml`.

use super::{
    Failure,
    out::{self, GREEN, PLAIN, YELLOW},
};
use crate::{
    common::plural::plural,
    config::{Cluster, Node, size, time},
    tls,
};
use simpledynamo_actors::settings::{Durability, Replication};

pub(super) fn run(cluster: &Cluster) -> Result<(), Failure> {
    let Cluster { replicas, read_quorum, write_quorum, limits, .. } = cluster;
    let users = cluster.users()?;
    let hosts: Vec<_> = cluster.nodes.iter().map(Node::hosts).collect();
    let warnings = cluster.tls.as_ref().map(|files| tls::check_files(files, &hosts));
    let warnings = warnings.transpose().map_err(Failure::usage)?;
    let strategy = match cluster.replication {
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
    out::line("in ring order:")?;
    let ring = cluster.ring();
    for id in ring.nodes() {
        let node = cluster.node(id)?;
        let more = node.cluster.map(|it| format!("  cluster {it}")).unwrap_or_default();
        out::line(format!(
            "  {id:<10} client {:<21} peer {:<21} http {:<21} {:5.1} % of the ring{more}",
            node.client.to_string(),
            node.peer.to_string(),
            node.http.to_string(),
            100.0 * ring.share(id)
        ))?;
    }
    for note in cluster.unreachable() {
        out::line(format!("{YELLOW}note{PLAIN}: {note}"))?;
    }
    for warning in warnings.into_iter().flatten() {
        out::line(format!("{YELLOW}warning{PLAIN}: {warning}"))?;
    }
    Ok(())
}
