//! Forwarding: a delivery runs at the first unsuspected replica of its receiver that can run it.
//!
//! The deliveries to one receiver thus meet in one node's queue, instead of conflicting. Forwarding
//! decides only about delays, because any number of nodes may run the same delivery.

use super::{DeliveryProgress, Outbox, Turn, deliveries::first_receiver};
use crate::{
    broken::{Rule, is_broken},
    messages::FromNode,
};
use simpledynamo_data::{
    entity::{self, topics},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    message::{
        Message,
        deliveries::{Deliver, Delivered},
    },
    ring::NodeId,
};
use std::{rc::Rc, sync::Arc};
use tokio::sync::{Semaphore, mpsc};

/// A delivery to more receivers stays with its sender, the one key that all its batches need.
const RECEIVERS_MAX: usize = 8;
/// The most requests of peers that wait for this node. A peer repeats a further one.
pub(crate) const FORWARDED_MAX: usize = 8_192;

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
                true => Some(self.deliver_here(sender, receivers, None, turn.is_suspect).await),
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
        nodes.retain(|node| *node == self.me || self.accepts_deliveries(*node));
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

    fn accepts_deliveries(&self, node: NodeId) -> bool {
        self.peers.of(node).is_some_and(|peer| peer.status.ready)
    }

    /// Returns `None` if `node` declines the delivery, or does not answer.
    async fn forward(
        &self,
        node: NodeId,
        sender: &Key,
        receivers: &[Key],
        turn: &mut Turn,
    ) -> Option<DeliveryProgress> {
        // A message may have stopped that node, and must not stop a second one.
        let is_suspect = |has_timed_out: bool| {
            turn.is_suspect || (has_timed_out && !is_broken(Rule::UnansweredIsSuspect))
        };
        let request = |rpc, has_timed_out| {
            let (sender, receivers) = (sender.clone(), receivers.to_vec());
            Deliver { sender, rpc, receivers, is_suspect: is_suspect(has_timed_out) }.into()
        };
        let end = self.forwarded.call(&self.replicas, node, request).await;
        turn.is_suspect = is_suspect(end.has_timed_out);
        end.response.flatten()
    }

    /// Handles the requests and the responses of peers.
    pub(super) async fn serve_peers(self: Rc<Self>, mut inbox: mpsc::Receiver<FromNode>) {
        let capacity = Arc::new(Semaphore::new(FORWARDED_MAX));
        while let Some(FromNode { from, message, cause, .. }) = inbox.recv().await {
            match message {
                Message::Delivered(it) => self.forwarded.respond(from, it.rpc, it.progress),
                Message::Delegated(it) => self.delegation.calls.respond(from, it.rpc, it.result),
                Message::Delegate(request) => self.serve_delegation(from, request, cause),
                Message::Deliver(request)
                    if let Ok(permit) = capacity.clone().try_acquire_owned() =>
                {
                    let outbox = self.clone();
                    tokio::task::spawn_local(async move {
                        let response = outbox.serve(request).await;
                        outbox.forwarded.bridge.send(from, &response.into(), cause);
                        drop(permit);
                    });
                }
                _ => {}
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
            true => Some(self.deliver_here(&sender, &receivers, None, is_suspect).await),
            false => None,
        };
        Delivered { sender, rpc, progress }
    }
}
