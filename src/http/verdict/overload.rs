//! Overload in the verdict: the overloaded nodes, what is short at them, and the remedy.

use super::{
    Witness,
    wording::{ClusterFault, name_nodes},
};
use crate::http::overload::{AdmissionReport, describe_waits};
use simpledynamo_protocol::{overload::backlog::BacklogKind, ring::NodeId};

/// The nodes whose reports pass `test`, with these reports.
fn select<'a>(
    nodes: &[Witness<'a>],
    test: impl Fn(&AdmissionReport) -> bool,
) -> (Vec<NodeId>, Vec<&'a AdmissionReport>) {
    let reports = nodes.iter().filter_map(|node| Some((node.id, &node.page?.admission)));
    reports.filter(|(_, report)| test(report)).unzip()
}

pub(super) fn overloaded(nodes: &[Witness<'_>]) -> Vec<NodeId> {
    select(nodes, AdmissionReport::is_overloaded).0
}

/// Describes the overload, if there is one. The remedy for a backlog comes first, because a backlog
/// also limits the writes and makes them wait.
pub(super) fn fault(
    nodes: &[Witness<'_>],
    command: &dyn Fn(&str) -> String,
) -> Option<ClusterFault> {
    let name = |ids: &[NodeId]| name_nodes(ids, nodes.len());
    let all = overloaded(nodes);
    let mut findings = match all.len() {
        0 => return None,
        1 => vec![format!("{} is overloaded", name(&all))],
        _ => vec![format!("{} are overloaded", name(&all))],
    };
    let mut remedy = None;
    for kind in BacklogKind::ALL {
        let (behind, _) = select(nodes, |report| report.is_behind(*kind));
        if !behind.is_empty() {
            findings.push(format!("{} is behind at {}", kind.name(), name(&behind)));
            remedy.get_or_insert_with(|| backlog_remedy(*kind, &name(&behind)));
        }
    }
    let (short, reports) = select(nodes, |report| report.lacks_capacity);
    if let Some(longest) = reports.iter().map(|report| report.longest_wait_micros).max() {
        let waiting = reports.iter().map(|report| report.waiting).fold(0, u64::saturating_add);
        let waits = describe_waits(waiting, longest);
        findings.push(format!("insufficient capacity at {}: {waits}", name(&short)));
        let is_uneven = short.len() < nodes.iter().filter(|node| node.page.is_some()).count();
        let spread = if is_uneven { "spread the clients over all nodes, " } else { "" };
        remedy.get_or_insert_with(|| format!("{spread}reduce the load"));
    }
    let (limited, reports) = select(nodes, |report| report.write_limit.is_some());
    if !limited.is_empty() {
        let total: u64 = reports.iter().filter_map(|it| it.write_limit).map(u64::from).sum();
        let sum = if limited.len() > 1 { " in total" } else { "" };
        findings.push(format!("writes are limited to {total} keys/s{sum} at {}", name(&limited)));
    }
    let remedy = match remedy {
        Some(remedy) => format!("{remedy}, or add nodes with `{}`", command("ring add ID")),
        None => "wait; the write limit rises while no background work is behind".to_owned(),
    };
    Some(ClusterFault { text: findings.join("; "), remedy })
}

fn backlog_remedy(kind: BacklogKind, nodes: &str) -> String {
    match kind {
        BacklogKind::Expiry => "write fewer keys that expire".to_owned(),
        BacklogKind::Tombstones => {
            format!("delete fewer keys, raise `limits.cache_bytes` at {nodes}")
        }
        BacklogKind::Pages => "change large collections less often".to_owned(),
        BacklogKind::Compaction => format!("write less, use faster disks at {nodes}"),
    }
}
