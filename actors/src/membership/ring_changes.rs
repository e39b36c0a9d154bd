//! Ring changes: keeps the membership table and the bridge's links in step with the ring map.

use super::Membership;
use crate::{flow::Cause, messages::Phase};
use actix::{ActorFutureExt, AsyncContext, Context, WrapFuture};
use simpledynamo_protocol::{
    message::RingEpoch,
    node::catalog_lease::FAREWELL_MILLIS,
    ring::{NodeId, map::NodeState},
};
use std::time::Duration;

/// How long the link to a removed node stays, so that the node gets the map that removes it.
const FAREWELL: Duration = Duration::from_millis(FAREWELL_MILLIS);
/// How long a removed node goes on, so that its requests in flight end.
const DRAIN: Duration = Duration::from_millis(500);

impl Membership {
    pub(super) fn await_next_map(&self, ctx: &mut Context<Self>) {
        let (mut maps, known) = (self.deps.node.ring.subscribe(), self.ring.epoch());
        let changed = async move { maps.wait_for(|ring| ring.epoch() > known).await.is_ok() };
        ctx.spawn(changed.into_actor(self).map(|_, membership, ctx| {
            membership.refresh_ring(ctx);
            membership.await_next_map(ctx);
        }));
    }

    pub(super) fn refresh_ring(&mut self, ctx: &mut Context<Self>) {
        let old = self.ring.clone();
        if !self.deps.node.ring.refresh(&mut self.ring) {
            return;
        }
        let (me, ring) = (self.settings.me, self.ring.clone());
        self.deps.bridge.add_peers(&ring);
        self.allow_data_format();
        // The first replica of a range may have changed, and with it the turn to deliver.
        self.deps.due.wake();
        for node in old.nodes().filter(|node| ring.node(*node).is_none()) {
            self.liveness.remove(&node);
            self.exchange.peers().remove(node);
            ctx.run_later(FAREWELL, move |membership, _| membership.deps.bridge.remove_peer(node));
        }
        if ring.map().removed.contains(&me) {
            ctx.run_later(DRAIN, |membership, _| membership.fatal.removed());
        } else if self.phase == Phase::Starting && self.has_just_joined() {
            self.admit(ctx);
        }
    }

    /// Whether the map names this store as that of a new node, which has no votes to forget.
    pub(super) fn has_just_joined(&self) -> bool {
        let own = self.ring.node(self.settings.me).filter(|node| node.state == NodeState::Joined);
        own.is_some_and(|node| node.store == self.own.store) && self.identity().learner().is_none()
    }

    /// Tells a peer this node's epoch, unless the ring has never changed.
    pub(super) fn send_epoch(&self, peer: NodeId) {
        let epoch = self.ring.epoch();
        if epoch > 0 {
            self.deps.bridge.send(peer, &RingEpoch { epoch }.into(), Cause::NONE);
        }
    }
}
