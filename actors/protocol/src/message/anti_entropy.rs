//! What replicas are asked for by those who compare, copy, list and collect.

use super::Ask;
use crate::{
    record::{Key, Record, ballot::Stamp},
    ring::RangeId,
};
use serde::{Deserialize, Serialize};

/// The digests of a range's buckets?
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskDigests {
    /// Name of the question.
    pub ask: Ask,
    /// Which range.
    pub range: RangeId,
}

/// A digest a bucket, see [`crate::register::digest`]. A scan, which compares nothing, gets the keys
/// counted in their place, see [`crate::register::counts`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digests {
    /// Which question.
    pub ask: Ask,
    /// Which range.
    pub range: RangeId,
    /// In bucket order; for a scan its numbers.
    pub buckets: Vec<u64>,
    /// Whether the sender votes: a learner's rows prove nothing.
    pub votes: bool,
    /// Live keys in the range; for a scan without those that have expired.
    pub live: u64,
}

/// The rows of a range between two prefixes of positions, in order?
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskList {
    /// Name of the question.
    pub ask: Ask,
    /// Which range.
    pub range: RangeId,
    /// First prefix, inclusive.
    pub from: u64,
    /// Last prefix, inclusive.
    pub to: u64,
    /// At most so many rows; all rows of one prefix are sent together.
    pub rows: u32,
}

/// Rows in order of position.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Listed {
    /// Which question.
    pub ask: Ask,
    /// The rows.
    pub rows: Vec<Row>,
    /// Where to go on, none at the end.
    pub next: Option<u64>,
    /// Whether the sender votes.
    pub votes: bool,
    /// The sender's durable absent floor: tombstones up to this round may have been collected.
    pub absent_floor: u64,
}

/// A key as a listing shows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: Key,
    /// What is held of it.
    pub stamp: Stamp,
    /// When it expires; none without expiry. [`ASK_ABSENT`](simpledynamo_data::value::intent::ASK_ABSENT) and
    /// [`ASK_PRESENT`](simpledynamo_data::value::intent::ASK_PRESENT) where a transaction is at the key.
    pub expires_at: Option<u64>,
    /// When it was deleted; none while it lives.
    pub deleted_at: Option<u64>,
}

/// The whole records of these keys?
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    /// Name of the question.
    pub ask: Ask,
    /// Which keys; as many records are sent as fit a frame, the others are asked again.
    pub keys: Vec<Key>,
}

/// Records asked for.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Records {
    /// Which question.
    pub ask: Ask,
    /// What is held of each key.
    pub records: Vec<(Key, Record)>,
}

/// All replicas hold this very tombstone: forget it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Collect {
    /// Which key.
    pub key: Key,
    /// The very tombstone.
    pub stamp: Stamp,
}
