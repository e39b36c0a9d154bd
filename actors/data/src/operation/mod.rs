//! Operations: commands on one key and their replies, as nodes send them to each other.
//!
//! A command is a pure function of the key's contents and the time. `apply` returns the reply and
//! the new contents, which the key's coordinator then proposes to the replicas. A command with a
//! relative expiry travels as a [`Command::Call`], so that the time counts from its execution.

mod call;
pub(crate) mod strings;
mod transaction;

pub use call::TypedCommand;
pub(crate) use strings::{HOLDS_ENTITY, NOT_FINITE, OVERFLOW, TOO_LONG, WRONG_TYPE};
pub use transaction::{KeySummary, TxnReply, TxnStep};

use crate::{
    common::args::Failure,
    types::{registry::EntityTypes, tree::Paging},
    value::{Datum, Value, WallMillis},
};
use serde::{Deserialize, Serialize};

/// The error of a coordinator whose release lacks a command.
#[doc(hidden)]
pub const UNKNOWN_AT_COORDINATOR: &str = "ERR this node does not know the command";

/// The condition of a `SET`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// Unconditional.
    Always,
    /// NX: the key must not exist.
    IfAbsent,
    /// XX: the key must exist.
    IfPresent,
    /// IFEQ: the key must exist with exactly this value.
    IfEquals(Value),
}

/// What a write does to the key's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Expiry {
    /// Keeps the expiry (`KEEPTTL`, or `GETEX` without options).
    Keep,
    /// Removes the expiry (`PERSIST`, or `SET` without options).
    Clear,
    /// Sets the expiry. A time in the past deletes the key.
    At(WallMillis),
}

/// EXPIRE's options.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ExpireIf {
    /// No option.
    Always,
    /// NX: only if the key has no expiry.
    None,
    /// XX: only if the key has an expiry.
    Some,
    /// GT: only if the new expiry is later. A persistent key counts as having an infinite expiry.
    Later,
    /// LT: only if the new expiry is earlier. A persistent key counts as having an infinite expiry.
    Earlier,
    /// XX and LT: only if the key has an expiry and the new one is earlier.
    SomeEarlier,
}

impl ExpireIf {
    /// Whether the expiry may change from `current` to `at`.
    pub(crate) fn allows(self, current: Option<WallMillis>, at: WallMillis) -> bool {
        match self {
            ExpireIf::Always => true,
            ExpireIf::None => current.is_none(),
            ExpireIf::Some => current.is_some(),
            ExpireIf::Later => current.is_some_and(|current| at > current),
            ExpireIf::Earlier => current.is_none_or(|current| at < current),
            ExpireIf::SomeEarlier => current.is_some_and(|current| at < current),
        }
    }
}

/// The unit in which an expiry is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TtlUnit {
    /// TTL: seconds left, rounded to the nearest.
    Seconds,
    /// PTTL: milliseconds left.
    Millis,
    /// EXPIRETIME: Unix seconds.
    AtSeconds,
    /// PEXPIRETIME: Unix milliseconds.
    AtMillis,
}

/// An operation on one key. Replies are those of the Redis command of that name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Returns the value, or nil.
    Get,
    /// Returns `OK`, or nil if the condition fails. With `get`, returns the old value instead.
    Set {
        /// The new value.
        value: Value,
        /// When to write.
        condition: Condition,
        /// The new expiry.
        expiry: Expiry,
        /// Whether to return the old value (`SET … GET`, `GETSET`).
        get: bool,
    },
    /// Deletes the key and returns its value, or nil.
    GetDel,
    /// Changes the expiry and returns the value, or nil.
    GetEx(Expiry),
    /// Returns 1 if the key was deleted, otherwise 0.
    Del,
    /// Deletes the key if it has this value. Returns 1 if it was deleted, otherwise 0.
    DelIfEq(Value),
    /// Returns 1 if the key exists, otherwise 0. Also used for `TOUCH`.
    Exists,
    /// Returns the sum, or an error if the value is not an integer or overflows.
    IncrBy(i64),
    /// Returns the sum as a string. The increment is the client's original text.
    IncrByFloat(Value),
    /// Returns the new length.
    Append(Value),
    /// Returns the length, or 0 if the key does not exist.
    StrLen,
    /// Returns a substring. Negative positions count from the end.
    GetRange {
        /// The first byte.
        start: i64,
        /// The last byte, inclusive.
        end: i64,
    },
    /// Overwrites a substring and returns the new length.
    SetRange {
        /// The first byte to overwrite. A gap is filled with zeros.
        offset: u64,
        /// The new bytes.
        value: Value,
    },
    /// Returns 1 if the expiry was set, otherwise 0.
    ExpireAt {
        /// The new expiry. A time in the past deletes the key.
        at: WallMillis,
        /// The condition.
        only: ExpireIf,
    },
    /// Returns 1 if an expiry was removed, otherwise 0.
    Persist,
    /// Returns the expiry, -1 if there is none, or -2 if the key does not exist.
    Ttl(TtlUnit),
    /// Returns the name of the data type, or `none`.
    Type,
    /// Internal: writes the current contents again and returns `OK`. This repairs a replica that
    /// accepted a failed write with a higher ballot than the chosen value. A read would not repair
    /// it, because the other two replicas already agree.
    Rewrite,
    /// Any other command on one key, with the client's arguments.
    Call(TypedCommand),
    /// A step of a multi-key transaction.
    Step(Box<TxnStep>),
}

impl Command {
    /// The expiry that the command sets.
    #[doc(hidden)]
    #[must_use]
    pub fn expiry(&self) -> Option<WallMillis> {
        match self {
            Command::Set { expiry: Expiry::At(at), .. }
            | Command::GetEx(Expiry::At(at))
            | Command::ExpireAt { at, .. } => Some(*at),
            _ => None,
        }
    }

    /// The size of the values in the command, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Command::Set { value, condition: Condition::IfEquals(old), .. } => {
                value.len() + old.len()
            }
            Command::Set { value, .. }
            | Command::DelIfEq(value)
            | Command::IncrByFloat(value)
            | Command::Append(value)
            | Command::SetRange { value, .. } => value.len(),
            Command::Get
            | Command::GetDel
            | Command::GetEx(_)
            | Command::Del
            | Command::Exists
            | Command::IncrBy(_)
            | Command::StrLen
            | Command::GetRange { .. }
            | Command::ExpireAt { .. }
            | Command::Persist
            | Command::Ttl(_)
            | Command::Type
            | Command::Rewrite => 0,
            Command::Call(call) => call.size(),
            Command::Step(step) => step.size(),
        }
    }
}

/// The reply to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reply {
    /// `+OK`.
    Ok,
    /// Nil.
    Nil,
    /// An integer.
    Int(i64),
    /// A bulk string.
    Bulk(Value),
    /// A simple string other than `OK`.
    Status(String),
    /// An error, with its code: `ERR value is not an integer or out of range`.
    Error(String),
    /// Any other reply, in the internal encoding of `Frame::packed`.
    Packed(Value),
    /// Internal: the reply to a transaction step, or the reason why a command must be retried.
    #[serde(rename = "Word")]
    Txn(Box<TxnReply>),
}

impl Reply {
    /// Whether the executing node does not know the entity type or message. The command had no
    /// effect.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Reply::Txn(txn_reply) if **txn_reply == TxnReply::Unsupported)
    }

    /// The approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Reply::Ok | Reply::Nil | Reply::Int(_) => 8,
            Reply::Bulk(value) | Reply::Packed(value) => value.len(),
            Reply::Txn(txn_reply) => match &**txn_reply {
                TxnReply::Found { datum, .. } => {
                    datum.as_ref().filter(|datum| datum.value().is_some()).map_or(8, Datum::size)
                }
                TxnReply::Yes { keys, .. } => keys.iter().map(|key| key.len() + 1).sum(),
                TxnReply::Peeked(KeySummary { value: Some(value), .. }) => 16 + value.len(),
                _ => 64,
            },
            Reply::Status(text) | Reply::Error(text) => text.len(),
        }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The key's new contents. `None` if they are unchanged.
    pub next: Option<Datum>,
    /// The reply.
    pub reply: Reply,
}

/// The inputs of a command other than the key's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The coordinator's wall clock.
    pub wall: WallMillis,
    /// The size limit of a value that is not stored in chunks, in bytes.
    pub value_bytes_max: usize,
    /// The key's version, or 0 if it was never written.
    pub version: u64,
    /// The entity types (user-defined actors) that this node can run.
    pub entities: EntityTypes,
    /// The sizes of pages. `None` without a page store: large collections then stay packed.
    #[doc(hidden)]
    pub paging: Option<&'static Paging>,
    /// The size limit of a string or element in chunks. 0 without a page store.
    #[doc(hidden)]
    pub chunked_bytes_max: usize,
    /// The microseconds by which `TIME` is ahead of `wall`: the rest of the clock reading, and one
    /// for each earlier script that shares that reading.
    #[doc(hidden)]
    pub micros: u64,
}

impl Context {
    /// Creates a context for a key that was never written, on a node without entity types.
    #[must_use]
    pub const fn new(wall: WallMillis, value_bytes_max: usize) -> Context {
        let (entities, paging) = (EntityTypes::NONE, None);
        Context {
            wall,
            value_bytes_max,
            version: 0,
            entities,
            paging,
            chunked_bytes_max: 0,
            micros: 0,
        }
    }

    /// The size limit of a string, and of an element of a collection.
    #[doc(hidden)]
    #[must_use]
    pub fn largest_value(self) -> usize {
        self.value_bytes_max.max(self.chunked_bytes_max)
    }

    /// The sizes of chunks, if they can be stored.
    pub(crate) fn chunking(self) -> Option<&'static Paging> {
        self.paging.filter(|_| self.chunked_bytes_max > 0)
    }

    /// Converts an argument to a value.
    ///
    /// # Errors
    /// If it exceeds the size limit.
    pub fn value(self, bytes: &[u8]) -> Result<Value, Failure> {
        let max = self.largest_value();
        if bytes.len() > max {
            let length = bytes.len();
            return Err(format!("ERR value of {length} bytes: the largest is {max} bytes").into());
        }
        Ok(bytes.into())
    }
}
