//! `restore-store`: copies the records of a set-aside store (one that the node renamed because it
//! was damaged) back into a stopped node.
//!
//! Without `--force` it restores only the store whose damage made the node a learner, a node that
//! does not vote. The node has not voted since, so no tombstone of its key ranges was collected,
//! and no deleted key can come back.
//!
//! A completed restore leaves the marker file `store.damaged-N.restored`, which `accept-loss`
//! checks.

use super::{ClusterPaths, Failure, OneNode, out, owner};
use crate::{common::plural::plural, config::Cluster};
use clap::Args;
use simpledynamo_actors::{
    settings::Replication,
    storage::{Restore, Restored, StoreError, damaged_stores, restored_marker},
};
use std::fs::File;

#[derive(Args, Debug)]
pub(super) struct RestoreStoreArguments {
    #[command(flatten)]
    node: OneNode,
    /// The set-aside store, such as store.damaged-17; default: the newest
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// Restore even if the node may have voted since; keys deleted since then can come back
    #[arg(long)]
    force: bool,
}

/// Runs `restore-store`. The node must be stopped.
pub(super) fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    RestoreStoreArguments { node, from, force }: &RestoreStoreArguments,
) -> Result<(), Failure> {
    let id = node.id;
    cluster.node(id)?;
    let dir = paths.node_dir(id);
    owner::warn_of_other_owner(&dir);
    let stores = damaged_stores(&dir);
    let Some(newest) = stores.last() else {
        return Err(Failure::new(format!("{} has no set-aside store", dir.display())));
    };
    let name = from.as_ref().unwrap_or(newest);
    if !stores.contains(name) {
        let (dir, stores) = (dir.display(), stores.join(", "));
        return Err(Failure::new(format!("{dir} has no set-aside store {name}; it has {stores}")));
    }
    let restore = Restore::open(&dir).map_err(|error| Failure::new(error.to_string()))?;
    let votes = restore.votes();
    let ring = cluster.ring();
    let has_peers = ring.ranges_of(id).into_iter().any(|it| ring.preference_list(it).len() > 1);
    if votes && has_peers && cluster.replication == Replication::Chain {
        return Err(Failure::new(format!(
            "node {id} is a member of its chains again, and the members of a chain must hold the \
             same records: {name} cannot be restored"
        )));
    }
    if !force && !restore.is_learner_since(name) {
        return Err(Failure::new(format!(
            "node {id} may have voted since it set {name} aside, so keys that were deleted since \
             could come back. If the cluster has its data, delete {name} instead. Otherwise stop \
             all nodes and run: {}",
            paths.command(&format!("restore-store {id} --from {name} --force"))
        )));
    }
    let Restored { copied, superseded, damaged } =
        restore.merge(name).map_err(|error| not_restored(name, &error))?;
    let marker = restored_marker(&dir, name);
    // The marker needs no sync: if it is lost, `accept-loss` only asks for another restore.
    File::create(&marker)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", marker.display())))?;
    out::line(format!(
        "node {id}: {} restored from {name}, {superseded} already present or superseded, {} \
         skipped",
        plural(copied, "record"),
        plural(damaged, "damaged part")
    ))?;
    Ok(out::line(if votes {
        format!("start the node with: {}", paths.command(&format!("start {id}")))
    } else {
        format!(
            "the node is still a learner. Restore the other replicas, start all nodes, and see `{}`",
            paths.command("accept-loss --help")
        )
    })?)
}

fn not_restored(name: &str, error: &StoreError) -> Failure {
    Failure::new(format!("cannot restore {name}, which is unchanged: {}", error.finding()))
}
