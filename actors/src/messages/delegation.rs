//! Executor → outbox: a command on entities that this node's program has declined.

use simpledynamo_data::entity::Decline;
use simpledynamo_protocol::{message::delegations::EntityCommand, outcome::Outcome};
use tokio::sync::{mpsc, oneshot};

/// The most commands that wait for their delegation to begin.
const QUEUED_MAX: usize = 8_192;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A caller waits for the message, and gets its refusal.
    Client,
    /// The outbox has the message, and repeats it after any error.
    Stored,
}

pub(crate) struct DelegationRequest {
    pub(crate) origin: Origin,
    pub(crate) command: EntityCommand,
    /// This node's decline.
    pub(crate) decline: Decline,
    pub(crate) reply: oneshot::Sender<Outcome>,
}

/// The queue of the node's task that asks the peers. The default has no such task.
#[derive(Clone, Default)]
pub struct Delegator(pub(crate) Option<mpsc::Sender<DelegationRequest>>);

impl Delegator {
    pub(crate) fn channel() -> (Delegator, mpsc::Receiver<DelegationRequest>) {
        let (sender, requests) = mpsc::channel(QUEUED_MAX);
        (Delegator(Some(sender)), requests)
    }
}
