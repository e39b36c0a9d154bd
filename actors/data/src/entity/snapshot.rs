//! Entity snapshots: the stored state of an entity, as sent to watchers.

use crate::value::{
    Value,
    packed::{Packer, Unpacker},
};
use bytes::Bytes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntitySnapshot {
    /// The version of the entity's key, which grows with each write.
    pub version: u64,
    /// The version of the entity type whose code wrote the state, or 0 if the entity does not exist.
    pub type_version: u64,
    /// The encoded state. Empty if the entity does not exist.
    pub state: Bytes,
}

impl EntitySnapshot {
    pub(crate) fn pack(&self) -> Value {
        let mut to = Packer::with_capacity(self.state.len() + 16);
        to.number(self.version);
        to.number(self.type_version);
        to.bytes(&self.state);
        to.into_value()
    }

    /// Decodes the reply to [`state`](super::state).
    #[must_use]
    pub fn read(reply: &Value) -> Option<EntitySnapshot> {
        let mut from = Unpacker::new(reply);
        let snapshot = EntitySnapshot {
            version: from.number()?,
            type_version: from.number()?,
            state: from.bytes()?,
        };
        from.end(snapshot)
    }
}
