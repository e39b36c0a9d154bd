//! Messages of anti-entropy, key scans and tombstone garbage collection.

use super::RpcId;
use crate::{
    record::{Key, Record, ballot::Stamp},
    ring::RangeId,
};
use serde::{Deserialize, Serialize};

/// Requests the digests of a range's buckets.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskDigests {
    /// The RPC id.
    pub rpc: RpcId,
    /// The range.
    pub range: RangeId,
}

/// The response to [`AskDigests`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digests {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The range.
    pub range: RangeId,
    /// One [digest](crate::register::digest) per bucket. A scan gets [key
    /// counts](crate::register::counts) instead.
    pub buckets: Vec<u64>,
    /// Whether the sender votes. If not, it may have lost data, and its rows cannot be trusted.
    pub votes: bool,
    /// The number of live keys in the range. For a scan it excludes expired keys. For a pass of
    /// anti-entropy it includes tombstones, which cost as much to list.
    pub live: u64,
}

/// A scan's requests for the key counts of up to 128 ranges of a split ring.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskCounts {
    /// The requests, each with the epoch that is its stamp.
    pub requests: Vec<(AskDigests, u64)>,
}

/// The response to [`AskCounts`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeCounts {
    /// The response to each request.
    pub responses: Vec<Digests>,
}

/// Requests a listing of the rows in an interval of ring positions, given as 64-bit prefixes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskList {
    /// The RPC id.
    pub rpc: RpcId,
    /// The range.
    pub range: RangeId,
    /// First prefix, inclusive.
    pub from: u64,
    /// Last prefix, inclusive.
    pub to: u64,
    /// The page size. A page may exceed it, because rows with equal prefixes are never split.
    pub rows: u32,
}

/// The response to [`AskList`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Listed {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The rows, sorted by ring position.
    pub rows: Vec<Row>,
    /// The prefix at which the next page starts, or `None` after the last page.
    pub next: Option<u64>,
    /// Whether the sender is a voter.
    pub votes: bool,
    /// The sender may have garbage-collected tombstones with ballot rounds up to this durable
    /// bound.
    pub absent_floor: u64,
}

/// A scan's requests to one node for the listings of up to 256 ranges. An unanswered request is
/// repeated as a single [`AskList`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskLists {
    /// The requests, each with the epoch that is its stamp.
    pub requests: Vec<(AskList, u64)>,
}

/// Several responses to a scan. Only a node that has sent [`AskLists`] receives it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeLists {
    /// The listings that were ready at the same time.
    pub responses: Vec<Listed>,
}

/// A key's metadata in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: Key,
    /// The stamp of the stored record.
    pub stamp: Stamp,
    /// The expiry time, if any. A key with transaction state has
    /// [`LOCKED_ABSENT`](simpledynamo_data::value::intent::LOCKED_ABSENT) or
    /// [`LOCKED_PRESENT`](simpledynamo_data::value::intent::LOCKED_PRESENT) instead.
    pub expires_at: Option<u64>,
    /// The time of deletion, if the record is a tombstone.
    pub deleted_at: Option<u64>,
}

/// Requests the full records of keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    /// The RPC id.
    pub rpc: RpcId,
    /// The keys to fetch. If not all records fit in one frame, the caller asks again for the rest.
    pub keys: Vec<Key>,
}

/// The response to [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Records {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The stored records.
    pub records: Vec<(Key, Record)>,
}

/// Tells a replica to remove a tombstone that all replicas are known to hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Collect {
    /// The key.
    pub key: Key,
    /// The tombstone's stamp. A record with any other stamp stays.
    pub stamp: Stamp,
}

/// The sweep's request for the rows of some keys of a range. The response is a [`Listed`] in the
/// order of the keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskRows {
    /// The RPC id.
    pub rpc: RpcId,
    /// The range.
    pub range: RangeId,
    /// The keys.
    pub keys: Vec<Key>,
}

/// Like [`AskDigests`], for the finer buckets of the [grid](crate::register::digest).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskGrid(pub AskDigests);
