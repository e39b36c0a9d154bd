//! Two-phase commit, participant side: how a key applies a transaction step, and how its intents
//! block ordinary commands. [`crate::value::intent`] defines the stored state.

use super::apply;
use crate::{
    operation::{Applied, Command, Context, Reply, TxnReply, TxnStep},
    value::{
        Datum,
        intent::{ANY_VERSION, Intent, KEPT_MAX, LockedKey, fingerprint},
    },
};
use std::sync::Arc;

fn busy(intention: &Intent) -> TxnReply {
    TxnReply::Busy { run: intention.run, first: intention.first.clone() }
}

/// Applies an ordinary command to a key that has transaction state.
pub(super) fn apply_locked(held: &LockedKey, command: &Command, context: Context) -> Applied {
    if *command == Command::Rewrite {
        let next = Some(Datum::Held(Arc::new(held.clone())));
        return Applied { next, reply: Reply::Ok };
    }
    let busy = |intention: &Intent| Applied { next: None, reply: busy(intention).into() };
    if let Some(intention) = held.obstacle(!command.is_read()) {
        return busy(intention);
    }
    let within = Context { version: held.written, ..context };
    let applied = apply(command, Some(&held.datum), within);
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

pub(super) fn apply_step(step: &TxnStep, current: Option<&Datum>, context: Context) -> Applied {
    let before = LockedKey::new(current, context.version, context.wall);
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
    use crate::value::{
        Key, Value, WallMillis,
        intent::{ASK_ABSENT, ASK_PRESENT, TxnId},
    };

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
        let reading = apply_step(&vote(1, None), Some(&live("a", None)), now()).next.unwrap();
        let refused = apply_step(&vote(2, Some(live("b", None))), Some(&reading), now());
        assert_eq!(word(&refused), TxnReply::Busy { run: TxnId(0, 1), first: "k".into() });
        assert_eq!(refused.next, None);
    }

    #[test]
    fn expired_key_is_not_deleted_while_a_run_has_read_it() {
        let reading =
            apply_step(&vote(1, None), Some(&live("a", Some(1_500))), now()).next.unwrap();
        let later = Context { wall: 2_000, ..now() };
        let read = apply(&Command::Get, Some(&reading), later);
        assert!(matches!(word(&read), TxnReply::Busy { .. }) && read.next.is_none());
    }

    #[test]
    fn content_keeps_its_version_whoever_reads_it() {
        let found = |datum: &Datum, version| {
            word(&apply_step(&TxnStep::Look, Some(datum), Context { version, ..now() }))
        };
        let before = live("a", None);
        let reading = apply_step(&vote(1, None), Some(&before), now()).next.unwrap();
        let drop = TxnStep::Finish { run: TxnId(0, 1), committed: false };
        let after =
            apply_step(&drop, Some(&reading), Context { version: 2, ..now() }).next.unwrap();
        assert_eq!(found(&after, 3), found(&before, 1));
        let set = Command::Append("b".into());
        let written = apply(&set, Some(&after), Context { version: 3, ..now() });
        assert_eq!(written.next, Some(live("ab", None)), "the next write has the record's version");
    }

    #[test]
    fn absent_key_is_a_tombstone_again_in_its_old_version() {
        let (reserves, drop) = (vote(1, None), |run| TxnStep::Finish { run, committed: false });
        let TxnStep::Vote { intention, .. } = reserves else { panic!() };
        let run = intention.run;
        let reserves = TxnStep::Vote { intention, seen: ANY_VERSION };
        let at = |version| Context { version, ..now() };
        let reserved = apply_step(&reserves, None, at(0)).next.unwrap();
        assert_eq!(reserved.listed(), (Some(ASK_ABSENT), None));
        let after = apply_step(&drop(run), Some(&reserved), at(1)).next.unwrap();
        assert_eq!(after.listed(), (None, Some(now().wall)));
        let found = apply_step(&TxnStep::Look, Some(&after), at(2));
        assert!(matches!(word(&found), TxnReply::Found { version: 0, .. }));
    }

    #[test]
    fn marks_are_kept_and_a_full_key_names_the_eldest() {
        let mut datum = live("a", None);
        for number in 0..KEPT_MAX as u64 {
            datum = apply_step(&vote(number, None), Some(&datum), now()).next.unwrap();
            let finish = TxnStep::Finish { run: TxnId(0, number), committed: true };
            datum = apply_step(&finish, Some(&datum), now()).next.unwrap();
        }
        let refused = apply_step(&vote(9_999, None), Some(&datum), now());
        assert_eq!(word(&refused), TxnReply::Busy { run: TxnId(0, 0), first: "k".into() });
        let eldest = apply_step(&TxnStep::Settle(TxnId(0, 0)), Some(&datum), now());
        assert!(matches!(word(&eldest), TxnReply::Yes { finished: true, .. }));
    }

    #[test]
    fn listing_shows_commit_markers_unless_the_key_has_an_expiry() {
        for (expires_at, listed) in [(None, ASK_PRESENT), (Some(5_000), 5_000)] {
            let open = apply_step(&vote(1, None), Some(&live("a", expires_at)), now()).next;
            let finish = TxnStep::Finish { run: TxnId(0, 1), committed: true };
            let marked = apply_step(&finish, open.as_ref(), now()).next.unwrap();
            assert_eq!(marked.listed(), (Some(listed), None));
            let free =
                apply_step(&TxnStep::Forget(TxnId(0, 1)), Some(&marked), now()).next.unwrap();
            assert_eq!(free.listed(), (expires_at, None));
        }
    }

    #[test]
    fn listing_says_where_only_the_register_knows() {
        let open =
            apply_step(&vote(1, Some(live("b", None))), Some(&live("a", Some(5_000))), now());
        let expiry = |datum: &Datum| match datum {
            Datum::Held(held) => held.listed_expiry(),
            other => other.expires_at(),
        };
        assert_eq!(expiry(&open.next.unwrap()), Some(ASK_PRESENT));
        let refused = apply_step(&TxnStep::Settle(TxnId(0, 1)), None, now());
        assert_eq!(expiry(&refused.next.unwrap()), Some(ASK_ABSENT));
    }
}
