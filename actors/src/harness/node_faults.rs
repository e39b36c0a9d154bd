//! Node faults: crashes, restarts, pauses, disks and clocks.

use super::{
    Disk, Faults, Id, Restart, Sim,
    disk::DiskFault,
    message_faults::{Trigger, When, micros_of},
    node::SimNode,
    world::World,
};
use crate::storage::MemoryIdentity;
use actix::Actor;
use simpledynamo_protocol::{node::headroom::Headroom, ring::NodeId};
use std::{ops::Range, sync::atomic::Ordering, time::Duration};

/// Injects faults into one node's disk. See [`World::disk`].
pub struct DiskFaults<'a> {
    world: &'a mut World,
    node: NodeId,
    is_optional: bool,
}

/// The wall clocks of all nodes. See [`World::clock`].
pub struct Clocks<'a> {
    world: &'a mut World,
}

impl Clocks<'_> {
    /// Sets every node's wall clock forward by `span`. No simulated time passes.
    pub fn advance(self, span: Duration) {
        let millis = i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
        for node in self.world.nodes.values() {
            node.skew.fetch_add(millis, Ordering::Relaxed);
        }
    }
}

impl DiskFaults<'_> {
    /// Exempts a generated fault from the report of faults that never fire.
    pub(super) fn optional(self) -> Self {
        DiskFaults { is_optional: true, ..self }
    }

    /// Makes the next commit fail and lose its writes.
    #[track_caller]
    pub fn fail_sync(self) {
        self.fail(DiskFault::Lost);
    }

    /// Makes the next commit fail. A nonempty prefix of its writes survives the restart.
    #[track_caller]
    pub fn torn_write(self) {
        self.fail(DiskFault::Torn);
    }

    /// Makes all commits fail for lack of space, until the node restarts.
    #[track_caller]
    pub fn full(self) {
        self.fail(DiskFault::Full);
    }

    /// Makes the disk nearly full for `span`. The node keeps running but accepts no new values.
    pub fn low(self, span: Duration) {
        self.with_headroom(Headroom::Low, span);
    }

    /// Leaves almost no free space for `span`. The node keeps running but stores nothing.
    pub fn spent(self, span: Duration) {
        self.with_headroom(Headroom::Exhausted, span);
    }

    fn with_headroom(self, headroom: Headroom, span: Duration) {
        let DiskFaults { world, node, .. } = self;
        let set = move |world: &World, headroom| {
            if let Some(node) = world.nodes.get(&node) {
                node.disk.set_headroom(headroom);
            }
        };
        set(world, headroom);
        world.schedule(span, move |world| set(world, Headroom::Ample));
    }

    /// Sets the duration of each sync, also for later incarnations.
    pub fn slow(self, span: Range<Duration>) {
        if let Some(node) = self.world.nodes.get(&self.node) {
            *node.sync.borrow_mut() = micros_of(&span);
        }
    }

    #[track_caller]
    fn fail(self, fault: DiskFault) {
        if let Some(node) = self.world.nodes.get(&self.node) {
            let what = || format!("it failed no commit of {}", self.node);
            node.disk.fail_next(fault);
            if !self.is_optional {
                node.disk.report_fault_to(self.world.planned.add(what));
            }
        }
    }
}

struct PanickingActor;

impl Actor for PanickingActor {
    type Context = actix::Context<PanickingActor>;

    fn started(&mut self, _: &mut Self::Context) {
        panic!("panic injected by World::break_actor");
    }
}

impl World {
    /// Whether the node's process exists, even if it is paused.
    #[must_use]
    pub fn is_running(&self, node: impl Id) -> bool {
        self.nodes.get(&node.id()).is_some_and(SimNode::is_up)
    }

    /// Whether the node votes in quorums. After a loss of data it does not, until it has copied the
    /// data back.
    pub(super) fn votes(&self, node: NodeId) -> bool {
        self.wire.borrow().identities.get(&node).is_some_and(MemoryIdentity::votes)
    }

    /// Whether the node is paused or has a cut link.
    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        let paused = self.nodes.get(&node).is_some_and(|node| node.paused);
        paused || self.wire.borrow().cut.iter().any(|(from, to)| *from == node || *to == node)
    }

    /// Whether every node is running and is a voter; with chains, also in sync. Only then is it
    /// safe to lose a disk.
    #[must_use]
    pub fn all_vote(&self) -> bool {
        let (ring, wire) = (self.ring(), self.wire.borrow());
        if wire.invariants.chains
            && !self.remaining().all(|node| node.disk.is_in_sync(node.id(), &ring))
        {
            return false;
        }
        self.remaining().all(|node| {
            node.is_up() && wire.identities.get(&node.id()).is_some_and(MemoryIdentity::votes)
        })
    }

    /// Restores all links from and to a node.
    pub fn rejoin(&mut self, node: impl Id) {
        let node = self.checked_id(node);
        Faults::rejoin(self, node);
    }

    /// Crashes a node when it has sent, or is about to handle, a certain message.
    #[track_caller]
    pub fn crash_when(&mut self, at: impl FnOnce(When) -> Trigger) {
        let trigger = at(When);
        let nodes = Vec::from_iter(self.nodes.keys().copied());
        let fired = self.planned.add(|| trigger.describe_unfired(&nodes));
        self.wire.borrow_mut().triggers.push((trigger, fired));
    }

    /// Restarts a node. A running node crashes first.
    pub fn restart(&mut self, node: impl Id) -> Restart<'_, World> {
        let node = self.checked_id(node);
        Faults::restart(self, node)
    }

    /// Resets all connections between two nodes, as a firewall might. Messages in flight are lost,
    /// and both ends get an error.
    pub fn reset(&mut self, one: impl Id, other: impl Id) {
        let (one, other) = (self.checked_id(one), self.checked_id(other));
        self.wire.borrow_mut().reset(one, other);
    }

    /// Discards the bytes of the open connection from `from` to `to` without an error, as a proxy
    /// does whose other side has vanished. A new connection works.
    pub fn black_hole(&mut self, from: impl Id, to: impl Id) {
        let (from, to) = (self.checked_id(from), self.checked_id(to));
        self.wire.borrow_mut().black_hole(from, to);
    }

    /// Makes an actor of the node panic, as a bug would.
    pub fn break_actor(&mut self, node: impl Id) {
        let node = self.checked_id(node);
        if let Some(node) = self.nodes.get(&node) {
            node.spawn(async {
                PanickingActor.start();
            });
        }
    }

    /// Pauses a node for `span`, like SIGSTOP. Incoming messages queue up, and overdue timers fire
    /// when the node resumes.
    pub fn pause(&mut self, node: impl Id, span: Duration) {
        let node = self.checked_id(node);
        self.set_paused(node, true);
        self.schedule(span, move |world| world.set_paused(node, false));
    }

    /// Pauses a node `times` times for `pause`, and lets it run for `between` after each pause. The
    /// first pause begins now.
    pub fn stall(&mut self, node: impl Id, pause: Duration, between: Duration, times: u32) {
        let node = self.checked_id(node);
        if times > 0 {
            self.pause(node, pause);
            self.schedule(pause + between, move |world| {
                world.stall(node, pause, between, times - 1)
            });
        }
    }

    /// Returns the wall clocks of all nodes.
    pub fn clock(&mut self) -> Clocks<'_> {
        Clocks { world: self }
    }

    /// Returns the fault injector of a node's disk.
    pub fn disk(&mut self, node: impl Id) -> DiskFaults<'_> {
        let node = self.checked_id(node);
        DiskFaults { world: self, node, is_optional: false }
    }

    /// Sets the offset of a node's wall clock from the true time, in milliseconds.
    pub fn skew(&mut self, node: impl Id, millis: i64) {
        let node = self.checked_id(node);
        if let Some(node) = self.nodes.get(&node) {
            node.skew.store(millis, Ordering::Relaxed);
        }
    }
}

impl Faults for World {
    fn ids(&self) -> Vec<NodeId> {
        World::ids(self)
    }

    fn is_running(&self, node: impl Id) -> bool {
        World::is_running(self, node)
    }

    fn crash(&mut self, node: impl Id) {
        World::crash(self, node);
    }

    fn boot(&mut self, node: NodeId, disk: Disk) {
        let node = self.checked_id(node);
        World::boot(self, node, disk == Disk::Wiped);
    }

    fn suspend(&mut self, node: impl Id) {
        let node = self.checked_id(node);
        self.set_paused(node, true);
    }

    fn resume(&mut self, node: impl Id) {
        let node = self.checked_id(node);
        self.set_paused(node, false);
    }

    fn pause(&mut self, node: impl Id, span: Duration) {
        World::pause(self, node, span);
    }

    fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        let (from, to) = (self.checked_id(from), self.checked_id(to));
        World::cut(self, from, to, cut);
    }

    fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>) {
        World::latency(self, from, to, range);
    }

    fn heal(&mut self) {
        World::heal(self);
    }
}

impl Faults for Sim {
    fn ids(&self) -> Vec<NodeId> {
        self.world.ids()
    }

    fn is_running(&self, node: impl Id) -> bool {
        self.world.is_running(node)
    }

    fn crash(&mut self, node: impl Id) {
        self.world.crash(node);
    }

    fn boot(&mut self, node: NodeId, disk: Disk) {
        Faults::boot(&mut self.world, node, disk);
    }

    fn suspend(&mut self, node: impl Id) {
        self.world.suspend(node);
    }

    fn resume(&mut self, node: impl Id) {
        self.world.resume(node);
    }

    fn pause(&mut self, node: impl Id, span: Duration) {
        self.world.pause(node, span);
    }

    fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        Faults::cut(&mut self.world, from, to, cut);
    }

    fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>) {
        self.world.latency(from, to, range);
    }

    fn heal(&mut self) {
        self.world.heal();
    }
}
