//! Invariant: a replica votes only on requests whose stamp is at least its range's `since`, and at
//! most its own epoch.
//!
//! The lower bound is judged when the request arrives, and the upper one when the vote is sent.

use simpledynamo_protocol::{
    message::{AskGrid, AskLists, Message, RangeLists, RpcId},
    record::ballot::{Ballot, Stamp},
    ring::{NodeId, Ring},
};
use std::collections::BTreeMap;

/// What a request and its vote have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestId {
    Prepare(Ballot),
    Accept(Stamp),
    Read(RpcId),
}

/// For each replica, caller and request, the lowest stamp that was not outdated when it arrived.
#[derive(Default)]
pub(super) struct Fence(BTreeMap<(NodeId, NodeId, RequestId), Option<u64>>);

impl Fence {
    /// `ring` is the map of the receiver.
    pub(super) fn arrived(
        &mut self,
        (from, to): (NodeId, NodeId),
        (message, epoch): (&Message, u64),
        ring: &Ring,
    ) {
        if let Message::AskLists(AskLists { requests }) = message {
            for (request, epoch) in requests.clone() {
                self.arrived((from, to), (&request.into(), epoch), ring);
            }
            return;
        }
        let (id, range) = match message {
            Message::Prepare(it) => (RequestId::Prepare(it.ballot), ring.locate(&it.key)),
            Message::Accept(it) => (RequestId::Accept(it.record.stamp), ring.locate(&it.key)),
            Message::AcceptIf(it) => (RequestId::Accept(it.record.stamp), ring.locate(&it.key)),
            Message::Query(it) => (RequestId::Read(it.rpc), ring.locate(&it.key)),
            Message::AskDigests(it) | Message::AskGrid(AskGrid(it)) => {
                (RequestId::Read(it.rpc), ring.range(it.range))
            }
            Message::AskList(it) => (RequestId::Read(it.rpc), ring.range(it.range)),
            Message::AskRows(it) => (RequestId::Read(it.rpc), ring.range(it.range)),
            _ => return,
        };
        let lowest = self.0.entry((to, from, id)).or_default();
        if epoch >= range.since {
            *lowest = Some(lowest.map_or(epoch, |lowest| lowest.min(epoch)));
        }
    }

    /// `epoch` is that of the sender's map.
    pub(super) fn check(
        &self,
        (from, to): (NodeId, NodeId),
        message: &Message,
        epoch: u64,
    ) -> Result<(), &'static str> {
        if let Message::RangeLists(RangeLists { responses }) = message {
            let check = |listed| self.check((from, to), &Message::Listed(listed), epoch);
            return responses.iter().cloned().try_for_each(check);
        }
        let id = match message {
            Message::Promise(it) => RequestId::Prepare(it.ballot),
            Message::Accepted(it) => RequestId::Accept(it.stamp),
            Message::State(it) => RequestId::Read(it.rpc),
            Message::Digests(it) if it.votes => RequestId::Read(it.rpc),
            Message::Listed(it) if it.votes => RequestId::Read(it.rpc),
            _ => return Ok(()),
        };
        match self.0.get(&(from, to, id)) {
            Some(None) => Err("no replica answers a stamp from before its range's last change"),
            Some(Some(stamp)) if *stamp > epoch => {
                Err("no replica answers a stamp above its epoch")
            }
            _ => Ok(()),
        }
    }
}
