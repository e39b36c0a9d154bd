//! Ring changes: turns an operator's request into the next map, or refuses it.
//!
//! A change sets each range's goal. The [driver](super::driver) then moves the ranges. A request
//! may arrive while another change runs, and the plan is then made anew.

use super::{
    NodeId, Ring,
    map::{NODES_MAX, NodeAddresses, NodeState, RingMap, RingNode, RunningChange, SLOT_BITS_MAX},
    planner,
    progress::RingProgress,
    report::RingReports,
};
use crate::time::WallMillis;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

pub const WEIGHT_MAX: u32 = 10_000;
/// The limits of the copy rate, in bytes per second.
pub const RATES: RangeInclusive<u64> = 64 << 10..=1 << 40;
const NAME_BYTES_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingChange {
    /// Makes a new node known. It gets no ranges until it is added.
    Join(RingNode),
    /// Records a node's new addresses.
    Readdress(NodeId, NodeAddresses),
    /// Gives ranges to joined nodes. `is_forced` accepts nodes that lack entity types.
    Add {
        nodes: Vec<NodeId>,
        is_forced: bool,
    },
    /// `is_immediate` removes the emptied nodes even if they have clients.
    Remove {
        nodes: Vec<NodeId>,
        is_immediate: bool,
    },
    Replace {
        old: NodeId,
        new: NodeId,
        is_forced: bool,
    },
    Rebalance,
    Weight(NodeId, u32),
    Zone(NodeId, String),
    Replicas(usize),
    /// Sets the bytes per second that each node may copy.
    Rate(u64),
    Pause,
    Resume,
    /// Ends the running change. Ranges that have moved stay where they are.
    Abort,
}

/// Returns the map after `change`, or `None` if the change has no effect.
///
/// # Errors
/// The reason for a refusal, as a sentence for the operator.
pub fn apply(
    ring: &Ring,
    change: &RingChange,
    reports: &RingReports,
    now: WallMillis,
) -> Result<Option<RingMap>, String> {
    apply_with_slots(ring, change, reports, now, SLOT_BITS_MAX)
}

/// Like [`apply`], but splits the ring into at most 2^`slot_bits` slots. A simulation with few keys
/// thus needs few moves.
///
/// # Errors
/// The reason for a refusal.
pub fn apply_with_slots(
    ring: &Ring,
    change: &RingChange,
    reports: &RingReports,
    now: WallMillis,
    slot_bits: u32,
) -> Result<Option<RingMap>, String> {
    let mut draft = MapDraft { map: ring.map().successor(), reports, now, slot_bits };
    draft.apply(change)?;
    let MapDraft { mut map, .. } = draft;
    // A first change that would only split ranges leaves the ring as the configuration has it.
    let is_only_split = *change == RingChange::Rebalance && map.is_at_rest();
    if map == ring.map().successor() || (is_only_split && ring.map().is_at_rest()) {
        return Ok(None);
    }
    if ring.epoch() == 0 {
        // This fences the nodes that have no map yet.
        map.ranges.iter_mut().for_each(|range| range.since = 1);
    }
    let before = RingProgress::of(ring.map(), ring, reports, now);
    for node in RingProgress::of(&map, ring, reports, now).nodes {
        let grows =
            before.nodes.iter().all(|it| it.id != node.id || it.copies_left < node.copies_left);
        let spare = reports.answers.get(&node.id).map_or(u64::MAX, |report| report.spare_bytes);
        if grows && node.copies_left > 0 && node.bytes_left >= spare {
            return Err(format!(
                "node {} would receive about {} MiB, but its disk has space for {} MiB; free space \
                 there, add another node, or lower its weight",
                node.id,
                node.bytes_left.div_ceil(1 << 20),
                spare >> 20
            ));
        }
    }
    Ok(Some(map))
}

struct MapDraft<'a> {
    map: RingMap,
    reports: &'a RingReports,
    now: WallMillis,
    slot_bits: u32,
}

impl MapDraft<'_> {
    fn apply(&mut self, change: &RingChange) -> Result<(), String> {
        let title = match change {
            RingChange::Join(node) => return self.join(node),
            RingChange::Readdress(id, addresses) => {
                self.require_free(*id, addresses)?;
                self.node(*id)?.addresses = addresses.clone();
                return Ok(());
            }
            RingChange::Add { nodes, is_forced } => {
                nodes.iter().try_for_each(|id| self.add(*id, *is_forced))?;
                format!("adding {}", listed(nodes))
            }
            RingChange::Remove { nodes, is_immediate } => {
                let mut has_ranges = false;
                for id in nodes {
                    if self.map.removed.contains(id) {
                        return Err(format!("node {id} was already removed"));
                    } else if self.map.node(*id).is_none() {
                        return Err(format!("node {id} is not in the ring; see `ring status`"));
                    }
                    has_ranges |= self.map.ranges.iter().any(|it| it.destination().contains(id));
                    self.node(*id)?.state = NodeState::Leaving { is_immediate: *is_immediate };
                }
                self.require_nodes()?;
                if !has_ranges {
                    return Ok(());
                }
                format!("removing {}", listed(nodes))
            }
            RingChange::Replace { old, new, is_forced } => {
                return self.replace(*old, *new, *is_forced);
            }
            RingChange::Rebalance => "rebalancing".to_owned(),
            RingChange::Weight(id, weight) => {
                self.node(*id)?.weight = checked_weight(*weight)?;
                format!("giving {id} the weight {weight}")
            }
            RingChange::Zone(id, zone) => {
                self.node(*id)?.zone = checked_zone(zone)?.to_owned();
                format!("putting {id} into the zone {zone}")
            }
            RingChange::Replicas(_) if self.map.has_chains => {
                return Err(
                    "chains keep their number of replicas; to change it, restore a backup \
                            into a new cluster"
                        .to_owned(),
                );
            }
            RingChange::Replicas(replicas @ (1 | 3 | 5)) => {
                self.map.replicas = *replicas;
                format!("setting the replicas to {replicas}")
            }
            RingChange::Replicas(other) => {
                return Err(format!("{other} replicas are not possible: choose 1, 3 or 5"));
            }
            RingChange::Rate(rate) if RATES.contains(rate) => {
                if std::mem::replace(&mut self.map.rate, *rate) != *rate {
                    self.restart_clock();
                }
                return Ok(());
            }
            RingChange::Rate(_) => return Err("the rate must be from 64KiB to 1TiB".to_owned()),
            RingChange::Pause | RingChange::Resume | RingChange::Abort if self.map.is_at_rest() => {
                return Err("no change is running".to_owned());
            }
            RingChange::Pause | RingChange::Resume => {
                let is_paused = *change == RingChange::Pause;
                if std::mem::replace(&mut self.map.is_paused, is_paused) != is_paused {
                    self.restart_clock();
                }
                return Ok(());
            }
            RingChange::Abort => return self.abort(),
        };
        self.require_nodes()?;
        let start = self.prepare();
        self.set_goals(title, planner::plan(&self.map, start));
        Ok(())
    }

    fn node(&mut self, id: NodeId) -> Result<&mut RingNode, String> {
        let is_removed = self.map.removed.contains(&id);
        self.map.nodes.iter_mut().find(|node| node.id == id).ok_or_else(|| match is_removed {
            true => was_removed(id),
            false => {
                format!("node {id} is not in the ring; a new node must first start with --join")
            }
        })
    }

    fn join(&mut self, node: &RingNode) -> Result<(), String> {
        let id = node.id;
        if self.map.removed.contains(&id) {
            return Err(was_removed(id));
        }
        match self.map.node(id) {
            Some(known) if known.addresses.peer == node.addresses.peer => return Ok(()),
            Some(known) => {
                let at = &known.addresses.peer;
                return Err(format!("the id {id} belongs to the node at {at}; choose another id"));
            }
            None if id.0 == 0 || id.0 == u32::MAX => return Err(format!("{id} is not a node id")),
            None => self.require_free(id, &node.addresses)?,
        }
        checked_weight(node.weight)?;
        if !node.zone.is_empty() {
            checked_zone(&node.zone)?;
        }
        // Counting from the number of all nodes so far delays the reuse of an index.
        let first = self.map.nodes.len() + self.map.removed.len();
        let indexes =
            (first..first + NODES_MAX).filter_map(|it| u16::try_from(it % NODES_MAX).ok());
        let mut free = indexes.filter(|index| self.map.nodes.iter().all(|it| it.index != *index));
        let index = free.next().ok_or(format!("a ring has at most {NODES_MAX} nodes"))?;
        self.map.nodes.push(RingNode { index, state: NodeState::Joined, ..node.clone() });
        self.map.nodes.sort_by_cached_key(|node| node.id.position());
        Ok(())
    }

    fn require_free(&self, id: NodeId, addresses: &NodeAddresses) -> Result<(), String> {
        let NodeAddresses { peer, client, http, cluster } = addresses;
        if peer.is_empty()
            || [peer, client, http, cluster].iter().any(|it| it.len() > NAME_BYTES_MAX)
        {
            return Err(format!("an address of node {id} is missing or too long"));
        }
        match self.map.nodes.iter().find(|node| node.id != id && node.addresses.peer == *peer) {
            None => Ok(()),
            Some(other) => Err(format!(
                "{peer} is the peer address of node {}; choose another port, or remove that node \
                 first",
                other.id
            )),
        }
    }

    fn add(&mut self, id: NodeId, is_forced: bool) -> Result<(), String> {
        if self.node(id)?.state == NodeState::Member {
            return Err(format!("node {id} is already a member of the ring"));
        }
        let Some(report) = self.reports.answers.get(&id).filter(|report| report.votes) else {
            return Err(format!("{}, so it cannot be added", self.reports.absence(id)));
        };
        let members = self.map.nodes.iter().filter(|node| node.state != NodeState::Joined);
        let members: Vec<_> = members.filter_map(|it| self.reports.answers.get(&it.id)).collect();
        if members.is_empty() && !is_forced {
            return Err(format!(
                "the entity types of node {id} cannot be checked, because no member has answered; \
                 try again"
            ));
        }
        let is_missing = |name: &&String| {
            !report.entity_types.contains(name)
                && members.iter().all(|member| member.entity_types.contains(name))
        };
        let missing = members.iter().flat_map(|member| &member.entity_types).find(is_missing);
        if let Some(name) = missing.filter(|_| !is_forced) {
            return Err(format!(
                "node {id} lacks the entity type {name}, which all members have; start it with the \
                 same program, or use --force"
            ));
        }
        self.node(id)?.state = NodeState::Member;
        Ok(())
    }

    /// Gives the new node the ranges of the old one, unless its zone or weight differs.
    fn replace(&mut self, old: NodeId, new: NodeId, is_forced: bool) -> Result<(), String> {
        let leaver = self.node(old)?.clone();
        if old == new || leaver.state != NodeState::Member {
            let why = if old == new { "the same node" } else { leaver.state.name() };
            return Err(format!(
                "node {old} is not a member that {new} could replace: it is {why}"
            ));
        }
        if self.node(new)?.state == NodeState::Member {
            return Err(format!(
                "node {new} is already a member of the ring; to remove node {old}, run `ring remove \
                 {old}`"
            ));
        }
        self.add(new, is_forced)?;
        self.node(old)?.state = NodeState::Leaving { is_immediate: false };
        let newcomer = self.node(new)?;
        if newcomer.zone.is_empty() {
            newcomer.zone.clone_from(&leaver.zone);
        }
        let has_same_weight = newcomer.weight == leaver.weight;
        self.require_nodes()?;
        let mut lists = self.prepare();
        for (list, range) in lists.iter_mut().zip(&self.map.ranges) {
            *list = range.destination().to_vec();
            if !list.contains(&new) {
                list.iter_mut().filter(|node| **node == old).for_each(|node| *node = new);
            }
        }
        let zones = planner::Zones::of(&self.map);
        let is_final = |list: &Vec<_>| list.len() == self.map.replicas && zones.allows(list);
        if !(has_same_weight && lists.iter().all(is_final)) {
            lists = planner::plan(&self.map, lists);
        }
        self.set_goals(format!("replacing {old} by {new}"), lists);
        Ok(())
    }

    fn abort(&mut self) -> Result<(), String> {
        let RingMap { epoch, nodes, ranges, replicas, change, is_paused, has_chains, .. } =
            &mut self.map;
        let lengths = || ranges.iter().map(|range| range.replicas.len());
        if lengths().min() != lengths().max() {
            return Err(
                "the ranges have different numbers of replicas now; set the former number \
                        with `ring replicas`"
                    .to_owned(),
            );
        }
        *replicas = lengths().max().unwrap_or(*replicas);
        let receivers: Vec<_> = ranges.iter().flat_map(|range| range.missing()).collect();
        for range in ranges.iter_mut() {
            range.goal = None;
            range.cancel_move(*epoch, *has_chains);
        }
        for node in nodes {
            let has_ranges = ranges.iter().any(|range| range.replicas.contains(&node.id));
            if node.is_leaving() || (node.takes_ranges() && receivers.contains(&node.id)) {
                node.state = if has_ranges { NodeState::Member } else { NodeState::Joined };
            }
        }
        (*change, *is_paused) = (None, false);
        Ok(())
    }

    fn require_nodes(&self) -> Result<(), String> {
        let (nodes, replicas) = (self.takers(), self.map.replicas);
        if nodes >= replicas {
            return Ok(());
        }
        let alternative = if self.map.has_chains { "" } else { ", or lower `ring replicas`" };
        Err(format!(
            "each key needs as many nodes as it has replicas ({replicas}), but only {nodes} would \
             store keys; first add a node with `ring add`{alternative}"
        ))
    }

    fn takers(&self) -> usize {
        self.map.nodes.iter().filter(|node| node.takes_ranges()).count()
    }

    /// Splits the ranges, and cancels the moves to nodes that take no ranges. Returns the list that
    /// each range has after its move.
    fn prepare(&mut self) -> Vec<Vec<NodeId>> {
        if !self.map.has_chains {
            self.map.split(planner::slot_bits(self.takers()).min(self.slot_bits));
        }
        let RingMap { epoch, nodes, ranges, has_chains, .. } = &mut self.map;
        let takes_ranges = |id| nodes.iter().any(|node| node.id == id && node.takes_ranges());
        let list = |range: &mut super::map::Range| {
            let is_shorter = range.target().len() < range.replicas.len();
            let mut needed =
                range.target().iter().filter(|it| is_shorter || !range.replicas.contains(it));
            if !needed.all(|node| takes_ranges(*node)) {
                range.cancel_move(*epoch, *has_chains);
            }
            range.outcome().to_vec()
        };
        ranges.iter_mut().map(list).collect()
    }

    fn set_goals(&mut self, title: String, lists: Vec<Vec<NodeId>>) {
        for (range, list) in self.map.ranges.iter_mut().zip(lists) {
            range.goal = (range.moving.is_some() || list != range.replicas).then_some(list);
        }
        self.map.change = None;
        if !self.map.is_at_rest() {
            let copies = self.map.copies_left();
            self.map.change = Some(RunningChange { title, copies, resumed: (self.now, copies) });
        }
    }

    /// Discards the measured speed of the running change.
    fn restart_clock(&mut self) {
        let resumed = (self.now, self.map.copies_left());
        self.map.change.iter_mut().for_each(|change| change.resumed = resumed);
    }
}

fn was_removed(id: NodeId) -> String {
    format!(
        "node {id} was removed, and an id is never reused; join with a new id and an empty directory"
    )
}

fn listed(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// # Errors
/// The weight is too large.
pub fn checked_weight(weight: u32) -> Result<u32, String> {
    let why = || format!("the weight {weight} is too large: choose 0 to {WEIGHT_MAX}");
    if weight <= WEIGHT_MAX { Ok(weight) } else { Err(why()) }
}

/// # Errors
/// The text is not the name of a zone.
pub fn checked_zone(zone: &str) -> Result<&str, String> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
    if (1..=64).contains(&zone.len()) && zone.chars().all(is_allowed) {
        return Ok(zone);
    }
    Err("a zone's name has 1 to 64 letters, digits, dots, hyphens or underscores".to_owned())
}
