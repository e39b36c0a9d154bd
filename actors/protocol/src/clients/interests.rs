//! Notification routing in a large ring: which nodes get an `Awaited` or a `Written`.
//!
//! A node that waits for a key tells the key's replicas, and these tell it of their commits. The
//! first replica also relays its announcements to the other waiting nodes, so that the oldest
//! waiter comes first. A due job is offered to one of the nodes that have a function for it.
//!
//! Notifications are hints. Waiters also poll, and a job is offered until it is taken.

use crate::{record::Key, ring::NodeId, time::Time};
use std::{collections::BTreeMap, time::Duration};

/// A node's interest in a key expires after this time unless it is renewed.
pub const WATCH_TTL: Duration = Duration::from_secs(60);
/// The most watched keys. The watchers of further keys rely on polling.
pub const WATCHED_KEYS_MAX: usize = 100_000;

/// The nodes that wait for the keys of this replica, and the nodes that run jobs.
#[derive(Debug, Default)]
pub struct Interests {
    /// The waiting nodes of each key, with the end of their interest.
    watchers: BTreeMap<Key, BTreeMap<NodeId, Time>>,
    /// The workers for each job name, with the incarnations that have announced it.
    workers: BTreeMap<String, BTreeMap<NodeId, u64>>,
    offers: usize,
    swept_at: Time,
}

impl Interests {
    pub fn watch(&mut self, now: Time, key: &Key, node: NodeId) {
        if now.since(self.swept_at) > WATCH_TTL {
            self.swept_at = now;
            self.watchers.values_mut().for_each(|nodes| nodes.retain(|_, until| *until > now));
            self.watchers.retain(|_, nodes| !nodes.is_empty());
        }
        if self.watchers.len() < WATCHED_KEYS_MAX || self.watchers.contains_key(key) {
            self.watchers.entry(key.clone()).or_default().insert(node, now + WATCH_TTL);
        }
    }

    #[must_use]
    pub fn watchers(&self, now: Time, key: &Key) -> Vec<NodeId> {
        let nodes = self.watchers.get(key).into_iter().flatten();
        nodes.filter(|(_, until)| **until > now).map(|(node, _)| *node).collect()
    }

    pub fn add_worker(&mut self, name: &str, node: NodeId, incarnation: u64) {
        self.workers.entry(name.to_owned()).or_default().insert(node, incarnation);
    }

    /// Picks the workers for jobs of this name in turn. `is_running` tests a node's incarnation.
    pub fn next_worker(
        &mut self,
        name: &str,
        is_running: impl Fn(NodeId, u64) -> bool,
    ) -> Option<NodeId> {
        let workers = self.workers.get(name)?.iter();
        let running = Vec::from_iter(workers.filter(|(node, it)| is_running(**node, **it)));
        self.offers = self.offers.wrapping_add(1);
        running.get(self.offers.checked_rem(running.len())?).map(|(node, _)| **node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interest_expires_unless_it_is_renewed() {
        let (mut interests, key, start) = (Interests::default(), Key::from("queue"), Time(0));
        interests.watch(start, &key, NodeId(1));
        interests.watch(start, &key, NodeId(2));
        interests.watch(start + WATCH_TTL / 2, &key, NodeId(2));
        assert_eq!(interests.watchers(start + WATCH_TTL / 2, &key), [NodeId(1), NodeId(2)]);
        assert_eq!(interests.watchers(start + WATCH_TTL, &key), [NodeId(2)]);
        interests.watch(start + 2 * WATCH_TTL, &Key::from("other"), NodeId(1));
        assert_eq!(interests.watchers.len(), 1);
    }

    #[test]
    fn running_workers_take_turns() {
        let mut interests = Interests::default();
        (1..=3).for_each(|node| interests.add_worker("mail", NodeId(node), u64::from(node)));
        let mut next = || interests.next_worker("mail", |_, incarnation| incarnation != 2);
        assert_eq!([next(), next(), next()], [3, 1, 3].map(|node| Some(NodeId(node))));
        assert_eq!(interests.next_worker("mail", |_, _| false), None);
        assert_eq!(interests.next_worker("print", |_, _| true), None);
    }
}
