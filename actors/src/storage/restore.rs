//! Restores a set-aside store: merges its intact records into the node's current store.
//!
//! This is for a range with too few replicas left to copy from. A learner stays a learner, because
//! the damaged store may lack acknowledged writes; it is then in the same state as a node that lost the
//! end of its log. Of two records of a key it keeps the one with the higher stamp.
//!
//! A node that votes again keeps every record that it has: its stamps may have restarted at 0.
//!
//! The merge only adds records and leaves the set-aside store unchanged, so it can be interrupted and
//! repeated.
//!
//! Caveat: once the node has voted again, tombstones may have been collected. Their keys come back.

use super::{
    DataDir, EngineStore, Mark, Place, Store, StoreError, identity::lost, identity_file::Content,
    open::STORE, renew, salvage,
};
use crate::settings::{Durability, SyncMethod};
use simpledynamo_protocol::{effect::Write, record::Record};
use std::path::Path;

/// Records are committed in batches of about this many bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Bytes that a write takes beside its key and its record, about.
const WRITE_BYTES: usize = 128;

/// The locked directory of a stopped node, ready for a restore.
pub struct Restore {
    // Dropped before the directory's lock.
    store: EngineStore,
    dir: DataDir,
    content: Content,
    votes: bool,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Records that were copied, tombstones included.
    pub copied: u64,
    /// Records that were not copied, because the current store's record wins.
    pub superseded: u64,
    /// Damaged parts that were skipped: rows, blocks, and gaps in the log.
    pub damaged: u64,
}

impl Restore {
    /// Locks the node's directory at `path`.
    ///
    /// # Errors
    /// [`StoreError::InUse`] while the node runs, a missing or corrupt identity, a current store that
    /// is marked as damaged, or the operating system's.
    pub fn open(path: &Path) -> Result<Restore, StoreError> {
        let dir = DataDir::open(path)?;
        let content = Place::Disk(dir.clone()).load()?;
        let content = content.ok_or_else(|| StoreError::Unclaimed { path: path.into() })?;
        if let Some(what) = &content.damaged {
            let what = format!("{what}; the next start sets it aside");
            return Err(StoreError::corrupt(&path.join(STORE), what));
        }
        let rows = path.join(STORE);
        if !content.clean && rows.is_dir() {
            renew::renew(&rows)?;
        }
        let broken = content.learner.is_some() && !content.begun;
        // Every file system has this method.
        let store = EngineStore::open_log(&rows, broken, SyncMethod::Fdatasync)?;
        // With chains a learner serves each range as soon as it has copied it.
        let joined = !broken && store.chains()?.seats.values().any(|seat| seat.level > 0);
        let votes = joined || content.member && content.learner.is_none();
        Ok(Restore { store, dir, content, votes })
    }

    /// Whether the node votes with its current store.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.votes
    }

    /// Whether the node is a learner because it set the store `name` aside. It has then not voted since.
    #[must_use]
    pub fn is_learner_since(&self, name: &str) -> bool {
        !self.votes && self.content.learner.as_ref().is_some_and(|why| why.ends_with(name))
    }

    /// Merges the set-aside store `name` into the current store.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the set-aside store cannot be opened, or the operating system's.
    pub fn merge(mut self, name: &str) -> Result<Restored, StoreError> {
        let (path, store, votes) = (self.dir.path().to_owned(), &self.store, self.votes);
        let mark = Mark::read(&path)?;
        // The commits of the merge would hide a lost end of the log from the next start.
        let whole = matches!(mark, Mark::At(number) if number <= store.last_commit());
        if !votes || !whole {
            // The next start treats the store as it does after any other loss.
            let why = self.content.learner.take();
            lost(&mut self.content, why.as_deref().unwrap_or("the end of its log is gone"));
            Place::Disk(self.dir.clone()).save(&self.content)?;
        }
        if let Mark::At(number) = mark {
            store.number_above(number);
        }
        let restored = merge_into(store, &path.join(name), votes)?;
        store.settle()?;
        Ok(restored)
    }
}

fn merge_into(store: &EngineStore, from: &Path, votes: bool) -> Result<Restored, StoreError> {
    let (meta, chains) = (store.meta()?, store.chains()?);
    let wins = |old: &Record, current: Option<&Record>| {
        current.is_none_or(|current| !votes && old.stamp > current.stamp)
    };
    let (mut restored, mut batch, mut bytes) = (Restored::default(), Vec::new(), 0);
    let mut ceiling = meta.ceiling;
    let damaged = salvage::read(from, &mut |write| {
        let wanted = match &write {
            Write::Put(key, record) => {
                let wanted = wins(record, store.get(key)?.as_ref());
                if wanted {
                    restored.copied += 1;
                    bytes += key.len() + record.bytes() + WRITE_BYTES;
                    // The stored ceiling may be among the damaged rows.
                    ceiling = ceiling.max(record.stamp.ballot.round);
                } else {
                    restored.superseded += 1;
                }
                wanted
            }
            Write::Ceiling(round) => {
                ceiling = ceiling.max(*round);
                false
            }
            Write::AbsentFloor(round) => *round > meta.absent_floor,
            Write::Config(range, record) => wins(record, chains.configs.get(range)),
            Write::Remove(_) | Write::MemberState(..) => false,
        };
        batch.extend(wanted.then_some(write));
        if bytes >= BATCH_BYTES {
            bytes = 0;
            batch.push(Write::Ceiling(ceiling));
            store.commit(&std::mem::take(&mut batch), Durability::Sync)?;
        }
        Ok(())
    })?;
    batch.push(Write::Ceiling(ceiling));
    store.commit(&batch, Durability::Sync)?;
    Ok(Restored { damaged, ..restored })
}
