//! Reclaimer: the thread that frees the space of deleted rows, one table at a time.

use super::EngineStore;
use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

/// How often the thread checks whether a snapshot has ended.
const PINNED_PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct State {
    is_running: bool,
    /// Whether rows were deleted since the thread last flushed the memtable.
    is_requested: bool,
}

/// Has every table visited once more, also if a pass is running.
pub(super) fn request(store: &Arc<EngineStore>) {
    let mut state = store.reclaimer.lock();
    state.is_requested = true;
    if !state.is_running {
        let store = Arc::downgrade(store);
        let thread = thread::Builder::new().name("reclaimer".to_owned());
        match thread.spawn(log::inherit(move || run(&store))) {
            Ok(_) => state.is_running = true,
            Err(error) => log::warn!("cannot start the compaction thread: {error}"),
        }
    }
}

fn run(store: &Weak<EngineStore>) {
    let (mut tables, mut before) = (VecDeque::new(), 0);
    let mut may_repeat = true;
    while let Some(store) = store.upgrade() {
        let (engine, mut state) = (store.engine(), store.reclaimer.lock());
        let is_requested = std::mem::take(&mut state.is_requested);
        state.is_running = is_requested || !tables.is_empty();
        drop(state);
        let size = engine.disk_bytes() >> 20;
        before = before.max(size);
        let step = if is_requested {
            store.flush().map(|()| {
                let mut visited = engine.tables();
                visited.retain(|table| !tables.contains(table));
                tables.extend(visited);
            })
        } else if let Some(table) = tables.pop_front() {
            if engine.is_pinned(table) {
                // Its rewrite would take space, and free none.
                tables.push_front(table);
                drop(store);
                thread::sleep(PINNED_PAUSE);
                continue;
            }
            // A merge has moved the table's garbage into tables that are not queued.
            if !engine.tables().contains(&table) && std::mem::take(&mut may_repeat) {
                store.reclaimer.lock().is_requested = true;
            }
            engine.reclaim(table)
        } else {
            if size < before {
                log::info!("compaction reduced the store from {before} MiB to {size} MiB");
            }
            return;
        };
        if let Err(error) = step {
            log::warn!("compaction failed: {error}");
            // Damage concerns only one table.
            if !error.is_corrupt() {
                tables.clear();
            }
        }
    }
}
