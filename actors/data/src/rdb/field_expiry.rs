//! Hashes with field expiries, in the encodings of Redis 7.4 and Valkey 9.0.

use super::{FIRST_VALKEY_VERSION, Source, encodings, put_length, put_text};
use crate::{
    common::number,
    types::{Hash, KeyData, tree::TreeResult},
};
use std::rc::Rc;

/// The earliest expiry, then each field with its distance from that time plus 1, or 0 for none.
pub(super) const REDIS_HASH: u8 = 24;
/// The earliest expiry, then a listpack of fields, values and expiries, with 0 for none.
pub(super) const REDIS_LISTPACK: u8 = 25;
/// Fields, values and expiries, with -1 for none.
pub(super) const VALKEY_HASH: u8 = 22;
/// The format version that introduced [`REDIS_HASH`].
pub(super) const VERSION: u16 = 12;

/// Reads a hash of one of these types. `None` if it is malformed.
pub(super) fn read(kind: u8, from: &mut Source) -> Option<KeyData> {
    let mut fields = Vec::new();
    match kind {
        REDIS_HASH => {
            let earliest = from.millis()?;
            for _ in 0..from.length()? {
                let at = match from.length()?.checked_sub(1) {
                    Some(distance) => Some(earliest.checked_add(distance)?),
                    None => None,
                };
                fields.push((from.element()?, from.element()?, at));
            }
        }
        REDIS_LISTPACK => {
            let _earliest = from.millis()?;
            for triple in from.unpack(encodings::listpack)?.chunks(3) {
                let [field, value, at] = triple else { return None };
                let at = u64::try_from(number::integer(at)?).ok()?;
                fields.push((field.clone(), value.clone(), Some(at).filter(|at| *at != 0)));
            }
        }
        _ => {
            for _ in 0..from.length()? {
                let (field, value) = (from.element()?, from.element()?);
                fields.push((field, value, Some(from.millis()?).filter(|at| *at != u64::MAX)));
            }
        }
    }
    for at in fields.iter_mut().filter_map(|(_, _, at)| at.as_mut()) {
        // A stored expiry is a positive `i64`. The times 0 and 1 are equally past.
        *at = i64::try_from(*at).ok()?.max(1).cast_unsigned();
    }
    Some(KeyData::Hash(Rc::new(Hash::with_expiries(fields).ok()?)))
}

/// Appends the type and the value of a hash that has a field with an expiry.
pub(super) fn write(hash: &Hash, version: u16, out: &mut Vec<u8>) -> TreeResult<()> {
    let fields = hash.all_with_expiries()?;
    if version >= FIRST_VALKEY_VERSION {
        out.push(VALKEY_HASH);
        put_length(out, fields.len() as u64);
        for (field, value, at) in &fields {
            put_text(out, field);
            put_text(out, value);
            out.extend(at.unwrap_or(u64::MAX).to_le_bytes());
        }
        return Ok(());
    }
    let earliest = fields.iter().filter_map(|(_, _, at)| *at).min().unwrap_or(0);
    out.push(REDIS_HASH);
    out.extend(earliest.to_le_bytes());
    put_length(out, fields.len() as u64);
    for (field, value, at) in &fields {
        put_length(out, at.map_or(0, |at| at - earliest + 1));
        put_text(out, field);
        put_text(out, value);
    }
    Ok(())
}
