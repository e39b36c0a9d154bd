//! JSON for display: shows a stored value by its own names, without its Rust type.

use super::{MARKER, reader, schema};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use std::fmt::{self, Write};

const DEPTH_MAX: usize = 64;

/// Formats a value on one line, and cuts it with `…` after about `bytes_max`. The keys of a map keep
/// their types, unlike in JSON. Returns `None` if the value has no names.
#[must_use]
pub fn to_json(bytes: &[u8], bytes_max: usize) -> Option<String> {
    let (value, schema) = schema::split(bytes)?;
    let mut text = String::new();
    let writer = JsonWriter { text: &mut text, bytes_max, depth: 0 };
    let is_complete = match value.strip_prefix(MARKER) {
        Some(named) => {
            writer.deserialize(&mut rmp_serde::Deserializer::from_read_ref(named)).is_ok()
        }
        None => reader::read_with(value, schema, writer).is_ok(),
    };
    text.extend((!is_complete).then_some('…'));
    Some(text)
}

struct JsonWriter<'a> {
    text: &'a mut String,
    bytes_max: usize,
    depth: usize,
}

impl JsonWriter<'_> {
    fn write<E: Error>(&mut self, part: impl fmt::Display) -> Result<(), E> {
        let _ = write!(self.text, "{part}");
        let is_within = self.text.len() <= self.bytes_max && self.depth <= DEPTH_MAX;
        if is_within { Ok(()) } else { Err(E::custom("the text is cut")) }
    }

    fn part(&mut self) -> JsonWriter<'_> {
        JsonWriter { text: self.text, bytes_max: self.bytes_max, depth: self.depth + 1 }
    }

    /// Replaces the separator after the last part of a collection by its closing bracket.
    fn close<E: Error>(mut self, bracket: char) -> Result<(), E> {
        self.text.truncate(self.text.strip_suffix(", ").unwrap_or(self.text).len());
        self.write(bracket)
    }
}

impl<'de> DeserializeSeed<'de> for JsonWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

macro_rules! literals {
    ($($method:ident($type:ty)),+) => {
        $(fn $method<E: Error>(mut self, literal: $type) -> Result<(), E> {
            self.write(format_args!("{literal:?}"))
        })+
    };
}

impl<'de> Visitor<'de> for JsonWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    literals! {
        visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_i128(i128), visit_u128(u128),
        visit_f32(f32), visit_f64(f64)
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<(), E> {
        let shown = String::from_iter(text.chars().take(self.bytes_max));
        self.write(serde_json::Value::from(shown))
    }

    fn visit_bytes<E: Error>(mut self, bytes: &[u8]) -> Result<(), E> {
        self.write(format_args!("{:?}", bytes.get(..self.bytes_max).unwrap_or(bytes)))
    }

    fn visit_unit<E: Error>(mut self) -> Result<(), E> {
        self.write("null")
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        self.visit_unit()
    }

    fn visit_some<D: Deserializer<'de>>(mut self, input: D) -> Result<(), D::Error> {
        self.write::<D::Error>("")?;
        self.part().deserialize(input)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        self.write::<A::Error>('[')?;
        while elements.next_element_seed(self.part())?.is_some() {
            self.write::<A::Error>(", ")?;
        }
        self.close(']')
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        self.write::<A::Error>('{')?;
        while entries.next_key_seed(self.part())?.is_some() {
            self.write::<A::Error>(": ")?;
            entries.next_value_seed(self.part())?;
            self.write::<A::Error>(", ")?;
        }
        self.close('}')
    }
}
