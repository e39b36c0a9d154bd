//! Entities: your own replicated, durable actors. An entity is a state plus one handler per message
//! type.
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
//! **Handlers must be deterministic and free of side effects.** Two nodes may run a handler for the
//! same message at the same time, and only one result is committed. Read the time from [`Cx::now`],
//! use no random numbers, and do I/O through [`Cx::job`]. The compiler cannot check this.
//!
//! States and messages are encoded with postcard, which identifies fields by position. If a state's
//! fields change, give it a new version (see [`entity!`](crate::entity!)). If a message's fields
//! change, give it a new name.

mod catch_panic;
#[doc(hidden)]
mod invoke;
pub(crate) mod outbox;
mod time_limit;

pub use catch_panic::is_handling;
#[doc(hidden)]
pub use invoke::{Tied, ViaHandle, ViaLook, shown};
pub use simpledynamo_data::entity::{EntityType, EntityTypes, MessageType};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{
    self, EntitySnapshot, InvocationKind, OutgoingMessage, Timer, jobs,
};
use simpledynamo_protocol::{
    command::Command,
    record::{Key, Value},
    time::WallMillis,
};
use std::{marker::PhantomData, time::Duration};

/// An entity type. Implement it with [`entity!`](crate::entity!).
pub trait Entity: Default + Serialize + DeserializeOwned + 'static {
    /// The type's name, which prefixes the keys of its entities.
    const NAME: &'static str;
    /// The version of the state's encoding.
    const VERSION: u64;

    /// Returns the description that registers this type at a node.
    fn entity_type() -> EntityType;

    /// Migrates a state of an older version. Returns `None` if it cannot.
    fn from_older(version: u64, state: &[u8]) -> Option<Self>;
}

/// Declares that an entity accepts the message `M`. Implement it with [`entity!`](crate::entity!).
pub trait Takes<M>: Entity {
    /// The message's name, on the wire and in stored outboxes and timers.
    const MESSAGE: &'static str;
}

/// The handler of a message that may change the entity's state.
pub trait Handle<M>: Entity {
    /// The reply to the caller.
    type Reply: Serialize + DeserializeOwned;

    /// Updates the state and returns the reply.
    fn handle(&mut self, message: M, cx: &mut Cx<Self>) -> Self::Reply;
}

/// The handler of a read-only message. It costs a read instead of a replicated write, and waits for
/// no disk.
pub trait Look<M>: Entity {
    /// The reply to the caller.
    type Reply: Serialize + DeserializeOwned;

    /// Computes the reply from the state.
    fn look(&self, message: M, cx: &Cx<Self>) -> Self::Reply;
}

/// A handler's context: the entity's name, the time, and methods for messages, jobs and timers.
#[derive(Debug)]
pub struct Cx<E: ?Sized> {
    /// The entity's name, without the type prefix.
    pub key: String,
    /// The handling node's time, in Unix milliseconds. It may go backward between messages, because
    /// the nodes' clocks differ.
    pub now: WallMillis,
    outgoing: Vec<OutgoingMessage>,
    timers: Vec<Timer>,
    /// Why an outgoing message, job or timer is invalid.
    encode_error: Option<String>,
    of: PhantomData<fn(&E)>,
}

impl<E: Entity> Cx<E> {
    fn new(key: &str, now: WallMillis) -> Cx<E> {
        let (outgoing, timers) = (Vec::new(), Vec::new());
        Cx { key: key.to_owned(), now, outgoing, timers, encode_error: None, of: PhantomData }
    }

    /// Sends a message to an entity, which may be this one, after the new state is committed. The
    /// message is handled exactly once, and messages from one entity to another stay in order.
    pub fn send<T: Handle<M> + Takes<M>, M: Serialize>(&mut self, key: &str, message: M) {
        let Some(body) = self.write(&message) else { return };
        let to = entity::key(T::NAME, key).to_vec().into();
        self.outgoing.push(OutgoingMessage { to, message: T::MESSAGE.into(), body: body.into() });
    }

    /// Schedules an external side effect, such as an email, after the new state is committed. A
    /// node with a worker for jobs of this name runs it. A job runs at least once, and has the same
    /// id on every try, so that the worker can deduplicate. The name must not contain a slash.
    pub fn job(&mut self, name: &str, job: impl Serialize) {
        let Some(body) = self.write(&job) else { return };
        if name.contains('/') {
            self.encode_error =
                Some(format!("\"{name}\" is not a valid job name: it must not contain a slash"));
        }
        let to = jobs::address(name).into();
        self.outgoing.push(OutgoingMessage { to, message: Bytes::new(), body: body.into() });
    }

    /// Sets a timer: this entity handles `message` exactly once, after `span`. The timer is stored
    /// with the state, so it survives node failures.
    pub fn after<M: Serialize>(&mut self, span: Duration, message: M)
    where
        E: Handle<M> + Takes<M>,
    {
        let Some(body) = self.write(&message) else { return };
        let span = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        // `WallMillis::MAX` means "no timer".
        let at = self.now.saturating_add(span).min(WallMillis::MAX - 1);
        self.timers.push(Timer { at, message: E::MESSAGE.into(), body: body.into() });
    }

    fn write(&mut self, message: &impl Serialize) -> Option<Vec<u8>> {
        let encoded = postcard::to_stdvec(message);
        encoded.map_err(|error| self.encode_error = Some(error.to_string())).ok()
    }
}

/// The error for a message that postcard cannot encode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unwritable(pub String);

fn to_command<E: Entity, M: Serialize>(
    kind: InvocationKind,
    name: &str,
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    let body = postcard::to_stdvec(message).map_err(|error| Unwritable(error.to_string()))?;
    let key = entity::key(E::NAME, key);
    let command = entity::command(kind, &key, name, &body);
    Ok((key, command))
}

/// The key under which the entity `name` is stored.
#[must_use]
pub fn key<E: Entity>(name: &str) -> Key {
    entity::key(E::NAME, name)
}

/// Builds the key and command that send `message` to an entity.
///
/// # Errors
/// If the message cannot be encoded.
pub fn ask<E: Handle<M> + Takes<M>, M: Serialize>(
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    to_command::<E, M>(InvocationKind::Ask, E::MESSAGE, key, message)
}

/// Like [`ask`], with an idempotency id: the entity handles the message once, however often it is
/// sent within an hour.
///
/// # Errors
/// If the message cannot be encoded.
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

/// Builds the key and command that send a read-only message to an entity.
///
/// # Errors
/// If the message cannot be encoded.
pub fn look<E: Look<M> + Takes<M>, M: Serialize>(
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    to_command::<E, M>(InvocationKind::Look, E::MESSAGE, key, message)
}

/// Decodes a stored state. An entity that does not exist has the default state.
///
/// # Errors
/// If this program cannot read the state's version.
pub fn state<E: Entity>(snapshot: &EntitySnapshot) -> Result<E, String> {
    let stored =
        (snapshot.type_version > 0).then_some((snapshot.type_version, &snapshot.state[..]));
    invoke::read(stored).ok_or_else(|| {
        format!(
            "{}: the state has version {}, and this program cannot read it",
            E::NAME,
            snapshot.type_version
        )
    })
}

/// Decodes the payload that a handler passed to [`Cx::job`].
///
/// # Errors
/// If the bytes are not a `J`.
pub fn job<J: DeserializeOwned>(job: &[u8]) -> Result<J, String> {
    postcard::from_bytes(job).map_err(|error| error.to_string())
}

/// Decodes the reply to a message.
///
/// # Errors
/// If the bytes are not an `R`.
pub fn reply<R: DeserializeOwned>(bytes: &Value) -> Result<R, String> {
    postcard::from_bytes(bytes).map_err(|error| error.to_string())
}

/// Declares an entity type and the messages that it accepts.
///
/// `entity!(Counter as "counter": Add, Get);` names each message after its type, and `Add as "add"`
/// sets another name. Type and message names are stored and sent, so they must never change.
///
/// When the state's fields change, raise the version and name a function that migrates older
/// states: `entity!(Counter as "counter", version 2, from old_counter: Add, Get);` with `fn
/// old_counter(version: u64, state: &[u8]) -> Option<Counter>`. During a rolling upgrade, nodes of
/// the older version leave upgraded entities to the newer nodes.
#[macro_export]
macro_rules! entity {
    ($entity:ty as $name:literal $(, version $version:literal, from $older:path)?
        : $($message:ident $(as $wire:literal)?),+ $(,)?) => {
        impl $crate::entity::Entity for $entity {
            const NAME: &'static str = $name;
            const VERSION: u64 = $crate::entity!(@first $($version,)? 1);

            fn entity_type() -> $crate::entity::EntityType {
                #[allow(unused_imports, reason = "a type may implement only `Handle` or only `Look`")]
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
