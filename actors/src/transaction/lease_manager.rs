//! Lease manager: the actor that runs a node's part of the [lease protocol](NodeLeases).

use crate::{
    bridge::BridgeSender,
    common::context::NodeContext,
    flow::Cause,
    messages::{AcquireLease, FromNode},
};
use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use simpledynamo_protocol::{
    message::RpcId,
    ring::Ring,
    transaction::leases::{LeaseEffect, NodeLeases, managers},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::sync::oneshot;

pub struct LeaseManager {
    leases: NodeLeases,
    node: NodeContext,
    request_timeout: Duration,
    ring: Ring,
    bridge: BridgeSender,
    /// This node's batches that wait for a lease.
    waiting: BTreeMap<RpcId, oneshot::Sender<bool>>,
    is_tick_scheduled: bool,
}

impl LeaseManager {
    #[must_use]
    pub fn new(
        mut leases: NodeLeases,
        node: NodeContext,
        bridge: BridgeSender,
        request_timeout: Duration,
    ) -> LeaseManager {
        let (ring, waiting) = (node.ring.get(), BTreeMap::new());
        leases.set_nodes(managers(&ring));
        LeaseManager {
            leases,
            node,
            request_timeout,
            ring,
            bridge,
            waiting,
            is_tick_scheduled: false,
        }
    }

    fn refresh_ring(&mut self) {
        if self.node.ring.refresh(&mut self.ring) {
            self.leases.set_nodes(managers(&self.ring));
        }
    }

    fn apply_effects(&mut self, ctx: &mut Context<Self>) {
        for effect in self.leases.take_effects() {
            match effect {
                LeaseEffect::Send(to, message) => {
                    self.bridge.send(to, &message, Cause::NONE);
                }
                LeaseEffect::Granted { id, waited } => {
                    if let Some(granted) = self.waiting.remove(&id) {
                        // A batch that has ended releases its lease in any case.
                        let _ = granted.send(waited);
                    }
                }
            }
        }
        // The timeout covers a round trip, and the interval until a request is repeated.
        self.leases.set_timeout(2 * self.node.peer_times.slowest().timeout(self.request_timeout));
        if let Some(interval) = self.leases.tick_interval().filter(|_| !self.is_tick_scheduled) {
            self.is_tick_scheduled = true;
            ctx.run_later(interval, |manager, ctx| {
                manager.is_tick_scheduled = false;
                manager.refresh_ring();
                manager.leases.tick();
                manager.apply_effects(ctx);
            });
        }
    }
}

impl Actor for LeaseManager {
    type Context = Context<Self>;
}

impl Handler<AcquireLease> for LeaseManager {
    type Result = ();

    fn handle(&mut self, request: AcquireLease, ctx: &mut Context<Self>) {
        self.refresh_ring();
        let id = self.leases.acquire(request.keys, request.is_brief);
        self.waiting.insert(id, request.granted);
        ctx.spawn(request.released.into_actor(self).map(move |_, manager, ctx| {
            manager.waiting.remove(&id);
            manager.leases.release(id);
            manager.apply_effects(ctx);
        }));
        self.apply_effects(ctx);
    }
}

impl Handler<FromNode> for LeaseManager {
    type Result = ();

    fn handle(&mut self, FromNode { from, message, .. }: FromNode, ctx: &mut Context<Self>) {
        self.leases.receive(from, message);
        self.apply_effects(ctx);
    }
}
