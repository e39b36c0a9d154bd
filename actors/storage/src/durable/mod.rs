//! Durable store: a commit log and memtables in front of the storage engine.
//!
//! A commit is one write to the [commit log](super::commit_log). Its rows stay in a
//! [memtable](super::memtable) until the [flusher](super::flusher) writes them to the
//! [engine](super::engine).
//!
//! A commit blocks while the flusher is far behind, so commits need a dedicated thread. Without
//! syncs, a power cut may keep any subset of the last commits; the node then restarts as a learner.

mod reclaimer;
mod snapshot;

use super::engine::CACHE_BYTES_MIN;
use super::{
    DataDir, FailureListener, ListedRow, Meta, Store, StoreError, StoreMemory, StoreOptions,
    StoreSnapshot, chain_row,
    commit_log::{self, CommitLog, Frame},
    disk_waits::DiskWaits,
    end_mark::EndMark,
    engine::Engine,
    flusher::Flusher,
    memtable::{self, Memtable},
    page_row::{self, KeyAddress},
    row::{self, ABSENT_FLOOR, CEILING, Damage},
};
use foldhash::quality::RandomState;
use parking_lot::Mutex;
use simpledynamo_base::settings::{Durability, SyncMethod};
use simpledynamo_protocol::{
    chain,
    effect::{PageWrite, Write},
    node::headroom::DiskUsage,
    pages::PageName,
    record::{Key, Record, Value},
    ring::RangeId,
};
use std::{
    collections::HashSet,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Memtable rows that a scan copies at a time. Commits wait during the copy.
const SCAN_ROWS: usize = 1_024;

pub struct EngineStore {
    flusher: Flusher,
    writer: Mutex<LogWriter>,
    path: PathBuf,
    last_commit: AtomicU64,
    /// The next commit's number must exceed this one.
    above: AtomicU64,
    mark: Option<EndMark>,
    reclaimer: Mutex<reclaimer::State>,
    disk_waits: DiskWaits,
    /// The data directory's lock, which must be dropped last.
    _dir: Option<DataDir>,
}

/// State that a commit locks exclusively.
struct LogWriter {
    log: CommitLog,
    frame: Frame,
    /// Whether a closed segment has unsynced commits, which only its flush makes durable.
    unsynced: bool,
    failed: bool,
}

impl EngineStore {
    /// Opens or creates the store in the directory `path`. Its commit log is in a sibling
    /// directory.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] or an I/O error.
    pub fn open(path: &Path) -> Result<EngineStore, StoreError> {
        EngineStore::open_log(path, false, SyncMethod::default())
    }

    /// Like [`EngineStore::open`]. With `lenient`, a damaged log is replayed up to the damage; this
    /// is for a learner that copies everything from its peers anyway.
    pub(super) fn open_log(
        path: &Path,
        lenient: bool,
        sync_method: SyncMethod,
    ) -> Result<EngineStore, StoreError> {
        let options =
            StoreOptions { sync_method, cache_bytes: CACHE_BYTES_MIN, ..StoreOptions::default() };
        EngineStore::open_cached(path, lenient, options)
    }

    /// Like [`EngineStore::open_log`], with the sizes of the block cache and the memtables.
    pub(super) fn open_cached(
        path: &Path,
        lenient: bool,
        StoreOptions { sync_method, cache_bytes, memtable_bytes }: StoreOptions,
    ) -> Result<EngineStore, StoreError> {
        let dir = log_of(path);
        let engine = Engine::open(path, commit_log::start(&dir)?, cache_bytes)?;
        let mut found = Memtable::default();
        let mut add = |key: &[u8], value: Option<&[u8]>| found.set(key, value);
        let last = commit_log::read(&dir, engine.checkpoint(), lenient, &mut add)?;
        found.last = last;
        if last > engine.checkpoint() {
            let no_space = || StoreError::NoSpace { path: dir.clone(), bytes: found.bytes as u64 };
            engine.flush(&found).map_err(|error| match error.space_needed() {
                Some(_) => no_space(),
                None => error,
            })?;
        }
        let (log, spare) = CommitLog::begin(&dir, last, sync_method)?;
        let writer = LogWriter { log, frame: Frame::default(), unsynced: false, failed: false };
        Ok(EngineStore {
            flusher: Flusher::start(path, engine, spare, memtable_bytes)?,
            writer: Mutex::new(writer),
            path: path.into(),
            last_commit: AtomicU64::new(last),
            above: AtomicU64::default(),
            mark: None,
            reclaimer: Mutex::default(),
            disk_waits: DiskWaits::default(),
            _dir: None,
        })
    }

    /// Keeps the data directory locked until the store is dropped.
    #[must_use]
    pub(super) fn with_lock(self, dir: DataDir) -> EngineStore {
        EngineStore { _dir: Some(dir), ..self }
    }

    #[must_use]
    pub(super) fn with_end_mark(self, mark: EndMark) -> EngineStore {
        EngineStore { mark: Some(mark), ..self }
    }

    fn engine(&self) -> &Engine {
        &self.flusher.shared.engine
    }

    /// Commits the non-empty frame in `writer`.
    fn write(&self, writer: &mut LogWriter, durability: Durability) -> Result<(), StoreError> {
        self.flusher.shared.check()?;
        let LogWriter { log, frame, unsynced, .. } = writer;
        if durability == Durability::Sync && std::mem::take(unsynced) {
            self.flusher.shared.wait_for_flush()?;
        }
        let before = self.last_commit();
        let number = before.max(self.above.load(Ordering::SeqCst)) + 1;
        log.append(frame, (number, before), durability)?;
        let mut memtables = self.flusher.shared.memtables.write();
        frame.rows().for_each(|(key, value)| memtables.active.set(key, value));
        memtables.active.last = number;
        let bytes = memtables.active.bytes;
        drop(memtables);
        self.last_commit.store(number, Ordering::SeqCst);
        if let Some(mark) = &self.mark {
            mark.set(number)?;
        }
        *unsynced |= self.flusher.shared.rotate_if_full(log, bytes)?;
        Ok(())
    }

    /// Flushes all committed rows to the engine. Commits may continue meanwhile.
    fn flush(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        let LogWriter { log, unsynced, .. } = &mut *writer;
        *unsynced |= self.flusher.shared.rotate_if_full(log, usize::MAX)?;
        drop(writer);
        self.flusher.shared.wait_for_flush()
    }

    /// Makes all earlier commits durable.
    fn sync(&self, writer: &mut LogWriter) -> Result<(), StoreError> {
        if std::mem::take(&mut writer.unsynced) {
            self.flusher.shared.wait_for_flush()?;
        }
        writer.log.sync()?;
        self.mark.as_ref().map_or(Ok(()), EndMark::sync)
    }

    /// Reads a row's value from the memtables or the engine.
    fn row(&self, row_key: &[u8]) -> Result<Option<lsm_tree::UserValue>, StoreError> {
        let newest = self.flusher.shared.memtables.read().get(row_key);
        newest.map_or_else(|| self.disk_waits.observe(|| self.engine().get(row_key)), Ok)
    }

    fn page_at(&self, address: KeyAddress, name: PageName) -> Result<Option<Value>, StoreError> {
        let row_key = address.page_key(name);
        let page = self.row(&row_key)?.map(|value| page_row::decode_page(&row_key, &value));
        page.transpose().map_err(|damage| self.engine().damage(&row_key, damage))
    }

    /// Fills in a decoded record's new pages. Those that were garbage already are left out.
    fn with_pages(&self, key: &Key, mut record: Record) -> Result<Record, StoreError> {
        if let Some(pages) = record.pages.as_mut().map(Arc::make_mut) {
            let address = KeyAddress::of(key);
            for (name, _) in std::mem::take(&mut pages.new) {
                pages.new.extend(self.page_at(address, name)?.map(|page| (name, page)));
            }
        }
        Ok(record)
    }

    fn number(&self, row_key: &[u8]) -> Result<u64, StoreError> {
        let number = self.row(row_key)?.map(|value| row::decode_number(row_key, &value));
        let number = number.transpose().map_err(|damage| self.engine().damage(row_key, damage))?;
        Ok(number.unwrap_or_default())
    }

    /// Decodes and visits the rows in `first..end`. The scan uses one snapshot per [`SCAN_ROWS`]
    /// memtable rows.
    fn scan<T>(
        &self,
        (mut first, end): (Vec<u8>, Vec<u8>),
        mut decode: impl FnMut(&[u8], &[u8]) -> Result<T, Damage>,
        mut visit: impl FnMut(T) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        loop {
            let memtables = self.flusher.shared.memtables.read();
            let (newer, rest) = memtables.range(&first, &end, SCAN_ROWS);
            drop(memtables);
            // The engine is read second, so a flush meanwhile hides no row.
            let snapshot = self.engine().version();
            let until = rest.as_ref().map_or_else(|| end.clone(), |rest| rest.to_vec());
            for row in memtable::merge(newer, self.engine().range(&snapshot, (first, until))) {
                let (row_key, value) = row?;
                let decoded = decode(&row_key, &value);
                let row = decoded.map_err(|damage| self.engine().damage(&row_key, damage))?;
                if visit(row).is_break() {
                    return Ok(());
                }
            }
            let Some(rest) = rest else { return Ok(()) };
            first = rest.to_vec();
        }
    }
}

pub(super) fn log_of(store: &Path) -> PathBuf {
    store.with_extension("log")
}

/// The row that a write changes.
#[derive(PartialEq, Eq, Hash)]
enum Target<'a> {
    Key(&'a [u8]),
    Ceiling,
    AbsentFloor,
    Config(RangeId),
    MemberState(RangeId),
}

impl Target<'_> {
    fn of(write: &Write) -> Option<Target<'_>> {
        Some(match write {
            Write::Pages(..) => return None,
            Write::Put(key, _) | Write::Remove(key) => Target::Key(key),
            Write::Ceiling(_) => Target::Ceiling,
            Write::AbsentFloor(_) => Target::AbsentFloor,
            Write::Config(range, _) => Target::Config(*range),
            Write::MemberState(range, _) => Target::MemberState(*range),
        })
    }
}

/// Returns the batch's last write to each row but the pages, in any order.
/// Earlier ones need no storing.
fn last_writes(batch: &[Write]) -> impl Iterator<Item = &Write> {
    let mut later = HashSet::with_capacity_and_hasher(batch.len(), RandomState::default());
    batch
        .iter()
        .rev()
        .filter(move |write| Target::of(write).is_some_and(|target| later.insert(target)))
}

/// Adds the page rows of a write. A record that the batch overwrites still brings its pages.
fn add_pages(frame: &mut Frame, write: &Write) -> Result<(), Damage> {
    let (key, pages) = match write {
        Write::Put(key, record) if record.pages.is_some() => (key, record.new_pages()),
        Write::Pages(key, PageWrite::Add(pages)) => (key, pages.as_slice()),
        Write::Pages(key, PageWrite::Remove(names)) => {
            let address = KeyAddress::of(key);
            return names.iter().try_for_each(|name| frame.unset(&address.page_key(*name)));
        }
        Write::Pages(key, PageWrite::Unlist) => {
            return frame.unset(&KeyAddress::of(key).index_key());
        }
        _ => return Ok(()),
    };
    let address = KeyAddress::of(key);
    let row_key = address.index_key();
    frame.set(&row_key, &page_row::encode_index(&row_key, key))?;
    pages.iter().try_for_each(|(name, page)| {
        let row_key = address.page_key(*name);
        frame.set(&row_key, &page_row::encode_page(&row_key, page))
    })
}

fn add(frame: &mut Frame, write: &Write) -> Result<(), Damage> {
    match write {
        Write::Pages(..) => Ok(()),
        Write::Put(key, record) => frame.put(key, record),
        Write::Remove(key) => frame.remove(key),
        Write::Ceiling(round) => frame.set(CEILING, &row::encode_number(CEILING, *round)),
        Write::AbsentFloor(round) => {
            frame.set(ABSENT_FLOOR, &row::encode_number(ABSENT_FLOOR, *round))
        }
        Write::Config(range, record) => {
            let row_key = chain_row::row_key(chain_row::CONFIG, *range);
            frame.set(&row_key, &chain_row::encode(&row_key, record)?)
        }
        Write::MemberState(range, state) => {
            let row_key = chain_row::row_key(chain_row::MEMBER_STATE, *range);
            frame.set(&row_key, &chain_row::encode(&row_key, state)?)
        }
    }
}

impl Store for EngineStore {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.get_by_key(&Key::from(key))
    }

    fn get_by_key(&self, key: &Key) -> Result<Option<Record>, StoreError> {
        row::check_key(key)?;
        let row_key = row::row_key_at(key.prefix(), key);
        let Some(value) = self.row(&row_key)? else { return Ok(None) };
        match row::decode_with_names(&row_key, &value) {
            Ok((stored, record)) if stored == *key => self.with_pages(&stored, record).map(Some),
            Ok(_) => Err(self.engine().damage(&row_key, "the row holds another key")),
            Err(damage) => Err(self.engine().damage(&row_key, damage)),
        }
    }

    fn waits_for_disk(&self) -> bool {
        self.disk_waits.are_significant()
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.failed {
            return Err(self.engine().failed());
        }
        writer.frame.clear();
        let invalid = |damage| StoreError::corrupt(&self.path, format!("invalid write: {damage}"));
        for write in last_writes(batch) {
            if let Write::Put(key, _) | Write::Remove(key) = write {
                row::check_key(key)?;
            }
            add(&mut writer.frame, write).map_err(invalid)?;
        }
        batch.iter().try_for_each(|write| add_pages(&mut writer.frame, write)).map_err(invalid)?;
        let done = match (writer.frame.is_empty(), durability) {
            (false, _) => self.write(&mut writer, durability),
            (true, Durability::Sync) => self.sync(&mut writer),
            (true, Durability::Os) => Ok(()),
        };
        writer.failed = done.is_err();
        done
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        if from > to {
            return Ok(());
        }
        self.scan(row::row_range(from, to), row::decode, |(key, record)| visit(key, record))
    }

    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        if from > to {
            return Ok(());
        }
        self.scan(row::row_range(from, to), row::decode_listed, visit)
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        self.page_at(KeyAddress::of(key), name)
    }

    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let decode =
            |row_key: &[u8], value: &[u8]| Ok((page_row::decode_name(row_key)?.1, value.len()));
        self.scan(KeyAddress::of(key).page_range(first), decode, |(name, size)| visit(name, size))
    }

    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.scan(page_row::index_range(from), page_row::decode_index, visit)
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        Ok(Meta { ceiling: self.number(CEILING)?, absent_floor: self.number(ABSENT_FLOOR)? })
    }

    fn last_commit(&self) -> u64 {
        self.last_commit.load(Ordering::SeqCst)
    }

    fn skip_commit_numbers(&self, number: u64) {
        self.above.fetch_max(number, Ordering::SeqCst);
    }

    fn chains(&self) -> Result<chain::StoredChains, StoreError> {
        let mut chains = chain::StoredChains::default();
        for name in [chain_row::CONFIG, chain_row::MEMBER_STATE] {
            let add = |row_key: &[u8], value: &[u8]| chain_row::add(&mut chains, row_key, value);
            self.scan(chain_row::row_range(name), add, |()| ControlFlow::Continue(()))?;
        }
        Ok(chains)
    }

    fn settle(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.failed {
            return Err(self.engine().failed());
        }
        let flushed = self.flusher.shared.flush_all();
        let settled = flushed.and_then(|()| writer.log.clear(self.last_commit()));
        writer.unsynced = false;
        writer.failed = settled.is_err();
        settled.and_then(|()| self.mark.as_ref().map_or(Ok(()), EndMark::sync))
    }

    fn disk_bytes(&self) -> u64 {
        self.engine().disk_bytes() + commit_log::disk_bytes(&log_of(&self.path))
    }

    fn memory(&self) -> StoreMemory {
        let memtables = self.flusher.shared.memtables.read().bytes() as u64;
        StoreMemory { memtables, block_cache: self.engine().cached_bytes() }
    }

    fn compaction_backlog(&self) -> u64 {
        self.engine().compaction_backlog()
    }

    fn disk_stats(&self) -> DiskUsage {
        let mut stats = self.engine().disk_stats();
        if stats.size > 0 {
            stats.memory += self.flusher.shared.memtables.read().bytes() as u64;
        }
        stats
    }

    fn on_failure(&self, listener: FailureListener) {
        self.flusher.shared.on_failure(listener);
    }

    fn snapshot(self: Arc<Self>) -> Option<Arc<dyn StoreSnapshot>> {
        Some(Arc::new(snapshot::EngineSnapshot::of(self)))
    }

    fn compact(self: Arc<Self>) {
        reclaimer::request(&self);
    }
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod fault_tests;
#[cfg(test)]
mod tests;
