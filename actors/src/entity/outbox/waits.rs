//! Waits for a program: how long all nodes have declined the head of each queue of an entity.

use simpledynamo_data::value::Key;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long a message waits for a program that can handle it, before it becomes a dead letter.
const WAIT: Duration = Duration::from_hours(1);
/// A head that is declined this soon after a dead letter belongs to the same backlog.
const BACKLOG_GAP: Duration = Duration::from_secs(30);
/// The longest time in which a backlog is given up. A steady stream of new messages would otherwise
/// never wait again.
const BACKLOG_TIME: Duration = Duration::from_mins(5);

/// An entity's stored messages that wait for each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    Outbox,
    Timers,
    /// Has the topic.
    Subscription(Key),
}

#[derive(Default)]
pub(crate) struct Waits {
    all: BTreeMap<(Key, Queue), Wait>,
    /// The size at which outdated entries are next removed.
    prune_at: usize,
}

struct Wait {
    head: u64,
    since: Instant,
    last_decline: Instant,
}

impl Waits {
    /// Notes that all nodes have declined a head, and returns whether its wait is over. `head` must
    /// differ from message to message.
    pub(super) fn decline(&mut self, now: Instant, entity: &Key, queue: Queue, head: u64) -> bool {
        if self.all.len() >= self.prune_at {
            self.all.retain(|_, wait| now < wait.last_decline + WAIT);
            self.prune_at = 2 * self.all.len();
        }
        // An entity can store only so many messages and timers, while a topic keeps its backlog.
        let has_one_wait = !matches!(queue, Queue::Subscription(_));
        let new = Wait { head, since: now, last_decline: now };
        let wait = self.all.entry((entity.clone(), queue)).or_insert(new);
        let end = wait.since + WAIT;
        let is_backlog = wait.last_decline >= end
            && now < (wait.last_decline + BACKLOG_GAP).min(end + BACKLOG_TIME);
        if wait.head != head && !(has_one_wait && is_backlog) {
            wait.since = now;
        }
        wait.head = head;
        wait.last_decline = now;
        now >= wait.since + WAIT
    }

    /// Forgets the waits of an entity that has no due message or timer.
    pub(super) fn end(&mut self, entity: &Key) {
        if !self.all.is_empty() {
            self.all.remove(&(entity.clone(), Queue::Outbox));
            self.all.remove(&(entity.clone(), Queue::Timers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn each_queue_waits_from_the_first_decline_of_its_head() {
        let (mut waits, now, key) = (Waits::default(), Instant::now(), Key::from("a"));
        assert!(!waits.decline(now, &key, Queue::Timers, 1));
        assert!(!waits.decline(now, &key, Queue::Outbox, 2));
        assert!(!waits.decline(now + WAIT - SECOND, &key, Queue::Timers, 1));
        assert!(!waits.decline(now + WAIT - SECOND, &key, Queue::Outbox, 3));
        assert!(waits.decline(now + WAIT, &key, Queue::Timers, 1));
        assert!(!waits.decline(now + WAIT, &key, Queue::Outbox, 3));
    }

    #[test]
    fn a_backlog_waits_only_once_unless_a_topic_keeps_it() {
        let (now, key) = (Instant::now(), Key::from("a"));
        for (queue, is_over) in [(Queue::Outbox, true), (Queue::Subscription(key.clone()), false)] {
            let mut waits = Waits::default();
            let mut decline = |at, head| waits.decline(now + at, &key, queue.clone(), head);
            assert!(!decline(Duration::ZERO, 1) && !decline(WAIT / 2, 1) && decline(WAIT, 1));
            assert_eq!(decline(WAIT + SECOND, 2), is_over);
            assert!(!decline(WAIT + SECOND + BACKLOG_GAP, 3));
        }
    }

    #[test]
    fn a_steady_stream_behind_a_backlog_waits_again() {
        let (mut waits, now, key) = (Waits::default(), Instant::now(), Key::from("a"));
        let mut decline = |at, head| waits.decline(now + at, &key, Queue::Outbox, head);
        assert!(!decline(Duration::ZERO, 0) && !decline(WAIT / 2, 0) && decline(WAIT, 0));
        let first_to_wait = (1..3_600).find(|at| !decline(WAIT + Duration::from_secs(*at), *at));
        assert_eq!(first_to_wait, Some(BACKLOG_TIME.as_secs()));
    }

    #[test]
    fn a_message_after_the_backlog_has_its_own_wait() {
        let (mut waits, now, key) = (Waits::default(), Instant::now(), Key::from("a"));
        for at in [Duration::ZERO, WAIT / 2, WAIT] {
            assert_eq!(waits.decline(now + at, &key, Queue::Outbox, 1), at == WAIT);
        }
        waits.end(&key);
        assert!(!waits.decline(now + WAIT, &key, Queue::Outbox, 2));
    }
}
