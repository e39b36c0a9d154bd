//! Invariant: every record that a replica acknowledges, reports or forwards is durable on its disk.

use crate::{harness::disk::SimDisk, storage::Store};
use simpledynamo_protocol::{
    message::{Message, StoredRecord},
    record::{Key, ballot::Stamp},
    ring::NodeId,
};

/// `was_pruned` tells whether the sender has deleted a key because its range had moved away.
pub(super) fn check(
    from: NodeId,
    message: &Message,
    disk: &SimDisk,
    was_pruned: impl Fn(&Key) -> bool,
) -> Result<(), &'static str> {
    let claim: Option<(&Key, Stamp)> = match message {
        Message::Accepted(accepted) => Some((&accepted.key, accepted.stamp)),
        Message::Promise(promise) => {
            promise.record.as_ref().map(|record| (&promise.key, record.stamp))
        }
        Message::State(state) => match &state.stored {
            StoredRecord::Record(record) => Some((&state.key, record.stamp)),
            StoredRecord::Same(stamp) => Some((&state.key, *stamp)),
            StoredRecord::Nothing => None,
        },
        Message::Forward(forward) => {
            forward.record.as_ref().map(|record| (&forward.key, record.stamp))
        }
        _ => None,
    };
    let collected = |floor: u64, stamp: Stamp| match message {
        // `floor` bounds the collected tombstones: by version with chains, and otherwise by round.
        Message::Forward(_) => floor >= stamp.version,
        _ => floor >= stamp.ballot.round,
    };
    let Some((key, stamp)) = claim else { return Ok(()) };
    let stored = disk.get(key).ok().flatten();
    let durable = match stored {
        // A record that is only in the page cache would not survive a power cut.
        Some(record) => record.stamp >= stamp && !disk.is_only_in_page_cache(key, stamp),
        // The record may have been a tombstone that was collected in the meantime.
        None => disk.meta().is_ok_and(|meta| collected(meta.absent_floor, stamp)),
    };
    // A forwarded write may be missing if its sender was removed from the chain while the message
    // was queued, and discarded the write in order to rejoin. A member that stayed in the chain
    // must still have it.
    let removed = || {
        matches!(message, Message::Forward(forward) if disk.member_state(forward.range).is_some_and(|member| {
            member.config.since(from).is_none_or(|since| since > forward.config.epoch)
        }))
    };
    if durable || removed() || was_pruned(key) {
        Ok(())
    } else {
        Err("a reported record is durable")
    }
}
