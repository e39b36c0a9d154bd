//! The Paxos acceptor: one test per rule of `register/acceptor.rs`.

use simpledynamo_protocol::{
    effect::{Effect, Effects, Write},
    message::{Accept, Collect, Message, Prepare, Promise, Query, Refused, RpcId, StoredRecord},
    node::headroom::Headroom,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        promises::{CEILING_STEP, PROMISES_MAX},
    },
    ring::NodeId,
};

const ME: NodeId = NodeId(5554);
const A: NodeId = NodeId(5556);
const B: NodeId = NodeId(5558);

/// A replica of one key, whose writes are immediately durable.
struct Replica {
    acceptor: Acceptor,
    stored: Option<Record>,
    durable: AcceptorState,
}

impl Replica {
    fn new(voter_state: VoterState) -> Replica {
        let durable = AcceptorState::default();
        Replica { acceptor: Acceptor::new(ME, durable, voter_state), stored: None, durable }
    }

    fn voter() -> Replica {
        Replica::new(VoterState::Voter)
    }

    fn act(&mut self, act: impl FnOnce(&mut Acceptor, Option<&Record>, &mut Effects)) -> Effects {
        let mut effects = Effects::new();
        act(&mut self.acceptor, self.stored.clone().as_ref(), &mut effects);
        for effect in &effects {
            match effect {
                Effect::Persist(Write::Put(_, record)) => self.stored = Some(record.clone()),
                Effect::Persist(Write::Remove(_)) => self.stored = None,
                Effect::Persist(Write::Ceiling(ceiling)) => self.durable.ceiling = *ceiling,
                Effect::Persist(Write::AbsentFloor(floor)) => self.durable.absent_floor = *floor,
                Effect::Persist(Write::Config(..) | Write::MemberState(..) | Write::Pages(..)) => {}
                Effect::Send { .. }
                | Effect::Begin { .. }
                | Effect::List { .. }
                | Effect::Expired(_)
                | Effect::Claimed(..)
                | Effect::Note(_) => {}
            }
        }
        effects
    }

    fn prepare(&mut self, ballot: Ballot) -> Effects {
        let request = Prepare { key: key(), ballot };
        self.act(|acceptor, stored, out| acceptor.prepare(ballot.node, &request, stored, out))
    }

    fn accept(&mut self, record: Record) -> Effects {
        let (from, request) = (record.stamp.ballot.node, Accept { key: key(), record });
        self.act(|acceptor, stored, out| acceptor.accept(from, request, stored, out))
    }

    fn begin(&mut self, above: u64) -> Effects {
        self.act(|acceptor, stored, out| acceptor.begin(&key(), above, stored, out))
    }

    fn install(&mut self, record: Record) -> Effects {
        self.act(|acceptor, stored, out| acceptor.install(key(), record, stored, out))
    }

    fn query(&mut self, cached: Option<Stamp>) -> Effects {
        let request = Query { key: key(), rpc: RpcId::default(), cached };
        self.act(|acceptor, stored, out| acceptor.query(A, &request, stored, out))
    }

    fn collect(&mut self, stamp: Stamp) -> Effects {
        let request = Collect { key: key(), stamp };
        self.act(|acceptor, stored, out| acceptor.collect(&request, stored, out))
    }

    fn restart(&mut self) {
        self.acceptor = Acceptor::new(ME, self.durable, VoterState::Voter);
    }

    fn promise(&self) -> Ballot {
        self.acceptor.promised(&key(), self.stored.as_ref())
    }
}

fn key() -> Key {
    Key::from("x")
}

fn ballot(round: u64, node: NodeId) -> Ballot {
    Ballot { round, node }
}

fn state(ballot: Ballot, version: u64) -> Record {
    let datum = Datum::Live { value: Value::from("v"), expires_at: None };
    Record { stamp: Stamp { ballot, version }, datum, dedup: DedupTable::default(), pages: None }
}

fn tombstone(ballot: Ballot, version: u64) -> Record {
    Record { datum: Datum::Tombstone { at: 0 }, ..state(ballot, version) }
}

fn answer(effects: &Effects) -> &Message {
    let Some(Effect::Send { message, .. }) = effects.last() else { panic!("{effects:?}") };
    message
}

fn names(effects: &Effects) -> Vec<&'static str> {
    effects
        .iter()
        .map(|effect| match effect {
            Effect::Persist(Write::Put(..)) => "put",
            Effect::Persist(Write::Remove(_)) => "remove",
            Effect::Persist(Write::Ceiling(_)) => "ceiling",
            Effect::Persist(Write::AbsentFloor(_)) => "absent floor",
            Effect::Persist(Write::Config(..) | Write::MemberState(..)) => "chain",
            Effect::Persist(Write::Pages(..)) => "pages",
            Effect::Send { message, .. } => message.name(),
            Effect::Begin { .. } => "begin",
            Effect::List { .. } | Effect::Expired(_) | Effect::Claimed(..) | Effect::Note(_) => {
                "note"
            }
        })
        .collect()
}

#[test]
fn the_ceiling_is_raised_a_step_ahead_before_the_promise() {
    let mut replica = Replica::voter();
    assert_eq!(names(&replica.prepare(ballot(1, A))), ["ceiling", "Promise"]);
    assert_eq!(replica.durable.ceiling, 1 + CEILING_STEP);
    assert_eq!(names(&replica.prepare(ballot(2, A))), ["Promise"], "still below the ceiling");
    assert_eq!(names(&replica.prepare(ballot(2 + CEILING_STEP, A))), ["ceiling", "Promise"]);
}

#[test]
fn only_a_higher_ballot_or_the_current_promise_is_promised() {
    let mut replica = Replica::voter();
    replica.prepare(ballot(2, A));
    assert_eq!(names(&replica.prepare(ballot(2, A))), ["Promise"], "a duplicate prepare");
    let refused = Refused { key: key(), ballot: ballot(1, B), promised: ballot(2, A) };
    assert_eq!(answer(&replica.prepare(ballot(1, B))), &Message::Refused(refused));
    assert_eq!(names(&replica.prepare(ballot(2, B))), ["Promise"]);
    assert_eq!(names(&replica.prepare(ballot(2, A))), ["Refused"], "the promise was superseded");
}

#[test]
fn the_stored_ballot_counts_as_promised_and_cannot_be_prepared_again() {
    let mut replica = Replica::voter();
    replica.accept(state(ballot(3, A), 1));
    assert_eq!(replica.promise(), ballot(3, A));
    assert_eq!(names(&replica.prepare(ballot(3, A))), ["Refused"]);
}

#[test]
fn a_promise_carries_the_stored_record() {
    let mut replica = Replica::voter();
    replica.accept(state(ballot(1, A), 4));
    let expected =
        Promise { key: key(), ballot: ballot(2, B), record: Some(state(ballot(1, A), 4)) };
    assert_eq!(answer(&replica.prepare(ballot(2, B))), &Message::Promise(expected));
}

#[test]
fn an_accept_below_the_promise_is_refused() {
    let mut replica = Replica::voter();
    replica.prepare(ballot(2, B));
    assert_eq!(names(&replica.accept(state(ballot(2, A), 1))), ["Refused"]);
    assert_eq!(replica.stored, None);
    assert_eq!(names(&replica.accept(state(ballot(2, B), 1))), ["put", "Accepted"]);
    assert_eq!(replica.promise(), ballot(2, B));
}

#[test]
fn an_older_write_of_the_same_ballot_is_acknowledged_but_not_stored() {
    let mut replica = Replica::voter();
    replica.accept(state(ballot(1, A), 5));
    assert_eq!(names(&replica.accept(state(ballot(1, A), 4))), ["Accepted"]);
    assert_eq!(names(&replica.accept(state(ballot(1, A), 5))), ["Accepted"]);
    assert_eq!(replica.stored, Some(state(ballot(1, A), 5)));
}

#[test]
fn a_higher_ballot_is_stored_though_its_version_is_smaller() {
    let mut replica = Replica::voter();
    replica.accept(state(ballot(1, A), 5));
    assert_eq!(names(&replica.accept(state(ballot(2, B), 3))), ["put", "Accepted"]);
}

#[test]
fn after_a_restart_rounds_up_to_the_ceiling_are_refused() {
    let mut replica = Replica::voter();
    replica.prepare(ballot(7, B));
    replica.restart();
    let ceiling = replica.durable.ceiling;
    assert_eq!(names(&replica.accept(state(ballot(6, A), 1))), ["Refused"]);
    assert_eq!(names(&replica.prepare(ballot(ceiling, B))), ["Refused"]);
    assert_eq!(names(&replica.prepare(ballot(ceiling + 1, A))), ["ceiling", "Promise"]);
}

#[test]
fn local_ballots_increase_across_restarts() {
    let mut replica = Replica::voter();
    let mut last = Ballot::ZERO;
    for above in [0, 0, 9, 0] {
        let effects = replica.begin(above);
        let Message::Promise(promise) = answer(&effects) else { panic!("{effects:?}") };
        assert!(promise.ballot > last && promise.ballot.round > above);
        assert_eq!(promise.ballot.node, ME);
        last = promise.ballot;
    }
    let ceiling = replica.durable.ceiling;
    replica.restart();
    let effects = replica.begin(0);
    let Message::Promise(promise) = answer(&effects) else { panic!("{effects:?}") };
    assert!(promise.ballot.round > ceiling && ceiling >= last.round);
}

#[test]
fn no_two_keys_share_a_round() {
    let mut replica = Replica::voter();
    let mut out = Effects::new();
    replica.begin(4);
    replica.acceptor.begin(&Key::from("y"), 0, None, &mut out);
    let Message::Promise(promise) = answer(&out) else { panic!("{out:?}") };
    assert_eq!(promise.ballot, ballot(6, ME));
}

#[test]
fn a_local_ballot_is_above_all_promises() {
    let mut replica = Replica::voter();
    replica.prepare(ballot(40, A));
    let effects = replica.begin(0);
    let Message::Promise(promise) = answer(&effects) else { panic!("{effects:?}") };
    assert_eq!(promise.ballot, ballot(41, ME));
}

#[test]
fn a_node_that_is_not_admitted_neither_stores_nor_votes() {
    let mut replica = Replica::new(VoterState::Unconfirmed);
    assert_eq!(names(&replica.prepare(ballot(1, A))), ["NoVote"]);
    assert_eq!(names(&replica.accept(state(ballot(1, A), 1))), ["NoVote"]);
    assert_eq!(names(&replica.begin(0)), ["NoVote"]);
    assert_eq!(names(&replica.query(None)), ["NoVote"]);
    assert!(replica.install(state(ballot(1, A), 1)).is_empty());
}

#[test]
fn a_learner_stores_above_its_floor_and_does_not_vote() {
    let mut replica = Replica::new(VoterState::Unconfirmed);
    let entered = replica.act(|acceptor, _, out| acceptor.learn(10, out));
    assert_eq!(names(&entered), ["ceiling"], "the floor must survive a restart");
    assert!(replica.durable.ceiling >= 10);
    assert_eq!(names(&replica.accept(state(ballot(10, A), 1))), ["Refused"]);
    assert_eq!(names(&replica.accept(state(ballot(11, A), 1))), ["put", "NoVote"]);
    assert_eq!(names(&replica.prepare(ballot(12, A))), ["NoVote"]);
    assert_eq!(names(&replica.begin(0)), ["NoVote"]);
    assert_eq!(names(&replica.query(None)), ["NoVote"]);
    assert_eq!(names(&replica.install(state(ballot(11, A), 2))), ["put"]);
    replica.acceptor.vote();
    assert_eq!(names(&replica.query(None)), ["State"]);
    let effects = replica.begin(0);
    let Message::Promise(promise) = answer(&effects) else { panic!("{effects:?}") };
    assert!(promise.ballot.round > 11);
}

#[test]
fn a_query_returns_the_record_unless_the_caller_has_it() {
    let returned = |effects: &Effects| match answer(effects) {
        Message::State(state) => state.stored.clone(),
        other => panic!("{other}"),
    };
    let mut replica = Replica::voter();
    assert_eq!(returned(&replica.query(None)), StoredRecord::Nothing);
    let record = state(ballot(1, A), 1);
    replica.accept(record.clone());
    assert_eq!(returned(&replica.query(None)), StoredRecord::Record(record.clone()));
    assert_eq!(returned(&replica.query(Some(record.stamp))), StoredRecord::Same(record.stamp));
    let other = Stamp { version: 2, ..record.stamp };
    assert_eq!(returned(&replica.query(Some(other))), StoredRecord::Record(record));
}

#[test]
fn a_chosen_record_is_installed_below_the_promise_and_leaves_it_unchanged() {
    let mut replica = Replica::voter();
    replica.prepare(ballot(9, B));
    assert_eq!(names(&replica.install(state(ballot(1, A), 1))), ["put"]);
    assert_eq!(replica.promise(), ballot(9, B));
    assert!(replica.install(state(ballot(1, A), 1)).is_empty(), "already stored");
    assert!(replica.install(state(ballot(0, A), 7)).is_empty(), "the stored record is newer");
}

#[test]
fn only_the_exact_tombstone_is_collected() {
    let mut replica = Replica::voter();
    let dead = tombstone(ballot(3, A), 2);
    assert!(replica.collect(dead.stamp).is_empty(), "nothing is stored");
    replica.accept(state(ballot(3, A), 1));
    assert!(replica.collect(Stamp { version: 1, ..dead.stamp }).is_empty(), "not a tombstone");
    replica.accept(dead.clone());
    assert!(replica.collect(Stamp { version: 1, ..dead.stamp }).is_empty(), "a different stamp");
    assert_eq!(names(&replica.collect(dead.stamp)), ["absent floor", "remove"]);
}

#[test]
fn the_round_of_a_collected_tombstone_stays_refused_after_a_restart() {
    let mut replica = Replica::voter();
    let dead = tombstone(ballot(3, A), 2);
    replica.accept(dead.clone());
    replica.collect(dead.stamp);
    for _ in 0..2 {
        assert_eq!(replica.promise(), Ballot::last_of(3));
        assert_eq!(names(&replica.accept(state(ballot(3, A), 1))), ["Refused"]);
        assert!(replica.install(dead.clone()).is_empty(), "it would be collected again");
        replica.restart();
    }
    assert_eq!(names(&replica.accept(state(ballot(4, A), 1))), ["put", "Accepted"]);
}

#[test]
fn evicted_promises_are_covered_by_the_floor() {
    let mut replica = Replica::voter();
    let mut out = Effects::new();
    for n in 0..=PROMISES_MAX {
        let key = Key::from(format!("k{n}").as_str());
        let request = Prepare { key, ballot: ballot(5 + n as u64, A) };
        replica.acceptor.prepare(A, &request, None, &mut out);
    }
    let last = 5 + PROMISES_MAX as u64;
    let forgotten = replica.acceptor.promised(&Key::from("k0"), None);
    assert!(forgotten >= ballot(5, A), "{forgotten}");
    let newest = replica.acceptor.promised(&Key::from(format!("k{PROMISES_MAX}").as_str()), None);
    assert_eq!(newest, ballot(last, A), "the newest is still exact");
}

fn last_message(effects: &Effects) -> Option<&Message> {
    effects.iter().rev().find_map(|effect| match effect {
        Effect::Send { message, .. } => Some(message),
        _ => None,
    })
}

#[test]
fn a_nearly_full_disk_neither_stores_nor_votes_for_a_new_value() {
    let live = |version, value: &str| {
        let stamp = Stamp { ballot: Ballot { round: 1, node: A }, version };
        let datum = Datum::Live { value: Value::from(value), expires_at: None };
        Record { stamp, datum, dedup: DedupTable::default(), pages: None }
    };
    let mut replica = Replica::voter();
    replica.prepare(Ballot { round: 1, node: A });
    replica.acceptor.set_headroom(Headroom::Low);
    assert!(matches!(last_message(&replica.accept(live(1, "new"))), Some(Message::NoVote(_))));
    assert_eq!(replica.stored, None);
    replica.acceptor.set_headroom(Headroom::Ample);
    assert!(matches!(last_message(&replica.accept(live(1, "new"))), Some(Message::Accepted(_))));
    replica.acceptor.set_headroom(Headroom::Low);
    assert!(matches!(last_message(&replica.accept(live(2, "newer"))), Some(Message::NoVote(_))));
    // The replica still acknowledges its stored record, and serves reads, promises and deletions.
    assert!(matches!(last_message(&replica.accept(live(1, "new"))), Some(Message::Accepted(_))));
    assert!(matches!(last_message(&replica.query(None)), Some(Message::State(_))));
    let next = Ballot { round: 2, node: B };
    assert!(matches!(last_message(&replica.prepare(next)), Some(Message::Promise(_))));
    let stamp = Stamp { ballot: next, version: 3 };
    let gone = Record {
        stamp,
        datum: Datum::Tombstone { at: 1 },
        dedup: DedupTable::default(),
        pages: None,
    };
    assert!(matches!(last_message(&replica.accept(gone.clone())), Some(Message::Accepted(_))));
    assert_eq!(replica.stored, Some(gone));
}
