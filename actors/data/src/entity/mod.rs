//! Entity commands: the internal commands that send a message to an entity, fire its timers and
//! deliver its outbox.
//!
//! An entity is a user-defined actor that is stored under the key `TYPE/NAME`, such as
//! `counter/page/home`. A message is a command on that key, so it takes effect exactly once, and
//! the new state is replicated like any other value.

use crate::{
    operation::{Command, TypedCommand},
    value::Key,
};
use bytes::Bytes;

mod dead_letter;
pub mod jobs;
mod snapshot;
mod span_id;

pub use crate::types::{
    MessageStats,
    entity::{OutgoingMessage, Timer},
    registry::{
        BodyForm, EntitySummary, EntityType, EntityTypes, Handled, Handler, Handling,
        HandlingError, MessageType, Waiter, names,
    },
};
pub use dead_letter::{DEAD_LETTERS, DeadLetter, MessageKind};
pub use snapshot::EntitySnapshot;
pub use span_id::SpanId;

/// Sends an entity a message that may change its state. Arguments: `KEY MESSAGE BODY [ID]`.
pub(crate) const ASK: &str = "entity|ask";
/// Sends an entity a read-only message. Arguments: `KEY MESSAGE BODY`.
pub(crate) const LOOK: &str = "entity|look";
/// Sends an entity a message whose body and reply are JSON. Arguments: `KEY MESSAGE BODY`.
pub(crate) const CALL: &str = "entity|call";
/// `KEY`: fires the due timers; see [`wake`].
pub(crate) const WAKE: &str = "entity|wake";
/// `KEY`: delivers the first outgoing message; see [`deliver`].
pub(crate) const DELIVER: &str = "entity|deliver";
/// Reads an entity's state unless its version is `SEEN`. Arguments: `KEY [SEEN]`; see [`state`].
pub const STATE: &str = "entity|state";
/// Takes or renews a worker's lease on a job. Arguments: `KEY LEASE NEXT`; see [`jobs::postpone`].
pub(crate) const POSTPONE: &str = "entity|putoff";

/// The error during a rolling upgrade, while some nodes may not support entities.
pub const DISABLED: &str = "REFUSED - not applied: entities are disabled until every node has reported a version that supports them";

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

/// Builds the command that fires the due timers. It replies with their number or the last error.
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

/// Builds the transaction that removes the first message from the entity's outbox and runs the
/// receiver's handler. The reply is 1, 0 if the outbox is empty, or the receiver's error.
#[must_use]
pub fn deliver(key: &Key) -> [Bytes; 2] {
    [Bytes::from_static(DELIVER.as_bytes()), Bytes::copy_from_slice(key)]
}
