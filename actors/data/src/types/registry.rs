//! The entity registry: the entity types of a node, their messages, and the handler interface.

use super::{
    MessageStats, StoredEntity,
    entity::{ClaimerSlot, JobClaimer, OutgoingMessage, PENDING_MAX, Timer},
    span_id::SpanId,
    tables::{LoadedRows, RowQuery, TableChanges},
};
use crate::{
    common::failure::{FailureKind, Refusal},
    value::{Datum, WallMillis},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, hash, ptr,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

/// The type name in the keys of jobs (deferred side effects). No entity type may use it.
pub(crate) const JOB_TYPE: &str = "@job";
/// The same for the streams of topics.
pub(crate) const TOPIC_TYPE: &str = "@topic";

/// A message type that an entity type accepts.
#[derive(Clone, Debug)]
pub struct MessageType {
    /// The name on the wire and in stored outboxes.
    pub name: &'static str,
    /// The handler.
    pub handle: Handler,
    /// Whether the handler is called again, with a [`Handling::failure`], before a hang, a crash or
    /// a limit makes the message fail for good. Only such a handler gets its [`Handling::room`].
    pub has_fallback: bool,
    /// This node's statistics for the message type.
    pub figures: Arc<MessageStats>,
    /// Renders a body as JSON. `None` if the type cannot be serialized, or the body is invalid.
    pub show_body: fn(&[u8], BodyForm) -> Option<String>,
    /// Renders a reply as JSON.
    pub show_reply: fn(&[u8], BodyForm) -> Option<String>,
}

impl MessageType {
    /// Creates a message type with empty statistics.
    #[must_use]
    pub fn new(name: &'static str, handle: Handler) -> MessageType {
        let none = |_: &[u8], _| None;
        MessageType {
            name,
            handle,
            has_fallback: false,
            figures: Arc::default(),
            show_body: none,
            show_reply: none,
        }
    }
}

/// Who has to wait while a handler runs. This determines the handler's time limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waiter {
    /// Nobody waits, as in a simulation or the checker, so there is no limit.
    #[default]
    Unlimited,
    /// The handler runs on a shared thread, so all other requests on that thread wait.
    Thread,
    /// Like `Thread`, but the handler must have a dry run first: another node got this message and
    /// never answered, or the message is stored and would return after a crash.
    ThreadInDoubt,
    /// Only the caller waits.
    Caller,
}

/// Applies one message to one state. It must be deterministic, because several nodes may handle the
/// same message and only one result is kept.
pub type Handler = fn(&Handling<'_>) -> Result<Handled, HandlingError>;

/// The input of a [`Handler`].
#[derive(Clone, Copy, Debug)]
pub struct Handling<'a> {
    /// The entity's name, without its type.
    pub name: &'a str,
    /// The clock of the handling node.
    pub now: WallMillis,
    /// The type version and the stored state. `None` for a new entity.
    pub state: Option<(u64, &'a Bytes)>,
    pub body: &'a [u8],
    /// The encoding of the body and the reply.
    pub form: BodyForm,
    pub message: &'a MessageType,
    pub waiter: Waiter,
    /// Whether the message may have stopped another node, or an earlier process of this one.
    pub is_suspect: bool,
    /// For a stored message, the tries that follow if this one fails.
    pub tries_left: Option<u64>,
    pub span: SpanId,
    /// The rows that earlier runs have asked for. `None` if the entity has no rows.
    pub rows: Option<&'a Arc<LoadedRows>>,
    /// All zeros unless the message type [has a fallback](MessageType::has_fallback).
    pub room: Room,
    /// In a [fallback](MessageType::has_fallback) call, the reason why the first call has failed.
    pub failure: Option<&'a str>,
    /// Whether the dry run has stopped at a row that was not loaded. This run must stop there too,
    /// so it may use no cache in place of rows.
    pub is_dry_run_incomplete: bool,
}

/// The space in an entity's stored record. A message from the entity's own outbox, timers or open
/// jobs has already left the record. Rows take no space there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// The bytes by which the record may grow.
    pub bytes: usize,
    /// The size limit of the record.
    pub bytes_max: usize,
    /// The outgoing messages, timers, subscriptions and open jobs that may be added.
    pub entries: usize,
    /// The number of undelivered outgoing messages.
    pub outbox: usize,
}

impl Room {
    /// The most bytes that an entry takes besides its keys, names and body.
    pub const ENTRY_BYTES: usize = 64;

    /// The room in a new entity.
    #[must_use]
    pub fn of_empty(bytes_max: usize) -> Room {
        let bytes = bytes_max.saturating_sub(StoredEntity::absent().size());
        Room { bytes, bytes_max, entries: PENDING_MAX, outbox: 0 }
    }
}

/// The encoding of a message body and its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyForm {
    /// The binary encoding, used by programs.
    Binary,
    /// JSON, used by the command line and `DYNAMO CALL`.
    Json,
}

/// The output of a [`Handler`].
#[derive(Clone, Debug, Default)]
pub struct Handled {
    /// The new state. `None` for a read-only message.
    pub state: Option<Vec<u8>>,
    pub reply: Vec<u8>,
    /// Messages to other entities. They are sent only if the new state commits.
    pub outbox: Vec<OutgoingMessage>,
    /// Delayed messages to this entity. Those that are set before `end_change` precede the end.
    pub timers: Vec<Timer>,
    /// The names of the stored timers to remove.
    pub cancelled_timers: Vec<Bytes>,
    pub subscriptions: Vec<NewSubscription>,
    /// The topics of the stored subscriptions to remove.
    pub unsubscribed: Vec<Bytes>,
    pub end_change: EndChange,
    /// Whether the entity's state, rows and timers are to be deleted.
    pub ends: bool,
    pub rows: TableChanges,
}

/// A handler's subscription to a topic.
#[derive(Clone, Debug)]
pub struct NewSubscription {
    pub topic: Bytes,
    pub message: &'static str,
    /// `None` for the topic's last position.
    pub after: Option<u64>,
}

/// A handler's change to the scheduled end of its entity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndChange {
    #[default]
    Keep,
    Cancel,
    At(WallMillis),
}

impl EndChange {
    #[must_use]
    pub fn time(self) -> Option<WallMillis> {
        match self {
            EndChange::At(at) => Some(at),
            EndChange::Keep | EndChange::Cancel => None,
        }
    }
}

/// Why a message was not handled. The state is unchanged.
#[derive(Clone, Debug, PartialEq)]
pub enum HandlingError {
    /// The state has a newer version than this node can read. Another node may handle the message.
    Newer,
    /// The handler is too slow for a shared thread.
    Slow,
    /// The handler must run again, with the answers to these queries.
    NeedsRows(BTreeSet<RowQuery>),
    Refused(HandlerRefusal),
}

impl MessageStats {
    /// Counts a run of a handler. An incomplete or postponing run adds only its time.
    pub fn note_run(&self, result: &Result<Handled, HandlingError>, took: Duration) {
        match result {
            Err(
                HandlingError::NeedsRows(_)
                | HandlingError::Refused(HandlerRefusal { cause: RefusalCause::Full, .. }),
            ) => self.add_time(took),
            result => self.ended(result.is_ok(), took),
        }
    }
}

/// The refusal of a message, with the cause by which the node decides on further tries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandlerRefusal {
    /// The error for the caller.
    pub error: Refusal,
    pub cause: RefusalCause,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// The handler has decided to refuse the message.
    Deliberate,
    /// The entity's key stands for another input, as that of a workflow's run does.
    KeyReused,
    /// A later try may succeed, for example with another state.
    Failure,
    /// Like `Failure`, after a panic of the program's code.
    Panic,
    /// Further tries are futile or dangerous.
    Permanent,
    /// The entity has no space until it has done other work. The message waits, and this try does
    /// not count.
    Full,
    /// A value has a field, a variant, an `Option` or an integer range that this program lacks. A
    /// newer one may have it. `/status` shows `lacked`, which must therefore quote no user's data.
    UnknownName { input: HandlerInput, lacked: String },
    /// A value cannot be decoded for another reason. It may be garbage, but another program may also
    /// read it.
    Undecodable(HandlerInput),
}

/// A value that a handler decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandlerInput {
    Message,
    State,
    Row,
}

impl HandlerRefusal {
    #[must_use]
    pub fn new(
        type_name: &str,
        name: &str,
        why: impl fmt::Display,
        cause: RefusalCause,
    ) -> HandlerRefusal {
        if cause == RefusalCause::Full {
            let reason = format_args!("the entity {type_name}/{name} is full: {why}");
            return HandlerRefusal { error: Refusal::local(FailureKind::Busy, reason), cause };
        }
        let kind = match cause {
            RefusalCause::Deliberate => FailureKind::Refused,
            RefusalCause::KeyReused => FailureKind::IdempotencyKeyReused,
            _ => FailureKind::HandlerFailed,
        };
        HandlerRefusal { error: Refusal::at(format_args!("{type_name}/{name}"), kind, why), cause }
    }

    /// Like [`HandlerRefusal::new`], for the entity with this key.
    pub(crate) fn at(key: &[u8], why: impl fmt::Display, cause: RefusalCause) -> HandlerRefusal {
        let (type_name, name) = names(key).unwrap_or_default();
        HandlerRefusal::new(type_name, name, why, cause)
    }

    /// The failure of a stored message whose command has ended with this error.
    pub(crate) fn of_error(text: &str) -> HandlerRefusal {
        HandlerRefusal { error: Refusal::parse(text).into_owned(), cause: RefusalCause::Failure }
    }

    /// The value that the program cannot decode, if that is the cause.
    #[must_use]
    pub fn unreadable(&self) -> Option<HandlerInput> {
        use RefusalCause::{
            Deliberate, Failure, Full, KeyReused, Panic, Permanent, Undecodable, UnknownName,
        };
        match self.cause {
            UnknownName { input, .. } | Undecodable(input) => Some(input),
            Deliberate | Failure | Full | KeyReused | Panic | Permanent => None,
        }
    }

    /// Whether the program is at fault, and neither its caller nor an unfinished deploy.
    #[must_use]
    pub fn is_fault_of_program(&self) -> bool {
        use RefusalCause::{Failure, Panic, Undecodable};
        matches!(self.cause, Failure | Panic | Undecodable(HandlerInput::State | HandlerInput::Row))
    }
}

/// An entity type, as registered with a node.
#[derive(Clone, Debug)]
pub struct EntityType {
    /// The type's name, which contains no slash.
    pub name: &'static str,
    /// The version that is stored with each new state. Older states are read through migrations.
    pub version: u64,
    /// The message types that the entity accepts.
    pub messages: Vec<MessageType>,
    /// Renders a state of the given version as JSON. `None` if it cannot be decoded.
    pub show: fn(u64, &[u8]) -> Option<String>,
}

/// An entity as the inspection tools display it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntitySummary {
    /// The state as JSON. `None` if this node does not know the type or this version of it.
    pub state: Option<String>,
    /// The number of undelivered messages.
    pub outbox: usize,
    /// The number of pending timers, with a scheduled end.
    pub timers: usize,
}

impl EntityType {
    /// Looks up a message type by name.
    #[must_use]
    pub fn message(&self, name: &[u8]) -> Option<&MessageType> {
        self.messages.iter().find(|message| message.name.as_bytes() == name)
    }
}

/// The registry of a node's entity types.
#[derive(Clone, Copy, Default)]
pub struct EntityTypes {
    table: Option<&'static BTreeMap<&'static str, EntityType>>,
    waiter: Waiter,
    claimer: Option<&'static ClaimerSlot>,
}

impl EntityTypes {
    /// The empty registry.
    pub const NONE: EntityTypes =
        EntityTypes { table: None, waiter: Waiter::Unlimited, claimer: None };

    /// Builds a registry. Its memory is never freed.
    ///
    /// # Errors
    /// If a type name is empty, reserved or contains a slash, or if a type or message name is
    /// repeated.
    pub fn new(types: impl IntoIterator<Item = EntityType>) -> Result<EntityTypes, String> {
        let mut table = BTreeMap::new();
        for entity in types {
            let name = entity.name;
            if name.is_empty() || name.contains('/') || [JOB_TYPE, TOPIC_TYPE].contains(&name) {
                return Err(format!(
                    "\"{name}\" is not a valid entity type name: use a word without a slash"
                ));
            }
            let mut messages: Vec<_> = entity.messages.iter().map(|message| message.name).collect();
            messages.sort_unstable();
            let mut pairs = messages.iter().zip(messages.iter().skip(1));
            if let Some((twice, _)) = pairs.find(|(one, next)| one == next) {
                return Err(format!("entity type \"{name}\" has two messages named \"{twice}\""));
            }
            KNOWN.write().unwrap_or_else(PoisonError::into_inner).extend(messages);
            if table.insert(name, entity).is_some() {
                return Err(format!("two entity types are named \"{name}\""));
            }
        }
        let table = (!table.is_empty()).then(|| &*Box::leak(Box::new(table)));
        Ok(EntityTypes { table, ..EntityTypes::NONE })
    }

    /// Limits how long handlers may block a node's shared threads.
    #[must_use]
    pub fn bounded(self) -> EntityTypes {
        EntityTypes { waiter: Waiter::Thread, ..self }
    }

    /// Returns a copy whose handlers always have a dry run. See [`Waiter::ThreadInDoubt`].
    #[must_use]
    pub fn in_doubt(self) -> EntityTypes {
        let waiter =
            if self.waiter == Waiter::Thread { Waiter::ThreadInDoubt } else { self.waiter };
        EntityTypes { waiter, ..self }
    }

    /// Returns a copy whose handlers' jobs are claimed for the worker in `slot`.
    #[must_use]
    pub fn with_claimer(self, slot: Option<&'static ClaimerSlot>) -> EntityTypes {
        EntityTypes { claimer: slot, ..self }
    }

    pub(crate) fn claimer(self) -> Option<Arc<dyn JobClaimer>> {
        self.claimer?.get()
    }

    /// Whether this is a node with a peer that may not read claims and leases.
    pub(crate) fn forbids_leases(self) -> bool {
        self.claimer.is_some_and(|slot| !slot.has_leases())
    }

    /// Returns who has to wait while a handler runs.
    #[must_use]
    pub fn waiter(self) -> Waiter {
        self.waiter
    }

    /// Looks up a type by name.
    #[must_use]
    pub fn find(self, name: &str) -> Option<&'static EntityType> {
        self.table?.get(name)
    }

    /// Summarizes a stored entity for display. `None` if the key holds no entity.
    #[must_use]
    pub fn show(self, key: &[u8], stored: &Datum) -> Option<EntitySummary> {
        let entity = StoredEntity::without_tables(stored)?;
        let known = names(key).and_then(|(name, _)| self.find(name));
        let known = known.filter(|_| !entity.has_ended);
        let state = known.and_then(|known| (known.show)(entity.version, &entity.state));
        let timers = entity.timers.len() + usize::from(entity.scheduled_end.is_some());
        Some(EntitySummary { state, outbox: entity.outbox.len(), timers })
    }

    /// All types, sorted by name.
    pub fn iter(self) -> impl Iterator<Item = &'static EntityType> {
        self.table.into_iter().flat_map(BTreeMap::values)
    }

    /// The address of the table, which is the registry's identity.
    fn address(self) -> *const () {
        self.table.map_or(ptr::null(), |table| ptr::from_ref(table).cast())
    }
}

impl PartialEq for EntityTypes {
    fn eq(&self, other: &EntityTypes) -> bool {
        self.address() == other.address()
    }
}

impl Eq for EntityTypes {}

impl hash::Hash for EntityTypes {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        self.address().hash(state);
    }
}

impl fmt::Debug for EntityTypes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|entity| entity.name)).finish()
    }
}

/// Splits a key into the type name and the entity name.
#[must_use]
pub fn names(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key).ok()?.split_once('/')
}

/// The message names of all registries in this process.
static KNOWN: RwLock<BTreeSet<&'static str>> = RwLock::new(BTreeSet::new());

/// Returns the static name of a message, or `None` if it is not registered. Metrics and traces keep
/// names forever, so they must not use arbitrary client input.
pub(crate) fn known(message: &[u8]) -> Option<&'static str> {
    let known = KNOWN.read().unwrap_or_else(PoisonError::into_inner);
    known.get(std::str::from_utf8(message).ok()?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(name: &'static str, messages: &[&'static str]) -> EntityType {
        let handle: Handler = |_| Ok(Handled::default());
        let messages = messages.iter().map(|name| MessageType::new(name, handle)).collect();
        EntityType { name, version: 1, messages, show: |_, _| None }
    }

    #[test]
    fn invalid_and_duplicate_names_are_refused() {
        let error_of = |types| EntityTypes::new(types).unwrap_err();
        assert!(error_of(vec![kind("a/b", &[])]).contains("without a slash"));
        assert!(error_of(vec![kind("a", &[]), kind("a", &[])]).contains("two entity types"));
        assert!(error_of(vec![kind("a", &["M", "N", "M"])]).contains("\"M\""));
        let types = EntityTypes::new([kind("a", &["M"]), kind("b", &[])]).unwrap();
        assert!(types.find("a").unwrap().message(b"M").is_some() && types.find("c").is_none());
        assert_eq!(names(b"a/b/c"), Some(("a", "b/c")));
        assert_eq!(names(b"a"), None);
    }
}
