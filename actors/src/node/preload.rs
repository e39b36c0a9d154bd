//! Filling the directory of a node that has never run.
//!
//! Each key gets the state of a first write under the first ballot of its first node, and all its nodes get the same. So the
//! directories are those of a ring in which every key was written once, by a coordinator that all replicas answered, and
//! that was stopped then: a state that rings reach by themselves. The ceiling says that this round is used up.
//!
//! Caveat: with chains a record's ballot names the epoch of its chain. Such directories cannot be filled.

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

/// The round under which all keys are written.
const ROUND: u64 = 1;
/// Records that are committed together.
const BATCH: usize = 4_096;

/// A directory that is being filled.
pub struct Preload {
    ring: Ring,
    /// The ranges that the node keeps, with their first nodes.
    coordinators: BTreeMap<RangeId, NodeId>,
    parts: NodeStore,
    batch: Vec<Write>,
}

impl Preload {
    /// Makes the directory that the settings name, which must not be there yet.
    ///
    /// # Errors
    /// It is there, the ring has chains, or the operating system's.
    pub fn begin(settings: &Settings) -> Result<Preload, StartError> {
        let refused = |why: String| StartError::Io(io::Error::other(why));
        let dir = &settings.data_dir;
        if settings.replication == Replication::Chain {
            return Err(refused("the ring has chains: start it, and restore into it".to_owned()));
        }
        if dir.try_exists()? {
            return Err(refused(format!("{} is there already", dir.display())));
        }
        let salt = getrandom::u64().map_err(io::Error::other)?;
        let expected = expected(settings, boot_id(), &Clock::system(), salt);
        let ring = settings.ring.clone();
        let of = |range| Some((range, *ring.preference_list(range).first()?));
        let coordinators = ring.ranges_of(settings.me).into_iter().filter_map(of).collect();
        let parts = NodeStore::open_with(dir, &expected, settings.sync_method)?;
        Ok(Preload { ring, coordinators, parts, batch: Vec::new() })
    }

    /// Adds a key, unless other nodes keep it. No key may come twice with different contents.
    ///
    /// # Errors
    /// The store's.
    pub fn put(&mut self, key: &Key, datum: &Datum) -> Result<(), StartError> {
        let Some(node) = self.coordinators.get(&self.ring.range_of(key)) else { return Ok(()) };
        let stamp = Stamp { ballot: Ballot { round: ROUND, node: *node }, version: 1 };
        let record = Record { stamp, datum: datum.clone(), recent: DedupTable::default() };
        self.batch.push(Write::Put(key.clone(), record));
        if self.batch.len() < BATCH { Ok(()) } else { self.commit() }
    }

    fn commit(&mut self) -> Result<(), StartError> {
        self.parts.store.commit(&self.batch, Durability::Os)?;
        self.batch.clear();
        Ok(())
    }

    /// Makes everything durable. The node can be started then.
    ///
    /// # Errors
    /// The store's.
    pub fn end(mut self) -> Result<(), StartError> {
        self.batch.push(Write::Ceiling(ROUND));
        self.commit()?;
        self.parts.store.settle()?;
        self.parts.identity.synced()?;
        Ok(self.parts.identity.stop_clean()?)
    }
}
