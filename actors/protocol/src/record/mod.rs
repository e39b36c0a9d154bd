//! What a replica stores of a key.

pub mod ballot;
pub mod dedup;

use crate::record::{ballot::Stamp, dedup::DedupTable};
use serde::{Deserialize, Serialize};
use std::fmt;

pub use simpledynamo_data::value::{CollectionType, Datum, Key, Value};

/// One state of one key's register.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// Which state this is; records are ordered by it.
    pub stamp: Stamp,
    /// The content.
    pub datum: Datum,
    /// The exactly-once records of the operations that led here.
    pub recent: DedupTable,
}

impl Record {
    /// Bytes of its value and its results.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.datum.value().map_or(0, |value| value.len()) + self.recent.bytes()
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.datum {
            Datum::Live { value, expires_at: None } => write!(f, "{} \"{value}\"", self.stamp),
            Datum::Live { value, expires_at: Some(at) } => {
                write!(f, "{} \"{value}\" until {at}", self.stamp)
            }
            Datum::Packed { kind, value, .. } => {
                write!(f, "{} {} of {} B", self.stamp, kind.name(), value.len())
            }
            Datum::Tombstone { .. } => write!(f, "{} deleted", self.stamp),
            Datum::Held(held) => {
                write!(f, "{} {} in a transaction", self.stamp, held.datum.kind_name())
            }
        }
    }
}

/// The stamp of a record that may not exist; none is below all.
#[must_use]
pub fn stamp_of(record: Option<&Record>) -> Option<Stamp> {
    record.map(|record| record.stamp)
}
