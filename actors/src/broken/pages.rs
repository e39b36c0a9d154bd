//! Negative controls for pages. They alter the record that garbage collection goes by, and the
//! commits of a disk.

use super::{Rule, is_broken};
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    pages::PageStamp,
    record::Datum,
};
use std::sync::Arc;

/// Alters the chosen record that garbage collection has read.
pub(crate) fn collection_base((mut stamp, mut datum): (PageStamp, Datum)) -> (PageStamp, Datum) {
    if is_broken(Rule::YoungerPagesKept) {
        stamp.version = u64::MAX;
    }
    if let Datum::Locked(locked) = &mut datum {
        let intents = &mut Arc::make_mut(locked).intents;
        if is_broken(Rule::IntentsMarked) {
            intents.iter_mut().for_each(|intent| intent.write = None);
        }
        if is_broken(Rule::DraftKept) {
            intents.retain(|intent| !intent.txn.is_reservation());
        }
    }
    (stamp, datum)
}

/// For the control `PagesWithRecord`: returns `batch` without the new pages of its records, and
/// with those of the previous batch, which `postponed` holds.
pub(crate) fn postpone_pages(batch: &[Write], postponed: &mut Vec<Write>) -> Vec<Write> {
    let mut writes = std::mem::take(postponed);
    for write in batch {
        writes.push(write.clone());
        if let Write::Put(key, record) = write
            && !record.new_pages().is_empty()
        {
            let names = record.new_pages().iter().map(|(name, _)| *name).collect();
            writes.push(Write::Pages(key.clone(), PageWrite::Remove(names)));
            postponed.push(Write::Pages(key.clone(), PageWrite::Add(record.new_pages().to_vec())));
        }
    }
    writes
}
