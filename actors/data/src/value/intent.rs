//! Intents: the locks and commit markers that multi-key transactions store in their keys.
//!
//! Each key votes once on a transaction attempt. A yes stores an *intent* with the key's new
//! contents, and a no can be recorded as a refusal. An attempt is committed exactly when all its
//! keys have voted yes. Any request that finds an intent can therefore determine the outcome and
//! finish the transaction. docs/protocol.md has the rules and the correctness argument.

use crate::{
    operation::{self, Applied, Command, Context, Reply},
    value::{Datum, Key, Value, WallMillis},
};
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc};

/// The unique id of a transaction attempt. The first number identifies the node, and the second
/// increases with time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId(pub u64, pub u64);

/// Set in the second number of a reservation's id.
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

    /// Whether this reservation must yield to `other`. The older reservation has priority.
    #[must_use]
    pub fn gives_way_to(self, other: TxnId) -> bool {
        other.is_reservation() && (other.1, other.0) < (self.1, self.0)
    }
}

/// The `seen` version of a vote that makes a reservation. It matches any version, and the vote must
/// write nothing.
pub const ANY_VERSION: u64 = u64::MAX;

/// This bit marks the [`fingerprint`] of a tombstone. No version is that large.
const DELETED: u64 = 1 << 62;
/// Bits of a tombstone's version in its fingerprint. The other 43 hold the time of the deletion.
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
pub fn is_of_tombstone(fingerprint: u64) -> bool {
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
    pub run: TxnId,
    /// The primary key, whose intent lists all keys.
    pub first: Key,
    /// All keys of the attempt. Empty except at the primary key.
    pub keys: Vec<Key>,
    /// The new contents. `None` if the attempt only read the key.
    pub write: Option<Datum>,
    /// Whether the attempt has committed and its write is applied. The intent then remains as a
    /// commit marker for recovery that starts at another key.
    pub finished: bool,
}

/// A key's contents together with its transaction state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockedKey {
    /// The committed contents. Never [`Datum::Locked`].
    pub datum: Datum,
    /// The version that wrote `datum`. Votes do not change it.
    pub written: u64,
    /// One write intent or several read intents, and any commit markers.
    pub intentions: Vec<Intent>,
    /// The attempts that this key has refused.
    pub refused: Vec<TxnId>,
}

/// A request from a transaction to one of its keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnStep {
    /// Reads the contents and their version.
    Look,
    /// Votes yes if the version is unchanged and no other attempt holds a conflicting lock.
    Vote {
        /// The intent to store.
        intention: Intent,
        /// The version that the attempt read, or its
        /// [`fingerprint`](crate::value::intent::fingerprint).
        seen: u64,
    },
    /// Returns the key's vote. If the key has not voted yet, records a refusal.
    Settle(TxnId),
    /// Applies or drops the intent. Idempotent.
    Finish {
        /// The attempt.
        run: TxnId,
        /// Whether all keys have voted yes.
        committed: bool,
    },
    /// Removes the commit marker or refusal after all keys have finished the attempt.
    Forget(TxnId),
}

impl TxnStep {
    /// The name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            TxnStep::Look => "LOOK",
            TxnStep::Vote { .. } => "VOTE",
            TxnStep::Settle(_) => "SETTLE",
            TxnStep::Finish { .. } => "FINISH",
            TxnStep::Forget(_) => "FORGET",
        }
    }

    /// The size of the keys and the value in the step, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            TxnStep::Vote { intention: Intent { write, keys, .. }, .. } => {
                let value = write.as_ref().and_then(Datum::value).map_or(0, |value| value.len());
                value + keys.iter().map(|key| key.len()).sum::<usize>()
            }
            TxnStep::Look | TxnStep::Settle(_) | TxnStep::Finish { .. } | TxnStep::Forget(_) => 0,
        }
    }
}

/// The reply to a [`TxnStep`], or the reason why a command had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnReply {
    /// No effect: another attempt has locked the key.
    Busy {
        /// The attempt that holds the lock.
        run: TxnId,
        /// Its primary key, where recovery starts.
        first: Key,
    },
    /// No effect: the command also needs this key.
    Needs(Key),
    /// No effect: the client's node must execute the command as a standalone transaction.
    Alone,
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
        /// All keys of the attempt. Empty except at the primary key.
        keys: Vec<Key>,
        /// Whether the attempt is known to be committed.
        finished: bool,
    },
    /// No effect: the node does not know the entity type or message.
    Unsupported,
}

/// The limit of intents and commit markers per key, and that of refusals. Both are normally removed
/// after a few minutes, or by recovery if their node died.
///
/// At the limit, a key blocks new attempts until the oldest commit marker is removed. Dropping a
/// marker is unsafe, because another key may still hold an unresolved intent. The oldest refusal is
/// dropped, because any vote that is still in flight is newer.
const KEPT_MAX: usize = 4_096;

/// The expiry that a listing reports for a key with transaction state and no value. Only a read can
/// tell whether the key exists.
pub const ASK_ABSENT: WallMillis = 0;
/// The expiry that a listing reports for a key with a value and an open intent. Also used for a key
/// with commit markers or refusals and no expiry, so that the sweep finds them.
pub const ASK_PRESENT: WallMillis = 1;

impl LockedKey {
    /// The oldest commit marker, if the key has reached [`MARKERS_MAX`].
    fn surplus(&self) -> Option<&Intent> {
        let full = self.intentions.len() >= KEPT_MAX;
        self.intentions.iter().find(|intention| full && intention.finished)
    }

    /// Wraps the contents of a key that has this version, unless they are wrapped already.
    fn new(current: Option<&Datum>, context: Context) -> LockedKey {
        match current {
            Some(Datum::Held(held)) => LockedKey::clone(held),
            Some(datum) => LockedKey {
                datum: datum.clone(),
                written: context.version,
                intentions: Vec::new(),
                refused: Vec::new(),
            },
            None => LockedKey {
                datum: Datum::Tombstone { at: context.wall },
                written: 0,
                intentions: Vec::new(),
                refused: Vec::new(),
            },
        }
    }

    /// Whether the key has no transaction state.
    fn is_free(&self) -> bool {
        self.intentions.is_empty() && self.refused.is_empty()
    }

    /// The contents to store at `version`. The wrapper is dropped only if it has no transaction
    /// state and `written` equals `version`. Otherwise it stays until the next write, so that
    /// `WATCH` does not mistake a vote for a change.
    fn into_datum(self, version: u64) -> Datum {
        if self.written == version && self.is_free() {
            self.datum
        } else {
            Datum::Held(Arc::new(self))
        }
    }

    /// The open intent that conflicts with a read, or with a write if `writes` is set.
    fn obstacle(&self, writes: bool) -> Option<&Intent> {
        let open = self.intentions.iter().filter(|intention| !intention.finished);
        open.into_iter().find(|intention| writes || intention.write.is_some())
    }

    /// The open intent that conflicts with a vote for `txn`, ignoring the attempt's own
    /// reservation.
    fn obstacle_of(&self, run: TxnId, writes: bool) -> Option<&Intent> {
        let others = self.intentions.iter().filter(|other| other.run != run.reservation());
        let mut open = others.filter(|intention| !intention.finished);
        open.find(|intention| writes || intention.write.is_some())
    }

    /// The expiry, which is suspended while the key has an open intent.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMillis> {
        self.datum.expires_at().filter(|_| self.obstacle(true).is_none())
    }

    /// The time of deletion. `None` if the key has a value or transaction state.
    #[must_use]
    pub fn deleted_at(&self) -> Option<WallMillis> {
        self.datum.deleted_at().filter(|_| self.is_free())
    }

    /// The expiry that a listing reports.
    #[must_use]
    pub fn listed_expiry(&self) -> Option<WallMillis> {
        match (self.datum.value(), self.obstacle(true)) {
            (None, _) => Some(ASK_ABSENT).filter(|_| !self.is_free()),
            (Some(_), Some(_)) => Some(ASK_PRESENT),
            (Some(_), None) => self.datum.expires_at().or((!self.is_free()).then_some(ASK_PRESENT)),
        }
    }

    /// The attempts that have an intent, a commit marker or a refusal in this key.
    pub fn runs(&self) -> impl Iterator<Item = TxnId> {
        self.intentions.iter().map(|intention| intention.run).chain(self.refused.iter().copied())
    }

    /// Whether an open intent would write this value.
    #[must_use]
    pub fn intends(&self, value: &Value) -> bool {
        let writes = self.intentions.iter().filter_map(|intention| intention.write.as_ref());
        writes.into_iter().any(|write| write.value() == Some(value))
    }
}

fn busy(intention: &Intent) -> TxnReply {
    TxnReply::Busy { run: intention.run, first: intention.first.clone() }
}

/// Applies an ordinary command to a key that has transaction state.
pub(crate) fn pass(held: &LockedKey, command: &Command, context: Context) -> Applied {
    if *command == Command::Rewrite {
        let next = Some(Datum::Held(Arc::new(held.clone())));
        return Applied { next, reply: Reply::Ok };
    }
    let busy = |intention: &Intent| Applied { next: None, reply: busy(intention).into() };
    if let Some(intention) = held.obstacle(!command.is_read()) {
        return busy(intention);
    }
    let within = Context { version: held.written, ..context };
    let applied = operation::apply(command, Some(&held.datum), within);
    // A read of an expired key writes a tombstone, which conflicts with a read intent.
    if let Some(intention) = held.obstacle(true).filter(|_| applied.next.is_some()) {
        return busy(intention);
    }
    let next = applied.next.map(|datum| {
        let written = context.version + 1;
        LockedKey { datum, written, ..held.clone() }.into_datum(written)
    });
    Applied { next, ..applied }
}

pub(crate) fn apply(step: &TxnStep, current: Option<&Datum>, context: Context) -> Applied {
    let before = LockedKey::new(current, context);
    let unchanged = |word: TxnReply| Applied { next: None, reply: word.into() };
    let mut held = before.clone();
    let reply = match step {
        TxnStep::Look => {
            if let Some(intention) = held.obstacle(false) {
                return unchanged(busy(intention));
            }
            let datum = current.map(|_| held.datum);
            return unchanged(TxnReply::Found { datum, version: held.written });
        }
        TxnStep::Vote { intention, seen } => {
            let run = intention.run;
            if let Some(known) = held.intentions.iter().find(|other| other.run == run) {
                return unchanged(TxnReply::Yes {
                    keys: known.keys.clone(),
                    finished: known.finished,
                });
            }
            let reserves = *seen == ANY_VERSION && intention.write.is_none();
            let is_same =
                *seen == held.written || *seen == fingerprint(Some(&held.datum), held.written);
            if !is_same && !reserves || held.refused.contains(&run) {
                return unchanged(TxnReply::No);
            }
            // This counts as no. The reply lets the caller recover the blocking attempt, whose node
            // may be dead.
            let writes = reserves || intention.write.is_some();
            let obstacle = held.obstacle_of(run, writes).or_else(|| held.surplus());
            if let Some(obstacle) = obstacle {
                return unchanged(busy(obstacle));
            }
            held.intentions.push(intention.clone());
            TxnReply::Yes { keys: Vec::new(), finished: false }
        }
        TxnStep::Settle(run) => match held.intentions.iter().find(|other| other.run == *run) {
            Some(Intent { keys, finished, .. }) => {
                return unchanged(TxnReply::Yes { keys: keys.clone(), finished: *finished });
            }
            None if held.refused.contains(run) => return unchanged(TxnReply::No),
            None => {
                if held.refused.len() >= KEPT_MAX {
                    held.refused.remove(0);
                }
                held.refused.push(*run);
                TxnReply::No
            }
        },
        TxnStep::Finish { run, committed } => {
            let mut keys = Vec::new();
            let open =
                held.intentions.iter().position(|other| other.run == *run && !other.finished);
            match open {
                Some(at) if *committed => {
                    if let Some(intention) = held.intentions.get_mut(at) {
                        intention.finished = true;
                        if let Some(datum) = intention.write.take() {
                            held.datum = datum;
                            held.written = context.version + 1;
                        }
                    }
                }
                // The caller needs the other keys to release the rest of a reservation.
                Some(at) => keys = held.intentions.remove(at).keys,
                None => {}
            }
            TxnReply::Yes { keys, finished: *committed }
        }
        TxnStep::Forget(run) => {
            held.intentions.retain(|other| other.run != *run || !other.finished);
            held.refused.retain(|other| other != run);
            TxnReply::Yes { keys: Vec::new(), finished: true }
        }
    };
    let changed = held != before;
    Applied { next: changed.then(|| held.into_datum(context.version + 1)), reply: reply.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Context {
        Context { version: 1, ..Context::new(1_000, 1 << 20) }
    }

    fn live(value: &str, expires_at: Option<WallMillis>) -> Datum {
        Datum::Live { value: Value::from(value), expires_at }
    }

    fn vote(number: u64, write: Option<Datum>) -> TxnStep {
        let run = TxnId(0, number);
        let (first, keys) = (Key::from("k"), vec!["k".into(), "z".into()]);
        TxnStep::Vote { intention: Intent { run, first, keys, write, finished: false }, seen: 1 }
    }

    fn word(applied: &Applied) -> TxnReply {
        match &applied.reply {
            Reply::Word(word) => TxnReply::clone(word),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn write_that_is_refused_hears_of_the_run_that_only_reads() {
        let reading = apply(&vote(1, None), Some(&live("a", None)), now()).next.unwrap();
        let refused = apply(&vote(2, Some(live("b", None))), Some(&reading), now());
        assert_eq!(word(&refused), TxnReply::Busy { run: TxnId(0, 1), first: "k".into() });
        assert_eq!(refused.next, None);
    }

    #[test]
    fn expired_key_is_not_deleted_while_a_run_has_read_it() {
        let reading = apply(&vote(1, None), Some(&live("a", Some(1_500))), now()).next.unwrap();
        let later = Context { wall: 2_000, ..now() };
        let read = operation::apply(&Command::Get, Some(&reading), later);
        assert!(matches!(word(&read), TxnReply::Busy { .. }) && read.next.is_none());
    }

    #[test]
    fn content_keeps_its_version_whoever_reads_it() {
        let found = |datum: &Datum, version| {
            word(&apply(&TxnStep::Look, Some(datum), Context { version, ..now() }))
        };
        let before = live("a", None);
        let reading = apply(&vote(1, None), Some(&before), now()).next.unwrap();
        let drop = TxnStep::Finish { run: TxnId(0, 1), committed: false };
        let after = apply(&drop, Some(&reading), Context { version: 2, ..now() }).next.unwrap();
        assert_eq!(found(&after, 3), found(&before, 1));
        let set = Command::Append("b".into());
        let written = operation::apply(&set, Some(&after), Context { version: 3, ..now() });
        assert_eq!(written.next, Some(live("ab", None)), "the next write has the record's version");
    }

    #[test]
    fn absent_key_is_a_tombstone_again_in_its_old_version() {
        let (reserves, drop) = (vote(1, None), |run| TxnStep::Finish { run, committed: false });
        let TxnStep::Vote { intention, .. } = reserves else { panic!() };
        let run = intention.run;
        let reserves = TxnStep::Vote { intention, seen: ANY_VERSION };
        let at = |version| Context { version, ..now() };
        let reserved = apply(&reserves, None, at(0)).next.unwrap();
        assert_eq!(reserved.listed(), (Some(ASK_ABSENT), None));
        let after = apply(&drop(run), Some(&reserved), at(1)).next.unwrap();
        assert_eq!(after.listed(), (None, Some(now().wall)));
        let found = apply(&TxnStep::Look, Some(&after), at(2));
        assert!(matches!(word(&found), TxnReply::Found { version: 0, .. }));
    }

    #[test]
    fn marks_are_kept_and_a_full_key_names_the_eldest() {
        let mut datum = live("a", None);
        for number in 0..KEPT_MAX as u64 {
            datum = apply(&vote(number, None), Some(&datum), now()).next.unwrap();
            let finish = TxnStep::Finish { run: TxnId(0, number), committed: true };
            datum = apply(&finish, Some(&datum), now()).next.unwrap();
        }
        let refused = apply(&vote(9_999, None), Some(&datum), now());
        assert_eq!(word(&refused), TxnReply::Busy { run: TxnId(0, 0), first: "k".into() });
        let eldest = apply(&TxnStep::Settle(TxnId(0, 0)), Some(&datum), now());
        assert!(matches!(word(&eldest), TxnReply::Yes { finished: true, .. }));
    }

    #[test]
    fn listing_shows_commit_markers_unless_the_key_has_an_expiry() {
        for (expires_at, listed) in [(None, ASK_PRESENT), (Some(5_000), 5_000)] {
            let open = apply(&vote(1, None), Some(&live("a", expires_at)), now()).next;
            let finish = TxnStep::Finish { run: TxnId(0, 1), committed: true };
            let marked = apply(&finish, open.as_ref(), now()).next.unwrap();
            assert_eq!(marked.listed(), (Some(listed), None));
            let free = apply(&TxnStep::Forget(TxnId(0, 1)), Some(&marked), now()).next.unwrap();
            assert_eq!(free.listed(), (expires_at, None));
        }
    }

    #[test]
    fn listing_says_where_only_the_register_knows() {
        let open = apply(&vote(1, Some(live("b", None))), Some(&live("a", Some(5_000))), now());
        let expiry = |datum: &Datum| match datum {
            Datum::Held(held) => held.listed_expiry(),
            other => other.expires_at(),
        };
        assert_eq!(expiry(&open.next.unwrap()), Some(ASK_PRESENT));
        let refused = apply(&TxnStep::Settle(TxnId(0, 1)), None, now());
        assert_eq!(expiry(&refused.next.unwrap()), Some(ASK_ABSENT));
    }
}
