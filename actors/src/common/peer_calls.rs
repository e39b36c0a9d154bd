//! Pending calls: gives each call to peers an RPC id, and matches the responses to it.

use simpledynamo_protocol::{message::RpcId, ring::NodeId};
use std::{cell::RefCell, collections::BTreeMap};
use tokio::sync::mpsc;

/// The pending calls of one actor, each with the state `T`.
pub(crate) struct PeerCalls<T> {
    last: RpcId,
    pub(crate) pending: BTreeMap<RpcId, T>,
}

impl<T> PeerCalls<T> {
    /// The ids count up from `first`.
    pub(crate) fn new(first: RpcId) -> PeerCalls<T> {
        PeerCalls { last: first, pending: BTreeMap::new() }
    }

    pub(crate) fn open(&mut self, state: impl FnOnce(RpcId) -> T) -> RpcId {
        self.last.n += 1;
        self.pending.insert(self.last, state(self.last));
        self.last
    }

    /// The id of the latest call.
    pub(crate) fn last(&self) -> RpcId {
        self.last
    }
}

/// Calls whose tasks await responses of the type `R`.
pub(crate) struct AwaitedCalls<R>(RefCell<PeerCalls<mpsc::Sender<(NodeId, R)>>>);

/// A call is pending until it is dropped. It gets several responses if it goes to several nodes, or
/// is repeated.
pub(crate) struct Call<'a, R> {
    calls: &'a AwaitedCalls<R>,
    pub(crate) rpc: RpcId,
    pub(crate) responses: mpsc::Receiver<(NodeId, R)>,
}

impl<R> AwaitedCalls<R> {
    pub(crate) fn new(first: RpcId) -> AwaitedCalls<R> {
        AwaitedCalls(RefCell::new(PeerCalls::new(first)))
    }

    /// Opens a call that keeps up to `unread_max` responses, at least 1, and drops further ones.
    pub(crate) fn open(&self, unread_max: usize) -> Call<'_, R> {
        let (sender, responses) = mpsc::channel(unread_max);
        let rpc = self.0.borrow_mut().open(|_| sender);
        Call { calls: self, rpc, responses }
    }

    pub(crate) fn respond(&self, from: NodeId, rpc: RpcId, response: R) {
        if let Some(call) = self.0.borrow().pending.get(&rpc) {
            let _ = call.try_send((from, response));
        }
    }
}

impl<R> Drop for Call<'_, R> {
    fn drop(&mut self) {
        self.calls.0.borrow_mut().pending.remove(&self.rpc);
    }
}
