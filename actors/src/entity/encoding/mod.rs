//! The encoding of states, messages and replies.
//!
//! postcard is compact, but identifies fields only by position. It cannot read a value that skips a
//! field, or a type that inspects its input (`tag`, `untagged`, `flatten`, `serde_json::Value`).
//! Such a value is encoded as MessagePack with field names, behind a marker.

mod skipped_fields;

use parking_lot::RwLock;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Starts a MessagePack value. It is an invalid varint, so that older versions fail to decode it.
const MARKER: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffMP1";

/// Decodes a value and discards it. Returns whether the value takes up all of the input.
pub(super) type DecodeCheck = fn(&[u8]) -> Result<bool, String>;

/// Decodes a state, a message or a reply. A function that migrates older states needs it.
///
/// # Errors
/// If the bytes are not a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    take(bytes).map(|(value, _)| value)
}

#[doc(hidden)]
pub fn check_decoding<T: DeserializeOwned>(bytes: &[u8]) -> Result<bool, String> {
    take::<T>(bytes).map(|(_, is_all)| is_all)
}

fn take<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, bool), String> {
    match bytes.strip_prefix(MARKER) {
        Some(named) => {
            let mut input = rmp_serde::Deserializer::from_read_ref(named).with_human_readable();
            T::deserialize(&mut input).map(|value| (value, true)).map_err(|why| why.to_string())
        }
        None => postcard::take_from_bytes(bytes)
            .map(|(value, rest)| (value, rest.is_empty()))
            .map_err(|why| why.to_string()),
    }
}

/// Encodes a value in a form that passes `check`.
pub(super) fn encode<T: Serialize + ?Sized>(
    value: &T,
    check: DecodeCheck,
) -> Result<Vec<u8>, String> {
    let positional = postcard::to_stdvec(value)
        .ok()
        .filter(|bytes| !bytes.starts_with(MARKER) && !skipped_fields::any_in(value));
    let readable = match positional.map(|bytes| (check(&bytes), bytes)) {
        Some((Ok(true), bytes)) => return Ok(bytes),
        Some((Ok(false), bytes)) => Some(bytes),
        Some((Err(_), _)) | None => None,
    };
    let mut named = MARKER.to_vec();
    let mut output = rmp_serde::Serializer::new(&mut named).with_struct_map().with_human_readable();
    let written = value.serialize(&mut output).map_err(|why| why.to_string());
    let checked = written
        .and_then(|()| check(&named).map_err(|why| format!("it cannot be read back: {why}")));
    match checked {
        Ok(_) => Ok(named),
        Err(why) => readable.ok_or(why),
    }
}

/// For each job name, the check of the type that this program's function takes.
static JOB_CHECKS: RwLock<BTreeMap<String, DecodeCheck>> = RwLock::new(BTreeMap::new());

/// Notes that jobs named `name` are decoded as `J`, which a handler's own type need not allow.
#[doc(hidden)]
pub fn register_job<J: DeserializeOwned>(name: &str) {
    JOB_CHECKS.write().insert(name.to_owned(), check_decoding::<J>);
}

/// Encodes a job for this program's function, if it has one that takes the job. Another program
/// may have a newer one.
pub(super) fn encode_job(name: &str, job: &impl Serialize) -> Result<Vec<u8>, String> {
    let check = JOB_CHECKS.read().get(name).copied();
    check.and_then(|check| encode(job, check).ok()).map_or_else(|| encode(job, |_| Ok(true)), Ok)
}

/// Encodes a value that is decoded as the same type.
pub(super) fn encode_checked<T: Serialize + DeserializeOwned>(
    value: &T,
) -> Result<Vec<u8>, String> {
    encode(value, check_decoding::<T>)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use std::{fmt::Debug, net::Ipv4Addr};

    /// Returns whether the value needed field names.
    fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) -> bool {
        let bytes = encode_checked(&value).unwrap();
        assert_eq!(decode::<T>(&bytes).unwrap(), value);
        bytes.starts_with(MARKER)
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sparse {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        first: Vec<u8>,
        second: u8,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        third: Vec<u8>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        New,
        Seen { from: Ipv4Addr, visits: u64 },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat {
        id: u32,
        #[serde(flatten)]
        rest: BTreeMap<String, i64>,
    }

    #[test]
    fn plain_types_stay_postcard() {
        let value = (7_u64, Some("a".to_owned()), BTreeMap::from([(1_u8, 2.5_f64)]));
        assert_eq!(encode_checked(&value).unwrap(), postcard::to_stdvec(&value).unwrap());
        assert!(!round_trip(Sparse { first: vec![1], second: 2, third: vec![3] }));
    }

    #[test]
    fn ordinary_serde_attributes_work() {
        assert!(round_trip(Tagged::New));
        assert!(round_trip(vec![Tagged::Seen { from: Ipv4Addr::LOCALHOST, visits: u64::MAX }]));
        assert!(round_trip(Flat { id: 1, rest: [("a".to_owned(), -1)].into() }));
        assert!(round_trip(serde_json::json!({ "a": [1, null, 2.5] })));
    }

    /// postcard would decode these bytes without an error, as another value.
    #[test]
    fn a_skipped_field_never_shifts_the_others() {
        assert!(round_trip(Some([Sparse { first: Vec::new(), second: 1, third: vec![7, 0] }])));
    }

    #[test]
    fn a_job_is_encoded_for_its_function() {
        register_job::<Tagged>("tagged");
        assert_eq!(decode(&encode_job("tagged", &Tagged::New).unwrap()), Ok(Tagged::New));
    }

    #[test]
    fn a_value_that_starts_like_the_marker_is_not_misread() {
        assert!(round_trip(<[u8; 13]>::try_from(MARKER).unwrap()));
    }

    #[test]
    fn a_value_that_cannot_be_read_back_is_refused_with_the_cause() {
        #[derive(Serialize, Deserialize)]
        struct Lossy {
            #[serde(skip_serializing)]
            _secret: String,
        }
        let why = encode_checked(&Lossy { _secret: String::new() }).unwrap_err();
        assert!(why.contains("missing field `_secret`"), "{why}");
    }
}
