//! Readiness, and operator warnings about damaged stores, disk space and blocked learners (nodes
//! that must copy their data back before they vote).
//!
//! A node is ready while each of its key ranges has a quorum of reachable voters. This is judged
//! from the last few seconds of peer traffic, with or without clients.

use crate::common::program_name;
use simpledynamo_actors::{
    messages::{Phase, Status},
    storage::{kept_stores, space::DiskStatus},
};
use simpledynamo_protocol::{
    node::headroom::Headroom,
    ring::{NodeId, Ring, availability::is_blocked_by_move},
};
use std::{collections::BTreeSet, path::Path};

/// Why the node is not ready; `None` if it is. `without_vote` lists the peers that report not
/// voting.
pub(super) fn not_ready_reason(
    status: &Status,
    (me, ring): (NodeId, &Ring),
    without_vote: &[NodeId],
) -> Option<String> {
    if status.phase == Phase::Starting {
        let why = "starting: a node with a new or empty store waits until every peer reports \
            whether it had an earlier store";
        return Some(why.to_owned());
    }
    if status.unserved.is_empty() {
        return None;
    }
    let share: f64 = status.unserved.iter().map(|it| ring.width(it.range)).sum();
    let missing: BTreeSet<_> = status.unserved.iter().flat_map(|it| &it.without).copied().collect();
    let why: Vec<_> = missing.into_iter().map(|node| absence(node, me, without_vote)).collect();
    Some(format!("no quorum for {:.1} % of the ring: {}", 100.0 * share, why.join("; ")))
}

/// Returns a warning if this node must copy its data back before it votes, but cannot, because
/// another reachable replica does not vote either. `without_vote` lists the peers that report not
/// voting.
pub(super) fn learner_blocked(status: &Status, without_vote: &[NodeId]) -> Option<String> {
    let missing = status.unserved.iter().flat_map(|range| &range.without);
    let blocking: BTreeSet<_> = missing.filter(|node| without_vote.contains(node)).collect();
    if status.phase != Phase::Learning || blocking.is_empty() {
        return None;
    }
    let blocking: Vec<_> = blocking.into_iter().map(ToString::to_string).collect();
    Some(program_name::in_hints(&format!(
        "waiting for replicas that do not vote either: {}. Replicas that have lost data cannot copy \
         from each other; if this persists, see `dynamo accept-loss --help`",
        blocking.join(", ")
    )))
}

/// Returns a warning if this node cannot copy its data back until a blocked move has ended.
pub(super) fn learner_blocked_by_move(
    status: &Status,
    (me, ring): (NodeId, &Ring),
    without_vote: &[NodeId],
) -> Option<String> {
    (status.phase == Phase::Learning && is_blocked_by_move(ring, me, without_vote)).then(|| {
        program_name::in_hints(
            "this node cannot copy its lost data until a move has ended, and the keepers of the \
             ring map have no quorum; if this persists, see `dynamo accept-loss --help`",
        )
    })
}

/// Returns a warning that names the damaged `stores` in the node's directory, if there are any.
pub(super) fn store_damaged(stores: &[String], status: &Status) -> Option<String> {
    let advice = if status.phase == Phase::Serving {
        "delete that store once the node is in sync; if data is missing, see `dynamo \
         restore-store --help`"
    } else {
        "see `dynamo restore-store --help` if this node cannot copy from its peers"
    };
    let (stores, advice) = (stores.join(", "), program_name::in_hints(advice));
    (!stores.is_empty())
        .then(|| format!("a damaged store was set aside as {stores}: check the disk, and {advice}"))
}

/// Returns a warning for each kept store in the node's directory.
pub(super) fn stores_kept(dir: &Path) -> Vec<String> {
    let program = program_name::get();
    let warning = |name| {
        format!(
            "a peer has accepted a loss, so this node has kept a copy of its rows. Get lost keys \
             back with `{program} backup {name}.rdb --from {}` and `{program} restore {name}.rdb \
             --missing`. That skips existing keys, also if their last update is lost; --replace \
             overwrites them. Then keep the file, and delete that directory",
            dir.join(&name).display()
        )
    };
    kept_stores(dir).into_iter().map(warning).collect()
}

pub(super) fn disk_short(disk: &DiskStatus) -> Option<String> {
    let (free, reserve) = (disk.usage.free >> 20, disk.usage.reserve() >> 20);
    let what = match disk.headroom {
        Headroom::Ample => return None,
        Headroom::Scarce => {
            format!("below {reserve} MiB this node will reject new values; free some space")
        }
        Headroom::Low => format!(
            "below {reserve} MiB this node serves only reads and deletions; free some space or \
             delete keys"
        ),
        Headroom::Exhausted => "this node serves only reads; free some space".to_owned(),
    };
    Some(format!("{free} MiB of the disk are free: {what}"))
}

/// Explains why a node is missing from a quorum.
fn absence(node: NodeId, me: NodeId, without_vote: &[NodeId]) -> String {
    if node == me {
        "this node has lost data and does not vote yet".to_owned()
    } else if without_vote.contains(&node) {
        format!("node {node} is up but does not vote yet")
    } else {
        format!("node {node} does not answer")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::{
        node::headroom::DiskUsage,
        ring::{RangeId, availability::Unserved},
    };

    #[test]
    fn reason_names_the_share_and_the_missing_nodes() {
        let mut map = Ring::new([NodeId(1)], 1).map().clone();
        map.ranges[0].upto = simpledynamo_protocol::ring::Position::MAX;
        map.split(2);
        let node = (NodeId(1), &Ring::of(map).unwrap());
        let mut status = Status { phase: Phase::Serving, ..Status::default() };
        assert_eq!(not_ready_reason(&status, node, &[NodeId(3)]), None);
        let unserved = |range, without: [u32; 2]| Unserved {
            range: RangeId(range),
            without: without.map(NodeId).into(),
        };
        status.unserved = vec![unserved(1, [2, 3]), unserved(3, [1, 2])];
        assert_eq!(
            not_ready_reason(&status, node, &[NodeId(3)]).unwrap(),
            "no quorum for 50.0 % of the ring: this node has lost data and does not vote yet; \
             node 2 does not answer; node 3 is up but does not vote yet"
        );
        status.phase = Phase::Starting;
        assert!(not_ready_reason(&status, node, &[NodeId(3)]).unwrap().starts_with("starting: "));
    }

    #[test]
    fn only_a_learner_that_waits_for_a_live_replica_names_accept_loss() {
        let unserved = vec![Unserved { range: RangeId(1), without: vec![NodeId(1), NodeId(2)] }];
        let mut status = Status { phase: Phase::Learning, unserved, ..Status::default() };
        let warning = learner_blocked(&status, &[NodeId(2), NodeId(4)]).unwrap();
        assert!(warning.contains("either: 2.") && warning.contains("accept-loss"), "{warning}");
        assert_eq!(learner_blocked(&status, &[NodeId(4)]), None, "node 2 is down: start it");
        status.phase = Phase::Serving;
        assert_eq!(learner_blocked(&status, &[NodeId(2)]), None, "this node has lost nothing");
    }

    #[test]
    fn disk_warning_names_free_space_and_reserve() {
        let usage =
            DiskUsage { size: 1 << 30, free: 90 << 20, files: 100 << 20, ..DiskUsage::default() };
        let mut disk = DiskStatus { usage, headroom: Headroom::Ample };
        assert_eq!(disk_short(&disk), None);
        disk.headroom = Headroom::Low;
        assert_eq!(
            disk_short(&disk).unwrap(),
            "90 MiB of the disk are free: below 164 MiB this node serves only reads and \
             deletions; free some space or delete keys"
        );
    }
}
