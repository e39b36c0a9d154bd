//! Outbox delivery: one transaction hands a batch of messages to their receivers, in order.
//!
//! Each transaction rewrites the sender's whole outbox, so a multicast needs large batches.

use super::{
    arity_error,
    handling::{Incoming, answer_to, has_fallback, is_known, load, store},
    limits::Backlog,
};
use super::{
    delivery::{TryMode, backoff, describe, give_up, is_decline, stored_message, try_message},
    jobs::deliver as deliver_to_job,
    topics::append,
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    entity::{
        self, DeadLetter, DeliveryKind, DeliveryOutcome, DeliveryReport, HandlerRefusal,
        RefusalCause, SpanId, heads,
        jobs::{self, JobRequest},
        postponement::{self, Receiver, Wait},
    },
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, StoredEntity},
    value::database::Database,
};
use crate::{
    common::number::integer,
    entity::{
        Waiter,
        observer::{ObservedMessage, held_until, note_publication},
        topics,
    },
};
use bytes::Bytes;
use std::rc::Rc;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// The total length of a batch's keys, which the transaction's primary key stores.
const KEY_BYTES_MAX: usize = 32 * 1024;
/// A batch ends once its messages and the states and new rows of their receivers have this many bytes.
pub(super) const BYTES_MAX: usize = 2 * 1024 * 1024;
/// A batch ends after this time, well before the next replica takes over.
pub(super) const TIME_MAX: Duration = Duration::from_millis(80);
/// Receivers are read in groups of this many, until they have [`BYTES_MAX`].
const READ_GROUP: usize = 64;
/// How many batches are tried while their receivers need a newer program.
const SELECTIONS_MAX: usize = 4;

#[derive(Clone, Copy)]
struct Options<'a> {
    limit: usize,
    mode: TryMode,
    is_declared: bool,
    /// The receivers whose messages the command leaves alone.
    excluded: &'a BTreeSet<Bytes>,
    waits: &'a BTreeMap<SpanId, Wait>,
}

pub(super) fn deliver(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let limit = options.iter().find_map(|it| usize::try_from(integer(it)?).ok()).unwrap_or(1);
    let mode = TryMode::of(options);
    // The other nodes have declined only the first message to each receiver.
    let limit = if mode == TryMode::Forced { 1 } else { limit };
    let mut excluded = BTreeSet::new();
    if let Some(named) = heads::named(options) {
        let sender = load(exec, key)?;
        let others = sender.outbox_heads().filter(|(_, it)| !named.contains(&it.delivery.span));
        excluded.extend(others.map(|(_, it)| it.to.clone()));
    }
    let is_declared = options.contains(&entity::DECLARED);
    let waits = &postponement::waits(options);
    let options = Options { limit, mode, is_declared, excluded: &excluded, waits };
    let mut blocked = BTreeSet::new();
    let mut decline = Stop::Unsupported;
    for _ in 0..SELECTIONS_MAX {
        match deliver_batch(exec, key, options, &mut blocked) {
            Err(Stop::Unsupported) => {}
            Err(stop) if is_decline(&stop) => decline = stop,
            result => return result,
        }
    }
    Err(decline)
}

fn need_receivers<'a>(
    exec: &mut Execution,
    receivers: impl Iterator<Item = &'a Bytes>,
) -> Result<(), Stop> {
    let keys = receivers.filter(|to| *to != entity::LOG).map(|to| to.to_vec());
    let (global, entities): (Vec<_>, Vec<_>) = keys.partition(|to| entity::is_global(to));
    exec.need(entities)?;
    exec.within(Database::ZERO, |exec| exec.need(global))
}

/// The number of leading messages at `positions` whose receivers the transaction has read.
fn count_read(exec: &mut Execution, sender: &StoredEntity, positions: &[usize]) -> usize {
    let receivers = positions.iter().filter_map(|at| sender.outbox.get(*at)).map(|it| &it.to);
    receivers.take_while(|to| need_receivers(exec, std::iter::once(*to)).is_ok()).count()
}

/// Loads the receivers of the messages at `positions`, and returns for how many it did.
fn read_receivers(
    exec: &mut Execution,
    sender: &StoredEntity,
    positions: &[usize],
) -> Result<usize, Stop> {
    let (before, mut count) = (exec.key_memory(), 0);
    for group in positions.chunks(READ_GROUP) {
        need_receivers(exec, group.iter().filter_map(|at| Some(&sender.outbox.get(*at)?.to)))?;
        count += group.len();
        if exec.key_memory() >= before + BYTES_MAX {
            break;
        }
    }
    Ok(count)
}

/// `blocked` collects the receivers for which a message stays in the outbox.
fn deliver_batch(
    exec: &mut Execution,
    key: &Bytes,
    Options { limit, mode, is_declared, excluded, waits }: Options<'_>,
    blocked: &mut BTreeSet<Bytes>,
) -> CommandResult {
    let sender = Rc::unwrap_or_clone(load(exec, key)?);
    let mut positions = select(exec, &sender, limit, (excluded, blocked));
    if is_declared {
        // The caller has asked the replicas of the declared receivers only.
        let count_min = usize::from(mode != TryMode::Forced);
        positions.truncate(count_read(exec, &sender, &positions).max(count_min));
    }
    positions.truncate(read_receivers(exec, &sender, &positions)?);
    let mut batch =
        Batch { key, sender, mode, waits, served: BTreeSet::new(), bytes: 0, must_end: false };
    let began = (exec.context().entities.waiter() != Waiter::Unlimited).then(Instant::now);
    let (mut reports, mut removed) = (Vec::new(), 0);
    let mut decline = Stop::Unsupported;
    for position in positions {
        let index = position - removed;
        let to = batch.sender.outbox.get(index).map(|it| it.to.clone());
        let Some(to) = to.filter(|to| !blocked.contains(to)) else { continue };
        if let Some(outgoing) = batch.sender.outbox.get_mut(index)
            && let Some(at) = held_until(exec.wall(), || ObservedMessage::outgoing(key, outgoing))
        {
            outgoing.not_before = at;
            reports.push(Frame::Nil);
            blocked.insert(to);
            continue;
        }
        let stays = match batch.deliver(exec, index) {
            Ok(report) => {
                let stays = report.as_ref().is_some_and(|it| {
                    matches!(it.outcome, DeliveryOutcome::Failed | DeliveryOutcome::Postponed)
                });
                reports.push(report.map_or(Frame::Nil, DeliveryReport::into_frame));
                stays
            }
            Err(Stop::Unsupported) => true,
            Err(stop) if is_decline(&stop) => {
                decline = stop;
                true
            }
            Err(stop) => return Err(stop),
        };
        removed += usize::from(!stays);
        blocked.extend(stays.then_some(to));
        if batch.must_end
            || batch.bytes >= BYTES_MAX
            || began.is_some_and(|began| began.elapsed() >= TIME_MAX)
        {
            break;
        }
    }
    if !reports.is_empty() {
        drop_excess_backoffs(exec, &mut batch.sender);
        store(exec, key, batch.sender)?;
    } else if !blocked.is_empty() {
        return Err(decline);
    }
    Ok(Frame::Array(reports))
}

/// Release 0.7.0 counts the backoffs toward the limit, and could not rewrite a record beyond it. The
/// messages are then tried without their pauses.
fn drop_excess_backoffs(exec: &Execution, sender: &mut StoredEntity) {
    if exec.context().entities.forbids_leases()
        && sender
            .size_above(exec.value_bytes_max().saturating_sub(sender.backoff_bytes()))
            .is_some()
    {
        sender.outbox.iter_mut().for_each(|outgoing| outgoing.not_before = 0);
    }
}

/// Executes [`postponement::read_receivers`].
pub(super) fn receivers(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let sender = load(exec, key)?;
    let heads = sender.outbox_heads().map(|(_, it)| it);
    let receivers = heads.filter(|it| !entity::is_global(&it.to) && !entity::is_sink(&it.to));
    let receivers = receivers.map(|it| Receiver {
        key: it.to.clone(),
        is_awaited: it.not_before != 0 && !sender.is_paused,
    });
    Ok(Frame::Array(receivers.map(Receiver::into_frame).collect()))
}

/// Returns the positions of a batch's messages. A message that this node does not know is tried
/// only if no other is due.
fn select(
    exec: &Execution,
    sender: &StoredEntity,
    limit: usize,
    (excluded, blocked): (&BTreeSet<Bytes>, &BTreeSet<Bytes>),
) -> Vec<usize> {
    let mut blocked = BTreeSet::from_iter(excluded.iter().chain(blocked));
    let (mut positions, mut key_bytes) = (Vec::new(), 0);
    for (position, outgoing) in sender.outbox.iter().enumerate() {
        let OutgoingMessage { to, message, delivery, .. } = outgoing;
        let is_known = jobs::is_job(to) || entity::is_sink(to) || is_known(exec, to, message);
        if !is_known || !sender.is_due(outgoing, exec.wall()) || blocked.contains(to) {
            blocked.insert(to);
            continue;
        }
        positions.push(position);
        key_bytes += to.len();
        // The ids of untraced dead letters come from the key's version, which one transaction
        // advances only once.
        let is_last = delivery.span == SpanId::NONE;
        if is_last || positions.len() >= limit || key_bytes >= KEY_BYTES_MAX {
            break;
        }
    }
    if positions.is_empty() {
        let due = sender.due_heads(exec.wall()).find(|(_, it)| !excluded.contains(&it.to));
        positions.extend(due.map(|(position, _)| position));
    }
    positions
}

struct Batch<'a> {
    key: &'a Bytes,
    sender: StoredEntity,
    mode: TryMode,
    waits: &'a BTreeMap<SpanId, Wait>,
    /// The entities that have handled a message.
    served: BTreeSet<Bytes>,
    bytes: usize,
    /// Whether a message of the sender to itself forbids a further one.
    must_end: bool,
}

/// The jobs without an answer that an entity has started, and that have no key yet.
fn untyped_jobs(entity: &StoredEntity) -> usize {
    let start = Some(JobRequest::Start { is_answered: false });
    let messages = entity.outbox.iter().filter(|it| JobRequest::of(it) == start);
    messages.count() + entity.claims.iter().filter(|claim| claim.answer.is_empty()).count()
}

impl Batch<'_> {
    /// Tries the message at `index`, which stays there if it is unsupported or will be retried. A
    /// job has no report.
    fn deliver(
        &mut self,
        exec: &mut Execution,
        index: usize,
    ) -> Result<Option<DeliveryReport>, Stop> {
        let Some(outgoing) = self.sender.outbox.remove(index) else { return Ok(None) };
        self.bytes += outgoing.body.len();
        if let Some(request) = JobRequest::of(&outgoing) {
            deliver_to_job(exec, self.key, &mut self.sender, request, outgoing)?;
            return Ok(None);
        }
        let mut letter = describe(exec, self.key, &outgoing);
        let refusal = if outgoing.to == entity::LOG {
            letter.reason = String::from_utf8_lossy(&outgoing.body).into_owned();
            None
        } else if topics::is_topic(&outgoing.to) {
            let refusal = publish(exec, &outgoing)?;
            if refusal.is_none() {
                note_publication(|| ObservedMessage::outgoing(self.key, &outgoing));
            }
            refusal
        } else {
            self.handle(exec, &outgoing)
                .inspect_err(|_| self.sender.outbox.insert(index, outgoing.clone()))?
        };
        let Some(refusal) = refusal else {
            return Ok(Some(DeliveryReport { outcome: DeliveryOutcome::Handled, letter }));
        };
        letter.reason = refusal.error.shortened();
        self.after_refusal(exec, (index, outgoing), &refusal, letter).map(Some)
    }

    fn handle(
        &mut self,
        exec: &mut Execution,
        outgoing: &OutgoingMessage,
    ) -> Result<Option<HandlerRefusal>, Stop> {
        let to = &outgoing.to;
        let receiver =
            if to == self.key { Ok(Rc::new(self.sender.clone())) } else { load(exec, to) };
        self.bytes += receiver.as_ref().map_or(0, |it| it.state.len());
        let mut backlog = None;
        if to == self.key {
            backlog = Some(Backlog::of(to, &self.sender).behind(to));
        }
        let incoming = Incoming { backlog, ..stored_message(outgoing, Some(self.key)) };
        let result = try_message(exec, receiver, &incoming, self.mode)?;
        if let Ok((Some(next), _)) = &result {
            self.bytes += next.changed_row_bytes();
        }
        match result {
            Err(refusal) => return Ok(Some(refusal)),
            Ok((None, reply)) if outgoing.kind == DeliveryKind::Ask => {
                return self.answer_look(exec, outgoing, &reply);
            }
            Ok((None, _)) => {}
            Ok((Some(next), _)) if to == self.key => {
                // An end removes outgoing messages. The id of an untyped job has the key's version
                // and its position in the outbox, which a later handler could repeat.
                self.must_end = next.has_ended || untyped_jobs(&next) > untyped_jobs(&self.sender);
                self.sender = next;
            }
            Ok((Some(next), _)) => {
                if !self.served.insert(to.clone()) {
                    // Two messages that undo each other are a write, as they are in two batches.
                    exec.mark_overwritten(to)?;
                }
                store(exec, to, next)?;
            }
        }
        Ok(None)
    }

    /// Gives the sender the reply of a read-only handler, which cannot store it at its own entity.
    fn answer_look(
        &mut self,
        exec: &mut Execution,
        look: &OutgoingMessage,
        reply: &[u8],
    ) -> Result<Option<HandlerRefusal>, Stop> {
        let mut answer = self.answer(look, Ok(reply));
        let Err(refusal) = self.keep(exec, look, answer.clone()) else { return Ok(None) };
        // The messages behind the look may fill the record, and the handler may need no space there.
        answer.delivery.failures = look.delivery.failures;
        if refusal.cause != RefusalCause::Full && self.handle(exec, &answer)?.is_none() {
            return Ok(None);
        }
        Ok(Some(refusal))
    }

    fn answer(&self, ask: &OutgoingMessage, result: Result<&[u8], &str>) -> OutgoingMessage {
        let from = entity::names(&ask.to).map_or("", |(_, name)| name);
        let span = ask.delivery.span;
        let delivery = DeliveryState { span: span.child(0), parent: span, failures: 0 };
        OutgoingMessage { delivery, ..answer_to((self.key, &ask.answer), from, &ask.body, result) }
    }

    /// Stores the answer to an ask in the sender's own outbox, if it fits.
    fn keep(
        &mut self,
        exec: &Execution,
        ask: &OutgoingMessage,
        answer: OutgoingMessage,
    ) -> Result<(), HandlerRefusal> {
        let backlog = Backlog::of(self.key, &self.sender).behind(&ask.to);
        self.sender.outbox.push_back(answer);
        let Some((why, cause)) = backlog.excess(&self.sender, exec.value_bytes_max()) else {
            return Ok(());
        };
        self.sender.outbox.pop_back();
        Err(HandlerRefusal::at(self.key, format_args!("an answer does not fit: {why}"), cause))
    }

    /// Updates the sender of a refused message, which has been removed from its outbox at `index`.
    fn after_refusal(
        &mut self,
        exec: &mut Execution,
        (index, outgoing): (usize, OutgoingMessage),
        refusal: &HandlerRefusal,
        mut letter: DeadLetter,
    ) -> Result<DeliveryReport, Stop> {
        let delivery = outgoing.delivery;
        let wait = self.waits.get(&delivery.span).copied().unwrap_or_default();
        let is_ask = outgoing.kind == DeliveryKind::Ask;
        let is_final_answer = is_ask && refusal.cause == RefusalCause::Deliberate;
        let may_wait = !wait.is_deadlocked || has_fallback(exec, &outgoing.to, &outgoing.message);
        let mut is_postponed = false;
        if refusal.cause == RefusalCause::Full {
            is_postponed = may_wait;
            if !may_wait {
                letter.reason.push_str("; it has waited for an hour in a cycle of full entities");
            }
        } else if !is_final_answer && let Some(pause) = backoff(delivery, refusal) {
            let delivery = DeliveryState { failures: delivery.failures + 1, ..delivery };
            let not_before = exec.wall() + pause;
            self.sender.outbox.insert(index, OutgoingMessage { not_before, delivery, ..outgoing });
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter });
        }
        if is_ask && !is_postponed {
            let answer = self.answer(&outgoing, Err(&letter.reason));
            // A run would wait for ever for an ask that has ended without an answer.
            let may_wait = may_wait || has_fallback(exec, self.key, &answer.message);
            match self.keep(exec, &outgoing, answer) {
                Ok(()) if is_final_answer => {
                    return Ok(DeliveryReport { outcome: DeliveryOutcome::Refused, letter });
                }
                // A retry would contradict the answer.
                Ok(()) => letter.forbid_retry(),
                Err(it) if it.cause == RefusalCause::Full && may_wait => is_postponed = true,
                Err(_) => letter.reason.push_str("; the sender is too large to take this answer"),
            }
        }
        if is_postponed {
            let not_before = wait.next_try(delivery.span, exec.wall());
            self.sender.outbox.insert(index, OutgoingMessage { not_before, ..outgoing });
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Postponed, letter });
        }
        give_up(exec, self.key, letter)
    }
}

fn publish(
    exec: &mut Execution,
    outgoing: &OutgoingMessage,
) -> Result<Option<HandlerRefusal>, Stop> {
    let (retention, json) = topics::retention_and_json(&outgoing.body).unwrap_or_default();
    match exec.within(Database::ZERO, |exec| append(exec, &outgoing.to, &retention, json)) {
        Err(Stop::Error(text)) => Ok(Some(HandlerRefusal::of_error(&text))),
        result => result.map(|_| None),
    }
}
