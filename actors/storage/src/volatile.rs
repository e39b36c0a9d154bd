//! In-memory store with fault injection, for tests and simulated nodes.
//!
//! Clones share the "disk", so a simulated node restarts on a clone. Records are kept in plain
//! maps, which share no encoding bugs with the engine. One conformance suite checks both stores.
//!
//! After a failed commit it refuses all commits until [`VolatileStore::crash`], like the durable
//! store.

use super::{ListedRow, Meta, Store, StoreError, row};
use simpledynamo_base::settings::Durability;
use simpledynamo_data::entity::{leases, subscriptions};
use simpledynamo_protocol::{
    chain,
    effect::{PageWrite, Write},
    message::Row,
    pages::PageName,
    record::{Key, Record, Value},
    register::digest::paged_bytes,
    ring::{RangeId, chain_config::MemberState},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::ControlFlow,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The outcome of a failed commit. The caller cannot distinguish the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFault {
    /// The batch never reached the disk.
    Lost,
    /// The batch reached the disk, and becomes visible after the restart.
    Kept,
}

/// The number of recent commits that [`VolatileStore::lose_tail`] can undo.
const TAIL_COMMITS: usize = 32;

/// The position prefix and the key, which sort in ring order.
type SortKey = (u64, Key);

#[derive(Clone, Debug)]
enum Undo {
    Row(SortKey, Option<Record>),
    Page((Key, PageName), Option<Value>),
    /// Whether the key was in the index of keys with pages.
    Listed(SortKey, bool),
    Meta(Meta),
    LastCommit(u64),
    Config(RangeId, Option<Record>),
    MemberState(RangeId, Option<MemberState>),
}

#[derive(Clone, Debug, Default)]
struct Disk {
    rows: BTreeMap<SortKey, Record>,
    pages: BTreeMap<(Key, PageName), Value>,
    paged_keys: BTreeSet<SortKey>,
    meta: Meta,
    last_commit: u64,
    /// The next commit's number must exceed this one. A crash resets it.
    above: u64,
    chains: chain::StoredChains,
    /// The undo information of each recent commit, synced or not.
    tail: VecDeque<Vec<Undo>>,
    /// The undo information of all unsynced commits.
    unsynced: Vec<Undo>,
    fault: Option<CommitFault>,
    /// A batch whose commit failed, but which becomes visible after the crash.
    hidden: Vec<Write>,
    failed: bool,
}

#[derive(Clone, Debug, Default)]
pub struct VolatileStore {
    disk: Arc<Mutex<Disk>>,
}

impl VolatileStore {
    #[must_use]
    pub fn new() -> VolatileStore {
        VolatileStore::default()
    }

    pub fn copy(&self) -> VolatileStore {
        VolatileStore { disk: Arc::new(Mutex::new(self.disk().clone())) }
    }

    /// Makes the next commit fail, and all further ones until a crash.
    pub fn fail_next_commit(&self, fault: CommitFault) {
        self.disk().fault = Some(fault);
    }

    /// Simulates a process crash. With `host`, the host crashes too, and unsynced commits are lost.
    pub fn crash(&self, host: bool) {
        let mut disk = self.disk();
        disk.failed = false;
        disk.fault = None;
        disk.above = 0;
        let hidden = std::mem::take(&mut disk.hidden);
        disk.apply_all(&hidden);
        let undo = std::mem::take(&mut disk.unsynced);
        if host && !undo.is_empty() {
            disk.tail.clear();
            undo.into_iter().rev().for_each(|undo| disk.undo(undo));
        } else {
            disk.unsynced = undo;
        }
    }

    /// Simulates a truncated log in a stopped node: drops up to `commits` recent commits, and
    /// returns how many it dropped.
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

    /// Copies the rows in `from..=to`, so that a visitor may use the store.
    fn interval(&self, from: u64, to: u64) -> Vec<(Key, Record)> {
        let disk = self.disk();
        let after = (from, Key::from(&b""[..]));
        let rows = disk.rows.range(after..).take_while(|((prefix, _), _)| *prefix <= to);
        rows.map(|((_, key), record)| (key.clone(), record.clone())).collect()
    }
}

impl Disk {
    /// Applies a batch as one numbered commit.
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

    fn add_pages(&mut self, key: &Key, pages: &[(PageName, Value)]) {
        let is_new = self.paged_keys.insert(sort_key(key));
        self.unsynced.push(Undo::Listed(sort_key(key), !is_new));
        for (name, page) in pages {
            let old = self.pages.insert((key.clone(), *name), page.clone());
            self.unsynced.push(Undo::Page((key.clone(), *name), old));
        }
    }

    fn apply(&mut self, write: &Write) {
        let undo = match write {
            Write::Pages(key, PageWrite::Add(pages)) => return self.add_pages(key, pages),
            Write::Pages(key, PageWrite::Remove(names)) => {
                for page in names.iter().map(|name| (key.clone(), *name)) {
                    let old = self.pages.remove(&page);
                    self.unsynced.push(Undo::Page(page, old));
                }
                return;
            }
            Write::Pages(key, PageWrite::Unlist) => {
                Undo::Listed(sort_key(key), self.paged_keys.remove(&sort_key(key)))
            }
            Write::Put(key, record) => {
                if let Some(pages) = &record.pages {
                    self.add_pages(key, &pages.new);
                }
                let sort_key = sort_key(key);
                Undo::Row(sort_key.clone(), self.rows.insert(sort_key, record.clone()))
            }
            Write::Remove(key) => {
                let sort_key = sort_key(key);
                let old = self.rows.remove(&sort_key);
                Undo::Row(sort_key, old)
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
            Write::MemberState(range, state) => {
                Undo::MemberState(*range, self.chains.member_states.insert(*range, state.clone()))
            }
        };
        self.unsynced.push(undo);
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Row(sort_key, Some(record)) => {
                self.rows.insert(sort_key, record);
            }
            Undo::Row(sort_key, None) => {
                self.rows.remove(&sort_key);
            }
            Undo::Page(name, Some(page)) => drop(self.pages.insert(name, page)),
            Undo::Page(name, None) => drop(self.pages.remove(&name)),
            Undo::Listed(sort_key, true) => drop(self.paged_keys.insert(sort_key)),
            Undo::Listed(sort_key, false) => drop(self.paged_keys.remove(&sort_key)),
            Undo::Meta(meta) => self.meta = meta,
            Undo::LastCommit(number) => self.last_commit = number,
            Undo::Config(range, Some(record)) => {
                self.chains.configs.insert(range, record);
            }
            Undo::Config(range, None) => {
                self.chains.configs.remove(&range);
            }
            Undo::MemberState(range, Some(state)) => {
                self.chains.member_states.insert(range, state);
            }
            Undo::MemberState(range, None) => {
                self.chains.member_states.remove(&range);
            }
        }
    }
}

fn sort_key(key: &Key) -> SortKey {
    (key.prefix(), key.clone())
}

fn failed() -> StoreError {
    StoreError::Failed { path: PathBuf::from("(memory)") }
}

impl Store for VolatileStore {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        row::check_key(key)?;
        Ok(self.disk().rows.get(&sort_key(&Key::from(key))).cloned())
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        for write in batch {
            match write {
                Write::Put(key, _) | Write::Remove(key) | Write::Pages(key, _) => {
                    row::check_key(key)?
                }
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
            visit(ListedRow {
                row,
                paged_bytes: paged_bytes(&record.datum),
                due_at: record.datum.due_at(),
                may_subscribe: subscriptions::may_be_in(&record.datum),
                has_leases: leases::header_of(&record.datum).is_some(),
            })
        })
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        Ok(self.disk().pages.get(&(key.clone(), name)).cloned())
    }

    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let disk = self.disk();
        let pages = disk.pages.range((key.clone(), first)..).take_while(|((of, _), _)| of == key);
        let pages: Vec<_> = pages.map(|((_, name), page)| (*name, page.len())).collect();
        drop(disk);
        let _ = pages.into_iter().try_for_each(|(name, size)| visit(name, size));
        Ok(())
    }

    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let keys: Vec<_> = self.disk().paged_keys.range((from, Key::from(""))..).cloned().collect();
        let _ = keys.into_iter().try_for_each(|(_, key)| visit(key));
        Ok(())
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        Ok(self.disk().meta)
    }

    fn last_commit(&self) -> u64 {
        self.disk().last_commit
    }

    fn skip_commit_numbers(&self, number: u64) {
        let mut disk = self.disk();
        disk.above = disk.above.max(number);
    }

    fn chains(&self) -> Result<chain::StoredChains, StoreError> {
        Ok(self.disk().chains.clone())
    }

    fn snapshot(self: Arc<Self>) -> Option<Arc<dyn super::StoreSnapshot>> {
        Some(Arc::new(VolatileSnapshot(self.copy())))
    }
}

struct VolatileSnapshot(VolatileStore);

impl super::StoreSnapshot for VolatileSnapshot {
    fn get(&self, key: &Key) -> Result<Option<Record>, StoreError> {
        self.0.get(key)
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.0.range(from, to, visit)
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        self.0.page(key, name)
    }
}
