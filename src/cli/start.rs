//! `start ID`: starts one node in the background.

use super::{
    ClusterPaths, Failure, file_edits,
    join::JoinArguments,
    launch::{ProcessLifetime, check_startable, describe, launch_program, wait_until_serving},
    missing_types::TypeGuard,
    out,
};
use crate::{
    common::printable::printable,
    config::{Cluster, Node},
    http::{StatusPage, client},
    server::startup::Startup,
};
use clap::Args;
use simpledynamo_actors::entity::EntityTypes;
use simpledynamo_protocol::ring::NodeId;
use std::time::Duration;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

/// How long a node may take to open its store and find its peers.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// After this time the user is shown the log of the starting node.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Args, Debug, Default)]
pub(super) struct StartArguments {
    /// The node's id, such as 5554.
    pub(super) id: NodeId,
    /// Return as soon as the node runs, even if it has no quorum yet.
    #[arg(long)]
    pub(super) no_wait: bool,
    #[command(flatten)]
    pub(super) guard: TypeGuard,
    #[command(flatten)]
    pub(super) join: JoinArguments,
    /// The `RUST_LOG` of the process that `restart` has stopped.
    #[arg(skip)]
    pub(super) log_filter: Option<String>,
    /// The `--wait` of `restart`.
    #[arg(skip)]
    pub(super) wait: Option<Duration>,
}

/// Starts the node and returns once it answers.
pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    arguments: &StartArguments,
) -> Result<(), Failure> {
    let id = arguments.id;
    if start(cluster, paths, entities, arguments).await? {
        let add = paths.command(&format!("ring add {id}"));
        out::note(format!("node {id} has joined; give it its share with: {add}"));
    }
    Ok(())
}

/// Returns whether the node has joined the ring with this start.
pub(super) async fn start(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    arguments: &StartArguments,
) -> Result<bool, Failure> {
    let id = arguments.id;
    let join = arguments.join.options();
    let startup = Startup::plan(cluster, id, &paths.data_dir, join.as_ref()).await?;
    let cluster = &startup.cluster;
    let node = *cluster.node(id)?;
    file_edits::check_directories(cluster, paths, &[id])?;
    cluster.users()?;
    paths.check_data_dir(&[id])?.filter(|_| !startup.is_new()).into_iter().for_each(out::note);
    check_startable(paths, &node)?;
    arguments.guard.check(paths, id, entities, &format!("start {id}"))?;
    let mut ended = signal(SignalKind::child())?;
    let filter = arguments.log_filter.clone().or_else(|| paths.inherited_log_filter(id));
    if let Some(filter) = &filter {
        out::note(format!("node {id} inherits RUST_LOG={}", printable(filter)));
    }
    let program = std::env::current_exe()?;
    let options = arguments.join.words();
    let mut launched = launch_program(
        &program,
        paths,
        &node,
        ProcessLifetime::Detached,
        &options,
        filter.as_deref(),
    )?;
    let limit = arguments.wait.unwrap_or(START_TIMEOUT);
    let wait = timeout(limit, async {
        match arguments.no_wait {
            true => wait_until_running(&node).await,
            false => wait_until_serving(cluster, &node).await,
        }
    });
    let notice = sleep(NOTICE_DELAY);
    tokio::pin!(wait, notice);
    let mut notice_shown = false;
    loop {
        tokio::select! {
            () = &mut notice, if !notice_shown => {
                notice_shown = true;
                let why = why_not_ready(cluster, &node).await;
                out::note(format!(
                    "node {id} is running but is not ready yet{why}. Waiting up to {} s. The end \
                     of its log:{}",
                    limit.as_secs(),
                    launched.log.tail()
                ));
            }
            done = &mut wait => {
                let pid = launched.child.id();
                out::line(describe(cluster, &node, pid))?;
                if done.is_ok() {
                    return Ok(startup.is_new());
                }
                let why = why_not_ready(cluster, &node).await;
                return Err(Failure::new(format!(
                    "node {id} is running but is not ready after {} s{why}. The end of its log:{}",
                    limit.as_secs(),
                    launched.log.tail()
                )));
            }
            _ = ended.recv() => {
                if let Some(status) = launched.child.try_wait()? {
                    return Err(launched.died(status));
                }
            }
        }
    }
}

async fn wait_until_running(node: &Node) {
    while client::get(node, "/health", &[]).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks the node why it does not serve reads. Returns `: REASON`, or nothing if it gives no reason.
async fn why_not_ready(cluster: &Cluster, node: &Node) -> String {
    let page = timeout(STATUS_TIMEOUT, client::status(node, &cluster.passwords())).await;
    let why = page.ok().and_then(Result::ok).and_then(reason);
    why.map_or_else(String::new, |why| format!(": {}", printable(&why)))
}

fn reason(page: StatusPage) -> Option<String> {
    let unreachable = page.links.iter().filter(|link| !link.connected);
    let unreachable: Vec<_> = unreachable.map(|link| format!("node {}", link.to)).collect();
    if page.state() != "starting" || unreachable.is_empty() {
        return page.not_ready;
    }
    Some(format!("it needs an answer from every peer, and cannot reach {}", unreachable.join(", ")))
}
