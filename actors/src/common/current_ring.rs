//! The current ring: the newest ring map that this node has stored durably.
//!
//! Each actor keeps its own copy, and [refreshes](CurrentRing::refresh) it between two messages.
//! An actor whose copy is outdated is safe, because replicas refuse its stamps.

use parking_lot::Mutex;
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
    ring: watch::Sender<Ring>,
    /// The epoch that each peer has last reported.
    peer_epochs: Mutex<BTreeMap<NodeId, u64>>,
}

impl CurrentRing {
    #[must_use]
    pub fn new(ring: Ring) -> CurrentRing {
        let (epoch, peer_epochs) = (ring.epoch().into(), Mutex::default());
        CurrentRing(Arc::new(RingCell { epoch, ring: watch::Sender::new(ring), peer_epochs }))
    }

    #[must_use]
    pub fn get(&self) -> Ring {
        self.0.ring.borrow().clone()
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
        self.0.ring.subscribe()
    }

    /// Notes the epoch that a peer has reported.
    pub(crate) fn note_peer_epoch(&self, peer: NodeId, epoch: u64) {
        self.0.peer_epochs.lock().insert(peer, epoch);
    }

    /// The removed nodes, if every peer of `me` has reported the current map or a later one.
    pub(crate) fn removed_everywhere(&self, me: NodeId) -> Vec<NodeId> {
        let (ring, epochs) = (self.get(), self.0.peer_epochs.lock());
        let knows = |node| node == me || epochs.get(&node).is_some_and(|it| *it >= ring.epoch());
        let is_known = ring.nodes().all(knows);
        ring.map().removed.iter().copied().filter(|_| is_known).collect()
    }

    /// Puts a newer map in effect. It must be durable.
    pub fn publish(&self, ring: Ring) {
        // The epoch changes under the lock, so that no thread uses a map that another thread's
        // check of the epoch would miss.
        self.0.ring.send_modify(|current| {
            self.0.epoch.store(ring.epoch(), Ordering::SeqCst);
            *current = ring;
        });
    }
}
