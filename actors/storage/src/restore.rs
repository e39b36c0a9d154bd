//! `dynamo restore-store`: merges the intact records of a set-aside store into the current store.
//!
//! This is for a range with too few replicas left to copy from. A learner stays a learner, because
//! the damaged store may lack acknowledged writes; its state is then that of a node with a
//! truncated log. If both stores have a key, the higher stamp wins. On a node that votes again the
//! current record always wins, because its stamps may have restarted at 0.
//!
//! The merge only adds records and leaves the set-aside store unchanged, so it can be interrupted
//! and repeated.
//!
//! Once the node has voted again, tombstones may have been collected. Their keys then reappear.

use super::{
    DataDir, EngineStore, IdentityLocation, MarkState, Store, StoreError, identity::record_loss,
    identity_file::IdentityFile, open::STORE, salvage,
};
use simpledynamo_base::settings::{Durability, SyncMethod};
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    record::Record,
};
use std::path::Path;

/// Records are committed in batches of about this many bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Approximate memory overhead per write.
const WRITE_BYTES: usize = 128;

/// The locked directory of a stopped node, ready for a restore.
pub struct Restore {
    // Dropped before the directory's lock.
    store: EngineStore,
    dir: DataDir,
    file: IdentityFile,
    votes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The number of copied records, tombstones included.
    pub copied: u64,
    /// Records that were not copied, because the current store's record wins.
    pub superseded: u64,
    /// Damaged parts that were skipped: rows, blocks, and gaps in the log.
    pub damaged: u64,
}

impl Restore {
    /// Locks the data directory at `path`.
    ///
    /// # Errors
    /// [`StoreError::InUse`] while the node runs, a missing or corrupt identity, a current store
    /// that is marked as damaged, or an I/O error.
    pub fn open(path: &Path) -> Result<Restore, StoreError> {
        let dir = DataDir::open(path)?;
        let file = IdentityLocation::Disk(dir.clone()).load()?;
        let file = file.ok_or_else(|| StoreError::Unclaimed { path: path.into() })?;
        if let Some(what) = &file.damaged {
            let what = format!("{what}; the next start sets it aside");
            return Err(StoreError::corrupt(&path.join(STORE), what));
        }
        let rows = path.join(STORE);
        let lenient = file.learner.is_some() && !file.begun;
        // Every file system supports `fdatasync`.
        let store = EngineStore::open_log(&rows, lenient, SyncMethod::Fdatasync)?;
        // With chain replication, a node that is recovering lost data (a learner) serves each range
        // as soon as it has copied that range, so it may already vote.
        let joined =
            !lenient && store.chains()?.member_states.values().any(|state| state.in_sync_since > 0);
        let votes = joined || file.member && file.learner.is_none();
        Ok(Restore { store, dir, file, votes })
    }

    /// Whether the node votes with its current store.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.votes
    }

    /// Whether the node became a learner by setting the store `name` aside, and has not voted
    /// since.
    #[must_use]
    pub fn is_learner_since(&self, name: &str) -> bool {
        !self.votes && self.file.learner.as_ref().is_some_and(|why| why.ends_with(name))
    }

    /// Merges the set-aside store `name` into the current store.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the set-aside store cannot be opened, or an I/O error.
    pub fn merge(mut self, name: &str) -> Result<Restored, StoreError> {
        let (path, store, votes) = (self.dir.path().to_owned(), &self.store, self.votes);
        let mark = MarkState::read(&path)?;
        // Compare the store with the last acknowledged commit number (the end mark) now: the
        // merge's commits would hide a truncated log from the next start.
        let intact = matches!(mark, MarkState::At(number) if number <= store.last_commit());
        if !votes || !intact {
            // Note the data loss in the identity file, so that the next start handles it like any
            // other loss.
            let why = self.file.learner.take();
            record_loss(&mut self.file, why.as_deref().unwrap_or("its commit log is truncated"));
        }
        // This also raises the format of the directory, before it gets any record.
        IdentityLocation::Disk(self.dir.clone()).save(&self.file)?;
        if let MarkState::At(number) = mark {
            store.skip_commit_numbers(number);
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
                    // The stored upper bound on Paxos rounds may be among the damaged rows, so
                    // raise the bound to cover each copied record.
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
            Write::Pages(_, PageWrite::Add(pages)) => {
                bytes += pages.iter().map(|(_, page)| page.len() + WRITE_BYTES).sum::<usize>();
                true
            }
            Write::Remove(_) | Write::MemberState(..) | Write::Pages(..) => false,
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
