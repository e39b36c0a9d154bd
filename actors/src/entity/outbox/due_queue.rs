//! Due queue: the order in which this node serves the entities or jobs that are due.
//!
//! Each operation takes logarithmic time, so the length of the queue does not slow down its node.

use simpledynamo_data::value::{Key, WallMillis};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// In a backlog, work counts as this many milliseconds younger at each further replica. All
/// replicas would otherwise compete for the same oldest work.
const RANK_PENALTY: WallMillis = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DueWork {
    /// The due time, which is 0 for an outgoing message.
    pub(super) at: WallMillis,
    /// The due time or the last progress, whichever is later.
    pub(super) waits_since: Instant,
    /// This node's position among the key's unsuspected replicas, if it is one.
    pub(super) rank: Option<u32>,
    /// Whether the work was due before this node's start, or was suspect before an eviction.
    pub(super) is_suspect: bool,
}

/// The end of a backoff, by both clocks.
#[derive(Clone, Copy)]
pub(super) struct RetryTime {
    pub(super) instant: Instant,
    pub(super) wall: WallMillis,
}

#[derive(Clone, Copy)]
enum Place {
    /// The work is taken, or this node is no replica.
    None,
    /// Has the end of the delay, and the earliest priority.
    Delayed(Instant, WallMillis),
    Ready(WallMillis),
}

#[derive(Default)]
pub(super) struct DueQueue {
    entries: BTreeMap<Key, (DueWork, Place)>,
    delayed: BTreeSet<(Instant, Key)>,
    ready: BTreeSet<(WallMillis, Key)>,
}

impl DueQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, key: &Key) -> Option<DueWork> {
        self.entries.get(key).map(|(work, _)| *work)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, DueWork)> {
        self.entries.iter().map(|(key, (work, _))| (key, *work))
    }

    /// Replaces a key's work, and returns the old one. The new one awaits [`DueQueue::enqueue`].
    pub(super) fn set(&mut self, key: &Key, work: Option<DueWork>) -> Option<DueWork> {
        self.place(key, Place::None);
        let old = match work {
            Some(work) => self.entries.insert(key.clone(), (work, Place::None)),
            None => self.entries.remove(key),
        };
        old.map(|(work, _)| work)
    }

    /// A retry queues behind the work that was due before it.
    pub(super) fn enqueue(&mut self, key: &Key, retry: Option<RetryTime>) {
        let Some(work) = self.get(key).filter(|work| work.rank.is_some()) else { return };
        let place = match retry {
            Some(RetryTime { instant, wall }) => Place::Delayed(instant, wall.max(work.at)),
            None => Place::Delayed(work.waits_since, work.at),
        };
        self.place(key, place);
    }

    fn place(&mut self, key: &Key, new: Place) {
        let Some((_, place)) = self.entries.get_mut(key) else { return };
        match std::mem::replace(place, new) {
            Place::None => {}
            Place::Delayed(until, _) => _ = self.delayed.remove(&(until, key.clone())),
            Place::Ready(priority) => _ = self.ready.remove(&(priority, key.clone())),
        }
        match new {
            Place::None => {}
            Place::Delayed(until, _) => _ = self.delayed.insert((until, key.clone())),
            Place::Ready(priority) => _ = self.ready.insert((priority, key.clone())),
        }
    }

    /// Ends the delays that are over. Each replica waits `stagger` longer than its predecessor.
    pub(super) fn advance(&mut self, now: Instant, stagger: Duration) {
        while let Some((_, key)) = self.delayed.first().filter(|(until, _)| *until <= now).cloned()
        {
            let Some(&(work, Place::Delayed(_, priority))) = self.entries.get(&key) else { return };
            let rank = work.rank.unwrap_or(0);
            let turn = work.waits_since + stagger * rank;
            let place = if turn > now {
                Place::Delayed(turn, priority)
            } else {
                Place::Ready(priority.saturating_add(RANK_PENALTY * u64::from(rank)))
            };
            self.place(&key, place);
        }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn peek(&self) -> Option<DueWork> {
        self.get(&self.ready.first()?.1)
    }

    pub(super) fn pop(&mut self) -> Option<(Key, DueWork)> {
        let (_, key) = self.ready.first()?.clone();
        self.place(&key, Place::None);
        self.get(&key).map(|work| (key, work))
    }

    /// The end of the first delay.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.first().map(|(until, _)| *until)
    }
}
