//! The client front end's links to the front ends and the change feeds of all nodes.

use actix::Recipient;
use simpledynamo_protocol::{
    message::{Envelope, Message},
    ring::NodeId,
};
use std::sync::Arc;
use tokio::sync::{broadcast, mpsc};

/// Client front end → notifier: sends a message to some peers. It stays in order with each
/// [`Broadcast`](super::Broadcast).
#[derive(actix::Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct SendToPeers(pub Vec<NodeId>, pub Message);

/// The channels that connect the client front end with other nodes.
#[derive(Clone)]
pub struct ClientLinks {
    /// The node's incarnation.
    pub incarnation: u64,
    /// The number of replicas that must have a record before every read sees it.
    pub quorum: usize,
    /// Sends messages.
    pub send: Recipient<SendToPeers>,
    /// Published messages, queries, answers and changes, in the order of their arrival.
    pub inbound: broadcast::Sender<Arc<Envelope>>,
    /// Starts or renews a node's subscription to this node's change feed.
    pub subscribe: mpsc::Sender<NodeId>,
}
