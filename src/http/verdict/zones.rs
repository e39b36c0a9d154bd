//! Zone tolerance: the zones whose loss would stop commands on some keys.
//!
//! It follows from the placement alone, whichever nodes run.

use super::{QuorumRules, outage::keys, wording::list};
use crate::{common::printable::printable, config::Address};
use simpledynamo_actors::settings::Replication;
use simpledynamo_protocol::ring::{
    map::{Range, RingNode},
    planner::Zones,
    quorum::{Quorum, quorum_size},
};
use std::collections::{BTreeMap, BTreeSet};

/// More zones than this are counted instead of named, to keep the line short.
const NAMED_MAX: usize = 5;

impl QuorumRules {
    /// Returns each critical zone, with the share of the ring that would lack a quorum without it.
    pub(crate) fn critical_zones(&self) -> BTreeMap<&str, f64> {
        let nodes = &self.ring.map().nodes;
        let zones = BTreeMap::from_iter(nodes.iter().filter_map(|node| {
            self.is_in_failure_domain(node).then_some((node.id, node.zone_or_host()))
        }));
        let mut critical = BTreeMap::new();
        for range in &self.ring.map().ranges {
            for zone in BTreeSet::from_iter(range.voters().filter_map(|id| zones.get(&id))) {
                let others = range.voters().filter(|id| zones.get(id) != Some(zone));
                if !self.quorum(range).is_met_by(others) {
                    *critical.entry(*zone).or_default() += self.ring.width(range.id);
                }
            }
        }
        critical
    }

    /// A host counts as a zone if it has several nodes, but not all. The verdict covers the failure
    /// of one node, and a cluster on one host is not meant to survive its loss.
    fn is_in_failure_domain(&self, node: &RingNode) -> bool {
        let nodes = &self.ring.map().nodes;
        let neighbors = || nodes.iter().filter(|it| it.zone_or_host() == node.zone_or_host());
        let is_remote = || Address::read(&node.addresses.peer).is_some_and(|it| !it.is_loopback());
        !node.zone.is_empty() || ((2..nodes.len()).contains(&neighbors().count()) && is_remote())
    }

    fn quorum<'a>(&self, range: &'a Range) -> Quorum<'a> {
        Quorum::new(&range.replicas, self.needed(range.replicas.len())).joint(range.joint())
    }

    /// How many of a key's `replicas` a write needs, including its read.
    fn needed(&self, replicas: usize) -> usize {
        match self.replication {
            Replication::Quorum => {
                quorum_size(self.read_quorum.max(self.write_quorum), self.replicas, replicas)
            }
            Replication::Chain => replicas / 2 + 1,
        }
    }

    /// Describes the critical zones and the remedy. `command` turns a subcommand into a command line.
    pub(crate) fn zone_warning(&self, command: &dyn Fn(&str) -> String) -> Option<String> {
        let critical = self.critical_zones();
        let worst = critical.values().copied().reduce(f64::max)?;
        let which = match critical.len() {
            many if many > NAMED_MAX => format!("one of {many} zones"),
            _ => {
                format!(
                    "zone {}",
                    list(&Vec::from_iter(critical.keys().map(|it| printable(it))), "or")
                )
            }
        };
        let verb = if critical.len() == 1 { "would" } else { "could" };
        let remedy = self.zone_remedy(command);
        Some(format!("the loss of {which} {verb} leave {} without a quorum; {remedy}", keys(worst)))
    }

    fn zone_remedy(&self, command: &dyn Fn(&str) -> String) -> String {
        let map = self.ring.map();
        let spare = map.replicas - self.needed(map.replicas).min(map.replicas);
        let takers = map.nodes.iter().filter(|node| node.takes_ranges());
        let zones = BTreeSet::from_iter(takers.map(RingNode::zone_or_host)).len();
        if map.replicas == 1 {
            "use three replicas, in three zones".to_owned()
        } else if spare == 0 {
            "the quorums need every replica, so only a cluster with smaller ones avoids that"
                .to_owned()
        } else if zones == 1 || Zones::of(map).copies_max > spare {
            format!("spread the nodes evenly over at least {} zones", map.replicas.div_ceil(spare))
        } else if map.ranges.iter().any(|range| range.goal.is_some() || range.moving.is_some()) {
            format!("wait for the change that `{}` shows", command("ring status"))
        } else {
            format!("run `{}`", command("ring rebalance"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Cluster, Environment};
    use std::path::Path;

    const SLOTS: &str = "placement = \"slots\"";

    /// Each node is `HOST` or `HOST/ZONE`.
    fn warning(settings: &str, nodes: &str) -> Option<String> {
        let mut text = format!("secret = \"s\"\npassword = \"p\"\n{settings}\n");
        for (id, node) in (1..).zip(nodes.split(' ')) {
            let mut parts = node.split('/');
            let host = parts.next().unwrap();
            text.push_str(&format!("[[node]]\nid = {id}\n"));
            text.extend(parts.map(|zone| format!("zone = \"{zone}\"\n")));
            for (port, field) in (1..).zip(["client", "peer", "http"]) {
                text.push_str(&format!("{field} = \"{host}:{id}00{port}\"\n"));
            }
        }
        let cluster = Cluster::parse(Path::new("c.toml"), &text, &Environment::default()).unwrap();
        QuorumRules::from(&cluster).zone_warning(&str::to_owned)
    }

    #[test]
    fn three_zones_or_an_unnamed_single_host_get_no_warning() {
        for nodes in [
            "a/x b/y c/z",
            "a/x b/x c/y d/y e/z",
            "a b c",
            "a a a",
            "127.0.0.1 127.0.0.1 127.0.0.2",
        ] {
            assert_eq!(warning(SLOTS, nodes), None, "{nodes}");
        }
        assert_eq!(warning("replication = \"chain\"", "a/x b/y c/z"), None);
        assert_eq!(warning("replicas = 5", "a/x b/x c/y d/y e/z"), None);
        assert_eq!(warning("replicas = 1", "a b"), None, "the verdict covers single nodes");
    }

    #[test]
    fn the_warning_names_the_critical_zones_and_a_remedy_that_works() {
        let spread = "without a quorum; spread the nodes evenly over at least 3 zones";
        for (settings, nodes, start, end) in [
            (SLOTS, "a/x b/x c/y", "zone x would leave all keys", spread),
            (SLOTS, "a/x b/x c/x", "zone x would leave all keys", spread),
            (SLOTS, "a b b", "zone b would leave all keys", spread),
            (SLOTS, "a/x b/x c/y d/y", "zone x or y could leave 5", spread),
            ("replication = \"chain\"", "a/x b/y c/y", "zone y would leave all keys", spread),
            ("replicas = 5", "a/x b/x c/x d/y e/z", "zone x would leave all keys", spread),
            ("", "a/x b/x c/y d/z", "zone x would leave ", "run `ring rebalance`"),
            ("write_quorum = 3", "a/x b/y c/z", "zone x, y or z could", "smaller ones avoids that"),
            ("replicas = 1", "a/x b/y", "zone x or y could", "three replicas, in three zones"),
        ] {
            let text = warning(settings, nodes).unwrap();
            let is_expected =
                text.starts_with(&format!("the loss of {start}")) && text.ends_with(end);
            assert!(is_expected, "{nodes}: {text}");
        }
    }
}
