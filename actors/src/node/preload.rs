//! Preloading: fills the data directory of a node that has never run, for an offline restore.
//!
//! Each key gets version 1 under the first ballot of its first replica, identically on all
//! replicas. A running cluster could reach the same state by writing every key once and stopping.
//! That ballot's round is stored as used, so no node uses it again.
//!
//! Caveat: this does not work with chains, where a record's ballot contains its chain's epoch.

use crate::{
    common::clock::Clock,
    node::{StartError, expected},
    settings::{Durability, Replication, Settings},
    storage::{NodeStore, Store, boot_id},
};
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    record::{
        Datum, Key, Record, RecordPages,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::{NodeId, RangeId, Ring},
};
use std::{collections::BTreeMap, io, sync::Arc};

const ROUND: u64 = 1;
/// The writes and the bytes at which a commit is full.
const BATCH: usize = 4_096;
const BATCH_BYTES: usize = 4 << 20;
const PAGES_PER_WRITE: usize = 64;

pub struct Preload {
    ring: Ring,
    /// This node's ranges, each with its first replica.
    coordinators: BTreeMap<RangeId, NodeId>,
    parts: NodeStore,
    batch: Vec<Write>,
    batch_bytes: usize,
}

impl Preload {
    /// Creates the data directory. Fails if it exists, or if the cluster uses chains.
    pub fn begin(settings: &Settings) -> Result<Preload, StartError> {
        let refused = |why: String| StartError::Io(io::Error::other(why));
        let dir = &settings.data_dir;
        if settings.replication == Replication::Chain {
            return Err(refused(
                "the cluster uses chains: start it, and restore into the running cluster"
                    .to_owned(),
            ));
        }
        if dir.try_exists()? {
            return Err(refused(format!("{} already exists", dir.display())));
        }
        settings.ring.map().placement.activate().map_err(io::Error::other)?;
        let salt = getrandom::u64().map_err(io::Error::other)?;
        let expected = expected(settings, boot_id(), &Clock::system(), salt);
        let ring = settings.ring.clone();
        let of = |range| Some((range, *ring.preference_list(range).first()?));
        let coordinators = ring.ranges_of(settings.me).into_iter().filter_map(of).collect();
        let mut parts = NodeStore::open_with(dir, &expected, settings.into())?;
        parts.identity.mark_preloaded()?;
        Ok(Preload { ring, coordinators, parts, batch: Vec::new(), batch_bytes: 0 })
    }

    /// Adds a key if this node is one of its replicas. A key must not be added twice with different
    /// values. A paged collection must be unsealed, so that all replicas name its pages alike.
    pub fn put(&mut self, key: &Key, datum: &Datum) -> Result<(), StartError> {
        let Some(node) = self.coordinators.get(&self.ring.range_of(key)) else { return Ok(()) };
        let stamp = Stamp { ballot: Ballot { round: ROUND, node: *node }, version: 1 };
        let mut record = Record::new(stamp, datum.clone(), DedupTable::default());
        if datum.root().is_some() {
            // The pages may be too many for one commit, so the record does not carry them.
            record.pages = Some(Arc::new(RecordPages { previous: stamp, new: Vec::new() }));
            let mut pages = record.datum.seal(stamp.into()).into_iter().peekable();
            while pages.peek().is_some() {
                let some: Vec<_> = pages.by_ref().take(PAGES_PER_WRITE).collect();
                let bytes = some.iter().map(|(_, page)| page.len()).sum();
                self.add(Write::Pages(key.clone(), PageWrite::Add(some)), bytes)?;
            }
        }
        let bytes = record.datum.size();
        self.add(Write::Put(key.clone(), record), bytes)
    }

    fn add(&mut self, write: Write, bytes: usize) -> Result<(), StartError> {
        self.batch.push(write);
        self.batch_bytes += bytes;
        let is_full = self.batch.len() >= BATCH || self.batch_bytes >= BATCH_BYTES;
        if is_full { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> Result<(), StartError> {
        self.parts.store.commit(&self.batch, Durability::Os)?;
        self.batch.clear();
        self.batch_bytes = 0;
        Ok(())
    }

    /// Makes everything durable, so that the node can be started.
    pub fn end(mut self) -> Result<(), StartError> {
        self.batch.push(Write::Ceiling(ROUND));
        self.commit()?;
        self.parts.store.settle()?;
        self.parts.identity.synced()?;
        Ok(self.parts.identity.stop_clean()?)
    }
}
