//! `accept-loss`: the way out when all replicas of a range have lost something.
//!
//! A node that cannot prove that it kept all it acknowledged copies from both other replicas before
//! it votes. Where those are in the same state (every node ran with `durability = "os"` on one
//! machine that went down) nobody is left to copy from, and only a person can decide to go on.
//!
//! Two nodes that both say "nothing here" are a quorum, and outvote a third that holds the records. So
//! the others are asked first, and each range is judged by itself:
//! - One is silent: it may hold what the others lost, and would be outvoted when it comes back.
//! - Both vote, and one of them has not copied yet what the other holds (its own loss was accepted a
//!   moment ago): it and this node would outvote the other.
//!
//! Both take `--force`. Else one more that votes outvotes nobody: whoever holds the range's records
//! votes, and every two of three have one that holds them.
//!
//! Whether a node has copied is its `caught_up`: an absence takes that back, a word that messages were missed does
//! not. Where ranges have no quorum, nodes suspect each other all the time, and none would be level for long.
//!
//! Caveat: so a node counts although it may just have missed single records, until its next pass has found them.

use super::{
    Failure, OneNode, Place, out,
    status::{self, Replica, Seen, WRONG_PASSWORD},
};
use crate::config::Cluster;
use clap::Args;
use simpledynamo_actors::{settings::Replication, storage::accept_loss};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::collections::BTreeSet;

/// Of which node.
#[derive(Args, Debug)]
pub(super) struct AcceptLossArguments {
    #[command(flatten)]
    node: OneNode,
    /// Also where it may outvote a node that holds what was lost
    #[arg(long)]
    force: bool,
}

/// What the other replicas of a node's ranges say.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Others {
    /// All vote: there is whom to copy from.
    Vote,
    /// Not all vote, and nobody who holds something can be outvoted.
    Answer,
    /// These do not say whether they vote.
    Silent(BTreeSet<NodeId>),
    /// These vote, and do not hold yet what they could be asked for in this node's place.
    Copy(BTreeSet<NodeId>),
}

/// `accept-loss ID`, of a node that does not run.
pub(super) async fn run(
    cluster: &Cluster,
    place: &Place,
    arguments: &AcceptLossArguments,
) -> Result<(), Failure> {
    let id = arguments.node.id;
    cluster.node(id)?;
    let dir = place.of(id);
    if !dir.exists() {
        return Err(Failure::new(format!("node {id} has no data in {}", dir.display())));
    }
    let chains = match cluster.replication {
        Replication::Chain => cluster.ring().ranges_of(id),
        Replication::Quorum => {
            look_around(cluster, place, arguments).await?;
            Vec::new()
        }
    };
    let why = accept_loss(&dir, &chains).map_err(|error| Failure::new(error.to_string()))?;
    let start = place.command(&format!("start {id}"));
    Ok(out::line(match why {
        Some(why) => format!(
            "node {id} will vote with what it has, although {why}: acknowledged writes may be gone; \
             start it with: {start}"
        ),
        None => format!("node {id} has lost nothing that it knows of: nothing to accept"),
    })?)
}

/// Refuses where there is nothing to accept, and where a node that holds what was lost may be outvoted.
async fn look_around(
    cluster: &Cluster,
    place: &Place,
    AcceptLossArguments { node, force }: &AcceptLossArguments,
) -> Result<(), Failure> {
    let id = node.id;
    let seen = status::all(cluster, place).await?;
    if !force && seen.iter().any(Seen::refuses_the_password) {
        return Err(Failure::new(WRONG_PASSWORD));
    }
    let of = |node: NodeId| seen.iter().find(|it| it.id == node.0);
    let forced = place.command(&format!("accept-loss {id} --force"));
    match others(&cluster.ring(), id, |node| of(node).and_then(Seen::replica)) {
        Others::Vote => Err(Failure::new(format!(
            "nothing to accept: all other replicas of node {id}'s ranges vote, so it copies what it \
             lost from them; start it with: {}",
            place.command(&format!("start {id}"))
        ))),
        Others::Silent(silent) if !force => {
            let state = |node| of(node).map_or("unknown", |seen| seen.state);
            let silent: Vec<_> = silent.iter().map(|it| format!("{it} ({})", state(*it))).collect();
            Err(Failure::new(format!(
                "other replicas of node {id}'s ranges do not say whether they vote: {}. What node {id} \
                 lost may be there, and would be outvoted. Start them first, those whose disks are \
                 lost on an empty directory, and with them node {id}, whom such nodes ask who they were; \
                 then stop it and try again. Or go on without what they hold, with: {forced}",
                silent.join(", "),
            )))
        }
        Others::Copy(copying) if !force => {
            let copying: Vec<_> = copying.iter().map(ToString::to_string).collect();
            Err(Failure::new(format!(
                "other replicas of node {id}'s ranges vote and still copy what they lost: {}. With node \
                 {id} they would outvote the one they copy from. Start node {id} again, with: {}; when \
                 `{}` shows their `caught_up` as true, stop it and try again. Or go on without what they \
                 have not copied, with: {forced}",
                copying.join(", "),
                place.command(&format!("start {id}")),
                place.command("status --json")
            )))
        }
        Others::Answer | Others::Silent(_) | Others::Copy(_) => Ok(()),
    }
}

/// `says` tells what a node says of its replica, if it does.
fn others(ring: &Ring, id: NodeId, says: impl Fn(NodeId) -> Option<Replica>) -> Others {
    let (mut all_vote, mut silent, mut copying) = (true, BTreeSet::new(), BTreeSet::new());
    for range in ring.ranges_of(id) {
        let of_range = ring.preference_list(range).into_iter().filter(|node| *node != id);
        let said: Vec<_> = of_range.map(|node| (node, says(node))).collect();
        let who = |what| said.iter().filter(move |(_, it)| *it == what).map(|(node, _)| *node);
        silent.extend(who(None));
        if who(None).chain(who(Some(Replica::Learns))).next().is_some() {
            all_vote = false;
        } else {
            copying.extend(who(Some(Replica::Copies)));
        }
    }
    match (all_vote, silent.is_empty(), copying.is_empty()) {
        (true, _, _) => Others::Vote,
        (false, false, _) => Others::Silent(silent),
        (false, true, false) => Others::Copy(copying),
        (false, true, true) => Others::Answer,
    }
}

#[cfg(test)]
mod tests;
