//! Postponements: how long stored messages have waited for full receivers, and deadlock detection.
//!
//! The node that runs a sender's deliveries keeps these times, so its restart begins them anew.

use super::{Outbox, Turn};
use crate::execution::Executor;
use bytes::Bytes;
use simpledynamo_data::{
    entity::{
        SpanId,
        postponement::{self, Receiver, Wait},
    },
    value::{Key, database::Database},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::Instant;

/// How long a message waits in a cycle of full entities, before it becomes a dead letter.
const DEADLOCK_WAIT: Duration = Duration::from_hours(1);
/// The least time between two searches for the cycle of one message.
const SEARCH_INTERVAL: Duration = Duration::from_mins(1);
/// The most entities that one search reads.
const SEARCH_KEYS_MAX: usize = 10_000;
/// A message without a postponement for this long has moved on, or has another cause to wait.
const LIFETIME: Duration = Duration::from_mins(5);
/// About 10 MB. A further message has the shortest pauses, until one of these has moved on.
const MESSAGES_MAX: usize = 65_536;

/// The postponed messages, by the stored keys of their senders and receivers.
#[derive(Default)]
pub(crate) struct Postponements {
    by_sender: BTreeMap<Key, BTreeMap<Key, Postponed>>,
    len: usize,
    next_pruning: Option<Instant>,
}

struct Postponed {
    span: SpanId,
    first: Instant,
    last: Instant,
    next_search: Instant,
    is_deadlocked: bool,
}

impl Postponed {
    fn is_current(&self, now: Instant) -> bool {
        now < self.last + LIFETIME
    }
}

impl Postponements {
    pub(super) fn note(&mut self, now: Instant, sender: &Key, receiver: Key, span: SpanId) {
        if self.next_pruning.is_none_or(|at| at <= now) {
            self.prune(now);
        }
        let known = self.by_sender.get_mut(sender).and_then(|it| it.get_mut(&receiver));
        let next_search = now + DEADLOCK_WAIT;
        let new = Postponed { span, first: now, last: now, next_search, is_deadlocked: false };
        match known {
            Some(known) if known.span == span && known.is_current(now) => known.last = now,
            Some(known) => *known = new,
            None if self.len < MESSAGES_MAX => {
                self.by_sender.entry(sender.clone()).or_default().insert(receiver, new);
                self.len += 1;
            }
            None => {}
        }
    }

    fn prune(&mut self, now: Instant) {
        debug_assert_eq!(self.len, self.by_sender.values().map(BTreeMap::len).sum::<usize>());
        self.by_sender.retain(|_, messages| {
            messages.retain(|_, it| it.is_current(now));
            !messages.is_empty()
        });
        self.len = self.by_sender.values().map(BTreeMap::len).sum();
        self.next_pruning = Some(now + LIFETIME);
    }

    /// Notes that the first message to a receiver has had a try that counts.
    pub(super) fn end(&mut self, sender: &Key, receiver: &[u8]) {
        let Some(messages) = self.by_sender.get_mut(sender) else { return };
        self.len -= usize::from(messages.remove(&Key::from(receiver)).is_some());
        if messages.is_empty() {
            self.by_sender.remove(sender);
        }
    }

    fn waits(&self, now: Instant, sender: &Key) -> impl Iterator<Item = (SpanId, Wait)> {
        let messages = self.by_sender.get(sender).into_iter().flat_map(BTreeMap::values);
        messages.filter(move |it| it.is_current(now)).map(move |it| {
            let millis = u64::try_from((now - it.first).as_millis()).unwrap_or(u64::MAX);
            (it.span, Wait { millis, is_deadlocked: it.is_deadlocked })
        })
    }

    /// Returns a message of `sender` whose search for a cycle is due, as its receiver and span.
    fn begin_search(&mut self, now: Instant, sender: &Key) -> Option<(Key, SpanId)> {
        let messages = self.by_sender.get_mut(sender)?.iter_mut();
        let due = messages.filter(|(_, it)| it.next_search <= now && it.is_current(now));
        let (receiver, message) = due.min_by_key(|(_, it)| it.next_search)?;
        message.next_search = now + SEARCH_INTERVAL;
        message.is_deadlocked = false;
        Some((receiver.clone(), message.span))
    }

    fn note_deadlock(&mut self, sender: &Key, receiver: &Key, span: SpanId) {
        if let Some(message) = self.by_sender.get_mut(sender).and_then(|it| it.get_mut(receiver))
            && message.span == span
        {
            message.is_deadlocked = true;
        }
    }
}

impl Outbox {
    /// The argument that tells a delivery the waits of its messages, if any is postponed. It may
    /// start a search for a deadlock, whose result a later delivery gets.
    pub(super) fn waits_option(self: &Rc<Self>, sender: &Key) -> Option<Bytes> {
        let now = Instant::now();
        let mut postponements = self.postponements.borrow_mut();
        let waits = Vec::from_iter(postponements.waits(now, sender));
        if waits.is_empty() {
            return None;
        }
        if let Some((receiver, span)) = postponements.begin_search(now, sender) {
            let outbox = self.clone();
            let sender = sender.clone();
            // A key without a quorum would hold up the delivery's batch, so the search is separate.
            tokio::task::spawn_local(async move {
                let read = async |key: &Key| outbox.receivers_of(key).await;
                if is_deadlocked(&sender, &receiver, read).await {
                    outbox.postponements.borrow_mut().note_deadlock(&sender, &receiver, span);
                }
            });
        }
        Some(postponement::option(waits))
    }

    async fn receivers_of(&self, key: &Key) -> Option<Vec<Receiver>> {
        let executor = Executor::new(&self.transactions, self.context(Turn::default()));
        let reply = executor.execute_on_key(key, postponement::read_receivers(key)).await;
        Receiver::read_all(reply.ok()?)
    }
}

/// Whether `receiver` waits for `sender`, perhaps through other entities. It is false if any
/// receiver of the waiting entities cannot be read, because its return may free their space.
async fn is_deadlocked(
    sender: &Key,
    receiver: &Key,
    read: impl AsyncFn(&Key) -> Option<Vec<Receiver>>,
) -> bool {
    let database = Database::of(sender).0;
    let mut awaited = BTreeSet::from([receiver.clone()]);
    let mut unread = vec![receiver.clone()];
    let mut others = BTreeSet::new();
    while let Some(key) = unread.pop() {
        let Some(receivers) = read(&key).await else { return false };
        for Receiver { key, is_awaited } in receivers {
            let key = database.key(&key);
            if !is_awaited {
                others.insert(key);
            } else if awaited.insert(key.clone()) {
                unread.push(key);
            }
        }
        if awaited.len() + others.len() > SEARCH_KEYS_MAX {
            return false;
        }
    }
    if !awaited.contains(sender) {
        return false;
    }
    for key in others.difference(&awaited) {
        if read(key).await.is_none() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// `a>b` is an awaited receiver, and `a-b` any other. The entity `x` has no quorum.
    fn is_a_deadlocked_at_b(edges: &str) -> bool {
        let read = async |key: &Key| {
            let own = edges.split(' ').map(str::as_bytes).filter(|edge| edge[..1] == key[..]);
            let receiver = |edge: &[u8]| Receiver {
                key: Bytes::copy_from_slice(&edge[2..]),
                is_awaited: edge[1] == b'>',
            };
            if key[..] == *b"x" { None } else { Some(own.map(receiver).collect()) }
        };
        is_deadlocked(&Key::from("a"), &Key::from("b"), read).now_or_never().unwrap()
    }

    #[test]
    fn only_a_cycle_of_waits_with_quorums_is_a_deadlock() {
        for edges in ["a>b b>a", "a>b b>c c>a", "a>b b>a b-c", "a>b b>a a>c"] {
            assert!(is_a_deadlocked_at_b(edges), "{edges}");
        }
        for edges in ["a>b b>c", "a>b b-a", "a>b b>c c>b", "a>b b>a b>x", "a>b b>a a-x"] {
            assert!(!is_a_deadlocked_at_b(edges), "{edges}");
        }
    }

    #[test]
    fn each_message_waits_for_its_own_hour() {
        let mut all = Postponements::default();
        let [sender, receiver] = ["a", "b"].map(Key::from);
        let mut now = Instant::now();
        for span in [SpanId(2), SpanId(4)] {
            for _ in 0..60 {
                all.note(now, &sender, receiver.clone(), span);
                assert_eq!(all.begin_search(now, &sender), None);
                now += Duration::from_mins(1);
            }
            assert_eq!(all.begin_search(now, &sender), Some((receiver.clone(), span)));
            assert_eq!(all.begin_search(now, &sender), None);
            all.note_deadlock(&sender, &receiver, span);
            let wait = Wait { millis: 3_600_000, is_deadlocked: true };
            assert_eq!(Vec::from_iter(all.waits(now, &sender)), [(span, wait)]);
        }
        assert_eq!(all.waits(now + LIFETIME, &sender).count(), 0);
        all.end(&sender, &receiver);
        assert!(all.by_sender.is_empty() && all.len == 0);
    }
}
