//! The cluster's verdict: one line that says whether the cluster is healthy, degraded or
//! unavailable. `dynamo status`, `dynamo top` and the web page all get it from here.
//!
//! The verdict is inferred from the nodes' `/status`; no key is read or written. It holds only
//! fixed words, numbers and configured addresses, and no text that a node has sent.

mod outage;
mod overload;
mod recovery;
#[cfg(test)]
mod tests;
mod wording;
mod zones;

use super::{Backlogs, StatusPage};
use crate::config::{Cluster, Node};
use outage::Outage;
use serde::Serialize;
use simpledynamo_actors::settings::{Replication, address::Address};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::io;

/// The settings that decide how many failures a cluster survives.
#[derive(Clone, Debug)]
pub(crate) struct QuorumRules {
    pub ring: Ring,
    pub replication: Replication,
    /// The number of replicas for which the quorums are configured.
    pub replicas: usize,
    pub read_quorum: usize,
    pub write_quorum: usize,
}

impl From<&Cluster> for QuorumRules {
    fn from(cluster: &Cluster) -> QuorumRules {
        QuorumRules {
            ring: cluster.ring(),
            replication: cluster.replication,
            replicas: cluster.replicas as usize,
            read_quorum: cluster.read_quorum as usize,
            write_quorum: cluster.write_quorum as usize,
        }
    }
}

/// The result of asking one node for its status.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StatusAnswer<'a> {
    Page(&'a StatusPage),
    /// The connection was refused.
    Down,
    /// The process is known to be stopped by a signal.
    Paused,
    WrongPassword,
    Silent,
}

impl<'a> StatusAnswer<'a> {
    /// Classifies a poll that has failed.
    pub(crate) fn of_error(error: &io::Error) -> StatusAnswer<'static> {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            StatusAnswer::Down
        } else if super::client::is_access_denied(error) {
            StatusAnswer::WrongPassword
        } else {
            StatusAnswer::Silent
        }
    }

    /// The state that `status` and the web page show for a node without a status.
    pub(crate) fn failed_state(self) -> &'static str {
        match self {
            StatusAnswer::Down => "down",
            StatusAnswer::Paused => "paused",
            StatusAnswer::Page(_) | StatusAnswer::Silent | StatusAnswer::WrongPassword => {
                "no answer"
            }
        }
    }

    fn page(self) -> Option<&'a StatusPage> {
        if let StatusAnswer::Page(page) = self { Some(page) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Health {
    /// Every node votes, has caught up, hears its peers, has disk space and is not overloaded.
    Healthy,
    /// Every key can be read and written, but the cluster is not healthy.
    Degraded,
    /// Some keys cannot be read, or cannot be written.
    Unavailable,
    /// No node accepts the password.
    Unknown,
}

impl Health {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
            Health::Unknown => "unknown",
        }
    }
}

/// The JSON is a stable interface: fields may only be added.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterVerdict {
    pub(crate) health: Health,
    /// The whole verdict. It starts with the name of `health` and a colon.
    pub(crate) line: String,
    /// The nodes whose failure would stop commands that work now.
    critical_nodes: Vec<u32>,
    /// The zones whose loss would stop commands, even with all other nodes running.
    critical_zones: Vec<String>,
    /// Counts as a warning in `line`, and does not affect `health`.
    pub(crate) zone_warning: Option<String>,
    /// An overload is no value of `health`, because its readers know only the existing values.
    overloaded_nodes: Vec<u32>,
    pub(crate) next_step: Option<String>,
    /// Whether the next step concerns only an overload.
    #[serde(skip)]
    pub(crate) is_only_overloaded: bool,
    totals: ClusterTotals,
}

/// Sums over the nodes that answer.
#[derive(Clone, Debug, Serialize)]
struct ClusterTotals {
    nodes: usize,
    voting: usize,
    /// Each key counts once. An estimate unless all replicas answer and are in sync, and no range
    /// moves.
    keys: u64,
    operations_per_second: f64,
    disk_bytes: u64,
    warnings: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeCondition {
    Down,
    Paused,
    Silent,
    /// Its HTTP port gives no status, but its peers report that it votes.
    Hidden,
    Starting,
    Learning,
    /// Votes, but may lack writes.
    CatchingUp,
    Voting,
}

/// A node, with what it reports about itself and its peers.
struct Witness<'a> {
    id: NodeId,
    http: Address,
    condition: NodeCondition,
    page: Option<&'a StatusPage>,
}

impl Witness<'_> {
    fn votes(&self) -> bool {
        match self.condition {
            NodeCondition::Hidden | NodeCondition::CatchingUp | NodeCondition::Voting => true,
            NodeCondition::Down
            | NodeCondition::Paused
            | NodeCondition::Silent
            | NodeCondition::Starting
            | NodeCondition::Learning => false,
        }
    }

    fn has_full_disk(&self) -> bool {
        self.page.is_some_and(|page| page.disk_full)
    }

    /// Whether this node gets status reports from `peer`. True if that is unknown.
    fn hears(&self, peer: NodeId) -> bool {
        peer == self.id || self.page.is_none_or(|page| page.heard.contains(&peer.0))
    }
}

fn condition(rules: &QuorumRules, page: &StatusPage) -> NodeCondition {
    // With quorums, a node that has caught up is as good as one in sync: any write may miss a node.
    let has_caught_up = rules.replication == Replication::Quorum && page.caught_up;
    match page.phase.as_str() {
        "serving" if page.level || has_caught_up => NodeCondition::Voting,
        "serving" => NodeCondition::CatchingUp,
        "learning" => NodeCondition::Learning,
        _ => NodeCondition::Starting,
    }
}

/// Whether `page` shows that node `id` runs and votes.
fn vouches_for(page: &StatusPage, id: u32) -> bool {
    page.voting_peers.contains(&id)
        && page.nodes.iter().all(|row| row.id != id || row.standing != "suspected")
}

fn witnesses<'a>(rules: &QuorumRules, answers: &[(Node, StatusAnswer<'a>)]) -> Vec<Witness<'a>> {
    let pages = || answers.iter().filter_map(|(_, answer)| answer.page());
    let witness = |(node, answer): &(Node, StatusAnswer<'a>)| {
        let condition = match answer {
            StatusAnswer::Page(page) => condition(rules, page),
            StatusAnswer::Paused => NodeCondition::Paused,
            _ if pages().any(|page| vouches_for(page, node.id.0)) => NodeCondition::Hidden,
            StatusAnswer::Down => NodeCondition::Down,
            StatusAnswer::WrongPassword | StatusAnswer::Silent => NodeCondition::Silent,
        };
        Witness { id: node.id, http: node.http, condition, page: answer.page() }
    };
    let mut nodes: Vec<_> = answers.iter().map(witness).collect();
    nodes.sort_by_key(|node| node.id);
    nodes
}

impl ClusterTotals {
    fn of(ring: &Ring, nodes: &[Witness<'_>]) -> ClusterTotals {
        let pages = || nodes.iter().filter_map(|node| node.page);
        // The voters' keys, divided by the number of copies of the ring that the voters store.
        let (mut stored, mut copies) = (0.0, 0.0);
        for (id, page) in
            nodes.iter().filter(|it| it.votes()).filter_map(|it| Some((it.id, it.page?)))
        {
            copies += ring.stored_share(id);
            stored += page.live as f64;
        }
        ClusterTotals {
            nodes: nodes.len(),
            voting: nodes.iter().filter(|node| node.votes()).count(),
            keys: if copies > 0.0 { (stored / copies).round() as u64 } else { 0 },
            operations_per_second: pages().fold(0.0, |sum, it| sum + it.load.operations_per_second),
            disk_bytes: pages().fold(0, |sum, page| sum.saturating_add(page.disk_bytes)),
            warnings: pages().map(|page| page.warnings().count()).sum::<usize>()
                + Backlogs::of(pages(), ring.replicas()).warnings.len(),
        }
    }
}

impl ClusterVerdict {
    /// Judges the cluster by the answers of all its nodes. `command` turns a subcommand, such as
    /// `start 5558`, into a command line for the reader.
    pub(crate) fn new(
        rules: &QuorumRules,
        answers: &[(Node, StatusAnswer<'_>)],
        command: &dyn Fn(&str) -> String,
    ) -> ClusterVerdict {
        let nodes = witnesses(rules, answers);
        let critical_zones = rules.critical_zones().into_keys().map(str::to_owned).collect();
        let zone_warning = rules.zone_warning(command);
        let mut totals = ClusterTotals::of(&rules.ring, &nodes);
        totals.warnings += usize::from(zone_warning.is_some());
        let is_refused = |(_, answer): &(_, _)| matches!(answer, StatusAnswer::WrongPassword);
        if nodes.iter().all(|node| node.page.is_none()) && answers.iter().any(is_refused) {
            let (health, next) = (Health::Unknown, wording::SET_PASSWORD);
            let line = format!("{}: the nodes reject the password. Next: {next}", health.name());
            return ClusterVerdict {
                health,
                line,
                critical_nodes: Vec::new(),
                critical_zones,
                zone_warning,
                overloaded_nodes: Vec::new(),
                next_step: Some(next.to_owned()),
                is_only_overloaded: false,
                totals,
            };
        }
        let outage = Outage::of(rules, &nodes, None);
        let voters = nodes.iter().filter(|node| node.votes());
        let forecasts = voters.map(|node| (node.id, Outage::of(rules, &nodes, Some(node.id))));
        let risks: Vec<_> = forecasts.filter(|(_, after)| *after > outage).collect();
        let mut faults = wording::faults(&rules.ring, &nodes, command);
        let failure = if faults.is_empty() { "one failure" } else { "one more failure" };
        // An overload comes last, because the repair of another fault also adds capacity.
        let overload = overload::fault(&nodes, command);
        let is_only_overloaded = overload.is_some() && faults.is_empty();
        faults.extend(overload);
        let (health, effect) = match (outage.is_none(), faults.is_empty()) {
            (false, _) => (Health::Unavailable, format!("{} fail", outage.describe())),
            (true, false) => (Health::Degraded, wording::risk(failure, &risks, &totals)),
            (true, true) => (Health::Healthy, wording::risk(failure, &risks, &totals)),
        };
        let next_step = match faults.first() {
            Some(fault) => Some(fault.remedy.clone()),
            None => wording::precaution(rules, &nodes, &totals, command),
        };
        let findings: Vec<_> = faults.iter().map(|fault| &*fault.text).chain([&*effect]).collect();
        let line = format!(
            "{}: {}. {}. Next: {}",
            health.name(),
            findings.join("; "),
            wording::totals(&totals, health),
            next_step.as_deref().unwrap_or("nothing to do")
        );
        let critical_nodes = risks.iter().map(|(id, _)| id.0).collect();
        let overloaded_nodes = overload::overloaded(&nodes).iter().map(|id| id.0).collect();
        ClusterVerdict {
            health,
            line,
            critical_nodes,
            critical_zones,
            zone_warning,
            overloaded_nodes,
            next_step,
            is_only_overloaded,
            totals,
        }
    }
}
