//! Fault injection for real processes, and scheduled actions.
//!
//! If a fault cannot be injected, for example because a process does not start, the run fails at
//! its next wait.

use super::{
    clients::ClientsState,
    fleet::{Fleet, WAIT_TIMEOUT},
    proxy::Flow,
};
use crate::local::{failure::Failure, launch::wait_until_serving};
use nix::sys::signal::Signal;
use simpledynamo_actors::harness::{Disk, Faults, Id};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    rc::Rc,
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{Instant, timeout},
};

type Action = Box<dyn FnOnce(&mut Ring)>;

/// The processes and links of a cluster, with the methods for fault injection. Actions scheduled
/// with [`Cluster::after`](crate::harness::Cluster::after) receive it.
pub struct Ring {
    pub(super) fleet: Fleet,
    pub(super) shared: Rc<ClientsState>,
    scheduled: BTreeMap<(Instant, u64), Action>,
    count: u64,
    suspended: BTreeSet<usize>,
    /// Nodes that were launched since the last step.
    started: Vec<usize>,
    failure: Option<String>,
}

impl Ring {
    pub(super) fn new(fleet: Fleet) -> Ring {
        Ring {
            shared: Rc::new(ClientsState::new(Rc::clone(&fleet.cluster), Rc::clone(&fleet.stalls))),
            fleet,
            scheduled: BTreeMap::new(),
            count: 0,
            suspended: BTreeSet::new(),
            started: Vec::new(),
            failure: None,
        }
    }

    pub(super) fn after(&mut self, span: Duration, what: impl FnOnce(&mut Ring) + 'static) {
        self.count += 1;
        self.scheduled.insert((Instant::now() + span, self.count), Box::new(what));
    }

    /// Returns the node's index in the fleet. Panics if there is no such node.
    pub(super) fn index(&self, node: impl Id) -> usize {
        let id = node.id();
        let found = self.fleet.cluster.nodes.iter().position(|node| node.id == id);
        match found {
            Some(index) => index,
            None => panic!("{id} is not a node of this cluster"),
        }
    }

    fn set_awake(&self, node: usize, awake: bool) {
        if let Some(state) = self.shared.availability.get(node) {
            state.awake.set(awake);
        }
    }

    /// Restores all links, resumes paused nodes, and starts stopped ones.
    pub(super) fn repair(&mut self) {
        self.heal();
        for node in self.ids() {
            self.resume(node);
            if !self.is_running(node) {
                self.boot(node, Disk::Kept);
            }
        }
    }

    /// Runs the actions that are due. Must be called within a `LocalSet`.
    pub(super) fn step(&mut self) -> Result<(), String> {
        while let Some(entry) = self.scheduled.first_entry() {
            if entry.key().0 > Instant::now() {
                break;
            }
            entry.remove()(self);
        }
        for node in std::mem::take(&mut self.started) {
            spawn_local(open(Rc::clone(&self.shared), node));
        }
        if let Err(ended) = self.fleet.check_alive() {
            self.keep_error::<()>(Err(ended));
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Stores the first error, which the next `step` returns.
    fn keep_error<T>(&mut self, done: Result<T, Failure>) {
        if let Err(failure) = done {
            self.failure.get_or_insert(failure.to_string());
        }
    }
}

/// Makes a node available to clients once it serves, unless it is killed first.
async fn open(shared: Rc<ClientsState>, node: usize) {
    let kills_before = shared.kills(node);
    let Some(node_config) = shared.cluster.nodes.get(node) else { return };
    // A timeout is ignored here, because `until_serving` reports a node that does not start.
    if timeout(WAIT_TIMEOUT, wait_until_serving(&shared.cluster, node_config)).await.is_ok()
        && shared.kills(node) == kills_before
        && let Some(state) = shared.availability.get(node)
    {
        state.open.set(true);
    }
}

impl Faults for Ring {
    fn ids(&self) -> Vec<NodeId> {
        let mut ids: Vec<_> = self.fleet.cluster.nodes.iter().map(|node| node.id).collect();
        ids.sort_unstable();
        ids
    }

    fn is_running(&self, node: impl Id) -> bool {
        self.fleet.is_running(self.index(node))
    }

    fn crash(&mut self, node: impl Id) {
        let node = self.index(node);
        if let Some(state) = self.shared.availability.get(node) {
            state.open.set(false);
            state.kills.set(state.kills.get() + 1);
        }
        self.suspended.remove(&node);
        self.set_awake(node, false);
        let killed = self.fleet.kill(node);
        self.keep_error(killed);
    }

    fn boot(&mut self, node: NodeId, disk: Disk) {
        let index = self.index(node);
        if self.fleet.is_running(index) {
            self.crash(node);
        }
        let gone = self.fleet.reap(index);
        let wiped = if disk == Disk::Wiped { self.fleet.wipe(index) } else { Ok(()) };
        let launched = gone.and(wiped).and_then(|()| self.fleet.launch(index));
        self.keep_error(launched);
        self.set_awake(index, true);
        self.started.push(index);
    }

    fn suspend(&mut self, node: impl Id) {
        let node = self.index(node);
        if self.fleet.is_running(node) && self.suspended.insert(node) {
            self.set_awake(node, false);
            let stopped = self.fleet.signal(node, Signal::SIGSTOP);
            self.keep_error(stopped);
        }
    }

    fn resume(&mut self, node: impl Id) {
        let node = self.index(node);
        if self.suspended.remove(&node) {
            self.set_awake(node, true);
            let resumed = self.fleet.signal(node, Signal::SIGCONT);
            self.keep_error(resumed);
        }
    }

    fn pause(&mut self, node: impl Id, span: Duration) {
        let node = node.id();
        self.suspend(node);
        self.after(span, move |ring| ring.resume(node));
    }

    fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        let (from, to) = (self.index(from), self.index(to));
        self.fleet.flow(from, to, |flow| flow.held = cut);
    }

    fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>) {
        let (from, to) = (self.index(from), self.index(to));
        self.fleet.latency(from, to, &range);
    }

    fn heal(&mut self) {
        self.fleet.flow_all(|flow| *flow = Flow::OPEN);
    }
}
