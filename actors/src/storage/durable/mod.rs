//! The durable store: a commit log, the newest rows in memory, and the engine behind them.
//!
//! A commit is one write to the [log](super::commit_log), and returns once that is durable. The rows wait in
//! [memory](super::memtable) until the [keeper](super::flusher) hands them over to the [engine](super::engine).
//!
//! Caveats: a commit waits while the keeper is far behind, so it belongs on a thread of its own. In a store without
//! syncs, a loss of power can leave any part of the last commits: that node is a learner anyway.

use super::{
    DataDir, FailureListener, ListedRow, Meta, Store, StoreError, chain_row,
    commit_log::{self, CommitLog, Frame},
    end_mark::EndMark,
    engine::Engine,
    flusher::Flusher,
    memtable::{self, RowTable},
    row::{self, ABSENT_FLOOR, CEILING, Damage},
};
use crate::settings::{Durability, SyncMethod};
use foldhash::quality::RandomState;
use parking_lot::Mutex;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    node::headroom::DiskFigures,
    record::{Key, Record},
    ring::RangeId,
};
use std::{
    collections::HashSet,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

/// New rows that a visit copies at once: commits wait meanwhile.
const PIECE_ROWS: usize = 1_024;

/// Records on disk.
pub struct EngineStore {
    keeper: Flusher,
    writer: Mutex<LogWriter>,
    path: PathBuf,
    last_commit: AtomicU64,
    /// The next commit's number is above this one.
    above: AtomicU64,
    /// Says after each commit how far the store goes.
    mark: Option<EndMark>,
    gives_back: AtomicBool,
    /// The lock of the node's directory, given back last.
    _dir: Option<DataDir>,
}

/// What a commit needs to itself.
struct LogWriter {
    log: CommitLog,
    frame: Frame,
    /// An earlier segment has commits that were not synced.
    unsynced: bool,
    /// A commit has failed.
    failed: bool,
}

impl EngineStore {
    /// Opens the store in the directory `path`, or makes one where there is none. Its log is beside it.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] where its files are damaged, [`StoreError::InUse`], or the operating
    /// system's.
    pub fn open(path: &Path) -> Result<EngineStore, StoreError> {
        EngineStore::open_log(path, false, SyncMethod::default())
    }

    /// As [`EngineStore::open`]. Where a `broken` log is allowed, what can be read of the log is kept: for a node that
    /// copies everything from its peers anyway.
    pub(super) fn open_log(
        path: &Path,
        broken: bool,
        method: SyncMethod,
    ) -> Result<EngineStore, StoreError> {
        let dir = log_of(path);
        let engine = Engine::open(path, commit_log::start(&dir)?)?;
        let mut found = RowTable::default();
        let mut add = |key: &[u8], value: Option<&[u8]>| found.set(key, value);
        let last = commit_log::read(&dir, engine.held(), broken, &mut add)?;
        found.last = last;
        if last > engine.held() {
            let no_room = || StoreError::NoRoom { path: dir.clone(), bytes: found.bytes as u64 };
            engine.take(&found).map_err(|error| match error.room_needed() {
                Some(_) => no_room(),
                None => error,
            })?;
        } else {
            engine.sync()?;
        }
        let (log, spare) = CommitLog::begin(&dir, last, method)?;
        let writer = LogWriter { log, frame: Frame::default(), unsynced: false, failed: false };
        Ok(EngineStore {
            keeper: Flusher::start(path, engine, spare)?,
            writer: Mutex::new(writer),
            path: path.into(),
            last_commit: AtomicU64::new(last),
            above: AtomicU64::default(),
            mark: None,
            gives_back: AtomicBool::default(),
            _dir: None,
        })
    }

    /// Keeps the node's directory locked for as long as the store lives.
    #[must_use]
    pub(super) fn holding(self, dir: DataDir) -> EngineStore {
        EngineStore { _dir: Some(dir), ..self }
    }

    /// Keeps an end mark from now on.
    #[must_use]
    pub(super) fn marking(self, mark: EndMark) -> EngineStore {
        EngineStore { mark: Some(mark), ..self }
    }

    fn engine(&self) -> &Engine {
        &self.keeper.shared.engine
    }

    /// Carries out a commit that has rows.
    fn write(&self, writer: &mut LogWriter, durability: Durability) -> Result<(), StoreError> {
        self.keeper.shared.check()?;
        let LogWriter { log, frame, unsynced, .. } = writer;
        if durability == Durability::Sync && std::mem::take(unsynced) {
            self.keeper.shared.catch_up()?;
        }
        let before = self.last_commit();
        let number = before.max(self.above.load(Ordering::SeqCst)) + 1;
        log.append(frame, (number, before), durability)?;
        let mut tables = self.keeper.shared.tables.write();
        frame.rows().for_each(|(key, value)| tables.active.set(key, value));
        tables.active.last = number;
        let bytes = tables.active.bytes;
        drop(tables);
        self.last_commit.store(number, Ordering::SeqCst);
        if let Some(mark) = &self.mark {
            mark.set(number)?;
        }
        *unsynced |= self.keeper.shared.make_room(log, bytes)?;
        Ok(())
    }

    /// Has the engine take all rows that are committed now, while commits go on.
    fn hand_over(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        let LogWriter { log, unsynced, .. } = &mut *writer;
        *unsynced |= self.keeper.shared.make_room(log, usize::MAX)?;
        drop(writer);
        self.keeper.shared.catch_up()
    }

    /// Makes durable what was committed without.
    fn sync(&self, writer: &mut LogWriter) -> Result<(), StoreError> {
        if std::mem::take(&mut writer.unsynced) {
            self.keeper.shared.catch_up()?;
        }
        writer.log.sync()?;
        self.mark.as_ref().map_or(Ok(()), EndMark::sync)
    }

    /// The value of a row.
    fn row(&self, row_key: &[u8]) -> Result<Option<fjall::UserValue>, StoreError> {
        let newest = self.keeper.shared.tables.read().get(row_key);
        newest.map_or_else(|| self.engine().get(row_key), Ok)
    }

    fn number(&self, row_key: &[u8]) -> Result<u64, StoreError> {
        let number = self.row(row_key)?.map(|value| row::decode_number(row_key, &value));
        let number = number.transpose().map_err(|damage| self.engine().damage(row_key, damage))?;
        Ok(number.unwrap_or_default())
    }

    /// Decodes rows from the first key on, before the end, one after another. They are as at one moment, or, where there
    /// are very many new ones, as at a few.
    fn scan<T>(
        &self,
        (mut first, end): (Vec<u8>, Vec<u8>),
        mut decode: impl FnMut(&[u8], &[u8]) -> Result<T, Damage>,
        mut visit: impl FnMut(T) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        loop {
            let tables = self.keeper.shared.tables.read();
            let (newer, rest) = tables.range(&first, &end, PIECE_ROWS);
            let snapshot = self.engine().snapshot();
            drop(tables);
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

/// The directory of a store's log.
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
    fn of(write: &Write) -> Target<'_> {
        match write {
            Write::Put(key, _) | Write::Remove(key) => Target::Key(key),
            Write::Ceiling(_) => Target::Ceiling,
            Write::AbsentFloor(_) => Target::AbsentFloor,
            Write::Config(range, _) => Target::Config(*range),
            Write::MemberState(range, _) => Target::MemberState(*range),
        }
    }
}

/// The last write of each row, in any order: the ones before it need not be stored.
fn last_writes(batch: &[Write]) -> impl Iterator<Item = &Write> {
    let mut later = HashSet::with_capacity_and_hasher(batch.len(), RandomState::default());
    batch.iter().rev().filter(move |write| later.insert(Target::of(write)))
}

/// Adds what a write stores.
fn add(frame: &mut Frame, write: &Write) -> Result<(), Damage> {
    match write {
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
        Write::MemberState(range, seat) => {
            let row_key = chain_row::row_key(chain_row::SEAT, *range);
            frame.set(&row_key, &chain_row::encode(&row_key, seat)?)
        }
    }
}

impl Store for EngineStore {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        row::check_key(key)?;
        let row_key = row::row_key(key);
        let Some(value) = self.row(&row_key)? else { return Ok(None) };
        match row::decode(&row_key, &value) {
            Ok((stored, record)) if *stored == *key => Ok(Some(record)),
            Ok(_) => Err(self.engine().damage(&row_key, "the row holds another key")),
            Err(damage) => Err(self.engine().damage(&row_key, damage)),
        }
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.failed {
            return Err(self.engine().failed());
        }
        writer.frame.clear();
        for write in last_writes(batch) {
            if let Write::Put(key, _) | Write::Remove(key) = write {
                row::check_key(key)?;
            }
            add(&mut writer.frame, write)
                .map_err(|damage| StoreError::corrupt(&self.path, format!("a write: {damage}")))?;
        }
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

    fn meta(&self) -> Result<Meta, StoreError> {
        Ok(Meta { ceiling: self.number(CEILING)?, absent_floor: self.number(ABSENT_FLOOR)? })
    }

    fn last_commit(&self) -> u64 {
        self.last_commit.load(Ordering::SeqCst)
    }

    fn number_above(&self, number: u64) {
        self.above.fetch_max(number, Ordering::SeqCst);
    }

    fn chains(&self) -> Result<chain::Kept, StoreError> {
        let mut kept = chain::Kept::default();
        for name in [chain_row::CONFIG, chain_row::SEAT] {
            let add = |row_key: &[u8], value: &[u8]| chain_row::add(&mut kept, row_key, value);
            self.scan(chain_row::row_range(name), add, |()| ControlFlow::Continue(()))?;
        }
        Ok(kept)
    }

    fn settle(&self) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.failed {
            return Err(self.engine().failed());
        }
        let handed = self.keeper.shared.hand_over_all();
        let settled = handed.and_then(|()| writer.log.clear(self.last_commit()));
        writer.unsynced = false;
        writer.failed = settled.is_err();
        settled.and_then(|()| self.mark.as_ref().map_or(Ok(()), EndMark::sync))
    }

    fn disk_bytes(&self) -> u64 {
        self.engine().disk_bytes() + commit_log::disk_bytes(&log_of(&self.path))
    }

    fn disk_figures(&self) -> DiskFigures {
        let mut figures = self.engine().disk_figures();
        if figures.size > 0 {
            figures.memory += self.keeper.shared.tables.read().bytes() as u64;
        }
        figures
    }

    fn on_failure(&self, listener: FailureListener) {
        self.keeper.shared.on_failure(listener);
    }

    fn compact(self: Arc<Self>) {
        if self.gives_back.swap(true, Ordering::SeqCst) {
            return;
        }
        let store = self.clone();
        let merge = move || {
            if let Err(error) = store.hand_over().and_then(|()| store.engine().merge()) {
                log::warn!("what was deleted could not be given back to the disk: {error}");
            }
            store.gives_back.store(false, Ordering::SeqCst);
        };
        if let Err(error) = thread::Builder::new().name("merge".to_owned()).spawn(merge) {
            log::warn!("no thread to give back what was deleted: {error}");
            self.gives_back.store(false, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests;
