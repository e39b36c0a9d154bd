//! Entities: your own replicated, durable actors. An entity is a state plus one handler per message
//! type.
//!
//! ```
//! # mod simpledynamo { pub use simpledynamo_actors::{entity, entity::{Cx, Handle, Look}}; }
//! use serde::{Deserialize, Serialize};
//! use simpledynamo::{Cx, Handle, Look, entity};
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
//! draw numbers from [`Cx::random`], and do I/O through [`Cx::job`]. The compiler cannot check this.
//!
//! States, messages and replies are read by the names of their fields and variants, so a field with
//! `#[serde(default)]` can be added. For other changes, give a state a new version (see
//! [`entity!`](crate::entity!)), and a message a new name.

mod answer;
mod catch_panic;
mod context;
mod encoding;
#[doc(hidden)]
mod invoke;
mod job;
#[doc(hidden)]
pub mod lease_reminder;
#[doc(hidden)]
pub mod message_types;
pub(crate) mod outbox;
#[doc(hidden)]
pub mod payload;
mod published;
#[doc(hidden)]
pub mod supervision;
mod table;
#[doc(hidden)]
pub mod testing;
mod topic;
pub mod workflow;

pub use answer::Answer;
#[doc(hidden)]
pub use catch_panic::catch_panic;
pub use catch_panic::is_handling;
pub use context::Cx;
#[doc(hidden)]
pub use encoding::{
    DecodeWithout, NamedFormat, Reencode, check_unchanged, decode_without, no_reencode,
    read_message_pack_exactly, reencode, to_json,
};
pub use encoding::{IgnoredFields, check_decoding, decode, register_job};
#[doc(hidden)]
pub use invoke::{
    ExecutionObserver, ShowViaNothing, ShowViaSerialize, Tied, ViaHandle, ViaLook, ViaNothing,
    observe_executions, shown,
};
#[doc(hidden)]
pub use job::encode_job_value;
pub use job::{Job, JobAnswer, JobFailure, JobFailureKind, JobId};
pub use published::Published;
#[doc(inline)]
pub use simpledynamo_data::entity::subscriptions::TopicGap;
pub use simpledynamo_data::entity::{EntityType, EntityTypes, MessageType};
#[doc(inline)]
pub use supervision::{DryRuns, SelfRestart};
pub use table::{Loaded, Rows, Table, TableKey, Unloaded};
pub use topic::Topic;

use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::entity::{self, EntitySnapshot, InvocationKind};
use simpledynamo_protocol::{
    command::Command,
    record::{Key, Value},
};
use std::any::type_name;

/// An entity type. Implement it with [`entity!`](crate::entity!).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an entity type",
    note = "declare it with `entity!({Self} as \"name\": Message, …);`"
)]
pub trait Entity: Default + Serialize + DeserializeOwned + 'static {
    /// The type's name, which prefixes the keys of its entities.
    const NAME: &'static str;
    /// The version of the state's encoding.
    const VERSION: u64;
    /// Whether the state is a type of the runtime, which is stored without its field names.
    #[doc(hidden)]
    const HAS_FIXED_LAYOUT: bool = false;

    /// Returns the description that registers this type at a node.
    fn entity_type() -> EntityType;

    /// Migrates a state of an older version. Returns `None` if it cannot.
    fn from_older(version: u64, state: &[u8]) -> Option<Self>;
}

/// Declares that an entity accepts the message `M`. Implement it with [`entity!`](crate::entity!).
#[diagnostic::on_unimplemented(
    message = "the entity `{Self}` does not take the message `{M}`",
    note = "add the message to the list in `entity!({Self} as …)`; a generic type needs an alias there"
)]
pub trait Takes<M>: Entity {
    /// The message's name, on the wire and in stored outboxes and timers.
    const MESSAGE: &'static str;
    #[doc(hidden)]
    const CHECK_DECODING: fn(&[u8]) -> Result<bool, String> = |_| Ok(true);
    #[doc(hidden)]
    const DECODE_WITHOUT: DecodeWithout<M> = |_, _, _| None;
    #[doc(hidden)]
    const REENCODE: Reencode<M> = no_reencode;
}

/// The handler of a message that may change the entity's state. Implement `handle`, or else
/// `try_handle` if the handler reads a [`Table`].
#[diagnostic::on_unimplemented(
    message = "the entity `{Self}` has no handler for the message `{M}`",
    note = "implement `Handle` for this message; if it has `Look` instead, send it with `look`"
)]
pub trait Handle<M>: Entity {
    /// The reply to the caller.
    type Reply: Serialize + DeserializeOwned;

    /// Updates the state and returns the reply.
    fn handle(&mut self, message: M, cx: &mut Cx<Self>) -> Self::Reply {
        let _ = (message, cx);
        panic!("`Handle<{}>` of {} needs `handle` or `try_handle`", type_name::<M>(), Self::NAME)
    }

    /// Like `handle`, for a handler that reads rows. It runs again after an error.
    ///
    /// # Errors
    /// The error of a read; see [`Unloaded`].
    fn try_handle(&mut self, message: M, cx: &mut Cx<Self>) -> Loaded<Self::Reply> {
        Ok(self.handle(message, cx))
    }
}

/// The handler of a read-only message. It costs a read instead of a replicated write, and waits for
/// no disk. Implement `look`, or else `try_look` if the handler reads a [`Table`].
#[diagnostic::on_unimplemented(
    message = "the entity `{Self}` has no read-only handler for the message `{M}`",
    note = "write `impl Look<{M}> for {Self}`; a message with `Handle` is sent with `ask` or `tell`"
)]
pub trait Look<M>: Entity {
    /// The reply to the caller.
    type Reply: Serialize + DeserializeOwned;

    /// Computes the reply from the state.
    fn look(&self, message: M, cx: &Cx<Self>) -> Self::Reply {
        let _ = (message, cx);
        panic!("`Look<{}>` of {} needs `look` or `try_look`", type_name::<M>(), Self::NAME)
    }

    /// Like `look`, for a handler that reads rows. It runs again after an error.
    ///
    /// # Errors
    /// The error of a read; see [`Unloaded`].
    fn try_look(&self, message: M, cx: &Cx<Self>) -> Loaded<Self::Reply> {
        Ok(self.look(message, cx))
    }
}

/// The error for a message that cannot be encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unwritable(pub String);

/// Encodes a message for an entity of type `E`.
///
/// # Errors
/// If the message cannot be encoded, or cannot be decoded again.
pub fn body<E: Takes<M>, M: Serialize>(message: &M) -> Result<Vec<u8>, Unwritable> {
    encoding::encode_with_defaults(message, E::CHECK_DECODING, E::DECODE_WITHOUT)
        .map_err(Unwritable)
}

/// Like [`body`], for a message that may be repeated by another version of its type.
#[doc(hidden)]
pub fn repeatable_body<E: Takes<M>, M: Serialize>(message: &M) -> Result<Vec<u8>, Unwritable> {
    encoding::encode_with_digest(message, E::CHECK_DECODING, E::DECODE_WITHOUT).map_err(Unwritable)
}

fn to_command<E: Takes<M>, M: Serialize>(
    kind: InvocationKind,
    key: &str,
    message: &M,
) -> Result<(Key, Command), Unwritable> {
    let body = body::<E, M>(message)?;
    let key = entity::key(E::NAME, key);
    let command = entity::command(kind, &key, E::MESSAGE, &body);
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
    to_command::<E, M>(InvocationKind::Ask, key, message)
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
    let body = repeatable_body::<E, M>(message)?;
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
    to_command::<E, M>(InvocationKind::Look, key, message)
}

/// Decodes a stored state. An entity that does not exist has the default state.
///
/// # Errors
/// If this program cannot read the state's version.
pub fn state<E: Entity>(snapshot: &EntitySnapshot) -> Result<E, String> {
    let stored =
        (snapshot.type_version > 0).then_some((snapshot.type_version, &snapshot.state[..]));
    invoke::read(stored).map_err(|why| format!("{}: {why}", E::NAME))
}

/// Decodes the payload that a handler passed to [`Cx::job`].
///
/// # Errors
/// If the bytes are not a `J`.
pub fn job<J: DeserializeOwned>(job: &[u8]) -> Result<J, String> {
    encoding::decode_job(job).map_err(|why| why.text)
}

/// Decodes the reply to a message. Like [`decode`], it falls back to the positions of fields.
///
/// # Errors
/// If the bytes are not an `R`.
pub fn reply<R: DeserializeOwned>(bytes: &Value) -> Result<R, String> {
    decode(bytes)
}

/// Like [`reply`], but a reply with names is read only by those.
#[doc(hidden)]
pub fn exact_reply<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, String> {
    encoding::decode_exactly(bytes).map_err(|why| why.text)
}

/// Like [`exact_reply`]. `Serialize` makes it faster if serde buffers the reply.
#[doc(hidden)]
pub fn exact_value<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    encoding::decode_with(bytes, reencode).map_err(|why| why.text)
}

/// Decodes a message of a topic, unless the type would drop a field that it uses.
#[doc(hidden)]
pub fn publication<M: Serialize + DeserializeOwned>(json: &[u8]) -> Result<M, String> {
    topic::decode_publication(json).map_err(|why| why.text)
}

/// Declares an entity type and the messages that it accepts.
///
/// `entity!(Counter as "counter": Add, Get);` names each message after its type, and `Add as "add"`
/// sets another name. Type and message names are stored and sent, so they must never change.
///
/// When a field is removed or retyped, raise the version and name a function that migrates older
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
                use $crate::entity::{ViaHandle, ViaLook, ViaNothing, ShowViaNothing, ShowViaSerialize};
                $crate::entity::EntityType {
                    name: $name,
                    version: <$entity as $crate::entity::Entity>::VERSION,
                    messages: vec![$($crate::entity::message_types::typed::<$message>($crate::entity::MessageType {
                        show_body: (&&$crate::entity::Tied::<$entity, $message>::NEW).show_body(),
                        ..(&&&$crate::entity::Tied::<$entity, $message>::NEW).message_type()
                    })),+],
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
            const CHECK_DECODING: fn(&[u8]) -> ::std::result::Result<bool, ::std::string::String> =
                $crate::entity::check_decoding::<$message>;
            const DECODE_WITHOUT: $crate::entity::DecodeWithout<$message> =
                $crate::entity::decode_without::<$message>;
            const REENCODE: $crate::entity::Reencode<$message> = $crate::entity!(@reencode $message);
        })+
    };
    (@reencode $message:ty) => {
        |message, format| {
            #[allow(unused_imports, reason = "only one of the traits applies")]
            use $crate::entity::{ShowViaNothing as _, ShowViaSerialize as _};
            (&&$crate::entity::Tied::<(), $message>::NEW).reencode()(message, format)
        }
    };
    (@first $first:expr $(, $other:expr)*) => { $first };
}
