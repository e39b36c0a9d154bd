//! What lies in a key that takes part in a transaction over several keys.
//!
//! One execution of a transaction is a *run*. Each of its keys votes on it, once: a yes leaves an *intention*, the
//! content that the key is to have if the run is committed; a no leaves a refusal. A run is committed when all of
//! its keys have voted yes, and nothing else decides it. So anybody who meets an intention can find out what became
//! of the run, and finish it: docs/protocol.md has the rules, and why they are right.

use crate::{
    operation::{self, Applied, Command, Context, Reply},
    value::{Datum, Key, Value, WallMillis},
};
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc};

/// The name of a run: none comes twice. The first number is the node's, the second grows with time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId(pub u64, pub u64);

/// This bit of a name's second number says that it is the name of a reservation.
const RESERVATION: u64 = 1 << 63;

impl TxnId {
    /// The name of the reservation under which this run votes, if it made one.
    #[must_use]
    pub fn reservation(self) -> TxnId {
        TxnId(self.0, self.1 | RESERVATION)
    }

    /// Whether it is the name of a reservation.
    #[must_use]
    pub fn is_reservation(self) -> bool {
        self.1 & RESERVATION != 0
    }

    /// Whether this reservation gives way to the other one: the elder goes first.
    #[must_use]
    pub fn gives_way_to(self, other: TxnId) -> bool {
        other.is_reservation() && (other.1, other.0) < (self.1, self.0)
    }
}

/// As the version that a run has seen, in a vote that writes nothing: any will do. Such a vote makes a reservation.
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

/// What one key is to become if the run is committed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Intent {
    /// Which run.
    pub run: TxnId,
    /// The key that names all the others.
    pub first: Key,
    /// All keys of the run; at the first key only.
    pub keys: Vec<Key>,
    /// The content; none where the run only read the key.
    pub write: Option<Datum>,
    /// Whether the run was committed and the content is in force. What stays is a mark, for those who come from
    /// another key.
    pub finished: bool,
}

/// The content of a key with what transactions have left there.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockedKey {
    /// The content that is in force; never another `Held`.
    pub datum: Datum,
    /// The version of the write that made it. Votes leave it as it is.
    pub written: u64,
    /// One that writes, or several that only read; and marks.
    pub intentions: Vec<Intent>,
    /// Runs that this key has refused.
    pub refused: Vec<TxnId>,
}

/// What a transaction asks of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnStep {
    /// The content and the version of its write.
    Look,
    /// A vote: yes if the version is still the one seen, and no other run is in the way.
    Vote {
        /// What a yes leaves here.
        intention: Intent,
        /// The version that the run has seen, or its [`fingerprint`].
        seen: u64,
    },
    /// What was the vote on this run? If there was none it is no, from now on.
    Settle(TxnId),
    /// Puts the content of the intention in force, or drops it. A second time it does nothing.
    Finish {
        /// Which run.
        run: TxnId,
        /// Whether all keys have voted yes.
        committed: bool,
    },
    /// Every key has finished the run: removes what it has left here.
    Forget(TxnId),
}

impl TxnStep {
    /// Its name.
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

    /// Bytes of values that it carries.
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

/// What a key tells a transaction, or a command that meets one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxnReply {
    /// Nothing was done: this run is at the key. `first` knows about it.
    Busy {
        /// Which run.
        run: TxnId,
        /// Its first key.
        first: Key,
    },
    /// Nothing was done: the command needs this key beside its own.
    Needs(Key),
    /// Nothing was done: the command has to be executed by itself, not between other requests.
    Alone,
    /// The content and the version of its write.
    Found {
        /// None where the key was never written.
        datum: Option<Datum>,
        /// 0 where it was not.
        version: u64,
    },
    /// The vote was no.
    No,
    /// The vote was yes.
    Yes {
        /// The keys of the run; empty but at the first.
        keys: Vec<Key>,
        /// Whether the run is known to be committed.
        finished: bool,
    },
    /// Nothing was done: the node does not know the type of the entity, or the message for it.
    Unsupported,
}

/// Marks, and refusals, that a key keeps: each is removed some minutes after whoever left it, or with the next
/// helper where a node died. With so many marks the key takes part in no new run until the eldest is finished: a mark
/// that went could be missed by an intention that nobody has met yet. Of refusals the eldest goes: a vote that is
/// still on its way is younger.
const KEPT_MAX: usize = 4_096;

/// The expiry that a listing shows of a key that transactions have left something in, and that holds nothing now.
/// Whether the key is there has to be asked.
pub const ASK_ABSENT: WallMillis = 0;
/// The same for a key that holds a value and has an open intent. Also for one that has commit
/// markers or refusals and no expiry, so that the sweep finds them.
pub const ASK_PRESENT: WallMillis = 1;

impl LockedKey {
    /// The eldest mark, where there are too many for another run.
    fn surplus(&self) -> Option<&Intent> {
        let full = self.intentions.len() >= KEPT_MAX;
        self.intentions.iter().find(|intention| full && intention.finished)
    }

    /// As it was before any transaction.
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

    /// Whether no transaction may ask for anything here.
    fn is_free(&self) -> bool {
        self.intentions.is_empty() && self.refused.is_empty()
    }

    /// As it is stored in this version: without transactions a key's content is what it always was. Where the content is
    /// older than the record its version is kept with it until the next write: a vote is no change that WATCH may see.
    fn into_datum(self, version: u64) -> Datum {
        if self.written == version && self.is_free() {
            self.datum
        } else {
            Datum::Held(Arc::new(self))
        }
    }

    /// The run that keeps a reader or a writer waiting.
    fn obstacle(&self, writes: bool) -> Option<&Intent> {
        let open = self.intentions.iter().filter(|intention| !intention.finished);
        open.into_iter().find(|intention| writes || intention.write.is_some())
    }

    /// The run that is in the way of another one's vote. Its own reservation is not.
    fn obstacle_of(&self, run: TxnId, writes: bool) -> Option<&Intent> {
        let others = self.intentions.iter().filter(|other| other.run != run.reservation());
        let mut open = others.filter(|intention| !intention.finished);
        open.find(|intention| writes || intention.write.is_some())
    }

    /// Whether an expiry counts: not while a run is at the key.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMillis> {
        self.datum.expires_at().filter(|_| self.obstacle(true).is_none())
    }

    /// When it was deleted; none where it is there, or a transaction may still need to know about it.
    #[must_use]
    pub fn deleted_at(&self) -> Option<WallMillis> {
        self.datum.deleted_at().filter(|_| self.is_free())
    }

    /// What a listing shows as the expiry.
    #[must_use]
    pub fn listed_expiry(&self) -> Option<WallMillis> {
        match (self.datum.value(), self.obstacle(true)) {
            (None, _) => Some(ASK_ABSENT).filter(|_| !self.is_free()),
            (Some(_), Some(_)) => Some(ASK_PRESENT),
            (Some(_), None) => self.datum.expires_at().or((!self.is_free()).then_some(ASK_PRESENT)),
        }
    }

    /// The runs that have an intent, a commit marker or a refusal here.
    pub fn runs(&self) -> impl Iterator<Item = TxnId> {
        self.intentions.iter().map(|intention| intention.run).chain(self.refused.iter().copied())
    }

    /// Whether an open run is to put this value in force.
    #[must_use]
    pub fn intends(&self, value: &Value) -> bool {
        let writes = self.intentions.iter().filter_map(|intention| intention.write.as_ref());
        writes.into_iter().any(|write| write.value() == Some(value))
    }
}

fn busy(intention: &Intent) -> TxnReply {
    TxnReply::Busy { run: intention.run, first: intention.first.clone() }
}

/// Applies an ordinary command to a key that transactions have left something in.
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
    // A read that finds the key expired deletes it, and a run that has read the key counts on what it saw.
    if let Some(intention) = held.obstacle(true).filter(|_| applied.next.is_some()) {
        return busy(intention);
    }
    let next = applied.next.map(|datum| {
        let written = context.version + 1;
        LockedKey { datum, written, ..held.clone() }.into_datum(written)
    });
    Applied { next, ..applied }
}

/// Applies a step of a transaction.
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
            // No as well; whoever asked can help the run that is in the way, as its own node may be dead.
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
                // Whoever drops a reservation learns of its other keys.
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
