//! Storage: the layer below the actors that keeps a node's records.
//!
//! [`Store`] is the replica's interface: point reads, atomic batches, and scans in ring order.
//! [`EngineStore`] implements it on disk, with a commit log in front of an LSM tree.
//! [`VolatileStore`] implements it in memory, with fault injection for tests. [`RecordCache`]
//! caches either. [`Identity`] records the directory's owner and incarnation, and whether
//! acknowledged writes may have been lost. [`NodeStore::open`] opens the durable parts in a
//! crash-safe order.
//!
//! | Entry in the data directory | Content |
//! |---|---|
//! | `lock` | locked by the running process, and holds its id |
//! | `identity.toml` | [`Identity`], replaced atomically |
//! | `store/` | the engine's files |
//! | `store.log/` | the commit log |
//! | `store.end` | the end mark: the number of the last acknowledged commit |
//! | `store.damaged-N/`, `store.damaged-N.log/` | a damaged store that incarnation N set aside; only [`Restore`] reads it |
//! | `store.damaged-N.restored` | an empty file, written by `dynamo restore-store` once it has restored that store |
//!
//! Reads may see a batch shortly before `commit` returns, but never before it is durable (with
//! [`Durability::Os`]: before it is in the page cache).
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![allow(missing_docs, reason = "only the other packages of the workspace use this one")]

mod accept_loss;
mod cache;
mod chain_row;
mod commit_log;
mod directory;
mod disk_waits;
mod durable;
mod end_mark;
mod engine;
mod error;
pub mod fatal;
mod flusher;
mod identity;
mod identity_file;
mod identity_summary;
mod kept;
mod legacy;
mod memtable;
mod open;
mod page_row;
mod restore;
mod row;
mod salvage;
#[cfg(test)]
#[path = "../../../tests/seeds/mod.rs"]
mod seeds;
mod set_aside;
pub mod space;
mod volatile;

pub use accept_loss::accept_loss;
pub use accept_loss::accept_loss_in;
pub use cache::{Cached, CachedStore, RecordCache};
pub use directory::DataDir;
pub use durable::EngineStore;
pub use end_mark::MarkState;
pub use error::{START_BYTES, StoreError};
pub use identity::{ExpectedIdentity, Identity, boot_id};
pub use identity_file::{IdentityLocation, MemoryIdentity};
pub use identity_summary::IdentitySummary;
pub use kept::{kept_stores, open_kept};
pub use open::{NodeStore, StoreOptions};
pub use restore::{Restore, Restored};
pub use row::check_key;
pub use row::{fuzz, fuzz_seed};
pub use set_aside::{damaged_stores, newest_unrestored, restored_marker};
pub use volatile::{CommitFault, VolatileStore};

use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    message::Row,
    node::headroom::DiskUsage,
    pages::PageName,
    record::{Key, Record, Value},
    time::WallMillis,
};
use std::{ops::ControlFlow, sync::Arc};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// An upper bound on the Paxos rounds (ballot numbers) that this node has promised or used.
    pub ceiling: u64,
    /// The largest Paxos round of any garbage-collected tombstone. For a key without a record, the
    /// replica refuses every `Accept` up to this round.
    pub absent_floor: u64,
}

/// A row without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// The key and its metadata: the part of a listing that is sent to other nodes.
    pub row: Row,
    /// When the entity at this key next has scheduled work.
    pub due_at: Option<WallMillis>,
    /// False if the key certainly holds no entity that subscribes to a topic.
    pub may_subscribe: bool,
    /// Whether the key holds an entity with claims, or a job with leases.
    pub has_leases: bool,
    /// The size of the key's large collection, or 0.
    pub paged_bytes: u64,
}

/// The approximate memory of a store, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreMemory {
    pub memtables: u64,
    pub block_cache: u64,
}

/// Receives a failure of a store's background work. It must not use the store.
pub type FailureListener = Box<dyn FnOnce(&StoreError) + Send>;

/// A store's records and pages at one moment. Later commits do not change it. Its methods work
/// like those of [`Store`], but records may lack their new pages.
pub trait StoreSnapshot: Send + Sync {
    /// Reads a key's record.
    fn get(&self, key: &Key) -> Result<Option<Record>, StoreError>;

    /// Visits the records whose position prefix is in `from..=to`, in ring order.
    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// Reads a page of a large collection.
    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError>;
}

/// A replica's storage. Any thread may read, but only one thread commits.
pub trait Store: Send + Sync + 'static {
    /// Reads a key's record.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if its row is damaged. Damage is never reported as absence.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError>;

    /// Like [`Store::get`], but need not hash a key whose [ring position](Key::prefix) is cached.
    ///
    /// # Errors
    /// As [`Store::get`].
    fn get_by_key(&self, key: &Key) -> Result<Option<Record>, StoreError> {
        self.get(key)
    }

    /// Whether point reads spend enough time waiting for the disk to justify offloading them.
    fn waits_for_disk(&self) -> bool {
        false
    }

    /// The time that a read takes on a simulated disk, which has no threads.
    fn simulated_latency(&self) -> Option<std::time::Duration> {
        None
    }

    /// Commits a batch atomically, with the requested durability. The last write to a key wins. An
    /// empty batch with [`Durability::Sync`] makes all earlier commits durable.
    ///
    /// # Errors
    /// [`StoreError::KeySize`] before anything is written. After any other error the state of the
    /// disk is unknown: the store refuses further commits, and the node must stop.
    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError>;

    /// Visits the records whose position prefix is in `from..=to`, in ring order. Each record is
    /// as it was at some moment of the scan. The records may lack their
    /// new pages.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] at the first damaged row.
    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// Like [`Store::range`], but visits only each record's metadata, without its value and its
    /// table for deduplicating requests.
    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// Reads a page of a large collection. Fails like [`Store::get`].
    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError>;

    /// Visits the names and sizes of a key's pages from `first` on, in order.
    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// Visits the index of keys with pages, in ring order from the position prefix `from` on. Each
    /// write of a page or of a record with [`pages`](Record::pages) adds its key.
    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// Reads the metadata. Fields that were never committed are 0.
    fn meta(&self) -> Result<Meta, StoreError>;

    /// Returns the number of the last commit, or 0. Each non-empty commit stores a number above all
    /// earlier ones, even across restarts. A lower number than before therefore reveals lost
    /// commits or an older copy.
    fn last_commit(&self) -> u64;

    /// Makes the next commit's number exceed `number`, so that the numbers of lost commits are not
    /// reused. The skip becomes durable only with that commit.
    fn skip_commit_numbers(&self, number: u64);

    fn chains(&self) -> Result<chain::StoredChains, StoreError>;

    /// Prepares a clean shutdown: makes everything durable. Fails like [`Store::commit`].
    fn settle(&self) -> Result<(), StoreError> {
        self.commit(&[], Durability::Sync)
    }

    /// Returns the approximate size on disk, or 0 if unknown. The value may be a second old.
    fn disk_bytes(&self) -> u64 {
        0
    }

    fn memory(&self) -> StoreMemory {
        StoreMemory::default()
    }

    /// The tables that wait for a running compaction. Never waits.
    fn compaction_backlog(&self) -> u64 {
        0
    }

    /// Returns disk usage statistics, or zeros if unknown. Never waits for a commit.
    fn disk_stats(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// Starts a background compaction, which runs if deleted rows take a large share of the store
    /// and the disk can hold a copy of the rest. Does nothing if one is running, or if there is no
    /// disk.
    fn compact(self: Arc<Self>) {}

    /// Takes a snapshot, or returns `None` if the store has no snapshots. No commit may be running.
    fn snapshot(self: Arc<Self>) -> Option<Arc<dyn StoreSnapshot>> {
        None
    }

    /// Sets the listener for a failure of background work, after which every commit fails. It is
    /// called on another thread, once the disk has space for a restart. Until then reads continue.
    fn on_failure(&self, _: FailureListener) {}
}

impl<S: Store + ?Sized> Store for Arc<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        (**self).get(key)
    }

    fn get_by_key(&self, key: &Key) -> Result<Option<Record>, StoreError> {
        (**self).get_by_key(key)
    }

    fn waits_for_disk(&self) -> bool {
        (**self).waits_for_disk()
    }

    fn simulated_latency(&self) -> Option<std::time::Duration> {
        (**self).simulated_latency()
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        (**self).commit(batch, durability)
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        (**self).range(from, to, visit)
    }

    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        (**self).list(from, to, visit)
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        (**self).page(key, name)
    }

    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        (**self).page_names(key, first, visit)
    }

    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        (**self).paged_keys(from, visit)
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        (**self).meta()
    }

    fn last_commit(&self) -> u64 {
        (**self).last_commit()
    }

    fn skip_commit_numbers(&self, number: u64) {
        (**self).skip_commit_numbers(number);
    }

    fn chains(&self) -> Result<chain::StoredChains, StoreError> {
        (**self).chains()
    }

    fn settle(&self) -> Result<(), StoreError> {
        (**self).settle()
    }

    fn disk_bytes(&self) -> u64 {
        (**self).disk_bytes()
    }

    fn memory(&self) -> StoreMemory {
        (**self).memory()
    }

    fn compaction_backlog(&self) -> u64 {
        (**self).compaction_backlog()
    }

    fn disk_stats(&self) -> DiskUsage {
        (**self).disk_stats()
    }

    fn compact(self: Arc<Self>) {
        S::compact((*self).clone());
    }

    fn snapshot(self: Arc<Self>) -> Option<Arc<dyn StoreSnapshot>> {
        S::snapshot((*self).clone())
    }

    fn on_failure(&self, listener: FailureListener) {
        (**self).on_failure(listener);
    }
}
