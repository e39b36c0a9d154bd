//! The event loop: runs nodes, network, clients and scheduled actions in simulated time.
//!
//! The loop is one future on a single-threaded tokio runtime with a paused clock. When nothing is
//! runnable, it advances the clock to the next event or the next timer of any node. Tokio's timers
//! have millisecond resolution; messages, syncs and clients have microseconds.

use super::{
    Config, Id, clients::Clients, disk::SimDisk, events::EventLog, message_faults::micros,
    node::SimNode, panics, planned_faults::PlannedFaults, rng::Rng, tasks::ClientTasks, wire::Wire,
};
use crate::{entity::EntityTypes, storage::MemoryIdentity};
use simpledynamo_protocol::{checker::entity_trace::HandlerRun, ring::NodeId};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::Future,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep};

/// If the next event is at most this many microseconds away, the loop sets the clock to it.
const NEAR: u64 = 1_000;

/// More steps than this at one instant count as a livelock. A healthy run needs a few thousand.
const STEPS_PER_INSTANT_MAX: u64 = 1_000_000;

type Action = Box<dyn FnOnce(&mut World)>;

pub(super) struct DirectoryCopy {
    disk: SimDisk,
    identity: MemoryIdentity,
}

/// The simulated nodes and network, with all methods for fault injection. [`super::Sim`]
/// dereferences to it and adds the methods that wait. Actions scheduled with [`World::after`]
/// receive it.
pub struct World {
    pub(super) config: Config,
    pub(super) origin: Instant,
    pub(super) rng: Rng,
    pub(super) wire: Rc<RefCell<Wire>>,
    pub(super) nodes: BTreeMap<NodeId, SimNode>,
    pub(super) clients: Clients,
    pub(super) tasks: ClientTasks,
    pub(super) handler_runs: Rc<RefCell<Vec<HandlerRun>>>,
    /// The entity types of the program's new version.
    pub(super) new_types: EntityTypes,
    /// The entity types of both versions.
    pub(super) all_types: EntityTypes,
    pub(super) died: Option<String>,
    pub(super) event_log: Rc<RefCell<EventLog>>,
    pub(super) planned: PlannedFaults,
    scheduled: BTreeMap<(u64, u64), Action>,
    count: u64,
    /// The current instant, and the number of steps at it.
    moment: (u64, u64),
    timer: Option<(u64, Pin<Box<Sleep>>)>,
}

impl World {
    pub(super) fn new(
        origin: Instant,
        config: Config,
        wire: Rc<RefCell<Wire>>,
        nodes: BTreeMap<NodeId, SimNode>,
    ) -> World {
        World {
            origin,
            rng: Rng::new(config.seed, 2),
            new_types: EntityTypes::NONE,
            all_types: config.entities,
            config,
            event_log: Rc::new(RefCell::new(EventLog::new(wire.clone()))),
            planned: PlannedFaults::default(),
            wire,
            nodes,
            clients: Clients::default(),
            tasks: ClientTasks::default(),
            handler_runs: Rc::default(),
            died: None,
            scheduled: BTreeMap::new(),
            count: 0,
            moment: (0, 0),
            timer: None,
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.wire.borrow().now()
    }

    /// Schedules an action. It runs after `span`, while the scenario lets time pass.
    /// An action that is still waiting at the end [is reported](super::Sim::strict).
    #[track_caller]
    pub fn after(&mut self, span: Duration, what: impl FnOnce(&mut World) + 'static) {
        let fired = self.planned.add(|| format!("the action after {span:?} comes too late"));
        self.schedule(span, move |world| {
            fired.set();
            what(world);
        });
    }

    /// Whether the node is paused, and no scheduled action can resume it.
    pub(super) fn stays_paused(&self, node: NodeId) -> bool {
        self.scheduled.is_empty() && self.nodes.get(&node).is_some_and(|node| node.paused)
    }

    /// Like [`World::after`], for an action that need not run.
    #[doc(hidden)]
    pub fn schedule(&mut self, span: Duration, what: impl FnOnce(&mut World) + 'static) {
        self.count += 1;
        let at = self.now().saturating_add(micros(span));
        self.scheduled.insert((at, self.count), Box::new(what));
    }

    /// Returns the ids of all nodes, sorted. A removed node counts until its process ends.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        let exists = |node: &&SimNode| node.is_up() || !self.is_removed(node.id());
        self.nodes.values().filter(exists).map(SimNode::id).collect()
    }

    /// The nodes that the newest ring map has not removed.
    pub(super) fn remaining(&self) -> impl Iterator<Item = &SimNode> + Clone {
        self.nodes.values().filter(|node| !self.is_removed(node.id()))
    }

    /// Returns the simulated time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now())
    }

    pub(super) fn checked_id(&self, id: impl Id) -> NodeId {
        let id = id.id();
        assert!(self.nodes.contains_key(&id), "{id} is not a node of this cluster");
        id
    }

    /// Runs the loop until `done` returns true or the time is `until`. Returns whether `done` did.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        until: u64,
        done: &mut dyn FnMut(&mut World) -> bool,
    ) -> Poll<bool> {
        for node in self.nodes.values() {
            node.woken.set_outer(cx.waker());
        }
        self.tasks.woken.set_outer(cx.waker());
        self.wire.borrow_mut().tick();
        loop {
            let progressed = self.step();
            self.count_steps();
            if self.died.is_some() {
                return Poll::Ready(false);
            }
            if done(self) {
                return Poll::Ready(true);
            }
            if progressed || self.tasks.woken.is_set() {
                continue;
            }
            let now = self.now();
            if now >= until {
                return Poll::Ready(false);
            }
            let next = self.next_due().min(until);
            if next <= now {
                continue;
            }
            // `<=`, because at exactly `NEAR` the sleep below would return immediately.
            if next - now <= NEAR {
                // The first poll advances the clock. The rest of the future only yields.
                let _ = pin!(tokio::time::advance(Duration::from_micros(next - now))).poll(cx);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.sleep_until(next - NEAR, cx) {
                return Poll::Pending;
            }
        }
    }

    /// Fails a run in which time no longer advances.
    fn count_steps(&mut self) {
        let now = self.now();
        let (moment, steps) = self.moment;
        self.moment = (now, if moment == now { steps + 1 } else { 0 });
        if steps > STEPS_PER_INSTANT_MAX && self.died.is_none() {
            let at = Duration::from_micros(now).as_secs_f64();
            self.died =
                Some(format!("livelock at {at:.6} s: {steps} steps without time advancing"));
        }
    }

    /// Sets the timer to `at`. Returns `true` if it has not yet expired.
    fn sleep_until(&mut self, at: u64, cx: &mut Context<'_>) -> bool {
        let deadline = self.origin + Duration::from_micros(at);
        let (_, timer) = match self.timer.take() {
            Some((set, timer)) if set == at => self.timer.insert((at, timer)),
            Some((_, mut timer)) => {
                timer.as_mut().reset(deadline);
                self.timer.insert((at, timer))
            }
            None => self.timer.insert((at, Box::pin(tokio::time::sleep_until(deadline)))),
        };
        let pending = timer.as_mut().poll(cx).is_pending();
        if !pending {
            self.timer = None;
        }
        pending
    }

    fn next_due(&self) -> u64 {
        let scheduled = self.scheduled.first_key_value().map(|((at, _), _)| *at);
        let due = [
            scheduled,
            self.wire.borrow().next_due(),
            self.clients.next_due(),
            self.clients.next_timeout(&self.nodes),
        ];
        due.into_iter().flatten().min().unwrap_or(u64::MAX)
    }

    /// Runs what is due now, with at most one network event. Returns whether anything ran.
    fn step(&mut self) -> bool {
        let now = self.now();
        let mut progressed = false;
        if let Some(entry) = self.scheduled.first_entry().filter(|entry| entry.key().0 <= now) {
            entry.remove()(self);
            progressed = true;
        }
        progressed |= self.wire.borrow_mut().step();
        self.reap();
        for node in self.nodes.values_mut() {
            progressed |= EventLog::poll(&self.event_log, node);
        }
        self.reap();
        if progressed {
            let Wire { invariants, disks, identities, .. } = &mut *self.wire.borrow_mut();
            invariants.check_disks(now, disks, identities);
        }
        progressed |= self.clients.step(now, &self.nodes, &mut self.rng);
        if let Some(panic) = panics::take() {
            self.died = Some(format!("an actor panicked: {panic}"));
        }
        progressed |= self.tasks.poll();
        if let Some(panic) = panics::take() {
            self.died.get_or_insert(format!("a client {panic}"));
        }
        let broken = self.wire.borrow().invariants.violation().map(str::to_owned);
        if self.died.is_none() {
            self.died = broken.or_else(|| self.event_log.borrow_mut().error.take());
        }
        progressed
    }

    /// Drops the nodes that crashed at a trigger or stopped themselves.
    fn reap(&mut self) {
        let failed = |node: &SimNode| node.is_up() && node.has_failed();
        if self.wire.borrow().crashed.is_empty() && !self.nodes.values().any(failed) {
            return;
        }
        let failed: Vec<_> =
            self.nodes.values().filter(|node| failed(node)).map(SimNode::id).collect();
        let crashed: Vec<_> = self.wire.borrow().crashed.iter().copied().collect();
        for node in crashed.into_iter().chain(failed) {
            self.crash(node);
        }
    }

    /// Kills the node's process. Its memory, its unsynced writes and its incoming messages are
    /// lost. Its peers are not notified.
    pub fn crash(&mut self, id: impl Id) {
        let id = self.checked_id(id);
        let now = self.now();
        if self.is_running(id) {
            self.event_log.borrow_mut().note_crash(id);
        }
        self.wire.borrow_mut().disconnect(id);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.end();
        }
        let mut wire = self.wire.borrow_mut();
        wire.reap(id);
        wire.log.event(now, || format!("{id} crashes"));
        drop(wire);
        self.clients.abandon(id, now, &mut self.rng);
    }

    /// Removes the last commits from the journal of a stopped node.
    pub(super) fn lose_tail(&mut self, id: NodeId, commits: usize) {
        let now = self.now();
        let mut wire = self.wire.borrow_mut();
        wire.invariants.wiped(id);
        wire.log.event(now, || format!("{id} loses its last {commits} commits"));
        if let Some(node) = self.nodes.get(&id) {
            node.disk.lose_tail(commits);
        }
    }

    pub(super) fn copy_directory(&self, id: NodeId) -> Option<DirectoryCopy> {
        let identity = self.wire.borrow().identities.get(&id)?.copy();
        Some(DirectoryCopy { disk: self.nodes.get(&id)?.disk.copy(), identity })
    }

    pub(super) fn restore_directory(&mut self, id: NodeId, copy: &DirectoryCopy) {
        let now = self.now();
        let mut wire = self.wire.borrow_mut();
        wire.invariants.wiped(id);
        wire.identities.insert(id, copy.identity.copy());
        wire.log.event(now, || format!("{id} is restored from an older copy"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.disk = copy.disk.copy();
        }
    }

    /// Copies a node's directory and restarts the node. The result restarts it from that copy.
    #[doc(hidden)]
    pub fn save_directory(&mut self, id: NodeId) -> impl FnOnce(&mut World) + use<> {
        self.crash(id);
        let copy = self.copy_directory(id);
        self.boot(id, false);
        move |world| {
            world.crash(id);
            copy.iter().for_each(|copy| world.restore_directory(id, copy));
            world.boot(id, false);
        }
    }

    /// Whether all peers have recorded the node's current incarnation.
    pub(super) fn peers_know_incarnation(&self, id: NodeId) -> bool {
        let wire = self.wire.borrow();
        let own = wire.identities.get(&id);
        let is_peer = |other: NodeId| other != id && !self.is_removed(other);
        let others = wire.identities.iter().filter(|(other, _)| is_peer(**other));
        own.is_some_and(|own| others.into_iter().all(|(_, identity)| identity.remembers(id, own)))
    }

    /// Starts a node. A running node crashes first.
    pub(super) fn boot(&mut self, id: NodeId, wipe: bool) {
        if self.nodes.get(&id).is_some_and(SimNode::is_up) {
            self.crash(id);
        }
        let now = self.now();
        {
            let mut wire = self.wire.borrow_mut();
            if wipe {
                wire.identities.remove(&id);
                wire.invariants.wiped(id);
            }
            wire.log.event(now, || format!("{id} starts{}", if wipe { " empty" } else { "" }));
        }
        self.refresh_seed(id, wipe);
        if let Some(node) = self.nodes.get_mut(&id) {
            if wipe {
                node.disk = node.disk.emptied();
            }
            node.start(&self.wire, self.origin, &mut self.rng);
        }
    }

    pub(super) fn set_paused(&mut self, id: NodeId, paused: bool) {
        let now = self.now();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.paused = paused && node.is_up();
        }
        let what = if paused { "is paused" } else { "resumes" };
        self.wire.borrow_mut().log.event(now, || format!("{id} {what}"));
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        let mut wire = self.wire.borrow_mut();
        let now = wire.now();
        if cut {
            wire.cut.insert((from, to));
        } else if wire.cut.remove(&(from, to)) {
            wire.release(|a, b| (a, b) == (from, to));
        }
        wire.log
            .event(now, || format!("{from} → {to} {}", if cut { "is cut" } else { "is restored" }));
    }
}
