//! The operations of each entity: messages from clients, and deliveries and timers in the trace.
//!
//! | message | role in the order |
//! |---|---|
//! | from a client, with a reply or its handler's refusal | required, between call and return |
//! | from a client, not applied or refused otherwise | omitted |
//! | from a client, with an unknown outcome | optional |
//! | reported as handled, or gone from the outbox of a required message | required |
//! | any other that has run | optional |

use super::order::{EntityAction, EntityOp};
use crate::{
    checker::{
        entity_trace::{EntityState, EntityTrace, HandlerRun},
        history::{History, Operation, Outcome},
    },
    command::{Command, Reply},
    record::Key,
};
use bytes::Bytes;
use simpledynamo_data::entity::{self, DeliveryKind, Invocation, SpanId};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// The runs for each message, with their indices in the trace.
type RunsBySpan<'a> = BTreeMap<SpanId, Vec<(usize, &'a HandlerRun)>>;

#[derive(Default)]
pub(super) struct EntityMessages {
    pub(super) by_entity: BTreeMap<Key, Vec<EntityOp>>,
    /// For the index of each atomic call in the history, its runs that must be taken together.
    pub(super) atomic: BTreeMap<usize, Vec<usize>>,
    /// For each entity, the atomic calls of which an earlier attempt may have committed instead.
    pub(super) repeated: BTreeMap<Key, Vec<usize>>,
}

/// Assumptions about atomic calls, by their indices in the history.
#[derive(Clone, Default)]
pub(super) struct Choices {
    /// Whether a call with an unknown outcome took effect.
    pub(super) effects: BTreeMap<usize, bool>,
    /// The number of a call's last attempts that did not commit.
    pub(super) stale_attempts: BTreeMap<usize, usize>,
}

/// Whether the entity checker judges this operation, and the register model does not.
pub(in crate::checker) fn is_for_entities(history: &History, operation: &Operation) -> bool {
    let is_known = |(name, _)| history.entities.find(name).is_some();
    let has_run = |trace: &EntityTrace| trace.runs.iter().any(|run| run.key == operation.key);
    history.trace.as_deref().is_some_and(|trace| {
        entity::names(&operation.key).is_some_and(is_known)
            && (!entity::invocations(&operation.command).is_empty()
                || entity::is_delete(&operation.command)
                || has_run(trace))
    })
}

fn is_delete(command: &Command) -> bool {
    *command == Command::Del || entity::is_delete(command)
}

impl EntityMessages {
    pub(super) fn collect(
        history: &History,
        trace: &EntityTrace,
        choices: &Choices,
    ) -> EntityMessages {
        let mut by_span = RunsBySpan::new();
        let mut messages = EntityMessages::default();
        for (index, run) in trace.runs.iter().enumerate() {
            if run.span == SpanId::NONE {
                let action = EntityAction::Message { runs: vec![index], reply: None, once: None };
                messages
                    .add(&run.key, EntityOp { call: run.at, end: None, action, operation: None });
            } else {
                by_span.entry(run.span).or_default().push((index, run));
            }
        }
        let mut ids: BTreeMap<(&Key, Bytes), usize> = BTreeMap::new();
        for operation in &history.operations {
            if let Some(id) = entity::idempotency_id(&operation.command) {
                *ids.entry((&operation.key, id)).or_default() += 1;
            }
        }
        for (index, operation) in history.operations.iter().enumerate() {
            let invocations = entity::invocations(&operation.command);
            // A cancellation runs no handler.
            if invocations.first().is_some_and(|it| it.message == entity::producer::CANCEL) {
                continue;
            }
            let mut runs: Vec<_> = invocations.iter().map(|it| by_span.remove(&it.span)).collect();
            let runs = runs.first_mut().and_then(Option::take).unwrap_or_default();
            // An id that only one message has changes nothing, and would slow the search.
            let once = entity::idempotency_id(&operation.command)
                .filter(|id| ids.get(&(&operation.key, id.clone())) > Some(&1));
            let (reply, end) = match &operation.outcome {
                Outcome::NotApplied => continue,
                Outcome::Reply(reply) => {
                    (Some(reply), Some(operation.returned.unwrap_or(trace.end)))
                }
                Outcome::Unknown => (None, None),
            };
            let is_error = matches!(reply, Some(Reply::Error(_)));
            let op = |end, action| EntityOp {
                call: operation.call,
                end,
                action,
                operation: Some(index),
            };
            if entity::is_atomic(&operation.command) {
                let stale = choices.stale_attempts.get(&index).copied().unwrap_or(0);
                let mut attempts = attempts(&invocations, &runs, trace).skip(stale);
                let attempt = attempts.next();
                // Only a transaction's last attempt can commit. A call on one entity runs at its
                // coordinator instead, and a preempted coordinator may run it after the commit.
                if attempts.next().is_some()
                    && invocations.iter().all(|it| it.key[..] == operation.key[..])
                {
                    messages.repeated.entry(operation.key.clone()).or_default().push(index);
                }
                let end = match choices.effects.get(&index) {
                    Some(true) => end.or(Some(trace.end)),
                    Some(false) => continue,
                    // The reply may repeat that of another call with the same id.
                    None => end.filter(|_| once.is_none()),
                };
                if is_error || (attempt.is_none() && end.is_none()) {
                    continue;
                }
                let replies = match reply {
                    Some(Reply::Bulk(replies)) if once.is_none() => entity::atomic_replies(replies),
                    _ => None,
                };
                let all = attempt.clone().and_then(|runs| trace.runs.get(runs)).unwrap_or_default();
                let mut together = Vec::new();
                for (number, invocation) in invocations.iter().enumerate() {
                    if let Some(state) = restored_state(all, &invocation.key) {
                        messages.add(&invocation.key, op(end, EntityAction::Stored(state, None)));
                        continue;
                    }
                    let run = attempt.clone().and_then(|mut runs| runs.nth(number));
                    together.extend(run);
                    let own = run.and_then(|run| trace.runs.get(run)?.reply.as_ref().ok());
                    let runs = Vec::from_iter(
                        run.filter(|_| replies.as_ref().is_none_or(|it| it.get(number) == own)),
                    );
                    let once = once.clone().filter(|_| number == 0);
                    messages.add(
                        &invocation.key,
                        op(end, EntityAction::Message { runs, reply: None, once }),
                    );
                }
                messages.atomic.insert(index, together);
            } else if let [invocation] = &invocations[..] {
                let runs = runs.into_iter().filter(|(_, run)| agrees(run, reply));
                let runs: Vec<_> = runs.map(|(index, _)| index).collect();
                if is_error && runs.is_empty() {
                    continue;
                }
                let reply = match reply {
                    Some(Reply::Bulk(reply)) => Some(Bytes::copy_from_slice(reply)),
                    _ => None,
                };
                messages.add(&invocation.key, op(end, EntityAction::Message { runs, reply, once }));
            } else if is_delete(&operation.command)
                && !is_error
                && is_for_entities(history, operation)
            {
                messages.add(&operation.key, op(end, EntityAction::Delete));
            }
        }
        messages.add_internal(by_span, history, trace);
        for (key, ops) in &mut messages.by_entity {
            if let Some(settled) = trace.settled.get(key) {
                let call = trace.end + 1;
                let action = EntityAction::Stored(settled.state.clone(), settled.tables.clone());
                ops.push(EntityOp { call, end: Some(call), action, operation: None });
            }
        }
        messages
    }

    fn add(&mut self, key: &[u8], op: EntityOp) {
        self.by_entity.entry(Key::from(key)).or_default().push(op);
    }

    /// Adds the messages that no client of the history has sent.
    fn add_internal(&mut self, by_span: RunsBySpan<'_>, history: &History, trace: &EntityTrace) {
        // The messages that have certainly left an outbox, with their receivers and first times.
        let mut departed: BTreeMap<SpanId, (Key, u64)> = BTreeMap::new();
        // `DEL` discards an outbox, and a message without a span cannot be followed.
        let deletes = history.operations.iter().filter(|it| it.command == Command::Del);
        let deleted: BTreeSet<&Key> = deletes.map(|operation| &operation.key).collect();
        let untraced = trace.runs.iter().filter(|run| run.span == SpanId::NONE);
        let untraced: BTreeSet<&Key> = untraced.map(|run| &run.key).collect();
        let depart = |departed: &mut BTreeMap<_, _>, op: &EntityOp| {
            let (EntityAction::Message { runs, once: None, .. }, Some(_)) = (&op.action, op.end)
            else {
                return;
            };
            let runs: Vec<_> = runs.iter().filter_map(|run| trace.runs.get(*run)).collect();
            let Some(first) = runs.first() else { return };
            let is_empty = trace.settled.get(&first.key).is_some_and(|it| it.has_empty_outbox);
            for message in first.caused.iter().filter(|_| is_empty && !deleted.contains(&first.key))
            {
                if matches!(message.kind, DeliveryKind::Send | DeliveryKind::Ask)
                    && runs.iter().all(|run| run.caused.contains(message))
                    && !entity::is_sink(&message.to)
                    && !trace.failed.contains(&message.span)
                    && !untraced.contains(&message.to)
                {
                    departed.insert(message.span, (message.to.clone(), first.at));
                }
            }
        };
        self.by_entity.values().flatten().for_each(|op| depart(&mut departed, op));
        let mut spans: Vec<_> = by_span.into_iter().collect();
        // A message first runs after the one that has sent it.
        spans.sort_by_key(|(_, runs)| runs.first().map(|(index, _)| *index));
        for (span, runs) in spans {
            let Some((_, first)) = runs.first() else { continue };
            let is_handled = trace.handled.contains(&span);
            let is_required = departed.remove(&span).is_some() || is_handled;
            let runs = runs.iter().filter(|(_, run)| run.reply.is_ok() || !is_handled);
            let runs = runs.map(|(index, _)| *index).collect();
            let action = EntityAction::Message { runs, reply: None, once: None };
            let end = is_required.then_some(trace.end);
            let op = EntityOp { call: first.at, end, action, operation: None };
            depart(&mut departed, &op);
            self.add(&first.key, op);
        }
        for (span, (to, call)) in departed {
            let action = EntityAction::Vanished(span);
            self.add(&to, EntityOp { call, end: Some(trace.end), action, operation: None });
        }
    }
}

/// The times at which all handlers of an atomic call ran and succeeded, the last first. `firsts` are
/// the runs for the first message.
fn attempts(
    invocations: &[Invocation],
    firsts: &[(usize, &HandlerRun)],
    trace: &EntityTrace,
) -> impl Iterator<Item = Range<usize>> {
    let attempts = firsts.iter().rev().map(move |(index, _)| *index..index + invocations.len());
    attempts.filter(move |attempt| {
        trace.runs.get(attempt.clone()).is_some_and(|runs| {
            runs.iter().zip(invocations).all(|(run, it)| run.span == it.span && run.reply.is_ok())
        })
    })
}

/// Returns the entity's state if the runs of an atomic call change it and then restore it. The call
/// then only reads the entity, and may precede a write whose handler ran earlier.
fn restored_state(attempt: &[HandlerRun], key: &[u8]) -> Option<EntityState> {
    let own: Vec<_> = attempt.iter().filter(|run| run.key[..] == *key).collect();
    let is_restored = own.first()?.before == own.last()?.after
        && own.iter().any(|run| run.changes_state())
        && own.iter().all(|run| run.after.is_some() || run.loaded.is_none())
        && own.iter().all(|run| run.ends_at.is_none() && !run.changes.has_writes());
    own.first().filter(|_| is_restored).map(|run| run.before.clone())
}

/// Whether a run can have given the caller its reply. Without a reply, only a success matters.
fn agrees(run: &HandlerRun, reply: Option<&Reply>) -> bool {
    match (reply, &run.reply) {
        (None, own) => own.is_ok(),
        (Some(Reply::Bulk(reply)), Ok(own)) => reply[..] == own[..],
        (Some(Reply::Error(reply)), Err(own)) => reply == own,
        (Some(_), _) => false,
    }
}
