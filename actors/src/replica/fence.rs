//! The fence: a replica answers only requests whose stamp belongs to the current quorums of their
//! range.

use super::queue::Work;
use crate::broken::{Rule, is_broken};
use simpledynamo_protocol::{
    message::Message,
    ring::{NodeId, RangeId, Ring, map::Range},
};

/// Whether `me` may answer a request about `range` that is stamped with `epoch`.
pub(super) fn admits(ring: &Ring, range: &Range, me: NodeId, epoch: u64) -> bool {
    #[cfg(feature = "broken-rules")]
    let epoch = crate::broken::ring::stamp(Rule::WritesFenced, ring, range, epoch);
    ring.admits(range, me, epoch)
}

/// The range of a chain's message that is stamped: one that counts toward a quorum, or that starts a
/// copy, whose source must know of a move. The chain's own epochs fence its other messages.
pub(super) fn stamped_chain_range(message: &Message) -> Option<RangeId> {
    match message {
        Message::ConfigRound(round) => Some(round.range),
        Message::Attach(attach) => Some(attach.range),
        Message::Confirm(confirm) => Some(confirm.range),
        Message::Confirmed(confirmed) => Some(confirmed.range),
        _ => None,
    }
}

fn is_current(range: &Range, epoch: u64) -> bool {
    is_broken(Rule::WritesFenced) || epoch == range.since
}

/// The fence's decision on work for the writer.
pub(super) enum Admission {
    /// The work proceeds. Ballots up to the round `floor` are void.
    Admitted {
        floor: u64,
    },
    Refused,
}

/// Decides on work that may change a key. Listings are fenced when they are read.
pub(super) fn check(ring: &Ring, me: NodeId, work: &Work) -> Admission {
    if let Work::Message { message, epoch, .. } = work
        && let Some(range) = stamped_chain_range(message)
        && !is_current(ring.range(range), *epoch)
    {
        return Admission::Refused;
    }
    let (key, epoch) = match work {
        Work::Message { message: Message::Request(_) | Message::Forward(_), .. } => (None, 0),
        Work::Begin { key, epoch, .. } => (Some(key), *epoch),
        Work::Message { message, epoch, .. } => (message.key(), *epoch),
        // A chosen record is right under every map, but a node that has left keeps nothing.
        Work::Install { key, .. } if ring.epoch() > 0 && !ring.locate(key).is_holder(me) => {
            return Admission::Refused;
        }
        _ => (None, 0),
    };
    let Some(key) = key.filter(|_| ring.epoch() > 0 || epoch > 0) else {
        return Admission::Admitted { floor: 0 };
    };
    let range = ring.locate(key);
    // A newcomer may have copied the value that the tombstone has replaced.
    let is_collect = matches!(work, Work::Message { message: Message::Collect(_), .. })
        && !is_broken(Rule::MoveKeepsTombstones);
    if !admits(ring, range, me, epoch) || (is_collect && range.moving.is_some()) {
        return Admission::Refused;
    }
    Admission::Admitted { floor: if is_broken(Rule::RangeFloor) { 0 } else { range.floor } }
}
