//! `accept-loss`: lets a learner vote when too few intact replicas are left to copy from.
//!
//! A node that cannot prove that it kept every acknowledged write must copy from both other
//! replicas before it votes. If they are in the same state (for example after a host crash with
//! `durability = "os"`), no node can, and only an operator can decide to continue.
//!
//! Two empty voters form a quorum and outvote a third replica that holds the records. The command
//! therefore queries the other replicas first, and requires `--force` if, for any range:
//! - a replica does not answer. It may hold the lost data, and would be outvoted when it returns.
//! - both others vote, but one has not finished copying (its loss was just accepted). That replica
//!   and this node would outvote the third.
//!
//! Otherwise one more voter is safe: every quorum includes a replica that holds the records.
//!
//! A learner may also be [blocked by a move](is_blocked_by_move). Every node must then answer,
//! because any of them may have a newer ring map, in which the move has ended.
//!
//! `--force` is also required while the node has a set-aside store that was never restored, because
//! the node would vote without the records in that store.
//!
//! "Finished copying" means `caught_up`, not `level`. While ranges lack a quorum, nodes keep
//! suspecting each other, so none stays in sync for long. A caught-up node may still lack single
//! records until its next anti-entropy pass.

use super::{
    ClusterPaths, Failure, OneNode, out,
    restore_store::newest_unrestored,
    status::{self, PolledNode, ReplicaState, WRONG_PASSWORD},
};
use crate::config::Cluster;
use clap::Args;
use simpledynamo_actors::{
    settings::Replication,
    storage::{Restore, accept_loss},
};
use simpledynamo_protocol::ring::{NodeId, Ring, availability::is_blocked_by_move};
use std::collections::BTreeSet;

#[derive(Args, Debug)]
pub(super) struct AcceptLossArguments {
    #[command(flatten)]
    node: OneNode,
    /// Accept the loss even if this node may outvote a replica that still has the data, or has a
    /// set-aside store that was never restored
    #[arg(long)]
    force: bool,
}

/// The state of the other replicas of a node's ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OtherReplicas {
    /// All other replicas vote, so the node can copy from them.
    AllVote,
    /// The node cannot catch up, and all nodes that may have its data answer.
    SafeToAccept,
    /// These nodes did not report whether they vote.
    Silent(BTreeSet<NodeId>),
    /// These nodes vote but have not finished copying.
    Copying(BTreeSet<NodeId>),
}

/// Runs `accept-loss`. The node must be stopped.
pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &AcceptLossArguments,
) -> Result<(), Failure> {
    let id = arguments.node.id;
    cluster.node(id)?;
    let dir = paths.node_dir(id);
    if !dir.exists() {
        return Err(Failure::new(format!("node {id} has no data in {}", dir.display())));
    }
    check_restored(paths, arguments)?;
    let chains = match cluster.replication {
        Replication::Chain => {
            let ring = cluster.ring();
            ring.ranges().filter(|range| ring.range(*range).is_voter(id)).collect()
        }
        Replication::Quorum => {
            check_other_replicas(cluster, paths, arguments).await?;
            Vec::new()
        }
    };
    let why = accept_loss(&dir, &chains).map_err(|error| Failure::new(error.to_string()))?;
    let start = paths.command(&format!("start {id}"));
    Ok(out::line(match why {
        Some(why) => format!(
            "node {id}: data loss accepted (cause: {why})\n\
             From its next start it will vote with the data that it has now. Acknowledged writes \
             that no other replica holds are lost.\n\
             Start it with: {start}"
        ),
        None => format!("node {id} has no recorded data loss: nothing to accept"),
    })?)
}

/// Fails if the node would begin to vote without the records of a set-aside store.
fn check_restored(
    paths: &ClusterPaths,
    AcceptLossArguments { node, force }: &AcceptLossArguments,
) -> Result<(), Failure> {
    let (id, dir) = (node.id, paths.node_dir(node.id));
    let Some(name) = newest_unrestored(&dir) else { return Ok(()) };
    let store = dir.join(&name);
    if *force {
        out::note(format!("warning: the set-aside store {} was never restored", store.display()));
        return Ok(());
    }
    // Once the node votes, a restore is no longer safe, so it is not recommended.
    if Restore::open(&dir).map_err(|error| Failure::new(error.to_string()))?.votes() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "node {id} would vote without the records in its set-aside store {}, which was never \
         restored. If that store is outdated or unreadable, move it out of {} and try again. \
         Otherwise restore it first: {}",
        store.display(),
        dir.display(),
        paths.command(&format!("restore-store {id} --from {name}"))
    )))
}

/// Fails if there is no loss to accept, or if a replica that holds the data could be outvoted.
async fn check_other_replicas(
    cluster: &Cluster,
    paths: &ClusterPaths,
    AcceptLossArguments { node, force }: &AcceptLossArguments,
) -> Result<(), Failure> {
    let id = node.id;
    let seen = status::all(cluster, paths).await?;
    if !force && seen.iter().any(PolledNode::rejects_password) {
        return Err(Failure::new(WRONG_PASSWORD));
    }
    let of = |node: NodeId| seen.iter().find(|it| it.id == node.0);
    let forced = paths.command(&format!("accept-loss {id} --force"));
    match classify_others(&cluster.ring(), id, |node| of(node).and_then(PolledNode::replica)) {
        OtherReplicas::AllVote
            if cluster.ring().map().ranges.iter().all(|it| it.replicas.len() == 1) =>
        {
            Err(Failure::new(format!(
                "nothing to accept: the only replica of a range votes with the data that it has; start \
             node {id} with: {}",
                paths.command(&format!("start {id}"))
            )))
        }
        OtherReplicas::AllVote => Err(Failure::new(format!(
            "nothing to accept: all other replicas of node {id}'s ranges vote, so it will copy \
             the lost data from them; start it with: {}",
            paths.command(&format!("start {id}"))
        ))),
        OtherReplicas::Silent(silent) if !force => {
            let state = |node| of(node).map_or("unknown", |seen| seen.state);
            let silent: Vec<_> = silent.iter().map(|it| format!("{it} ({})", state(*it))).collect();
            Err(Failure::new(format!(
                "other replicas of node {id}'s ranges do not report whether they vote: {}. They \
                 may hold the data that node {id} lost, and would be outvoted. Start them first, \
                 on an empty directory if their disk is lost. Start node {id} too, because an \
                 emptied node needs an answer from every peer; then stop it and try again. To \
                 continue without their data, run: {forced}",
                silent.join(", "),
            )))
        }
        OtherReplicas::Copying(copying) if !force => {
            let copying: Vec<_> = copying.iter().map(ToString::to_string).collect();
            Err(Failure::new(format!(
                "other replicas of node {id}'s ranges vote but are still copying: {}. Together \
                 with node {id} they would outvote the replica they copy from. Restart node {id} \
                 with: {}; when `{}` shows their `caught_up` as true, stop it and try again. To \
                 continue without the data they have not copied, run: {forced}",
                copying.join(", "),
                paths.command(&format!("start {id}")),
                paths.command("status --json")
            )))
        }
        OtherReplicas::SafeToAccept | OtherReplicas::Silent(_) | OtherReplicas::Copying(_) => {
            Ok(())
        }
    }
}

/// Classifies the other replicas of node `id`. `state_of` returns `None` for an unreachable node.
fn classify_others(
    ring: &Ring,
    id: NodeId,
    state_of: impl Fn(NodeId) -> Option<ReplicaState>,
) -> OtherReplicas {
    let (mut all_vote, mut copying) = (true, BTreeSet::new());
    for range in ring.ranges_of(id) {
        let of_range = ring.preference_list(range).into_iter().filter(|node| *node != id);
        let states: Vec<_> = of_range.map(|node| (node, state_of(node))).collect();
        let nodes_in =
            |what| states.iter().filter(move |(_, it)| *it == what).map(|(node, _)| *node);
        if nodes_in(None).chain(nodes_in(Some(ReplicaState::Learning))).next().is_some() {
            all_vote = false;
        } else {
            copying.extend(nodes_in(Some(ReplicaState::Copying)));
        }
    }
    let peers_in =
        |state| Vec::from_iter(ring.nodes().filter(|it| *it != id && state_of(*it) == state));
    let is_blocked = is_blocked_by_move(ring, id, &peers_in(Some(ReplicaState::Learning)));
    let shares_range =
        |peer| ring.map().ranges.iter().any(|it| it.is_voter(id) && it.is_voter(peer));
    let silent = BTreeSet::from_iter(
        peers_in(None).into_iter().filter(|peer| is_blocked || shares_range(*peer)),
    );
    let can_copy = all_vote && !is_blocked;
    match (can_copy, silent.is_empty(), copying.is_empty()) {
        (true, _, _) => OtherReplicas::AllVote,
        (false, false, _) => OtherReplicas::Silent(silent),
        (false, true, false) => OtherReplicas::Copying(copying),
        (false, true, true) => OtherReplicas::SafeToAccept,
    }
}

#[cfg(test)]
mod tests;
