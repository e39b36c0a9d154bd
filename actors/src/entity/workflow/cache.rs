//! The execution cache: a thread keeps the futures of long runs, so that a message need not replay.
//!
//! A handler's result may be discarded, and another node may continue the run. So an entry counts only
//! if the stored journal has its token.

use super::{executor::Execution, step_record::Place};
use crate::entity::supervision::is_supervised;
use std::{any::TypeId, cell::RefCell, collections::VecDeque};

/// A shorter journal is replayed about as fast.
const STEPS_MIN: usize = 8;
/// The bounds of a thread's cache. The bytes are those of the journals and of unsent inputs.
const RUNS_MAX: usize = 128;
const BYTES_MAX: usize = 32 << 20;

pub(super) struct CachedRun {
    pub(super) execution: Execution,
    /// A cached future hides a function that is not deterministic. So the run is replayed anyway at
    /// this place, which doubles each time.
    replay_at: Place,
}

struct Entry {
    workflow: TypeId,
    key: String,
    token: u64,
    bytes: usize,
    run: CachedRun,
}

thread_local! {
    /// The least recently used entry is first.
    static ENTRIES: RefCell<VecDeque<Entry>> = const { RefCell::new(VecDeque::new()) };
}

fn position(workflow: TypeId, key: &str) -> Option<usize> {
    ENTRIES.with_borrow(|all| all.iter().rposition(|it| it.workflow == workflow && it.key == key))
}

pub(super) fn contains(workflow: TypeId, key: &str) -> bool {
    is_supervised() && position(workflow, key).is_some()
}

/// Removes the run's entry, and returns it if it continues the journal with this token.
pub(super) fn take(workflow: TypeId, key: &str, token: u64) -> Option<CachedRun> {
    let position = position(workflow, key)?;
    let entry = ENTRIES.with_borrow_mut(|all| all.remove(position))?;
    (entry.token == token).then_some(entry.run)
}

impl CachedRun {
    pub(super) fn new(execution: Execution) -> CachedRun {
        let replay_at = (execution.replay().last_place + 1).next_power_of_two();
        CachedRun { execution, replay_at }
    }

    /// Keeps an execution whose journal is stored. Simulations and the checker always replay.
    pub(super) fn keep(self, workflow: TypeId, key: &str) {
        let replay = self.execution.replay();
        let journal = &replay.journal;
        if !is_supervised()
            || !self.execution.is_called()
            || journal.steps.len() < STEPS_MIN
            || replay.last_place >= self.replay_at
            || !replay.has_all_launches()
        {
            return;
        }
        let token = journal.header.token;
        let bytes = journal.bytes() + journal.signal_bytes() + replay.launches.bytes();
        drop(replay);
        // An evicted future runs the program's destructors, which must find the cache unborrowed.
        let _evicted = ENTRIES.with_borrow_mut(|all| {
            let earlier = all.iter().position(|it| it.workflow == workflow && it.key == key);
            let mut evicted = Vec::from_iter(earlier.and_then(|position| all.remove(position)));
            all.push_back(Entry { workflow, key: key.to_owned(), token, bytes, run: self });
            while all.len() > RUNS_MAX || all.iter().map(|it| it.bytes).sum::<usize>() > BYTES_MAX {
                evicted.extend(all.pop_front());
            }
            evicted
        });
    }
}
