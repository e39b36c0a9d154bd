//! Seniority: the order of the nodes' last returns, on which the Sentinels agree by gossip.
//!
//! A node that most Sentinels have missed gets a number above all others once any of them sees it
//! again. Numbers only grow, so the Sentinels converge on the highest that each has given.

use simpledynamo_protocol::{message::Returns, ring::NodeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Seniority {
    /// A node that has never returned has no entry.
    numbers: BTreeMap<NodeId, u64>,
    absent: BTreeSet<NodeId>,
    /// The nodes that were ever live, as far as this Sentinel knows.
    known: BTreeSet<NodeId>,
    /// The last report of each other Sentinel.
    reports: BTreeMap<NodeId, Returns>,
}

/// The nodes as one Sentinel sees them.
pub(super) struct View {
    pub(super) me: NodeId,
    pub(super) all: Vec<NodeId>,
    pub(super) live: Vec<NodeId>,
    /// The live nodes with a Sentinel port.
    pub(super) sentinels: Vec<NodeId>,
    /// Whether the other nodes may be starting together with this one.
    pub(super) is_starting: bool,
}

fn number_in(report: &Returns, node: NodeId) -> u64 {
    report.numbers.iter().find(|(id, _)| *id == node).map_or(0, |(_, number)| *number)
}

impl Seniority {
    /// A lower number is senior.
    pub(super) fn number(&self, node: NodeId) -> u64 {
        self.numbers.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn report(&self) -> Returns {
        let numbers = self.numbers.iter().map(|(node, number)| (*node, *number)).collect();
        Returns { numbers, absent: self.absent.iter().copied().collect() }
    }

    pub(super) fn has_report(&self, sentinel: NodeId) -> bool {
        self.reports.contains_key(&sentinel)
    }

    pub(super) fn merge(&mut self, sentinel: NodeId, report: Returns) {
        for &(node, number) in &report.numbers {
            if number > self.number(node) {
                self.numbers.insert(node, number);
                // That return has ended the absence, unless the next view lacks the node too.
                self.absent.remove(&node);
            }
        }
        self.known.extend(&report.absent);
        self.reports.insert(sentinel, report);
    }

    /// Forgets the absences, because this node could not judge its peers.
    pub(super) fn cut_off(&mut self) {
        self.absent.clear();
        self.reports.clear();
    }

    pub(super) fn observe(&mut self, view: &View) {
        self.numbers.retain(|node, _| view.all.contains(node));
        self.reports.retain(|node, _| view.all.contains(node));
        let returned = Vec::from_iter(view.live.iter().filter(|it| self.was_missed(view, **it)));
        let next = self.numbers.values().max().map_or(1, |last| last.saturating_add(1));
        self.numbers.extend(returned.into_iter().map(|node| (*node, next)));
        self.known.extend(&view.live);
        let counts = |node: &NodeId| !view.is_starting || self.known.contains(node);
        self.absent =
            view.all.iter().copied().filter(|it| !view.live.contains(it) && counts(it)).collect();
    }

    /// Whether most other Sentinels have missed a node since its last return. One failed link must
    /// not take the clients from a healthy master.
    fn was_missed(&self, view: &View, node: NodeId) -> bool {
        let has_missed = |sentinel: &&NodeId| match self.reports.get(sentinel) {
            _ if **sentinel == view.me => self.absent.contains(&node),
            Some(it) => it.absent.contains(&node) && number_in(it, node) == self.number(node),
            None => false,
        };
        let others = view.sentinels.iter().filter(|sentinel| **sentinel != node);
        2 * others.clone().filter(has_missed).count() > others.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five Sentinels, which all hear each other's reports.
    #[derive(Default)]
    struct Sentinels([Seniority; 5]);

    impl Sentinels {
        fn observe(&mut self, me: u32, absent: &[u32], is_starting: bool) {
            let all = Vec::from_iter((0..5).map(NodeId));
            let live = Vec::from_iter(all.iter().copied().filter(|it| !absent.contains(&it.0)));
            let view = View { me: NodeId(me), all, sentinels: live.clone(), live, is_starting };
            self.0[me as usize].observe(&view);
            let report = self.0[me as usize].report();
            for other in (0..5).filter(|it| *it != me && !absent.contains(it)) {
                self.0[other as usize].merge(NodeId(me), report.clone());
            }
        }

        fn all_observe(&mut self, absent: &[u32]) {
            (0..5).filter(|it| !absent.contains(it)).for_each(|me| self.observe(me, absent, false));
        }

        fn agreed(&self) -> [u64; 5] {
            let numbers =
                self.0.each_ref().map(|it| [0, 1, 2, 3, 4].map(|id| it.number(NodeId(id))));
            assert!(numbers.iter().all(|it| *it == numbers[0]), "{numbers:?}");
            numbers[0]
        }
    }

    #[test]
    fn the_order_is_that_of_the_returns_and_not_of_the_losses() {
        let mut t = Sentinels::default();
        for absent in [&[][..], &[0], &[0, 1], &[0], &[0]] {
            t.all_observe(absent);
        }
        t.0[0] = Seniority::default();
        (1..5).for_each(|me| t.observe(me, &[], false));
        t.all_observe(&[]);
        assert_eq!(t.agreed(), [2, 1, 0, 0, 0]);
    }

    #[test]
    fn a_node_that_has_returned_sees_that_before_its_peers_do() {
        let mut t = Sentinels::default();
        t.all_observe(&[4]);
        for other in 0..4 {
            let report = t.0[other].report();
            t.0[4].merge(NodeId(other as u32), report);
        }
        t.observe(4, &[], true);
        t.all_observe(&[]);
        assert_eq!(t.agreed(), [0, 0, 0, 0, 1]);
    }

    #[test]
    fn neither_one_failed_link_nor_a_common_start_is_a_return() {
        let mut t = Sentinels::default();
        (0..4).for_each(|me| t.observe(me, &[4], true));
        t.all_observe(&[]);
        t.observe(0, &[1], false);
        t.observe(1, &[0], false);
        t.all_observe(&[]);
        assert_eq!(t.agreed(), [0; 5]);
    }
}
