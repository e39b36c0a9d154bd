//! Entity commands: the internal commands that send a message to an entity, fire its timers and
//! deliver its outbox.
//!
//! An entity is a user-defined actor that is stored under the key `TYPE/NAME`, such as
//! `counter/page/home`. A message is a command on that key, so it takes effect exactly once, and
//! the new state is replicated like any other value.

use crate::{
    operation::{Command, TypedCommand},
    types::{StoredEntity, packed},
    value::{Datum, Key, Value, WallMillis},
};
use bytes::Bytes;
use std::{cell::Cell, time::Duration};

mod dead_letter;
mod decline;
pub mod fencing;
pub mod field_digest;
pub mod heads;
pub(crate) mod invocation;
pub mod jobs;
pub mod leases;
pub mod observer;
pub mod pause;
pub mod postponement;
pub mod producer;
mod report;
pub mod schema;
mod snapshot;
pub mod subscriptions;
pub mod topics;

pub use crate::common::failure::{FailureKind, Refusal, UNKNOWN_AT_NODE};
pub use crate::types::{
    MessageStats,
    delivery_kind::DeliveryKind,
    entity::{OutgoingMessage, ScheduledEnd, Subscription, Timer},
    interner::Interner,
    registry::{
        BodyForm, EndChange, EntitySummary, EntityType, EntityTypes, Handled, Handler,
        HandlerInput, HandlerRefusal, Handling, HandlingError, MessageType, NewSubscription,
        RefusalCause, Room, Waiter, names,
    },
    span_id::SpanId,
};
pub use dead_letter::{
    DEAD_LETTERS, DeadLetter, DeadLetterPayload, NOT_RETRYABLE, fuzz as fuzz_dead_letter,
};
pub use decline::Decline;
pub use invocation::{Invocation, idempotency_id, invocations, is_atomic, is_delete};
pub use report::{DeliveryOutcome, DeliveryReport};
pub use snapshot::EntitySnapshot;

/// The hash in database 0 of the message types whose handlers have crashed or hung. It maps
/// `TYPE/MESSAGE` to a description in JSON. `HDEL` releases a type.
pub const QUARANTINE: &str = "@entities/quarantine";

thread_local! {
    /// The time of the handlers that this thread has supervised. A wait for a core does not count.
    pub static HANDLER_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

#[must_use]
pub fn is_for_entity(command: &Command) -> bool {
    matches!(command, Command::Call(call) if call.spec().is_some_and(|it| it.group == "entity"))
}

/// The receiver of a handler's log lines.
pub const LOG: &str = "@log";

/// Separates the two parts of an ask's [`answer`](OutgoingMessage::answer): the name of a message,
/// and an optional *tag*. The answer then has that tag in place of the question.
pub const TAG_SEPARATOR: u8 = 0;

/// Precedes the message's name in a stored look. Release 0.7.0 would drop the reply of a read-only
/// handler, and declines this name instead.
const LOOK_PREFIX: &[u8] = b"@look/";

/// The name under which an outbox stores an ask whose handler must be read-only.
#[must_use]
pub fn look_name(message: &str) -> Bytes {
    [LOOK_PREFIX, message.as_bytes()].concat().into()
}

/// The name of the message type for a stored name, which may be a [`look_name`].
#[must_use]
pub fn handler_name(stored: &[u8]) -> &[u8] {
    stored.strip_prefix(LOOK_PREFIX).unwrap_or(stored)
}

/// The pauses between the tries of a message, in milliseconds. The next failure is the last.
pub(crate) const BACKOFF: [u64; 3] = [200, 800, 3_200];

/// Sends an entity a message that may change its state. Arguments: `KEY MESSAGE BODY [ID]`.
pub(crate) const ASK: &str = "entity|ask";
/// Sends an entity a read-only message. Arguments: `KEY MESSAGE BODY`.
pub(crate) const LOOK: &str = "entity|look";
/// Sends an entity a message whose body and reply are JSON. Arguments: `KEY MESSAGE BODY [ID]`.
pub(crate) const CALL: &str = "entity|call";
/// Sends messages that all take effect, or none. Arguments: `KEY MESSAGE BODY [KEY …] [ID]`.
pub(crate) const ATOMIC: &str = "entity|atomic";
/// `KEY`: ends the entity; see [`delete`].
pub(crate) const DELETE: &str = "entity|delete";
/// `KEY`: whether the key holds an entity that has not ended.
pub(crate) const EXISTS: &str = "entity|exists";
/// `DEAD_LETTERS ID`: returns a dead letter to its sender's outbox; see [`retry`].
pub(crate) const RETRY: &str = "entity|retry";
/// `KEY LEASE REASON`: see [`jobs::bury`].
pub(crate) const BURY: &str = "entity|bury";
/// `KEY [FINAL | FORCE] [HEADS]`: fires the due timers, and drops expired idempotency tables; see [`wake`].
pub(crate) const WAKE: &str = "entity|wake";
/// `KEY [FINAL | FORCE] [HEADS] [WAITS] [DECLARED] [LIMIT]`: delivers outgoing messages; see [`deliver`].
pub(crate) const DELIVER: &str = "entity|deliver";
/// Reads an entity's state unless its version is `SEEN`. Arguments: `KEY [SEEN]`; see [`state`].
pub const STATE: &str = "entity|state";
/// `KEY [TABLE POSITION COUNT]`: see [`tables`] and [`rows`].
pub(crate) const ROWS: &str = "entity|rows";
/// Takes or renews a timed lease on a job. Arguments: `KEY LEASE NEXT [ERROR]`; see [`jobs::postpone`].
pub(crate) const POSTPONE: &str = "entity|putoff";

#[must_use]
pub fn key(type_name: &str, name: &str) -> Key {
    Key::from(format!("{type_name}/{name}").as_str())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvocationKind {
    /// May change the state.
    Ask,
    /// Read-only.
    Look,
    /// May change the state. The body and the reply are JSON.
    Call,
}

/// Builds the command that sends a message to the entity at `key`.
#[must_use]
pub fn command(kind: InvocationKind, key: &Key, message: &str, body: &[u8]) -> Command {
    let name = match kind {
        InvocationKind::Ask => ASK,
        InvocationKind::Look => LOOK,
        InvocationKind::Call => CALL,
    };
    let args = [name.as_bytes(), key, message.as_bytes(), body];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Like `command`, with an idempotency key: the entity ignores repetitions of `id` for an hour.
#[must_use]
pub fn command_once(key: &Key, message: &str, body: &[u8], id: &[u8]) -> Command {
    let args = [ASK.as_bytes(), key, message.as_bytes(), body, id];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Like [`command_once`], with a body and a reply in JSON.
#[must_use]
pub fn call_once(key: &Key, message: &str, body: &[u8], id: &[u8]) -> Command {
    Command::Call(TypedCommand::new(&[CALL.as_bytes(), key, message.as_bytes(), body, id], 0))
}

/// Whether an outgoing message to this key goes to a topic or the log, and so has no handler.
#[must_use]
pub fn is_sink(key: &[u8]) -> bool {
    topics::is_topic(key) || key == LOG.as_bytes()
}

/// Whether a receiver is in database 0, whatever the database of its sender.
#[must_use]
pub fn is_global(key: &[u8]) -> bool {
    jobs::is_job(key) || topics::is_topic(key)
}

/// Builds the command that fires the due timers. It replies like [`deliver`].
#[must_use]
pub fn wake(key: &Key) -> Command {
    Command::Call(TypedCommand::new(&[WAKE.as_bytes(), key], 0))
}

/// Builds the command that reads an [`EntitySnapshot`], or nil if the version is still `seen`.
#[must_use]
pub fn state(key: &Key, seen: Option<u64>) -> Command {
    let seen = seen.map(|seen| seen.to_string());
    let args = [STATE.as_bytes(), key].into_iter();
    let args: Vec<&[u8]> = args.chain(seen.as_ref().map(|seen| seen.as_bytes())).collect();
    Command::Call(TypedCommand::new(&args, 0))
}

/// Builds the command that lists an entity's tables, each as its name, its key type and the number
/// of its rows.
#[must_use]
pub fn tables(key: &[u8]) -> Command {
    Command::Call(TypedCommand::new(&[ROWS.as_bytes(), key], 0))
}

/// Builds the command that reads rows by their positions, each as its key in text, its version and
/// its encoded value.
#[must_use]
pub fn rows(key: &[u8], [table, position, count]: [&[u8]; 3]) -> Command {
    Command::Call(TypedCommand::new(&[ROWS.as_bytes(), key, table, position, count], 0))
}

/// Builds the command that sends messages atomically, each given as key, name and body. Its reply is
/// one string; see [`atomic_replies`].
#[must_use]
pub fn atomic<'a>(messages: impl Iterator<Item = [&'a [u8]; 3]>, id: Option<&'a [u8]>) -> Command {
    let args = std::iter::once(ATOMIC.as_bytes()).chain(messages.flatten()).chain(id);
    Command::Call(TypedCommand::new(&Vec::from_iter(args), 0))
}

/// Splits the reply to [`atomic`] into the replies of its messages.
#[must_use]
pub fn atomic_replies(reply: &Value) -> Option<Vec<Bytes>> {
    packed::unpack(reply)
}

/// Builds the command that deletes an entity's state, rows and timers, and replies 1 if it existed.
/// The messages in its outbox are still delivered.
#[must_use]
pub fn delete(key: &Key) -> Command {
    Command::Call(TypedCommand::new(&[DELETE.as_bytes(), key], 0))
}

#[must_use]
pub fn exists(key: &Key) -> Command {
    Command::Call(TypedCommand::new(&[EXISTS.as_bytes(), key], 0))
}

/// Builds the command on [`DEAD_LETTERS`] that retries one. It replies 0 if there is no such letter.
#[must_use]
pub fn retry(id: &[u8]) -> Command {
    Command::Call(TypedCommand::new(&[RETRY.as_bytes(), DEAD_LETTERS.as_bytes(), id], 0))
}

/// Gives a client's command its span id.
#[must_use]
pub fn traced(command: Command, span: SpanId) -> Command {
    match command {
        Command::Call(call) => Command::Call(TypedCommand { seed: span.0, ..call }),
        other => other,
    }
}

/// The error for a message that no replica of the entity knows.
#[must_use]
pub fn unknown_message(key: &[u8], message: &[u8], known: EntityTypes) -> Refusal {
    let advice = match names(key).and_then(|(type_name, _)| known.find(type_name)) {
        Some(kind) if kind.message(message).is_none() => {
            let messages = Vec::from_iter(kind.messages.iter().map(|message| message.name));
            format!("this type has {}", messages.join(", "))
        }
        Some(_) => "the running replicas lack the message, or a field, variant or version that it \
                    or the state uses: see `status`, and start the newer program"
            .to_owned(),
        None => {
            "check the spelling, and that the nodes run the program that has the type".to_owned()
        }
    };
    let (key, message) = (Key::from(key), Key::from(message));
    Refusal::at(key, FailureKind::UnknownType, format_args!(" with a message {message}; {advice}"))
}

/// The argument for [`wake`] and [`deliver`] that makes a dead letter of a message that the
/// executing node does not know.
pub const FORCE: Bytes = Bytes::from_static(b"force");

/// The argument for [`wake`] and [`deliver`] that counts the failure of an undecodable message,
/// instead of declining it.
pub const FINAL: Bytes = Bytes::from_static(b"final");

/// The argument for [`deliver`] that ends its batch before a receiver that the transaction has not
/// read, unless that is the first.
pub const DECLARED: Bytes = Bytes::from_static(b"declared");

/// Whether the command is a [`deliver`] whose transaction has not declared the receivers.
#[must_use]
pub fn finds_receivers(args: &[Bytes]) -> bool {
    matches!(args, [name, _, options @ ..] if name == DELIVER && !options.contains(&DECLARED))
}

/// Builds the transaction that takes messages from the entity's outbox and runs the receivers'
/// handlers. The reply is an array with a [`DeliveryReport`] for each message and a nil for each
/// job.
#[must_use]
pub fn deliver(key: &[u8]) -> [Bytes; 2] {
    [Bytes::from_static(DELIVER.as_bytes()), Bytes::copy_from_slice(key)]
}

/// The part of an entity's work that is due.
#[derive(Debug, Default)]
pub struct DueParts {
    /// The first message to each receiver, if it is due, in the order of the outbox.
    pub messages: Vec<DueMessage>,
    /// Whether [`wake`] has work.
    pub has_timer: bool,
    /// The time at which a further message or timer becomes due.
    pub next: Option<WallMillis>,
}

#[derive(Clone, Debug)]
pub struct DueMessage {
    pub to: Bytes,
    pub span: SpanId,
}

impl DueParts {
    #[must_use]
    pub fn of(stored: &Datum, now: WallMillis) -> DueParts {
        let Some(entity) = StoredEntity::without_tables(stored) else { return DueParts::default() };
        let due = entity.due_heads(now);
        let backoffs = entity.outbox.iter().map(|it| it.not_before);
        let timers = entity.timers.iter().map(|it| it.at);
        let end = entity.scheduled_end.map(|end| end.at);
        DueParts {
            messages: due
                .map(|(_, it)| DueMessage { to: it.to.clone(), span: it.delivery.span })
                .collect(),
            has_timer: entity.next_timer(now).is_some() || entity.has_expired_table(now),
            next: backoffs.chain(timers).chain(end).filter(|at| *at > now).min(),
        }
    }
}

/// The span of the next message in a stored entity's outbox. It changes when a delivery succeeds.
#[must_use]
pub fn next_delivery(stored: &Datum) -> Option<SpanId> {
    let entity = StoredEntity::without_tables(stored)?;
    entity.due_heads(0).next().map(|(_, it)| it.delivery.span)
}
