//! Intents: the locks and commit markers that multi-key transactions store in their keys.
//!
//! Each key votes once on a transaction attempt. A yes stores an *intent* with the key's new
//! contents, and a no can be recorded as a refusal. An attempt is committed exactly when all its
//! keys have voted yes. Any request that finds an intent can therefore determine the outcome and
//! finish the transaction. docs/protocol/transactions.md has the rules and their reasons.

use crate::value::{Datum, Key, WallMillis};
use serde::{Deserialize, Deserializer, Serialize, de};
use std::{cell::Cell, fmt, sync::Arc};

/// The unique id of a transaction attempt. The first number identifies the node, and the second
/// increases with time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId(pub u64, pub u64);

/// The bit in a `TxnId`'s second number that marks a reservation: a lock that writes nothing.
const RESERVATION: u64 = 1 << 63;

impl TxnId {
    /// The id of the reservation that this attempt may hold. A reservation locks keys before the
    /// attempt reads them.
    #[must_use]
    pub fn reservation(self) -> TxnId {
        TxnId(self.0, self.1 | RESERVATION)
    }

    /// Whether this is the id of a reservation.
    #[must_use]
    pub fn is_reservation(self) -> bool {
        self.1 & RESERVATION != 0
    }

    /// Whether this reservation (a lock taken before reading) must yield to `other`, an older one.
    #[must_use]
    pub fn yields_to(self, other: TxnId) -> bool {
        other.is_reservation() && (other.1, other.0) < (self.1, self.0)
    }
}

/// The expected version (`seen`) in a vote that only reserves the key, that is, locks it before it
/// is read. It matches any version of the key. Such a vote must write nothing.
pub const ANY_VERSION: u64 = u64::MAX;

/// This bit marks the [`fingerprint`] of a tombstone. No version is that large.
const DELETED: u64 = 1 << 62;
/// The number of version bits in a tombstone's fingerprint. The other 43 hold the deletion time.
const VERSION_BITS: u32 = 19;

/// Identifies a state of a key for `WATCH` and for votes: its version, or for a tombstone its
/// version and time of deletion.
///
/// The version alone does not identify a tombstone. An old tombstone can be collected at any
/// moment. The key's versions then restart at 0, and a few writes reach the same version again.
#[must_use]
pub fn fingerprint(datum: Option<&Datum>, version: u64) -> u64 {
    match datum {
        Some(Datum::Tombstone { at }) if version > 0 => {
            let state = at << VERSION_BITS | version & ((1 << VERSION_BITS) - 1);
            DELETED | state & (DELETED - 1)
        }
        _ => version,
    }
}

/// Whether a [`fingerprint`] is that of a tombstone.
#[must_use]
pub fn is_tombstone_fingerprint(fingerprint: u64) -> bool {
    fingerprint & DELETED != 0
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.0, self.1)
    }
}

/// A transaction attempt's lock on one key, with the write that takes effect if the attempt
/// commits.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Intent {
    /// The attempt.
    #[serde(rename = "run")]
    pub txn: TxnId,
    /// The primary key, whose intent lists all keys.
    #[serde(rename = "first")]
    pub primary: Key,
    /// All keys of the attempt. Empty except at the primary key.
    pub keys: Vec<Key>,
    /// The new contents. `None` if the attempt only read the key.
    pub write: Option<Datum>,
    /// Whether the attempt has committed and its write is applied. The intent then remains as a
    /// commit marker: proof of this key's yes vote, for a recovery that starts at another key.
    pub finished: bool,
}

/// A key's contents together with its transaction state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockedKey {
    /// The committed contents. Never [`Datum::Locked`].
    pub datum: Datum,
    /// The key's version when `datum` was written. Transaction votes do not change it.
    pub written: u64,
    /// One write intent or several read intents, at most one reservation, and any commit markers.
    #[serde(rename = "intentions")]
    pub intents: Vec<Intent>,
    /// The attempts that this key has refused.
    pub refused: Vec<TxnId>,
}

/// Limits the nesting of [`Datum::Locked`], with which malformed bytes could overflow the stack.
pub(super) fn deserialize_locked<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Arc<LockedKey>, D::Error> {
    const DEPTH_MAX: u8 = 8;
    // Serde passes no state to a nested call.
    thread_local!(static DEPTH: Cell<u8> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth == DEPTH_MAX {
        return Err(de::Error::custom("the transaction state is nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let locked = Arc::deserialize(deserializer);
    DEPTH.set(depth);
    locked
}

/// The limit of intents plus commit markers per key, and the separate limit of refusals. Markers
/// and refusals are normally removed after a few minutes, or by recovery if their node died.
///
/// At the limit, a key blocks new attempts until the oldest commit marker is removed. Dropping a
/// marker is unsafe, because another key may still hold an unresolved intent. The oldest refusal is
/// dropped, because any vote that is still in flight is newer.
pub(crate) const MARKERS_MAX: usize = 4_096;

/// The placeholder expiry that a key listing reports for a key with transaction state and no value.
/// Only a read can tell whether such a key exists.
pub const LOCKED_ABSENT: WallMillis = 0;
/// The placeholder expiry that a key listing reports for a key with a value and an unfinished
/// intent. Also reported instead of "no expiry" if the key has commit markers or refusals, so that
/// the background cleanup (the sweep) finds the key.
pub const LOCKED_PRESENT: WallMillis = 1;

impl LockedKey {
    /// Returns the oldest commit marker if the key has reached [`MARKERS_MAX`].
    pub(crate) fn excess_marker(&self) -> Option<&Intent> {
        let full = self.intents.len() >= MARKERS_MAX;
        self.intents.iter().find(|intent| full && intent.finished)
    }

    /// Wraps a key's contents at `version` in a `LockedKey`, or clones the existing wrapper.
    pub(crate) fn new(current: Option<&Datum>, version: u64, wall: WallMillis) -> LockedKey {
        match current {
            Some(Datum::Locked(locked)) => LockedKey::clone(locked),
            Some(datum) => LockedKey {
                datum: datum.clone(),
                written: version,
                intents: Vec::new(),
                refused: Vec::new(),
            },
            None => LockedKey {
                datum: Datum::Tombstone { at: wall },
                written: 0,
                intents: Vec::new(),
                refused: Vec::new(),
            },
        }
    }

    /// Whether the key has no transaction state.
    fn is_free(&self) -> bool {
        self.intents.is_empty() && self.refused.is_empty()
    }

    /// Returns the contents to store at `version`: the plain `datum` if there is no transaction
    /// state and `written` equals `version`, otherwise a `Datum::Locked`. That wrapper preserves
    /// `written` until the next write, so that `WATCH` does not mistake a vote for a change.
    pub(crate) fn into_datum(self, version: u64) -> Datum {
        if self.written == version && self.is_free() {
            self.datum
        } else {
            Datum::Locked(Arc::new(self))
        }
    }

    /// Finds an unfinished intent that blocks a read, or a write if `writes` is set.
    pub(crate) fn conflict(&self, writes: bool) -> Option<&Intent> {
        let open = self.intents.iter().filter(|intent| !intent.finished);
        open.into_iter().find(|intent| writes || intent.write.is_some())
    }

    /// Like `conflict`, for a vote on `txn`. A reservation blocks every vote except that of its own
    /// attempt.
    pub(crate) fn conflict_for(&self, txn: TxnId, writes: bool) -> Option<&Intent> {
        let others = self.intents.iter().filter(|other| other.txn != txn.reservation());
        let mut open = others.filter(|intent| !intent.finished);
        open.find(|intent| writes || intent.write.is_some() || intent.txn.is_reservation())
    }

    /// Returns the expiry, or `None` while an unfinished intent keeps the key from expiring.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMillis> {
        self.datum.expires_at().filter(|_| self.conflict(true).is_none())
    }

    /// The time of deletion. `None` if the key has a value or transaction state.
    #[must_use]
    pub fn deleted_at(&self) -> Option<WallMillis> {
        self.datum.deleted_at().filter(|_| self.is_free())
    }

    /// Returns the expiry for key listings, which may be `LOCKED_ABSENT` or `LOCKED_PRESENT`.
    #[must_use]
    pub fn listed_expiry(&self) -> Option<WallMillis> {
        match (self.datum.value(), self.conflict(true)) {
            (None, _) => (!self.is_free()).then_some(LOCKED_ABSENT),
            (Some(_), Some(_)) => Some(LOCKED_PRESENT),
            (Some(_), None) => {
                self.datum.listed().0.or((!self.is_free()).then_some(LOCKED_PRESENT))
            }
        }
    }

    /// The attempts that have an intent, a commit marker or a refusal in this key.
    pub fn txns(&self) -> impl Iterator<Item = TxnId> {
        self.intents.iter().map(|intent| intent.txn).chain(self.refused.iter().copied())
    }

    /// Whether an unfinished intent would write this value.
    #[must_use]
    pub fn intends(&self, datum: &Datum) -> bool {
        let writes = self.intents.iter().filter_map(|intent| intent.write.as_ref());
        writes.into_iter().any(|write| write.has_same_value(datum))
    }
}
