//! Exactly-once records: an operation that is tried at several coordinators is applied once.
//!
//! RIFL (Lee et al., SOSP '15, §3) keeps a completion record beside the object it changed. Here it
//! lies *inside* the register's state, so that adopting a state adopts what has been applied to it.
//! The router that took the request numbers it and says with every request which of its operations
//! **on this key** are over (`done_below`); their results are dropped, and whatever of them still
//! wanders through the network is refused as stale. So a record keeps one result for each request in
//! flight on the key, and no clock is asked. The results of a router that writes the key no more go by its [`Watermarks`].
//!
//! Caveat: results are kept while they fit in [`RESULTS_BYTES_MAX`]. One that does not is
//! remembered as applied without its result, and a retry that meets it says so.

mod ledger;
mod watermarks;

pub(crate) use ledger::Ledger;
pub use watermarks::{Finished, Watermarks};

use crate::{
    codec::{Encoded, Sink},
    command::Reply,
    ring::NodeId,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use simpledynamo_data::common::short_bytes::ShortBytes;
use std::fmt;

/// Bytes of stored results in one record: a frame (2 MiB) less the largest value (1 MiB), the
/// largest key (64 KiB) and as much again for everything else.
pub const RESULTS_BYTES_MAX: usize = 896 * 1024;

/// Results that one record keeps of one router, as long as five routers or fewer write the key; of
/// more each gets its share of five times as many. So many are in flight on one key only while one
/// operation hangs and others overtake it; each of them makes every accept of the key larger.
pub const RESULTS_MAX: usize = 4_096;

/// What a result takes in a message besides its reply, bytes, at most.
const RESULT_BYTES: usize = 16;

/// The name of one client operation, the same at every coordinator it is tried at.
/// `Display`: `5554-17-203`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct OpId {
    /// The node whose router took the request.
    pub router: NodeId,
    /// That node's start count, durable, so that numbers are not used again after a restart.
    pub incarnation: u64,
    /// Counts the router's requests.
    pub seq: u64,
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.router, self.incarnation, self.seq)
    }
}

/// What the record says about an operation that wants to be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// Not yet applied: go ahead.
    New,
    /// Applied before, with this result (none where it was too large to keep).
    Applied(Option<Reply>),
    /// Its router has finished with it, or has died: it must not be applied any more.
    Stale,
}

/// The exactly-once records of one key, one entry for each router that ever wrote the key.
///
/// They are kept [encoded](crate::encoding). Only the coordinator looks inside, once for each round. Messages, log and
/// caches copy or share the bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct DedupTable(ShortBytes);

impl Default for DedupTable {
    fn default() -> DedupTable {
        DedupTable(ShortBytes::from(&[0][..]))
    }
}

impl DedupTable {
    /// What is known of `op`.
    #[must_use]
    pub fn seen(&self, op: OpId) -> Seen {
        self.open().seen(op)
    }

    /// Remembers that `op` was applied with `reply`, and forgets what its router has finished.
    pub fn note(&mut self, op: OpId, done_below: u64, reply: &Reply) {
        let mut ledger = self.open();
        ledger.note(op, done_below, reply);
        *self = DedupTable::from(&ledger);
    }

    /// Results kept, all routers together.
    #[must_use]
    pub fn len(&self) -> usize {
        self.open().len()
    }

    /// Whether no result is kept.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes that it takes in a message.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The records, decoded.
    #[expect(
        clippy::expect_used,
        reason = "to go on without the results would apply operations twice"
    )]
    pub(crate) fn open(&self) -> Ledger {
        Ledger::take(&mut &self.0[..]).expect("the bytes were checked when they were read")
    }
}

impl From<&Ledger> for DedupTable {
    fn from(ledger: &Ledger) -> DedupTable {
        /// One small result of each of nine routers.
        const USUAL_BYTES: usize = 256;
        let mut bytes = Vec::with_capacity(USUAL_BYTES);
        ledger.put(&mut bytes);
        DedupTable(bytes.into())
    }
}

impl Encoded for DedupTable {
    fn put(&self, out: &mut impl Sink) {
        out.append(&self.0);
    }

    fn take(input: &mut &[u8]) -> Option<DedupTable> {
        let rest = Ledger::skip(input)?;
        input.split_off(..input.len() - rest.len()).map(|bytes| DedupTable(bytes.into()))
    }
}

impl Serialize for DedupTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.open().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for DedupTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DedupTable, D::Error> {
        Ledger::deserialize(deserializer).map(|ledger| DedupTable::from(&ledger))
    }
}

impl fmt::Debug for DedupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.open().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Value;

    fn op(router: u32, incarnation: u64, seq: u64) -> OpId {
        OpId { router: NodeId(router), incarnation, seq }
    }

    fn bulk(bytes: usize) -> Reply {
        Reply::Bulk(Value::from(vec![b'x'; bytes]))
    }

    fn noted(ops: &[(OpId, u64)]) -> DedupTable {
        let mut recent = DedupTable::default();
        for (op, done_below) in ops {
            recent.note(*op, *done_below, &Reply::Int(op.seq as i64));
        }
        recent
    }

    fn applied(seq: i64) -> Seen {
        Seen::Applied(Some(Reply::Int(seq)))
    }

    #[test]
    fn an_announced_length_is_no_promise() {
        for before in [&[][..], &[1, 1, 1, 1]] {
            let mut bytes = before.to_vec();
            (u64::MAX >> 8).put(&mut bytes);
            assert_eq!(DedupTable::take(&mut &bytes[..]), None);
            assert!(postcard::from_bytes::<DedupTable>(&bytes).is_err());
        }
    }

    #[test]
    fn an_operation_never_noted_is_new() {
        assert_eq!(DedupTable::default().seen(op(1, 1, 1)), Seen::New);
        let recent = noted(&[(op(1, 1, 5), 3)]);
        for new in [op(2, 1, 5), op(1, 1, 3), op(1, 1, 4), op(1, 1, 6), op(1, 2, 1)] {
            assert_eq!(recent.seen(new), Seen::New, "{new}");
        }
    }

    #[test]
    fn a_noted_operation_is_applied_with_its_first_result() {
        let mut recent = noted(&[(op(1, 1, 5), 0), (op(2, 1, 5), 0), (op(1, 1, 4), 0)]);
        assert_eq!(recent.seen(op(1, 1, 4)), applied(4));
        assert_eq!(recent.seen(op(1, 1, 5)), applied(5));
        assert_eq!(recent.len(), 3);
        recent.note(op(1, 1, 5), 0, &Reply::Nil);
        assert_eq!(recent.seen(op(1, 1, 5)), applied(5));
        assert_eq!(recent.len(), 3);
    }

    #[test]
    fn what_a_router_has_finished_is_stale_and_forgotten_its_own_only() {
        let recent = noted(&[
            (op(1, 1, 5), 0),
            (op(1, 1, 6), 0),
            (op(2, 1, 5), 0),
            (op(1, 1, 7), 6),
            (op(1, 1, 8), 2),
        ]);
        assert_eq!(recent.seen(op(1, 1, 5)), Seen::Stale, "a lower bound takes nothing back");
        assert_eq!(recent.seen(op(1, 1, 6)), applied(6), "the bound itself is not finished");
        assert_eq!(recent.seen(op(2, 1, 5)), applied(5));
        assert_eq!(recent.len(), 4);
    }

    #[test]
    fn a_stale_operation_leaves_no_trace() {
        let mut recent = noted(&[(op(1, 2, 5), 5)]);
        let before = recent.clone();
        recent.note(op(1, 2, 4), 0, &Reply::Ok);
        recent.note(op(1, 1, 9), 9, &Reply::Ok);
        assert_eq!(recent, before);
    }

    #[test]
    fn an_older_incarnation_is_stale() {
        let recent = noted(&[(op(1, 2, 5), 0)]);
        assert_eq!(recent.seen(op(1, 1, 5)), Seen::Stale);
        assert_eq!(recent.seen(op(1, 1, 99)), Seen::Stale);
    }

    #[test]
    fn a_newer_incarnation_replaces_what_the_older_left() {
        let recent = noted(&[(op(1, 1, 50), 40), (op(1, 2, 3), 2)]);
        assert_eq!(recent.len(), 1);
        assert_eq!(recent.seen(op(1, 2, 3)), applied(3));
        assert_eq!(recent.seen(op(1, 2, 2)), Seen::New, "the older bound is gone with its life");
        assert_eq!(recent.seen(op(1, 2, 1)), Seen::Stale);
        assert_eq!(recent.seen(op(1, 1, 50)), Seen::Stale);
    }

    #[test]
    fn a_watermark_makes_stale_what_its_own_router_has_finished() {
        let ops = [op(1, 1, 4), op(1, 1, 6), op(2, 1, 5), op(3, 2, 4), op(4, 1, 4)];
        let mut ledger = noted(&ops.map(|op| (op, 0))).open();
        let mut marks = Watermarks::default();
        for node in 1..=3 {
            marks.raise(NodeId(node), Finished { incarnation: 1, routers: 2, below: 6 });
        }
        for routers in [0, u32::MAX] {
            marks.raise(NodeId(4), Finished { incarnation: 1, routers, below: 6 });
        }
        ledger.forget_finished(&marks);
        // Over; in flight; of the node's other router; of a later life; told nonsense.
        let expected = [Seen::Stale, applied(6), applied(5), applied(4), applied(4)];
        assert_eq!(ops.map(|op| ledger.seen(op)), expected);
        assert_eq!(ledger.len(), 4);
    }

    /// The largest reply that is kept.
    const LARGEST: usize = RESULTS_BYTES_MAX - RESULT_BYTES;

    #[test]
    fn a_result_too_large_to_keep_is_remembered_without_it() {
        let mut recent = DedupTable::default();
        recent.note(op(1, 1, 1), 0, &bulk(LARGEST - RESULT_BYTES));
        recent.note(op(2, 1, 1), 0, &bulk(1));
        recent.note(op(2, 1, 2), 0, &bulk(0));
        assert_eq!(recent.seen(op(1, 1, 1)), Seen::Applied(Some(bulk(LARGEST - RESULT_BYTES))));
        assert_eq!(recent.seen(op(2, 1, 1)), Seen::Applied(None));
        assert_eq!(recent.seen(op(2, 1, 2)), Seen::Applied(None), "the one without took its place");
        let mut recent = DedupTable::default();
        recent.note(op(1, 1, 1), 0, &bulk(LARGEST + 1));
        assert_eq!(recent.seen(op(1, 1, 1)), Seen::Applied(None));
        assert!(!recent.is_empty());
    }

    #[test]
    fn what_a_note_forgets_makes_room_for_its_own_result() {
        for next in [(op(1, 1, 2), 2), (op(1, 2, 1), 0)] {
            let mut recent = DedupTable::default();
            recent.note(op(1, 1, 1), 0, &bulk(LARGEST));
            recent.note(next.0, next.1, &bulk(LARGEST));
            let kept = Seen::Applied(Some(bulk(LARGEST)));
            assert_eq!(recent.seen(next.0), kept, "{}", next.0);
            assert_eq!(recent.len(), 1);
        }
    }
}
