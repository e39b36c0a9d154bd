//! The current ring: the newest ring map that this node has stored durably.
//!
//! Each actor keeps its own copy, and [refreshes](CurrentRing::refresh) it between two messages.
//! An actor whose copy is outdated is safe, because replicas refuse its stamps.

use parking_lot::{Mutex, RwLock};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// Cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct CurrentRing(Arc<RingCell>);

#[derive(Debug)]
struct RingCell {
    epoch: AtomicU64,
    ring: RwLock<Ring>,
    /// One channel for each subscriber. A shared channel wakes its receivers in random order, which
    /// would make a simulation irreproducible.
    subscribers: Mutex<Vec<watch::Sender<Ring>>>,
    /// The epoch that each peer has last reported.
    peer_epochs: Mutex<BTreeMap<NodeId, u64>>,
}

impl CurrentRing {
    #[must_use]
    pub fn new(ring: Ring) -> CurrentRing {
        let (epoch, (subscribers, peer_epochs)) = (ring.epoch().into(), Default::default());
        CurrentRing(Arc::new(RingCell { epoch, ring: RwLock::new(ring), subscribers, peer_epochs }))
    }

    #[must_use]
    pub fn get(&self) -> Ring {
        self.0.ring.read().clone()
    }

    #[must_use]
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.0.epoch.load(Ordering::SeqCst)
    }

    /// Returns the current ring if it is newer than `known`. Cheap enough for every request.
    #[must_use]
    #[inline]
    pub fn newer_than(&self, known: &Ring) -> Option<Ring> {
        (self.epoch() > known.epoch()).then(|| self.get())
    }

    /// Replaces `known` by the current ring. Returns whether it was outdated.
    #[inline]
    pub fn refresh(&self, known: &mut Ring) -> bool {
        self.newer_than(known).map(|newer| *known = newer).is_some()
    }

    /// Returns a receiver that is notified of each later map.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Ring> {
        let mut subscribers = self.0.subscribers.lock();
        let (sender, receiver) = watch::channel(self.get());
        subscribers.retain(|subscriber| !subscriber.is_closed());
        subscribers.push(sender);
        receiver
    }

    /// Notes the epoch that a peer has reported.
    pub fn note_peer_epoch(&self, peer: NodeId, epoch: u64) {
        self.0.peer_epochs.lock().insert(peer, epoch);
    }

    /// The removed nodes, if every peer of `me` has reported the current map or a later one.
    pub fn removed_everywhere(&self, me: NodeId) -> Vec<NodeId> {
        let (ring, epochs) = (self.get(), self.0.peer_epochs.lock());
        let knows = |node| node == me || epochs.get(&node).is_some_and(|it| *it >= ring.epoch());
        let is_known = ring.nodes().all(knows);
        ring.map().removed.iter().copied().filter(|_| is_known).collect()
    }

    /// Puts a newer map in effect. It must be durable.
    pub fn publish(&self, ring: Ring) {
        // The epoch changes under the lock, so that no thread uses a map that another thread's
        // check of the epoch would miss.
        let (mut subscribers, mut current) = (self.0.subscribers.lock(), self.0.ring.write());
        self.0.epoch.store(ring.epoch(), Ordering::SeqCst);
        *current = ring.clone();
        drop(current);
        subscribers.retain(|subscriber| subscriber.send(ring.clone()).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, poll, stream::FuturesUnordered};

    #[tokio::test]
    async fn subscribers_are_woken_in_order() {
        let first = Ring::new([NodeId(1)], 1);
        let current = CurrentRing::new(first.clone());
        let mut woken = FuturesUnordered::from_iter((0..32).map(|number| {
            let mut maps = current.subscribe();
            async move { maps.changed().await.map(|()| number).unwrap() }
        }));
        assert!(poll!(woken.next()).is_pending());
        current.publish(Ring::of(first.map().successor()).unwrap());
        assert_eq!(woken.collect::<Vec<_>>().await, Vec::from_iter(0..32));
    }
}
