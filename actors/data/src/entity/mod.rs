//! Entities: actors with a key, whose states and messages are their users' own.
//!
//! A node is given a table of the types that it knows. A message for an entity is a command on the
//! entity's key, so all that holds for commands holds for it: it takes effect once, and the state that
//! it leaves is stored like any other content.
//!
//! The key is the name of the type, a slash, and the entity's own name: `counter/page/home`.

use crate::{
    commands::entities,
    common::args::Failure,
    operation::{Command, TypedCommand},
    types::{KeyContent, StoredEntity},
    value::{Datum, Key, WallMillis},
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, hash, ptr,
    sync::{Arc, PoisonError, RwLock},
};

mod figures;
pub mod jobs;
mod seen;

pub use crate::{
    commands::entities::STATE,
    types::entity::{OutgoingMessage, Timer},
};
pub use figures::MessageFigures;
pub use seen::SeenState;

/// Why nobody can ask an entity yet.
pub const OFF: &str = "REFUSED - not applied: entities are off until every node of the ring has been heard and reads them";

/// One message that a type takes.
#[derive(Clone, Debug)]
pub struct MessageType {
    /// Its name on the wire and in stored letters.
    pub name: &'static str,
    /// What carries it out.
    pub handle: Handler,
    /// What the node counts of it.
    pub figures: Arc<MessageFigures>,
}

impl MessageType {
    /// A message of which nothing was counted yet.
    #[must_use]
    pub fn new(name: &'static str, handle: Handler) -> MessageType {
        MessageType { name, handle, figures: Arc::default() }
    }
}

/// Who waits while a handler runs. It decides how long the handler may take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waiter {
    /// Nobody whose time counts: a simulation, or the checker.
    #[default]
    Nobody,
    /// Every request of the thread.
    Thread,
    /// The same. Another node has not answered this very message, so its handler may have no end.
    ThreadInDoubt,
    /// The asker alone.
    Asker,
}

/// Carries out one message on one state. It must depend on nothing but its argument: several nodes may
/// carry out the same message, and one result counts.
pub type Handler = fn(&Handling<'_>) -> Result<Handled, HandlingError>;

/// What a handler is given.
#[derive(Clone, Copy, Debug)]
pub struct Handling<'a> {
    /// The entity's own name.
    pub name: &'a str,
    /// The time of the node that handles, Unix milliseconds.
    pub now: WallMillis,
    /// The stored state and its version; none where nothing is stored.
    pub state: Option<(u64, &'a Bytes)>,
    /// The message's body.
    pub body: &'a [u8],
    /// The form of the body and of the reply.
    pub form: BodyForm,
    /// The message.
    pub message: &'a MessageType,
    /// Who waits.
    pub waiter: Waiter,
}

/// How a message's body and its reply are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyForm {
    /// As programs have it.
    Binary,
    /// As people type it: JSON.
    Json,
}

/// What a handler gives.
#[derive(Clone, Debug, Default)]
pub struct Handled {
    /// The next state; none where the message only looks.
    pub state: Option<Vec<u8>>,
    /// The reply.
    pub reply: Vec<u8>,
    /// Messages to other entities. They leave only if the state is chosen.
    pub letters: Vec<OutgoingMessage>,
    /// Messages to this very entity, for later.
    pub timers: Vec<Timer>,
}

/// Why a message was not handled. The state stays as it was.
#[derive(Clone, Debug, PartialEq)]
pub enum HandlingError {
    /// This node is too old for the state: another one may handle the message.
    Newer,
    /// It takes too long for the thread that waits.
    Slow,
    /// The asker is told why.
    Refused(Failure),
}

/// A type of entities.
#[derive(Clone, Debug)]
pub struct EntityType {
    /// Its name, without a slash.
    pub name: &'static str,
    /// The version of the states that it writes. It reads this one and, where its author says how, those before.
    pub version: u64,
    /// The messages that it takes.
    pub messages: Vec<MessageType>,
    /// Writes a state of this version as JSON. None: it cannot be read.
    pub show: fn(u64, &[u8]) -> Option<String>,
}

/// An entity as people look at it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShownEntity {
    /// Its state, as JSON. None: this node does not know its type, or not this version of it.
    pub state: Option<String>,
    /// Letters that are not delivered yet.
    pub letters: usize,
    /// Timers that wait.
    pub timers: usize,
}

impl EntityType {
    /// The message of this name.
    #[must_use]
    pub fn message(&self, name: &[u8]) -> Option<&MessageType> {
        self.messages.iter().find(|message| message.name.as_bytes() == name)
    }
}

/// The types of entities that one node knows.
#[derive(Clone, Copy, Default)]
pub struct EntityTypes {
    table: Option<&'static BTreeMap<&'static str, EntityType>>,
    waiter: Waiter,
}

impl EntityTypes {
    /// None.
    pub const NONE: EntityTypes = EntityTypes { table: None, waiter: Waiter::Nobody };

    /// A table of these types. It stays in memory as long as the process, as the handlers do.
    ///
    /// # Errors
    /// Where a name is empty, has a slash, or comes twice.
    pub fn new(types: impl IntoIterator<Item = EntityType>) -> Result<EntityTypes, String> {
        let mut table = BTreeMap::new();
        for entity in types {
            let name = entity.name;
            if name.is_empty() || name.contains('/') || name == jobs::TYPE {
                return Err(format!(
                    "\"{name}\" cannot name a type of entities: use a word without a slash"
                ));
            }
            let mut messages: Vec<_> = entity.messages.iter().map(|message| message.name).collect();
            messages.sort_unstable();
            let mut pairs = messages.iter().zip(messages.iter().skip(1));
            if let Some((twice, _)) = pairs.find(|(one, next)| one == next) {
                return Err(format!(
                    "entities of type \"{name}\" have two messages named \"{twice}\""
                ));
            }
            KNOWN.write().unwrap_or_else(PoisonError::into_inner).extend(messages);
            if table.insert(name, entity).is_some() {
                return Err(format!("two types of entities are named \"{name}\""));
            }
        }
        let table = (!table.is_empty()).then(|| &*Box::leak(Box::new(table)));
        Ok(EntityTypes { table, waiter: Waiter::Nobody })
    }

    /// The same for a node whose threads must not stand still: a handler may not hold one up for long.
    #[must_use]
    pub fn bounded(self) -> EntityTypes {
        EntityTypes { waiter: Waiter::Thread, ..self }
    }

    /// The same for a message that another node was asked to handle before, and did not answer.
    #[must_use]
    pub fn in_doubt(self) -> EntityTypes {
        let waiter =
            if self.waiter == Waiter::Thread { Waiter::ThreadInDoubt } else { self.waiter };
        EntityTypes { waiter, ..self }
    }

    /// Who waits while a handler runs.
    #[must_use]
    pub fn waiter(self) -> Waiter {
        self.waiter
    }

    /// The type of this name.
    #[must_use]
    pub fn find(self, name: &str) -> Option<&'static EntityType> {
        self.table?.get(name)
    }

    /// What is stored under this key, as people read it; none where that is no entity.
    #[must_use]
    pub fn show(self, key: &[u8], stored: &Datum) -> Option<ShownEntity> {
        let (kind, value) = match stored {
            Datum::Held(held) => return self.show(key, &held.datum),
            Datum::Packed { kind, value, .. } => (*kind, value.clone()),
            Datum::Live { .. } | Datum::Tombstone { .. } => return None,
        };
        let mut content = KeyContent::Packed(kind, value);
        let entity = content.collection::<StoredEntity>()?;
        let known = names(key).and_then(|(name, _)| self.find(name));
        let state = known.and_then(|known| (known.show)(entity.version, &entity.state));
        Some(ShownEntity { state, letters: entity.letters.len(), timers: entity.timers.len() })
    }

    /// All types, by name.
    pub fn iter(self) -> impl Iterator<Item = &'static EntityType> {
        self.table.into_iter().flat_map(BTreeMap::values)
    }

    /// Where the table lies: two with the same place are the same.
    fn place(self) -> *const () {
        self.table.map_or(ptr::null(), |table| ptr::from_ref(table).cast())
    }
}

impl PartialEq for EntityTypes {
    fn eq(&self, other: &EntityTypes) -> bool {
        self.place() == other.place()
    }
}

impl Eq for EntityTypes {}

impl hash::Hash for EntityTypes {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        self.place().hash(state);
    }
}

impl fmt::Debug for EntityTypes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|entity| entity.name)).finish()
    }
}

/// The type's name and the entity's own in a key; none where the key is no entity's.
#[must_use]
pub fn names(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key).ok()?.split_once('/')
}

/// The key of an entity.
#[must_use]
pub fn key(type_name: &str, name: &str) -> Key {
    Key::from(format!("{type_name}/{name}").as_str())
}

/// How a message reaches an entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageWay {
    /// It may change the state.
    Ask,
    /// It only looks.
    Look,
    /// As people type it: the body and the reply are JSON.
    Call,
}

/// A message for the entity of this key, as a command.
#[must_use]
pub fn command(way: MessageWay, key: &Key, message: &str, body: &[u8]) -> Command {
    let name = match way {
        MessageWay::Ask => entities::ASK,
        MessageWay::Look => entities::LOOK,
        MessageWay::Call => entities::CALL,
    };
    let args = [name.as_bytes(), key, message.as_bytes(), body];
    Command::Call(TypedCommand::new(&args, 0))
}

/// A message that may change the state and has an id: the entity handles it once, however often it is sent within an hour.
#[must_use]
pub fn command_once(key: &Key, message: &str, body: &[u8], id: &[u8]) -> Command {
    let args = [entities::ASK.as_bytes(), key, message.as_bytes(), body, id];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Names of messages that some node of this process knows, for people.
static KNOWN: RwLock<BTreeSet<&'static str>> = RwLock::new(BTreeSet::new());

/// The name of a message, if it is known; for metrics and pictures, which keep names for ever.
pub(crate) fn known(message: &[u8]) -> Option<&'static str> {
    let known = KNOWN.read().unwrap_or_else(PoisonError::into_inner);
    known.get(std::str::from_utf8(message).ok()?).copied()
}

/// Has the entity's due timers handled. The reply is their number, or why the last refused one was refused.
#[must_use]
pub fn wake(key: &Key) -> Command {
    Command::Call(TypedCommand::new(&[entities::WAKE.as_bytes(), key], 0))
}

/// Reads what is stored of an entity: [`SeenState`]. Nil where it still has the version that was `seen`.
#[must_use]
pub fn state(key: &Key, seen: Option<u64>) -> Command {
    let seen = seen.map(|seen| seen.to_string());
    let args = [entities::STATE.as_bytes(), key].into_iter();
    let args: Vec<&[u8]> = args.chain(seen.as_ref().map(|seen| seen.as_bytes())).collect();
    Command::Call(TypedCommand::new(&args, 0))
}

/// The words of the transaction that delivers the entity's first letter: it is taken from the entity and handled by its
/// receiver, both or neither. The reply is 1, 0 where there was none, or why it was refused.
#[must_use]
pub fn deliver(key: &Key) -> [Bytes; 2] {
    [Bytes::from_static(entities::DELIVER.as_bytes()), Bytes::copy_from_slice(key)]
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
    fn names_are_told_apart() {
        let wrong = |types| EntityTypes::new(types).unwrap_err();
        assert!(wrong(vec![kind("a/b", &[])]).contains("without a slash"));
        assert!(wrong(vec![kind("a", &[]), kind("a", &[])]).contains("two types"));
        assert!(wrong(vec![kind("a", &["M", "N", "M"])]).contains("\"M\""));
        let types = EntityTypes::new([kind("a", &["M"]), kind("b", &[])]).unwrap();
        assert!(types.find("a").unwrap().message(b"M").is_some() && types.find("c").is_none());
        assert_eq!(names(b"a/b/c"), Some(("a", "b/c")));
        assert_eq!(names(b"a"), None);
    }
}
