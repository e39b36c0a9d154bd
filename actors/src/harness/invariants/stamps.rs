//! Invariant: a stamp (ballot and version) is never used for two different records of a key.

use simpledynamo_protocol::{
    message::{Message, StoredRecord, callers},
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
    },
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Stamps(BTreeMap<(Key, Stamp), Record>);

impl Stamps {
    pub(super) fn check(&mut self, message: &Message) -> Result<(), &'static str> {
        match message {
            Message::Accept(accept) => self.seen(&accept.key, &accept.record),
            Message::AcceptIf(accept) => self.seen(&accept.key, &accept.record),
            Message::Promise(promise) => {
                promise.record.as_ref().map_or(Ok(()), |record| self.seen(&promise.key, record))
            }
            Message::State(state) => match &state.stored {
                StoredRecord::Record(record) if state.rpc.caller == callers::ROUTER => {
                    let first = self.0.get(&(state.key.clone(), record.stamp));
                    same(first.is_none_or(|first| first.datum == record.datum))
                }
                // A coordinator gets the record without its new pages.
                StoredRecord::Record(record) if record.pages.is_some() => {
                    let first = self.0.get(&(state.key.clone(), record.stamp));
                    same(first.is_none_or(|first| first.without_new_pages() == *record))
                }
                StoredRecord::Record(record) => self.seen(&state.key, record),
                StoredRecord::Nothing | StoredRecord::Same(_) => Ok(()),
            },
            Message::Forward(forward) => {
                forward.record.as_ref().map_or(Ok(()), |record| self.seen(&forward.key, record))
            }
            Message::Records(records) => {
                records.records.iter().try_for_each(|(key, record)| self.seen(key, record))
            }
            _ => Ok(()),
        }
    }

    /// Forgets the conditional accepts of ballots that their node may use again.
    pub(super) fn forget(&mut self, ballots: &BTreeSet<Ballot>) {
        self.0.retain(|(_, stamp), _| !ballots.contains(&stamp.ballot));
    }

    fn seen(&mut self, key: &Key, record: &Record) -> Result<(), &'static str> {
        let first = self.0.entry((key.clone(), record.stamp)).or_insert_with(|| record.clone());
        same(first == record)
    }
}

fn same(is_same: bool) -> Result<(), &'static str> {
    if is_same { Ok(()) } else { Err("a stamp belongs to only one record") }
}
