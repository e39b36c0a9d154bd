//! Request batching: applies a key's waiting requests, so that one round proposes them all.

use super::{Proposer, QueuedRequest, answer};
use crate::{
    command::{Command, Context, apply},
    effect::Effects,
    message::{Outcome, Reason, Request},
    record::{
        Datum, Record,
        ballot::{Ballot, Stamp},
        dedup::{DecodedTable, DedupStatus, DedupTable},
    },
    time::Now,
};

/// Limit on requests per round. A larger batch would only delay its first requests.
pub(super) const BATCH_MAX: usize = 128;

/// No further request joins a round once its commands exceed this size.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// An applied request. Its outcome is sent when the round succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct AppliedRequest {
    pub(super) waiting: QueuedRequest,
    pub(super) outcome: Outcome,
}

impl AppliedRequest {
    pub(super) fn send_answer(self, out: &mut Effects) {
        answer(&self.waiting, self.outcome, out);
    }

    pub(super) fn is_in_state(&self) -> bool {
        match self.outcome {
            Outcome::Done { recorded, .. } => recorded,
            Outcome::ResultLost | Outcome::Unknown => true,
            Outcome::NotProposed(_) => false,
        }
    }
}

/// A state under construction: a base record with the requests applied so far.
pub(crate) struct StateBuilder {
    datum: Option<Datum>,
    dedup: DecodedTable,
    version: u64,
    writes: u64,
    context: Context,
}

impl StateBuilder {
    pub(crate) fn new(base: Option<&Record>, context: Context) -> StateBuilder {
        StateBuilder {
            datum: base.map(|record| record.datum.clone()),
            dedup: base.map(|record| record.dedup.decode()).unwrap_or_default(),
            version: base.map_or(0, |record| record.stamp.version),
            writes: 0,
            context,
        }
    }

    /// Applies one request. `proposed` is set if an earlier accept, possibly chosen, contained it.
    pub(crate) fn serve(&mut self, request: &Request, proposed: bool) -> Outcome {
        match self.dedup.lookup(request.op) {
            DedupStatus::Applied(Some(reply)) => return Outcome::Done { reply, recorded: true },
            DedupStatus::Applied(None) => return Outcome::ResultLost,
            DedupStatus::Stale => return Outcome::NotProposed(Reason::Stale),
            DedupStatus::New => {}
        }
        let read = request.command.is_read();
        // An operation that may have been applied must not be reported as not applied.
        if !read && !proposed && !self.dedup.has_capacity(request.op, request.done_below) {
            return Outcome::NotProposed(Reason::Overloaded);
        }
        let entities = self.context.entities;
        let entities = if request.attempt > 1 { entities.in_doubt() } else { entities };
        let context = Context { version: self.version + self.writes, entities, ..self.context };
        let applied = apply(&request.command, self.datum.as_ref(), context);
        if applied.reply.is_unsupported() {
            return Outcome::NotProposed(Reason::Unsupported);
        }
        let changes = applied.next.is_some();
        if let Some(next) = applied.next {
            self.datum = Some(next);
        }
        // An earlier attempt or round may still be chosen. So even a failed condition goes into the
        // deduplication table, or the command could succeed after it was reported as failed.
        let record = !read && (request.record || proposed);
        if changes || record {
            self.writes += 1;
        }
        let recorded = !read && (changes || record);
        if recorded {
            self.dedup.record(request.op, request.done_below, &applied.reply);
        }
        Outcome::Done { reply: applied.reply, recorded }
    }

    /// Whether the state differs from the base record, and so must be proposed.
    pub(crate) fn changed(&self) -> bool {
        self.writes > 0
    }

    /// Builds the new record under `ballot`. The version advances by the number of writes.
    pub(crate) fn into_record(self, ballot: Ballot, base: Option<&Record>) -> Record {
        let version = base.map_or(0, |record| record.stamp.version) + self.writes;
        Record {
            stamp: Stamp { ballot, version },
            datum: self.datum.unwrap_or(Datum::Tombstone { at: self.context.wall }),
            dedup: DedupTable::from(&self.dedup),
        }
    }
}

impl Proposer {
    pub(super) fn context(&self, now: Now) -> Context {
        Context {
            entities: self.config.entities,
            ..Context::new(now.wall, self.config.value_bytes_max)
        }
    }

    /// Takes the next round's requests from the queue, and applies them.
    pub(super) fn apply_batch(&mut self, now: Now) -> (StateBuilder, Vec<AppliedRequest>) {
        let mut builder = StateBuilder::new(self.cache.record.as_ref(), self.context(now));
        builder.dedup.forget_finished(&self.watermarks);
        let mut served = Vec::with_capacity(self.queue.len().min(BATCH_MAX));
        let mut bytes = 0;
        while served.len() < BATCH_MAX && bytes <= BATCH_BYTES_MAX {
            let Some(waiting) = self.queue.pop_front() else { break };
            bytes += Command::size(&waiting.request.command);
            let outcome = builder.serve(&waiting.request, waiting.proposed);
            served.push(AppliedRequest { waiting, outcome });
        }
        (builder, served)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Reply,
        record::{
            Key,
            dedup::{OpId, RESULTS_MAX},
        },
        ring::NodeId,
    };

    fn increment(router: u32, seq: u64, done_below: u64) -> Request {
        Request {
            op: OpId { router: NodeId(router), incarnation: 1, seq },
            attempt: 1,
            done_below,
            record: false,
            key: Key::from("hot"),
            command: Command::IncrBy(1),
            timeout_ms: 2_000,
            expires: u64::MAX,
        }
    }

    /// Returns a state that holds the maximum number of results for router 1. None can be dropped,
    /// because that router's operation 1 has not finished.
    fn full() -> StateBuilder {
        let mut builder = StateBuilder::new(None, Context::new(1, 100));
        for seq in 2..RESULTS_MAX as u64 + 2 {
            assert!(matches!(builder.serve(&increment(1, seq, 1), false), Outcome::Done { .. }));
        }
        builder
    }

    fn overloaded() -> Outcome {
        Outcome::NotProposed(Reason::Overloaded)
    }

    fn counted(count: usize) -> Outcome {
        Outcome::Done { reply: Reply::Int(count as i64), recorded: true }
    }

    #[test]
    fn a_router_at_its_result_limit_is_refused_until_it_finishes_operations() {
        let mut builder = full();
        assert_eq!(builder.serve(&increment(1, 9_000, 1), false), overloaded());
        assert_eq!(builder.serve(&increment(1, 9_000, 9_000), false), counted(RESULTS_MAX + 1));
        assert_eq!(builder.dedup.len(), 1, "finished results are dropped");
    }

    #[test]
    fn the_result_limit_blocks_neither_other_routers_nor_reads() {
        let mut builder = full();
        assert_eq!(builder.serve(&increment(2, 1, 1), false), counted(RESULTS_MAX + 1));
        let mut read = increment(1, 9_000, 1);
        read.command = Command::Get;
        assert!(matches!(builder.serve(&read, false), Outcome::Done { .. }));
    }

    #[test]
    fn a_possibly_applied_operation_is_never_refused_as_overloaded() {
        let mut builder = full();
        assert_eq!(builder.serve(&increment(1, 2, 1), true), counted(1));
        assert_eq!(builder.serve(&increment(1, 2, 1), false), counted(1));
        assert_eq!(builder.serve(&increment(1, 1, 1), true), counted(RESULTS_MAX + 1));
    }
}
