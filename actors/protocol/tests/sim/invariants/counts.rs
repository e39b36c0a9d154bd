//! Exactly-once increments (RIFL; Lee et al., SOSP '15, §3). If a key is only ever incremented by
//! one, no chosen state exceeds the number of increments submitted.

use super::{Fact, Violation, violation};
use simpledynamo_protocol::record::{Key, Record};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub struct Counts {
    increments: BTreeMap<Key, i64>,
    /// Keys that also received other writes.
    mixed: BTreeSet<Key>,
}

impl Counts {
    pub fn learn(&mut self, fact: &Fact) {
        match fact {
            Fact::Submitted { key, increment: true, .. } => {
                *self.increments.entry(key.clone()).or_default() += 1;
            }
            Fact::Submitted { key, .. } => {
                self.mixed.insert(key.clone());
            }
            _ => {}
        }
    }

    pub fn check(&self, key: &Key, record: &Record) -> Result<(), Violation> {
        if self.mixed.contains(key) || key.starts_with(b"chain ") {
            return Ok(());
        }
        let submitted = self.increments.get(key).copied().unwrap_or(0);
        let value = record.datum.value().map_or("0".to_owned(), ToString::to_string);
        if value.parse::<i64>().is_ok_and(|count| count <= submitted) {
            return Ok(());
        }
        violation("counts", format!("{key} is {value} after {submitted} increments"))
    }
}
