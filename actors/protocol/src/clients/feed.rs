//! Change feed: a replica reports the writes that it stores to the nodes that have tracking clients.
//!
//! A subscription is a lease, which the subscriber renews. Its messages are numbered, so that the
//! subscriber notices a lost message, an expired lease and a restart.

use crate::record::ballot::Stamp;
use crate::{
    message::{Changes, FeedPosition, KeyChange},
    record::{Datum, Key, Record, dedup::OpId},
    ring::NodeId,
    time::Time,
};
use simpledynamo_data::types::key_group::MemberChange;
use simpledynamo_data::value::intent::TxnId;
use std::{collections::BTreeMap, time::Duration};

/// How long a subscription lasts without a renewal.
pub const LEASE: Duration = Duration::from_secs(3);
/// A message is full at this size, in bytes.
const MESSAGE_BYTES: usize = 32 * 1024;

impl KeyChange {
    /// Returns the change that replacing a record makes, or `None` if no client can observe it.
    ///
    /// A transaction's write counts when its intent is stored. The transaction may be committed
    /// from then on, and a read waits for the outcome.
    #[must_use]
    pub fn between(key: &Key, old: Option<&Record>, new: &Record) -> Option<KeyChange> {
        let (before, after) = (old.and_then(contents), contents(new));
        // As in Redis, a write counts even if it stores the same value.
        let is_written = match (old.and_then(writer), writer(new)) {
            (None, None) => after.is_some() && old.map(written) != Some(written(new)),
            (earlier, later) => later.is_some() && later != earlier,
        };
        (is_written || before != after)
            .then(|| KeyChange::of(key, [before, after], new.stamp, only_operation(old, new)))
    }

    /// Returns the changes of the members in which two records of a key group differ.
    #[must_use]
    pub fn of_members(
        members: &[MemberChange],
        old: Option<&Record>,
        new: &Record,
    ) -> Vec<KeyChange> {
        let op = only_operation(old, new);
        let change = |it: &MemberChange| {
            KeyChange::of(
                &it.key,
                [it.old.as_ref(), it.new.value().map(|_| &it.new)],
                new.stamp,
                op,
            )
        };
        members.iter().map(change).collect()
    }

    fn of(
        key: &Key,
        [before, after]: [Option<&Datum>; 2],
        stamp: Stamp,
        op: Option<OpId>,
    ) -> KeyChange {
        // An expiry is not the client's own write, even if its command stores the deletion.
        let expiry = after.and_then(Datum::next_expiry);
        let may_be_expiry = before.is_some_and(|before| {
            let first = before.next_expiry();
            let is_of_field = first != before.expires_at();
            first.is_some() && (after.is_none() || (is_of_field && expiry != first))
        });
        KeyChange { key: key.clone(), stamp, op: op.filter(|_| !may_be_expiry), expiry }
    }

    /// The approximate memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<KeyChange>() + self.key.len()
    }
}

fn contents(record: &Record) -> Option<&Datum> {
    Some(record.datum.intended()).filter(|datum| datum.value().is_some())
}

/// The transaction attempt that holds a write intent.
fn writer(record: &Record) -> Option<TxnId> {
    let Datum::Locked(locked) = &record.datum else { return None };
    locked.intents.iter().find(|it| !it.finished && it.write.is_some()).map(|intent| intent.txn)
}

/// The version that wrote the committed contents.
fn written(record: &Record) -> u64 {
    match &record.datum {
        Datum::Locked(locked) => locked.written,
        _ => record.stamp.version,
    }
}

fn only_operation(old: Option<&Record>, new: &Record) -> Option<OpId> {
    // A replica that has skipped a version may never see that version's operation.
    if old.is_some_and(|old| old.stamp.version + 1 != new.stamp.version) {
        return None;
    }
    let known = old.map(|old| old.dedup.decode()).unwrap_or_default();
    let (known, all): (Vec<_>, _) = (known.operations().collect(), new.dedup.decode());
    let mut added = all.operations().filter(|op| !known.contains(op));
    added.next().filter(|_| added.next().is_none())
}

/// The subscriptions to one replica.
#[derive(Debug)]
pub struct FeedSubscribers {
    incarnation: u64,
    last_subscription: u64,
    /// For each subscriber, the end of its lease and the position of its last message.
    leases: BTreeMap<NodeId, (Time, FeedPosition)>,
}

impl FeedSubscribers {
    #[must_use]
    pub fn new(incarnation: u64) -> FeedSubscribers {
        FeedSubscribers { incarnation, last_subscription: 0, leases: BTreeMap::new() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Starts or renews a subscription. Returns the response, which the caller may send once the
    /// replica collects its changes.
    pub fn subscribe(&mut self, now: Time, node: NodeId) -> Changes {
        let (until, position) = self.leases.entry(node).or_insert_with(|| {
            self.last_subscription += 1;
            let (incarnation, subscription) = (self.incarnation, self.last_subscription);
            (now, FeedPosition { incarnation, subscription, sequence: 0 })
        });
        *until = now + LEASE;
        position.sequence += 1;
        Changes { position: *position, changes: Vec::new() }
    }

    pub fn expire(&mut self, now: Time) {
        self.leases.retain(|_, (until, _)| *until > now);
    }

    /// Notes that changes were dropped. The next message to each subscriber shows a gap.
    pub fn skip(&mut self) {
        self.leases.values_mut().for_each(|(_, position)| position.sequence += 1);
    }

    /// Returns the messages that report durable changes.
    pub fn report(&mut self, changes: &[KeyChange]) -> Vec<(NodeId, Changes)> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let chunks = changes.split_inclusive(|change| {
            bytes = if bytes >= MESSAGE_BYTES { 0 } else { bytes } + change.bytes();
            bytes >= MESSAGE_BYTES
        });
        for chunk in chunks {
            for (node, (_, position)) in &mut self.leases {
                position.sequence += 1;
                messages.push((*node, Changes { position: *position, changes: chunk.to_vec() }));
            }
        }
        messages
    }
}
