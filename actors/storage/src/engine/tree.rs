//! The tree: writes table files, and commits each new [version](super::version).
//!
//! lsm-tree provides the tables, their recovery and the choice of compactions. Its own tree is not
//! used after the start, because that syncs under the lock of its readers, overwrites the current
//! manifest after a failed sync, and cannot rewrite a single table.

use super::{
    descriptors::{lacks_descriptor, opening},
    manifest::{self, LEVELS},
    tree_error,
    version::{Entry, Run, Version},
};
use crate::StoreError;
use lsm_tree::{
    AbstractTree, Cache, Checksum, Config, DescriptorTable, InternalValue, SequenceNumberCounter,
    Table, TableId, TreeId, ValueType,
    compaction::{Choice, CompactionStrategy, Input, Leveled},
    config::PinningPolicy,
    file::TABLES_FOLDER,
    table::Writer,
};
use parking_lot::{FairMutex, Mutex, RwLock};
use simpledynamo_base::common::open_files::{self, with_reserve_or_wait};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufRead},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};
use xxhash_rust::xxh3::Xxh3Default;

const TABLE_BYTES: u64 = 64 << 20;
/// A table is synced after each part of this size. A commit waits behind all bytes that a sync has
/// given to the disk, which for a whole table takes a tenth of a second.
const SYNC_BYTES: u64 = 2 << 20;
/// A merge of this size fits wherever a flush does.
const TINY_BYTES: u64 = 1 << 20;
/// Level 0 is compacted at this many tables. Each compaction of it rewrites all of level 1.
pub(super) const LEVEL_0_TABLES: u8 = 8;
/// The block cache has four shards per core, and keeps no block that outgrows a shard. So only this
/// level has whole filters and indexes, which are pinned. Deeper ones could outgrow the memory.
const UNPARTITIONED_LEVEL: u8 = 2;

/// A closure, because the type of lsm-tree's versions cannot be named.
type Strategy = Box<dyn Fn(&Version) -> Choice + Send + Sync>;

pub(super) struct Tree {
    folder: PathBuf,
    id: TreeId,
    cache: Arc<Cache>,
    files: Arc<DescriptorTable>,
    table_ids: SequenceNumberCounter,
    sequence: SequenceNumberCounter,
    strategy: Strategy,
    /// Is never locked during I/O.
    current: RwLock<Version>,
    /// Replaced versions that readers still use. A reader must not be the one that deletes files.
    retired: Mutex<Vec<Version>>,
    /// The number of the last manifest, and the versions whose manifests have failed since the current
    /// one. The lock orders the commits.
    manifests: Mutex<(u64, Vec<Version>)>,
    /// Must be held from the choice of tables until their replacement. It is fair, or a pass of the
    /// reclaimer could keep out the compactor until commits stall.
    pub(super) compacting: FairMutex<()>,
}

impl Tree {
    #[expect(clippy::default_trait_access, reason = "the types are private")]
    pub(super) fn open(folder: &Path, cache_bytes: u64) -> lsm_tree::Result<Tree> {
        let cache = Arc::new(Cache::with_capacity_bytes(cache_bytes));
        let files = Arc::new(DescriptorTable::new(open_files::tables()));
        let config = || Config::new(folder, Default::default(), Default::default());
        let tree = config()
            .use_cache(Arc::clone(&cache))
            .use_descriptor_table(Some(Arc::clone(&files)))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .open()?;
        let (found, config) = (tree.current_version(), config());
        let runs = (0..).zip(found.iter_levels()).flat_map(|(level, runs)| {
            runs.iter().map(move |run| Run { level, tables: run.iter().cloned().collect() })
        });
        let ids = Vec::from_iter(found.iter_tables().map(Table::id));
        let empty = found.with_merge(&ids, &[], 0, None, Vec::new(), &Default::default());
        let leveled = Leveled::default()
            .with_l0_threshold(LEVEL_0_TABLES)
            .with_table_target_size(TABLE_BYTES);
        let strategy = move |version: &Version| {
            let levels =
                version.runs.iter().rfold(empty.clone(), |levels, Run { level, tables }| {
                    levels.with_merge(
                        &[],
                        tables,
                        (*level).into(),
                        None,
                        Vec::new(),
                        &Default::default(),
                    )
                });
            leveled.choose(&levels, &config, &Default::default())
        };
        Ok(Tree {
            folder: folder.into(),
            id: tree.id(),
            cache,
            files,
            table_ids: SequenceNumberCounter::new(tree.next_table_id()),
            sequence: SequenceNumberCounter::new(
                tree.get_highest_persisted_seqno().unwrap_or(0) + 1,
            ),
            strategy: Box::new(strategy),
            current: RwLock::new(runs.collect()),
            retired: Mutex::default(),
            manifests: Mutex::new((found.id(), Vec::new())),
            compacting: FairMutex::default(),
        })
    }

    pub(super) fn cached_bytes(&self) -> u64 {
        self.cache.size()
    }

    pub(super) fn version(&self) -> Version {
        self.current.read().clone()
    }

    /// Adds sorted rows atomically and durably. `None` deletes a row. Flushes must not overlap.
    pub(super) fn flush(&self, rows: Vec<(&[u8], Option<&[u8]>)>) -> Result<(), StoreError> {
        let sequence = self.sequence.next();
        let entries = rows.into_iter().map(|(key, value)| {
            let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
            Ok(InternalValue::from_components(key, value.unwrap_or_default(), sequence, kind))
        });
        let tables = self.write(entries, 0, "write")?;
        self.commit(|version| version.with(0, tables))
    }

    /// Runs the next leveled compaction, if the size of its input `fits`. Returns whether it did.
    pub(super) fn compact(&self, fits: impl Fn(u64) -> bool) -> Result<bool, StoreError> {
        let _guard = self.compacting.lock();
        let choice = (self.strategy)(&self.version());
        let (Choice::Merge(input) | Choice::Move(input)) = &choice else { return Ok(false) };
        let Input { table_ids, dest_level, canonical_level, .. } = input;
        let inputs = self.version().filter(|table| table_ids.contains(&table.id()));
        let tables = if matches!(choice, Choice::Move(_)) {
            inputs.tables().cloned().collect()
        } else if fits(inputs.bytes()) {
            self.merge(&inputs, *dest_level, *canonical_level)?
        } else {
            return self.merge_newest(fits);
        };
        let is_other = |table: &Table| !table_ids.contains(&table.id());
        self.commit(|version| version.filter(is_other).with(*dest_level, tables)).map(|()| true)
    }

    /// Merges the newest small runs of level 0 in place. A full disk still flushes deletions, and a
    /// manifest holds at most 255 runs.
    fn merge_newest(&self, fits: impl Fn(u64) -> bool) -> Result<bool, StoreError> {
        let mut bytes = 0;
        let is_small = |run: &Run| {
            bytes += run.tables.iter().map(|table| table.metadata.file_size).sum::<u64>();
            run.level == 0 && (bytes <= TINY_BYTES || (bytes <= TABLE_BYTES && fits(bytes)))
        };
        let inputs: Version = self.version().runs.iter().cloned().take_while(is_small).collect();
        if inputs.runs.len() <= LEVEL_0_TABLES.into() {
            return Ok(false);
        }
        let merged = self.merge(&inputs, 0, 0)?;
        let by = |table: &Table| match inputs.tables().position(|it| it.id() == table.id()) {
            None => vec![table.clone()],
            Some(0) => merged.clone(),
            Some(_) => Vec::new(),
        };
        self.commit(|version| version.replace(by)).map(|()| true)
    }

    #[cfg(test)]
    pub(super) fn compact_fully(&self) -> Result<(), StoreError> {
        let _guard = self.compacting.lock();
        let inputs = self.version().filter(|_| true);
        let tables = self.merge(&inputs, LEVELS - 1, LEVELS - 1)?;
        let is_other = |table: &Table| inputs.tables().all(|input| input.id() != table.id());
        self.commit(|version| version.filter(is_other).with(LEVELS - 1, tables))
    }

    /// The `depth` of the output counts only the levels that are in use.
    fn merge(&self, inputs: &Version, level: u8, depth: u8) -> Result<Vec<Table>, StoreError> {
        let is_useless =
            |it: &Entry| level == LEVELS - 1 && it.as_ref().is_ok_and(InternalValue::is_tombstone);
        self.write(inputs.scan().filter(|entry| !is_useless(entry)), depth, "compact")
    }

    /// Writes sorted entries durably. The output of a failure is removed, because it may have filled
    /// the disk.
    pub(super) fn write(
        &self,
        entries: impl Iterator<Item = Entry>,
        depth: u8,
        doing: &'static str,
    ) -> Result<Vec<Table>, StoreError> {
        let (mut entries, mut tables) = (entries.peekable(), Vec::new());
        while entries.peek().is_some() {
            let id = self.table_ids.next();
            let path = self.folder.join(TABLES_FOLDER).join(id.to_string());
            match self.write_table(&path, id, &mut entries, depth) {
                Ok(table) => tables.extend(table),
                Err(error) => {
                    tables.iter().for_each(delete_when_unused);
                    // The next start removes a file that stays.
                    let _ = fs::remove_file(&path);
                    return Err(tree_error(&self.folder, doing, error));
                }
            }
        }
        Ok(tables)
    }

    fn write_table(
        &self,
        path: &Path,
        id: u64,
        entries: &mut dyn Iterator<Item = Entry>,
        depth: u8,
    ) -> lsm_tree::Result<Option<Table>> {
        let (mut writer, mut bytes) = (opening(|| Writer::new(path.into(), id, depth))?, 0);
        if depth != UNPARTITIONED_LEVEL {
            writer = writer.use_partitioned_index().use_partitioned_filter();
        }
        let file = with_reserve_or_wait(|| fs::File::options().read(true).write(true).open(path))?;
        let mut synced = 0;
        while bytes < TABLE_BYTES
            && let Some(entry) = entries.next().transpose()?
        {
            bytes += size(&entry);
            writer.write(entry)?;
            if bytes - synced >= SYNC_BYTES {
                file.sync_data()?;
                synced = bytes;
            }
        }
        let checksum = match writer.finish() {
            Ok(Some((_, checksum))) => checksum,
            Ok(None) => return Ok(None),
            // The call cannot be repeated. Only its last step opens a file, to sync the folder.
            Err(error) if lacks_descriptor(&error) => {
                let folder = self.folder.join(TABLES_FOLDER);
                with_reserve_or_wait(|| fs::File::open(&folder))?.sync_all()?;
                checksum_of(&file)?
            }
            Err(error) => return Err(error),
        };
        drop(file);
        let recover = || {
            let (cache, files) = (Arc::clone(&self.cache), Some(Arc::clone(&self.files)));
            Table::recover(path.into(), checksum, 0, self.id, cache, files, true, true)
        };
        opening(recover).map(Some)
    }

    /// Makes a change durable, and then visible. After a failure the directory may have either version,
    /// so the files of both stay, and the next manifest gets a new number.
    pub(super) fn commit(
        &self,
        change: impl FnOnce(&Version) -> Version,
    ) -> Result<(), StoreError> {
        let (number, failed) = &mut *self.manifests.lock();
        let old = self.version();
        let new = change(&old);
        *number += 1;
        manifest::write(&self.folder, *number, &new).inspect_err(|_| failed.push(new.clone()))?;
        let kept = BTreeSet::from_iter(new.tables().map(Table::id));
        *self.current.write() = new;
        for old in failed.drain(..).chain([old]) {
            old.tables().filter(|table| !kept.contains(&table.id())).for_each(delete_when_unused);
            self.retired.lock().push(old);
        }
        self.release();
        Ok(())
    }

    /// Deletes the replaced tables that no reader uses any more.
    pub(super) fn release(&self) {
        self.retired.lock().retain(|version| Arc::strong_count(&version.runs) > 1);
    }

    /// Whether a reader of an earlier version, such as a backup, would keep the table's file.
    pub(super) fn is_pinned(&self, id: TableId) -> bool {
        self.release();
        self.retired.lock().iter().flat_map(Version::tables).any(|table| table.id() == id)
    }
}

pub(super) fn size(entry: &InternalValue) -> u64 {
    (entry.key.user_key.len() + entry.value.len()) as u64
}

/// The checksum that lsm-tree's writer returns for a table file.
fn checksum_of(file: &fs::File) -> io::Result<Checksum> {
    let mut reader = io::BufReader::new(file);
    let mut hasher = Xxh3Default::new();
    while let bytes @ [_, ..] = reader.fill_buf()? {
        hasher.update(bytes);
        let length = bytes.len();
        reader.consume(length);
    }
    Ok(Checksum::from_raw(hasher.digest128()))
}

fn delete_when_unused(table: &Table) {
    table.is_deleted.store(true, Ordering::Release);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_of_a_file_is_that_of_its_writer() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::open(dir.path(), 1 << 20).unwrap();
        tree.flush(vec![(b"k", Some(&vec![7; 100_000]))]).unwrap();
        let table = tree.version().tables().next().unwrap().clone();
        assert_eq!(checksum_of(&fs::File::open(&*table.path).unwrap()).unwrap(), table.checksum());
    }
}
