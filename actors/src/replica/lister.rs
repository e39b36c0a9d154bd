//! Lister: the thread that reads the listings of anti-entropy and the sweep, which would otherwise
//! delay commits.
//!
//! The writer admits a request after the preceding commits, so a listing has at least those. Its
//! rows may be newer than its absent floor, which only makes a collected tombstone look missing.

use super::{Committed, PendingAnswer, Replica, listing};
use crate::{
    common::{current_ring::CurrentRing, metrics::Metrics, threads::claim_thread},
    storage::{Store, StoreError, fatal::Fatal},
};
use actix::Addr;
use simpledynamo_protocol::{
    message::{AskList, Listed},
    register::catchup::CHECKS_MAX,
    ring::{NodeId, Ring},
};
use std::{
    io,
    sync::{Arc, mpsc},
    thread,
};

/// Enough for the passes of 16 nodes.
const QUEUED_MAX: usize = 16 * CHECKS_MAX;

/// A request, with the writer's state when it was admitted.
pub(super) struct Listing {
    pub(super) to: NodeId,
    pub(super) request: AskList,
    pub(super) ring: Ring,
    pub(super) votes: bool,
    pub(super) absent_floor: u64,
}

impl Listing {
    pub(super) fn read(&self, store: &dyn Store, metrics: &Metrics) -> Result<Listed, StoreError> {
        let listed =
            listing::list(store, &self.ring, &self.request, self.votes, self.absent_floor)?;
        metrics.listed_rows.add(listed.rows.len());
        Ok(listed)
    }

    /// As for a query, the map is checked after the read: the range may have moved, and its rows may
    /// be deleted.
    fn read_fenced(
        &self,
        store: &dyn Store,
        metrics: &Metrics,
        current: &CurrentRing,
    ) -> Result<Listed, StoreError> {
        let (mut listed, range) = (self.read(store, metrics)?, self.request.range);
        listed.votes &= current.get().range(range).since == self.ring.range(range).since;
        Ok(listed)
    }
}

/// Dropping it joins the thread, which keeps the store open.
pub(super) struct Lister(Option<(mpsc::SyncSender<Listing>, thread::JoinHandle<()>)>);

impl Lister {
    pub(super) fn spawn(
        store: Arc<dyn Store>,
        current: CurrentRing,
        metrics: Arc<Metrics>,
        fatal: Fatal,
        replica: Addr<Replica>,
    ) -> io::Result<Lister> {
        let (queue, listings) = mpsc::sync_channel::<Listing>(QUEUED_MAX);
        let main = move || {
            claim_thread();
            for listing in listings {
                let listed = match listing.read_fenced(&*store, &metrics, &current) {
                    Ok(listed) => listed,
                    Err(error) => return fatal.store(&error),
                };
                let answer = PendingAnswer {
                    to: listing.to,
                    message: listed.into(),
                    origin: Default::default(),
                    epoch: 0,
                };
                replica.do_send(Committed { out: vec![answer], in_sync: None });
            }
        };
        let thread = thread::Builder::new().name("lister".to_owned()).spawn(log::inherit(main))?;
        Ok(Lister(Some((queue, thread))))
    }

    /// A full queue drops the request, whose sender then repeats it.
    pub(super) fn enqueue(&self, listing: Listing) {
        if let Some((queue, _)) = &self.0 {
            let _ = queue.try_send(listing);
        }
    }
}

impl Drop for Lister {
    fn drop(&mut self) {
        if let Some((queue, thread)) = self.0.take() {
            drop(queue);
            // The panic hook has already reported a panic.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::VolatileStore;
    use simpledynamo_protocol::{message::RpcId, ring::RangeId};

    #[test]
    fn a_listing_is_no_vote_if_its_range_has_changed_in_the_queue() {
        let ring = Ring::new([1, 2, 3].map(NodeId), 3);
        let (current, mut next) = (CurrentRing::new(ring.clone()), ring.map().successor());
        let request = AskList { rpc: RpcId::default(), range: RangeId(0), from: 0, to: 9, rows: 1 };
        let listing = Listing { to: NodeId(1), request, ring, votes: true, absent_floor: 0 };
        let read = || listing.read_fenced(&VolatileStore::new(), &Metrics::default(), &current);
        assert!(read().unwrap().votes);
        next.split(4);
        current.publish(Ring::of(next).unwrap());
        assert!(!read().unwrap().votes);
    }
}
