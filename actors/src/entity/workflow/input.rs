//! Input digests: the hashes by which a replay recognizes a step, and a run a repeated start.

use super::legacy;
use crate::entity::{Unwritable, check_decoding, decode_without, encoding};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::field_digest::FieldDigest;
use std::cell::OnceCell;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Two inputs are the same if any of their hashes agree.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub(super) struct InputDigest {
    /// A hash of the whole encoding. It is quick, and decides nearly all comparisons.
    pub(super) exact: u64,
    /// Ignores the order of a hash map, and a field that a deploy has added with its default.
    pub(super) fields: Option<FieldDigest>,
    /// The hash of release 0.7.0, which also ignores the order of a list. Only its runs have one.
    pub(super) legacy: Option<u64>,
}

impl InputDigest {
    pub(super) fn bytes(&self) -> usize {
        const FIELD_BYTES: usize = 11;
        self.fields.as_ref().map_or(0, |fields| FIELD_BYTES * fields.field_count())
    }
}

/// The type-dependent part of an input.
pub(super) trait InputValue {
    /// The value in MessagePack with its field names.
    fn named(&self) -> Result<Vec<u8>, Unwritable>;
    /// The value as a job or an entity gets it, with its field digest.
    fn encoded(&self) -> Result<Vec<u8>, Unwritable>;
    fn legacy_hash(&self) -> u64;
}

/// A value, and the function that encodes it with its field digest.
pub(super) struct Encodable<'a, T>(pub(super) &'a T, pub(super) fn(&T) -> EncodingResult);

type EncodingResult = Result<Vec<u8>, Unwritable>;

impl<T: Serialize + DeserializeOwned> Encodable<'_, T> {
    pub(super) fn new(value: &T) -> Encodable<'_, T> {
        Encodable(value, |value| {
            encoding::encode_with_digest(value, check_decoding::<T>, decode_without::<T>)
                .map_err(Unwritable)
        })
    }
}

impl<T: Serialize> InputValue for Encodable<'_, T> {
    fn named(&self) -> EncodingResult {
        rmp_serde::to_vec_named(self.0).map_err(|why| Unwritable(why.to_string()))
    }

    fn encoded(&self) -> EncodingResult {
        self.1(self.0)
    }

    fn legacy_hash(&self) -> u64 {
        legacy::hash_of(self.0)
    }
}

/// An input that is being compared. The slower hashes are computed only if they are needed.
pub(super) struct Input<'a> {
    pub(super) exact: u64,
    /// A hash of the step's kind, its target, and the name of its message.
    receiver: u64,
    target: &'a str,
    /// `None` for a wait.
    value: Option<&'a dyn InputValue>,
    encoded: OnceCell<Result<(Bytes, Option<FieldDigest>), Unwritable>>,
    legacy: OnceCell<u64>,
}

impl<'a> Input<'a> {
    /// `receiver` has the step's kind and its target, and then the name of any message.
    pub(super) fn of_value(
        receiver: [&'a str; 3],
        value: &'a dyn InputValue,
    ) -> Result<Input<'a>, Unwritable> {
        Ok(Input { value: Some(value), ..Input::new(receiver, &value.named()?) })
    }

    /// A wait prefers a row with its `time`, and also fits any other.
    pub(super) fn of_wait(receiver: [&'a str; 3], time: u64) -> Input<'a> {
        Input::new(receiver, &time.to_le_bytes())
    }

    fn new([kind, target, message]: [&'a str; 3], bytes: &[u8]) -> Input<'a> {
        let mix = |seed, part: &str| xxh3_64_with_seed(part.as_bytes(), seed);
        let receiver = [target, message].into_iter().fold(xxh3_64(kind.as_bytes()), mix);
        Input {
            exact: xxh3_64_with_seed(bytes, receiver),
            receiver,
            target,
            value: None,
            encoded: OnceCell::new(),
            legacy: OnceCell::new(),
        }
    }

    fn encoded(&self) -> Result<&(Bytes, Option<FieldDigest>), Unwritable> {
        let encode = || {
            let (body, mut fields) = match self.value.map(InputValue::encoded).transpose()? {
                None => (Vec::new(), Some(FieldDigest::default())),
                Some(body) => match FieldDigest::removed_from(&body) {
                    Some((body, fields)) => (body, Some(fields)),
                    None => (body, None),
                },
            };
            if let Some(fields) = &mut fields {
                // The root of a value has the name 0.
                fields.add(0, self.receiver, true);
            }
            Ok((body.into(), fields))
        };
        self.encoded.get_or_init(encode).as_ref().map_err(Clone::clone)
    }

    /// The body of the step's message.
    pub(super) fn body(&self) -> Result<Bytes, Unwritable> {
        Ok(self.encoded()?.0.clone())
    }

    fn legacy_hash(&self) -> u64 {
        let value = || self.value.map_or(0, InputValue::legacy_hash);
        *self.legacy.get_or_init(|| xxh3_64_with_seed(self.target.as_bytes(), value()))
    }

    /// `is_legacy` tells whether release 0.7.0 has begun the run.
    pub(super) fn digest(&self, is_legacy: bool) -> Result<InputDigest, Unwritable> {
        Ok(InputDigest {
            exact: self.exact,
            fields: self.encoded()?.1.clone(),
            legacy: is_legacy.then(|| self.legacy_hash()),
        })
    }

    pub(super) fn matches(&self, stored: &InputDigest) -> bool {
        let has_fields = |stored: &FieldDigest| match self.encoded() {
            Ok((_, Some(fields))) => fields.matches(stored),
            _ => false,
        };
        self.exact == stored.exact
            || stored.fields.as_ref().is_some_and(has_fields)
            || stored.legacy.is_some_and(|stored| stored == self.legacy_hash())
    }
}
