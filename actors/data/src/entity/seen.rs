//! What is stored of an entity, on its way to whoever looks at it from outside.

use crate::{
    types::{
        entity::StoredEntity,
        packed::{Packer, Unpacker},
    },
    value::Value,
};
use bytes::Bytes;

/// The state of an entity, as its type writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenState {
    /// The version of the entity's key. It grows with each write.
    pub version: u64,
    /// The version of the type that wrote the state; 0 where the entity is not there.
    pub form: u64,
    /// The state; empty where the entity is not there.
    pub state: Bytes,
}

impl SeenState {
    pub(crate) fn of(version: u64, stored: &StoredEntity) -> SeenState {
        SeenState { version, form: stored.version, state: stored.state.clone() }
    }

    pub(crate) fn pack(&self) -> Value {
        let mut to = Packer::with_capacity(self.state.len() + 16);
        to.number(self.version);
        to.number(self.form);
        to.bytes(&self.state);
        to.into_value()
    }

    /// Reads the reply to [`state`](super::state) or to [`put_off`](super::jobs::put_off).
    #[must_use]
    pub fn read(reply: &Value) -> Option<SeenState> {
        let mut from = Unpacker::new(reply);
        let seen =
            SeenState { version: from.number()?, form: from.number()?, state: from.bytes()? };
        from.end(seen)
    }
}
