//! `restart`: restarts the nodes of this host one by one, each when it is
//! [safe to stop](safe_to_stop).

use super::{
    ClusterPaths, Failure, file_edits,
    launch::check_free,
    missing_types::TypeGuard,
    out, pending_settings, safe_to_stop,
    start::{self, StartArguments},
    status::{self, PolledNode, WRONG_PASSWORD},
    stop::{self, StopArguments},
};
use crate::{
    client::ring,
    common::{pidfile::holder, plural::plural},
    config::{Cluster, parse_time, time},
};
use clap::Args;
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::NodeId;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A shorter wait is not reported.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub(super) struct RestartArguments {
    /// Restart only these nodes.
    #[arg(value_name = "ID")]
    ids: Vec<NodeId>,
    /// Give up if the nodes are not in sync after TIME. Each step may take that long.
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "1h")]
    wait: Duration,
    /// Restart a node although some keys are unavailable meanwhile, as with one replica.
    #[arg(long)]
    allow_outage: bool,
    #[command(flatten)]
    guard: TypeGuard,
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    arguments: &RestartArguments,
) -> Result<(), Failure> {
    let ids = restartable_nodes(cluster, paths, entities, arguments)?;
    check_addresses(cluster, paths, &ids).await?;
    for id in &ids {
        let objection = |cluster: &Cluster, polled: &[PolledNode]| match arguments.allow_outage {
            true => safe_to_stop::first_out_of_sync(polled, &[*id]),
            false => safe_to_stop::objection(cluster, polled, &[*id]),
        };
        wait(cluster, paths, arguments.wait, objection).await?;
        let log_filter = paths.inherited_log_filter(*id);
        stop::run(cluster, paths, &StopArguments { ids: vec![*id] }).await?;
        let start = StartArguments {
            id: *id,
            guard: arguments.guard,
            log_filter,
            wait: Some(arguments.wait),
            ..StartArguments::default()
        };
        start::run(cluster, paths, entities, &start).await?;
    }
    wait(cluster, paths, arguments.wait, |_, it| safe_to_stop::first_out_of_sync(it, &[])).await?;
    Ok(out::line(format!("{} restarted, and all are in sync", plural(ids.len(), "node")))?)
}

/// Fails before the first stop if a node could not be started again.
fn restartable_nodes(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    arguments: &RestartArguments,
) -> Result<Vec<NodeId>, Failure> {
    let is_running = |id: &NodeId| holder(&paths.pid_file(*id)).is_some();
    let mut ids = arguments.ids.clone();
    if ids.is_empty() {
        ids.extend(cluster.nodes.iter().map(|node| node.id).filter(is_running));
    }
    if ids.is_empty() {
        return Err(Failure::new(format!("no node runs in {}", paths.data_dir.display())));
    }
    if cluster.ring().replicas() == 1 && !arguments.allow_outage {
        return Err(Failure::new(
            "with one replica, a node's keys are unavailable during its restart: add --allow-outage",
        ));
    }
    cluster.users()?;
    file_edits::check_directories(cluster, paths, &ids)?;
    if let Some(why) = pending_settings::unknown_secret(cluster, paths) {
        return Err(Failure::new(why));
    }
    let named: String = arguments.ids.iter().map(|id| format!(" {id}")).collect();
    let subcommand = format!("restart{named}");
    for id in &ids {
        cluster.settings(*id, &paths.data_dir)?;
        for (field, old, new) in pending_settings::new_addresses(paths, cluster.node(*id)?) {
            if old.is_none_or(|old| old.port != new.port) {
                check_free(*id, field, new)?;
            }
        }
        arguments.guard.check(paths, *id, entities, &subcommand)?;
        if !is_running(id) {
            let start = paths.command(&format!("start {id}"));
            return Err(Failure::new(format!(
                "node {id} is not running here; start it with: {start}"
            )));
        }
        if !stop::was_launched(paths, *id) {
            return Err(Failure::new(format!(
                "node {id} is not running here under `up` or `start`. If a service manager or your \
                 program runs it, restart it there, after `{}`",
                paths.command(&format!("status --check --safe-to-stop {id}"))
            )));
        }
    }
    Ok(ids)
}

/// Fails if a node would come back at another peer address, at which its peers may refuse it.
async fn check_addresses(
    cluster: &Cluster,
    paths: &ClusterPaths,
    ids: &[NodeId],
) -> Result<(), Failure> {
    for page in status::all(cluster, paths).await?.into_iter().filter_map(|node| node.status) {
        let id = NodeId(page.id);
        let next = cluster.node(id)?.peer.listen_address().to_string();
        if ids.contains(&id) && page.nodes.iter().any(|row| row.id == id.0 && row.peer != next) {
            return Err(Failure::new(format!(
                "node {id} has another peer address in the file; see \"Addresses\" in \
                 docs/deployment.md"
            )));
        }
    }
    Ok(())
}

/// Waits until there is no objection, and reports each new one.
async fn wait(
    cluster: &Cluster,
    paths: &ClusterPaths,
    limit: Duration,
    objection: impl Fn(&Cluster, &[PolledNode]) -> Option<String>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut reported = String::new();
    loop {
        let cluster = ring::current(cluster).await;
        let polled = status::all(&cluster, paths).await?;
        if polled.iter().any(PolledNode::rejects_password) {
            return Err(Failure::new(WRONG_PASSWORD));
        }
        let Some(why) = objection(&cluster, &polled) else { return Ok(()) };
        if began.elapsed() >= limit {
            let limit = time(limit);
            return Err(Failure::new(format!(
                "no further node is restarted; after {limit}, {why}"
            )));
        }
        if began.elapsed() >= NOTICE_DELAY && why != reported {
            out::note(format!("waiting: {why}"));
            reported = why;
        }
        sleep(POLL_INTERVAL).await;
    }
}
