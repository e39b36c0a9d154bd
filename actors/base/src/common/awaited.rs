//! Awaited messages: the types of the stored messages that no running node's program can handle.

use parking_lot::Mutex;
use simpledynamo_protocol::record::Key;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A type is reported for this long after its last try, which is more than two pauses between tries.
pub const REPORTED_FOR: Duration = Duration::from_secs(25);
const TYPES_MAX: usize = 64;

/// By `TYPE/MESSAGE`, the entity that has tried such a message last, and the time.
#[derive(Debug, Default)]
pub struct AwaitedMessages(Mutex<BTreeMap<String, (Key, Instant)>>);

impl AwaitedMessages {
    pub fn note(&self, entity: &Key, types: impl IntoIterator<Item = String>) {
        let mut all = self.0.lock();
        all.retain(|_, (_, tried)| tried.elapsed() < REPORTED_FOR);
        for message in types {
            if all.len() < TYPES_MAX || all.contains_key(&message) {
                all.insert(message, (entity.clone(), Instant::now()));
            }
        }
    }

    /// Forgets an entity's types. Any other entity with such a message notes it again.
    pub fn forget(&self, entity: &Key) {
        self.0.lock().retain(|_, (key, _)| key != entity);
    }

    /// Each type, with one of the entities that have such a message.
    #[must_use]
    pub fn current(&self) -> BTreeMap<String, Key> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, (_, tried))| tried.elapsed() < REPORTED_FOR);
        recent.map(|(message, (entity, _))| (message.clone(), entity.clone())).collect()
    }
}
