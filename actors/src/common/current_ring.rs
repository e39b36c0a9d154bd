//! The current ring: the newest ring map that this node has stored durably.
//!
//! Each actor keeps its own copy, and [refreshes](CurrentRing::refresh) it between two messages.
//! An actor whose copy is outdated is safe, because replicas refuse its stamps.

use simpledynamo_protocol::ring::Ring;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::watch;

/// Cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct CurrentRing(Arc<(AtomicU64, watch::Sender<Ring>)>);

impl CurrentRing {
    #[must_use]
    pub fn new(ring: Ring) -> CurrentRing {
        CurrentRing(Arc::new((ring.epoch().into(), watch::Sender::new(ring))))
    }

    #[must_use]
    pub fn get(&self) -> Ring {
        self.0.1.borrow().clone()
    }

    #[must_use]
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.0.0.load(Ordering::SeqCst)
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
        self.0.1.subscribe()
    }

    /// Puts a newer map in effect. It must be durable.
    pub fn publish(&self, ring: Ring) {
        // The epoch changes under the lock, so that no thread uses a map that another thread's
        // check of the epoch would miss.
        self.0.1.send_modify(|current| {
            self.0.0.store(ring.epoch(), Ordering::SeqCst);
            *current = ring;
        });
    }
}
