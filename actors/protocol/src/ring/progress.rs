//! Progress of a ring change: its size, the time that it takes, and what it waits for.

use super::{
    NodeId, Ring,
    driver::{self, MOVES_MAX, MOVES_PER_NODE, Wait},
    map::{self, MovePhase, Range, RingMap},
    planner::Zones,
    report::RingReports,
};
use crate::time::WallMillis;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The assumed speed of a move, until it has been measured.
const ROWS_PER_SECOND: f64 = 20_000.0;
/// In bytes per second.
const PAGE_RATE: u64 = 32 << 20;
const SECONDS_PER_MOVE: f64 = 0.25;
/// The speed of a change is measured once it has made this fraction of its copies.
const MEASURED_FROM: f64 = 0.1;

/// The state of the ring, and the work that is left.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingProgress {
    pub epoch: u64,
    /// The title of the running change.
    pub change: Option<String>,
    pub is_paused: bool,
    pub replicas: usize,
    pub ranges: usize,
    /// The nodes that decide the next map.
    pub keepers: Vec<NodeId>,
    /// The copies of ranges that the change creates, and those that it has yet to create.
    pub copies: u64,
    pub copies_left: u64,
    /// The ranges in each phase of a move.
    pub copying: usize,
    pub joint: usize,
    /// Estimates, from the average size of a row and the sizes of large collections.
    pub bytes_left: u64,
    /// `None` while the change is blocked.
    pub seconds_left: Option<u64>,
    /// The limit on the bytes per second that a node copies.
    pub rate: u64,
    pub nodes: Vec<NodeProgress>,
    pub waits: Vec<Wait>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeProgress {
    pub id: NodeId,
    /// `joined`, `member` or `leaving`.
    pub state: String,
    pub zone: String,
    pub weight: u32,
    /// The epoch of the node's map. `None` if the node does not answer.
    pub epoch: Option<u64>,
    /// The fractions of the ring that the node stores and coordinates now, and after the change.
    pub stores: (f64, f64),
    pub coordinates: (f64, f64),
    /// The copies that the node has yet to receive, and their estimated size.
    pub copies_left: u64,
    pub bytes_left: u64,
    /// Rows of ranges that the node has left, which it has yet to delete.
    pub rows_to_delete: u64,
}

/// The data that one node has yet to receive.
#[derive(Clone, Copy, Default)]
struct InboundCopies {
    copies: u64,
    rows: f64,
    paged_bytes: u64,
}

impl RingProgress {
    /// Describes `map`, which is the map of `reported` or is planned to follow it.
    #[must_use]
    pub fn of(map: &RingMap, reported: &Ring, reports: &RingReports, now: WallMillis) -> Self {
        let mut inbound: BTreeMap<NodeId, InboundCopies> = BTreeMap::new();
        let paged = reports.paged_bytes(map);
        for (at, range) in map.ranges.iter().enumerate() {
            // The range may be a part of the one that the nodes have reported.
            let whole = reported.range_at(range.upto);
            let part = map.width(at) / reported.width(whole).max(f64::MIN_POSITIVE);
            for node in range.missing() {
                let InboundCopies { copies, rows, paged_bytes } = inbound.entry(node).or_default();
                *copies += 1;
                *paged_bytes += paged.get(&range.id).unwrap_or(&0);
                *rows += reports.rows(reported.range(whole)) as f64 * part;
            }
        }
        let row_bytes = reports.row_bytes();
        let describe = |node: &map::RingNode| {
            let (id, report) = (node.id, reports.answers.get(&node.id));
            let shares = |has: fn(&[NodeId], NodeId) -> bool| {
                (map.share(|it| has(&it.replicas, id)), map.share(|it| has(it.destination(), id)))
            };
            let InboundCopies { copies: copies_left, rows, paged_bytes } =
                inbound.get(&id).copied().unwrap_or_default();
            let stored = report.iter().flat_map(|report| &report.rows);
            let left_over = stored.filter(|(range, _)| !reported.range(**range).is_holder(id));
            NodeProgress {
                id,
                state: node.state.name().to_owned(),
                zone: node.zone_or_host().to_owned(),
                weight: node.weight,
                epoch: report.map(|report| report.epoch),
                stores: shares(|list, id| list.contains(&id)),
                coordinates: shares(|list, id| list.first() == Some(&id)),
                copies_left,
                bytes_left: (rows * row_bytes) as u64 + paged_bytes,
                rows_to_delete: left_over.map(|(_, rows)| rows).sum(),
            }
        };
        let nodes: Vec<_> = map.nodes.iter().map(describe).collect();
        let is_planned = map.epoch != reported.epoch();
        let mut waits = Vec::new();
        if !is_planned {
            waits.extend(driver::wait_for_keepers(reported, reports));
            waits.extend(driver::decide(map, reports).waits);
        }
        // The speed so far says nothing about a range with a large collection.
        let page_rate = if map.has_chains { PAGE_RATE } else { PAGE_RATE.min(map.rate) } as f64;
        let most_paged = inbound.values().map(|it| it.paged_bytes).max().unwrap_or(0);
        let measured = measured_seconds(map, now).map(|it| it.max(most_paged as f64 / page_rate));
        let seconds = measured.unwrap_or_else(|| {
            let rated_bytes = row_bytes.max(map::RATED_ROW_BYTES_MIN as f64);
            let rated_seconds = if map.has_chains { 0.0 } else { rated_bytes / map.rate as f64 };
            let row_seconds = rated_seconds.max(1.0 / ROWS_PER_SECOND);
            let seconds = |InboundCopies { copies, rows, paged_bytes }: &InboundCopies| {
                rows * row_seconds
                    + *paged_bytes as f64 / page_rate
                    + *copies as f64 * SECONDS_PER_MOVE / MOVES_PER_NODE as f64
            };
            let all_moves = map.copies_left() as f64 * SECONDS_PER_MOVE / MOVES_MAX as f64;
            inbound.values().map(seconds).fold(all_moves, f64::max)
        });
        let in_phase = |phase| map.ranges.iter().filter(|it| it.phase() == Some(phase)).count();
        let copies_left = map.copies_left();
        RingProgress {
            epoch: map.epoch,
            change: map.change.as_ref().map(|change| change.title.clone()),
            is_paused: map.is_paused,
            replicas: map.replicas,
            ranges: map.ranges.len(),
            keepers: reported.locate(&map::key()).voters().collect(),
            copies: map.change.as_ref().map_or(0, |change| change.copies).max(copies_left),
            copies_left,
            copying: in_phase(MovePhase::Copying),
            joint: in_phase(MovePhase::Joint),
            bytes_left: nodes.iter().map(|node| node.bytes_left).sum(),
            seconds_left: (!waits.iter().any(|it| it.is_blocked)).then_some(seconds.ceil() as u64),
            rate: map.rate,
            nodes,
            waits,
            warnings: warnings(map),
        }
    }
}

/// Extrapolates the speed since the change began or was resumed.
fn measured_seconds(map: &RingMap, now: WallMillis) -> Option<f64> {
    let (resumed_at, left_then) = map.change.as_ref()?.resumed;
    let left = map.copies_left();
    let made = left_then.checked_sub(left).filter(|made| *made > 0)? as f64;
    let seconds = now.checked_sub(resumed_at)? as f64 / 1_000.0;
    (made >= left_then as f64 * MEASURED_FROM).then(|| seconds / made * left as f64)
}

/// Describes how the placement falls short of what the zones and weights suggest.
#[must_use]
pub fn warnings(map: &RingMap) -> Vec<String> {
    let zones = Zones::of(map);
    let is_idle = |id: &NodeId| map.ranges.iter().all(|range| !range.destination().contains(id));
    let mut takers = map.nodes.iter().filter(|node| node.takes_ranges()).map(|node| node.id);
    if let Some(idle) = takers.find(is_idle).filter(|_| map.has_chains) {
        let ranges = map.ranges.len();
        return vec![format!(
            "node {idle} gets no range, because chains keep their {ranges} ranges"
        )];
    }
    if map.replicas > 1 && 2 * zones.copies_max > map.replicas {
        return vec![format!(
            "with {} zones, one zone holds a majority of each range's replicas, so its failure \
             stops those keys; use at least three zones",
            zones.count
        )];
    }
    if let Some(node) = map.nodes.iter().find(|node| node.weight == 0 && !is_idle(&node.id)) {
        let id = node.id;
        return vec![format!(
            "node {id} has weight 0, but still stores ranges; drain it with `ring rebalance`, \
             or keep it with `ring weight {id} 100`"
        )];
    }
    let is_misplaced = |range: &&Range| !zones.allows(range.destination());
    match map.ranges.iter().filter(is_misplaced).count() {
        0 => Vec::new(),
        count => vec![format!(
            "ranges with too many replicas in one zone: {count}; run `ring rebalance`"
        )],
    }
}
