//! Seniority: the order of the nodes' last returns, on which the Sentinels agree by gossip.
//!
//! A node that most Sentinels have missed gets a number above all others once any of them sees it
//! again. Numbers only grow, so the Sentinels converge on the highest that each has given.
//!
//! As in Redis Sentinel, a node that this Sentinel misses is *subjectively down*, and it is
//! *objectively down* once most Sentinels miss it. Only the latter moves a client.

use simpledynamo_protocol::{message::Returns, ring::NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A Sentinel repeats its report every second, and has no vote after this many ticks without one.
const REPORT_LIFETIME_TICKS: u32 = 30;
/// For this many ticks after a stall, a report may be an old one from a socket's buffer.
const BUFFERED_TICKS: u32 = 3;

#[derive(Default)]
pub(super) struct Seniority {
    /// A node that has never returned has no entry.
    numbers: BTreeMap<NodeId, u64>,
    absent: BTreeSet<NodeId>,
    /// The objectively down nodes, each with its number when it went down.
    down: BTreeMap<NodeId, u64>,
    /// The live nodes, and those that are only subjectively down since they were live.
    eligible: BTreeSet<NodeId>,
    /// The nodes that were ever live, as far as this Sentinel knows.
    known: BTreeSet<NodeId>,
    /// The last report of each other Sentinel, and its age in ticks.
    reports: BTreeMap<NodeId, (Returns, u32)>,
    /// The remaining [`BUFFERED_TICKS`].
    buffered_ticks: u32,
}

/// The nodes as one Sentinel sees them.
pub(super) struct View {
    pub(super) me: NodeId,
    pub(super) all: Vec<NodeId>,
    pub(super) live: Vec<NodeId>,
    /// Whether the other nodes may be starting together with this one.
    pub(super) is_starting: bool,
}

fn number_in(report: &Returns, node: NodeId) -> u64 {
    report.numbers.iter().find(|(id, _)| *id == node).map_or(0, |(_, number)| *number)
}

impl Seniority {
    pub(super) fn is_eligible(&self, node: NodeId) -> bool {
        self.eligible.contains(&node)
    }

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
        if self.buffered_ticks == 0 {
            self.reports.insert(sentinel, (report, 0));
        }
    }

    pub(super) fn tick(&mut self) {
        self.buffered_ticks = self.buffered_ticks.saturating_sub(1);
        self.reports.retain(|_, (_, age)| {
            *age += 1;
            *age < REPORT_LIFETIME_TICKS
        });
    }

    /// Forgets the reports, because their senders may have missed this node since.
    pub(super) fn resume(&mut self) {
        self.reports.clear();
        self.buffered_ticks = BUFFERED_TICKS;
    }

    /// Forgets the absences, because this node could not judge its peers.
    pub(super) fn cut_off(&mut self) {
        self.absent.clear();
        self.down.clear();
        self.eligible.clear();
        self.reports.clear();
    }

    pub(super) fn observe(&mut self, view: &View) {
        self.numbers.retain(|node, _| view.all.contains(node));
        self.reports.retain(|node, _| view.all.contains(node));
        // The other Sentinels may have withdrawn their reports before they got this one's.
        let was_down = |node: &NodeId| self.down.get(node) == Some(&self.number(*node));
        let returned = view.live.iter().filter(|it| was_down(it) || self.was_missed(view, **it));
        let returned = Vec::from_iter(returned);
        let next = self.numbers.values().max().map_or(1, |last| last.saturating_add(1));
        self.numbers.extend(returned.into_iter().map(|node| (*node, next)));
        self.known.extend(&view.live);
        let counts = |node: &NodeId| !view.is_starting || self.known.contains(node);
        self.absent =
            view.all.iter().copied().filter(|it| !view.live.contains(it) && counts(it)).collect();

        self.down.retain(|node, _| self.absent.contains(node));
        for &node in &self.absent {
            if !self.down.contains_key(&node) && self.was_missed(view, node) {
                self.down.insert(node, self.number(node));
            }
        }
        self.eligible.retain(|node| self.absent.contains(node) && !self.down.contains_key(node));
        self.eligible.extend(&view.live);
        debug_assert!(self.down.keys().all(|node| !self.eligible.contains(node)));
    }

    /// Whether most other Sentinels have missed a node since its last return. One failed link must
    /// not take the clients from a healthy master. The live Sentinels that report have a vote,
    /// except those that were absent together with the node, and thus could not miss it.
    fn was_missed(&self, view: &View, node: NodeId) -> bool {
        let own = self.report();
        let reports = self.reports.iter().map(|(sentinel, (report, _))| (*sentinel, report));
        let voters = reports.chain([(view.me, &own)]);
        let voters = voters.filter(|(voter, _)| *voter != node && view.live.contains(voter));
        let (missing, others): (Vec<_>, Vec<_>) = voters.partition(|(_, report)| {
            report.absent.contains(&node) && number_in(report, node) == self.number(node)
        });
        let was_present = |voter| missing.iter().all(|(_, report)| !report.absent.contains(voter));
        missing.len() > others.iter().filter(|(voter, _)| was_present(voter)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(me: u32, absent: &[u32]) -> View {
        let all = Vec::from_iter((0..5).map(NodeId));
        let live = Vec::from_iter(all.iter().copied().filter(|it| !absent.contains(&it.0)));
        View { me: NodeId(me), all, live, is_starting: false }
    }

    fn missing(absent: &[u32]) -> Returns {
        Returns { numbers: Vec::new(), absent: absent.iter().copied().map(NodeId).collect() }
    }

    /// Five Sentinels, which all hear each other's reports.
    #[derive(Default)]
    struct Sentinels([Seniority; 5]);

    impl Sentinels {
        fn observe(&mut self, me: u32, absent: &[u32], is_starting: bool) {
            self.0[me as usize].observe(&View { is_starting, ..view(me, absent) });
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

    #[test]
    fn a_node_stays_eligible_until_most_sentinels_miss_it() {
        let mut t = Sentinels::default();
        t.all_observe(&[]);
        for me in 0..2 {
            t.observe(me, &[4], false);
            assert!(t.0[me as usize].is_eligible(NodeId(4)));
        }
        t.all_observe(&[]);
        assert_eq!(t.agreed(), [0; 5]);
        t.all_observe(&[4]);
        t.all_observe(&[4]);
        assert!(t.0[..4].iter().all(|it| !it.is_eligible(NodeId(4))));
    }

    #[test]
    fn an_objectively_down_node_returns_as_junior_although_the_reports_were_withdrawn() {
        let mut sentinel = Seniority::default();
        for absent in [&[][..], &[4], &[]] {
            (1..4).for_each(|other| sentinel.merge(NodeId(other), missing(absent)));
            sentinel.observe(&view(0, absent));
        }
        assert_eq!(sentinel.number(NodeId(4)), 1);
    }

    #[test]
    fn a_sentinel_that_no_longer_reports_cannot_keep_a_dead_master() {
        let mut sentinel = Seniority::default();
        sentinel.merge(NodeId(1), missing(&[]));
        sentinel.observe(&view(0, &[]));
        for _ in 0..REPORT_LIFETIME_TICKS {
            sentinel.observe(&view(0, &[4]));
            assert!(sentinel.is_eligible(NodeId(4)));
            sentinel.tick();
        }
        sentinel.observe(&view(0, &[4]));
        assert!(!sentinel.is_eligible(NodeId(4)));
    }

    #[test]
    fn two_of_three_sentinels_that_return_together_both_become_junior() {
        let mut returned = Seniority::default();
        returned.merge(NodeId(0), missing(&[1, 2]));
        returned.merge(NodeId(2), missing(&[]));
        returned.observe(&View { is_starting: true, ..view(1, &[]) });
        assert_eq!([0, 1, 2].map(|id| returned.number(NodeId(id))), [0, 1, 1]);
    }

    #[test]
    fn reports_that_were_buffered_during_a_stall_do_not_count() {
        let mut sentinel = Seniority::default();
        sentinel.merge(NodeId(1), missing(&[]));
        sentinel.resume();
        for _ in 0..BUFFERED_TICKS {
            sentinel.merge(NodeId(1), missing(&[]));
            assert!(!sentinel.has_report(NodeId(1)));
            sentinel.tick();
        }
        sentinel.merge(NodeId(1), missing(&[0]));
        assert!(sentinel.has_report(NodeId(1)));
    }
}
