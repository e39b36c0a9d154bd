//! Simulation of the catalog's leases, under crashes, pauses, lost and late reports, and slow
//! clocks, also while a node joins and a node is removed. The copies are linearizable registers,
//! whose reads and writes cause the fewest messages that intersecting quorums allow.
//!
//! The invariant: a node with a lease has every change whose command has returned.

use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    node::catalog_lease::{
        CatalogLease, CatalogReport, EXPIRY_MILLIS, FAREWELL_MILLIS, generation_of,
    },
    ring::{NodeId, Ring, map::RingNode},
};
use std::collections::{BTreeMap, VecDeque};

const NODES: usize = 3;
const COPIES: usize = 2;
const STEPS: usize = 1_500;
const SEEDS: u64 = 20_000;
const CHANGING_SEEDS: u64 = 10_000;

/// A rule that is removed, by altering the inputs of the lease.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Control {
    /// A change returns as soon as its copies are stored.
    NoWait,
    /// A change writes only one copy.
    OneCopy,
    /// A lease is measured from the response to its read.
    DatedFromResponse,
    /// A restarted node accepts responses to its earlier process.
    SameProcess,
    /// The reports of a majority renew a lease.
    MajorityOfReports,
    /// Any report with the new version is a confirmation.
    EarlyConfirmation,
    /// A change without effect returns at once.
    RetryReturnsAtOnce,
    /// A starting node does not read its own copies.
    StartsEmpty,
    /// One clock runs 30 % slower, instead of 5 %.
    VerySlowClock,
    /// Reports count although their sender has another set of nodes.
    AnyGeneration,
    /// A node that starts with a changed ring relies on reports without a read.
    NoReadAfterStart,
    /// The read after a removal is made at once.
    EarlyReadAfterRemoval,
    /// A peer that is silent at the writer counts as silent at all nodes.
    SilentAtWriterOnly,
    /// Only a report ends a silence, and no message of a read or a write.
    OnlyReportsHeard,
    /// A starting node takes its peers for silent until it hears from them.
    SilentBeforeStart,
    /// Half of the time suffices for a silence.
    ShortSilence,
}

/// How often a run has exercised the rules.
#[derive(Clone, Copy, Default)]
struct Coverage {
    /// The checks of a node with a lease against a returned change.
    checks: u64,
    /// The changes that have returned early although a node lacked them.
    early_returns: u64,
}

#[derive(Clone, Copy)]
enum Change {
    Copying { version: u64, next: usize },
    Waiting { version: u64, stored: u64 },
}

struct Node {
    lease: CatalogLease,
    version: u64,
    /// The newest copy in the node's store.
    on_disk: u64,
    /// The clock's origin, and its rate in percent.
    clock: (u64, u64),
    /// A read of a copy: when it began, and its result once it has one.
    read: Option<(u64, Option<u64>)>,
    change: Option<Change>,
    paused_until: u64,
    /// The epoch of the node's ring map.
    epoch: usize,
    /// Until when the node serves a removed peer.
    farewell: u64,
}

struct World {
    rng: u64,
    control: Option<Control>,
    now: u64,
    nodes: Vec<Node>,
    /// The ring maps by epoch, and the epoch that is decided.
    maps: Vec<Ring>,
    decided: usize,
    /// By sender and receiver.
    links: [[VecDeque<CatalogReport>; NODES]; NODES],
    /// By sender and receiver: until when the link delivers nothing.
    stalled: [[u64; NODES]; NODES],
    /// By sender and receiver: the number of handled messages.
    received: [[u64; NODES]; NODES],
    primary: u64,
    copies: [u64; COPIES],
    /// The newest version whose command has returned.
    returned: u64,
    coverage: Coverage,
}

fn id(node: usize) -> NodeId {
    NodeId(u32::try_from(node).unwrap())
}

fn lease_of(node: usize, process: u64) -> CatalogLease {
    CatalogLease::new(id(node), process, (0..NODES).map(id))
}

/// The last node joins the others, and then `removed` is removed. The first stores all ranges.
fn changing_maps(removed: NodeId) -> Vec<Ring> {
    let mut first = Ring::new([id(0)], 1).map().clone();
    first.nodes.push(RingNode::new(id(1)));
    let mut second = first.successor();
    second.nodes.push(RingNode::new(id(2)));
    let mut third = second.successor();
    third.nodes.retain(|node| node.id != removed);
    third.removed.push(removed);
    [first, second, third].map(|map| Ring::of(map).unwrap()).into()
}

impl World {
    /// The ring changes with the seeds from [`SEEDS`] on.
    fn new(seed: u64, control: Option<Control>) -> World {
        let maps = match seed {
            ..SEEDS => vec![Ring::new((0..NODES).map(id), NODES)],
            _ => changing_maps(id(1 + usize::from(seed.is_multiple_of(2)))),
        };
        let mut world = World {
            rng: seed,
            control,
            now: 0,
            nodes: Vec::new(),
            maps,
            decided: 0,
            links: Default::default(),
            stalled: Default::default(),
            received: Default::default(),
            primary: 0,
            copies: [0; COPIES],
            returned: 0,
            coverage: Coverage::default(),
        };
        world.nodes = (0..NODES).map(|node| world.start(node, 0, 0)).collect();
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        splitmix::next(&mut self.rng) % limit
    }

    fn index(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(limit as u64)).unwrap()
    }

    fn lacks(&self, rule: Control) -> bool {
        self.control == Some(rule)
    }

    fn start(&mut self, node: usize, on_disk: u64, epoch: usize) -> Node {
        let process = if self.lacks(Control::SameProcess) { 0 } else { self.below(u64::MAX) };
        // Once the ring has changed, the node's copies may have moved away.
        let version = if self.lacks(Control::StartsEmpty) || epoch > 0 { 0 } else { on_disk };
        let slow = if self.lacks(Control::VerySlowClock) { 70 } else { 95 };
        let clock = (self.below(10_000), if node == 0 { slow } else { 100 });
        let (now, ring) = (clock.0 + self.now * clock.1 / 100, &self.maps[epoch]);
        let mut lease = CatalogLease::start(now, id(node), process, ring);
        if self.lacks(Control::NoReadAfterStart) {
            lease = CatalogLease::new(id(node), process, ring.nodes());
            lease.follow(now, ring);
        }
        if self.lacks(Control::AnyGeneration) && ring.map().removed.is_empty() {
            lease.set_nodes(0, ring.nodes());
        }
        if self.lacks(Control::SilentBeforeStart) {
            lease.observe(0, &self.received_by(node));
        }
        lease.applied(version, true);
        let (read, change, paused_until, farewell) = Default::default();
        Node { lease, version, on_disk, clock, read, change, paused_until, epoch, farewell }
    }

    /// May decide the next map, and has the node adopt the newest one.
    fn adopt(&mut self, node: usize) {
        self.decided = (self.decided + usize::from(self.below(4) == 0)).min(self.maps.len() - 1);
        let (now, ring) = (self.clock(node), &self.maps[self.decided]);
        let node = &mut self.nodes[node];
        if std::mem::replace(&mut node.epoch, self.decided) == self.decided {
            return;
        }
        node.farewell = self.now + FAREWELL_MILLIS;
        let has_removal = !ring.map().removed.is_empty();
        match self.control {
            Some(Control::AnyGeneration) if !has_removal => node.lease.set_nodes(0, ring.nodes()),
            Some(Control::EarlyReadAfterRemoval) if has_removal => {
                node.lease.set_nodes(generation_of(ring), ring.nodes());
                node.lease.require_read(now);
            }
            _ => node.lease.follow(now, ring),
        }
    }

    /// Whether a node knows that it has joined, and the node with the copies serves it.
    fn reaches_copies(&self, node: usize) -> bool {
        let epoch = self.nodes[node].epoch;
        self.serves(0, node) && (epoch > 0 || self.maps[0].node(id(node)).is_some())
    }

    /// Whether `node` handles the messages of `peer`.
    fn serves(&self, node: usize, peer: usize) -> bool {
        let Node { epoch, farewell, .. } = self.nodes[node];
        let ring = &self.maps[epoch];
        ring.node(id(peer)).is_some()
            || (ring.map().removed.contains(&id(peer)) && self.now < farewell)
    }

    fn clock(&self, node: usize) -> u64 {
        let (origin, rate) = self.nodes[node].clock;
        origin + self.now * rate / 100
    }

    fn apply(&mut self, node: usize, version: u64) {
        let node = &mut self.nodes[node];
        node.version = node.version.max(version);
        node.lease.applied(version, true);
    }

    fn step(&mut self) {
        self.now += 1 + self.below(30);
        let (node, peer) = (self.index(NODES), self.index(NODES));
        if self.now < self.nodes[node].paused_until {
            return;
        }
        match self.below(200) {
            0 => self.nodes[node].paused_until = self.now + self.below(4_000),
            1..=2 => self.stalled[peer][node] = self.now + self.below(6_000),
            3 => self.links[peer][node].clear(),
            4..=6 => {
                let Node { on_disk, epoch, .. } = self.nodes[node];
                self.nodes[node] = self.start(node, on_disk, epoch);
            }
            7..=26 => self.send_report(node),
            27..=81 if !self.reaches_copies(node) => {}
            82..=84 if self.maps.len() > 1 => self.adopt(node),
            27..=51 => self.read(node),
            52..=81 => self.change(node),
            _ => self.deliver(peer, node),
        }
    }

    fn received_by(&self, node: usize) -> BTreeMap<NodeId, u64> {
        (0..NODES).map(|peer| (id(peer), self.received[peer][node])).collect()
    }

    fn observe(&mut self, node: usize) {
        let now = self.clock(node);
        let received = self.received_by(node);
        if self.lacks(Control::ShortSilence) {
            self.nodes[node].lease.observe(now.saturating_sub(EXPIRY_MILLIS / 2), &received);
        }
        self.nodes[node].lease.observe(now, &received);
    }

    /// Counts a message of a read or a write of a copy.
    fn deliver_for_copy(&mut self, from: usize, node: usize) {
        self.received[from][node] += u64::from(!self.lacks(Control::OnlyReportsHeard));
    }

    fn send_report(&mut self, node: usize) {
        let now = self.clock(node);
        self.observe(node);
        let mut report = self.nodes[node].lease.report(now, true);
        if self.lacks(Control::SilentAtWriterOnly) {
            let mut deaf = self.nodes[node].lease.clone();
            let unchanging = (0..NODES).map(|peer| (id(peer), u64::MAX)).collect();
            deaf.observe(0, &unchanging);
            deaf.observe(now, &unchanging);
            report = deaf.report(now, true);
        }
        for peer in (0..NODES).filter(|peer| *peer != node) {
            self.links[node][peer].push_back(report.clone());
        }
    }

    fn deliver(&mut self, from: usize, node: usize) {
        if self.now < self.stalled[from][node] {
            return;
        }
        let now = self.clock(node);
        for _ in 0..=self.below(3) {
            let Some(report) = self.links[from][node].pop_front() else { return };
            if !self.serves(node, from) {
                continue;
            }
            self.received[from][node] += 1;
            let is_majority = self.lacks(Control::MajorityOfReports);
            let lease = &mut self.nodes[node].lease;
            lease.receive(report);
            if is_majority {
                let mut third = lease_of(NODES - from - node, 0);
                third.receive(lease.report(now, true));
                lease.receive(third.report(0, false));
            }
            lease.renew_by_reports(now);
        }
    }

    fn read(&mut self, node: usize) {
        let now = self.clock(node);
        self.nodes[node].read = match self.nodes[node].read {
            None => Some((now, None)),
            Some((began, None)) => {
                let copy = self.index(COPIES);
                // The reader's own replica and one other are a quorum.
                let replica = if self.maps.len() > 1 { 0 } else { (node + 1 + copy) % NODES };
                self.deliver_for_copy(node, replica);
                Some((began, Some(self.copies[copy])))
            }
            Some((began, Some(version))) => {
                self.apply(node, version);
                let date = if self.lacks(Control::DatedFromResponse) { now } else { began };
                self.nodes[node].lease.renew_by_read(date, version);
                None
            }
        };
    }

    fn change(&mut self, node: usize) {
        let now = self.clock(node);
        let change = self.nodes[node].change;
        self.observe(node);
        self.nodes[node].change = match change {
            None if self.below(4) > 0 => None,
            None => self.commit(node),
            Some(Change::Copying { version, next }) => {
                self.copies[next] = self.copies[next].max(version);
                self.store_copy(node, version);
                if next + 1 == COPIES || self.lacks(Control::OneCopy) {
                    Some(Change::Waiting { version, stored: now })
                } else {
                    Some(Change::Copying { version, next: next + 1 })
                }
            }
            waiting @ Some(Change::Waiting { version, stored }) => {
                let lease = &mut self.nodes[node].lease;
                let is_early = !lease.is_settled(version) && now < stored + EXPIRY_MILLIS;
                let is_done = lease.try_settle(now, version, stored)
                    || self.control == Some(Control::NoWait)
                    || (self.control == Some(Control::EarlyConfirmation)
                        && self.have_reported(node, version));
                let is_lacked = self.nodes.iter().any(|it| it.version < version);
                self.coverage.early_returns += u64::from(is_done && is_early && is_lacked);
                if is_done { self.reply(version) } else { waiting }
            }
        };
    }

    /// Has a quorum store a copy, and acknowledge it to the writer.
    fn store_copy(&mut self, writer: usize, version: u64) {
        if self.maps.len() > 1 {
            self.nodes.iter_mut().for_each(|it| it.on_disk = it.on_disk.max(version));
            return self.deliver_for_copy(0, writer);
        }
        let any = self.index(NODES);
        let is_late = |node: &usize| {
            self.now < self.nodes[*node].paused_until.max(self.stalled[*node][writer])
        };
        let missed = (0..NODES).filter(|node| *node != writer).find(is_late).unwrap_or(any);
        for holder in (0..NODES).filter(|node| *node != missed) {
            self.nodes[holder].on_disk = self.nodes[holder].on_disk.max(version);
            self.deliver_for_copy(holder, writer);
        }
    }

    /// Whether the last report of every peer has `version`.
    fn have_reported(&self, node: usize, version: u64) -> bool {
        // Every report responds to something that was sent after time 0.
        self.nodes[node].lease.clone().try_settle(0, version, 0)
    }

    /// Commits a new version, or repeats a command whose change is already in the primary copy.
    fn commit(&mut self, node: usize) -> Option<Change> {
        let is_retry = self.below(3) == 0;
        self.primary += u64::from(!is_retry);
        let version = self.primary;
        self.apply(node, version);
        let is_done = self.nodes[node].lease.is_settled(version)
            || (is_retry && self.lacks(Control::RetryReturnsAtOnce));
        if is_done { self.reply(version) } else { Some(Change::Copying { version, next: 0 }) }
    }

    fn reply(&mut self, version: u64) -> Option<Change> {
        self.returned = self.returned.max(version);
        None
    }

    /// Returns `None` if a node could serve an old version.
    fn run(mut self) -> Option<Coverage> {
        for _ in 0..STEPS {
            self.step();
            for node in 0..NODES {
                if self.nodes[node].lease.remaining(self.clock(node)) > 0 && self.returned > 0 {
                    self.coverage.checks += 1;
                    if self.nodes[node].version < self.returned {
                        return None;
                    }
                }
            }
        }
        Some(self.coverage)
    }
}

#[test]
#[ignore = "long tier"]
fn a_node_with_a_lease_has_every_returned_change() {
    let run = |seed| World::new(seed, None).run().unwrap_or_else(|| panic!("seed {seed}"));
    let fixed = crate::seeds::scaled(SEEDS);
    let changing = SEEDS..SEEDS + crate::seeds::scaled(CHANGING_SEEDS);
    let runs = Vec::from_iter((0..fixed).chain(changing).map(run));
    let checks: u64 = runs.iter().map(|it| it.checks).sum();
    let early_returns: u64 = runs.iter().map(|it| it.early_returns).sum();
    println!("{} runs, {early_returns} early returns beside a silent node", runs.len());
    assert!(early_returns > fixed / 100, "silent nodes are rare: {early_returns} early returns");
    assert!(checks > fixed * STEPS as u64, "leases or changes are rare: {checks} checks");
}

#[test]
#[ignore = "long tier"]
fn each_control_lets_a_node_serve_an_old_version() {
    use Control::*;
    let controls = [
        NoWait,
        OneCopy,
        DatedFromResponse,
        SameProcess,
        MajorityOfReports,
        EarlyConfirmation,
        RetryReturnsAtOnce,
        StartsEmpty,
        VerySlowClock,
        AnyGeneration,
        NoReadAfterStart,
        EarlyReadAfterRemoval,
        SilentAtWriterOnly,
        OnlyReportsHeard,
        SilentBeforeStart,
        ShortSilence,
    ];
    let is_caught = |control: &Control| {
        let mut seeds = match control {
            AnyGeneration | NoReadAfterStart | EarlyReadAfterRemoval => {
                SEEDS..SEEDS + CHANGING_SEEDS
            }
            _ => 0..SEEDS,
        };
        let seed = seeds.find(|seed| World::new(*seed, Some(*control)).run().is_none());
        println!("{control:?}: seed {seed:?}");
        seed.is_some()
    };
    let missed = Vec::from_iter(controls.into_iter().filter(|control| !is_caught(control)));
    assert_eq!(missed, []);
}
