//! The sweep between three in-memory replicas: which tombstones it collects, and which expired keys
//! it reads.

use crate::{
    fixtures::ring,
    stores::{A, B, C, Stores, hold, live, stores, tombstone},
};
use simpledynamo_protocol::{
    message::{Message, RpcId},
    record::{Datum, Key, Record, Value},
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        sweep::{ROUND_EVERY, Step, Sweep},
    },
    ring::NodeId,
    time::{Now, Time},
};
use std::{cell::Cell, collections::VecDeque, time::Duration};

const GRACE: Duration = Duration::from_secs(3_600);

/// Wall time of the sweep. [`OLD`] is just past the grace period, and [`YOUNG`] just within it.
const WALL: u64 = 1_700_000_000_000;
const OLD: u64 = WALL - 3_600_001;
const YOUNG: u64 = WALL - 3_500_000;

fn key() -> Key {
    Key::from("k")
}

/// Runs four sweep rounds over the key's range. Returns the keys that were found expired.
fn sweep(stores: &mut Stores, filter: impl Fn(u64, NodeId, &Message) -> bool) -> Vec<Key> {
    sweep_for(4, Duration::ZERO, stores, filter)
}

fn sweep_for(
    rounds: u32,
    lifetime: Duration,
    stores: &mut Stores,
    filter: impl Fn(u64, NodeId, &Message) -> bool,
) -> Vec<Key> {
    sweep_while(rounds, lifetime, stores, filter, |_, _| ())
}

/// Like [`sweep_for`]; `change` may modify the stores before each step.
fn sweep_while(
    rounds: u32,
    lifetime: Duration,
    stores: &mut Stores,
    filter: impl Fn(u64, NodeId, &Message) -> bool,
    change: impl FnMut(u64, &mut Stores),
) -> Vec<Key> {
    sweep_at(ring().replicas_of(&key())[0], rounds, lifetime, stores, filter, change)
}

fn sweep_at(
    me: NodeId,
    rounds: u32,
    lifetime: Duration,
    stores: &mut Stores,
    filter: impl Fn(u64, NodeId, &Message) -> bool,
    mut change: impl FnMut(u64, &mut Stores),
) -> Vec<Key> {
    let mut sweep =
        Sweep::new(me, ring(), (GRACE, lifetime), RpcId::default()).collecting_leftovers(true);
    let (mut out, mut expired) = (Vec::new(), Vec::new());
    let end = Time(0) + ROUND_EVERY * rounds;
    let round = u64::try_from(ROUND_EVERY.as_micros()).expect("short");
    for mono in (0..end.0).step_by(250_000).map(Time) {
        change(mono.0 / round, stores);
        let now = Now { mono, wall: WALL, micros: 0, steady: WALL };
        sweep.wake(now, &mut stores.get_mut(&me).expect("a replica").index, &mut out);
        let mut steps = VecDeque::from(std::mem::take(&mut out));
        while let Some(step) = steps.pop_front() {
            match step {
                Step::Send { to, message } if filter(mono.0 / round, to, &message) => {
                    let answer = stores.get_mut(&to).and_then(|to| to.answer(&message));
                    if let Some(Message::Listed(listed)) = answer {
                        sweep.message(
                            now,
                            to,
                            listed,
                            &mut stores.get_mut(&me).expect("a replica").index,
                            &mut out,
                        );
                    }
                }
                Step::Send { .. } | Step::Recover { .. } => {}
                Step::Expire { key } => {
                    expired.push(key);
                    sweep.expired(
                        now,
                        false,
                        &mut stores.get_mut(&me).expect("a replica").index,
                        &mut out,
                    );
                }
            }
            steps.extend(std::mem::take(&mut out));
        }
    }
    expired
}

fn holders(stores: &Stores) -> Vec<NodeId> {
    [A, B, C].into_iter().filter(|id| stores[id].get(&key()).is_some()).collect()
}

#[test]
fn an_old_tombstone_that_all_hold_is_collected() {
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
    sweep(&mut stores, |_, _, _| true);
    assert!(holders(&stores).is_empty());
    assert!(stores.values().all(|store| store.acceptor.absent_floor() == 4));
}

#[test]
fn a_later_replica_collects_only_what_the_first_has_collected() {
    let [first, second, third] = ring().replicas_of(&key())[..] else { panic!("three replicas") };
    let remaining = |at: &[NodeId], absent_floor| {
        let mut stores = stores();
        let state = AcceptorState { absent_floor, ..AcceptorState::default() };
        stores.get_mut(&first).unwrap().acceptor = Acceptor::new(first, state, VoterState::Voter);
        hold(&mut stores, at, &key(), &tombstone(4, 2, OLD));
        sweep_at(second, 4, Duration::ZERO, &mut stores, |_, _, _| true, |_, _| ());
        holders(&stores).len()
    };
    assert_eq!(remaining(&[second, third], 4), 0);
    assert_eq!(remaining(&[second, third], 3), 2);
    assert_eq!(remaining(&[first, second, third], 4), 3);
}

#[test]
fn a_later_replica_repeats_its_own_collection() {
    let (mut stores, second) = (stores(), ring().replicas_of(&key())[1]);
    for (id, store) in &mut stores {
        let state = AcceptorState { absent_floor: 4, ..AcceptorState::default() };
        store.acceptor = Acceptor::new(*id, state, VoterState::Voter);
    }
    hold(&mut stores, &[second], &key(), &tombstone(4, 2, OLD));
    let collects = Cell::new(0);
    let drops_the_first = |_, _, message: &Message| {
        !matches!(message, Message::Collect(_)) || collects.replace(collects.get() + 1) > 0
    };
    sweep_at(second, 4, Duration::ZERO, &mut stores, drops_the_first, |_, _| ());
    assert_eq!((holders(&stores), collects.get()), (Vec::new(), 2));
}

#[test]
fn a_tombstone_within_the_grace_period_stays() {
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, YOUNG));
    sweep(&mut stores, |_, _, _| true);
    assert_eq!(holders(&stores), [A, B, C]);
}

/// The wall clocks may be off by hours, so the request lifetime is measured on the monotonic clock.
#[test]
fn a_tombstone_outlives_the_request_lifetime_despite_wrong_clocks() {
    let lifetime = ROUND_EVERY * 2;
    for deleted in [OLD, WALL + 7_200_000] {
        for (rounds, expected) in [(1, 3), (4, 3), (7, 0)] {
            let mut stores = stores();
            hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, deleted));
            sweep_for(rounds, lifetime, &mut stores, |_, _, _| true);
            assert_eq!(holders(&stores).len(), expected, "after {rounds} rounds");
        }
    }
}

#[test]
fn the_wait_restarts_when_the_tombstone_is_replaced() {
    let mut stores = stores();
    let mut deleted = 0;
    let again = |round, stores: &mut Stores| {
        if deleted < round {
            deleted = round;
            hold(stores, &[A, B, C], &key(), &tombstone(4 + round, 2, OLD));
        }
    };
    sweep_while(8, ROUND_EVERY, &mut stores, |_, _, _| true, again);
    assert_eq!(holders(&stores).len(), 3);
}

#[test]
fn the_wait_restarts_when_a_replica_lacks_the_tombstone() {
    for (rounds, expected) in [(6, 3), (9, 0)] {
        let mut stores = stores();
        hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
        let last = ring().replicas_of(&key())[2];
        let falls_behind = |round, stores: &mut Stores| match round {
            1 => hold(stores, &[last], &key(), &live(3, 1)),
            4 => hold(stores, &[last], &key(), &tombstone(4, 2, OLD)),
            _ => {}
        };
        sweep_while(rounds, ROUND_EVERY, &mut stores, |_, _, _| true, falls_behind);
        assert_eq!(holders(&stores).len(), expected, "after {rounds} rounds");
    }
}

#[test]
fn a_tombstone_stays_if_a_replica_lacks_it_or_is_silent() {
    for other in [None, Some(live(3, 1)), Some(tombstone(3, 2, OLD)), Some(live(5, 3))] {
        let mut stores = stores();
        hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
        let last = ring().replicas_of(&key())[2];
        stores.get_mut(&last).expect("the third").set(&key(), other.clone());
        sweep(&mut stores, |_, _, _| true);
        let unmoved = 2 + usize::from(other.is_some());
        assert_eq!(holders(&stores).len(), unmoved, "{other:?}");
    }
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
    let last = ring().replicas_of(&key())[2];
    sweep(&mut stores, |_, to, _| to != last);
    assert_eq!(holders(&stores), [A, B, C]);
}

#[test]
fn a_learners_copy_does_not_count() {
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
    let last = ring().replicas_of(&key())[2];
    let learner = Acceptor::new(last, AcceptorState::default(), VoterState::Learner);
    stores.get_mut(&last).expect("the third").acceptor = learner;
    sweep(&mut stores, |_, _, _| true);
    assert_eq!(holders(&stores), [A, B, C]);
}

#[test]
fn a_replica_that_missed_the_collect_gets_it_in_a_later_round() {
    for missed in [0, 1, 2] {
        let mut stores = stores();
        hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
        let one = ring().replicas_of(&key())[missed];
        sweep(&mut stores, |round, to, message| {
            !(round == 0 && to == one && matches!(message, Message::Collect(_)))
        });
        assert!(holders(&stores).is_empty(), "replica {missed}");
    }
}

#[test]
fn the_sweeping_node_collects_its_copy_last() {
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, OLD));
    let [me, second, third] = ring().replicas_of(&key())[..] else { panic!("three") };
    sweep(&mut stores, |round, to, message| {
        !(round < 4 && to == third && matches!(message, Message::Collect(_)))
    });
    let mut left = vec![me, third];
    left.sort();
    assert_eq!(holders(&stores), left, "{second} has collected it");
}

#[test]
fn expired_keys_are_read_and_no_others() {
    let mut stores = stores();
    let expires = |at| Record {
        datum: Datum::Live { value: Value::from("v"), expires_at: Some(at) },
        ..live(1, 1)
    };
    hold(&mut stores, &[A, B, C], &key(), &expires(WALL));
    assert_eq!(sweep(&mut stores, |_, _, _| true), vec![key(); 20], "until it is deleted");
    let mut stores = self::stores();
    hold(&mut stores, &[A, B, C], &key(), &expires(WALL + 1));
    assert!(sweep(&mut stores, |_, _, _| true).is_empty());
}

#[test]
fn a_silent_replica_does_not_keep_the_sweep_from_expiries() {
    let mut stores = stores();

    let keys = (0..30).map(|number| Key::from(format!("k{number}").as_str()));
    let mut keys: Vec<_> =
        keys.filter(|it| ring().range_of(it) == ring().range_of(&key())).collect();
    keys.sort_by_key(Key::prefix);
    let datum = Datum::Live { value: Value::from("v"), expires_at: Some(WALL) };
    hold(&mut stores, &[A, B, C], &keys[0], &tombstone(4, 2, OLD));
    hold(&mut stores, &[A, B, C], &keys[1], &Record { datum, ..live(1, 1) });
    let last = ring().replicas_of(&key())[2];
    assert!(sweep(&mut stores, |_, to, _| to != last).contains(&keys[1]));
}

#[test]
fn the_shortest_grace_period_outlives_the_requests_of_a_node_with_the_longest_deadline() {
    use simpledynamo_protocol::routing::{
        DEADLINE_MAX, GRACE_MIN, entry_retention, request_lifetime,
    };
    let other = request_lifetime(DEADLINE_MAX, GRACE_MIN * 60);
    assert_eq!(request_lifetime(DEADLINE_MAX, GRACE_MIN), other, "the sweep waits for twice this");
    assert!(entry_retention(GRACE_MIN) >= other * 2);
}

#[test]
fn only_an_index_that_has_overflowed_lists_the_store() {
    for (count, deleted_at, lists) in [(300, OLD, false), (1_500, YOUNG, false), (1_500, OLD, true)]
    {
        let mut stores = stores();
        let keys = (0..).map(|number| Key::from(format!("k{number}").as_str()));
        let keys = Vec::from_iter(
            keys.filter(|it| ring().range_of(it) == ring().range_of(&key())).take(count),
        );
        for (key, age) in keys.iter().zip((0..3).cycle()) {
            hold(&mut stores, &[A, B, C], key, &tombstone(4, 2, deleted_at - age));
        }
        sweep_for(8, Duration::ZERO, &mut stores, |_, _, _| true);
        let left = keys.iter().filter(|key| stores.values().any(|it| it.get(key).is_some()));
        assert_eq!(left.count(), if deleted_at == OLD { 0 } else { count });
        assert_eq!(stores.values().any(|store| store.listed > 0), lists);
    }
}

#[test]
fn a_tombstone_keeps_its_grace_if_its_clock_was_slightly_ahead() {
    let mut stores = stores();
    hold(&mut stores, &[A, B, C], &key(), &tombstone(4, 2, WALL + 500));
    sweep(&mut stores, |_, _, _| true);
    assert_eq!(holders(&stores), [A, B, C]);
}
