//! Idempotent producers: the idempotency keys that the library generates for its own retries.
//!
//! Such an id has a producer and a sequence number. A producer sends its next command to an entity
//! only if no try of the previous one can still arrive, so the entity keeps one record for each
//! producer.

use super::command_once;
pub use crate::common::failure::REPLY_DROPPED;
use crate::{
    operation::{Command, TypedCommand},
    value::Key,
};
use bytes::Bytes;

/// Invalid UTF-8, so that no id from `once` starts with it.
const PREFIX: &[u8] = b"\xffp";

/// The message name in a [`cancel`] command.
pub const CANCEL: &str = "@cancel";

#[must_use]
pub fn id(producer: u64, sequence: u64) -> Bytes {
    Bytes::from([PREFIX, &producer.to_le_bytes()[..], &sequence.to_le_bytes()[..]].concat())
}

/// The producer of a generated id. `None` for any other idempotency key.
#[must_use]
pub fn of(id: &[u8]) -> Option<u64> {
    let (producer, sequence) = id.strip_prefix(PREFIX)?.split_first_chunk::<8>()?;
    (sequence.len() == size_of::<u64>()).then_some(u64::from_le_bytes(*producer))
}

/// Adds an id to an ask or an atomic call that has none.
#[must_use]
pub fn with_id(command: Command, id: &Bytes) -> Command {
    let Command::Call(call) = &command else { return command };
    let Some(mut args) = call.args() else { return command };
    args.push(id.clone());
    Command::Call(TypedCommand::new(&args, call.seed))
}

/// Builds the command that makes the entity refuse all further tries with a generated id. It
/// replies with an integer, or like a repetition if a try was already handled.
#[must_use]
pub fn cancel(key: &Key, id: &[u8]) -> Command {
    command_once(key, CANCEL, b"", id)
}
