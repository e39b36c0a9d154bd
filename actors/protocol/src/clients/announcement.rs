//! The body of an `Awaited` notification, which tells other nodes that clients wait for a key.

use crate::{record::Value, ring::NodeId};
use std::time::Duration;

/// The state of one wait queue of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The node that has the queue.
    pub node: NodeId,
    /// What its clients wait for: a byte for the kind, and then the name of a consumer group.
    pub demand: Value,
    /// How long the oldest waiter has waited. `None` if the queue is empty.
    pub waited: Option<Duration>,
}

impl Announcement {
    /// Encodes the kind, the node id, the wait in microseconds (`u64::MAX` for `None`), and the group.
    #[must_use]
    pub fn encode(&self) -> Value {
        let (kind, group) = self.demand.split_at_checked(1).unwrap_or_default();
        let micros = self.waited.and_then(|waited| u64::try_from(waited.as_micros()).ok());
        let (node, micros) = (u64::from(self.node.0), micros.unwrap_or(u64::MAX));
        [kind, &node.to_le_bytes(), &micros.to_le_bytes(), group].concat().into()
    }

    /// Returns `None` for a malformed body, and for the empty body that entity watchers and older
    /// versions send.
    #[must_use]
    pub fn decode(body: &[u8]) -> Option<Announcement> {
        let (kind, rest) = body.split_at_checked(1)?;
        let (node, rest) = rest.split_first_chunk()?;
        let (micros, group) = rest.split_first_chunk()?;
        let node = NodeId(u64::from_le_bytes(*node).try_into().ok()?);
        let micros = Some(u64::from_le_bytes(*micros)).filter(|micros| *micros != u64::MAX);
        let demand = [kind, group].concat().into();
        Some(Announcement { node, demand, waited: micros.map(Duration::from_micros) })
    }
}
