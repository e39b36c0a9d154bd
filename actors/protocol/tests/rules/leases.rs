//! Leases on five simulated nodes. Without faults, leases on a key never overlap and are granted in
//! order. With lost, duplicated and reordered messages and crashed nodes, no request waits forever.

use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    message::{AskLease, LeaseState, Message, RpcId},
    ring::{NodeId, Ring},
    transaction::leases::{LeaseEffect, NodeLeases, TICKS_PER_TIMEOUT, managers},
};
use std::{collections::BTreeSet, time::Duration};

const NODES: u32 = 5;
const KEYS: u64 = 4;
/// All times are in milliseconds.
const TIMEOUT: u64 = 200;
/// The usual one-way latency.
const NEAR: u64 = 5;
/// A one-way latency whose round trip exceeds the timeout of a new brief lease.
const DISTANT: u64 = 45;
/// A holder may outlast the timeout.
const HOLD_MAX: u64 = 2 * TIMEOUT;
const FAULTS_END: u64 = 10_000;
/// By this time the nodes agree on the manager again, and leases from the faults have ended.
const SETTLED: u64 = FAULTS_END + 5_000;
const END: u64 = SETTLED + 5_000;
/// The longest wait: for two leases of each other node, and for each node to time out twice.
const WAIT_MAX: u64 = 2 * NODES as u64 * (HOLD_MAX + 2 * TIMEOUT);

/// The rule that a negative control removes.
#[derive(Clone, Copy, PartialEq)]
enum Without {
    Nothing,
    /// The first node never drops a request.
    Expiry,
    /// The other nodes never replace a silent manager.
    Failover,
    /// A holder does not repeat its request.
    Renewal,
    /// A node that was silent is not probed.
    Probes,
    /// A node does not remember the round trip to the manager.
    RoundTrips,
}

struct Request {
    id: RpcId,
    keys: BTreeSet<u64>,
    since: u64,
    /// When the holder releases the lease. `None` while it waits.
    until: Option<u64>,
}

struct Node {
    /// `None` while the node is down.
    leases: Option<NodeLeases>,
    request: Option<Request>,
    next_tick: u64,
}

struct Cluster {
    rng: u64,
    now: u64,
    has_faults: bool,
    latency: u64,
    without: Without,
    nodes: Vec<Node>,
    /// Messages with their arrival time, sender and receiver.
    network: Vec<(u64, u32, NodeId, Message)>,
}

impl Cluster {
    fn below(&mut self, bound: u64) -> u64 {
        splitmix::next(&mut self.rng) % bound
    }

    fn is_faulty(&self) -> bool {
        self.has_faults && self.now < FAULTS_END
    }

    fn start(&self, node: u32) -> Node {
        let timeout = Duration::from_millis(TIMEOUT);
        let first_id = RpcId { incarnation: self.now, caller: 0, n: 0 };
        let leases =
            NodeLeases::new(NodeId(node), (0..NODES).map(NodeId).collect(), timeout, first_id);
        Node { leases: Some(leases), request: None, next_tick: 0 }
    }

    /// Advances one node by a millisecond.
    fn step(&mut self, at: u32) -> Result<(), String> {
        let (now, index) = (self.now, at as usize);
        if self.is_faulty() && self.below(3_000) == 0 {
            let is_down = self.nodes[index].leases.is_none();
            self.nodes[index] = self.start(at);
            self.nodes[index].leases.take_if(|_| !is_down);
        }
        let keys = BTreeSet::from([self.below(KEYS), self.below(KEYS)]);
        let is_frozen = self.without == Without::Expiry && at == 0;
        let wants_lease = now < END && self.below(20) == 0 && !is_frozen;
        let arrived = self.network.extract_if(.., |(due, _, to, _)| *due <= now && to.0 == at);
        let arrived: Vec<_> = arrived.collect();
        let Node { leases: Some(leases), request, next_tick } = &mut self.nodes[index] else {
            return Ok(());
        };
        for (_, from, _, message) in arrived {
            leases.receive(NodeId(from), message);
        }
        match request {
            None if wants_lease => {
                if self.without == Without::RoundTrips {
                    // A node forgets the round trip of a manager that leaves the ring.
                    leases.set_nodes((1..NODES).map(NodeId).collect());
                    leases.set_nodes((0..NODES).map(NodeId).collect());
                }
                let id = leases.acquire(keys.iter().copied().collect(), now % 2 == 0);
                *request = Some(Request { id, keys, since: now, until: None });
            }
            Some(Request { id, until: Some(until), .. }) if *until <= now => {
                leases.release(*id);
                *request = None;
            }
            Some(Request { since, until: None, .. }) if now > *since + WAIT_MAX => {
                return Err(format!("node {at} has waited since {since}"));
            }
            _ => {}
        }
        if self.without == Without::Failover
            && let Some(Request { id, .. }) = request
        {
            leases.receive(NodeId(0), LeaseState { rpc: *id, granted: false }.into());
        }
        if *next_tick <= now
            && !is_frozen
            && let Some(interval) = leases.tick_interval()
        {
            leases.tick();
            *next_tick = now + interval.as_millis() as u64;
        }
        leases.take_effects().into_iter().try_for_each(|effect| self.apply(at, effect))
    }

    fn apply(&mut self, at: u32, effect: LeaseEffect) -> Result<(), String> {
        let request = self.nodes[at as usize].request.as_ref();
        let holds = request.is_some_and(|request| request.until.is_some());
        match effect {
            LeaseEffect::Send(_, Message::AskLease(ask))
                if self.without == Without::Renewal && holds
                    || self.without == Without::Probes && ask.keys.is_empty() => {}
            LeaseEffect::Send(to, message) => {
                let is_faulty = self.is_faulty();
                let copies = if is_faulty { [0, 2, 1, 1, 1][self.below(5) as usize] } else { 1 };
                for _ in 0..copies {
                    let latency = if is_faulty { self.below(TIMEOUT) } else { self.latency };
                    self.network.push((self.now + latency, at, to, message.clone()));
                }
            }
            LeaseEffect::Granted { id, .. } => {
                assert_eq!(request.map(|request| request.id), Some(id));
                self.check_grant(at)?;
                let until = self.now + 1 + self.below(HOLD_MAX);
                self.nodes[at as usize].request.as_mut().unwrap().until = Some(until);
            }
        }
        Ok(())
    }

    fn check_grant(&self, at: u32) -> Result<(), String> {
        if (self.has_faults || self.latency == DISTANT) && self.now < SETTLED {
            return Ok(());
        }
        let own = self.nodes[at as usize].request.as_ref().unwrap();
        let others = (0..NODES).filter(|other| *other != at);
        let others = others.filter_map(|other| self.nodes[other as usize].request.as_ref());
        for other in others.filter(|other| !other.keys.is_disjoint(&own.keys)) {
            if other.until.is_some() {
                return Err(format!("two holders at {}", self.now));
            }
            if other.since + self.latency < own.since {
                return Err(format!("a request of {} was overtaken", other.since));
            }
        }
        Ok(())
    }
}

fn run(seed: u64, has_faults: bool, without: Without) -> Result<(), String> {
    run_with_latency(seed, has_faults, NEAR, without)
}

/// Runs one random schedule. A node that is down when the faults end stays down.
fn run_with_latency(
    seed: u64,
    has_faults: bool,
    latency: u64,
    without: Without,
) -> Result<(), String> {
    let (nodes, network) = (Vec::new(), Vec::new());
    let mut cluster = Cluster { rng: seed, now: 0, has_faults, latency, without, nodes, network };
    cluster.nodes = (0..NODES).map(|node| cluster.start(node)).collect();
    while cluster.now < END + WAIT_MAX + HOLD_MAX {
        cluster.now += 1;
        (0..NODES).try_for_each(|node| cluster.step(node))?;
    }
    let mut running = cluster.nodes.iter().filter_map(|node| node.leases.as_ref());
    let is_idle = running.all(|leases| leases.tick_interval().is_none());
    if is_idle { Ok(()) } else { Err("a lease remains at the end".into()) }
}

#[test]
#[ignore = "long tier"]
fn leases_are_exclusive_and_granted_in_order() {
    for seed in 0..20 {
        assert_eq!(run(seed, false, Without::Nothing), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "long tier"]
fn faults_block_no_request_and_leases_are_exclusive_again_afterwards() {
    for seed in 0..100 {
        assert_eq!(run(seed, true, Without::Nothing), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "long tier"]
fn leases_of_a_distant_manager_are_exclusive_once_its_round_trip_is_known() {
    let run = |seed, without| run_with_latency(seed, false, DISTANT, without);
    for seed in 0..20 {
        assert_eq!(run(seed, Without::Nothing), Ok(()), "seed {seed}");
        let found = run(seed, Without::RoundTrips).unwrap_err();
        assert!(found.contains("two holders") || found.contains("overtaken"), "{found}");
        assert_eq!(run_with_latency(seed, true, DISTANT, Without::Nothing), Ok(()), "seed {seed}");
    }
}

#[test]
fn only_repeated_late_answers_delay_a_failover() {
    let first_id = RpcId { incarnation: 1, caller: 0, n: 0 };
    let ticks_until_failover = |round_trips: &[u32]| {
        let timeout = Duration::from_millis(TIMEOUT);
        let mut leases = NodeLeases::new(NodeId(1), vec![NodeId(0), NodeId(1)], timeout, first_id);
        for ticks in round_trips {
            let rpc = leases.acquire(vec![0], true);
            leases.release(rpc);
            for _ in 0..*ticks {
                if leases.tick_interval().is_some() {
                    leases.tick();
                }
            }
            leases.receive(NodeId(0), LeaseState { rpc, granted: true }.into());
        }
        let id = leases.acquire(vec![0], true);
        (1..100).find(|_| {
            leases.tick();
            leases.take_effects().contains(&LeaseEffect::Granted { id, waited: false })
        })
    };
    assert_eq!(ticks_until_failover(&[6, 6]), Some(9));
    assert_eq!(ticks_until_failover(&[12, 12]), Some(TICKS_PER_TIMEOUT + 1));
    // No sample, one stall, a manager that is quick again, and two outages.
    for round_trips in [&[][..], &[0, 10], &[6, 6, 0], &[50, 50]] {
        assert_eq!(ticks_until_failover(round_trips), Some(4), "{round_trips:?}");
    }
}

#[test]
fn each_rule_has_a_control_that_fails() {
    for (without, has_faults, violation) in [
        (Without::Expiry, true, "has waited"),
        (Without::Failover, true, "has waited"),
        (Without::Renewal, false, "two holders"),
        (Without::Probes, true, "two holders"),
    ] {
        let mut violations = (0..200).filter_map(|seed| run(seed, has_faults, without).err());
        assert!(violations.any(|found| found.contains(violation)), "{violation}");
    }
}

/// The lease of a large transaction must outlast a stall that ends a brief lease.
#[test]
fn only_a_brief_lease_leaves_a_manager_that_stalls() {
    let first_id = RpcId { incarnation: 1, caller: 0, n: 0 };
    let timeout = Duration::from_millis(TIMEOUT);
    let mut leases = NodeLeases::new(NodeId(1), vec![NodeId(0), NodeId(1)], timeout, first_id);
    let [long, brief] =
        [false, true].map(|is_brief| leases.acquire(vec![is_brief.into()], is_brief));
    leases.receive(NodeId(0), LeaseState { rpc: long, granted: true }.into());
    let mut ended_after = |ticks| {
        (0..ticks).for_each(|_| leases.tick());
        Vec::from_iter(leases.take_effects().into_iter().filter_map(|effect| match effect {
            LeaseEffect::Send(_, Message::EndLease(end)) => Some(end.rpc),
            _ => None,
        }))
    };
    assert_eq!(ended_after(TICKS_PER_TIMEOUT), [brief]);
    assert_eq!(ended_after(1), [long]);
}

/// In ring order, which a classic ring keeps, each node of the zone costs a timeout.
#[test]
fn the_loss_of_the_managers_zone_costs_one_timeout() {
    let ticks_until_granted = |epoch| {
        let mut map = Ring::new((0..6).map(NodeId), 3).map().clone();
        map.epoch = epoch;
        map.nodes.iter_mut().zip("aaabbc".chars()).for_each(|(it, zone)| it.zone = zone.into());
        let (me, first_id) = (map.nodes[3].id, RpcId { incarnation: 1, caller: 0, n: 0 });
        let managers = managers(&Ring::of(map).unwrap());
        let mut leases = NodeLeases::new(me, managers, Duration::from_millis(TIMEOUT), first_id);
        leases.acquire(vec![0], true);
        (1..100).find(|_| {
            leases.tick();
            leases.take_effects().iter().any(|it| matches!(it, LeaseEffect::Granted { .. }))
        })
    };
    assert_eq!([0, 1].map(ticks_until_granted), [Some(12), Some(4)]);
}

#[test]
fn a_long_lease_survives_a_longer_but_bounded_silence() {
    for (age, expected) in [(1, 1), (40, 5), (1_000, 16)] {
        let rpc = RpcId { incarnation: 0, caller: 0, n: 1 };
        let mut manager =
            NodeLeases::new(NodeId(0), vec![NodeId(0)], Duration::from_millis(TIMEOUT), rpc);
        for _ in 0..=age * TICKS_PER_TIMEOUT {
            manager.receive(NodeId(1), AskLease { rpc, keys: vec![7] }.into());
            manager.tick();
        }
        let ticks = std::iter::from_fn(|| manager.tick_interval().map(|_| manager.tick())).count();
        assert_eq!(ticks, expected * TICKS_PER_TIMEOUT as usize);
    }
}

#[test]
fn a_request_that_leaves_a_stalled_manager_still_waits_for_a_long_lease() {
    let rpc = RpcId { incarnation: 0, caller: 0, n: 0 };
    let [mut holder, mut waiter] = [0, 1].map(|me| {
        NodeLeases::new(NodeId(me), vec![NodeId(0), NodeId(1)], Duration::from_millis(TIMEOUT), rpc)
    });
    let deliver = |holder: &mut NodeLeases, waiter: &mut NodeLeases| {
        for effect in holder.take_effects() {
            if let LeaseEffect::Send(_, message) = effect {
                waiter.receive(NodeId(0), message);
            }
        }
    };
    let is_granted = |waiter: &mut NodeLeases| {
        waiter.take_effects().iter().any(|it| matches!(it, LeaseEffect::Granted { .. }))
    };
    let held = holder.acquire(vec![7], false);
    for _ in 0..40 * TICKS_PER_TIMEOUT {
        holder.tick();
        deliver(&mut holder, &mut waiter);
        waiter.tick();
    }
    waiter.acquire(vec![7], true);
    (0..2 * TICKS_PER_TIMEOUT).for_each(|_| waiter.tick());
    assert!(!is_granted(&mut waiter));
    holder.release(held);
    deliver(&mut holder, &mut waiter);
    assert!(is_granted(&mut waiter));
}
