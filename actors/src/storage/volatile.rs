//! A store in memory, for tests and simulated nodes, with faults on demand.
//!
//! Clones share the "disk": a simulated node that restarts opens a clone. Records go through plain
//! maps, not through rows, so that it errs differently from the engine; one suite checks both.
//!
//! Caveat: like a real disk after a failed sync, it refuses every commit until [`VolatileStore::crash`].

use super::{ListedRow, Meta, Store, StoreError, row};
use crate::settings::Durability;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    message::Row,
    record::{Key, Record},
    ring::{RangeId, chain_config::MemberState},
};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// How a commit fails. Its caller learns the same from both: nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFault {
    /// The batch never reached the disk.
    Lost,
    /// The batch is found after the restart.
    Kept,
}

/// Of so many last commits it is known how to take them back.
const TAIL_COMMITS: usize = 32;

/// Where a row stands: prefix of the position, then the key.
type Place = (u64, Key);

#[derive(Clone, Debug)]
enum Undo {
    Row(Place, Option<Record>),
    Meta(Meta),
    LastCommit(u64),
    Config(RangeId, Option<Record>),
    MemberState(RangeId, Option<MemberState>),
}

#[derive(Clone, Debug, Default)]
struct Disk {
    rows: BTreeMap<Place, Record>,
    meta: Meta,
    last_commit: u64,
    /// The next commit's number is above this one; forgotten in a crash.
    above: u64,
    chains: chain::Kept,
    /// What to put back, in reverse, if the last commits are lost: one entry a commit, synced or not.
    tail: VecDeque<Vec<Undo>>,
    /// What to put back, in reverse, if unsynced commits are lost.
    unsynced: Vec<Undo>,
    fault: Option<CommitFault>,
    /// A batch that shows up only after the crash.
    hidden: Vec<Write>,
    failed: bool,
}

/// Records in memory.
#[derive(Clone, Debug, Default)]
pub struct VolatileStore {
    disk: Arc<Mutex<Disk>>,
}

impl VolatileStore {
    /// An empty one.
    #[must_use]
    pub fn new() -> VolatileStore {
        VolatileStore::default()
    }

    /// What is stored now, apart from what is stored through this one from here on.
    #[cfg(feature = "harness")]
    pub(crate) fn copy(&self) -> VolatileStore {
        VolatileStore { disk: Arc::new(Mutex::new(self.disk().clone())) }
    }

    /// The next commit fails, and all after it until a crash.
    pub fn fail_next_commit(&self, fault: CommitFault) {
        self.disk().fault = Some(fault);
    }

    /// The process ends; with `machine`, so does the machine, and what was never synced is lost.
    pub fn crash(&self, machine: bool) {
        let mut disk = self.disk();
        disk.failed = false;
        disk.fault = None;
        disk.above = 0;
        let hidden = std::mem::take(&mut disk.hidden);
        disk.apply_all(&hidden);
        let undo = std::mem::take(&mut disk.unsynced);
        if machine && !undo.is_empty() {
            disk.tail.clear();
            undo.into_iter().rev().for_each(|undo| disk.undo(undo));
        } else {
            disk.unsynced = undo;
        }
    }

    /// The journal's end is cut off while no process has it: so many of the last commits are gone, of those
    /// that are known. Returns how many.
    pub fn lose_tail(&self, commits: usize) -> usize {
        let mut disk = self.disk();
        let lost = commits.min(disk.tail.len());
        for _ in 0..lost {
            let undo = disk.tail.pop_back().unwrap_or_default();
            undo.into_iter().rev().for_each(|undo| disk.undo(undo));
        }
        lost
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rows of the interval, copied: a visitor may use the store.
    fn interval(&self, from: u64, to: u64) -> Vec<(Key, Record)> {
        let disk = self.disk();
        let after = (from, Key::from(&b""[..]));
        let rows = disk.rows.range(after..).take_while(|((prefix, _), _)| *prefix <= to);
        rows.map(|((_, key), record)| (key.clone(), record.clone())).collect()
    }
}

impl Disk {
    /// One commit, with its number.
    fn apply_all(&mut self, batch: &[Write]) {
        if !batch.is_empty() {
            let before = self.unsynced.len();
            batch.iter().for_each(|write| self.apply(write));
            self.unsynced.push(Undo::LastCommit(self.last_commit));
            let own = self.unsynced.get(before..).unwrap_or_default().to_vec();
            self.tail.push_back(own);
            if self.tail.len() > TAIL_COMMITS {
                self.tail.pop_front();
            }
            self.last_commit = self.last_commit.max(self.above) + 1;
        }
    }

    fn apply(&mut self, write: &Write) {
        let undo = match write {
            Write::Put(key, record) => {
                let place = place(key);
                Undo::Row(place.clone(), self.rows.insert(place, record.clone()))
            }
            Write::Remove(key) => {
                let place = place(key);
                let old = self.rows.remove(&place);
                Undo::Row(place, old)
            }
            Write::Ceiling(round) => {
                let old = self.meta;
                self.meta.ceiling = *round;
                Undo::Meta(old)
            }
            Write::AbsentFloor(round) => {
                let old = self.meta;
                self.meta.absent_floor = *round;
                Undo::Meta(old)
            }
            Write::Config(range, record) => {
                Undo::Config(*range, self.chains.configs.insert(*range, record.clone()))
            }
            Write::MemberState(range, seat) => {
                Undo::MemberState(*range, self.chains.seats.insert(*range, seat.clone()))
            }
        };
        self.unsynced.push(undo);
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Row(place, Some(record)) => {
                self.rows.insert(place, record);
            }
            Undo::Row(place, None) => {
                self.rows.remove(&place);
            }
            Undo::Meta(meta) => self.meta = meta,
            Undo::LastCommit(number) => self.last_commit = number,
            Undo::Config(range, Some(record)) => {
                self.chains.configs.insert(range, record);
            }
            Undo::Config(range, None) => {
                self.chains.configs.remove(&range);
            }
            Undo::MemberState(range, Some(seat)) => {
                self.chains.seats.insert(range, seat);
            }
            Undo::MemberState(range, None) => {
                self.chains.seats.remove(&range);
            }
        }
    }
}

fn place(key: &Key) -> Place {
    (key.prefix(), key.clone())
}

fn failed() -> StoreError {
    StoreError::Failed { path: PathBuf::from("(memory)") }
}

impl Store for VolatileStore {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        row::check_key(key)?;
        Ok(self.disk().rows.get(&place(&Key::from(key))).cloned())
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        for write in batch {
            match write {
                Write::Put(key, _) | Write::Remove(key) => row::check_key(key)?,
                Write::Ceiling(_)
                | Write::AbsentFloor(_)
                | Write::Config(..)
                | Write::MemberState(..) => {}
            }
        }
        let mut disk = self.disk();
        if disk.failed {
            return Err(failed());
        }
        if let Some(fault) = disk.fault.take() {
            disk.failed = true;
            if fault == CommitFault::Kept {
                disk.hidden = batch.to_vec();
            }
            return Err(failed());
        }
        disk.apply_all(batch);
        if durability == Durability::Sync {
            disk.unsynced.clear();
        }
        Ok(())
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        for (key, record) in self.interval(from, to) {
            if visit(key, record).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.range(from, to, &mut |key, record| {
            let (expires_at, deleted_at) = record.datum.listed();
            let row = Row { key, stamp: record.stamp, expires_at, deleted_at };
            visit(ListedRow { row, due_at: record.datum.due_at() })
        })
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        Ok(self.disk().meta)
    }

    fn last_commit(&self) -> u64 {
        self.disk().last_commit
    }

    fn number_above(&self, number: u64) {
        let mut disk = self.disk();
        disk.above = disk.above.max(number);
    }

    fn chains(&self) -> Result<chain::Kept, StoreError> {
        Ok(self.disk().chains.clone())
    }
}
