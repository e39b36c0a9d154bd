//! Leases: this node's view of the wait queues of other nodes.
//!
//! A node announces a queue when the queue's oldest waiter changes. An announcement creates or
//! renews a lease. While this node holds a lease on a key, it notifies the other nodes of each
//! write to the key. It also answers a new lease with a notification, which covers a write that
//! preceded the announcement. In a large ring, only the key's replicas and other waiting nodes get
//! an announcement, and the replicas report the writes.
//!
//! An announcement states how long the oldest waiter has waited. This node leaves an element to
//! each node whose oldest waiter is older than its own, so a node near the producer cannot starve
//! the others. A node that does not take its element within [`GRACE`] loses that priority until its
//! next announcement.
//!
//! Leases only decide when a node reads a key. A lost or late announcement delays a waiter, but
//! cannot lose or duplicate an element.

use super::{
    fifo::UniqueFifo,
    queues::{Demand, QueueId},
};
use bytes::Bytes;
use simpledynamo_data::value::{Key, Value};
use simpledynamo_protocol::{
    clients::{
        announcement::Announcement,
        interests::{LINGER, WATCH_TTL},
    },
    ring::NodeId,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long this node leaves an element for an older waiter at another node to take.
pub(super) const GRACE: Duration = Duration::from_millis(100);
/// The memory of a lease in addition to its key and group.
const LEASE_BYTES: usize = 256;
/// The memory limit of all leases. Beyond it, a remote queue is not notified of this node's writes,
/// and finds them only by its periodic probe.
const BYTES_MAX: usize = 64 * 1024 * 1024;

/// An [`Announcement`] with its demand decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueAnnouncement {
    pub(super) node: NodeId,
    pub(super) demand: Demand,
    /// How long the oldest waiter has waited. `None` if the queue is empty.
    pub(super) waited: Option<Duration>,
}

impl QueueAnnouncement {
    /// The announcement for an entity is empty.
    pub(super) fn encode(&self) -> Value {
        let demand = match &self.demand {
            Demand::List => "l".into(),
            Demand::SortedSet => "z".into(),
            Demand::Group(group) => [b"g", &group[..]].concat().into(),
            Demand::Entries => "x".into(),
            Demand::Change => return Value::from(""),
        };
        Announcement { node: self.node, demand, waited: self.waited }.encode()
    }

    /// Returns `None` for a malformed or empty body.
    pub(super) fn decode(body: &[u8]) -> Option<QueueAnnouncement> {
        let decoded = Announcement::decode(body)?;
        let demand = match decoded.demand.split_first()? {
            (b'l', []) => Demand::List,
            (b'z', []) => Demand::SortedSet,
            (b'g', group) => Demand::Group(Bytes::copy_from_slice(group)),
            (b'x', []) => Demand::Entries,
            _ => return None,
        };
        Some(QueueAnnouncement { node: decoded.node, demand, waited: decoded.waited })
    }
}

/// A remote queue and the node that announced it. The node is `None` if the announcement had no
/// body; such a lease ends after one write has been reported.
type LeaseId = (QueueId, Option<NodeId>);

struct Lease {
    until: Instant,
    /// When the remote node's oldest waiter arrived. `None` if no element should be left for that
    /// node.
    since: Option<Instant>,
    /// If an element is being left for the remote node's waiter, the deadline for taking it.
    grace_until: Option<Instant>,
}

/// The leases that this node holds, and the write notifications that it has yet to send.
#[derive(Default)]
pub(super) struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    bytes: usize,
    notifications: UniqueFifo<Key>,
}

fn bytes_of(((key, demand), _): &LeaseId) -> usize {
    LEASE_BYTES + key.len() + demand.bytes()
}

impl Leases {
    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(super) fn on_announcement(
        &mut self,
        key: Key,
        announcement: Option<QueueAnnouncement>,
        now: Instant,
    ) {
        let (id, waited, is_over) = match announcement {
            Some(QueueAnnouncement { node, demand, waited }) => {
                (((key, demand), Some(node)), waited, waited.is_none())
            }
            None => (((key, Demand::Change), None), None, false),
        };
        if !self.leases.contains_key(&id) {
            if is_over || self.bytes + bytes_of(&id) > BYTES_MAX {
                return;
            }
            self.bytes += bytes_of(&id);
            if let ((key, _), Some(_)) = &id {
                self.notifications.push(key);
            }
        }
        let until = now + if is_over { LINGER } else { WATCH_TTL };
        let since = waited.and_then(|waited| now.checked_sub(waited));
        self.leases.insert(id, Lease { until, since, grace_until: None });
    }

    /// Queues a notification if another node waits for this key.
    pub(super) fn written(&mut self, key: &Key) {
        if self.leases.is_empty() {
            return;
        }
        let first = ((key.clone(), Demand::FIRST), None);
        if self.leases.range(first..).next().is_none_or(|(((other, _), _), _)| other != key) {
            return;
        }
        self.notifications.push(key);
        let single_use = ((key.clone(), Demand::Change), None);
        if self.leases.remove(&single_use).is_some() {
            self.bytes -= bytes_of(&single_use);
        }
    }

    pub(super) fn has_notifications(&self) -> bool {
        !self.notifications.is_empty()
    }

    pub(super) fn next_notification(&mut self) -> Option<Key> {
        self.notifications.pop()
    }

    /// Whether a client of another node waits in this queue, and has not missed its turn.
    pub(super) fn has_waiter(&self, queue: &QueueId) -> bool {
        self.of(queue).any(|lease| lease.since.is_some())
    }

    /// Whether an element of this queue is currently left to another node.
    pub(super) fn has_priority(&self, queue: &QueueId) -> bool {
        self.of(queue).any(|lease| lease.since.is_some() && lease.grace_until.is_some())
    }

    fn of<'a>(&'a self, queue: &'a QueueId) -> impl Iterator<Item = &'a Lease> {
        let leases = self.leases.range((queue.clone(), None)..);
        leases.take_while(move |((other, _), _)| other == queue).map(|(_, lease)| lease)
    }

    /// Divides `elements` among the local waiters and the oldest waiter of each other node, longest
    /// wait first. `arrivals` must be oldest first. Returns the local and the remote share.
    pub(super) fn divide(
        &mut self,
        queue: &QueueId,
        elements: usize,
        arrivals: impl Iterator<Item = Instant>,
        now: Instant,
    ) -> (usize, usize) {
        let leases = self.leases.range_mut((queue.clone(), None)..);
        let mut rivals: Vec<(Instant, &mut Lease)> = Vec::new();
        for (_, lease) in leases.take_while(|((other, _), _)| other == queue) {
            if elements > 0 && lease.grace_until.is_some_and(|until| until <= now) {
                lease.since = None;
            }
            rivals.extend(lease.since.map(|since| (since, lease)));
        }
        rivals.sort_by_key(|(since, _)| *since);
        let (mut rivals, mut arrivals) = (rivals.into_iter().peekable(), arrivals.peekable());
        let (mut local, mut remote) = (0, 0);
        while local + remote < elements
            && let Some(arrival) = arrivals.peek()
        {
            if let Some((_, lease)) = rivals.next_if(|(since, _)| since < arrival) {
                lease.grace_until.get_or_insert(now + GRACE);
                remote += 1;
            } else {
                arrivals.next();
                local += 1;
            }
        }
        rivals.for_each(|(_, lease)| lease.grace_until = None);
        (local, remote)
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        self.leases.retain(|_, lease| lease.until > now);
        self.bytes = self.leases.keys().map(bytes_of).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn list(node: u16, waited: Option<Duration>) -> Option<QueueAnnouncement> {
        Some(QueueAnnouncement { node: NodeId(node.into()), demand: Demand::List, waited })
    }

    fn notified_after_write(leases: &mut Leases, key: &str) -> bool {
        leases.written(&key.into());
        leases.next_notification().is_some()
    }

    #[test]
    fn a_lease_reports_every_write_until_it_ends() {
        let (mut leases, now) = (Leases::default(), Instant::now());
        leases.on_announcement("q".into(), list(1, Some(Duration::ZERO)), now);
        assert_eq!(leases.next_notification(), Some("q".into()), "a new lease is answered");
        leases.on_announcement("q".into(), list(1, Some(Duration::ZERO)), now);
        assert_eq!(leases.next_notification(), None, "a renewal is not");
        assert!((0..3).all(|_| notified_after_write(&mut leases, "q")));
        assert!(!notified_after_write(&mut leases, "p"));
        leases.on_announcement("q".into(), list(1, None), now);
        leases.sweep(now + LINGER);
        assert!(leases.is_empty() && leases.bytes == 0);
    }

    #[test]
    fn an_empty_announcement_is_answered_by_one_write() {
        let mut leases = Leases::default();
        leases.on_announcement("q".into(), QueueAnnouncement::decode(b""), Instant::now());
        assert!(!leases.has_notifications());
        assert!(notified_after_write(&mut leases, "q"));
        assert!(!notified_after_write(&mut leases, "q"));
    }

    #[test]
    fn an_older_waiter_of_another_node_has_priority_for_a_grace_period() {
        let (mut leases, now) = (Leases::default(), Instant::now() + Duration::from_secs(60));
        let ago = |seconds| now - Duration::from_secs(seconds);
        leases.on_announcement("q".into(), list(1, Some(Duration::from_secs(5))), now);
        let queue = ("q".into(), Demand::List);
        let mut divide = |elements, arrivals: &[Instant], now| {
            leases.divide(&queue, elements, arrivals.iter().copied(), now)
        };
        assert_eq!(divide(1, &[ago(9), ago(1)], now), (1, 0));
        assert_eq!(divide(2, &[ago(9), ago(1)], now), (1, 1));
        assert_eq!(divide(9, &[ago(9), ago(1)], now), (2, 1));
        // Some other client took the element that was left for node 1, so node 1 gets a new grace
        // period for the next element.
        assert_eq!(divide(0, &[ago(1)], now + GRACE), (0, 0));
        assert_eq!(divide(1, &[ago(1)], now + GRACE), (0, 1));
        assert_eq!(divide(1, &[ago(1)], now + 2 * GRACE), (1, 0));
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_encode_to_themselves(
            kind in prop::sample::select(&b"lzgx?"[..]),
            node: u16,
            rest in prop::collection::vec(any::<u8>(), 6..11),
            noise: Vec<u8>,
        ) {
            let shaped = [&[kind][..], &u64::from(node).to_le_bytes(), &rest].concat();
            for body in [shaped, noise] {
                let decoded = QueueAnnouncement::decode(&body);
                if let Some(announcement) = &decoded {
                    prop_assert_eq!(&*announcement.encode(), &*body);
                }
                Leases::default().on_announcement("q".into(), decoded, Instant::now());
            }
        }
    }
}
