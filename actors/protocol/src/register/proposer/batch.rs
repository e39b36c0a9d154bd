//! Request batching: applies a key's waiting requests, so that one round proposes them all.

use super::{Proposer, QueuedRequest, answer};
use crate::{
    command::{Applied, Command, Condition, Context, TxnReply, TxnStep},
    effect::Effects,
    message::{Outcome, Reason, Request},
    pages::{NewPages, PageAccess},
    record::{
        Datum, Key, Record, RecordPages,
        ballot::Stamp,
        dedup::{DecodedTable, DedupStatus, DedupTable},
    },
    register::expirations::add_expirations,
    time::Now,
};
use simpledynamo_data::commands::execution::{STEPS_INLINE, scripts_on_thread, steps_on_thread};
use simpledynamo_data::value::field_expiry::Expirations;
use std::sync::Arc;

/// Limit on requests per round. A larger batch would only delay its first requests.
pub(super) const BATCH_MAX: usize = 128;

/// No further request joins a round once its commands exceed this size.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// No further request joins a round once its scripts have taken this many steps, or about 20 ms. The
/// node answers nothing meanwhile, so a longer round would make it seem dead.
pub(crate) const ROUND_STEPS_MAX: u64 = 2 * STEPS_INLINE;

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
    base: Stamp,
    writes: u64,
    /// The number of requests served, and the size of their commands.
    load: (usize, usize),
    /// The value of [`steps_on_thread`] before the first request.
    steps_before: u64,
    /// The same for [`scripts_on_thread`].
    scripts_before: u64,
    /// The pages of drafts that the requests have brought.
    draft_pages: NewPages,
    expirations: Expirations,
    context: Context,
}

impl StateBuilder {
    pub(crate) fn new(base: Option<&Record>, context: Context) -> StateBuilder {
        StateBuilder {
            datum: base.map(|record| record.datum.clone()),
            dedup: base.map(|record| record.dedup.decode()).unwrap_or_default(),
            base: base.map(|record| record.stamp).unwrap_or_default(),
            writes: 0,
            load: (0, 0),
            steps_before: steps_on_thread(),
            scripts_before: scripts_on_thread(),
            draft_pages: Vec::new(),
            expirations: Vec::new(),
            context,
        }
    }

    /// Applies one request. `proposed` is set if an earlier accept, possibly chosen, contained it.
    pub(crate) fn serve(
        &mut self,
        request: &Request,
        proposed: bool,
        pages: &PageAccess,
    ) -> Outcome {
        self.load = (self.load.0 + 1, self.load.1 + request.command.size());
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
        let version = self.base.version + self.writes;
        let micros = self.context.micros + self.scripts();
        let context = Context { version, entities, micros, ..self.context };
        let (command, current) =
            ((&request.key, &request.command), (self.base, self.datum.as_ref()));
        let mut applied = pages.apply(command, current, context).unwrap_or_else(Into::into);
        // An earlier attempt or round may still be chosen. So even a failed condition goes into the
        // deduplication table, or the command could succeed after it was reported as failed.
        let record = !read && (request.record || proposed);
        // The same holds for a decline, which ends an attempt at a dead node.
        if applied.reply.is_unsupported() && !record {
            return Outcome::NotProposed(Reason::Unsupported);
        }
        // A retry must find the reply. In a transaction, the client's node computes it instead.
        if (record || (!read && applied.next.is_some()))
            && !self.dedup.has_space(request.op, request.done_below, &applied.reply)
            && !matches!(request.command, Command::Step(_))
        {
            applied = Applied { next: None, reply: TxnReply::Standalone.into() };
        }
        let changes = applied.next.is_some();
        if let Some(next) = applied.next {
            if let Some(old) = &self.datum {
                add_expirations(&mut self.expirations, command, (old, &next), context.wall, pages);
            }
            self.datum = Some(next);
            if let Command::Step(step) = &request.command
                && let TxnStep::Piece { pages, .. } = &**step
            {
                self.draft_pages.extend_from_slice(pages);
            }
        }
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

    /// Whether the state has a root, or a reservation that may have a draft.
    pub(crate) fn has_pages(&self) -> bool {
        self.datum.as_ref().is_some_and(Datum::may_have_pages)
    }

    /// The steps that the scripts of the requests have taken.
    pub(crate) fn steps(&self) -> u64 {
        steps_on_thread().wrapping_sub(self.steps_before)
    }

    /// Takes the expirations that the new record contains.
    pub(crate) fn take_expirations(&mut self) -> Expirations {
        std::mem::take(&mut self.expirations)
    }

    /// The number of scripts that the requests have run.
    pub(crate) fn scripts(&self) -> u64 {
        scripts_on_thread() - self.scripts_before
    }

    /// Whether a further request must wait for the next record.
    pub(crate) fn is_full(&self, pages: &PageAccess) -> bool {
        let (requests, bytes) = self.load;
        let root = self.datum.as_ref().filter(|_| self.changed()).and_then(Datum::root);
        requests >= BATCH_MAX
            || bytes > BATCH_BYTES_MAX
            || self.steps() >= ROUND_STEPS_MAX
            || root.is_some_and(|root| root.unsealed_bytes() > pages.paging().piece_bytes)
    }

    /// Builds the new record, and seals the new nodes of its trees. Its version is that of `start`
    /// plus the number of writes. `is_chosen` tells whether `base` is known to be chosen.
    pub(crate) fn into_record(
        self,
        start: Stamp,
        (base, is_chosen): (Option<&Record>, bool),
        (key, pages): (&Key, &PageAccess),
    ) -> Record {
        let stamp = Stamp { version: start.version + self.writes, ..start };
        let datum = self.datum.unwrap_or(Datum::Tombstone { at: self.context.wall });
        let mut record = Record::new(stamp, datum, DedupTable::from(&self.dedup));
        // Until a record without pages is chosen, a replica that gets only the newest record must
        // be able to tell from it that the key has pages.
        let had_pages =
            |base: &Record| base.pages.is_some() && (!is_chosen || base.datum.may_have_pages());
        let has_pages = !record.datum.roots().is_empty() || !self.draft_pages.is_empty();
        if has_pages || base.is_some_and(had_pages) {
            let mut new = record.datum.seal(stamp.into());
            pages.cache(key, &new);
            new.extend(self.draft_pages);
            record.pages = Some(Arc::new(RecordPages { previous: self.base, new }));
        }
        record
    }
}

/// Whether a dry run of the command is likely to save a ballot. A read needs none, some commands nearly
/// always write, and users' code and transactions are too expensive to run twice.
pub(super) fn allows_dry_run(command: &Command) -> bool {
    match command {
        Command::Set { condition: Condition::Always, .. }
        | Command::IncrBy(_)
        | Command::IncrByFloat(_)
        | Command::Append(_)
        | Command::SetRange { .. }
        | Command::Rewrite
        | Command::Step(_) => false,
        Command::Call(call) => call.spec().is_some_and(|spec| {
            !spec.has("readonly") && !matches!(spec.group, "entity" | "scripting" | "transactions")
        }),
        command => !command.is_read(),
    }
}

impl Proposer {
    /// Whether a dry run on `base` changes nothing. A paged collection is too expensive for one.
    pub(super) fn is_no_op(&self, now: Now, request: &Request, base: Option<&Record>) -> bool {
        if base.is_some_and(|base| base.datum.root().is_some()) {
            return false;
        }
        let mut builder = self.builder(base, now);
        builder.serve(request, false, &self.pages);
        !builder.changed()
    }

    /// Creates a builder on `base`, with the watermarks applied. Queries and write rounds must agree
    /// on whether a request is stale, or it would alternate between them until its deadline.
    pub(super) fn builder(&self, base: Option<&Record>, now: Now) -> StateBuilder {
        let context = Context {
            entities: self.config.entities,
            micros: now.micros,
            ..Context::new(now.wall, self.config.value_bytes_max)
        };
        let mut builder = StateBuilder::new(base, context);
        builder.dedup.forget_finished(&self.watermarks);
        builder
    }

    /// Takes the next round's requests from the queue, and applies them to the state of `builder`.
    pub(super) fn apply_batch(
        &mut self,
        mut builder: StateBuilder,
    ) -> (StateBuilder, Vec<AppliedRequest>) {
        let mut served = Vec::with_capacity(self.queue.len().min(BATCH_MAX));
        while !builder.is_full(&self.pages) {
            let Some(waiting) = self.queue.pop_front() else { break };
            let outcome = builder.serve(&waiting.request, waiting.proposed, &self.pages);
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
        record::dedup::{OpId, RESULTS_MAX},
        ring::NodeId,
    };
    use simpledynamo_data::{
        dispatch::run::{RunCommand, RunReply, RunStep, Scope},
        operation::TypedCommand,
        value::intent::{Intent, TxnId},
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
            assert!(matches!(
                builder.serve(&increment(1, seq, 1), false, &PageAccess::default()),
                Outcome::Done { .. }
            ));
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
        assert_eq!(
            builder.serve(&increment(1, 9_000, 1), false, &PageAccess::default()),
            overloaded()
        );
        assert_eq!(
            builder.serve(&increment(1, 9_000, 9_000), false, &PageAccess::default()),
            counted(RESULTS_MAX + 1)
        );
        assert_eq!(builder.dedup.len(), 1, "finished results are dropped");
    }

    #[test]
    fn the_result_limit_blocks_neither_other_routers_nor_reads() {
        let mut builder = full();
        assert_eq!(
            builder.serve(&increment(2, 1, 1), false, &PageAccess::default()),
            counted(RESULTS_MAX + 1)
        );
        let mut read = increment(1, 9_000, 1);
        read.command = Command::Get;
        assert!(matches!(
            builder.serve(&read, false, &PageAccess::default()),
            Outcome::Done { .. }
        ));
    }

    /// In the control, the hedged request is not recorded.
    #[test]
    fn a_delayed_step_of_a_run_does_not_vote_after_its_hedge_has_found_the_key_unchanged() {
        let intent = Intent {
            txn: TxnId(0, 1),
            primary: "z".into(),
            keys: Vec::new(),
            write: None,
            finished: false,
        };
        let commands = vec![RunCommand { command: Command::Del, scope: Scope::Whole }];
        let command =
            RunStep { intent, commands, reply_bytes_max: 99, command_steps: 0 }.command(1);
        let delayed = Request { command, ..increment(1, 1, 1) };
        let has_voted = |outcome: Outcome| {
            let Outcome::Done { reply, .. } = outcome else { panic!("no reply") };
            RunReply::of(&reply).unwrap().unchanged.is_none()
        };
        for record in [true, false] {
            let mut builder = StateBuilder::new(None, Context::new(1, 100));
            let mut serve = |it: &Request| builder.serve(it, false, &PageAccess::default());
            assert!(!has_voted(serve(&Request { attempt: 2, record, ..delayed.clone() })));
            assert_eq!(serve(&increment(2, 1, 1)), counted(1));
            assert_eq!(has_voted(serve(&delayed)), !record);
        }
    }

    #[test]
    fn the_decline_of_a_possibly_applied_message_is_recorded() {
        let args = ["entity|ask", "Unknown/a", "Message", ""];
        let command = Command::Call(TypedCommand::new(&args, 0));
        let key = Key::from("Unknown/a");
        let serve = |record, proposed| {
            let (key, command) = (key.clone(), command.clone());
            let request = Request { key, command, record, ..increment(1, 1, 1) };
            let mut builder = StateBuilder::new(None, Context::new(1, 100));
            builder.serve(&request, proposed, &PageAccess::default())
        };
        assert_eq!(serve(false, false), Outcome::NotProposed(Reason::Unsupported));
        let declined = Outcome::Done { reply: TxnReply::Unsupported.into(), recorded: true };
        assert_eq!(serve(true, false), declined);
        assert_eq!(serve(false, true), declined);
    }

    #[test]
    fn a_possibly_applied_operation_is_never_refused_as_overloaded() {
        let mut builder = full();
        assert_eq!(builder.serve(&increment(1, 2, 1), true, &PageAccess::default()), counted(1));
        assert_eq!(builder.serve(&increment(1, 2, 1), false, &PageAccess::default()), counted(1));
        assert_eq!(
            builder.serve(&increment(1, 1, 1), true, &PageAccess::default()),
            counted(RESULTS_MAX + 1)
        );
    }
}
