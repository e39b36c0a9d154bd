//! Decoded deduplication table: the form that a coordinator uses while it applies requests.

use super::{
    DedupStatus, OpId, RESULT_BYTES, RESULTS_BYTES_MAX, RESULTS_MAX, SMALL_REPLY_BYTES, Watermarks,
};
use crate::{
    codec::{Encoded, Sink},
    command::Reply,
    ring::NodeId,
};
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DecodedTable {
    routers: Vec<RouterEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RouterEntry {
    router: NodeId,
    incarnation: u64,
    done_below: u64,
    #[serde(deserialize_with = "deserialize_results")]
    results: Results,
}

/// Results by sequence number. Usually there is only one, from the router's last operation.
type Results = SmallVec<(u64, Option<Reply>), 1>;

/// Deserializes through a `Vec`, which does not trust the declared length for its allocation.
fn deserialize_results<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Results, D::Error> {
    Vec::deserialize(deserializer).map(SmallVec::from_vec)
}

impl Encoded for DecodedTable {
    fn put(&self, out: &mut impl Sink) {
        (self.routers.len() as u64).put(out);
        for &RouterEntry { router, incarnation, done_below, ref results } in &self.routers {
            OpId { router, incarnation, seq: done_below }.put(out);
            (results.len() as u64).put(out);
            for (seq, reply) in results {
                seq.put(out);
                reply.put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<DecodedTable> {
        const USUAL_ROUTERS: usize = 5;
        let mut routers = Vec::with_capacity(USUAL_ROUTERS);
        for _ in 0..u64::take(input)? {
            let OpId { router, incarnation, seq: done_below } = OpId::take(input)?;
            let mut results = Results::new();
            for _ in 0..u64::take(input)? {
                results.push((u64::take(input)?, Encoded::take(input)?));
            }
            routers.push(RouterEntry { router, incarnation, done_below, results });
        }
        Some(DecodedTable { routers })
    }
}

impl DecodedTable {
    /// Validates the table at the front of `input` without building it, and returns the bytes after
    /// it. Fails exactly when decoding would fail.
    pub(super) fn skip(mut input: &[u8]) -> Option<&[u8]> {
        for _ in 0..u64::take(&mut input)? {
            OpId::take(&mut input)?;
            for _ in 0..u64::take(&mut input)? {
                u64::take(&mut input)?;
                <Option<Reply> as Encoded>::take(&mut input)?;
            }
        }
        Some(input)
    }

    /// The operations that have a result in the table.
    pub(crate) fn operations(&self) -> impl Iterator<Item = OpId> {
        self.routers.iter().flat_map(|&RouterEntry { router, incarnation, ref results, .. }| {
            results.iter().map(move |&(seq, _)| OpId { router, incarnation, seq })
        })
    }

    pub(crate) fn lookup(&self, op: OpId) -> DedupStatus {
        let Some(entry) = self.routers.iter().find(|entry| entry.router == op.router) else {
            return DedupStatus::New;
        };
        if op.incarnation > entry.incarnation {
            return DedupStatus::New;
        }
        if op.incarnation < entry.incarnation || op.seq < entry.done_below {
            return DedupStatus::Stale;
        }
        let found = entry.results.iter().find(|(seq, _)| *seq == op.seq);
        found.map_or(DedupStatus::New, |(_, reply)| DedupStatus::Applied(reply.clone()))
    }

    /// Stores the result of `op`, after dropping its router's results below `done_below`. Stores
    /// nothing if `op` is stale or already in the table.
    pub(crate) fn record(&mut self, op: OpId, done_below: u64, reply: &Reply) {
        self.forget(op, done_below);
        if self.lookup(op) != DedupStatus::New {
            return;
        }
        let result = (op.seq, self.has_space(op, done_below, reply).then(|| reply.clone()));
        if let Some(entry) = self.routers.iter_mut().find(|entry| entry.router == op.router) {
            entry.results.push(result);
        }
    }

    /// Drops the results of operations below the watermarks. Requests for them become stale.
    /// Also drops the entries whose last operation has expired.
    pub(crate) fn forget_finished(&mut self, watermarks: &Watermarks) {
        self.routers.retain(|&RouterEntry { router, incarnation, done_below, ref results }| {
            // The loop below, which removes the last result, sets `done_below` to the next number.
            let last = results.iter().map(|(seq, _)| *seq).max();
            let seq = last.unwrap_or(done_below.saturating_sub(1));
            !watermarks.is_expired(OpId { router, incarnation, seq })
        });
        for entry in &mut self.routers {
            let op = |seq| OpId { router: entry.router, incarnation: entry.incarnation, seq };
            let finished = entry
                .results
                .iter()
                .map(|(seq, _)| *seq)
                .filter(|seq| watermarks.is_finished(op(*seq)));
            if let Some(last) = finished.max() {
                entry.done_below = entry.done_below.max(last.saturating_add(1));
                entry.results.retain(|(seq, _)| *seq > last);
            }
        }
    }

    /// Whether `op`'s router may add a result, once its results below `done_below` are dropped. The
    /// results of other routers do not count, because they may never be cleared.
    pub(crate) fn has_capacity(&self, op: OpId, done_below: u64) -> bool {
        let Some(entry) = self.routers.iter().find(|entry| entry.router == op.router) else {
            return true;
        };
        let share = RESULTS_MAX.min(5 * RESULTS_MAX / self.routers.len());
        if entry.incarnation != op.incarnation || entry.results.len() < share {
            return true;
        }
        entry.results.iter().filter(|(seq, _)| *seq >= done_below).count() < share
    }

    pub(crate) fn len(&self) -> usize {
        self.routers.iter().map(|entry| entry.results.len()).sum()
    }

    /// Whether the table would keep this reply, once the finished results of `op`'s router are dropped.
    pub(crate) fn has_space(&self, op: OpId, done_below: u64, reply: &Reply) -> bool {
        if reply.size() <= SMALL_REPLY_BYTES {
            return true;
        }
        let mut bytes = RESULT_BYTES + reply.size();
        // Nested loops are three times as fast here as an iterator chain.
        for entry in &self.routers {
            for (seq, reply) in &entry.results {
                let is_finished = entry.router == op.router
                    && (entry.incarnation, *seq) < (op.incarnation, done_below);
                if !is_finished {
                    bytes += RESULT_BYTES + reply.as_ref().map_or(0, Reply::size);
                }
            }
        }
        bytes <= RESULTS_BYTES_MAX
    }

    /// Drops the results of `op`'s router that are below `done_below` or from an older incarnation.
    fn forget(&mut self, op: OpId, done_below: u64) {
        let fresh = RouterEntry {
            router: op.router,
            incarnation: op.incarnation,
            done_below,
            results: SmallVec::new(),
        };
        let found = self.routers.iter_mut().find(|entry| entry.router == op.router);
        match found {
            None => self.routers.push(fresh),
            Some(entry) if entry.incarnation < op.incarnation => *entry = fresh,
            Some(entry) if entry.incarnation > op.incarnation => {}
            Some(entry) => {
                entry.done_below = entry.done_below.max(done_below);
                let below = entry.done_below;
                entry.results.retain(|(seq, _)| *seq >= below);
            }
        }
    }
}
