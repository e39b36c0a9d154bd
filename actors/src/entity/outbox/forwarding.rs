//! Forwarding: a delivery runs at the first unsuspected replica of its receiver that can run it.
//!
//! The deliveries to one receiver thus meet in one node's queue, instead of conflicting. Forwarding
//! decides only about delays, because any number of nodes may run the same delivery.

use super::{DeliveryProgress, Outbox, Turn, deliveries::first_receiver};
use crate::{
    bridge::{BridgeSender, Sent},
    broken::{Rule, is_broken},
    common::peer_status::PeerStatuses,
    flow::Cause,
    messages::FromNode,
};
use simpledynamo_data::{
    entity::{self, topics},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    message::{
        DataFormat, RpcId,
        deliveries::{Deliver, Delivered},
    },
    ring::NodeId,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::sleep,
};

/// A delivery to more receivers stays with its sender, the one key that all its batches need.
const RECEIVERS_MAX: usize = 8;
/// How often a request goes to one node. The waits double, and outlast a wait for admission.
const REQUESTS_MAX: u32 = 6;
/// The most requests of peers that wait for this node. A peer repeats a further one.
pub(crate) const FORWARDED_MAX: usize = 8_192;

pub(crate) struct Forwarding {
    bridge: BridgeSender,
    peers: PeerStatuses,
    last: Cell<RpcId>,
    pending: RefCell<BTreeMap<RpcId, oneshot::Sender<Option<DeliveryProgress>>>>,
}

impl Forwarding {
    pub(crate) fn new(bridge: BridgeSender, peers: PeerStatuses, first: RpcId) -> Forwarding {
        Forwarding { bridge, peers, last: Cell::new(first), pending: RefCell::default() }
    }

    fn accepts_requests(&self, node: NodeId) -> bool {
        let status = self.peers.of(node).map(|peer| peer.status);
        status.is_some_and(|it| it.ready && it.data_format >= DataFormat::Forwarding.wire())
    }
}

impl Outbox {
    /// Has the first node that can run a delivery do so.
    pub(super) async fn route(
        self: &Rc<Self>,
        sender: &Key,
        receivers: &[Key],
        turn: &mut Turn,
    ) -> DeliveryProgress {
        for node in self.candidates(sender, receivers, *turn) {
            let progress = match node == self.me {
                true => Some(self.deliver_here(sender, receivers, turn.is_suspect).await),
                false => self.forward(node, sender, receivers, turn).await,
            };
            if let Some(progress) = progress.filter(|it| *it != DeliveryProgress::UnknownMessage) {
                return progress;
            }
        }
        DeliveryProgress::UnknownMessage
    }

    /// The nodes that may run a delivery, best first. This node is always among them.
    fn candidates(&self, sender: &Key, receivers: &[Key], turn: Turn) -> Vec<NodeId> {
        let receiver = first_receiver(receivers).filter(|_| !is_broken(Rule::RunsAtReceiver));
        let mut nodes = receiver.map(|it| self.replicas.unsuspected(it)).unwrap_or_default();
        nodes.retain(|node| *node == self.me || self.forwarding.accepts_requests(*node));
        // The answers of a hot entity would conflict with its batches at any other node.
        let is_hot = self.running.is_hot(sender) && !is_broken(Rule::HotSenderStays);
        // The node that ran the last delivery may be the cause of its failure.
        let has_failed = turn.previous == Some(DeliveryProgress::Delayed);
        if is_hot || has_failed || receivers.len() > RECEIVERS_MAX {
            nodes.retain(|node| *node != self.me);
            nodes.insert(0, self.me);
        } else if !nodes.contains(&self.me) {
            nodes.push(self.me);
        }
        nodes
    }

    /// Returns `None` if `node` declines the delivery, or does not answer.
    async fn forward(
        &self,
        node: NodeId,
        sender: &Key,
        receivers: &[Key],
        turn: &mut Turn,
    ) -> Option<DeliveryProgress> {
        let Forwarding { bridge, last, pending, .. } = &self.forwarding;
        last.update(|last| RpcId { n: last.n + 1, ..last });
        let rpc = last.get();
        let (reply, mut answer) = oneshot::channel();
        pending.borrow_mut().insert(rpc, reply);
        let mut suspected = self.replicas.suspected.clone();
        for round in 0..REQUESTS_MAX {
            let (sender, receivers) = (sender.clone(), receivers.to_vec());
            let request = Deliver { sender, rpc, receivers, is_suspect: turn.is_suspect };
            if bridge.send(node, &request.into(), Cause::NONE) != Sent::Queued {
                self.replicas.check(node);
                break;
            }
            let is_suspected = tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                progress = &mut answer => return progress.ok().flatten(),
                _ = suspected.wait_for(|nodes| nodes.contains(&node)) => true,
                () = sleep(self.replicas.stagger() * (1 << round)) => false,
            };
            // A message may have stopped that node, and must not stop a second one.
            turn.is_suspect |= !is_broken(Rule::UnansweredIsSuspect);
            if is_suspected {
                break;
            }
            self.replicas.check(node);
        }
        pending.borrow_mut().remove(&rpc);
        None
    }

    /// Handles the requests and the responses of peers.
    pub(super) async fn serve_peers(self: Rc<Self>, mut inbox: mpsc::Receiver<FromNode>) {
        let capacity = Arc::new(Semaphore::new(FORWARDED_MAX));
        while let Some(FromNode { from, message, cause, .. }) = inbox.recv().await {
            if let Some(Delivered { rpc, progress, .. }) = message.extension() {
                let reply = self.forwarding.pending.borrow_mut().remove(&rpc);
                // A repeated request may get several responses.
                let _ = reply.map(|reply| reply.send(progress));
            } else if let Some(request) = message.extension()
                && let Ok(permit) = capacity.clone().try_acquire_owned()
            {
                let outbox = self.clone();
                tokio::task::spawn_local(async move {
                    let response = outbox.serve(request).await;
                    outbox.forwarding.bridge.send(from, &response.into(), cause);
                    drop(permit);
                });
            }
        }
    }

    async fn serve(self: &Rc<Self>, request: Deliver) -> Delivered {
        let Deliver { sender, rpc, receivers, is_suspect } = request;
        let is_known = |key: &Key| {
            let names = entity::names(Database::of(key).1);
            topics::is_topic(key) || names.and_then(|(name, _)| self.entities.find(name)).is_some()
        };
        // This node may be the one that is cut off.
        let can_reach = receivers.iter().chain([&sender]).all(|key| self.replicas.has_quorum(key));
        let can_run = can_reach && first_receiver(&receivers).is_some_and(is_known);
        let progress = match can_run {
            true => Some(self.deliver_here(&sender, &receivers, is_suspect).await),
            false => None,
        };
        Delivered { sender, rpc, progress }
    }
}
