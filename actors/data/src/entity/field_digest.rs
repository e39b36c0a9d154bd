//! Field digests: the hashes by which an entity recognizes a repeated message, although another
//! version of its type has encoded it.
//!
//! The sender computes them, because only its type knows the defaults. The node that compares two
//! needs no type. A digest ends the schema of a message, and that of the reply in its idempotency
//! record.

use super::{Invocation, schema};
use crate::{
    common::splitmix,
    types::packed::{self, Packer},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A message with more fields has no digest, and is compared by its bytes.
pub const FIELDS_MAX: usize = 512;
/// Precedes a digest. A schema without default fields then has an empty list of them.
const START: u8 = 0;
/// Follows a digest and its length. It ends neither a varint nor a name, and so no other schema.
const END: u8 = 0xff;
const HAS_ALIASES: u8 = 1;
const HAS_LIST: u8 = 2;
const HAS_SET: u8 = 4;
const FIELD_BYTES: usize = 8;
/// The name of the unused field that marks the report of a job.
const REPORT: u32 = 0x6a6f_6200;

/// All occurrences of one field in a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct FieldHash {
    values: u32,
    /// Whether a type without the field would lose a value.
    is_used: bool,
}

/// The journal of a workflow stores it without field names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FieldDigest {
    /// By a hash of the field's name, whose lowest bit is zero.
    fields: BTreeMap<u32, FieldHash>,
    /// Whether the type reads a field or variant under a second name.
    pub has_aliases: bool,
    /// Whether the order of some elements has entered the hashes.
    pub has_list: bool,
    /// Whether some elements are hashed without their order, unlike those of a list or a sorted set.
    pub has_set: bool,
}

impl FieldDigest {
    /// Adds the hashes of a field's name and of its values.
    pub fn add(&mut self, name: u64, values: u64, is_used: bool) {
        let field = self.fields.entry(stored_name(name)).or_default();
        field.values = field.values.wrapping_add((values >> 32) as u32);
        field.is_used |= is_used;
    }

    #[must_use]
    pub fn field_count(&self) -> usize {
        self.fields.len()
    }

    /// Whether the common fields have the same values, and all others are unused additions to one of
    /// the messages.
    #[must_use]
    pub fn matches(&self, other: &FieldDigest) -> bool {
        let is_covered = |one: &FieldDigest, other: &FieldDigest| {
            one.fields.iter().all(|(name, field)| match other.fields.get(name) {
                Some(common) => common.values == field.values,
                None => !field.is_used,
            })
        };
        is_covered(self, other) && is_covered(other, self) && !self.has_other_names(other)
    }

    /// Whether each message has a field that the other lacks, as two variants of a flattened or
    /// untagged enum do.
    fn has_other_names(&self, other: &FieldDigest) -> bool {
        let has_more = |one: &FieldDigest, other: &FieldDigest| {
            one.fields.keys().any(|name| !other.fields.contains_key(name))
        };
        has_more(self, other) && has_more(other, self)
    }

    /// Marks a message as the report of a job, which repeats any other report of its type. A
    /// message without a digest stays as it is.
    #[must_use]
    pub fn marked_as_report(body: Vec<u8>) -> Vec<u8> {
        let marked = FieldDigest::removed_from(&body).and_then(|(plain, mut digest)| {
            digest.add(u64::from(REPORT) << 32, 0, false);
            digest.appended_to(&plain)
        });
        marked.unwrap_or(body)
    }

    /// Whether this digest of a command and the `other` are those of reports of the type of
    /// `message`.
    pub(crate) fn are_reports(&self, other: &FieldDigest, message: &Invocation) -> bool {
        let name = message_type(message).map(|it| stored_name(splitmix::nth(it, REPORT.into())));
        name.is_some_and(|name| [self, other].iter().all(|it| it.fields.contains_key(&name)))
    }

    /// The digest of a command. `None` unless each of its messages has one.
    pub(crate) fn of_messages(messages: &[Invocation]) -> Option<FieldDigest> {
        let mut all = FieldDigest::default();
        for (message, position) in messages.iter().zip(1..) {
            let (_, digest) = FieldDigest::split_from(&message.body)?;
            let message_type = message_type(message)?;
            let place = xxh3_64_with_seed(&message.key, position);
            for (name, field) in digest.fields {
                let values = splitmix::nth(place, field.values.into());
                all.add(splitmix::nth(message_type, name.into()), values, field.is_used);
            }
            all.has_aliases |= digest.has_aliases;
            all.has_list |= digest.has_list;
            all.has_set |= digest.has_set;
            if all.fields.len() > FIELDS_MAX {
                return None;
            }
        }
        Some(all)
    }

    /// Returns an encoded value with this digest. `None` if it has no schema, or the digest is too
    /// large.
    #[must_use]
    pub fn appended_to(&self, encoded: &[u8]) -> Option<Vec<u8>> {
        let (value, schema) = schema::split(encoded).filter(|_| self.fields.len() <= FIELDS_MAX)?;
        let mut to = Packer::with_capacity(schema.len() + (self.fields.len() + 1) * FIELD_BYTES);
        to.raw(schema);
        let flags = u8::from(self.has_aliases) * HAS_ALIASES
            + u8::from(self.has_list) * HAS_LIST
            + u8::from(self.has_set) * HAS_SET;
        to.raw(&[START, flags]);
        for (name, field) in &self.fields {
            to.fixed64(u64::from(name | u32::from(field.is_used)) << 32 | u64::from(field.values));
        }
        to.raw(&u16::try_from(self.fields.len()).ok()?.to_le_bytes());
        to.raw(&[END]);
        schema::join(value, &to.into_bytes())
    }

    /// Returns the value and the schema without the digest, and the digest.
    fn split_from(encoded: &[u8]) -> Option<([&[u8]; 2], FieldDigest)> {
        let (value, schema) = schema::split(encoded)?;
        let (rest, count) = schema.strip_suffix(&[END])?.split_last_chunk()?;
        let count = Some(usize::from(u16::from_le_bytes(*count))).filter(|it| *it <= FIELDS_MAX)?;
        let (rest, fields) = rest.split_at(rest.len().checked_sub(count * FIELD_BYTES)?);
        let [schema @ .., START, flags] = rest else { return None };
        let mut digest = FieldDigest {
            has_aliases: flags & HAS_ALIASES != 0,
            has_list: flags & HAS_LIST != 0,
            has_set: flags & HAS_SET != 0,
            ..FieldDigest::default()
        };
        for field in fields.as_chunks::<FIELD_BYTES>().0.iter().copied().map(u64::from_le_bytes) {
            digest.add(field, field << 32, field >> 32 & 1 == 1);
        }
        Some(([value, schema], digest))
    }

    /// The inverse of [`FieldDigest::appended_to`].
    #[must_use]
    pub fn removed_from(encoded: &[u8]) -> Option<(Vec<u8>, FieldDigest)> {
        let ([value, schema], digest) = FieldDigest::split_from(encoded)?;
        Some((schema::join(value, schema)?, digest))
    }

    /// Returns a command's reply with this digest. For an atomic call, the first reply has it.
    pub(crate) fn appended_to_reply(&self, reply: &[u8]) -> Option<Bytes> {
        edit_first_reply(reply, |first| self.appended_to(first))
    }

    /// The inverse of [`FieldDigest::appended_to_reply`].
    pub fn removed_from_reply(reply: &[u8]) -> Option<(Bytes, FieldDigest)> {
        let mut removed = None;
        let reply = edit_first_reply(reply, |first| {
            let (first, digest) = FieldDigest::removed_from(first)?;
            removed = Some(digest);
            Some(first)
        });
        reply.zip(removed)
    }
}

fn stored_name(hash: u64) -> u32 {
    (hash >> 32) as u32 & !1
}

fn message_type(Invocation { key, message, .. }: &Invocation) -> Option<u64> {
    Some(xxh3_64_with_seed(message, xxh3_64(super::names(key)?.0.as_bytes())))
}

fn edit_first_reply(reply: &[u8], edit: impl FnOnce(&[u8]) -> Option<Vec<u8>>) -> Option<Bytes> {
    if schema::split(reply).is_some() {
        return edit(reply).map(Bytes::from);
    }
    let mut replies = super::atomic_replies(&reply.into())?;
    let first = replies.first_mut()?;
    *first = edit(first)?.into();
    Some(Bytes::from_owner(packed::pack(&replies)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::ProptestConfig, proptest, test_runner::RngSeed};

    fn digest_of(fields: &[(u64, u64, bool)]) -> FieldDigest {
        let mut digest = FieldDigest { has_list: true, has_set: true, ..FieldDigest::default() };
        fields.iter().for_each(|&(name, values, is_used)| digest.add(name, values, is_used));
        digest
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn a_reply_is_the_same_after_its_digest(value: Vec<u8>, fields: Vec<(u64, u64, bool)>) {
            let digest = digest_of(&fields);
            let single = schema::join(&value, b"\0").unwrap();
            for reply in [packed::pack(&[&single, &single]).to_vec(), single] {
                assert_eq!(FieldDigest::removed_from_reply(&reply), None);
                let stored = digest.appended_to_reply(&reply).unwrap();
                let expected = (reply.into(), digest.clone());
                assert_eq!(FieldDigest::removed_from_reply(&stored), Some(expected));
            }
        }
    }

    #[test]
    fn a_damaged_digest_never_panics() {
        let digest = digest_of(&[(u64::MAX, 1 << 40, true), (0, 0, false)]);
        let single = digest.appended_to(&schema::join(b"v", b"\0").unwrap()).unwrap();
        for stored in [packed::pack(&[&single]).to_vec(), single] {
            for (at, byte) in (0..stored.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
                let mut damaged = stored.clone();
                damaged[at] = byte;
                let read = FieldDigest::removed_from_reply(&damaged);
                assert!(read.is_none_or(|(reply, _)| reply.len() < stored.len()));
            }
        }
    }

    #[test]
    fn too_many_fields_get_no_digest() {
        let fields = Vec::from_iter((0..=FIELDS_MAX as u64).map(|name| (name << 33, 0, true)));
        let value = schema::join(b"v", b"\0").unwrap();
        assert!(digest_of(&fields).appended_to(&value).is_none());
        assert!(digest_of(&fields[1..]).appended_to(&value).is_some());
    }
}
