//! Fault injection: executes a schedule, restarts nodes, and records when each node was disturbed.
//!
//! Most faults end at a scheduled time. A node that crashes at a message or after a disk error is
//! found by polling, and restarts after the fault's duration.

use super::{
    case::Case,
    fault::{Fault, ScheduledFault},
    ring::{Operator, RingFault},
    scripts::{self, SentScript},
};
use crate::harness::{
    World,
    message_faults::{LinkAction, LinkRule, Step, Trigger, micros},
    ms,
    world::DirectoryCopy,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::atomic::Ordering,
    time::Duration,
};

const POLL_INTERVAL: Duration = ms(20);
/// The downtime of a node if no fault specifies one.
const DOWN: Duration = ms(100);

/// The number of requests in one batch of a pipelining client.
const PIPELINE_DEPTH: usize = 3;
/// The pauses between pipelined batches. The first batch is sent once the node takes requests.
const PIPELINE_PAUSES: &[Duration] = &[ms(2), ms(10)];

#[derive(Clone, Copy)]
struct PendingRestart {
    at: u64,
    disk: DiskOnRestart,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskOnRestart {
    Kept,
    Wiped,
    /// The journal loses this many commits.
    Cut(usize),
    /// The node keeps its disk, and a backup is taken. The backup is restored after this time.
    Copied(Duration),
    /// The disk is replaced by a copy from before the last start.
    Older,
}

/// Time intervals per node, in microseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Intervals(BTreeMap<NodeId, Vec<(u64, u64)>>);

impl Intervals {
    pub(super) fn record(&mut self, node: NodeId, from: u64, to: u64) {
        let spans = self.0.entry(node).or_default();
        match spans.last_mut().filter(|(_, end)| from <= *end + 2 * micros(POLL_INTERVAL)) {
            Some((_, end)) => *end = to.max(*end),
            None => spans.push((from, to)),
        }
    }

    /// Whether one of the node's intervals overlaps `from..=to`.
    pub(super) fn within(&self, node: NodeId, from: u64, to: u64) -> bool {
        let spans = self.0.get(&node).map(Vec::as_slice).unwrap_or_default();
        spans.iter().any(|(start, end)| *start <= to && from <= *end)
    }
}

#[derive(Default)]
pub(super) struct InjectorState {
    /// Injected faults by kind.
    pub(super) faults: BTreeMap<&'static str, u64>,
    pub(super) disturbed: Intervals,
    pub(super) nearly_full: Intervals,
    /// The times at which a link of each node has little bandwidth.
    pub(super) narrow_links: Intervals,
    /// The number of nodes that lost data and became voters again.
    pub(super) relearned: u64,
    /// The smallest and the largest offset of any wall clock, in milliseconds.
    pub(super) clocks: (i64, i64),
    pub(super) scripts: Vec<SentScript>,
    /// The number of pipelining clients that wait for a node to start.
    pipelines: u32,
    restarts: BTreeMap<NodeId, PendingRestart>,
    /// The downtime of each node after its next triggered crash.
    downtime: BTreeMap<NodeId, u64>,
    slow: BTreeMap<NodeId, u64>,
    learning: BTreeSet<NodeId>,
    copies: BTreeMap<NodeId, DirectoryCopy>,
    /// Nodes that were restored from an older copy of their directory and have not yet noticed.
    stale: BTreeSet<NodeId>,
    pub(super) operator: Operator,
}

#[derive(Clone)]
pub(super) struct Injector {
    case: Rc<Case>,
    pub(super) state: Rc<RefCell<InjectorState>>,
    finished: Rc<Cell<bool>>,
}

impl Injector {
    /// Schedules the selected faults, relative to now.
    pub(super) fn begin(case: &Case, world: &mut World) -> Injector {
        let injector =
            Injector { case: Rc::new(case.clone()), state: Rc::default(), finished: Rc::default() };
        world.clients.timeout = None;
        injector.record_clocks(world);
        for (number, scheduled) in case.selected() {
            let injector = injector.clone();
            let rule_id = 1 + number as u64;
            world.schedule(scheduled.at, move |world| {
                if !injector.finished.get() && injector.inject(&scheduled, rule_id, world) {
                    let mut state = injector.state.borrow_mut();
                    *state.faults.entry(scheduled.fault.kind()).or_default() += 1;
                }
            });
        }
        injector.clone().schedule_poll(world);
        injector
    }

    /// Stops injecting faults. A last poll notes any crash that ended the final operation, before
    /// the crashed node is restarted.
    pub(super) fn end(&self, world: &mut World) {
        self.finished.set(true);
        self.poll(world);
    }

    fn schedule_poll(self, world: &mut World) {
        world.schedule(POLL_INTERVAL, move |world| {
            self.poll(world);
            if !self.finished.get() {
                self.schedule_poll(world);
            }
        });
    }

    /// Restarts the nodes that are due, and records which nodes are disturbed.
    pub(super) fn poll(&self, world: &mut World) {
        let now = world.now();
        self.poll_operator(world);
        let ring = world.ring();
        // A node that was removed while it was down returns, too.
        let mut nodes = BTreeSet::from_iter(world.ids());
        nodes.extend(self.state.borrow().restarts.keys());
        for node in nodes {
            let mut state = self.state.borrow_mut();
            if ring.node(node).is_none() {
                state.disturbed.record(node, now, now);
            }
            if state.stale.contains(&node) && !world.votes(node) {
                state.stale.remove(&node);
                state.learning.insert(node);
            }
            if !world.is_running(node) {
                let down = state.downtime.remove(&node).unwrap_or(micros(DOWN));
                let back = *state
                    .restarts
                    .entry(node)
                    .or_insert(PendingRestart { at: now + down, disk: DiskOnRestart::Kept });
                // The node may have crashed right after the last poll.
                state.disturbed.record(node, now.saturating_sub(micros(POLL_INTERVAL)), now);
                if back.at <= now && !self.finished.get() {
                    state.restarts.remove(&node);
                    drop(state);
                    self.restart(node, back.disk, world);
                }
                continue;
            }
            if state.learning.contains(&node) && world.votes(node) {
                state.learning.remove(&node);
                state.relearned += 1;
                world.wire.borrow_mut().invariants.votes(node);
            }
            let slow = state.slow.get(&node).is_some_and(|until| now <= *until);
            let copies = state.learning.contains(&node) || state.stale.contains(&node);
            if slow || copies || world.is_cut_off(node) {
                state.disturbed.record(node, now, now);
            }
        }
    }

    fn poll_operator(&self, world: &mut World) {
        if !self.case.changes_ring() {
            return;
        }
        let mut state = self.state.borrow_mut();
        if self.finished.get() {
            state.operator.waiting.clear();
        }
        state.stale.retain(|node| !world.is_removed(*node));
        let has_lost_data = state.operator.waiting.front() == Some(&RingFault::Replicas(1))
            && !(state.stale.is_empty() && world.all_vote());
        if let Some(change) = state.operator.poll(world, has_lost_data) {
            *state.faults.entry(change.kind()).or_default() += 1;
        }
    }

    fn restart(&self, node: NodeId, disk: DiskOnRestart, world: &mut World) {
        // The statistics count a start on a nearly full disk, although it is a coincidence of two
        // faults and is never scheduled itself.
        if world.nodes.get(&node).is_some_and(|node| node.disk.is_nearly_full()) {
            *self.state.borrow_mut().faults.entry("start on a nearly full disk").or_default() += 1;
        }
        if self.state.borrow().pipelines > 0 {
            self.state.borrow_mut().pipelines -= 1;
            let injector = self.clone();
            world.schedule(Duration::ZERO, move |world| {
                injector.pipeline(node, PIPELINE_PAUSES, world)
            });
        }
        if matches!(disk, DiskOnRestart::Wiped | DiskOnRestart::Cut(_)) {
            self.state.borrow_mut().learning.insert(node);
        }
        match disk {
            DiskOnRestart::Copied(duration) => self.copy(node, duration, world),
            DiskOnRestart::Older => {
                let mut state = self.state.borrow_mut();
                if let Some(copy) = state.copies.remove(&node) {
                    world.restore_directory(node, &copy);
                    state.stale.insert(node);
                }
            }
            DiskOnRestart::Wiped => return world.restart(node).wipe_disk(),
            DiskOnRestart::Cut(commits) => world.lose_tail(node, commits),
            DiskOnRestart::Kept => {}
        }
        world.restart(node).keep_disk();
    }

    /// Sends a batch of requests to a starting node, and another one after each of `pauses`.
    fn pipeline(self, id: NodeId, pauses: &'static [Duration], world: &mut World) {
        let now = world.now();
        let Some(node) = world.nodes.get(&id).filter(|node| node.is_up() && !self.finished.get())
        else {
            return;
        };
        if !node.serves() {
            let retry = Duration::from_micros(100);
            return world.schedule(retry, move |world| self.pipeline(id, pauses, world));
        }
        world.clients.pipeline(PIPELINE_DEPTH, node, now, &mut world.rng);
        match pauses.split_first() {
            Some((pause, rest)) => {
                world.schedule(*pause, move |world| self.pipeline(id, rest, world))
            }
            None => *self.state.borrow_mut().faults.entry(Fault::Pipeline.kind()).or_default() += 1,
        }
    }

    /// Copies the directory of a stopped node. Restores the copy after `duration`, provided that
    /// all peers can then detect the rollback.
    fn copy(&self, node: NodeId, duration: Duration, world: &mut World) {
        // A node that has been a single replica would serve from its copy without asking a peer.
        let own = world.wire.borrow().invariants.maps.of(node);
        if own.is_some_and(|ring| !self.state.borrow().operator.keeps_three_replicas(&ring)) {
            return;
        }
        let Some(copy) = world.copy_directory(node) else { return };
        self.state.borrow_mut().copies.insert(node, copy);
        let injector = self.clone();
        world.schedule(duration, move |world| {
            if injector.finished.get()
                || !injector.may_lose(world)
                || !world.peers_know_incarnation(node)
            {
                return;
            }
            world.crash(node);
            let back =
                PendingRestart { at: world.now() + micros(DOWN), disk: DiskOnRestart::Older };
            injector.state.borrow_mut().restarts.insert(node, back);
        });
    }

    /// Whether a node may safely lose data, because no node is missing any. A node restored from an
    /// older copy votes until it notices, which a pause or a partition can delay for a long time.
    fn may_lose(&self, world: &World) -> bool {
        let state = self.state.borrow();
        world.all_vote()
            && state.stale.is_empty()
            && state.operator.keeps_three_replicas(&world.ring())
    }

    fn record_clocks(&self, world: &World) {
        let mut state = self.state.borrow_mut();
        for node in world.nodes.values() {
            let skew = node.skew.load(Ordering::Relaxed);
            state.clocks = (state.clocks.0.min(skew), state.clocks.1.max(skew));
        }
    }

    /// Injects a fault. Returns whether the statistics should count it now.
    fn inject(&self, scheduled: &ScheduledFault, rule_id: u64, world: &mut World) -> bool {
        let ScheduledFault { duration, fault, .. } = scheduled;
        if fault.node().is_some_and(|node| !world.is_running(node)) {
            return false;
        }
        let (now, duration) = (world.now(), duration.unwrap_or(Duration::ZERO));
        let end = now + micros(duration);
        self.record_disturbance(fault, now, end);
        let restarts = |node: NodeId, disk| {
            self.state.borrow_mut().restarts.insert(node, PendingRestart { at: end, disk });
        };
        match fault {
            Fault::Crash { node } => {
                world.crash(*node);
                restarts(*node, DiskOnRestart::Kept);
            }
            Fault::Wipe { node } => {
                if !self.may_lose(world) {
                    return false;
                }
                world.crash(*node);
                restarts(*node, DiskOnRestart::Wiped);
            }
            Fault::LoseTail { node, commits } => {
                if !self.may_lose(world) {
                    return false;
                }
                world.crash(*node);
                restarts(*node, DiskOnRestart::Cut(*commits));
            }
            Fault::OlderCopy { node } => {
                world.crash(*node);
                let at = now + micros(DOWN);
                let back = PendingRestart { at, disk: DiskOnRestart::Copied(duration) };
                self.state.borrow_mut().restarts.insert(*node, back);
            }
            Fault::CrashAt { node, sent, tag, nth } => {
                self.state.borrow_mut().downtime.insert(*node, micros(duration));
                let step = if *sent { Step::Sent } else { Step::Received };
                let trigger = Trigger::of(step, *tag, *node, *nth);
                world.wire.borrow_mut().triggers.push((trigger, Default::default()));
            }
            Fault::Pause { node } => world.pause(*node, duration),
            Fault::Stalls { node, pause, between } => {
                self.stall(*node, (*pause, *between), end, world)
            }
            Fault::Cut { from, to } => {
                let (from, to) = (*from, *to);
                world.cut(from, to, true);
                world.schedule(duration, move |world| world.cut(from, to, false));
            }
            Fault::Reset { one, other } => world.wire.borrow_mut().reset(*one, *other),
            Fault::Partition { group, outward } => {
                let mut group = group.clone();
                group.retain(|node| world.nodes.contains_key(node));
                let partition = world.partition(&group);
                if *outward {
                    partition.one_way();
                }
                world.schedule(duration, move |world| {
                    for node in group {
                        world.rejoin(node);
                    }
                });
            }
            Fault::Disk { node, fault } => {
                self.state.borrow_mut().downtime.insert(*node, micros(duration));
                if let Some(node) = world.nodes.get(node) {
                    node.disk.fail_next(*fault);
                }
            }
            Fault::NearlyFull { node, spent } => {
                self.state.borrow_mut().nearly_full.record(*node, now, end);
                let disk = world.disk(*node).optional();
                if *spent { disk.spent(duration) } else { disk.low(duration) }
            }
            Fault::SlowDisk { node, max } => {
                self.state.borrow_mut().slow.insert(*node, end);
                let (node, usual) = (*node, self.case.config.sync.clone());
                world.disk(node).slow(*max / 10..*max);
                world.schedule(duration, move |world| world.disk(node).slow(usual));
            }
            Fault::Clock { node, millis } => {
                if let Some(node) = world.nodes.get(node) {
                    node.skew.fetch_add(*millis, Ordering::Relaxed);
                }
                self.record_clocks(world);
            }
            Fault::Link { .. } => self.disturb_links(scheduled, rule_id, world),
            Fault::Vanish { node } => return world.clients.vanish(*node, now, &mut world.rng),
            // The statistics count pipelined requests and scripts later, when they have taken
            // effect.
            Fault::Pipeline => {
                self.state.borrow_mut().pipelines += 1;
                return false;
            }
            Fault::Ring(change) => {
                self.state.borrow_mut().operator.waiting.push_back(*change);
                return false;
            }
            Fault::Script { node, body } => {
                self.state.borrow_mut().scripts.extend(scripts::send(world, *node, body));
                return false;
            }
        }
        true
    }

    /// Unlike [`World::stall`], begins no pause after the clients have finished. The last pause
    /// ends by `end`.
    fn stall(&self, node: NodeId, turn: (Duration, Duration), end: u64, world: &mut World) {
        let (pause, between) = turn;
        if self.finished.get() || world.now() + micros(pause) > end {
            return;
        }
        if world.is_running(node) {
            world.pause(node, pause);
        }
        let injector = self.clone();
        world.schedule(pause + between, move |world| injector.stall(node, turn, end, world));
    }

    fn disturb_links(&self, scheduled: &ScheduledFault, rule_id: u64, world: &mut World) {
        let Fault::Link { from, to, tag, action } = &scheduled.fault else { return };
        let is = |wanted: &Option<NodeId>, node: NodeId| wanted.is_none_or(|it| it == node);
        let nodes = self.case.possible_nodes();
        for a in nodes.iter().copied().filter(|node| is(from, *node)) {
            for b in nodes.iter().copied().filter(|node| is(to, *node) && *node != a) {
                let rule = LinkRule {
                    from: a,
                    to: b,
                    tag: *tag,
                    payload: None,
                    action: action.clone(),
                    rule_id,
                    fired: None,
                };
                world.wire.borrow_mut().rules.push(rule);
            }
        }
        if let Some(duration) = scheduled.duration {
            world.schedule(duration, move |world| {
                world.wire.borrow_mut().rules.retain(|rule| rule.rule_id != rule_id);
            });
        }
    }

    fn record_disturbance(&self, fault: &Fault, now: u64, end: u64) {
        let nodes: Vec<NodeId> = match fault {
            Fault::Crash { node }
            | Fault::Wipe { node }
            | Fault::LoseTail { node, .. }
            | Fault::OlderCopy { node }
            | Fault::Pause { node }
            | Fault::Stalls { node, .. }
            | Fault::NearlyFull { node, .. }
            | Fault::SlowDisk { node, .. } => vec![*node],
            Fault::Cut { from, to } => vec![*from, *to],
            Fault::Reset { one, other } => vec![*one, *other],
            Fault::Partition { group, .. } => group.clone(),
            Fault::Link { from, to, action: LinkAction::Bandwidth(_), .. } => {
                from.iter().chain(to).copied().collect()
            }
            // Any other temporary link fault counts as a disturbance of the sender.
            Fault::Link { from, .. } if end > now => from.iter().copied().collect(),
            Fault::Link { .. }
            | Fault::Clock { .. }
            | Fault::Pipeline
            | Fault::Ring(_)
            | Fault::Vanish { .. }
            | Fault::Script { .. } => Vec::new(),
            Fault::CrashAt { node, .. } | Fault::Disk { node, .. } => vec![*node],
        };
        let mut state = self.state.borrow_mut();
        for node in nodes {
            state.disturbed.record(node, now, end);
            if matches!(fault, Fault::Link { action: LinkAction::Bandwidth(_), .. }) {
                state.narrow_links.record(node, now, end);
            }
        }
    }
}
