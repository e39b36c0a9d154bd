//! Unsupported types of Redis and Valkey. They are parsed to their end, so that an import can
//! report the key and continue.

use super::{Dialect, Source};
use std::fmt;

/// The array type of Redis 8.8.
const REDIS_ARRAY: u8 = 28;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsupportedValue {
    Array,
    /// A value of the module type with this id.
    Module(u64),
    /// An unknown type number. The end of such a value cannot be found.
    UnknownType(u8),
}

impl fmt::Display for UnsupportedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnsupportedValue::Array => f.write_str("arrays are not supported"),
            UnsupportedValue::Module(id) => {
                write!(f, "the module type {} is not supported", module_name(*id))
            }
            UnsupportedValue::UnknownType(kind) => write!(f, "RDB type {kind} is not supported"),
        }
    }
}

/// Skips a value of an unsupported type, and returns the reason. `None` if it is malformed.
pub(super) fn skip(kind: u8, dialect: Dialect, from: &mut Source) -> Option<UnsupportedValue> {
    match (kind, dialect) {
        (REDIS_ARRAY, Dialect::Redis) => skip_array(from).map(|()| UnsupportedValue::Array),
        _ => Some(UnsupportedValue::UnknownType(kind)),
    }
}

fn skip_array(from: &mut Source) -> Option<()> {
    let elements = from.length()?;
    let has_insert_index = from.length()? != 0;
    from.skip_lengths(has_insert_index.into())?;
    for _ in 0..elements {
        let (_index, tag) = (from.length()?, from.length()?);
        match tag {
            // A long or a short string.
            0 | 3 => from.text()?,
            // An integer or a double.
            1 | 2 => from.take(8)?,
            _ => return None,
        };
    }
    Some(())
}

/// Skips a module's value or auxiliary data, and returns the id of the module type.
pub(super) fn skip_module(from: &mut Source) -> Option<u64> {
    let id = from.length()?;
    loop {
        // Each item has a tag: the end, two kinds of integers, float, double, string.
        match from.length()? {
            0 => return Some(id),
            1 | 2 => from.skip_lengths(1)?,
            3 => drop(from.take(4)?),
            4 => drop(from.take(8)?),
            5 => drop(from.text()?),
            _ => return None,
        }
    }
}

/// Decodes the name in a module type id: nine 6-bit characters, followed by a 10-bit version.
pub(super) fn module_name(id: u64) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let character = |at: u32| ALPHABET.get(usize::try_from(id >> (58 - 6 * at) & 63).ok()?);
    (0..9).filter_map(character).map(|byte| char::from(*byte)).collect()
}
