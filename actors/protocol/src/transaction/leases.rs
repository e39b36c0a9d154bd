//! Leases: advisory locks with which the transactions of different nodes queue for contended keys.
//!
//! One node, the *lease manager*, grants leases in order of arrival. It is the first of the
//! [`managers`] that answers. A node repeats its request while it waits and while it holds the
//! lease, and the manager drops a request that is no longer repeated. The manager's table is thus
//! soft state: a new or restarted manager rebuilds it from the repeated requests.
//!
//! Silence is counted in ticks, so a node that was stalled does not suspect its peers.
//!
//! Safety does not depend on leases. After a fault two nodes may hold a lease on the same key, and
//! their transactions then conflict and retry.

use super::key_queues::{KeyQueues, QueueTicket};
use crate::{
    message::{AskLease, EndLease, LeaseState, Message, RpcId},
    ring::{NodeId, Ring},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The ticks within the timeout. A request is repeated at each tick.
pub const TICKS_PER_TIMEOUT: u32 = 12;
/// The bit in an id's number that marks a *brief* lease: one that only decides whose turn it is.
const BRIEF: u64 = 1 << 63;
/// The silence that ends a new brief lease, in ticks.
const SILENT_TICKS_MIN: u32 = TICKS_PER_TIMEOUT / 4;
/// A long lease is costly to lose, so it survives a silence of this fraction of its age.
const AGE_DIVISOR: u32 = 8;
/// The silence that ends any lease, in ticks.
const SILENT_TICKS_MAX: u32 = 16 * TICKS_PER_TIMEOUT;
/// From this age on, a held lease is also repeated to the first [`STANDBY_MANAGERS`] nodes.
const LONG_TICKS: u32 = 4 * TICKS_PER_TIMEOUT;
const STANDBY_MANAGERS: usize = 5;
/// The margin for jitter that is added to a round-trip time, in ticks.
const JITTER_TICKS: u32 = 2;

/// The possible managers in order of preference: the first node of each zone, and then the others.
/// The loss of a zone thus costs only one timeout.
#[must_use]
pub fn managers(ring: &Ring) -> Vec<NodeId> {
    // The nodes' files may name different zones.
    if ring.is_classic() {
        return ring.nodes().collect();
    }
    // In the first map, each node has the addresses of its own file.
    let has_hosts = ring.epoch() > 0;
    let mut zones = BTreeSet::new();
    let (first, others): (Vec<_>, Vec<_>) =
        ring.map().nodes.iter().partition(|node| {
            zones.insert(if has_hosts { node.zone_or_host() } else { &node.zone })
        });
    first.into_iter().chain(others).map(|node| node.id).collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEffect {
    Send(NodeId, Message),
    /// This node now holds the lease. `waited` is true if another request was ahead of it.
    Granted {
        id: RpcId,
        waited: bool,
    },
}

/// The silence of the other party to a lease. Its limit grows with the lease's age: most brief
/// leases last milliseconds and are cheap to lose.
#[derive(Clone, Copy, Debug, Default)]
struct Silence {
    /// The ticks since the lease was requested.
    age: u32,
    age_when_heard: u32,
}

impl Silence {
    fn reset(&mut self) {
        self.age_when_heard = self.age;
    }

    /// Counts a tick, and returns whether the silence is too long. An answer may take `expected`
    /// ticks.
    fn tick(&mut self, lease: RpcId, expected: u32) -> bool {
        self.age = self.age.saturating_add(1);
        let least = if lease.n & BRIEF == 0 { TICKS_PER_TIMEOUT } else { SILENT_TICKS_MIN };
        let limit = self.age_when_heard.max(expected).clamp(least, TICKS_PER_TIMEOUT);
        let earned = (self.age_when_heard / AGE_DIVISOR).min(SILENT_TICKS_MAX);
        self.age - self.age_when_heard > limit.max(earned)
    }
}

/// Estimates the round-trip time to a manager, in ticks, from one request at a time. A measurement
/// outlives its lease, because a distant manager answers only after the lease has left it.
#[derive(Debug, Default)]
struct RttEstimator {
    /// The request that is being timed, and its age.
    pending: Option<(RpcId, u32)>,
    samples: [u32; 2],
}

impl RttEstimator {
    fn sent(&mut self, rpc: RpcId) {
        self.pending.get_or_insert((rpc, 0));
    }

    fn tick(&mut self) {
        let pending = self.pending.map(|(rpc, age)| (rpc, age + 1));
        self.pending = pending.filter(|(_, age)| *age <= TICKS_PER_TIMEOUT);
    }

    fn answered(&mut self, rpc: RpcId) {
        if let Some((_, age)) = self.pending.take_if(|(timed, _)| *timed == rpc) {
            self.samples = [age, self.samples[0]];
        }
    }

    /// The ticks that an answer may take. The smaller sample counts, so that one stall does not delay
    /// a later failover.
    fn expected(&self) -> u32 {
        self.samples[0].min(self.samples[1]) + JITTER_TICKS
    }
}

/// A lease that this node holds or waits for.
#[derive(Debug)]
struct OwnLease {
    keys: Vec<u64>,
    manager: NodeId,
    silence: Silence,
    waited: bool,
    granted: bool,
    /// The ticks since the grant.
    held: u32,
}

impl OwnLease {
    /// The nodes to which the other requests would move if the manager stalled.
    fn standbys(&self, id: RpcId, nodes: &[NodeId]) -> Vec<NodeId> {
        let is_long = id.n & BRIEF == 0 && self.held >= LONG_TICKS;
        let first = nodes.iter().take(if is_long { STANDBY_MANAGERS } else { 0 });
        first.copied().filter(|node| *node != self.manager).collect()
    }
}

/// The manager's entry for a lease.
#[derive(Clone, Copy, Debug)]
struct LeaseEntry {
    ticket: QueueTicket,
    silence: Silence,
}

/// One node's part of the protocol: its own leases, and those that it manages.
#[derive(Debug)]
pub struct NodeLeases {
    me: NodeId,
    /// All nodes, in the order of [`managers`].
    nodes: Vec<NodeId>,
    /// The usual silence after which a manager is replaced, or a request is dropped.
    timeout: Duration,
    last_id: RpcId,
    own: BTreeMap<RpcId, OwnLease>,
    /// Nodes that did not answer as the manager.
    silent: BTreeSet<NodeId>,
    rtts: BTreeMap<NodeId, RttEstimator>,
    queues: KeyQueues<u64>,
    entries: BTreeMap<(NodeId, RpcId), LeaseEntry>,
    requesters: BTreeMap<QueueTicket, (NodeId, RpcId)>,
    effects: Vec<LeaseEffect>,
}

impl NodeLeases {
    /// The ids of this node's leases follow `first_id`.
    #[must_use]
    pub fn new(me: NodeId, nodes: Vec<NodeId>, timeout: Duration, first_id: RpcId) -> NodeLeases {
        NodeLeases {
            me,
            nodes,
            timeout,
            last_id: first_id,
            own: BTreeMap::new(),
            silent: BTreeSet::new(),
            rtts: BTreeMap::new(),
            queues: KeyQueues::default(),
            entries: BTreeMap::new(),
            requesters: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// Returns the effects of the calls since the last time, for the caller to execute.
    pub fn take_effects(&mut self) -> Vec<LeaseEffect> {
        std::mem::take(&mut self.effects)
    }

    /// The time between calls of [`NodeLeases::tick`], or `None` while there is nothing to time.
    #[must_use]
    pub fn tick_interval(&self) -> Option<Duration> {
        let is_idle = self.own.is_empty()
            && self.entries.is_empty()
            && self.rtts.values().all(|rtt| rtt.pending.is_none());
        (!is_idle).then(|| self.timeout / TICKS_PER_TIMEOUT)
    }

    /// Requests a lease on the keys at these ring positions, and returns its id. A brief lease ends
    /// sooner after a failure.
    pub fn acquire(&mut self, keys: Vec<u64>, is_brief: bool) -> RpcId {
        self.last_id.n += 1;
        let n = self.last_id.n | if is_brief { BRIEF } else { 0 };
        let (rpc, manager) = (RpcId { n, ..self.last_id }, self.manager());
        let lease = OwnLease {
            keys: keys.clone(),
            manager,
            silence: Silence::default(),
            waited: false,
            granted: false,
            held: 0,
        };
        self.own.insert(rpc, lease);
        self.rtts.entry(manager).or_default().sent(rpc);
        self.send(manager, AskLease { rpc, keys });
        rpc
    }

    /// Changes the timeout, and with it the time between ticks.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Replaces the list of possible managers. Requests move with the next tick.
    pub fn set_nodes(&mut self, nodes: Vec<NodeId>) {
        self.silent.retain(|node| nodes.contains(node));
        self.rtts.retain(|node, _| nodes.contains(node));
        self.nodes = nodes;
    }

    /// Ends a lease, or withdraws the request for it.
    pub fn release(&mut self, rpc: RpcId) {
        if let Some(lease) = self.own.remove(&rpc) {
            for node in lease.standbys(rpc, &self.nodes).into_iter().chain([lease.manager]) {
                self.send(node, EndLease { rpc });
            }
        }
    }

    pub fn receive(&mut self, from: NodeId, message: Message) {
        match message {
            Message::AskLease(request) => self.enqueue(from, request),
            Message::EndLease(EndLease { rpc }) => self.dequeue((from, rpc)),
            Message::LeaseState(answer) => self.answered(from, answer),
            _ => {}
        }
    }

    /// Repeats this node's requests, and drops the requests that other nodes no longer repeat.
    pub fn tick(&mut self) {
        self.rtts.values_mut().for_each(RttEstimator::tick);
        self.repeat_requests();
        let expired =
            self.entries.iter_mut().filter_map(|(id, it)| it.silence.tick(id.1, 0).then_some(*id));
        for requester in expired.collect::<Vec<_>>() {
            self.dequeue(requester);
        }
    }

    fn manager(&self) -> NodeId {
        self.nodes.iter().copied().find(|node| !self.silent.contains(node)).unwrap_or(self.me)
    }

    fn send(&mut self, to: NodeId, message: impl Into<Message>) {
        if to == self.me {
            self.receive(to, message.into());
        } else {
            self.effects.push(LeaseEffect::Send(to, message.into()));
        }
    }

    fn repeat_requests(&mut self) {
        if self.own.is_empty() {
            return;
        }
        let unanswered = self.own.iter_mut().filter_map(|(id, lease)| {
            let expected = self.rtts.get(&lease.manager).map_or(0, RttEstimator::expected);
            lease.silence.tick(*id, expected).then_some((*id, lease.manager))
        });
        let unanswered = BTreeMap::from_iter(unanswered);
        self.silent.extend(unanswered.values().filter(|node| **node != self.me));
        let manager = self.manager();
        let mut messages: Vec<(NodeId, Message)> = Vec::new();
        for (&rpc, lease) in &mut self.own {
            // A lease that guards work stays with a manager that only a brief lease has given up on.
            let stays = rpc.n & BRIEF == 0
                && lease.granted
                && self.silent.contains(&lease.manager)
                && !unanswered.contains_key(&rpc);
            if lease.manager != manager && !stays {
                let former = std::mem::replace(&mut lease.manager, manager);
                lease.silence = Silence::default();
                if !lease.standbys(rpc, &self.nodes).contains(&former) {
                    messages.push((former, EndLease { rpc }.into()));
                }
            }
            lease.held = lease.held.saturating_add(lease.granted.into());
            for node in lease.standbys(rpc, &self.nodes).into_iter().chain([lease.manager]) {
                messages.push((node, AskLease { rpc, keys: lease.keys.clone() }.into()));
            }
        }
        // Probe the skipped nodes, so that all nodes agree on the manager again when one is back.
        let probe = AskLease { rpc: RpcId { n: 0, ..self.last_id }, keys: Vec::new() };
        let skipped = self.nodes.iter().take_while(|node| **node != manager);
        messages.extend(skipped.map(|node| (*node, probe.clone().into())));
        for (to, message) in messages {
            self.send(to, message);
        }
    }

    fn answered(&mut self, from: NodeId, LeaseState { rpc, granted }: LeaseState) {
        self.silent.remove(&from);
        if let Some(rtt) = self.rtts.get_mut(&from) {
            rtt.answered(rpc);
        }
        let Some(lease) = self.own.get_mut(&rpc).filter(|lease| lease.manager == from) else {
            return;
        };
        lease.silence.reset();
        lease.waited |= !granted;
        if granted && !std::mem::replace(&mut lease.granted, true) {
            self.effects.push(LeaseEffect::Granted { id: rpc, waited: lease.waited });
        }
    }

    fn enqueue(&mut self, from: NodeId, AskLease { rpc, keys }: AskLease) {
        let entry = self.entries.entry((from, rpc)).or_insert_with(|| {
            let ticket = self.queues.push(keys.into_iter().collect());
            self.requesters.insert(ticket, (from, rpc));
            LeaseEntry { ticket, silence: Silence::default() }
        });
        entry.silence.reset();
        let granted = self.queues.is_first(entry.ticket);
        self.send(from, LeaseState { rpc, granted });
    }

    fn dequeue(&mut self, requester: (NodeId, RpcId)) {
        let Some(LeaseEntry { ticket, .. }) = self.entries.remove(&requester) else { return };
        self.requesters.remove(&ticket);
        for next in self.queues.remove(ticket) {
            if let Some(&(node, rpc)) = self.requesters.get(&next) {
                self.send(node, LeaseState { rpc, granted: true });
            }
        }
    }
}
