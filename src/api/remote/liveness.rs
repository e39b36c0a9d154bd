//! Liveness events: the differences between successive tables of the failure detector.

use crate::api::Ring;
use futures::{Stream, StreamExt, stream};
use simpledynamo_actors::messages::{Liveness, RemoteRequest, SubscribeLiveness};
use simpledynamo_protocol::ring::NodeId;
use std::collections::BTreeMap;
use tokio::sync::watch;

type Table = BTreeMap<NodeId, Liveness>;

/// A change of another node, in the opinion of this node's failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LivenessEvent {
    /// The node is not suspected. This is also the initial state.
    Trusted(u32),
    /// The node has not answered in time. It may be dead, slow or partitioned.
    Suspected(u32),
    /// The node has left the ring.
    Removed(u32),
}

impl Ring {
    /// Returns the current liveness of each other node, and then the changes. An actor subscribes
    /// with `ctx.add_stream(ring.liveness())`.
    ///
    /// A slow reader misses the changes that were undone meanwhile. The stream ends when this node
    /// stops, and is empty for a client.
    pub fn liveness(&self) -> impl Stream<Item = LivenessEvent> + Send + Unpin + use<> {
        let (sender, tables) = watch::channel(Table::new());
        self.request_remote(RemoteRequest::Subscribe(SubscribeLiveness(sender)));
        let events = stream::unfold((tables, Table::new()), |(mut tables, old)| async move {
            tables.changed().await.ok()?;
            let new = tables.borrow_and_update().clone();
            Some((stream::iter(changes(&old, &new)), (tables, new)))
        });
        events.flatten().fuse().boxed()
    }
}

fn changes(old: &Table, new: &Table) -> Vec<LivenessEvent> {
    let changed = new.iter().filter(|(node, liveness)| old.get(node) != Some(liveness));
    let changed = changed.map(|(node, liveness)| match liveness {
        Liveness::Suspected => LivenessEvent::Suspected(node.0),
        _ => LivenessEvent::Trusted(node.0),
    });
    let removed = old.keys().filter(|node| !new.contains_key(node));
    changed.chain(removed.map(|node| LivenessEvent::Removed(node.0))).collect()
}
