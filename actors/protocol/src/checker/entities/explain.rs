//! Explanations: messages, replies and states as typed text, and why an entity failed its check.

use super::order::{DeadEnd, EntityAction, EntityOp, OrderStep};
use crate::{
    checker::{
        entity_trace::{EntityState, EntityTrace, HandlerRun, message_type},
        history::{History, Operation, Outcome},
    },
    command::Reply,
    record::Key,
};
use simpledynamo_data::entity::{self, BodyForm, EntityTypes};
use std::fmt::Write;

/// The number of steps that are shown before a dead end.
const STEPS_SHOWN: usize = 6;
/// The most characters of one state, message or reply.
const CHARS_MAX: usize = 200;

/// Puts JSON on one line. Falls back to the size of a value that JSON cannot show.
fn one_line(json: Option<String>, encoded: &[u8]) -> String {
    let Some(json) = json else { return format!("<{} B>", encoded.len()) };
    let line: String = json.lines().map(str::trim_start).collect();
    let mut shown: String = line.chars().take(CHARS_MAX).collect();
    shown.extend((shown.len() < line.len()).then_some('…'));
    shown
}

/// Formats an entity's state as JSON.
#[must_use]
pub fn describe_state(types: EntityTypes, key: &[u8], state: &EntityState) -> String {
    let Some(state) = state else { return "<none>".to_owned() };
    let entity = entity::names(key).and_then(|(name, _)| types.find(name));
    one_line(entity.and_then(|entity| (entity.show)(state.version, &state.bytes)), &state.bytes)
}

fn is_unit(encoded: &[u8]) -> bool {
    entity::schema::split(encoded).map_or(encoded, |(value, _)| value).is_empty()
}

/// Formats a message as its name and its fields in JSON.
fn describe_message(
    types: EntityTypes,
    key: &[u8],
    name: &[u8],
    body: &[u8],
    form: BodyForm,
) -> String {
    let shown = message_type(types, key, name).and_then(|(_, it)| (it.show_body)(body, form));
    let name = String::from_utf8_lossy(name);
    if is_unit(body) { name.into_owned() } else { format!("{name}({})", one_line(shown, body)) }
}

fn describe_reply(
    types: EntityTypes,
    key: &[u8],
    name: &[u8],
    reply: &[u8],
    form: BodyForm,
) -> String {
    let shown = message_type(types, key, name).and_then(|(_, it)| (it.show_reply)(reply, form));
    if is_unit(reply) { "()".to_owned() } else { one_line(shown, reply) }
}

fn reply_of(types: EntityTypes, run: &HandlerRun) -> String {
    match &run.reply {
        Ok(reply) => describe_reply(types, &run.key, run.message.as_bytes(), reply, run.form),
        Err(why) => why.replace('\n', " "),
    }
}

/// Formats a run as its message and its reply.
#[must_use]
pub fn describe_run(types: EntityTypes, run: &HandlerRun) -> String {
    let message = describe_message(types, &run.key, run.message.as_bytes(), &run.body, run.form);
    format!("{message} → {}", reply_of(types, run))
}

/// Formats a client's operation with its entities, messages and outcome.
#[must_use]
pub fn describe_operation(types: EntityTypes, operation: &Operation) -> String {
    let invocations = entity::invocations(&operation.command);
    let messages = invocations.iter().map(|it| {
        let message = describe_message(types, &it.key, &it.message, &it.body, it.form);
        format!("{} {message}", Key::from(&it.key[..]))
    });
    let messages = messages.collect::<Vec<_>>().join(", ");
    let is_atomic = entity::is_atomic(&operation.command);
    let outcome = match (&operation.outcome, invocations.first()) {
        (Outcome::Reply(Reply::Error(why)), _) => why.replace('\n', " "),
        (Outcome::Reply(_), _) if is_atomic => "committed".to_owned(),
        (Outcome::Reply(Reply::Bulk(reply)), Some(it)) => {
            describe_reply(types, &it.key, &it.message, reply, it.form)
        }
        (outcome, _) => outcome.to_string(),
    };
    let id = entity::idempotency_id(&operation.command);
    match id.filter(|id| entity::producer::of(id).is_none()) {
        _ if is_atomic => format!("atomically {messages} → {outcome}"),
        _ if entity::is_delete(&operation.command) => {
            format!("delete {} → {outcome}", operation.key)
        }
        _ if invocations.is_empty() => format!("{} {operation}", operation.key),
        Some(id) => format!("{messages} once \"{}\" → {outcome}", id.escape_ascii()),
        None => format!("{messages} → {outcome}"),
    }
}

fn seconds(micros: u64) -> String {
    format!("{}.{:06} s", micros / 1_000_000, micros % 1_000_000)
}

/// Shows the end of the longest order, and the operation that cannot follow it.
pub(super) fn dead_end(
    history: &History,
    trace: &EntityTrace,
    key: &Key,
    ops: &[EntityOp],
    DeadEnd { steps, state, tables, blocked }: &DeadEnd,
) -> String {
    let types = history.entities;
    let show = |state| describe_state(types, key, state);
    let operation_of = |op: usize| history.operations.get(ops.get(op)?.operation?);
    let sender = |op| operation_of(op).map_or("the cluster".to_owned(), |it| it.client_name());
    let mut text = format!("{key}: no order of its messages explains what happened.\n");
    if !steps.is_empty() {
        text.push_str("The longest possible order ends with:\n");
    }
    for step in steps.iter().skip(steps.len().saturating_sub(STEPS_SHOWN)) {
        let line = match *step {
            OrderStep::Run { op, run } => trace.runs.get(run).map(|run| {
                let (at, what) = (seconds(run.at), describe_run(types, run));
                format!("{at}  {}: {what}, state {}", sender(op), show(&run.after))
            }),
            OrderStep::Read { op } | OrderStep::Delete { op } => operation_of(op).map(|it| {
                format!("{}  {}: {}", seconds(it.call), sender(op), describe_operation(types, it))
            }),
            OrderStep::Expire { .. } => Some("the entity expires".to_owned()),
        };
        text.extend(line.map(|line| format!("  {line}\n")));
    }
    let _ = writeln!(text, "In the state {}, this cannot follow:", show(state));
    let Some(op) = ops.get(*blocked) else { return text };
    let _ = match (&op.action, operation_of(*blocked)) {
        (EntityAction::Stored(stored, _), None) if stored == state => {
            writeln!(text, "  the replicas hold that state, but other rows")
        }
        (EntityAction::Stored(stored, _), None) => {
            writeln!(text, "  the replicas hold {}", show(stored))
        }
        (EntityAction::Vanished(span), _) => {
            let sent = trace
                .runs
                .iter()
                .find_map(|run| Some((run, run.caused.iter().find(|it| it.span == *span)?)));
            sent.map_or(Ok(()), |(run, it)| {
                let message = describe_message(types, key, &it.message, &it.body, BodyForm::Binary);
                writeln!(
                    text,
                    "  {message} has left the outbox of {}, and was never handled",
                    run.key
                )
            })
        }
        (_, Some(operation)) => {
            let (call, end) = (seconds(op.call), seconds(op.end.unwrap_or(trace.end)));
            let what = describe_operation(types, operation);
            writeln!(text, "  {}, from {call} to {end}: {what}", operation.client_name())
        }
        (_, None) => {
            writeln!(text, "  a message that the cluster delivered at {}", seconds(op.call))
        }
    };
    let own = operation_of(*blocked).map(|it| entity::invocations(&it.command)).unwrap_or_default();
    let last = match &op.action {
        EntityAction::Message { runs, .. } => runs.last().and_then(|run| trace.runs.get(*run)),
        EntityAction::Vanished(_) | EntityAction::Delete | EntityAction::Stored(..) => None,
    };
    let is_own = |run: &&HandlerRun| run.key == *key && own.iter().any(|it| it.span == run.span);
    if let Some(run) = last.or_else(|| trace.runs.iter().rfind(is_own)) {
        let _ = writeln!(
            text,
            "  it ran in the state {}: {}",
            show(&run.before),
            describe_run(types, run)
        );
        if !tables.agrees(run.loaded.as_deref()) {
            text.push_str("  its tables had other rows than this order leaves\n");
        } else if let Some(expected) = run.again(state).filter(|_| run.before != *state) {
            let _ = writeln!(text, "  expected reply: {}", reply_of(types, &expected));
        }
    }
    text
}

/// Shows two runs with the same inputs and different results.
pub(super) fn difference(types: EntityTypes, first: &HandlerRun, second: &HandlerRun) -> String {
    let HandlerRun { key, message, body, form, before, .. } = first;
    let result = |run: &HandlerRun| {
        let mut text = format!(
            "reply {}, state {}",
            reply_of(types, run),
            describe_state(types, key, &run.after)
        );
        for (table, _, row) in run.changes.rows().take(STEPS_SHOWN) {
            let row = row.map_or_else(|| "removed".to_owned(), |row| format!("\"{row}\""));
            let _ = write!(text, ", a row of {table} {row}");
        }
        for it in &run.caused {
            let message = describe_message(types, &it.to, &it.message, &it.body, BodyForm::Binary);
            let _ = write!(text, ", {} {message} to {}", it.kind.name(), it.to);
        }
        text
    };
    format!(
        "{key}: the handler of {} is not deterministic. In the state {}, it gave\n  first: {}\n  \
         then:  {}\nA handler may read only its state, its message and `cx`.\n",
        describe_message(types, key, message.as_bytes(), body, *form),
        describe_state(types, key, before),
        result(first),
        result(second),
    )
}
