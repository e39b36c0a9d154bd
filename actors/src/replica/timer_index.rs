//! The entities of this node's store that have something to do by themselves, by time.
//!
//! The writer thread keeps the index up with each commit, so nobody has to look through the rows. `letters`
//! reads it.

use parking_lot::Mutex;
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::Notify, time::Instant};

/// The index; cheap to clone, for any thread.
#[derive(Clone, Debug, Default)]
pub struct TimerIndex(Arc<TimerTable>);

#[derive(Debug, Default)]
struct TimerTable {
    /// With the time of the last change of each.
    entities: Mutex<BTreeMap<(WallMillis, Key), Instant>>,
    changed: Notify,
}

impl TimerIndex {
    /// An entity was written: it had something to do at `old`, and has at `new`.
    pub(crate) fn change(&self, key: &Key, old: Option<WallMillis>, new: Option<WallMillis>) {
        if old.is_none() && new.is_none() {
            return;
        }
        let mut entities = self.0.entities.lock();
        if let Some(old) = old {
            entities.remove(&(old, key.clone()));
        }
        if let Some(new) = new {
            entities.insert((new, key.clone()), Instant::now());
            self.0.changed.notify_one();
        }
    }

    /// The entities whose time has come, each with its time and its last change.
    pub(crate) fn due(&self, now: WallMillis) -> Vec<(Key, WallMillis, Instant)> {
        let entities = self.0.entities.lock();
        let due = entities.iter().take_while(|((at, _), _)| *at <= now);
        due.map(|((at, key), changed)| (key.clone(), *at, *changed)).collect()
    }

    /// When the next one is due after `now`.
    pub(crate) fn next(&self, now: WallMillis) -> Option<WallMillis> {
        let entities = self.0.entities.lock();
        entities.keys().map(|(at, _)| *at).find(|at| *at > now)
    }

    /// Has [`TimerIndex::changed`] return: one that could not be seen to may be tried again.
    pub(crate) fn wake(&self) {
        self.0.changed.notify_one();
    }

    /// Waits until an entity has got something to do.
    pub(crate) async fn changed(&self) {
        self.0.changed.notified().await;
    }
}
