//! The words of the verdict: faults with their remedies, the risk of a further failure, and totals.

use super::{
    ClusterTotals, Health, NodeCondition, QuorumRules, Witness, outage::Outage,
    recovery::RecoveryAdvice,
};
use crate::common::plural::plural;
use simpledynamo_protocol::ring::{NodeId, Ring};

/// More nodes than this are counted instead of named, to keep the line short.
const NAMED_MAX: usize = 5;

pub(super) const SET_PASSWORD: &str =
    "set the cluster's password in DYNAMO_PASSWORD or in `password`";

/// One kind of fault, with all the nodes that have it.
pub(super) struct ClusterFault {
    pub(super) text: String,
    pub(super) remedy: String,
}

/// Lists the faults in the order in which an operator should repair them.
pub(super) fn faults(
    ring: &Ring,
    nodes: &[Witness<'_>],
    command: &dyn Fn(&str) -> String,
) -> Vec<ClusterFault> {
    let mut faults = Vec::new();
    let mut add = |is_hit: &dyn Fn(&Witness<'_>) -> bool,
                   [one, several]: [&str; 2],
                   remedy: &dyn Fn(&Witness<'_>) -> String| {
        let hit: Vec<_> = nodes.iter().filter(|node| is_hit(node)).collect();
        let Some(first) = hit.first() else { return };
        let ids: Vec<_> = hit.iter().map(|node| node.id).collect();
        let state = if hit.len() == 1 { one } else { several };
        let text = format!("{} {state}", name_nodes(&ids, nodes.len()));
        faults.push(ClusterFault { text, remedy: remedy(first) });
    };
    let is = |condition| move |node: &Witness<'_>| node.condition == condition;
    let wait = |_: &Witness<'_>| format!("wait with `{}`", command("status --wait 1h"));
    let advice = RecoveryAdvice { ring, nodes, command };
    let if_lost = |node: &Witness<'_>| advice.without(node.id).unwrap_or_default();

    // The two foundings refuse each other, and the smaller one is named.
    let refusals = |node: &Witness<'_>| {
        let pages = nodes.iter().filter(|other| other.votes()).filter_map(|other| other.page);
        pages.filter(|page| page.foreign_peers.contains(&node.id.0)).count()
    };
    let most_refusals = nodes.iter().map(refusals).max().filter(|most| *most > 0);
    add(
        &|node| Some(refusals(node)) == most_refusals,
        ["has data of another founding", "have data of another founding"],
        &|node| {
            format!(
                "if the data directory of node {} is from before a restore, stop the node, move \
                 that directory away, and run `{}`",
                node.id,
                advice.start(node.id)
            )
        },
    );
    add(&is(NodeCondition::Down), ["is down", "are down"], &|node| {
        let start = if !node.http.is_loopback() && !node.http.is_unspecified() {
            format!("start node {} on {}", node.id, node.http.host)
        } else if nodes.iter().all(is(NodeCondition::Down)) {
            format!("run `{}`", command("up"))
        } else {
            format!("run `{}`", advice.start(node.id))
        };
        start + &if_lost(node)
    });
    add(&is(NodeCondition::Paused), ["is paused", "are paused"], &|node| {
        format!("run `{}`", command(&format!("resume {}", node.id)))
    });
    add(&is(NodeCondition::Silent), ["does not answer", "do not answer"], &|node| {
        format!("check the process, host and network of node {} ({})", node.id, node.http)
            + &if_lost(node)
    });
    // A node that hears few peers is named, and not each of the peers that do not hear it.
    let voters = || nodes.iter().filter(|node| node.votes());
    let lost_links = |node: &Witness<'_>| {
        let is_lost = |peer: &&Witness<'_>| !node.hears(peer.id) || !peer.hears(node.id);
        if node.votes() { voters().filter(is_lost).count() } else { 0 }
    };
    let most = voters().map(lost_links).max().filter(|most| *most > 0);
    add(
        &|node| Some(lost_links(node)) == most,
        ["is cut off from peers", "are cut off from peers"],
        &|node| format!("if this lasts, check the log and the peer address of node {}", node.id),
    );
    add(&|node| node.has_full_disk(), ["has a full disk", "have full disks"], &|node| {
        format!("free disk space at node {}, or delete keys", node.id)
    });
    add(&is(NodeCondition::Starting), ["is starting", "are starting"], &|node| {
        format!("wait; node {} needs an answer from every peer", node.id)
    });
    add(
        &is(NodeCondition::Learning),
        ["has lost data and does not vote yet", "have lost data and do not vote yet"],
        &|node| advice.for_learners().unwrap_or_else(|| wait(node)),
    );
    add(
        &is(NodeCondition::Hidden),
        ["votes but gives no status", "vote but give no status"],
        &|node| {
            format!("check the process of node {} and its http address, {}", node.id, node.http)
        },
    );
    // Nodes cannot finish their comparison while a replica is missing, which says nothing new.
    if nodes.iter().all(Witness::votes) {
        add(&is(NodeCondition::CatchingUp), ["is catching up", "are catching up"], &wait);
    }
    faults
}

/// Says what `failure` would stop. `risks` has each critical node, with the outage after its loss.
pub(super) fn risk(failure: &str, risks: &[(NodeId, Outage)], totals: &ClusterTotals) -> String {
    let outages = risks.iter().map(|(_, outage)| *outage);
    let Some(worst) = outages.reduce(|worst, it| if it > worst { it } else { worst }) else {
        return format!("{failure} would stop nothing");
    };
    let ids: Vec<_> = risks.iter().map(|(id, _)| *id).collect();
    let which = match ids.len() {
        all if all == totals.voting => String::new(),
        many if many > NAMED_MAX => format!(" among {many} nodes"),
        _ => format!(" ({})", list(&ids, "or")),
    };
    let verb = if risks.iter().all(|(_, outage)| *outage == worst) { "would" } else { "could" };
    format!("{failure}{which} {verb} stop {}", worst.describe())
}

/// The next step for a cluster without faults, if there is one.
pub(super) fn precaution(
    rules: &QuorumRules,
    nodes: &[Witness<'_>],
    totals: &ClusterTotals,
    command: &dyn Fn(&str) -> String,
) -> Option<String> {
    if totals.warnings > 0 {
        return Some(format!("read the {} below", plural(totals.warnings, "warning")));
    }
    let reports = || nodes.iter().filter_map(|node| Some(&node.page?.entities));
    if let Some(count @ 1..) = reports().map(|it| it.dead_letters).max() {
        let letters = plural(count, "dead letter");
        return Some(format!("retry or drop the {letters} with `{}`", command("dead-letters")));
    }
    if let Some(count @ 1..) = reports().map(|it| it.quarantined).max() {
        let types = plural(count, "message type");
        return Some(format!("fix the {types} in quarantine, see `{}`", command("entities")));
    }
    (rules.ring.replicas() == 1).then(|| "keep backups, because each key has one copy".to_owned())
}

pub(super) fn totals(totals: &ClusterTotals, health: Health) -> String {
    let ClusterTotals { nodes, voting, keys, operations_per_second, disk_bytes, .. } = totals;
    let voters = format!("{voting} of {} voting", plural(nodes, "node"));
    if *voting == 0 {
        return voters;
    }
    let about = if health == Health::Healthy { "" } else { "about " };
    let (keys, size) = (plural(keys, "key"), *disk_bytes as f64 / f64::from(1 << 20));
    let size =
        if size < 1024.0 { format!("{size:.0} MiB") } else { format!("{:.1} GiB", size / 1024.0) };
    format!("{voters}, {about}{keys}, {operations_per_second:.0} op/s, {size} on disk")
}

/// Names some of `total` nodes: `node 1`, `nodes 1 and 2`, `7 nodes` or `all 9 nodes`.
pub(super) fn name_nodes(ids: &[NodeId], total: usize) -> String {
    match ids {
        [id] => format!("node {id}"),
        _ if ids.len() == total => format!("all {total} nodes"),
        _ if ids.len() > NAMED_MAX => format!("{} nodes", ids.len()),
        _ => format!("nodes {}", list(ids, "and")),
    }
}

/// Formats `1`, `1 and 2` or `1, 2 and 3`.
pub(super) fn list(items: &[impl ToString], conjunction: &str) -> String {
    let mut names: Vec<_> = items.iter().map(ToString::to_string).collect();
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} {conjunction} {last}", names.join(", ")) }
}
