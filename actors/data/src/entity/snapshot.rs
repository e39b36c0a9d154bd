//! Entity snapshots: the stored state of an entity, as sent to watchers and job workers.

use super::SpanId;
use crate::{
    types::{
        entity::StoredEntity,
        packed::{Packer, Unpacker},
    },
    value::Value,
};
use bytes::Bytes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntitySnapshot {
    /// The version of the entity's key, which grows with each write. For a typed job, the number of
    /// its entity's database.
    pub version: u64,
    /// The version of the entity type whose code wrote the state, or 0 if the entity does not
    /// exist. For a job, the number of times that a worker has started it.
    pub type_version: u64,
    /// The encoded state. Empty if the entity does not exist.
    pub state: Bytes,
    /// For a job, its span and that span's parent.
    pub spans: (SpanId, SpanId),
}

impl EntitySnapshot {
    pub(crate) fn of(version: u64, stored: &StoredEntity) -> EntitySnapshot {
        let (type_version, state) = (stored.version, stored.state.clone());
        EntitySnapshot { version, type_version, state, spans: Default::default() }
    }

    pub(crate) fn pack(&self) -> Value {
        let mut to = Packer::with_capacity(self.state.len() + 16);
        to.number(self.version);
        to.number(self.type_version);
        to.bytes(&self.state);
        // Older versions read no spans, and no job has one until they are upgraded.
        if self.spans.0 != SpanId::NONE {
            to.number(self.spans.0.0);
            to.number(self.spans.1.0);
        }
        to.into_value()
    }

    /// Decodes the reply to [`state`](super::state) or [`postpone`](super::jobs::postpone).
    #[must_use]
    pub fn read(reply: &Value) -> Option<EntitySnapshot> {
        let mut from = Unpacker::new(reply);
        let mut snapshot = EntitySnapshot {
            version: from.number()?,
            type_version: from.number()?,
            state: from.bytes()?,
            spans: Default::default(),
        };
        if let Some(span) = from.number() {
            snapshot.spans = (SpanId(span), SpanId(from.number()?));
        }
        from.end(snapshot)
    }
}
