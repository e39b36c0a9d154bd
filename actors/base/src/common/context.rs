//! Node context: the values that every actor of a node may need. It holds no actor's address.

use super::{
    admission::AdmissionControl, claim_feed::ClaimFeed, clock::Clock, current_ring::CurrentRing,
    expiration_feed::ExpirationFeed, metrics::Metrics, peer_times::PeerTimes,
};
use futures::future::{Either, FutureExt, ready};
use simpledynamo_protocol::ring::NodeId;
use std::sync::Arc;

#[derive(Clone)]
pub struct NodeContext {
    pub me: NodeId,
    pub incarnation: u64,
    pub clock: Clock,
    pub ring: CurrentRing,
    pub metrics: Arc<Metrics>,
    pub admission: AdmissionControl,
    pub peer_times: PeerTimes,
    pub expirations: ExpirationFeed,
    pub claims: ClaimFeed,
    /// False in a simulation.
    pub has_threads: bool,
}

impl NodeContext {
    /// Starts `work` on a blocking thread, or runs it immediately in a simulation. Dropping the
    /// future does not cancel it. The result is `None` if the node is stopping.
    pub fn offload<T, F>(&self, work: F) -> impl Future<Output = Option<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        if self.has_threads {
            Either::Left(tokio::task::spawn_blocking(log::inherit(work)).map(Result::ok))
        } else {
            Either::Right(ready(Some(work())))
        }
    }
}
