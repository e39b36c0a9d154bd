//! Ring map: the nodes of a cluster, and the replicas of each range.
//!
//! Maps are numbered by *epoch*. Epoch 0 follows from the configuration. Every later map is the
//! value of a [register](key), so it is decided once, by a quorum of that key's replicas under the
//! map before it. These replicas are the *keepers*.
//!
//! Data directories and messages contain the serialized form of these types, so their fields and
//! variants must keep their order.

use super::{NodeId, Position, RangeId, quorum::Quorum};
use crate::time::WallMillis;
use serde::{Deserialize, Serialize};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::value::{Key, database::reserved_key, placement::Placement};
use std::collections::BTreeSet;

/// The most nodes in a ring.
pub const NODES_MAX: usize = 1_000;
/// The ring has at most 2 to the power of this many slots.
pub const SLOT_BITS_MAX: u32 = 12;
/// A smaller row counts as this many bytes toward the rate of a move, because it costs processor time
/// rather than bandwidth.
pub const RATED_ROW_BYTES_MIN: usize = 2_048;
/// The weight of a node for which none is given.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The bytes per second that a node copies, unless the operator sets another rate.
pub const RATE_DEFAULT: u64 = 32 << 20;

/// The reserved key whose register holds the newest map.
#[must_use]
pub fn key() -> Key {
    reserved_key("ring")
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingMap {
    pub epoch: u64,
    /// The cluster id of epoch 0, which identifies the ring from then on.
    pub birth: u64,
    pub placement: Placement,
    /// Whether the ranges are replicated by chains. Such ranges are never split or reordered.
    pub has_chains: bool,
    /// The newest data format that every node reads.
    pub data_format: u32,
    /// The number of replicas that each range has, or is moving to.
    pub replicas: usize,
    /// In the order of their positions.
    pub nodes: Vec<RingNode>,
    /// The ids of former nodes, which are never reused.
    pub removed: Vec<NodeId>,
    /// In ring order. The first range also covers the positions after the last.
    pub ranges: Vec<Range>,
    /// The bytes of records per second that each node may copy. Pages are not limited.
    pub rate: u64,
    /// While this is set, no range starts to move or becomes joint.
    pub is_paused: bool,
    pub change: Option<RunningChange>,
    /// Only a [`Ring`](super::Ring) encodes them.
    #[serde(skip)]
    pub groups: KeyGroups,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingNode {
    pub id: NodeId,
    /// A number below [`NODES_MAX`] that no other node has, and that never changes.
    pub index: u16,
    /// The id of the store with which the node joined, or which it had at the first change. 0 if it
    /// is unknown.
    pub store: u64,
    pub addresses: NodeAddresses,
    /// The failure domain. If it is empty, the host of the peer address is the zone.
    pub zone: String,
    /// The node's share of the ring, relative to the other nodes' weights.
    pub weight: u32,
    pub state: NodeState,
}

/// A node's addresses, as `host:port`. An unknown address is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeAddresses {
    pub peer: String,
    pub client: String,
    pub http: String,
    pub cluster: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// The node routes requests, but has not been added, and so gets no ranges.
    Joined,
    Member,
    /// The node hands over its ranges. It is then removed once it has no clients, or immediately.
    Leaving {
        is_immediate: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Range {
    pub id: RangeId,
    /// The last position.
    pub upto: Position,
    /// The preference list. Only these nodes coordinate.
    pub replicas: Vec<NodeId>,
    pub moving: Option<Move>,
    /// The preference list that the running change has planned, until the range has it.
    pub goal: Option<Vec<NodeId>>,
    /// The epoch in which the range's bounds or quorums last changed.
    pub since: u64,
    /// Ballots up to this round are void. They may have been used before the last move.
    pub floor: u64,
}

/// A range's move to another list of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Move {
    pub phase: MovePhase,
    pub to: Vec<NodeId>,
    /// The epoch in which the move began.
    pub began: u64,
    /// Chains: the joint phase is being taken back. The chain may have newcomers as members, and
    /// must first return to the old replicas.
    pub is_reverting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MovePhase {
    /// The new replicas copy chosen records, and do not vote.
    Copying,
    /// Every decision needs a quorum of the old replicas and one of the new replicas.
    Joint,
}

/// The change that the ranges' goals belong to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RunningChange {
    /// A description, such as `adding 5564`.
    pub title: String,
    /// The copies of ranges that the change creates.
    pub copies: u64,
    /// When the change began or was resumed, and the copies that were left then.
    pub resumed: (WallMillis, u64),
}

impl RingNode {
    /// A member with the default weight, whose addresses are unknown.
    #[must_use]
    pub fn new(id: NodeId) -> RingNode {
        let (addresses, zone) = Default::default();
        let (weight, state) = (WEIGHT_DEFAULT, NodeState::Member);
        RingNode { id, index: 0, store: 0, addresses, zone, weight, state }
    }

    /// Whether the planner may give ranges to the node.
    #[must_use]
    pub fn takes_ranges(&self) -> bool {
        self.state == NodeState::Member && self.weight > 0
    }

    #[must_use]
    pub fn is_leaving(&self) -> bool {
        matches!(self.state, NodeState::Leaving { .. })
    }

    /// The node's named zone, or else its host.
    #[must_use]
    pub fn zone_or_host(&self) -> &str {
        let host = || self.addresses.peer.rsplit_once(':').map_or("", |(host, _)| host);
        if self.zone.is_empty() { host() } else { &self.zone }
    }
}

impl NodeState {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Joined => "joined",
            NodeState::Member => "member",
            NodeState::Leaving { .. } => "leaving",
        }
    }
}

impl Range {
    #[must_use]
    pub const fn new(id: RangeId, upto: Position, replicas: Vec<NodeId>) -> Range {
        Range { id, upto, replicas, moving: None, goal: None, since: 0, floor: 0 }
    }

    #[must_use]
    pub fn phase(&self) -> Option<MovePhase> {
        self.moving.as_ref().map(|moving| moving.phase)
    }

    /// The list that the range is moving to, or an empty one.
    #[must_use]
    pub fn target(&self) -> &[NodeId] {
        self.moving.as_ref().map_or(&[], |moving| &moving.to)
    }

    /// The second list of a joint quorum. It is empty outside the joint phase.
    #[must_use]
    #[inline]
    pub fn joint(&self) -> &[NodeId] {
        if self.phase() == Some(MovePhase::Joint) { self.target() } else { &[] }
    }

    /// The nodes that the running move adds.
    pub fn newcomers(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.target().iter().copied().filter(|node| !self.replicas.contains(node))
    }

    /// The nodes whose votes count: the replicas, and in the joint phase the newcomers.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.majority().members()
    }

    #[must_use]
    #[inline]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.joint().contains(&node)
    }

    /// The nodes that store rows of the range: the replicas and the newcomers.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.replicas.iter().copied().chain(self.newcomers())
    }

    #[must_use]
    pub fn is_holder(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.target().contains(&node)
    }

    /// A majority of the replicas, and in the joint phase also of the new list. Every read quorum
    /// and every write quorum contains one.
    #[must_use]
    pub fn majority(&self) -> Quorum<'_> {
        Quorum::majority(&self.replicas).joint(self.joint())
    }

    /// The stamp of the listings from which records are copied. A replica that answers it knows of
    /// the move, and so collects no tombstone.
    #[must_use]
    pub fn copy_epoch(&self) -> u64 {
        self.since.max(self.moving.as_ref().map_or(0, |moving| moving.began))
    }

    #[must_use]
    pub fn is_reverting(&self) -> bool {
        self.moving.as_ref().is_some_and(|moving| moving.is_reverting)
    }

    /// The preference list after the running move.
    #[must_use]
    pub fn outcome(&self) -> &[NodeId] {
        if self.moving.is_none() || self.is_reverting() { &self.replicas } else { self.target() }
    }

    /// The preference list after the running change.
    #[must_use]
    pub fn destination(&self) -> &[NodeId] {
        self.goal.as_deref().unwrap_or_else(|| self.outcome())
    }

    /// The nodes that the running change has yet to make replicas.
    pub fn missing(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.destination().iter().copied().filter(|node| !self.replicas.contains(node))
    }

    /// Takes the move back in the map of `epoch`. With quorums it ends at once: the old quorums were
    /// part of every joint quorum, so they have every chosen record.
    pub(super) fn cancel_move(&mut self, epoch: u64, has_chains: bool) {
        let Some(moving) = self.moving.take_if(|moving| !moving.is_reverting) else { return };
        self.since = epoch;
        if has_chains && moving.phase == MovePhase::Joint {
            self.moving = Some(Move { is_reverting: true, ..moving });
        }
    }
}

impl RingMap {
    /// Whether the map belongs to a different cluster than `founder`, which has no map yet: it names
    /// a store for that node, and none of `cluster_stores` for any node. The founder's own store may
    /// differ, because a disk can be replaced between the first map's proposal and its decision.
    #[must_use]
    pub fn is_foreign_to(&self, founder: NodeId, cluster_stores: &[u64]) -> bool {
        let named = || self.nodes.iter().filter(|node| node.store != 0);
        named().any(|node| node.id == founder)
            && !named().any(|node| cluster_stores.contains(&node.store))
    }

    /// Whether the maps are of two foundings: they name different stores for all common nodes.
    #[must_use]
    pub fn contradicts(&self, other: &RingMap) -> bool {
        let stores = |node: &RingNode| {
            let same = other.nodes.iter().find(|it| it.id == node.id)?;
            (node.store != 0 && same.store != 0).then_some((node.store, same.store))
        };
        let mut common = self.nodes.iter().filter_map(stores).peekable();
        common.peek().is_some() && common.all(|(own, theirs)| own != theirs)
    }

    pub(super) fn first(ids: impl IntoIterator<Item = NodeId>, replicas: usize) -> RingMap {
        let mut ids: Vec<_> = ids.into_iter().map(|id| (id.position(), id)).collect();
        ids.sort();
        ids.dedup();
        let replicas = replicas.min(ids.len());
        let (mut nodes, mut ranges) = (Vec::new(), Vec::new());
        for (index, (position, id)) in (0..).zip(&ids) {
            let successors = ids.iter().cycle().skip(usize::from(index)).take(replicas);
            let list = successors.map(|(_, id)| *id).collect();
            ranges.push(Range::new(RangeId(index), *position, list));
            nodes.push(RingNode { index, ..RingNode::new(*id) });
        }
        RingMap {
            epoch: 0,
            birth: 0,
            placement: Placement::Sha1,
            has_chains: false,
            data_format: 0,
            replicas,
            nodes,
            removed: Vec::new(),
            ranges,
            rate: RATE_DEFAULT,
            is_paused: false,
            change: None,
            groups: KeyGroups::default(),
        }
    }

    /// A copy with the next epoch.
    #[must_use]
    pub fn successor(&self) -> RingMap {
        RingMap { epoch: self.epoch.saturating_add(1), ..self.clone() }
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&RingNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Whether no range has to move, and no node has to leave.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.change.is_none()
            && !self.nodes.iter().any(RingNode::is_leaving)
            && self.ranges.iter().all(|range| range.moving.is_none() && range.goal.is_none())
    }

    /// The copies of ranges that the running change has yet to create.
    #[must_use]
    pub fn copies_left(&self) -> u64 {
        self.ranges.iter().map(|range| range.missing().count() as u64).sum()
    }

    pub(super) fn is_split(&self) -> bool {
        self.ranges.last().is_some_and(|last| last.upto == Position::MAX)
    }

    /// The prefixes at which the range before the index `at`, and the range at it, end.
    pub(super) fn edges(&self, at: usize) -> (u64, u64) {
        let before = at.checked_sub(1).unwrap_or(self.ranges.len().saturating_sub(1));
        let end = |at: usize| self.ranges.get(at).map_or(0, |range| range.upto.prefix());
        (end(before), end(at))
    }

    /// The fraction of the ring that the range at the index `at` covers.
    pub(super) fn width(&self, at: usize) -> f64 {
        let (low, high) = self.edges(at);
        if self.ranges.len() == 1 { 1.0 } else { high.wrapping_sub(low) as f64 / 2f64.powi(64) }
    }

    /// The fraction of the ring that the selected ranges cover.
    pub fn share(&self, select: impl Fn(&Range) -> bool) -> f64 {
        let selected = self.ranges.iter().enumerate().filter(|(_, range)| select(range));
        selected.fold(0.0, |sum, (at, _)| sum + self.width(at))
    }

    /// Cuts the ranges at the borders of 2^`bits` equal slots. No data moves.
    ///
    /// The parts of a range get a new `since`, because a listing under the old map would expect the
    /// rows of all of them.
    pub fn split(&mut self, bits: u32) {
        let shift = u64::BITS - bits.clamp(1, SLOT_BITS_MAX);
        if !self.is_split() {
            // The first split changes the digest buckets of every range.
            self.ranges.iter_mut().for_each(|range| range.since = self.epoch);
        }
        for slot in 0..=u64::MAX >> shift {
            let upto = Position::last_with(slot << shift | ((1 << shift) - 1));
            let at = self.ranges.partition_point(|range| range.upto < upto);
            let id = RangeId(u16::try_from(self.ranges.len()).unwrap_or(u16::MAX));
            let parent = if at < self.ranges.len() { at } else { 0 };
            if let Some(parent) = self.ranges.get_mut(parent).filter(|range| range.upto != upto) {
                parent.since = self.epoch;
                let part = Range { id, upto, ..parent.clone() };
                self.ranges.insert(at, part);
            }
        }
    }

    pub(super) fn validate(&self) -> Result<(), &'static str> {
        let require = |holds: bool, what| if holds { Ok(()) } else { Err(what) };
        let ids: BTreeSet<_> = self.nodes.iter().map(|node| node.id).collect();
        require(ids.len() == self.nodes.len(), "a node is listed twice")?;
        require(self.replicas > 0 && self.rate > 0, "the replicas or the rate are 0")?;
        let range_ids: BTreeSet<_> = self.ranges.iter().map(|it| usize::from(it.id.0)).collect();
        let is_dense = !range_ids.is_empty() && range_ids.into_iter().eq(0..self.ranges.len());
        require(is_dense, "the range ids are not consecutive")?;
        let is_sorted = self.ranges.is_sorted_by(|one, next| one.upto < next.upto);
        require(is_sorted, "the ranges are not in ring order")?;
        let is_valid = |list: &Vec<NodeId>| {
            let distinct = BTreeSet::from_iter(list.iter().copied());
            !list.is_empty() && distinct.len() == list.len() && distinct.is_subset(&ids)
        };
        for range in &self.ranges {
            let target = range.moving.as_ref().map(|moving| &moving.to);
            let mut lists = [&range.replicas].into_iter().chain(target).chain(&range.goal);
            require(lists.all(is_valid), "a list of replicas is empty, or names a wrong node")?;
            require(range.copy_epoch() <= self.epoch, "a range is newer than the map")?;
        }
        Ok(())
    }
}
