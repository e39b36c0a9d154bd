//! Outages: the share of the keys that a set of nodes cannot serve.
//!
//! Shares are fractions of the ring, which approximate fractions of the keys.

use super::{NodeCondition, QuorumRules, Witness};
use simpledynamo_actors::settings::Replication;
use simpledynamo_protocol::ring::{
    NodeId,
    quorum::{Quorum, quorum_size},
};

/// The shares of the ring, from 0 to 1, on which each kind of command fails. Each share includes
/// the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
pub(super) struct Outage {
    reads: f64,
    writes: f64,
    /// Writes that need disk space.
    new_values: f64,
}

impl Outage {
    /// Computes the outage with these nodes, which are sorted by id, after
    /// the additional failure of `failed`.
    pub(super) fn of(rules: &QuorumRules, nodes: &[Witness<'_>], failed: Option<NodeId>) -> Outage {
        let mut outage = Outage::default();
        for range in &rules.ring.map().ranges {
            let (replicas, share) = (&range.replicas, rules.ring.width(range.id));
            let find = |id| nodes.get(nodes.binary_search_by_key(&id, |node| node.id).ok()?);
            let left = range.voters().filter(|id| Some(*id) != failed).filter_map(find);
            let group = connected(&left.filter(|node| node.votes()).collect::<Vec<_>>());
            let sized = |configured| quorum_size(configured, rules.replicas, replicas.len());
            let meets = |size, counts: fn(&Witness<'_>) -> bool| {
                let counted = group.iter().filter(|node| counts(node)).map(|node| node.id);
                Quorum::new(replicas, size).joint(range.joint()).is_met_by(counted)
            };
            let (reads, writes, new_values) = match rules.replication {
                Replication::Quorum => (
                    meets(sized(rules.read_quorum), |_| true),
                    meets(sized(rules.write_quorum), |_| true),
                    meets(sized(rules.write_quorum), |node| !node.has_full_disk()),
                ),
                Replication::Chain => {
                    // A chain also needs a member that has every committed write. Nodes report
                    // that only for all their ranges together, so it just refines the forecast.
                    let is_source = |node: &&Witness<'_>| node.condition == NodeCondition::Voting;
                    let lost_source = nodes
                        .iter()
                        .filter(is_source)
                        .any(|node| Some(node.id) == failed && replicas.contains(&node.id));
                    let serves = meets(replicas.len() / 2 + 1, |_| true)
                        && (!lost_source || group.iter().any(is_source));
                    (serves, serves, !group.iter().any(|node| node.has_full_disk()))
                }
            };
            let lost = |works: bool| if works { 0.0 } else { share };
            outage.reads += lost(reads);
            outage.writes += lost(reads && writes);
            outage.new_values += lost(reads && writes && new_values);
        }
        outage
    }

    pub(super) fn is_none(self) -> bool {
        self == Outage::default()
    }

    /// Names what fails, such as `reads and writes of 12.3 % of the keys`.
    pub(super) fn describe(self) -> String {
        let kinds = [
            ("reads and writes", self.reads, 0.0),
            ("writes", self.writes, self.reads),
            ("writes of new values", self.new_values, self.writes),
        ];
        let wider = kinds.into_iter().filter(|(_, share, included)| share > included);
        let parts: Vec<_> =
            wider.map(|(kind, share, _)| format!("{kind} of {}", keys(share))).collect();
        parts.join(" and ")
    }
}

/// Returns the largest group of `voters` that one of them hears. Without a network partition, that
/// is all of them.
fn connected<'a, 'b>(voters: &[&'a Witness<'b>]) -> Vec<&'a Witness<'b>> {
    let heard_by = |center: &&Witness<'_>| {
        let is_linked = |node: &&Witness<'_>| center.hears(node.id) && node.hears(center.id);
        voters.iter().copied().filter(is_linked).collect::<Vec<_>>()
    };
    voters.iter().map(heard_by).max_by_key(Vec::len).unwrap_or_default()
}

pub(super) fn keys(share: f64) -> String {
    // The sum of all shares can differ from 1 by a rounding error.
    if share > 1.0 - 1e-9 {
        return "all keys".to_owned();
    }
    format!("{:.1} % of the keys", (100.0 * share).clamp(0.1, 99.9))
}
