//! The exactly-once records of a key while a coordinator applies requests to the key.

use super::{OpId, RESULT_BYTES, RESULTS_BYTES_MAX, RESULTS_MAX, Seen, Watermarks};
use crate::{
    codec::{Encoded, Sink},
    command::Reply,
    ring::NodeId,
};
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

/// [`DedupTable`](super::DedupTable), decoded.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    routers: Vec<RouterMemory>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RouterMemory {
    router: NodeId,
    incarnation: u64,
    done_below: u64,
    #[serde(deserialize_with = "as_they_come")]
    results: KeptResults,
}

/// Operations by their numbers. There is nearly always one: the router's last operation on the key.
type KeptResults = SmallVec<[(u64, Option<Reply>); 1]>;

/// A `Vec` takes memory as its elements come, whatever length is announced.
fn as_they_come<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeptResults, D::Error> {
    Vec::deserialize(deserializer).map(SmallVec::from_vec)
}

impl Encoded for Ledger {
    fn put(&self, out: &mut impl Sink) {
        (self.routers.len() as u64).put(out);
        for &RouterMemory { router, incarnation, done_below, ref results } in &self.routers {
            OpId { router, incarnation, seq: done_below }.put(out);
            (results.len() as u64).put(out);
            for (seq, reply) in results {
                seq.put(out);
                reply.put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<Ledger> {
        const USUAL_ROUTERS: usize = 5;
        let mut routers = Vec::with_capacity(USUAL_ROUTERS);
        for _ in 0..u64::take(input)? {
            let OpId { router, incarnation, seq: done_below } = OpId::take(input)?;
            let mut results = KeptResults::new();
            for _ in 0..u64::take(input)? {
                results.push((u64::take(input)?, Encoded::take(input)?));
            }
            routers.push(RouterMemory { router, incarnation, done_below, results });
        }
        Some(Ledger { routers })
    }
}

impl Ledger {
    /// What follows the ledger at the front of `input`. `None` where [`Ledger::take`] would find no ledger.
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

    /// What is known of `op`.
    pub(crate) fn seen(&self, op: OpId) -> Seen {
        let Some(memory) = self.routers.iter().find(|memory| memory.router == op.router) else {
            return Seen::New;
        };
        if op.incarnation > memory.incarnation {
            return Seen::New;
        }
        if op.incarnation < memory.incarnation || op.seq < memory.done_below {
            return Seen::Stale;
        }
        let known = memory.results.iter().find(|(seq, _)| *seq == op.seq);
        known.map_or(Seen::New, |(_, reply)| Seen::Applied(reply.clone()))
    }

    /// Remembers that `op` was applied with `reply`, and forgets what its router has finished; what
    /// is forgotten makes room for `reply`. For an `op` that [`Ledger::seen`] calls new: of one that
    /// is stale nothing is remembered, and the first result of one that was applied stays.
    pub(crate) fn note(&mut self, op: OpId, done_below: u64, reply: &Reply) {
        self.forget(op, done_below);
        if self.seen(op) != Seen::New {
            return;
        }
        let kept = self.results_bytes() + RESULT_BYTES + reply.size() <= RESULTS_BYTES_MAX;
        let result = (op.seq, kept.then(|| reply.clone()));
        if let Some(memory) = self.routers.iter_mut().find(|memory| memory.router == op.router) {
            memory.results.push(result);
        }
    }

    /// Forgets the results of operations that are over. A request of such an operation is stale from then on.
    pub(crate) fn forget_finished(&mut self, marks: &Watermarks) {
        for memory in &mut self.routers {
            let op = |seq| OpId { router: memory.router, incarnation: memory.incarnation, seq };
            let over =
                memory.results.iter().map(|(seq, _)| *seq).filter(|seq| marks.is_over(op(*seq)));
            if let Some(last) = over.max() {
                memory.done_below = memory.done_below.max(last.saturating_add(1));
                memory.results.retain(|(seq, _)| *seq > last);
            }
        }
    }

    /// Whether there is room for the result of `op`, once what its router has finished is forgotten.
    /// What other routers left here does not count: they may never come back to clear it away.
    pub(crate) fn has_room(&self, op: OpId, done_below: u64) -> bool {
        let Some(memory) = self.routers.iter().find(|memory| memory.router == op.router) else {
            return true;
        };
        let share = RESULTS_MAX.min(5 * RESULTS_MAX / self.routers.len());
        if memory.incarnation != op.incarnation || memory.results.len() < share {
            return true;
        }
        memory.results.iter().filter(|(seq, _)| *seq >= done_below).count() < share
    }

    /// Results kept, all routers together.
    pub(crate) fn len(&self) -> usize {
        self.routers.iter().map(|memory| memory.results.len()).sum()
    }

    /// All kept results together, bytes.
    fn results_bytes(&self) -> usize {
        let mut bytes = 0;
        // A chain of iterators takes three times as long.
        for memory in self.routers.iter() {
            for (_, reply) in &memory.results {
                bytes += RESULT_BYTES + reply.as_ref().map_or(0, Reply::size);
            }
        }
        bytes
    }

    /// Brings the memory of the op's router up to its incarnation and to `done_below`.
    fn forget(&mut self, op: OpId, done_below: u64) {
        let fresh = RouterMemory {
            router: op.router,
            incarnation: op.incarnation,
            done_below,
            results: SmallVec::new(),
        };
        let known = self.routers.iter_mut().find(|memory| memory.router == op.router);
        match known {
            None => self.routers.push(fresh),
            Some(memory) if memory.incarnation < op.incarnation => *memory = fresh,
            Some(memory) if memory.incarnation > op.incarnation => {}
            Some(memory) => {
                memory.done_below = memory.done_below.max(done_below);
                let below = memory.done_below;
                memory.results.retain(|(seq, _)| *seq >= below);
            }
        }
    }
}
