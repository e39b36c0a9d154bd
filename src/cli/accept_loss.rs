//! `accept-loss`: lets a learner vote when too few intact replicas are left to copy from.
//!
//! A node that cannot prove that it kept every acknowledged write must copy from both other
//! replicas before it votes. If they are in the same state (for example after a host crash with
//! `durability = "os"`), no node can, and only an operator can decide to continue.
//!
//! The command queries the other replicas first, and requires `--force` if the [loss
//! guard](simpledynamo_protocol::ring::loss) finds that one of them could be outvoted. It also does
//! so while the node has a set-aside store that was never restored.

use super::{
    ClusterPaths, Failure, OneNode, out, owner,
    status::{self, PolledNode, WRONG_PASSWORD},
};
use crate::config::Cluster;
use clap::Args;
use simpledynamo_actors::storage::{IdentitySummary, Restore, accept_loss, newest_unrestored};
use simpledynamo_protocol::ring::{
    NodeId,
    loss::{LossAcceptance, OtherReplicas, classify_others},
};

#[derive(Args, Debug)]
pub(super) struct AcceptLossArguments {
    #[command(flatten)]
    node: OneNode,
    /// Accept the loss even if this node may outvote a replica that still has the data, or has a
    /// set-aside store that was never restored
    #[arg(long)]
    force: bool,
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
    owner::warn_of_other_owner(&dir);
    if !dir.exists() {
        return Err(Failure::new(format!("node {id} has no data in {}", dir.display())));
    }
    check_restored(paths, arguments)?;
    let identity = IdentitySummary::read(&dir).map_err(|error| Failure::new(error.to_string()))?;
    let plan = match identity {
        Some(identity) if !identity.is_voter => {
            check_other_replicas(cluster, paths, arguments, identity.founding).await?
        }
        _ => LossAcceptance::default(),
    };
    let why = accept_loss(&dir, &plan).map_err(|error| Failure::new(error.to_string()))?;
    for node in &plan.at_risk {
        out::note(format!(
            "node {node} may have other rows, and will keep a copy of its store when it connects"
        ));
    }
    let start = paths.command(&format!("start {id}"));
    Ok(out::line(match why {
        Some(why) => format!(
            "node {id}: data loss accepted (cause: {why})\n\
             From its next start it will vote with the data that it has now. Acknowledged writes \
             that no other replica holds are lost, and so are such changes of users: check `ACL LIST`.\n\
             A node that is gone for good then needs `ring replace` or `ring remove`.\n\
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
    founding: Option<u64>,
) -> Result<LossAcceptance, Failure> {
    let id = node.id;
    let seen = status::all(cluster, paths).await?;
    if !force && seen.iter().any(PolledNode::rejects_password) {
        return Err(Failure::new(WRONG_PASSWORD));
    }
    let of = |node: NodeId| seen.iter().find(|it| it.id == node.0);
    let forced = paths.command(&format!("accept-loss {id} --force"));
    let page_of = |node| of(node)?.status.as_ref().filter(|page| !page.is_foreign_to(founding));
    let state_of = |node| page_of(node)?.replica_state();
    match classify_others(&cluster.ring(), id, state_of) {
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
            let mut plan = LossAcceptance::plan(&cluster.ring(), id, *force, state_of);
            plan.at_risk.retain(|node| page_of(*node).is_none_or(|page| page.rows > 0));
            Ok(plan)
        }
    }
}
