//! `ring`: shows and changes the ring of a running cluster.
//!
//! Every request uses a connection of its own, so that this program is never a client that a
//! leaving node waits for.

mod apply;
mod certificate;
mod change;
mod export;
mod report;

use super::{
    ClusterPaths, Failure, out,
    status::{self, WRONG_PASSWORD},
};
use crate::{
    client::ring::{self, RingMaps},
    config::{Cluster, Node, parse_size},
    http::Health,
};
use change::ChangeOptions;
use clap::{Args, Subcommand};
use serde::Serialize;
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    change::{RingChange, checked_zone},
    progress::RingProgress,
};
use std::{
    io::{self, IsTerminal},
    time::Duration,
};
use tokio::time::sleep;

pub(super) const EXAMPLES: &str = "\
Examples:
  dynamo ring apply                  carry out the edits of cluster.toml
  dynamo start 5564 --join           start a new node; it has no keys yet
  dynamo ring add 5564 --wait        give it its share, and show the progress
  dynamo ring replace 5558 5564      or give it the keys of a node that is dead for good
  dynamo ring remove 5558            hand a node's keys to the others; it then stops
  dynamo ring status                 progress, time left, and what a change waits for

Clients keep reading and writing during a change. It continues if this command or a node ends.";

#[derive(Args, Debug)]
pub(super) struct RingArguments {
    #[command(subcommand)]
    command: RingCommand,
}

impl RingArguments {
    pub(super) fn only_reads(&self) -> bool {
        matches!(self.command, RingCommand::Status { .. } | RingCommand::Export(_))
    }
}

#[derive(Debug, Subcommand)]
enum RingCommand {
    /// Show the nodes and their shares, the running change, and what it waits for.
    Status {
        /// Print a JSON object; with --watch, one per line.
        #[arg(long)]
        json: bool,
        /// Refresh every second until Ctrl-C.
        #[arg(long)]
        watch: bool,
    },
    /// Change the nodes, zones, weights and replicas to those of the edited cluster.toml.
    ///
    /// Shows the differences, asks, starts the new nodes of this host, and waits for each change. A
    /// node without a [[node]] table is removed.
    Apply(apply::ApplyArguments),
    /// Give nodes that were started with --join their share of the keys.
    Add {
        /// The ids of the new nodes.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<NodeId>,
        /// Add a node although it lacks entity types that all members have.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Move the keys of nodes, dead or alive, to the others, and remove the nodes.
    ///
    /// A running node serves its clients until the last one has left, and then stops. Its id can
    /// never be used again.
    Remove {
        /// The ids of the nodes to remove.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<NodeId>,
        /// Remove a node as soon as its keys have moved, although it still has clients.
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Move the keys of a node, dead or alive, to a node that was started with --join.
    Replace {
        /// The id of the node to remove.
        old: NodeId,
        /// The id of the new node.
        new: NodeId,
        /// Add the node although it lacks entity types that all members have.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Even out the shares, by the nodes' weights and zones.
    Rebalance(ChangeOptions),
    /// Set a node's weight, and move keys accordingly.
    Weight {
        /// The node's id.
        id: NodeId,
        /// 0 to 10000. The default is 100, and 0 drains the node.
        weight: u32,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Set a node's zone, and move keys so that their replicas are in different zones.
    Zone {
        /// The node's id.
        id: NodeId,
        /// The name of a failure domain, such as rack-1.
        #[arg(value_parser = |text: &str| checked_zone(text).map(str::to_owned))]
        zone: String,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Set the number of replicas of each key.
    Replicas {
        /// 1, 3 or 5.
        replicas: usize,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Limit the bytes per second that each node copies during a change.
    Rate {
        /// A size, such as 32MiB, which is the default.
        #[arg(value_parser = |text: &str| parse_size(text.trim_end_matches("/s")))]
        rate: usize,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Pause the running change.
    Pause(ChangeOptions),
    /// Resume a paused change.
    Resume(ChangeOptions),
    /// End the running change. Ranges that have moved stay where they are.
    Abort(ChangeOptions),
    /// Write a cluster.toml with the present nodes, zones, weights and replicas.
    Export(export::ExportArguments),
    /// Sign a certificate for new hosts with the authority of `dynamo init --tls`.
    Certificate(certificate::CertificateArguments),
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    arguments: RingArguments,
) -> Result<(), Failure> {
    let mut remote = RemoteRing { cluster: cluster.clone(), paths };
    let (change, options) = match arguments.command {
        RingCommand::Status { json, watch } => {
            let end = status(&mut remote, json, watch).await;
            return end
                .or_else(|failure| if failure.output_closed { Ok(()) } else { Err(failure) });
        }
        RingCommand::Apply(arguments) => {
            return apply::run(&mut remote, entities, &arguments).await;
        }
        RingCommand::Export(arguments) => return export::run(&mut remote, &arguments).await,
        RingCommand::Certificate(arguments) => return certificate::run(cluster, &arguments),
        RingCommand::Add { ids, force, options } => {
            (RingChange::Add { nodes: ids, is_forced: force }, options)
        }
        RingCommand::Remove { ids, now, options } => {
            (RingChange::Remove { nodes: ids, is_immediate: now }, options)
        }
        RingCommand::Replace { old, new, force, options } => {
            (RingChange::Replace { old, new, is_forced: force }, options)
        }
        RingCommand::Rebalance(options) => (RingChange::Rebalance, options),
        RingCommand::Weight { id, weight, options } => (RingChange::Weight(id, weight), options),
        RingCommand::Zone { id, zone, options } => (RingChange::Zone(id, zone), options),
        RingCommand::Replicas { replicas, options } => (RingChange::Replicas(replicas), options),
        RingCommand::Rate { rate, options } => (RingChange::Rate(rate as u64), options),
        RingCommand::Pause(options) => (RingChange::Pause, options),
        RingCommand::Resume(options) => (RingChange::Resume, options),
        RingCommand::Abort(options) => (RingChange::Abort, options),
    };
    change::run(&mut remote, change, &options).await
}

/// A running cluster, whose nodes may change between two requests.
struct RemoteRing<'a> {
    cluster: Cluster,
    paths: &'a ClusterPaths,
}

impl RemoteRing<'_> {
    /// Returns the newest map, and the node to send a request to.
    async fn contact(&mut self) -> Result<(Ring, Node), Failure> {
        loop {
            let maps = RingMaps::fetch(&self.cluster, &self.cluster.nodes).await;
            let Some((ring, node)) = maps.newest().zip(maps.contact()) else {
                return Err(self.no_answer(&maps));
            };
            let next = self.cluster.clone().with_newer_map(Some(ring.clone()));
            let has_new_nodes = next.nodes.iter().any(|it| self.cluster.node(it.id).is_err());
            self.cluster = next;
            // The only known node may be leaving.
            if !has_new_nodes {
                return Ok((ring, node));
            }
        }
    }

    fn no_answer(&self, maps: &RingMaps) -> Failure {
        let why = if maps.has_wrong_password() {
            WRONG_PASSWORD.to_owned()
        } else {
            format!("no node is reachable; see `{}`", self.paths.command("status"))
        };
        Failure::new(why + &maps.describe_failures())
    }

    /// The advice of `status`, if a fault of the cluster blocks the change.
    async fn next_step(&self, progress: &RingProgress) -> Option<String> {
        progress.waits.iter().find(|wait| wait.is_blocked)?;
        let polled = status::all(&self.cluster, self.paths).await.ok()?;
        let verdict = status::verdict(&self.cluster, self.paths, &polled);
        let has_fault = verdict.health != Health::Healthy && !verdict.is_only_overloaded;
        let step = verdict.next_step.filter(|_| has_fault)?;
        Some(format!("Next: {step}"))
    }

    async fn progress(&mut self) -> Result<RingProgress, Failure> {
        let (_, node) = self.contact().await?;
        let progress = ring::progress(&self.cluster, &node).await;
        progress.map_err(|error| Failure::new(format!("node {} does not answer: {error}", node.id)))
    }
}

async fn status(remote: &mut RemoteRing<'_>, json: bool, watch: bool) -> Result<(), Failure> {
    loop {
        let progress = remote.progress().await;
        if watch && !json && io::stdout().is_terminal() {
            out::line(out::CLEAR)?;
        }
        match progress {
            Ok(progress) if json => print_json(&progress)?,
            Ok(progress) => {
                out::line(report::status(&progress, remote.paths))?;
                remote.next_step(&progress).await.map_or(Ok(()), out::line)?;
            }
            Err(failure) if watch => failure.print(),
            Err(failure) => return Err(failure),
        }
        if !watch {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
}

fn print_json(value: &impl Serialize) -> Result<(), Failure> {
    Ok(out::line(serde_json::to_string(value).map_err(io::Error::from)?)?)
}
