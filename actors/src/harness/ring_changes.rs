//! Ring changes in the simulator: new nodes, an operator's requests, and the wait for their end.

use super::{Failure, Id, RingChange, Sim, World, ms, node::SimNode};
use crate::{
    messages::{AskRingProgress, ChangeRing, RingError, RingPlan},
    storage::MemoryIdentity,
};
use simpledynamo_protocol::ring::{NodeId, Ring, map::RingNode};
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// The pause before a request is repeated.
const RETRY_AFTER: Duration = ms(50);
/// The simulated time within which a request must be decided, or a change must end.
const CHANGE_TIME_MAX: Duration = Duration::from_mins(2);

/// A request that is repeated at random nodes until it is decided or refused.
pub(super) struct ChangeRequest {
    pub(super) change: RingChange,
    reply: Option<oneshot::Receiver<Result<RingPlan, RingError>>>,
}

impl ChangeRequest {
    pub(super) fn new(change: RingChange) -> ChangeRequest {
        ChangeRequest { change, reply: None }
    }

    /// Sends the request unless it is in flight. Returns `None` until there is a result. An error is
    /// the reason for a refusal, which may also mean that an earlier attempt has taken effect.
    pub(super) fn poll(&mut self, world: &mut World) -> Option<Result<(), String>> {
        match self.reply.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(Ok(_))) => return Some(Ok(())),
            Some(Ok(Err(RingError::Refused(why)))) => return Some(Err(why)),
            Some(Err(TryRecvError::Empty)) => return None,
            Some(Ok(Err(_)) | Err(TryRecvError::Closed)) | None => self.reply = None,
        }
        let ring = world.ring();
        let is_usable = |node: &&SimNode| {
            node.takes_clients() && !node.paused && ring.node(node.id()).is_some()
        };
        let usable: Vec<_> = world.nodes.values().filter(is_usable).collect();
        let node = world.rng.pick(&usable)?;
        let (service, (sender, reply)) = (node.handle()?.ring.change, oneshot::channel());
        let request = ChangeRing { change: self.change.clone(), is_dry_run: false };
        node.spawn(async move {
            if let Ok(result) = service.send(request).await {
                // `Err`: the run has ended.
                let _ = sender.send(result);
            }
        });
        self.reply = Some(reply);
        None
    }
}

impl World {
    /// Returns the newest ring map that any node has adopted.
    #[must_use]
    pub fn ring(&self) -> Ring {
        self.wire.borrow().invariants.maps.newest().clone()
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.wire.borrow().invariants.maps.newest().map().removed.contains(&node)
    }

    /// Starts a node with an empty disk, which joins the ring while time passes.
    pub(super) fn start_joining(&mut self, id: NodeId) {
        assert!(!self.nodes.contains_key(&id), "{id} has been a node of this cluster");
        let mut settings = self.config.settings(id, self.nodes.len(), self.config.first_ring());
        settings.seed_ring = Some(self.ring());
        let described = settings.nodes.first().cloned().unwrap_or_else(|| RingNode::new(id));
        self.wire.borrow_mut().addresses.insert(settings.listen, id);
        self.nodes.insert(id, SimNode::new(settings, &self.config));
        self.boot(id, false);
        let store = self.wire.borrow().identities.get(&id).map_or(0, MemoryIdentity::first_store);
        self.keep_requesting(ChangeRequest::new(RingChange::Join(RingNode { store, ..described })));
    }

    /// Gives a starting node the newest map where an operator would start it with `--join`: if it
    /// has joined and lost its disk, or if all peers that it knows have left.
    pub(super) fn refresh_seed(&mut self, id: NodeId, is_wiped: bool) {
        let (ring, own) = (self.ring(), self.wire.borrow().invariants.maps.of(id));
        let Some(SimNode { settings, .. }) = self.nodes.get_mut(&id) else { return };
        let known = own.as_ref().unwrap_or(&settings.ring);
        let has_peer = known.nodes().any(|peer| peer != id && ring.node(peer).is_some());
        if ring.epoch() > 0 && (!has_peer || (is_wiped && settings.seed_ring.is_some())) {
            settings.seed_ring = Some(ring);
        }
    }

    fn keep_requesting(&mut self, mut request: ChangeRequest) {
        match request.poll(self) {
            None => self.schedule(RETRY_AFTER, |world| world.keep_requesting(request)),
            Some(Ok(())) => {}
            Some(Err(why)) => {
                let is_removed =
                    matches!(&request.change, RingChange::Join(node) if self.is_removed(node.id));
                if !is_removed {
                    self.died.get_or_insert(format!("a new node cannot join: {why}"));
                }
            }
        }
    }

    /// Describes why the ring is not at rest. `None` if it is, and all running nodes know that.
    pub(super) fn ring_unrest(&self) -> Option<String> {
        let ring = self.ring();
        let epoch = ring.epoch();
        if !ring.map().is_at_rest() {
            let title = ring.map().change.as_ref().map_or("a removal", |change| &change.title);
            let ranges = ring.map().ranges.iter().filter(|range| range.moving.is_some());
            let moving: Vec<_> = ranges.take(3).collect();
            return Some(format!("{title} has not ended at epoch {epoch}; moving: {moving:?}"));
        }
        self.remaining().filter(|node| !self.is_cut_off(node.id())).find_map(|node| {
            let own = node.handle()?.ring.current.epoch();
            match ring.node(node.id()) {
                None => Some(format!("{} has not joined", node.id())),
                Some(_) => {
                    (own < epoch).then(|| format!("{} has epoch {own} of {epoch}", node.id()))
                }
            }
        })
    }
}

impl Sim {
    /// Starts a new node, and waits until it has joined the ring. It has no ranges yet.
    ///
    /// # Errors
    /// The node does not join, or the run has failed.
    ///
    /// # Panics
    /// If the id has been used.
    pub fn join(&mut self, node: impl Id) -> Result<(), Failure> {
        let node = node.id();
        self.start_joining(node);
        self.until_ring(|world| (!world.votes(node)).then(|| format!("{node} has not joined")))
    }

    /// Sends an operator's request to a running node, and waits until its map is decided. The
    /// ranges move while time passes.
    ///
    /// # Errors
    /// The request is refused or not decided, or the run has failed.
    pub fn change_ring(&mut self, change: RingChange) -> Result<(), Failure> {
        let (mut request, until) = (ChangeRequest::new(change), self.elapsed() + CHANGE_TIME_MAX);
        while self.elapsed() < until {
            let Some(result) = request.poll(self) else {
                self.advance(ms(1))?;
                continue;
            };
            return result.map_err(|why| self.failure(&format!("the change is refused: {why}")));
        }
        Err(self.failure(&format!("{:?} is not decided", request.change)))
    }

    /// Starts a new node, and begins to give it its share of the ring.
    ///
    /// # Errors
    /// As for [`Sim::join`] and [`Sim::change_ring`].
    pub fn add(&mut self, node: impl Id) -> Result<(), Failure> {
        self.join(node)?;
        self.change_ring(RingChange::Add { nodes: vec![node.id()], is_forced: false })
    }

    /// Begins to remove a node, which may be down. A running node stops once it is removed.
    ///
    /// # Errors
    /// As for [`Sim::change_ring`].
    pub fn remove(&mut self, node: impl Id) -> Result<(), Failure> {
        self.change_ring(RingChange::Remove { nodes: vec![node.id()], is_immediate: false })
    }

    /// Starts the node `new`, and begins to give it the ranges of `old`, which is then removed.
    ///
    /// # Errors
    /// As for [`Sim::join`] and [`Sim::change_ring`].
    pub fn replace(&mut self, old: impl Id, new: impl Id) -> Result<(), Failure> {
        self.join(new)?;
        self.change_ring(RingChange::Replace { old: old.id(), new: new.id(), is_forced: false })
    }

    /// Begins to even out the nodes' shares.
    ///
    /// # Errors
    /// As for [`Sim::change_ring`].
    pub fn rebalance(&mut self) -> Result<(), Failure> {
        self.change_ring(RingChange::Rebalance)
    }

    /// Waits until the running change has ended, and all reachable nodes have the last map.
    ///
    /// # Errors
    /// That takes more than two simulated minutes, or the run has failed.
    pub fn until_ring_rests(&mut self) -> Result<(), Failure> {
        self.until_ring(World::ring_unrest)
    }

    /// Waits until the newest map satisfies `is_reached`. Returns at the instant of its adoption.
    ///
    /// # Errors
    /// That takes more than two simulated minutes, or the run has failed.
    pub fn until_map(&mut self, is_reached: impl Fn(&Ring) -> bool) -> Result<(), Failure> {
        let mut checked = None;
        let is_done = |world: &mut World| {
            let ring = world.ring();
            checked.replace(ring.epoch()) != Some(ring.epoch()) && is_reached(&ring)
        };
        match self.run(CHANGE_TIME_MAX, is_done)? {
            true => Ok(()),
            false => Err(self.ring_failure("the awaited ring map is never decided")),
        }
    }

    fn until_ring(&mut self, unrest: impl Fn(&World) -> Option<String>) -> Result<(), Failure> {
        let until = self.elapsed() + CHANGE_TIME_MAX;
        while let Some(what) = unrest(self) {
            if self.elapsed() > until {
                return Err(self.ring_failure(&what));
            }
            self.advance(ms(20))?;
        }
        Ok(())
    }

    /// A failure that includes what the running change waits for.
    pub(super) fn ring_failure(&mut self, what: &str) -> Failure {
        let asked = self.remaining().find(|node| node.serves() && !node.paused).map(SimNode::id);
        let progress = asked.filter(|_| !self.ring().map().is_at_rest()).and_then(|node| {
            self.inside(node, |it| async move { it.ring.progress.send(AskRingProgress).await.ok() })
                .ok()
        });
        let waits = progress.into_iter().flat_map(|progress| progress.waits);
        let waits: String = waits.map(|wait| format!("; {}", wait.reason)).collect();
        self.failure(&format!("{what}{waits}"))
    }
}
