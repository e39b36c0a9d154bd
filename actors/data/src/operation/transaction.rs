//! Transaction steps: the requests of two-phase commit to one key, and their replies. An *attempt*
//! is one try to commit a transaction.

use super::{Command, Reply};
use crate::value::{
    Datum, Key, Value,
    intent::{Intent, TxnId},
    page::PageStamp,
    root::NewPages,
};
use serde::{Deserialize, Serialize};

/// A request from a transaction to one of its keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnStep {
    /// Reads the contents and their version.
    #[serde(rename = "Look")]
    Read,
    /// Votes yes if the key's version is `seen` and no other transaction holds a conflicting lock.
    Vote {
        /// The lock and pending write that the key stores if it votes yes.
        #[serde(rename = "intention")]
        intent: Intent,
        /// The key's version when the transaction read it, or a
        /// [`fingerprint`](crate::value::intent::fingerprint), which also identifies a deletion.
        seen: u64,
    },
    /// Returns the key's vote on this transaction attempt. A key that has not voted yet stores a no
    /// vote, so that it cannot vote yes later.
    Settle(TxnId),
    /// Unlocks the key, and applies the pending write if the transaction committed. Idempotent.
    /// The reply tells whether the key has the attempt's commit marker.
    Finish {
        /// The transaction attempt to finish.
        #[serde(rename = "run")]
        txn: TxnId,
        /// Whether all keys have voted yes.
        committed: bool,
    },
    /// Removes the key's stored outcome (commit marker or no vote) of a transaction attempt, after
    /// all keys have finished that attempt.
    Forget(TxnId),
    /// Reads the contents with their transaction state, and waits for no intent.
    Inspect,
    /// Stores pages of a draft, if the key still has the reservation. A draft is a change that is
    /// too large for one record.
    Piece { reservation: TxnId, pages: NewPages },
    /// Like `Vote`, for a write that links to the pages of a draft. The vote is no if the attempt
    /// has lost its reservation, because those pages may then have been removed.
    VoteOnDraft { intent: Intent, seen: u64 },
    /// Finishes a committed attempt without leaving a commit marker. The primary key must already
    /// have its marker.
    Apply(TxnId),
    /// Reads like `EXISTS`, or like `GET` if `value` is set, and adds the key's fingerprint.
    Peek { value: bool },
    /// Like `Vote`, at any version. If the intent deletes a key that does not exist, the key does
    /// not vote, and replies as to `Peek`.
    BlindVote(Intent),
}

impl TxnStep {
    /// The name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            TxnStep::Read => "LOOK",
            TxnStep::Vote { .. } | TxnStep::VoteOnDraft { .. } | TxnStep::BlindVote(_) => "VOTE",
            TxnStep::Peek { .. } => "PEEK",
            TxnStep::Inspect => "INSPECT",
            TxnStep::Piece { .. } => "PIECE",
            TxnStep::Settle(_) => "SETTLE",
            TxnStep::Finish { .. } => "FINISH",
            TxnStep::Apply(_) => "APPLY",
            TxnStep::Forget(_) => "FORGET",
        }
    }

    /// The size of the keys and the value in the step, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            TxnStep::Piece { pages, .. } => pages.iter().map(|(_, page)| page.len()).sum(),
            TxnStep::Vote { intent: Intent { write, keys, .. }, .. }
            | TxnStep::BlindVote(Intent { write, keys, .. })
            | TxnStep::VoteOnDraft { intent: Intent { write, keys, .. }, .. } => {
                let value = write.as_ref().map_or(0, Datum::size);
                value + keys.iter().map(|key| key.len()).sum::<usize>()
            }
            TxnStep::Read
            | TxnStep::Inspect
            | TxnStep::Peek { .. }
            | TxnStep::Settle(_)
            | TxnStep::Finish { .. }
            | TxnStep::Apply(_)
            | TxnStep::Forget(_) => 0,
        }
    }
}

/// The reply to a [`TxnStep`], or the reason why a command had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnReply {
    /// Another transaction attempt has locked the key. The request had no effect, except that a
    /// reservation may have been stored.
    Busy {
        /// The attempt that holds the lock.
        #[serde(rename = "run")]
        txn: TxnId,
        /// The key that lists all keys of that attempt. Recovery of the attempt starts there.
        #[serde(rename = "first")]
        primary: Key,
    },
    /// No effect: the command also needs this key.
    Needs(Key),
    /// No effect: the client's node must execute the command itself, as a transaction of its own.
    #[serde(rename = "Alone")]
    Standalone,
    /// The reply to [`TxnStep::Read`].
    Found {
        /// `None` if the key was never written.
        datum: Option<Datum>,
        /// The version that wrote `datum`, or 0.
        version: u64,
    },
    /// The vote was no.
    No,
    /// The vote was yes.
    Yes {
        /// All keys of the transaction. Empty unless this is the one key that stores the list.
        keys: Vec<Key>,
        /// Whether the attempt is known to be committed.
        finished: bool,
    },
    /// No effect: the node does not know the entity type or message.
    Unsupported,
    /// The reply to `TxnStep::Inspect`. `stamp` is that of the last record that `datum` includes.
    Inspected { datum: Option<Datum>, stamp: PageStamp },
    /// The reply to `TxnStep::Peek`.
    Peeked(KeySummary),
}

impl TxnReply {
    /// A router's version of `Standalone` for a message to an entity that it has retried. The
    /// message may have stopped its first coordinator. No node sends this to another.
    ///
    /// A new variant would break the programs that match this enum. `No` is free for this purpose,
    /// because otherwise only a [`TxnStep`] gets it.
    pub const STANDALONE_AFTER_RETRY: TxnReply = TxnReply::No;
}

/// What `TxnStep::Peek` reports of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeySummary {
    /// The key's [`fingerprint`](crate::value::intent::fingerprint).
    pub fingerprint: u64,
    /// Whether the key has a value of any type.
    pub exists: bool,
    /// The value, if it was requested and is a string.
    pub value: Option<Value>,
}

impl From<TxnStep> for Command {
    fn from(step: TxnStep) -> Command {
        Command::Step(Box::new(step))
    }
}

impl From<TxnReply> for Reply {
    fn from(txn_reply: TxnReply) -> Reply {
        Reply::Txn(Box::new(txn_reply))
    }
}
