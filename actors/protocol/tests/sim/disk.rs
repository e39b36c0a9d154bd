//! Simulated disk. A write is durable only after a sync, and messages queued behind it wait for
//! that sync. A crash loses the unsynced writes and the waiting messages.

use simpledynamo_protocol::{
    chain,
    effect::Write,
    record::{Key, Record},
    register::acceptor::AcceptorState,
};
use std::collections::{BTreeMap, VecDeque};

/// How a record reached the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Accepted,
    /// From anti-entropy.
    Installed,
}

#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub rows: BTreeMap<Key, Record>,
    pub durable: AcceptorState,
    pub chain: chain::StoredChains,
}

impl Contents {
    fn apply(&mut self, write: &Write) {
        match write {
            Write::Put(key, record) => {
                self.rows.insert(key.clone(), record.clone());
            }
            Write::Remove(key) => {
                self.rows.remove(key);
            }
            Write::Pages(..) => unreachable!("this simulation has no pages"),
            Write::Ceiling(ceiling) => self.durable.ceiling = *ceiling,
            Write::AbsentFloor(floor) => self.durable.absent_floor = *floor,
            Write::Config(range, record) => {
                self.chain.configs.insert(*range, record.clone());
            }
            Write::MemberState(range, member) => {
                self.chain.member_states.insert(*range, member.clone());
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Entry<T> {
    Write(Write, Origin),
    Release(T),
}

/// A simulated disk. `T` is the type of the messages that wait for the sync of earlier writes.
#[derive(Clone, Debug)]
pub struct Disk<T> {
    synced: Contents,
    /// `synced` plus the unsynced writes: the state that the replica reads.
    view: Contents,
    queue: VecDeque<Entry<T>>,
    unsynced: usize,
}

impl<T> Default for Disk<T> {
    fn default() -> Self {
        Disk {
            synced: Contents::default(),
            view: Contents::default(),
            queue: VecDeque::new(),
            unsynced: 0,
        }
    }
}

impl<T> Disk<T> {
    pub fn of(synced: Contents) -> Disk<T> {
        Disk { view: synced.clone(), synced, ..Disk::default() }
    }

    /// The latest record, synced or not.
    pub fn get(&self, key: &Key) -> Option<&Record> {
        self.view.rows.get(key)
    }

    pub fn view(&self) -> &Contents {
        &self.view
    }

    /// The contents that would survive a crash now.
    pub fn synced(&self) -> &Contents {
        &self.synced
    }

    pub fn is_dirty(&self) -> bool {
        self.unsynced > 0
    }

    pub fn write(&mut self, write: Write, origin: Origin) {
        self.view.apply(&write);
        self.unsynced += 1;
        self.queue.push_back(Entry::Write(write, origin));
    }

    /// Queues an item behind all unsynced writes. Returns it immediately if there are none.
    pub fn release(&mut self, item: T) -> Option<T> {
        if self.unsynced == 0 {
            return Some(item);
        }
        self.queue.push_back(Entry::Release(item));
        None
    }

    /// Syncs the first `count` writes. Returns them, and the items that no longer have to wait.
    pub fn sync(&mut self, count: usize) -> (Vec<(Write, Origin)>, Vec<T>) {
        let (mut writes, mut released) = (Vec::new(), Vec::new());
        while let Some(entry) = self.queue.pop_front() {
            match entry {
                Entry::Write(..) if writes.len() == count => {
                    self.queue.push_front(entry);
                    break;
                }
                Entry::Write(write, origin) => {
                    self.synced.apply(&write);
                    self.unsynced -= 1;
                    writes.push((write, origin));
                }
                Entry::Release(item) => released.push(item),
            }
        }
        (writes, released)
    }

    pub fn unsynced(&self) -> usize {
        self.unsynced
    }

    pub fn crash(&mut self) {
        self.queue.clear();
        self.unsynced = 0;
        self.view = self.synced.clone();
    }
}
