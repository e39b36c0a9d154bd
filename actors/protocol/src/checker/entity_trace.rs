//! Entity traces: what the simulator has seen of the entities' handlers during a run.
//!
//! A handler may run several times for one message, and at most one run commits. A trace does not
//! tell which one: the [checker](super::entities) infers that from the replies and stored states.

use crate::record::Key;
use bytes::Bytes;
use simpledynamo_data::{
    entity::{
        self, BodyForm, DeliveryKind, EntityType, EntityTypes, Handled, HandlerRefusal, Handling,
        HandlingError, MessageType, Room, SpanId, Waiter, jobs,
    },
    types::tables::{LoadedRows, MemoryTables, TableChanges},
    value::WallMillis,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::Arc,
};

/// `None` if the entity does not exist.
pub type EntityState = Option<VersionedState>;

/// An encoded state. The same bytes can have another meaning in another version of the type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionedState {
    pub version: u64,
    pub bytes: Bytes,
}

impl Deref for VersionedState {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntityTrace {
    /// In the order in which they ran.
    pub runs: Vec<HandlerRun>,
    /// The messages that a node has reported as handled.
    pub handled: BTreeSet<SpanId>,
    /// The messages that a node has reported as refused or failed at least once.
    pub failed: BTreeSet<SpanId>,
    /// The entities whose replicas are equal and unlocked at the end.
    pub settled: BTreeMap<Key, SettledEntity>,
    /// The end of the trace, in microseconds.
    pub end: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledEntity {
    pub state: EntityState,
    /// `None` if no replica has all pages.
    pub tables: Option<MemoryTables>,
    pub has_empty_outbox: bool,
}

/// One call of a handler, with its inputs and results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandlerRun {
    /// The types of the program that ran the handler. They differ between nodes during a deploy.
    pub types: EntityTypes,
    pub span: SpanId,
    pub key: Key,
    pub message: &'static str,
    pub body: Bytes,
    pub form: BodyForm,
    /// Microseconds since the start of the history.
    pub at: u64,
    /// The handler's `cx.now`.
    pub now: WallMillis,
    pub before: EntityState,
    /// Equals `before` after a look or a refusal.
    pub after: EntityState,
    /// The rows that the handler got. `None` if the entity had none.
    pub loaded: Option<Arc<LoadedRows>>,
    pub room: Room,
    /// The reason that a fallback call has got.
    pub failure: Option<String>,
    pub changes: TableChanges,
    /// The time at which the handler has told the entity to end.
    pub ends_at: Option<WallMillis>,
    /// The reply, or the reason for the refusal.
    pub reply: Result<Bytes, String>,
    pub refusal: Option<HandlerRefusal>,
    pub caused: Vec<CausedMessage>,
}

/// A message or job that a handler has put into its outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CausedMessage {
    /// [`SpanId::NONE`] if the handler's own message has no span.
    pub span: SpanId,
    pub kind: DeliveryKind,
    pub to: Key,
    pub message: Bytes,
    pub body: Bytes,
}

pub(super) fn message_type(
    types: EntityTypes,
    key: &[u8],
    name: &[u8],
) -> Option<(&'static EntityType, &'static MessageType)> {
    let entity = types.find(entity::names(key)?.0)?;
    Some((entity, entity.message(name)?))
}

impl HandlerRun {
    /// `None` if the handler has left the message to another node, thread or run.
    #[must_use]
    pub fn new(
        types: EntityTypes,
        type_name: &str,
        handling: &Handling<'_>,
        result: &Result<Handled, HandlingError>,
        at: u64,
    ) -> Option<HandlerRun> {
        let versioned = |version: u64, state: &[u8]| VersionedState {
            version,
            bytes: Bytes::copy_from_slice(state),
        };
        let before = handling.state.map(|(version, state)| versioned(version, &state[..]));
        let nothing = Handled::default();
        let (handled, reply) = match result {
            Ok(handled) => (handled, Ok(Bytes::copy_from_slice(&handled.reply))),
            Err(HandlingError::Refused(refusal)) => (&nothing, Err(refusal)),
            Err(HandlingError::Newer | HandlingError::Slow | HandlingError::NeedsRows(_)) => {
                return None;
            }
        };
        let version = types.find(type_name)?.version;
        let after =
            handled.state.as_deref().map(|state| versioned(version, state)).or(before.clone());
        let caused = handled.outbox.iter().zip(1..).map(|(message, index)| CausedMessage {
            span: if handling.span == SpanId::NONE {
                SpanId::NONE
            } else {
                handling.span.child(index)
            },
            kind: if jobs::is_job(&message.to) { DeliveryKind::Job } else { message.kind },
            to: Key::from(&message.to[..]),
            message: message.message.slice_ref(entity::handler_name(&message.message)),
            body: message.body.clone(),
        });
        Some(HandlerRun {
            types,
            span: handling.span,
            key: entity::key(type_name, handling.name),
            message: handling.message.name,
            body: Bytes::copy_from_slice(handling.body),
            form: handling.form,
            at,
            now: handling.now,
            before,
            after: after.filter(|_| !handled.ends),
            loaded: handling.rows.cloned(),
            room: handling.room,
            failure: handling.failure.map(str::to_owned),
            changes: handled.rows.clone(),
            ends_at: handled.end_change.time(),
            refusal: reply.as_ref().err().copied().cloned(),
            reply: reply.map_err(|refusal| refusal.error.to_string()),
            caused: caused.collect(),
        })
    }

    /// Runs the handler again, with the same message, time and rows, in `state`.
    #[must_use]
    pub fn again(&self, state: &EntityState) -> Option<HandlerRun> {
        let (entity, message) = message_type(self.types, &self.key, self.message.as_bytes())?;
        let handling = Handling {
            name: entity::names(&self.key)?.1,
            now: self.now,
            state: state.as_ref().map(|state| (state.version, &state.bytes)),
            body: &self.body,
            form: self.form,
            message,
            waiter: Waiter::Unlimited,
            is_suspect: false,
            tries_left: None,
            span: self.span,
            rows: self.loaded.as_ref(),
            room: self.room,
            failure: self.failure.as_deref(),
            is_dry_run_incomplete: false,
        };
        HandlerRun::new(self.types, entity.name, &handling, &(message.handle)(&handling), self.at)
    }

    #[must_use]
    pub fn changes_state(&self) -> bool {
        self.before != self.after || self.ends_at.is_some() || self.changes.has_writes()
    }

    /// Changes the tables as this run does.
    pub(super) fn change_tables(&self, tables: &mut MemoryTables) {
        if self.after.is_some() {
            tables.apply(&self.changes);
        } else {
            *tables = MemoryTables::default();
        }
    }
}
