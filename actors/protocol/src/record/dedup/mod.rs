//! Deduplication table: applies an operation exactly once, even if several coordinators try it.
//!
//! RIFL (Lee et al., SOSP '15, §3) stores a completion record beside the object that an operation
//! changed. Here the results are *part of* the register's state, so a coordinator that adopts a
//! state also learns which operations it contains.
//!
//! A router numbers its operations. With each request it reports which of its operations **on this
//! key** are finished (`done_below`). Their results are dropped, and delayed requests for them are
//! refused as stale. So a record holds about one result per request in flight on the key, and no
//! clock is needed. [`Watermarks`] remove the results of routers that no longer write the key.
//!
//! A coordinator does not apply a command whose reply does not fit in [`RESULTS_BYTES_MAX`]. Only
//! the idempotent steps of transactions are recorded without their replies.

mod decoded;
mod watermarks;

pub(crate) use decoded::DecodedTable;
pub use watermarks::{Finished, Watermarks};

use crate::{
    codec::{Encoded, Sink},
    command::Reply,
    ring::NodeId,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use simpledynamo_data::common::short_bytes::ShortBytes;
use std::fmt;

/// Limit on the size of a record's results: a frame (2 MiB), minus the largest value (1 MiB), the
/// largest key (64 KiB), and 64 KiB for everything else.
pub const RESULTS_BYTES_MAX: usize = 896 * 1024;

/// Limit on the results per router in one record, because each `Accept` of the key carries them
/// all. If more than five routers write the key, they share five times this number. The limit is
/// reached only while one operation hangs, which keeps the results of later ones from being
/// dropped.
pub const RESULTS_MAX: usize = 4_096;

/// A reply of up to this size is kept even beyond [`RESULTS_BYTES_MAX`], so that a full table can
/// record votes and refusals. [`RESULTS_MAX`] bounds their total.
const SMALL_REPLY_BYTES: usize = 64;

/// The maximum encoded size of a result, excluding its reply.
const RESULT_BYTES: usize = 16;

/// The id of a client operation, shared by all its attempts. Displays as `5554-17-203`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct OpId {
    /// The node whose router received the request.
    pub router: NodeId,
    /// That node's incarnation, which keeps ids unique across restarts.
    pub incarnation: u64,
    /// The router's sequence number.
    pub seq: u64,
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.router, self.incarnation, self.seq)
    }
}

/// The result of looking up an operation in a [`DedupTable`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DedupStatus {
    /// The operation has not been applied.
    New,
    /// The operation was applied with this reply. `None` if the reply was too large to keep.
    Applied(Option<Reply>),
    /// The operation must not be applied, because its router has finished it or has restarted.
    Stale,
}

/// The deduplication table of one key, with an entry for each router that has written the key.
///
/// It is stored [encoded](crate::codec). Only the coordinator decodes it, once per round. Messages,
/// the commit log and caches copy or share the bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct DedupTable(ShortBytes);

impl Default for DedupTable {
    fn default() -> DedupTable {
        DedupTable(ShortBytes::from(&[0][..]))
    }
}

impl DedupTable {
    /// Returns whether `op` is new, applied or stale.
    #[must_use]
    pub fn lookup(&self, op: OpId) -> DedupStatus {
        self.decode().lookup(op)
    }

    /// Stores `reply` as the result of `op`, and drops its router's results below `done_below`.
    pub fn record(&mut self, op: OpId, done_below: u64, reply: &Reply) {
        let mut decoded = self.decode();
        decoded.record(op, done_below, reply);
        *self = DedupTable::from(&decoded);
    }

    /// The number of results of all routers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.decode().len()
    }

    /// Whether the table holds no results.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of the encoded table, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    #[expect(
        clippy::expect_used,
        reason = "continuing without the results would apply operations twice"
    )]
    pub(crate) fn decode(&self) -> DecodedTable {
        DecodedTable::take(&mut &self.0[..]).expect("the bytes were validated when they were read")
    }
}

impl From<&DecodedTable> for DedupTable {
    fn from(decoded: &DecodedTable) -> DedupTable {
        /// Enough for one small result from each of nine routers.
        const USUAL_BYTES: usize = 256;
        let mut bytes = Vec::with_capacity(USUAL_BYTES);
        decoded.put(&mut bytes);
        DedupTable(bytes.into())
    }
}

impl Encoded for DedupTable {
    fn put(&self, out: &mut impl Sink) {
        out.append(&self.0);
    }

    fn take(input: &mut &[u8]) -> Option<DedupTable> {
        let rest = DecodedTable::skip(input)?;
        input.split_off(..input.len() - rest.len()).map(|bytes| DedupTable(bytes.into()))
    }
}

impl Serialize for DedupTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.decode().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for DedupTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DedupTable, D::Error> {
        DecodedTable::deserialize(deserializer).map(|decoded| DedupTable::from(&decoded))
    }
}

impl fmt::Debug for DedupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.decode().fmt(f)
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

    fn table_with(ops: &[(OpId, u64)]) -> DedupTable {
        let mut table = DedupTable::default();
        for (op, done_below) in ops {
            table.record(*op, *done_below, &Reply::Int(op.seq as i64));
        }
        table
    }

    fn applied(seq: i64) -> DedupStatus {
        DedupStatus::Applied(Some(Reply::Int(seq)))
    }

    #[test]
    fn a_huge_declared_length_is_rejected() {
        for before in [&[][..], &[1, 1, 1, 1]] {
            let mut bytes = before.to_vec();
            (u64::MAX >> 8).put(&mut bytes);
            assert_eq!(DedupTable::take(&mut &bytes[..]), None);
            assert!(postcard::from_bytes::<DedupTable>(&bytes).is_err());
        }
    }

    #[test]
    fn an_unrecorded_operation_is_new() {
        assert_eq!(DedupTable::default().lookup(op(1, 1, 1)), DedupStatus::New);
        let table = table_with(&[(op(1, 1, 5), 3)]);
        for new in [op(2, 1, 5), op(1, 1, 3), op(1, 1, 4), op(1, 1, 6), op(1, 2, 1)] {
            assert_eq!(table.lookup(new), DedupStatus::New, "{new}");
        }
    }

    #[test]
    fn a_recorded_operation_keeps_its_first_result() {
        let mut table = table_with(&[(op(1, 1, 5), 0), (op(2, 1, 5), 0), (op(1, 1, 4), 0)]);
        assert_eq!(table.lookup(op(1, 1, 4)), applied(4));
        assert_eq!(table.lookup(op(1, 1, 5)), applied(5));
        assert_eq!(table.len(), 3);
        table.record(op(1, 1, 5), 0, &Reply::Nil);
        assert_eq!(table.lookup(op(1, 1, 5)), applied(5));
        assert_eq!(table.len(), 3);
    }

    #[test]
    fn done_below_drops_only_that_routers_results() {
        let table = table_with(&[
            (op(1, 1, 5), 0),
            (op(1, 1, 6), 0),
            (op(2, 1, 5), 0),
            (op(1, 1, 7), 6),
            (op(1, 1, 8), 2),
        ]);
        assert_eq!(table.lookup(op(1, 1, 5)), DedupStatus::Stale, "done_below never decreases");
        assert_eq!(table.lookup(op(1, 1, 6)), applied(6), "done_below is exclusive");
        assert_eq!(table.lookup(op(2, 1, 5)), applied(5));
        assert_eq!(table.len(), 4);
    }

    #[test]
    fn a_stale_operation_is_not_recorded() {
        let mut table = table_with(&[(op(1, 2, 5), 5)]);
        let before = table.clone();
        table.record(op(1, 2, 4), 0, &Reply::Ok);
        table.record(op(1, 1, 9), 9, &Reply::Ok);
        assert_eq!(table, before);
    }

    #[test]
    fn an_older_incarnation_is_stale() {
        let table = table_with(&[(op(1, 2, 5), 0)]);
        assert_eq!(table.lookup(op(1, 1, 5)), DedupStatus::Stale);
        assert_eq!(table.lookup(op(1, 1, 99)), DedupStatus::Stale);
    }

    #[test]
    fn a_newer_incarnation_replaces_the_older_entry() {
        let table = table_with(&[(op(1, 1, 50), 40), (op(1, 2, 3), 2)]);
        assert_eq!(table.len(), 1);
        assert_eq!(table.lookup(op(1, 2, 3)), applied(3));
        assert_eq!(
            table.lookup(op(1, 2, 2)),
            DedupStatus::New,
            "a new incarnation resets done_below"
        );
        assert_eq!(table.lookup(op(1, 2, 1)), DedupStatus::Stale);
        assert_eq!(table.lookup(op(1, 1, 50)), DedupStatus::Stale);
    }

    #[test]
    fn a_watermark_affects_only_its_own_router() {
        let ops = [op(1, 1, 4), op(1, 1, 6), op(2, 1, 5), op(3, 2, 4), op(4, 1, 4)];
        let mut decoded = table_with(&ops.map(|op| (op, 0))).decode();
        let mut watermarks = Watermarks::default();
        for node in 1..=3 {
            watermarks.raise(NodeId(node), Finished { incarnation: 1, routers: 2, below: 6 });
        }
        for routers in [0, u32::MAX] {
            watermarks.raise(NodeId(4), Finished { incarnation: 1, routers, below: 6 });
        }
        decoded.forget_finished(&watermarks);
        // Only the first operation is finished. The second is at the watermark, the third belongs
        // to another router, the fourth to a later incarnation, and the fifth's watermark was
        // invalid.
        let expected = [DedupStatus::Stale, applied(6), applied(5), applied(4), applied(4)];
        assert_eq!(ops.map(|op| decoded.lookup(op)), expected);
        assert_eq!(decoded.len(), 4);
    }

    #[test]
    fn an_entry_is_dropped_a_whole_period_after_its_last_operation_has_finished() {
        let ops = [op(1, 1, 4), op(2, 1, 4), op(2, 1, 6), op(3, 7, 9), op(4, 1, 4)];
        let mut decoded = table_with(&ops.map(|op| (op, 0))).decode();
        let mut watermarks = Watermarks::default();
        for node in [1, 2] {
            watermarks.raise(NodeId(node), Finished { incarnation: 1, routers: 1, below: 5 });
        }
        let mut age = |watermarks: &mut Watermarks| {
            watermarks.rotate([NodeId(3)].into_iter());
            decoded.forget_finished(watermarks);
            ops.map(|op| decoded.lookup(op))
        };
        let (new, stale) = (DedupStatus::New, DedupStatus::Stale);
        let first = [stale.clone(), stale.clone(), applied(6), applied(9), applied(4)];
        assert_eq!(age(&mut watermarks), first);
        watermarks.raise(NodeId(4), Finished { incarnation: 1, routers: 1, below: 5 });
        assert_eq!(age(&mut watermarks), [new.clone(), stale.clone(), applied(6), new, stale]);
    }

    /// The largest reply that is kept.
    const LARGEST: usize = RESULTS_BYTES_MAX - RESULT_BYTES;

    #[test]
    fn an_oversized_result_is_recorded_without_its_reply() {
        let mut table = DedupTable::default();
        table.record(op(1, 1, 1), 0, &bulk(LARGEST - RESULT_BYTES));
        table.record(op(2, 1, 1), 0, &bulk(SMALL_REPLY_BYTES + 1));
        table.record(op(2, 1, 2), 0, &bulk(SMALL_REPLY_BYTES));
        assert_eq!(
            table.lookup(op(1, 1, 1)),
            DedupStatus::Applied(Some(bulk(LARGEST - RESULT_BYTES)))
        );
        assert_eq!(table.lookup(op(2, 1, 1)), DedupStatus::Applied(None));
        assert_eq!(
            table.lookup(op(2, 1, 2)),
            DedupStatus::Applied(Some(bulk(SMALL_REPLY_BYTES))),
            "a small reply is always kept"
        );
        let mut table = DedupTable::default();
        table.record(op(1, 1, 1), 0, &bulk(LARGEST + 1));
        assert_eq!(table.lookup(op(1, 1, 1)), DedupStatus::Applied(None));
        assert!(!table.is_empty());
    }

    #[test]
    fn dropped_results_free_space_for_the_new_one() {
        for next in [(op(1, 1, 2), 2), (op(1, 2, 1), 0)] {
            let mut table = DedupTable::default();
            table.record(op(1, 1, 1), 0, &bulk(LARGEST));
            table.record(next.0, next.1, &bulk(LARGEST));
            let kept = DedupStatus::Applied(Some(bulk(LARGEST)));
            assert_eq!(table.lookup(next.0), kept, "{}", next.0);
            assert_eq!(table.len(), 1);
        }
    }
}
