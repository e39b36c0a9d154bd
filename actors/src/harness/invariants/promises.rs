//! Invariant: after a promise, a replica accepts no lower ballot, even after a crash or the loss of
//! its store (Paxos, P1a). Records from catch-up are exempt, because they are already chosen.
//!
//! Messages are ordered only within a connection. So promises are compared with each other per
//! peer, and with durable writes across all peers.

use simpledynamo_protocol::{
    message::Message,
    record::{
        Key,
        ballot::{Ballot, Stamp},
    },
    ring::NodeId,
};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Promises {
    /// The highest ballot that each replica has promised to any peer.
    highest: BTreeMap<(NodeId, Key), Ballot>,
    /// The last ballot that each replica has promised to each peer.
    last: BTreeMap<(NodeId, NodeId, Key), Ballot>,
}

impl Promises {
    pub(super) fn check(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
    ) -> Result<(), &'static str> {
        let Message::Promise(promise) = message else { return Ok(()) };
        let highest = self.highest.entry((from, promise.key.clone())).or_default();
        *highest = (*highest).max(promise.ballot);
        let last = self.last.entry((from, to, promise.key.clone())).or_default();
        if promise.ballot < *last {
            return Err("a promise is never taken back");
        }
        *last = promise.ballot;
        Ok(())
    }

    /// Checks that a stored record violates no promise. Not for records from catch-up.
    pub(super) fn accepted(&self, at: NodeId, key: &Key, stamp: Stamp) -> Result<(), &'static str> {
        let highest = self.highest.get(&(at, key.clone())).copied().unwrap_or_default();
        if stamp.ballot < highest { Err("nothing is accepted below a promise") } else { Ok(()) }
    }
}
