//! `start ID`: starts one node in the background.

use super::{
    ClusterPaths, Failure,
    launch::{ProcessLifetime, check_startable, describe, launch, wait_until_serving},
    out,
};
use crate::config::Cluster;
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

/// Starts the node and returns once it answers.
pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    id: NodeId,
) -> Result<(), Failure> {
    let node = *cluster.node(id)?;
    cluster.users()?;
    paths.check_data_dir(&[id])?.into_iter().for_each(out::note);
    check_startable(paths, &node)?;
    let mut ended = signal(SignalKind::child())?;
    let mut launched = launch(paths, &node, ProcessLifetime::Detached)?;
    let wait = timeout(START_TIMEOUT, wait_until_serving(cluster, &node));
    let notice = sleep(NOTICE_DELAY);
    tokio::pin!(wait, notice);
    let mut notice_shown = false;
    loop {
        tokio::select! {
            () = &mut notice, if !notice_shown => {
                notice_shown = true;
                out::note(format!(
                    "node {id} is running but does not answer yet; waiting up to {} s. The end of \
                     its log:{}",
                    START_TIMEOUT.as_secs(),
                    launched.tail()
                ));
            }
            done = &mut wait => {
                let pid = launched.child.id();
                out::line(describe(cluster, &node, pid))?;
                return done.map_err(|_| Failure::new(format!(
                    "node {id} is running but has not answered a read for {} s: are enough of the \
                     other nodes up? The end of its log:{}",
                    START_TIMEOUT.as_secs(),
                    launched.tail()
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
