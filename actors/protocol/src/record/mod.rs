//! Records: the replicated state of a key.

pub mod ballot;
pub mod dedup;
mod new_pages;

use crate::record::{ballot::Stamp, dedup::DedupTable};
use std::{fmt, sync::Arc};

pub use new_pages::{RecordPages, WITH_PAGES};
pub use simpledynamo_data::value::{CollectionType, Datum, Key, Value};

/// One state of a key's register.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    /// The ballot and version, which identify this state and order it among the key's states.
    pub stamp: Stamp,
    /// The key's contents: a value or a tombstone.
    pub datum: Datum,
    /// The results of recent operations that this state contains.
    pub dedup: DedupTable,
    /// Set if the key has pages, or may still have some at a replica.
    pub pages: Option<Arc<RecordPages>>,
}

impl Record {
    /// Creates a record of a key without pages.
    #[must_use]
    pub fn new(stamp: Stamp, datum: Datum, dedup: DedupTable) -> Record {
        Record { stamp, datum, dedup, pages: None }
    }

    /// A copy with only the stamp and the contents.
    #[must_use]
    pub fn contents_only(&self) -> Record {
        Record::new(self.stamp, self.datum.clone(), DedupTable::default())
    }

    /// The size of the value, the deduplication table and the new pages, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.datum.size() + self.dedup.bytes() + self.new_page_bytes()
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
            Datum::Paged { root, .. } => {
                write!(f, "{} paged {} of {} B", self.stamp, self.datum.kind_name(), root.bytes())
            }
            Datum::Tombstone { .. } => write!(f, "{} deleted", self.stamp),
            Datum::Locked(locked) => {
                write!(f, "{} {} in a transaction", self.stamp, locked.datum.kind_name())
            }
        }
    }
}

/// The stamp of a record that may not exist. `None` orders below every stamp.
#[must_use]
pub fn stamp_of(record: Option<&Record>) -> Option<Stamp> {
    record.map(|record| record.stamp)
}
