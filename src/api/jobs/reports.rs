//! Reports: the messages that an untyped job sends with its own id as the idempotency key.
//!
//! Another try may get another result from its outside service. The entity must take that report
//! for a repetition, or the job would fail until it is a dead letter.

use parking_lot::Mutex;
use simpledynamo_data::entity::field_digest::FieldDigest;
use simpledynamo_protocol::record::Key;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The reports of one try.
pub(crate) struct JobReports {
    id: String,
    /// A hash of the first report to each entity.
    first: Mutex<BTreeMap<Key, u64>>,
}

impl JobReports {
    pub(super) fn new(id: &str) -> JobReports {
        JobReports { id: id.to_owned(), first: Mutex::default() }
    }

    /// Marks the body of a message as a report. A second message of the same try is a reuse of the
    /// key, and stays unmarked.
    pub(crate) fn mark(&self, entity: &Key, id: &str, body: Vec<u8>) -> Vec<u8> {
        if id != self.id {
            return body;
        }
        let mut hasher = DefaultHasher::new();
        body.hash(&mut hasher);
        let hash = hasher.finish();
        let is_first = *self.first.lock().entry(entity.clone()).or_insert(hash) == hash;
        if is_first { FieldDigest::marked_as_report(body) } else { body }
    }
}
