//! Driver: derives the next ring map from the current one and the nodes' reports.
//!
//! A range moves in three steps, each of which is a map:
//!
//! ```text
//!          the newcomers are empty          they have copied          the new list is in sync
//!  stable ────────────────────────► copying ────────────────► joint ─────────────────────────► stable
//! ```
//!
//! Old and joint quorums intersect, and so do joint and new ones, so neighboring maps may be in use
//! together. Old and new quorums need not intersect. The last step therefore requires that a
//! majority of the new list is *in sync*: each of these nodes has what a majority of the old list
//! held when it answered under the joint map, after which it refuses the old one.
//!
//! The driver has no state, so any node can continue from the map. Of two drivers, one decides the
//! next map and the other reads it.

use super::{
    NodeId, RangeId, Ring,
    map::{self, Move, MovePhase, NodeState, Range, RingMap},
    quorum::Quorum,
    report::RingReports,
};
use std::{collections::BTreeMap, time::Duration};

/// The most ranges that move to one node at a time, and in the whole ring.
pub const MOVES_PER_NODE: usize = 4;
pub const MOVES_MAX: usize = 16;
/// After this silence, a newcomer leaves its joint quorums, and a node without ranges is removed.
pub const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The outcome of one decision.
#[derive(Debug)]
pub struct Decision {
    /// The next map, if any step is possible.
    pub next: Option<RingMap>,
    /// What the rest of the change waits for.
    pub waits: Vec<Wait>,
}

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Wait {
    /// The waiting ranges. Empty if the change waits for its keepers, or for a node's removal.
    pub ranges: Vec<RangeId>,
    pub reason: String,
    /// Whether the wait may need an operator. Otherwise the nodes are at work.
    pub is_blocked: bool,
}

enum Delay {
    Working(String),
    Blocked(String),
}

/// Takes every step that the reports allow.
#[must_use]
pub fn decide(map: &RingMap, reports: &RingReports) -> Decision {
    let mut next = map.successor();
    let mut steps = Steps {
        epoch: next.epoch,
        is_paused: map.is_paused,
        has_chains: map.has_chains,
        has_spare_node: map.nodes.iter().filter(|node| node.takes_ranges()).count() > map.replicas,
        reports,
        moves: vec![],
    };
    let mut delays: BTreeMap<(bool, String), Vec<RangeId>> = BTreeMap::new();
    let mut note = |range: Option<RangeId>, delay| {
        let key = match delay {
            Delay::Blocked(reason) => (false, reason),
            Delay::Working(reason) => (true, reason),
        };
        delays.entry(key).or_default().extend(range);
    };
    // Moves end first, so that further ones can begin in the same map.
    let (moving, stable): (Vec<_>, Vec<_>) =
        next.ranges.iter_mut().partition(|range| range.moving.is_some());
    for range in moving.into_iter().chain(stable) {
        if let Err(delay) = steps.advance(range) {
            note(Some(range.id), delay);
        }
        if range.moving.is_some() {
            steps.moves.push(range.newcomers().collect());
        }
    }
    for node in &map.nodes {
        let NodeState::Leaving { is_immediate } = node.state else { continue };
        // The old map decides, so that the node has been told that it has no ranges.
        let is_needed = |it: &Range| it.is_holder(node.id) || it.destination().contains(&node.id);
        if map.ranges.iter().any(is_needed) {
            continue;
        }
        match may_remove(node.id, reports) {
            Err(delay) if !is_immediate => note(None, delay),
            _ => {
                next.nodes.retain(|other| other.id != node.id);
                next.removed.push(node.id);
            }
        }
    }
    let is_settled = |range: &Range| range.moving.is_none() && range.goal.is_none();
    if next.ranges.iter().all(is_settled) && !next.nodes.iter().any(|node| node.is_leaving()) {
        (next.change, next.is_paused) = (None, false);
    }
    let wait = |((is_working, reason), ranges): ((bool, _), _)| Wait {
        ranges,
        reason,
        is_blocked: !is_working,
    };
    let has_changed = next != map.successor();
    Decision { next: has_changed.then_some(next), waits: delays.into_iter().map(wait).collect() }
}

/// Returns a wait if a change is running and too few keepers vote to decide the next map.
#[must_use]
pub fn wait_for_keepers(ring: &Ring, reports: &RingReports) -> Option<Wait> {
    let keepers = ring.locate(&map::key());
    let mut lists =
        [&keepers.replicas[..], keepers.joint()].into_iter().filter(|it| !it.is_empty());
    let reason = lists.find_map(|list| missing_quorum(list, "keepers", reports))?;
    (!ring.map().is_at_rest()).then_some(Wait { ranges: Vec::new(), reason, is_blocked: true })
}

/// Returns a wait if the next map is due, and a keeper has a fault that a majority might not mask:
/// the write quorum may be larger, or that keeper may be the only in-sync member of a chain. The
/// reports show neither, so the caller reports the wait only if no map follows.
#[must_use]
pub fn wait_for_next_map(ring: &Ring, reports: &RingReports) -> Option<Wait> {
    let fault = |node| match reports.answers.get(&node).filter(|report| report.votes) {
        None => Some(reports.absence(node)),
        Some(report) => (report.spare_bytes == 0).then(|| full_disk(node)),
    };
    let faults: Vec<_> = ring.locate(&map::key()).voters().filter_map(fault).collect();
    if faults.is_empty() || wait_for_keepers(ring, reports).is_some() {
        return None;
    }
    let reason = format!("the keepers have not decided the next map: {}", faults.join(", and "));
    decide(ring.map(), reports).next.map(|_| Wait { ranges: Vec::new(), reason, is_blocked: true })
}

fn full_disk(node: NodeId) -> String {
    format!("the disk of node {node} is nearly full")
}

/// Names the absent nodes of `list`, if the remaining nodes do not form a majority.
fn missing_quorum(list: &[NodeId], name: &str, reports: &RingReports) -> Option<String> {
    let is_absent = |node| !reports.votes(node);
    let majority = Quorum::majority(list);
    if majority.is_met_without(is_absent) {
        return None;
    }
    let mut absent: Vec<_> = list.iter().copied().filter(|node| is_absent(*node)).collect();
    // Ranges with the same reason are reported together.
    absent.sort();
    let absent: Vec<_> = absent.into_iter().map(|node| reports.absence(node)).collect();
    let (needed, all) = (majority.size(), list.len());
    Some(format!("{needed} of {all} {name} must vote, but {}", absent.join(", and ")))
}

fn may_remove(node: NodeId, reports: &RingReports) -> Result<(), Delay> {
    match reports.answers.get(&node).map(|report| report.clients) {
        Some(0) => Ok(()),
        Some(clients) => Err(Delay::Blocked(format!(
            "node {node} has no ranges, but still has client connections ({clients}); move the \
             clients, or run `ring remove {node} --now`"
        ))),
        None if reports.silence(node) >= SILENCE_MAX => Ok(()),
        None => Err(Delay::Working(format!("{}; it will be removed", reports.absence(node)))),
    }
}

struct Steps<'a> {
    /// The epoch of the next map.
    epoch: u64,
    is_paused: bool,
    has_chains: bool,
    /// Whether the removal of a member would leave enough nodes for the replicas.
    has_spare_node: bool,
    reports: &'a RingReports,
    /// The newcomers of each move in the next map.
    moves: Vec<Vec<NodeId>>,
}

impl Steps<'_> {
    fn advance(&self, range: &mut Range) -> Result<(), Delay> {
        match range.phase() {
            None => self.begin(range),
            Some(MovePhase::Copying) => self.enter_joint(range),
            Some(MovePhase::Joint) => self.settle(range),
        }
    }

    fn begin(&self, range: &mut Range) -> Result<(), Delay> {
        let Some(goal) = range.goal.clone() else { return Ok(()) };
        if is_permutation(&goal, &range.replicas) {
            // Every replica may coordinate, so a new order changes no quorum. A chain's order is in
            // its configuration, and the list only gives the first one.
            range.goal = None;
            if !self.has_chains {
                range.replicas = goal;
            }
            return Ok(());
        }
        self.require_running()?;
        self.require_quorum(&range.replicas, "replicas")?;
        let to = self.next_list(&range.replicas, goal);
        let newcomers = || to.iter().copied().filter(|node| !range.replicas.contains(node));
        for node in newcomers() {
            self.require_space(node)?;
            // A row of an earlier membership could bring a deleted key back.
            if self.reports.current(node, range).is_none_or(|it| it.rows.contains_key(&range.id)) {
                return Err(Delay::Working(format!("node {node} is deleting its old copy")));
            }
        }
        // The move could not end, and would keep other ranges from moving.
        self.require_quorum(&to, "new replicas")?;
        let received = |node| self.moves.iter().filter(|others| others.contains(&node)).count();
        if self.moves.len() >= MOVES_MAX || newcomers().any(|it| received(it) >= MOVES_PER_NODE) {
            return Err(Delay::Working("other ranges move first".to_owned()));
        }
        range.moving =
            Some(Move { phase: MovePhase::Copying, to, began: self.epoch, is_reverting: false });
        Ok(())
    }

    /// The next list on the way to `goal`. It exchanges one replica, if possible a silent one, so
    /// that the replicas that stay form a joint quorum by themselves.
    fn next_list(&self, replicas: &[NodeId], goal: Vec<NodeId>) -> Vec<NodeId> {
        let mut leavers: Vec<_> = replicas.iter().filter(|node| !goal.contains(node)).collect();
        leavers.sort_by_key(|node| self.reports.votes(**node));
        let added = goal.iter().filter(|node| !replicas.contains(node));
        match (leavers.as_slice(), added.min_by_key(|node| !self.reports.votes(**node))) {
            ([leaver, _, ..], Some(newcomer)) if goal.len() == replicas.len() => replicas
                .iter()
                .map(|node| if node == *leaver { *newcomer } else { *node })
                .collect(),
            _ => goal,
        }
    }

    fn enter_joint(&self, range: &mut Range) -> Result<(), Delay> {
        self.require_running()?;
        self.require_quorum(&range.replicas, "replicas")?;
        for node in range.newcomers() {
            self.require_space(node)?;
            if !self.reports.is_ready(node, range) {
                return Err(self.transfer(range, format!("node {node} is copying")));
            }
        }
        // The range would stop serving in a joint phase without both quorums.
        self.require_quorum(range.target(), "new replicas")?;
        range.since = self.epoch;
        range.moving.iter_mut().for_each(|moving| moving.phase = MovePhase::Joint);
        Ok(())
    }

    fn settle(&self, range: &mut Range) -> Result<(), Delay> {
        let reports = self.reports;
        let is_lost = |node| match reports.answers.get(&node) {
            Some(report) => !report.votes || report.spare_bytes == 0,
            None => reports.silence(node) >= SILENCE_MAX,
        };
        // A lone replica that has lost data cannot finish learning in a joint quorum.
        let is_learner = |node| reports.answers.get(&node).is_some_and(|report| !report.votes);
        // A shorter list may lose its quorum while the old one could still serve.
        let is_dead = |node| !reports.votes(node) && is_lost(node);
        let is_shorter = range.target().len() < range.replicas.len();
        let outcome = range.outcome().to_vec();
        let added = || range.newcomers().filter(|node| outcome.contains(node));
        if added().any(is_lost)
            || (is_shorter && !Quorum::majority(range.target()).is_met_without(is_dead))
            || matches!(range.replicas[..], [only] if is_learner(only))
        {
            range.cancel_move(self.epoch, self.has_chains);
            return Ok(());
        }
        self.require_quorum(&range.replicas, "replicas")?;
        self.require_quorum(range.target(), "new replicas")?;
        added().try_for_each(|node| self.require_space(node))?;
        let is_behind = |node| !reports.is_ready(node, range);
        let fenced =
            || range.replicas.iter().filter_map(|it| Some((*it, reports.current(*it, range)?)));
        if added().any(is_behind)
            || !Quorum::majority(&outcome).is_met_without(is_behind)
            || !Quorum::majority(&range.replicas).is_met_by(fenced().map(|(node, _)| node))
        {
            return Err(self.transfer(range, "the new replicas compare their rows".to_owned()));
        }
        // One node of every old majority has promised each ballot that the old quorums used. A
        // record of such a ballot may be unchosen, and must not overtake later writes.
        range.floor = fenced().map(|(_, report)| report.ceiling).fold(range.floor, u64::max);
        range.replicas = outcome;
        (range.moving, range.since) = (None, self.epoch);
        range.goal.take_if(|goal| *goal == range.replicas);
        Ok(())
    }

    /// A transfer in progress. The reason names the absent replicas, because a transfer may need
    /// more than a majority.
    fn transfer(&self, range: &Range, work: String) -> Delay {
        let absent = range.replicas.iter().filter(|node| !self.reports.votes(**node));
        let add = |text, node: &NodeId| format!("{text}, and {}", self.reports.absence(*node));
        Delay::Working(absent.fold(work, add))
    }

    fn require_running(&self) -> Result<(), Delay> {
        let paused = || Delay::Blocked("the change is paused; run `ring resume`".to_owned());
        if self.is_paused { Err(paused()) } else { Ok(()) }
    }

    fn require_quorum(&self, list: &[NodeId], name: &str) -> Result<(), Delay> {
        missing_quorum(list, name, self.reports).map_or(Ok(()), |why| Err(Delay::Blocked(why)))
    }

    fn require_space(&self, node: NodeId) -> Result<(), Delay> {
        match self.reports.answers.get(&node).filter(|report| report.votes) {
            None if !self.has_spare_node => Err(Delay::Blocked(format!(
                "{}; start it, or start a new node with --join and run `ring replace {node} NEW`",
                self.reports.absence(node)
            ))),
            None => Err(Delay::Blocked(format!(
                "{}; start it, or run `ring remove {node}`",
                self.reports.absence(node)
            ))),
            Some(report) if report.spare_bytes == 0 => Err(Delay::Blocked(full_disk(node))),
            Some(_) => Ok(()),
        }
    }
}

fn is_permutation(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}
