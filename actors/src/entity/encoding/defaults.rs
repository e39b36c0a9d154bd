//! Default values: the fields that a program without them may drop.
//!
//! Only the writer's type knows a field's default, which may be `Some(10)` while the field is `None`.
//! The writer therefore decodes its value without a field, and lists the field in the schema if the
//! value is the same. It tries only fields that are encoded as zeros: `None`, 0, `false`, an empty
//! string or collection, a first variant, and structs of these. The verdict on a field then
//! depends only on the type and the schema, and is cached. That excludes a type that is read
//! through another one, as with `#[serde(from)]`, which can compute a field from the others.

use super::{
    MARKER, StackLimit, adapter,
    dropped::is_permutation,
    reader,
    scanner::NamedParts,
    schema::{self, Field},
    tracer::Trace,
    verdicts::Question,
};
use serde::{Serialize, de::DeserializeOwned};
use std::any::type_name;

/// Each try decodes the whole value, so the tries of one value end after this many bytes.
const DECODED_BYTES_MAX: usize = 256 << 10;
/// The number of fields that are tried in a value of any size.
const TRIES_MIN: usize = 2;

/// Decodes a stored value without the fields of this position and name. MessagePack has no positions,
/// so only the name counts there.
pub type DecodeWithout<T> = fn(&[u8], usize, &str) -> Option<T>;

/// The [`DecodeWithout`] of a type.
#[must_use]
pub fn decode_without<T: DeserializeOwned>(bytes: &[u8], position: usize, name: &str) -> Option<T> {
    if let Some(named) = bytes.strip_prefix(MARKER) {
        let (value, ignored) = adapter::read_message_pack(named, name, StackLimit::NONE).ok()?;
        return ignored.is_none().then_some(value);
    }
    let (value, schema) = schema::split(bytes)?;
    reader::read(value, schema, Some((position, name)), StackLimit::NONE).ok()
}

/// The number of fields that are tried in a value of this many bytes.
pub(super) fn tries_max(bytes: usize) -> usize {
    TRIES_MIN.max(DECODED_BYTES_MAX / bytes.max(1))
}

/// Adds the list to the schema of a stored value, unless the list is empty.
pub(super) fn list<T: Serialize>(bytes: &mut Vec<u8>, trace: &Trace, decode: DecodeWithout<T>) {
    let parts = schema::split(bytes).filter(|(value, _)| value.contains(&0));
    let Some((value, _)) = parts.filter(|_| !trace.zero_fields.is_empty()) else { return };
    // A new field is usually the last one.
    let zeros = trace.zero_fields.iter().rev().copied();
    let mut defaults = Vec::from_iter(zeros.take(tries_max(value.len())));
    let shape = Question::new(("default", decode as usize, type_name::<T>(), trace.canonical()));
    // `None` if the value cannot be decoded without the field.
    let is_same_without = |position, name| {
        let again = postcard::to_vec(&decode(bytes, position, name)?).ok();
        Some(again.is_some_and(|again| again.len() == value.len() && sum(&again) == sum(value)))
    };
    defaults.retain(|&(position, name)| {
        let question = Question::new((shape, position, name));
        question.verdict().unwrap_or_else(|| {
            reader::STRUCTS_READ.take();
            let is_same = is_same_without(position, name);
            let is_traced = |read: &&str| trace.types.iter().any(|traced| traced.contains(read));
            let is_general = reader::STRUCTS_READ.take().iter().all(is_traced)
                // This value may change in any decoding.
                && (is_same != Some(false) || is_same_without(usize::MAX, "") == Some(true));
            let is_default = is_same == Some(true);
            if is_general { question.decide(is_default) } else { is_default }
        })
    });
    if defaults.is_empty() {
        return;
    }
    defaults.reverse();
    let mut listed = value.to_vec();
    if schema::append(&mut listed, &trace.shapes, &defaults).is_some() {
        *bytes = listed;
    }
}

/// Returns the sorted list for a `value` in MessagePack.
pub(super) fn of_named<'a, T: Serialize>(
    value: &[u8],
    parts: &'a NamedParts,
    decode: DecodeWithout<T>,
) -> Vec<Field<'a>> {
    let is_same_without = |name: &str| {
        // Omission does not reach a field that serde buffers, but a new name does.
        let unknown = "?".repeat(name.len());
        let renamed = with_renamed_strings(value, name, &unknown)?;
        let again = super::named(&decode(&renamed, 0, &unknown)?).ok()?;
        Some(is_permutation(&again, value))
    };
    let is_default = |name: &&String| {
        let question = Question::new(("named default", decode as usize, parts.shape, name));
        question.answer(|| is_same_without(name) == Some(true))
    };
    let tried = parts.zero_fields.iter().rev().take(tries_max(value.len()));
    let mut defaults = Vec::from_iter(tried.filter(is_default).map(|name| (0, name.as_str())));
    defaults.sort_unstable();
    defaults
}

/// Replaces a string in MessagePack by another of its length. A match in other data changes the
/// value, and so only keeps a field from being listed.
fn with_renamed_strings(value: &[u8], old: &str, new: &str) -> Option<Vec<u8>> {
    let old = rmp_serde::to_vec(old).ok()?;
    let new = rmp_serde::to_vec(new).ok()?;
    let mut renamed = Vec::with_capacity(value.len());
    let mut rest = value;
    while let Some((byte, after_byte)) = rest.split_first() {
        if let Some(after_name) = rest.strip_prefix(old.as_slice()) {
            renamed.extend_from_slice(&new);
            rest = after_name;
        } else {
            renamed.push(*byte);
            rest = after_byte;
        }
    }
    Some(renamed)
}

/// Any other value in place of zeros raises the sum, and another order of a hash map does not.
fn sum(bytes: &[u8]) -> u64 {
    bytes.iter().copied().map(u64::from).sum()
}
