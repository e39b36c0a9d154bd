//! Negative controls for ring changes. They alter the stamps, maps and reports that a node sees.

use super::{Rule, is_broken};
use crate::settings::Durability;
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    map::{MovePhase, Range},
    report::RingReports,
};

/// The stamp by which a replica judges a request. `fence` is the rule that refuses old stamps.
pub(crate) fn stamp(fence: Rule, ring: &Ring, range: &Range, epoch: u64) -> u64 {
    if is_broken(fence) {
        epoch.max(range.since)
    } else if is_broken(Rule::NewerStampRefused) {
        epoch.min(ring.epoch())
    } else {
        epoch
    }
}

/// The durability of a commit that `rule` requires to be `needed`.
pub(crate) fn durability(rule: Rule, needed: Durability) -> Durability {
    if is_broken(rule) { Durability::Os } else { needed }
}

/// The range by which the coordinator `me` forms its quorums.
pub(crate) fn for_coordinator(range: &Range, me: NodeId) -> Range {
    if is_broken(Rule::JointNeedsNew) {
        Range { moving: None, ..range.clone() }
    } else if is_broken(Rule::JointNeedsOld) && range.joint().contains(&me) {
        Range { replicas: range.joint().to_vec(), moving: None, ..range.clone() }
    } else {
        range.clone()
    }
}

/// The reports by which the driver decides.
pub(crate) fn for_driver(mut reports: RingReports, ring: &Ring) -> RingReports {
    for report in reports.answers.values_mut() {
        if is_broken(Rule::SettleInSync) {
            report.ready = ring.ranges().collect();
        }
        if is_broken(Rule::NewcomerEmpty) {
            report.rows.clear();
        }
    }
    reports
}

/// The map by which the mover copies.
pub(crate) fn for_mover(ring: Ring) -> Ring {
    with_ranges(ring, Rule::TransferChosen, MovePhase::Copying, |range| range.replicas.truncate(1))
}

/// The map by which tombstones are collected.
pub(crate) fn for_sweep(ring: Ring) -> Ring {
    with_ranges(ring, Rule::MoveKeepsTombstones, MovePhase::Copying, |range| range.moving = None)
}

/// The map by which a router reads.
pub(crate) fn for_router(ring: Ring) -> Ring {
    with_ranges(ring, Rule::JointReads, MovePhase::Joint, |range| range.moving = None)
}

fn with_ranges(ring: Ring, rule: Rule, phase: MovePhase, alter: impl FnMut(&mut Range)) -> Ring {
    if !is_broken(rule) {
        return ring;
    }
    let mut map = ring.map().clone();
    map.ranges.iter_mut().filter(|it| it.phase() == Some(phase)).for_each(alter);
    Ring::of(map).unwrap_or(ring)
}

/// The stores by which a founder recognizes `offered` as a map of its cluster.
pub(crate) fn cluster_stores(known: Vec<u64>, own: u64, offered: &Ring) -> Vec<u64> {
    if is_broken(Rule::ForeignMapRefused) {
        offered.map().nodes.iter().map(|node| node.store).collect()
    } else if is_broken(Rule::PeerStoresRecognized) {
        vec![own]
    } else {
        known
    }
}
