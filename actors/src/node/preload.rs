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
    effect::Write,
    record::{
        Datum, Key, Record,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::{NodeId, RangeId, Ring},
};
use std::{collections::BTreeMap, io};

const ROUND: u64 = 1;
/// Records per commit.
const BATCH: usize = 4_096;

pub struct Preload {
    ring: Ring,
    /// This node's ranges, each with its first replica.
    coordinators: BTreeMap<RangeId, NodeId>,
    parts: NodeStore,
    batch: Vec<Write>,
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
        let salt = getrandom::u64().map_err(io::Error::other)?;
        let expected = expected(settings, boot_id(), &Clock::system(), salt);
        let ring = settings.ring.clone();
        let of = |range| Some((range, *ring.preference_list(range).first()?));
        let coordinators = ring.ranges_of(settings.me).into_iter().filter_map(of).collect();
        let parts = NodeStore::open_with(dir, &expected, settings.sync_method)?;
        Ok(Preload { ring, coordinators, parts, batch: Vec::new() })
    }

    /// Adds a key if this node is one of its replicas. A key must not be added twice with different
    /// values.
    pub fn put(&mut self, key: &Key, datum: &Datum) -> Result<(), StartError> {
        let Some(node) = self.coordinators.get(&self.ring.range_of(key)) else { return Ok(()) };
        let stamp = Stamp { ballot: Ballot { round: ROUND, node: *node }, version: 1 };
        let record =
            Record { stamp, datum: datum.clone(), dedup: DedupTable::default(), pages: None };
        self.batch.push(Write::Put(key.clone(), record));
        if self.batch.len() < BATCH { Ok(()) } else { self.commit() }
    }

    fn commit(&mut self) -> Result<(), StartError> {
        self.parts.store.commit(&self.batch, Durability::Os)?;
        self.batch.clear();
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
