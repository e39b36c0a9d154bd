//! The store of a node: the files that hold its records, below the actors.
//!
//! [`Store`] is all that the replica needs of a store: one record, an atomic batch, a range in
//! ring order. [`EngineStore`] writes records to the disk: first to a log, later to an engine. [`VolatileStore`] keeps them in memory for
//! tests, with injected faults. [`RecordCache`] holds durable records in memory above either.
//! [`Identity`] says whose directory this is, which life of the node it is, and whether it can still
//! prove that it kept everything that it acknowledged. [`NodeStore::open`] puts the durable ones
//! together in the one safe order.
//!
//! A directory of a node:
//!
//! | entry | content |
//! |---|---|
//! | `lock` | held by the running process, and its id |
//! | `identity.toml` | [`Identity`], replaced as a whole |
//! | `store/` | the engine's files |
//! | `store.log/` | the commit log: what the engine does not have yet |
//! | `store.end` | the number of the last commit that anybody was told of |
//! | `store.damaged-N/`, `store.damaged-N.log/` | a store set aside at start N because it was corrupt; only [`Restore`] reads it |
//!
//! Caveat: reads may see a batch shortly before `commit` returns, never before it is durable
//! (for [`Durability::Os`]: before the operating system has it).

mod accept_loss;
mod cache;
mod chain_row;
mod commit_log;
mod directory;
mod durable;
mod end_mark;
mod engine;
mod error;
pub mod fatal;
mod flusher;
mod identity;
mod identity_file;
mod journal;
mod manifest;
mod memtable;
mod open;
mod renew;
mod restore;
mod row;
mod salvage;
mod set_aside;
pub mod space;
mod volatile;

pub use accept_loss::accept_loss;
pub use cache::{Cached, CachedStore, RecordCache};
pub use directory::DataDir;
pub use durable::EngineStore;
pub use end_mark::Mark;
pub use error::{START_BYTES, StoreError};
pub use identity::{Expected, Identity, boot_id};
pub use identity_file::{MemoryPlace, Place};
pub use open::NodeStore;
pub use restore::{Restore, Restored};
pub use row::check_key;
#[doc(hidden)]
pub use row::{fuzz, fuzz_seed};
pub use set_aside::damaged_stores;
pub use volatile::{CommitFault, VolatileStore};

use crate::settings::Durability;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    message::Row,
    node::headroom::DiskFigures,
    record::{Key, Record},
    time::WallMillis,
};
use std::{ops::ControlFlow, sync::Arc};

/// What the replica keeps beside its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// No round above it has been promised or used.
    pub ceiling: u64,
    /// The largest round of a collected tombstone.
    pub absent_floor: u64,
}

/// A row without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// What other nodes are shown of it.
    pub row: Row,
    /// When the entity there has something to do by itself.
    pub due_at: Option<WallMillis>,
}

/// Receives a failure of a store's background work. It must not use the store.
pub type FailureListener = Box<dyn FnOnce(&StoreError) + Send>;

/// A replica's storage. Any thread may read; commits come from one writer thread.
pub trait Store: Send + Sync + 'static {
    /// The record of a key.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] where its row is damaged; never "not found" instead.
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError>;

    /// Carries out the whole batch or nothing of it; of two writes of one key the later holds.
    /// Returns once it is durable as asked. An empty batch with [`Durability::Sync`] makes durable
    /// all that was committed before.
    ///
    /// # Errors
    /// [`StoreError::KeySize`] before anything is written. After any other error nobody knows what
    /// the disk holds: the store refuses further commits and the node must stop.
    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError>;

    /// Visits the records whose position's prefix lies between `from` and `to`, both inclusive, in
    /// ring order, as they stood at one moment, or, of very many, at a few. Nothing where `from` is above `to`.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] at the first damaged row.
    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// As [`Store::range`], without values and exactly-once records.
    ///
    /// # Errors
    /// As [`Store::range`].
    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError>;

    /// The node's own numbers; zero where none was ever committed.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] where a row is damaged.
    fn meta(&self) -> Result<Meta, StoreError>;

    /// The number of the last commit, zero before the first. Each commit that writes something has a
    /// number of its own, stored with it, above those of all commits before, in earlier lives too. So a
    /// store with a lower number than it once had has lost commits, or is an old copy.
    fn last_commit(&self) -> u64;

    /// The next commit takes a number above `number`: for a store in the place of one that had got as
    /// far. Stored with that commit, and forgotten where the node ends before it.
    fn number_above(&self, number: u64);

    /// The node's places in chains; empty where none was ever committed.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] where a row is damaged.
    fn chains(&self) -> Result<chain::Kept, StoreError>;

    /// Makes everything durable, and leaves nothing that an older release could not read: for a stop in order.
    ///
    /// # Errors
    /// As [`Store::commit`].
    fn settle(&self) -> Result<(), StoreError> {
        self.commit(&[], Durability::Sync)
    }

    /// Bytes of the disk that it takes, about; zero where it takes none or does not know. May be a second
    /// old.
    fn disk_bytes(&self) -> u64 {
        0
    }

    /// How full the disk is; zeros where there is none or nobody knows. Waits for no commit.
    fn disk_figures(&self) -> DiskFigures {
        DiskFigures::default()
    }

    /// Gives back what deleted rows still take of the disk, on a thread of its own, where that is a good part of it and
    /// there is room for a copy of the others. Does nothing while that is under way, or where there is no disk.
    fn compact(self: Arc<Self>) {}

    /// Sets the listener for a failure of background work, after which every commit fails. It is called
    /// on another thread, once the disk has space for a restart. Until then reads go on.
    fn on_failure(&self, _: FailureListener) {}
}

impl<S: Store + ?Sized> Store for Arc<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        (**self).get(key)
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

    fn meta(&self) -> Result<Meta, StoreError> {
        (**self).meta()
    }

    fn last_commit(&self) -> u64 {
        (**self).last_commit()
    }

    fn number_above(&self, number: u64) {
        (**self).number_above(number);
    }

    fn chains(&self) -> Result<chain::Kept, StoreError> {
        (**self).chains()
    }

    fn settle(&self) -> Result<(), StoreError> {
        (**self).settle()
    }

    fn disk_bytes(&self) -> u64 {
        (**self).disk_bytes()
    }

    fn disk_figures(&self) -> DiskFigures {
        (**self).disk_figures()
    }

    fn compact(self: Arc<Self>) {
        S::compact((*self).clone());
    }

    fn on_failure(&self, listener: FailureListener) {
        (**self).on_failure(listener);
    }
}
