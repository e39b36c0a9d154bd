//! Scan batches: the listings for one node's scan share a message.

use super::PendingAnswer;
use simpledynamo_protocol::{
    message::{Listed, RangeLists},
    ring::NodeId,
};
use std::collections::BTreeMap;

/// The most bytes of rows that share a message, far below the smallest limit of a frame.
const BATCH_BYTES: usize = 64 * 1024;
/// An upper estimate of an encoded listing without its rows, and of a row without its key.
const OVERHEAD_BYTES: usize = 48;

#[derive(Default)]
pub(super) struct ScanBatches {
    unsent: BTreeMap<NodeId, Vec<Listed>>,
}

impl ScanBatches {
    pub(super) fn push(&mut self, to: NodeId, listed: Listed) {
        self.unsent.entry(to).or_default().push(listed);
    }

    pub(super) fn flush(&mut self, out: &mut Vec<PendingAnswer>) {
        while let Some((to, listings)) = self.unsent.pop_first() {
            let mut listings = listings.into_iter().peekable();
            while let Some(first) = listings.next() {
                let mut bytes = size(&first);
                let mut fits = |listed: &Listed| {
                    bytes += size(listed);
                    bytes <= BATCH_BYTES
                };
                let mut responses =
                    Vec::from_iter(std::iter::from_fn(|| listings.next_if(&mut fits)));
                let message = if responses.is_empty() {
                    first.into()
                } else {
                    responses.insert(0, first);
                    RangeLists { responses }.into()
                };
                out.push(PendingAnswer { to, message, origin: Default::default(), epoch: 0 });
            }
        }
    }
}

fn size(listed: &Listed) -> usize {
    OVERHEAD_BYTES + listed.rows.iter().map(|row| row.key.len() + OVERHEAD_BYTES).sum::<usize>()
}
