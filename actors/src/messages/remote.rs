//! Messages between a program, the remote service of its node, and its remote actors.

use super::Liveness;
use crate::flow::Cause;
use simpledynamo_protocol::{
    message::{RemoteCall, RemoteErrorKind},
    record::{Key, Value},
    ring::NodeId,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

const QUEUE_BYTES: usize = 16 << 20;
const QUEUE_MESSAGES: usize = 8_192;

pub type RemoteResult = Result<Value, RemoteErrorKind>;

/// The capacity of a queue. A message holds its permit until it is answered or dropped.
pub struct QueueCapacity(Arc<Semaphore>);

impl Default for QueueCapacity {
    fn default() -> QueueCapacity {
        QueueCapacity(Arc::new(Semaphore::new(QUEUE_BYTES)))
    }
}

impl QueueCapacity {
    pub fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RemoteErrorKind> {
        let bytes = u32::try_from(bytes.max(QUEUE_BYTES / QUEUE_MESSAGES)).unwrap_or(u32::MAX);
        self.0.clone().try_acquire_many_owned(bytes).map_err(|_| RemoteErrorKind::QueueFull)
    }
}

/// A program's handle to the remote service.
#[derive(Clone)]
pub struct RemoteLink {
    /// Closes when the node stops.
    pub requests: mpsc::UnboundedSender<RemoteRequest>,
    /// The registered actors by name. Unset while the program starts them.
    pub inboxes: Arc<OnceLock<BTreeMap<Key, RemoteInbox>>>,
}

/// Program, remote actor → remote service.
pub enum RemoteRequest {
    Send(OutgoingCall, CallReceivers),
    Reply(IncomingCall, RemoteResult),
    Subscribe(SubscribeLiveness),
}

pub struct OutgoingCall {
    pub target: Key,
    pub body: Value,
    pub timeout: Duration,
    pub permit: OwnedSemaphorePermit,
}

/// The receivers of a call, with a channel if the caller wants replies.
pub enum CallReceivers {
    One(NodeId, Option<oneshot::Sender<RemoteResult>>),
    All(Option<oneshot::Sender<MulticastReplies>>),
}

pub type MulticastReplies = Vec<(NodeId, oneshot::Receiver<RemoteResult>)>;

/// The queue of a remote actor.
pub struct RemoteInbox {
    /// The names of the accepted message types.
    pub messages: Vec<&'static str>,
    pub capacity: QueueCapacity,
    pub queue: mpsc::UnboundedSender<IncomingCall>,
}

/// Remote service → remote actor.
pub struct IncomingCall {
    pub call: RemoteCall,
    /// The index in [`RemoteInbox::messages`].
    pub handler: usize,
    pub(crate) from: NodeId,
    pub(crate) cause: Cause,
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// Remote service → detector: publish the liveness of all peers until the receiver is dropped.
#[derive(actix::Message)]
#[rtype(result = "()")]
pub struct SubscribeLiveness(pub watch::Sender<BTreeMap<NodeId, Liveness>>);
