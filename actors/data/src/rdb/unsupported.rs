//! Unsupported types of Redis and Valkey. They are parsed to their end, so that an import can
//! report the key and continue.

use super::{Decoded, Dialect, Source, encodings, hash};
use bytes::Bytes;
use std::fmt;

/// Redis 7.4: hashes with field expiry.
const REDIS_HASH_EXPIRING: u8 = 24;
const REDIS_HASH_LISTPACK_EXPIRING: u8 = 25;
/// The array type of Redis 8.8.
const REDIS_ARRAY: u8 = 28;
/// Valkey 9.0: hashes with field expiry.
const VALKEY_HASH_EXPIRING: u8 = 22;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsupportedValue {
    /// A hash in which at least one field expires.
    FieldExpiry,
    Array,
    /// A value of the module type with this id.
    Module(u64),
    /// An unknown type number. The end of such a value cannot be found.
    UnknownType(u8),
}

impl fmt::Display for UnsupportedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnsupportedValue::FieldExpiry => {
                f.write_str("hash fields with an expiry are not supported")
            }
            UnsupportedValue::Array => f.write_str("arrays are not supported"),
            UnsupportedValue::Module(id) => {
                write!(f, "the module type {} is not supported", module_name(*id))
            }
            UnsupportedValue::UnknownType(kind) => write!(f, "RDB type {kind} is not supported"),
        }
    }
}

/// Reads a value of a type newer than Redis 7.2. `None` if it is malformed.
pub(super) fn read(kind: u8, dialect: Dialect, from: &mut Source) -> Option<Decoded> {
    let (mut fields, mut expires) = (Vec::new(), false);
    match (kind, dialect) {
        (REDIS_HASH_EXPIRING, Dialect::Redis) => {
            let _earliest_expiry = from.millis()?;
            for _ in 0..from.length()? {
                expires |= from.length()? != 0;
                fields.extend(from.texts(2)?);
            }
        }
        (REDIS_HASH_LISTPACK_EXPIRING, Dialect::Redis) => {
            let _earliest_expiry = from.millis()?;
            for triple in from.unpack(encodings::listpack)?.chunks(3) {
                let [field, value, expiry] = triple else { return None };
                expires |= expiry != "0";
                fields.extend([field, value].map(Bytes::clone));
            }
        }
        (VALKEY_HASH_EXPIRING, Dialect::Valkey) => {
            for _ in 0..from.length()? {
                fields.extend(from.texts(2)?);
                expires |= from.millis()? != u64::MAX;
            }
        }
        (REDIS_ARRAY, Dialect::Redis) => {
            return skip_array(from).map(|()| Err(UnsupportedValue::Array));
        }
        _ => return Some(Err(UnsupportedValue::UnknownType(kind))),
    }
    // A hash keeps this encoding after its last field expiry is removed, and is then supported.
    if expires { Some(Err(UnsupportedValue::FieldExpiry)) } else { hash(fields).map(Ok) }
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
