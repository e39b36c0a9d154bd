//! Probe: a value that serde can buffer, but that no type accepts.
//!
//! It takes the place of a buffered field. A type that reads the field then raises an error, and a
//! type that drops it does not.

use super::DecodeError;
use serde::{Deserializer, de::Visitor, forward_to_deserialize_any};

/// Newtypes around a unit. Neither JSON nor MessagePack has a newtype.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    newtypes: u8,
}

impl Probe {
    /// Each newtype struct of the field's type removes one level.
    pub(super) const NEW: Probe = Probe { newtypes: 8 };
}

impl<'de> Deserializer<'de> for Probe {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.newtypes.checked_sub(1) {
            Some(newtypes) => visitor.visit_newtype_struct(Probe { newtypes }),
            None => visitor.visit_unit(),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier
        ignored_any
    }
}
