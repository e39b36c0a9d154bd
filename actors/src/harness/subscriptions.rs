//! Subscriptions in the simulator: a subscriber has work left until it is at its topic's end.

use super::World;
use crate::storage::Store;
use simpledynamo_data::entity::{
    names, subscriptions,
    topics::{self, TopicPage},
};
use simpledynamo_data::types::StoredEntity;
use simpledynamo_protocol::{
    command::{Context, Reply, apply},
    record::{Datum, Key, Record},
    time::WallMillis,
};
use std::collections::BTreeSet;

/// Like [`Datum::due_at`], only for messages, timers and a scheduled end that will be reached.
pub(super) fn due_at(stored: &Datum) -> Option<WallMillis> {
    stored.due_at()?;
    let entity = StoredEntity::without_tables(stored).filter(|it| !it.is_paused)?;
    entity.next_due().filter(|at| *at < WallMillis::MAX - 1)
}

impl World {
    pub(super) fn has_backlog(&self, entity: &Datum) -> bool {
        subscriptions::of(entity).into_iter().any(|(topic, cursor)| {
            self.topic_end(&topic).is_some_and(|last| last != cursor.position)
        })
    }

    /// Describes each subscriber that is behind its topic, and whose replicas lack its handler. A
    /// lag alone proves nothing, because a periodic timer may have published a moment ago.
    #[doc(hidden)]
    #[must_use]
    pub fn stalled_subscribers(&self) -> Vec<String> {
        let rows = self.remaining().flat_map(|node| node.disk.rows());
        let rows = rows.filter(|(_, record)| subscriptions::may_be_in(&record.datum));
        let keys: BTreeSet<Key> = rows.map(|(key, _)| key).collect();
        keys.iter().filter_map(|key| self.describe_stall(key)).collect()
    }

    fn describe_stall(&self, key: &Key) -> Option<String> {
        let (type_name, _) = names(key)?;
        let record = self.newest_stored(key)?;
        let replicas = self.ring().replicas_of(key);
        let nodes = replicas.iter().filter_map(|id| self.nodes.get(id));
        let types = Vec::from_iter(nodes.filter_map(|node| node.settings.entities.find(type_name)));
        subscriptions::of(&record.datum).into_iter().find_map(|(topic, cursor)| {
            let position = cursor.position;
            let last = self.topic_end(&topic).filter(|last| *last != position)?;
            let message = subscriptions::message_name(&record.datum, &topic)?;
            if types.iter().any(|entity| entity.message(&message).is_some()) {
                return None;
            }
            let missing = if types.is_empty() {
                format!("the entity type {type_name:?}")
            } else {
                format!("a handler for {}", String::from_utf8_lossy(&message))
            };
            Some(format!("{key} is at {position} of {last} in {topic}: no replica has {missing}"))
        })
    }

    fn newest_stored(&self, key: &Key) -> Option<Record> {
        let records = self.remaining().filter_map(|node| node.disk.get(key).ok()?);
        records.max_by_key(|record| record.stamp)
    }

    /// The last position in the newest stored record. `None` if the key holds another type.
    fn topic_end(&self, topic: &Key) -> Option<u64> {
        let record = self.newest_stored(topic);
        let datum = record.as_ref().map(|record| record.datum.committed());
        // A read after the end needs no page.
        let read = topics::messages(topic, u64::MAX);
        let Reply::Bulk(page) = apply(&read, datum, Context::new(0, usize::MAX)).reply else {
            return None;
        };
        Some(TopicPage::read(&page)?.last)
    }
}
