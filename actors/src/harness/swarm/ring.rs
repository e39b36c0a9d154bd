//! Ring changes in the swarm: their generation, and the operator that requests them.
//!
//! A case with ring changes starts with only some of its nodes. The others join later, so the
//! scheduled faults also hit newcomers. Chains refuse another number of replicas.
//!
//! The ring has few slots, so that the ranges of the clients' keys move often. Certificates,
//! `ring export` and offline restores need real processes: see `tests/cluster/ring_changes.rs`.

use super::{
    case::{Case, FAULTS_END, SHORT_GRACE},
    fault::{Fault, ScheduledFault},
};
use crate::harness::{RingChange, Rng, World, ms, ring_changes::ChangeRequest};
use simpledynamo_protocol::ring::{NodeId, Ring, map::NodeState};
use std::{collections::VecDeque, fmt};

/// The RNG stream of ring changes. With this number, the seeds that were listed anywhere before ring
/// changes existed have none.
pub(super) const RING_STREAM: u64 = 1145;
/// The share of the cases that have ring changes, per mille.
pub(super) const RING_SHARE: u64 = 200;
/// The most nodes that a run ever starts.
pub(super) const NODES_MAX: u32 = 12;
/// How often a refused request is sent. A newcomer cannot be added until it votes.
const ATTEMPTS_MAX: u32 = 30;

/// An operator's intention. A number selects one of the members that the ring has at that time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RingFault {
    Add,
    Remove(usize),
    Replace(usize),
    Rebalance,
    /// Takes all ranges from a member, or else gives ranges back to one without any.
    Weight(usize),
    Replicas(usize),
    Abort,
}

impl RingFault {
    pub(super) fn kind(self) -> &'static str {
        match self {
            RingFault::Add => "ring add",
            RingFault::Remove(_) => "ring remove",
            RingFault::Replace(_) => "ring replace",
            RingFault::Rebalance => "ring rebalance",
            RingFault::Weight(_) => "ring weight",
            RingFault::Replicas(_) => "ring replicas",
            RingFault::Abort => "ring abort",
        }
    }
}

impl fmt::Display for RingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the operator runs `{}", self.kind())?;
        match self {
            RingFault::Replicas(replicas) => write!(f, " {replicas}`"),
            _ => write!(f, "`"),
        }
    }
}

pub(super) fn node_id(index: u32) -> NodeId {
    NodeId(5554 + 2 * index)
}

/// Turns a case into one with ring changes.
pub(super) fn add_ring_changes(case: &mut Case, rng: &mut Rng) {
    let mut one_of = |of: &[usize]| rng.pick(of).copied().unwrap_or(0);
    let founders = one_of(&[1, 3, 3, 3, 4, 5]).min(case.config.nodes.len());
    case.config.nodes.truncate(founders);
    case.config.replicas = founders.min(3);
    case.config.slot_bits = u32::try_from(one_of(&[1, 2, 3, 3, 4])).unwrap_or(1);
    case.config.zones = one_of(&[0, 0, 0, 3]);
    if one_of(&[0, 0, 1]) == 1 {
        case.config.tombstone_grace = SHORT_GRACE;
    }
    // A key that is idle during a move shows whether it was copied.
    if one_of(&[0, 1]) == 1 {
        case.mix = case.mix.clone().keys(24);
    }
    // The run lasts about as long as its faults.
    let think = 16_000 * u64::from(case.clients) / case.operations;
    case.mix = case.mix.clone().think(ms(0)..ms(think));
    let every = ms(one_of(&[300, 800, 1_600]) as u64);
    let growth = [RingFault::Add, RingFault::Add, RingFault::Replicas(3)];
    let mut first = growth.into_iter().filter(|_| founders == 1);
    let mut at = rng.span(&(ms(0)..every));
    while at < FAULTS_END {
        let member = usize::try_from(rng.below(64)).unwrap_or(0);
        let drawn = match rng.below(16) {
            0..=2 => RingFault::Add,
            3..=5 => RingFault::Remove(member),
            6..=8 => RingFault::Replace(member),
            9 => RingFault::Rebalance,
            10 | 11 => RingFault::Weight(member),
            12 | 13 => RingFault::Replicas(rng.pick(&[1, 3, 3, 3, 5]).copied().unwrap_or(3)),
            _ => RingFault::Abort,
        };
        let fault = Fault::Ring(first.next().unwrap_or(drawn));
        case.schedule.push(ScheduledFault { at, duration: None, fault });
        at += rng.span(&(every / 8..every * 2));
    }
}

/// Requests ring changes, one after another.
#[derive(Default)]
pub(super) struct Operator {
    pub(super) waiting: VecDeque<RingFault>,
    /// The current request, and how often it was refused.
    running: Option<(RingFault, ChangeRequest, u32)>,
}

impl Operator {
    /// Whether every range has at least three replicas, and keeps them.
    pub(super) fn keeps_three_replicas(&self, ring: &Ring) -> bool {
        let ranges = ring.map().ranges.iter();
        let mut lists = ranges.flat_map(|it| [&it.replicas, it.target(), it.destination()]);
        !matches!(self.running, Some((RingFault::Replicas(1), ..)))
            && lists.all(|list| list.is_empty() || list.len() >= 3)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    /// Continues the current request, or starts the next. Returns a fault once it is decided.
    /// `has_lost_data` tells whether a node may be missing data, so that one replica is too few.
    pub(super) fn poll(&mut self, world: &mut World, has_lost_data: bool) -> Option<RingFault> {
        let Some((fault, request, refusals)) = &mut self.running else {
            let fault = self.waiting.pop_front()?;
            if fault != RingFault::Replicas(1) || !has_lost_data {
                self.running =
                    change_for(fault, world).map(|it| (fault, ChangeRequest::new(it), 0));
            }
            return None;
        };
        let (fault, result) = (*fault, request.poll(world)?);
        *refusals += 1;
        let needs_newcomer = matches!(fault, RingFault::Add | RingFault::Replace(_));
        if result.is_err() && needs_newcomer && *refusals < ATTEMPTS_MAX {
            *request = ChangeRequest::new(request.change.clone());
        } else {
            self.running = None;
        }
        result.ok().map(|()| fault)
    }
}

/// The request for a fault. Starts a new node if the request needs one.
fn change_for(fault: RingFault, world: &mut World) -> Option<RingChange> {
    let ring = world.ring();
    let in_state = |state| ring.map().nodes.iter().filter(move |node| node.state == state);
    let member = |number| in_state(NodeState::Member).cycle().nth(number).map(|node| node.id);
    let mut newcomer = || {
        in_state(NodeState::Joined).next().map(|node| node.id).or_else(|| {
            let id = (0..NODES_MAX).map(node_id).find(|id| !world.nodes.contains_key(id))?;
            world.start_joining(id);
            Some(id)
        })
    };
    Some(match fault {
        RingFault::Add => RingChange::Add { nodes: vec![newcomer()?], is_forced: false },
        RingFault::Remove(number) => {
            RingChange::Remove { nodes: vec![member(number)?], is_immediate: number % 2 == 0 }
        }
        RingFault::Replace(number) => {
            RingChange::Replace { old: member(number)?, new: newcomer()?, is_forced: false }
        }
        RingFault::Rebalance => RingChange::Rebalance,
        RingFault::Weight(number) => match in_state(NodeState::Member).find(|it| it.weight == 0) {
            Some(drained) => RingChange::Weight(drained.id, 100),
            None => RingChange::Weight(member(number)?, 0),
        },
        RingFault::Replicas(replicas) => RingChange::Replicas(replicas),
        RingFault::Abort => RingChange::Abort,
    })
}
