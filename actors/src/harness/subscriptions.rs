//! Subscriptions in the simulator: a subscriber has work left until it is at its topic's end.

use super::World;
use crate::storage::Store;
use simpledynamo_data::entity::{
    subscriptions,
    topics::{self, TopicPage},
};
use simpledynamo_protocol::{
    command::{Context, Reply, apply},
    record::{Datum, Key},
    time::WallMillis,
};

/// Like [`Datum::due_at`], without the timers that store subscriptions.
pub(super) fn due_at(stored: &Datum) -> Option<WallMillis> {
    stored.due_at().filter(|at| *at != subscriptions::TIMER_AT)
}

impl World {
    pub(super) fn has_backlog(&self, entity: &Datum) -> bool {
        subscriptions::of(entity).into_iter().any(|(topic, cursor)| {
            self.topic_end(&topic).is_some_and(|last| last != cursor.position)
        })
    }

    /// The last position in the newest stored record. `None` if the key holds another type.
    fn topic_end(&self, topic: &Key) -> Option<u64> {
        let records = self.remaining().filter_map(|node| node.disk.get(topic).ok()?);
        let record = records.max_by_key(|record| record.stamp);
        let datum = record.as_ref().map(|record| record.datum.committed());
        // A read after the end needs no page.
        let read = topics::messages(topic, u64::MAX);
        let Reply::Bulk(page) = apply(&read, datum, Context::new(0, usize::MAX)).reply else {
            return None;
        };
        Some(TopicPage::read(&page)?.last)
    }
}
