//! The checkpoint of a live import: a key of the cluster that every transaction of the importer
//! compares and replaces.

use super::expiry::Horizon;
use serde::{Deserialize, Serialize};

/// The key in database 0. The names of temporary keys contain it.
pub(super) const CHECKPOINT_KEY: &[u8] = b"dynamo:import";

/// A place in the source's replication stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamPosition {
    pub(super) replication_id: String,
    /// The bytes of the stream before this place.
    pub(super) offset: u64,
    /// The source does not repeat its last `SELECT` after a reconnect.
    pub(super) database: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ImportPhase {
    /// The cluster has a part of a snapshot.
    #[default]
    Loading,
    Following,
    /// All writes are applied. Keys may expire, so the stream cannot be resumed.
    Finishing,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Checkpoint {
    /// A random number of the importer's process. With `sequence`, it makes each value unique.
    pub(super) owner: u64,
    pub(super) sequence: u64,
    pub(super) phase: ImportPhase,
    pub(super) position: StreamPosition,
    /// The applied parts of the next command, if that is [split](super::split).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) parts: Option<usize>,
    pub(super) horizon: Horizon,
}

impl Checkpoint {
    /// Tells a checkpoint, also one with unknown fields, from an application's value in its key.
    pub(super) fn is_of_any_version(value: &[u8]) -> bool {
        serde_json::from_slice::<serde_json::Value>(value).is_ok_and(|value| {
            ["owner", "sequence", "phase"].iter().all(|field| value.get(field).is_some())
        })
    }
}
