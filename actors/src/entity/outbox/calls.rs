//! Calls to peers: a request is repeated until its node responds, is suspected or has had enough.

use super::Replicas;
use crate::{
    bridge::{BridgeSender, Sent},
    common::peer_calls::AwaitedCalls,
    flow::Cause,
};
use simpledynamo_protocol::{
    message::{Message, RpcId},
    ring::NodeId,
};
use tokio::time::sleep;

/// How often a request goes to one node. The waits double, and outlast a wait for admission.
const REQUESTS_MAX: u32 = 6;

/// The calls whose responses have the type `R`.
pub(crate) struct RepeatedCalls<R> {
    pub(super) bridge: BridgeSender,
    calls: AwaitedCalls<R>,
}

pub(super) struct CallEnd<R> {
    pub(super) response: Option<R>,
    /// Whether a request has stayed unanswered. Without that and a response, none was sent.
    pub(super) has_timed_out: bool,
}

impl<R> RepeatedCalls<R> {
    pub(crate) fn new(bridge: BridgeSender, first: RpcId) -> RepeatedCalls<R> {
        RepeatedCalls { bridge, calls: AwaitedCalls::new(first) }
    }

    /// `request` gets the call's id, and whether an earlier request has timed out.
    pub(super) async fn call(
        &self,
        replicas: &Replicas,
        node: NodeId,
        request: impl Fn(RpcId, bool) -> Message,
    ) -> CallEnd<R> {
        // A repeated request may get several responses, of which the first counts.
        let mut call = self.calls.open(1);
        let mut has_timed_out = false;
        for round in 0..REQUESTS_MAX {
            if self.bridge.send(node, &request(call.rpc, has_timed_out), Cause::NONE)
                != Sent::Queued
            {
                replicas.check(node);
                break;
            }
            let is_suspected = tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                Some((_, response)) = call.responses.recv() => {
                    return CallEnd { response: Some(response), has_timed_out };
                }
                () = replicas.suspected.wait_for(|nodes| nodes.contains(&node)) => true,
                () = sleep(replicas.stagger() * (1 << round)) => false,
            };
            has_timed_out = true;
            if is_suspected {
                break;
            }
            replicas.check(node);
        }
        CallEnd { response: None, has_timed_out }
    }

    pub(super) fn respond(&self, from: NodeId, rpc: RpcId, response: R) {
        self.calls.respond(from, rpc, response);
    }
}
