//! Keeps the peers' copies of this node's [subscription
//! filter](simpledynamo_protocol::clients::subscriptions) current, once the ring is large.

use super::Shared;
use futures::future::join_all;
use simpledynamo_protocol::{
    clients::{
        TICK,
        subscriptions::{LogPosition, PeerFilters},
    },
    message::ClientQuery,
    ring::NodeId,
};
use std::cell::{Cell, RefCell};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

/// How often one round sends an update to a peer.
const UPDATE_TRIES: usize = 3;

#[derive(Default)]
pub(crate) struct ChannelFilters {
    pub(super) peers: RefCell<PeerFilters>,
    /// Whether this node sends its filter. That outlasts a large ring, because peers keep their copies.
    is_sending: Cell<bool>,
    growth: Notify,
    /// The end of the log that all responsive peers have.
    acknowledged: watch::Sender<LogPosition>,
}

impl Shared {
    /// Runs until the node stops. Subscriptions that arrive during one round share the next.
    pub(crate) async fn send_filter(&self) {
        let (filters, log) = (&self.channel_filters, &self.pubsub.log);
        loop {
            // A timeout means that it is time to try the peers again that have not acknowledged.
            let _ = timeout(TICK, filters.growth.notified()).await;
            self.pubsub.compact_log();
            if self.ring().is_large() {
                filters.is_sending.set(true);
            }
            let end = log.borrow().end();
            if filters.is_sending.get() {
                join_all(self.topology.peer_ids().map(|peer| self.update_filter_at(peer))).await;
            }
            filters.acknowledged.send_replace(end);
        }
    }

    async fn update_filter_at(&self, peer: NodeId) {
        let log = &self.pubsub.log;
        let is_responsive = || self.queries.peers.borrow().is_responsive(peer);
        let update = || log.borrow().update_for(peer, self.node.clients.incarnation);
        // An update may be lost, or continue entries that the peer lacks.
        for _ in 0..UPDATE_TRIES {
            let Some(update) = is_responsive().then(update).flatten() else { return };
            let end = log.borrow().end();
            let Some(result) = self.ask_peers(vec![peer], ClientQuery::Filter(update)).await.pop()
            else {
                continue;
            };
            log.borrow_mut().acknowledge(peer, (result.count > 0).then_some(end));
            if result.count > 0 {
                return;
            }
        }
    }

    /// If some peer may not yet send this node the messages for all its subscriptions, returns a
    /// future that waits until the responsive peers do.
    pub(crate) fn filter_acknowledged(&self) -> Option<impl Future<Output = ()> + use<>> {
        let (filters, end) = (&self.channel_filters, self.pubsub.log.borrow().end());
        (filters.is_sending.get() && *filters.acknowledged.borrow() < end).then(|| {
            filters.growth.notify_one();
            let mut acknowledged = filters.acknowledged.subscribe();
            // `Err`: the node is stopping.
            async move { drop(acknowledged.wait_for(|acknowledged| *acknowledged >= end).await) }
        })
    }

    /// The peers that may have a subscriber of `channel`.
    pub(super) fn peers_for_channel(&self, channel: &[u8]) -> Vec<NodeId> {
        let mut filters = self.channel_filters.peers.borrow_mut();
        filters.retain_current(|peer| Some(self.node.peers.of(peer)?.status.incarnation));
        self.topology.peer_ids().filter(filters.matcher(channel)).collect()
    }
}
