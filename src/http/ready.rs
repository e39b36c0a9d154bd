//! Whether a node is ready, and if not, why not, for a person; and whether its disk has room.
//!
//! A node is ready while each range that it keeps has a quorum of nodes that answer it and vote. It says so only
//! from what it has heard in the last seconds, with or without clients.

use simpledynamo_actors::{
    messages::{Member, Phase, Status, Table},
    storage::space::DiskSight,
};
use simpledynamo_protocol::{node::headroom::Headroom, ring::NodeId};
use std::collections::BTreeSet;

/// None: it is ready.
pub(super) fn why_not(status: &Status, table: &Table) -> Option<String> {
    if status.phase == Phase::Starting {
        let why = "starting: a new or emptied store waits until every node has said whether it knew another one";
        return Some(why.to_owned());
    }
    if status.unserved.is_empty() {
        return None;
    }
    let is_unserved = |node: &&Member| status.unserved.iter().any(|it| it.owner == node.id);
    let share: f64 = table.nodes.iter().filter(is_unserved).map(|owner| owner.share).sum();
    let missing: BTreeSet<_> = status.unserved.iter().flat_map(|it| &it.without).copied().collect();
    let why: Vec<_> = missing.into_iter().map(|node| absence(node, table.me)).collect();
    Some(format!("no quorum for {:.1} % of the ring: {}", 100.0 * share, why.join("; ")))
}

/// The warning of a learner that cannot copy a range, because another replica answers and does not
/// vote either. `without_vote` are the peers that say so of themselves.
pub(super) fn learner_blocked(status: &Status, without_vote: &[NodeId]) -> Option<String> {
    let missing = status.unserved.iter().flat_map(|range| &range.without);
    let blocking: BTreeSet<_> = missing.filter(|node| without_vote.contains(node)).collect();
    if status.phase != Phase::Learning || blocking.is_empty() {
        return None;
    }
    let blocking: Vec<_> = blocking.into_iter().map(ToString::to_string).collect();
    Some(format!(
        "waiting for replicas that do not vote either: {}. Replicas that have lost data cannot copy \
         from each other; if this lasts, see `dynamo accept-loss --help`",
        blocking.join(", ")
    ))
}

/// The warning of a node whose directory holds these set-aside stores.
pub(super) fn store_damaged(stores: &[String], status: &Status) -> Option<String> {
    let advice = if status.phase == Phase::Serving {
        "delete the copy once the cluster has its data; otherwise see `dynamo restore-store --help`"
    } else {
        "see `dynamo restore-store --help` if this node cannot copy from its peers"
    };
    let stores = stores.join(", ");
    (!stores.is_empty())
        .then(|| format!("a damaged store was set aside as {stores}: check the disk, and {advice}"))
}

/// What a person should know of the room on the disk; none where there is enough.
pub(super) fn disk_short(disk: &DiskSight) -> Option<String> {
    let (free, reserve) = (disk.figures.free >> 20, disk.figures.reserve() >> 20);
    let what = match disk.headroom {
        Headroom::Ample => return None,
        Headroom::Scarce => {
            format!("below {reserve} MiB this node takes no new values; free room there")
        }
        Headroom::Low => format!(
            "this node takes no new values below {reserve} MiB, it reads and deletes; free room there or delete keys"
        ),
        Headroom::Spent => "this node stores nothing more, it reads; free room there".to_owned(),
    };
    Some(format!("{free} MiB of the disk are free: {what}"))
}

/// Why a node's vote does not count here.
fn absence(node: NodeId, me: NodeId) -> String {
    if node == me {
        return "this node has lost data and does not vote yet".to_owned();
    }
    format!("node {node} does not answer, or does not vote yet")
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::{messages::VoterState, settings::address::Address};
    use simpledynamo_protocol::{node::headroom::DiskFigures, ring::availability::Unserved};

    #[test]
    fn a_person_reads_which_part_lacks_whom() {
        let member = |id| Member {
            id: NodeId(id),
            peer: Address::read("127.0.0.1:1").unwrap(),
            position: String::new(),
            share: 0.25,
            standing: VoterState::Trusted,
        };
        let table = Table { me: NodeId(1), nodes: [1, 2, 3, 4].map(member).into() };
        let mut status = Status { phase: Phase::Serving, ..Status::default() };
        assert_eq!(why_not(&status, &table), None);
        let unserved = |owner, without: [u32; 2]| Unserved {
            owner: NodeId(owner),
            without: without.map(NodeId).into(),
        };
        status.unserved = vec![unserved(1, [2, 3]), unserved(4, [1, 2])];
        assert_eq!(
            why_not(&status, &table).unwrap(),
            "no quorum for 50.0 % of the ring: this node has lost data and does not vote yet; \
             node 2 does not answer, or does not vote yet; node 3 does not answer, or does not vote yet"
        );
        status.phase = Phase::Starting;
        assert!(why_not(&status, &table).unwrap().starts_with("starting: "));
    }

    #[test]
    fn only_a_learner_that_waits_for_a_live_replica_names_accept_loss() {
        let unserved = vec![Unserved { owner: NodeId(1), without: vec![NodeId(1), NodeId(2)] }];
        let mut status = Status { phase: Phase::Learning, unserved, ..Status::default() };
        let warning = learner_blocked(&status, &[NodeId(2), NodeId(4)]).unwrap();
        assert!(warning.contains("either: 2.") && warning.contains("accept-loss"), "{warning}");
        assert_eq!(learner_blocked(&status, &[NodeId(4)]), None, "node 2 is down: start it");
        status.phase = Phase::Serving;
        assert_eq!(learner_blocked(&status, &[NodeId(2)]), None, "this node has lost nothing");
    }

    #[test]
    fn a_person_reads_how_much_room_is_missing() {
        let figures = DiskFigures { size: 1 << 30, free: 90 << 20, files: 100 << 20, memory: 0 };
        let mut disk = DiskSight { figures, headroom: Headroom::Ample };
        assert_eq!(disk_short(&disk), None);
        disk.headroom = Headroom::Low;
        assert_eq!(
            disk_short(&disk).unwrap(),
            "90 MiB of the disk are free: this node takes no new values below 164 MiB, it reads and deletes; free \
             room there or delete keys"
        );
    }
}
