//! Unique stamps: a (ballot, version) pair never has two contents. Otherwise two answers with equal
//! stamps could be different states (P2 of Paxos; Lamport, "Paxos Made Simple", 2001).

use super::{Fact, Violation, violation};
use simpledynamo_protocol::record::{Key, Record, ballot::Stamp};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Stamps {
    first_seen: BTreeMap<(Key, Stamp), Record>,
}

impl Stamps {
    pub fn check(&mut self, fact: &Fact) -> Result<(), Violation> {
        let (Fact::Proposed { key, record, .. }
        | Fact::Accepted { key, record, .. }
        | Fact::Stored { key, record }
        | Fact::Installed { key, record, .. }) = fact
        else {
            return Ok(());
        };
        let first =
            self.first_seen.entry((key.clone(), record.stamp)).or_insert_with(|| record.clone());
        if first != record {
            return violation("stamps", format!("{key} {first:?} and {record:?}"));
        }
        Ok(())
    }
}
