//! Entities as their authors write them: a state, and what each message does to it.
//!
//! ```
//! use serde::{Deserialize, Serialize};
//! use simpledynamo_actors::{entity, entity::{Cx, Handle, Look}};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//! #[derive(Serialize, Deserialize)]
//! struct Get;
//!
//! impl Handle<Add> for Counter {
//!     type Reply = u64;
//!     fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
//!         self.0 += n;
//!         self.0
//!     }
//! }
//!
//! impl Look<Get> for Counter {
//!     type Reply = u64;
//!     fn look(&self, _: Get, _: &Cx<Self>) -> u64 {
//!         self.0
//!     }
//! }
//!
//! entity!(Counter as "counter": Add, Get);
//! # assert_eq!(<Counter as entity::Entity>::entity_type().messages.len(), 2);
//! ```
//!
//! A handler must do nothing but change the state and return. Two nodes may run it for the same message
//! at the same moment, and only one result counts. So it asks no clock but [`Cx::now`], throws no dice,
//! and writes nowhere. The compiler cannot check that.
//!
//! The stored state and the messages on the wire are in postcard, which knows fields by their places
//! only. A state whose fields change gets a new version, see [`entity!`](crate::entity!). A message whose
//! fields change gets a new name.

mod catch_panic;
mod invoke;
pub(crate) mod outbox;
mod time_limit;

pub use catch_panic::is_handling;
#[doc(hidden)]
pub use invoke::{Tied, ViaHandle, ViaLook, shown};
pub use simpledynamo_data::entity::{EntityType, EntityTypes, MessageType};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{self, MessageWay, OutgoingMessage, SeenState, Timer, jobs};
use simpledynamo_protocol::{
    command::Command,
    record::{Key, Value},
    time::WallMillis,
};
use std::{marker::PhantomData, time::Duration};

/// A type of entities. [`entity!`](crate::entity!) implements it.
pub trait Entity: Default + Serialize + DeserializeOwned + 'static {
    /// What its keys begin with.
    const NAME: &'static str;
    /// The version of its state's form.
    const VERSION: u64;

    /// What a node has to know of it.
    fn entity_type() -> EntityType;

    /// Reads a state of an older version. None: it cannot.
    fn from_older(version: u64, state: &[u8]) -> Option<Self>;
}

/// Gives a message its name at an entity. [`entity!`](crate::entity!) implements it.
pub trait Takes<M>: Entity {
    /// The name on the wire and in stored letters.
    const MESSAGE: &'static str;
}

/// A message that may change the entity.
pub trait Handle<M>: Entity {
    /// What the asker is told.
    type Reply: Serialize + DeserializeOwned;

    /// Changes the state and returns the reply.
    fn handle(&mut self, message: M, cx: &mut Cx<Self>) -> Self::Reply;
}

/// A message that only looks: two nodes are asked, and no disk waits.
pub trait Look<M>: Entity {
    /// What the asker is told.
    type Reply: Serialize + DeserializeOwned;

    /// Returns the reply.
    fn look(&self, message: M, cx: &Cx<Self>) -> Self::Reply;
}

/// What a handler may know beside the state, and what it may want.
#[derive(Debug)]
pub struct Cx<E: ?Sized> {
    /// The entity's name, without its type's.
    pub key: String,
    /// The time of the node that handles, Unix milliseconds. Another node's clock may be behind it.
    pub now: WallMillis,
    letters: Vec<OutgoingMessage>,
    timers: Vec<Timer>,
    /// Why a message that the handler gave cannot be written.
    unwritten: Option<String>,
    of: PhantomData<fn(&E)>,
}

impl<E: Entity> Cx<E> {
    fn new(key: &str, now: WallMillis) -> Cx<E> {
        let (letters, timers) = (Vec::new(), Vec::new());
        Cx { key: key.to_owned(), now, letters, timers, unwritten: None, of: PhantomData }
    }

    /// Sends a message to another entity, or to this one, once the state is chosen. It is handled exactly once, and
    /// messages from one entity to another one keep their order.
    pub fn send<T: Handle<M> + Takes<M>, M: Serialize>(&mut self, key: &str, message: M) {
        let Some(body) = self.write(&message) else { return };
        let to = entity::key(T::NAME, key).to_vec().into();
        self.letters.push(OutgoingMessage { to, message: T::MESSAGE.into(), body: body.into() });
    }

    /// Has something done outside the ring once the state is chosen, such as a mail sent. A node does it whose program knows
    /// jobs of this name. It is done at least once, so a job may have to be recognised: it has the same id at each try.
    pub fn job(&mut self, name: &str, job: impl Serialize) {
        let Some(body) = self.write(&job) else { return };
        if name.contains('/') {
            self.unwritten =
                Some(format!("\"{name}\" cannot name a job: use a word without a slash"));
        }
        let to = jobs::address(name).into();
        self.letters.push(OutgoingMessage { to, message: Bytes::new(), body: body.into() });
    }

    /// Has this entity handle a message after so long, exactly once. The timer is stored with the state, so whichever
    /// node is alive then sees to it.
    pub fn after<M: Serialize>(&mut self, span: Duration, message: M)
    where
        E: Handle<M> + Takes<M>,
    {
        let Some(body) = self.write(&message) else { return };
        let span = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        // The last moment stands for none.
        let at = self.now.saturating_add(span).min(WallMillis::MAX - 1);
        self.timers.push(Timer { at, message: E::MESSAGE.into(), body: body.into() });
    }

    fn write(&mut self, message: &impl Serialize) -> Option<Vec<u8>> {
        let written = postcard::to_stdvec(message);
        written.map_err(|error| self.unwritten = Some(error.to_string())).ok()
    }
}

/// A message that cannot be written in postcard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unwritable(pub String);

fn written<E: Entity, M: Serialize>(
    way: MessageWay,
    name: &str,
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    let body = postcard::to_stdvec(message).map_err(|error| Unwritable(error.to_string()))?;
    let key = entity::key(E::NAME, key);
    let command = entity::command(way, &key, name, &body);
    Ok((key, command))
}

/// The key of an entity.
#[must_use]
pub fn key<E: Entity>(name: &str) -> Key {
    entity::key(E::NAME, name)
}

/// A message for an entity, as an operation on its key.
///
/// # Errors
/// Where the message cannot be written.
pub fn ask<E: Handle<M> + Takes<M>, M: Serialize>(
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    written::<E, M>(MessageWay::Ask, E::MESSAGE, key, message)
}

/// A message with an id: the entity handles it once, however often it is sent within an hour.
///
/// # Errors
/// Where the message cannot be written.
pub fn ask_once<E: Handle<M> + Takes<M>, M: Serialize>(
    key: &str,
    message: &M,
    id: &str,
) -> Result<(Key, Command), Unwritable> {
    let body = postcard::to_stdvec(message).map_err(|error| Unwritable(error.to_string()))?;
    let key = entity::key(E::NAME, key);
    let command = entity::command_once(&key, E::MESSAGE, &body, id.as_bytes());
    Ok((key, command))
}

/// A message that only looks, as an operation on the entity's key.
///
/// # Errors
/// Where the message cannot be written.
pub fn look<E: Look<M> + Takes<M>, M: Serialize>(
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    written::<E, M>(MessageWay::Look, E::MESSAGE, key, message)
}

/// Reads a state as it is stored; that of an entity which is not there is the default.
///
/// # Errors
/// Where this program does not know its form.
pub fn state<E: Entity>(seen: &SeenState) -> Result<E, String> {
    let stored = (seen.form > 0).then_some((seen.form, &seen.state[..]));
    invoke::read(stored).ok_or_else(|| {
        format!("{}: the state has version {}, and this program cannot read it", E::NAME, seen.form)
    })
}

/// Reads a job that a handler gave.
///
/// # Errors
/// Where it is not of this type.
pub fn job<J: DeserializeOwned>(job: &[u8]) -> Result<J, String> {
    postcard::from_bytes(job).map_err(|error| error.to_string())
}

/// Reads the reply to a message.
///
/// # Errors
/// Where it is not of this type.
pub fn reply<R: DeserializeOwned>(bytes: &Value) -> Result<R, String> {
    postcard::from_bytes(bytes).map_err(|error| error.to_string())
}

/// Names a type of entities, and the messages that it takes.
///
/// `entity!(Counter as "counter": Add, Get);` names each message as its type is named; `Add as "add"` gives it another
/// name. Both names are stored and sent, so they never change.
///
/// A state whose fields have changed gets the next version, and a function that reads the older ones:
/// `entity!(Counter as "counter", version 2, from old_counter: Add, Get);` with
/// `fn old_counter(version: u64, state: &[u8]) -> Option<Counter>`. While nodes of both versions run, those of the older
/// one leave entities of the newer one to the others.
#[macro_export]
macro_rules! entity {
    ($entity:ty as $name:literal $(, version $version:literal, from $older:path)?
        : $($message:ident $(as $wire:literal)?),+ $(,)?) => {
        impl $crate::entity::Entity for $entity {
            const NAME: &'static str = $name;
            const VERSION: u64 = $crate::entity!(@first $($version,)? 1);

            fn entity_type() -> $crate::entity::EntityType {
                #[allow(unused_imports, reason = "a type may only handle, or only look")]
                use $crate::entity::{ViaHandle, ViaLook};
                $crate::entity::EntityType {
                    name: $name,
                    version: <$entity as $crate::entity::Entity>::VERSION,
                    messages: vec![$((&$crate::entity::Tied::<$entity, $message>::NEW).message_type()),+],
                    show: $crate::entity::shown::<$entity>,
                }
            }

            fn from_older(version: u64, state: &[u8]) -> Option<Self> {
                $crate::entity!(@first $(($older as fn(u64, &[u8]) -> Option<$entity>)(version, state),)? {
                    let _ = (version, state);
                    None
                })
            }
        }

        $(impl $crate::entity::Takes<$message> for $entity {
            const MESSAGE: &'static str = $crate::entity!(@first $($wire,)? stringify!($message));
        })+
    };
    (@first $first:expr $(, $other:expr)*) => { $first };
}
