//! Lease reminders: a replica asks the holder of a lease to look at it. A claim may still await its
//! start, and a try may have been cancelled.
//!
//! The holder acts only on what it then reads, so a reminder may be lost, repeated or outdated.

use simpledynamo_data::{
    entity::leases::TryId,
    value::{Key, database::reserved_key},
};
use simpledynamo_protocol::message::{News, Topic};
use std::sync::LazyLock;

/// A reminder is the wake-up of a key that no client can await.
static NAME: LazyLock<Key> = LazyLock::new(|| reserved_key("lease"));

#[derive(Debug, PartialEq, Eq)]
pub struct LeaseReminder {
    /// The stored key that has the lease: that of a job, or of an entity with a claim.
    pub key: Key,
    pub id: TryId,
}

impl LeaseReminder {
    pub(crate) fn to_news(&self) -> News {
        let body = postcard::to_vec(&(&self.key, self.id)).unwrap_or_default();
        News { topic: Topic::Written, name: NAME[..].into(), body: body.into() }
    }

    /// `None` for any other notification.
    #[must_use]
    pub fn of(news: &News) -> Option<LeaseReminder> {
        if news.topic != Topic::Written || news.name[..] != NAME[..] {
            return None;
        }
        let (key, id) = postcard::from_bytes(&news.body).ok()?;
        Some(LeaseReminder { key, id })
    }
}
