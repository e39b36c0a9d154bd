//! Calls to peers: a request is repeated until its node responds, is suspected or has had enough.

use super::Replicas;
use crate::{
    bridge::{BridgeSender, Sent},
    flow::Cause,
};
use simpledynamo_protocol::{
    message::{Message, RpcId},
    ring::NodeId,
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};
use tokio::{sync::oneshot, time::sleep};

/// How often a request goes to one node. The waits double, and outlast a wait for admission.
const REQUESTS_MAX: u32 = 6;

/// The calls whose responses have the type `R`.
pub(crate) struct PeerCalls<R> {
    pub(super) bridge: BridgeSender,
    last: Cell<RpcId>,
    pending: RefCell<BTreeMap<RpcId, oneshot::Sender<R>>>,
}

pub(super) struct CallEnd<R> {
    pub(super) response: Option<R>,
    /// Whether a request has stayed unanswered. Without that and a response, none was sent.
    pub(super) has_timed_out: bool,
}

impl<R> PeerCalls<R> {
    pub(crate) fn new(bridge: BridgeSender, first: RpcId) -> PeerCalls<R> {
        PeerCalls { bridge, last: Cell::new(first), pending: RefCell::default() }
    }

    /// `request` gets the call's id, and whether an earlier request has timed out.
    pub(super) async fn call(
        &self,
        replicas: &Replicas,
        node: NodeId,
        request: impl Fn(RpcId, bool) -> Message,
    ) -> CallEnd<R> {
        self.last.update(|last| RpcId { n: last.n + 1, ..last });
        let rpc = self.last.get();
        let (reply, mut response) = oneshot::channel();
        self.pending.borrow_mut().insert(rpc, reply);
        let mut has_timed_out = false;
        for round in 0..REQUESTS_MAX {
            if self.bridge.send(node, &request(rpc, has_timed_out), Cause::NONE) != Sent::Queued {
                replicas.check(node);
                break;
            }
            let is_suspected = tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                it = &mut response => return CallEnd { response: it.ok(), has_timed_out },
                () = replicas.suspected.wait_for(|nodes| nodes.contains(&node)) => true,
                () = sleep(replicas.stagger() * (1 << round)) => false,
            };
            has_timed_out = true;
            if is_suspected {
                break;
            }
            replicas.check(node);
        }
        self.pending.borrow_mut().remove(&rpc);
        CallEnd { response: None, has_timed_out }
    }

    /// A repeated request may get several responses, of which the first counts.
    pub(super) fn respond(&self, rpc: RpcId, response: R) {
        let reply = self.pending.borrow_mut().remove(&rpc);
        let _ = reply.map(|reply| reply.send(response));
    }
}
