//! Invariant: a node confirms a tail's epoch only under the quorums by which the tail has asked.

use simpledynamo_protocol::{
    message::{Message, RpcId},
    ring::NodeId,
};
use std::collections::BTreeMap;

/// The stamp of each tail's requests for a confirmation.
#[derive(Default)]
pub(super) struct Confirmations(BTreeMap<(NodeId, RpcId), u64>);

impl Confirmations {
    pub(super) fn check(
        &mut self,
        (from, to): (NodeId, NodeId),
        (message, stamp): (&Message, u64),
    ) -> Result<(), &'static str> {
        match message {
            Message::Confirm(request) => {
                self.0.insert((from, request.rpc), stamp);
                Ok(())
            }
            Message::Confirmed(response)
                if self.0.get(&(to, response.rpc)).is_some_and(|asked| *asked != stamp) =>
            {
                Err("a confirmation has the stamp of its request")
            }
            _ => Ok(()),
        }
    }
}
