//! Catch-up between three in-memory replicas: which records are copied, repaired or left alone, and
//! when a replica is in sync.

use crate::{
    fixtures::ring,
    stores::{A, B, C, Store, Stores, hold, live, stamp, stores, tombstone},
};
use simpledynamo_protocol::{
    effect::Effects,
    message::{Message, RpcId},
    record::{Key, Record},
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        catchup::{CatchUp, LIST_ROWS, Step},
        digest,
    },
    ring::{NodeId, Position},
    time::Time,
};
use std::collections::VecDeque;

/// A replica that is not in sync after this many timeouts never will be.
const WAKES_MAX: u32 = 60;

/// The catch-up state machine of replica A, with a log of its actions.
struct Fixture {
    stores: Stores,
    catch_up: CatchUp,
    now: Time,
    sent: Vec<(NodeId, Message)>,
    installed: Vec<(Key, Record)>,
    repaired: Vec<Key>,
}

impl Fixture {
    fn new(stores: Stores, learner: bool) -> Fixture {
        let mut fx = Fixture {
            stores,
            catch_up: CatchUp::new(A, ring(), learner, RpcId::default()),
            now: Time(0),
            sent: Vec::new(),
            installed: Vec::new(),
            repaired: Vec::new(),
        };
        if learner {
            let mut out = Effects::new();
            let a = fx.stores.get_mut(&A).expect("A");
            a.acceptor = Acceptor::new(A, AcceptorState::default(), VoterState::Unconfirmed);
            a.acceptor.learn(1 << 20, &mut out);
        }
        fx
    }

    fn run(&mut self) -> Option<(u64, u64)> {
        self.run_with(|_, _, _| true)
    }

    /// Runs until A is in sync, and returns the numbers of copied and repaired keys; `None` if it
    /// never is. `filter` decides whether a message is delivered, and may change the stores first.
    fn run_with(
        &mut self,
        mut filter: impl FnMut(&mut Stores, NodeId, &Message) -> bool,
    ) -> Option<(u64, u64)> {
        let mut out = Vec::new();
        self.catch_up.start(self.now, &mut out);
        for _ in 0..WAKES_MAX {
            let mut steps = VecDeque::from(std::mem::take(&mut out));
            while let Some(step) = steps.pop_front() {
                match step {
                    Step::Send { to, message } => {
                        self.sent.push((to, message.clone()));
                        if !filter(&mut self.stores, to, &message) {
                            continue;
                        }
                        let answer = self.stores.get_mut(&to).and_then(|to| to.answer(&message));
                        if let Some(answer) = answer {
                            self.catch_up.message(self.now, to, answer, &mut out);
                        }
                    }
                    Step::Install { key, record } => {
                        self.installed.push((key.clone(), record.clone()));
                        self.stores.get_mut(&A).expect("A").install(&key, record);
                    }
                    Step::Repair { key } => {
                        let votes =
                            |store: &&Store| store.acceptor.voter_state() == VoterState::Voter;
                        let voters = self.stores.values().filter(votes);
                        let records = voters.filter_map(|store| store.get(&key));
                        let state = records.max_by_key(|record| record.stamp).cloned();
                        let state = state.unwrap_or_else(|| tombstone(1, 0, 0));
                        let stamp = stamp((1 << 21) + 1, state.stamp.version + 1);
                        hold(&mut self.stores, &[A, B, C], &key, &Record { stamp, ..state });
                        self.repaired.push(key.clone());
                        self.catch_up.repaired(self.now, &key, true, &mut out);
                    }
                    Step::Commit { id } => self.catch_up.committed(self.now, id, &mut out),
                    Step::AwaitPages => self.catch_up.pages_copied(self.now, &mut out),
                    Step::InSync { copied, repaired } => return Some((copied, repaired)),
                }
                steps.extend(std::mem::take(&mut out));
            }
            self.now = self.now.max(self.catch_up.next_wake()?);
            self.catch_up.wake(self.now, &mut out);
        }
        None
    }

    fn count(&self, name: &str) -> usize {
        self.sent.iter().filter(|(_, message)| message.name() == name).count()
    }

    fn stored(&self, id: NodeId, key: &Key) -> Option<&Record> {
        self.stores[&id].get(key)
    }
}

fn keys(count: usize) -> Vec<Key> {
    (0..count).map(|i| Key::from(format!("k{i}").as_str())).collect()
}

fn key() -> Key {
    Key::from("k")
}

#[test]
fn a_restarted_replica_copies_exactly_the_differing_keys() {
    let (mut stores, keys) = (stores(), keys(300));
    for key in &keys {
        hold(&mut stores, &[A, B, C], key, &live(1, 1));
    }
    for key in &keys[..7] {
        hold(&mut stores, &[B, C], key, &live(1, 2));
    }
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run(), Some((7, 0)));
    let mut installed: Vec<_> = fx.installed.iter().map(|(key, _)| key.clone()).collect();
    installed.sort();
    assert_eq!(installed, keys[..7]);
    assert!(keys[..7].iter().all(|key| fx.stored(A, key) == Some(&live(1, 2))));
}

#[test]
fn equal_buckets_are_not_listed() {
    let mut stores = stores();
    for key in &keys(300) {
        hold(&mut stores, &[A, B, C], key, &live(1, 1));
    }
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run(), Some((0, 0)));
    assert_eq!((fx.count("AskList"), fx.count("Fetch")), (0, 0));
}

#[test]
fn differing_peers_cause_a_repair_instead_of_an_install() {
    let mut stores = stores();
    hold(&mut stores, &[A, B], &key(), &live(1, 1));
    hold(&mut stores, &[C], &key(), &live(2, 2));
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run(), Some((0, 1)));
    assert_eq!((fx.repaired.len(), fx.installed.len()), (1, 0));
}

#[test]
fn an_absent_floor_is_not_a_vote_for_a_tombstone() {
    let mut stores = stores();
    // B has collected the tombstone of another key. Only C holds this key's tombstone.
    let other = Key::from("other");
    hold(&mut stores, &[B], &other, &tombstone(50, 1, 1));
    let collect = simpledynamo_protocol::message::Collect { key: other, stamp: stamp(50, 1) };
    stores.get_mut(&B).expect("B").answer(&collect.into());
    assert_eq!(stores[&B].acceptor.absent_floor(), 50);
    hold(&mut stores, &[A], &key(), &live(10, 1));
    hold(&mut stores, &[C], &key(), &tombstone(11, 2, 1));
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run(), Some((0, 1)));
    assert!(fx.installed.is_empty(), "{:?}", fx.installed);
}

#[test]
fn a_learner_needs_both_others() {
    let mut stores = stores();
    hold(&mut stores, &[B, C], &key(), &live(1, 1));
    let mut fx = Fixture::new(stores, true);
    assert_eq!(fx.run_with(|_, to, _| to != C), None);
    assert!(fx.installed.is_empty());
    let mut fx = Fixture::new(std::mem::take(&mut fx.stores), true);
    assert_eq!(fx.run(), Some((1, 0)));
}

#[test]
fn a_learner_cannot_catch_up_from_another_learner() {
    // Test both cases: the digests differ, and they are equal.
    for holders in [&[B, C][..], &[A, B, C]] {
        let mut stores = stores();
        hold(&mut stores, holders, &key(), &live(1, 1));
        let c = &mut stores.get_mut(&C).expect("C").acceptor;
        *c = Acceptor::new(C, AcceptorState::default(), VoterState::Learner);
        assert_eq!(Fixture::new(stores, true).run(), None);
    }
}

#[test]
fn a_learner_repairs_differing_peers_even_if_it_has_the_newest_record() {
    let mut stores = stores();
    hold(&mut stores, &[A, B], &key(), &live(2, 2));
    hold(&mut stores, &[C], &key(), &live(1, 1));
    assert_eq!(Fixture::new(stores, true).run(), Some((0, 1)));
}

/// The key was deleted, and its tombstone collected, while the learner's store was offline.
#[test]
fn a_learner_deletes_a_key_that_only_it_holds() {
    let mut stores = stores();
    hold(&mut stores, &[A], &key(), &live(1, 1));
    let mut fx = Fixture::new(stores, true);
    assert_eq!(fx.run(), Some((0, 1)));
    assert!(fx.stored(A, &key()).is_some_and(|record| record.datum.value().is_none()));
}

#[test]
fn a_bucket_of_several_pages_is_copied_completely() {
    let ring = ring();
    let bucket = |key: &Key| {
        let range = ring.range_of(key);
        (range, digest::bucket_of(&ring, range, Position::of(key).prefix()))
    };
    let first = bucket(&key());
    let count = LIST_ROWS as usize + 100;
    let all = (0u64..).map(|i| Key::from(format!("k{i}").as_str()));
    let keys: Vec<_> = all.filter(|key| bucket(key) == first).take(count).collect();
    let mut stores = stores();
    for key in &keys {
        hold(&mut stores, &[B, C], key, &live(1, 1));
    }
    // The pages of B and C end at different positions.
    stores.get_mut(&C).expect("C").rows_max = 90;
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run(), Some((count as u64, 0)));
    assert!(keys.iter().all(|key| fx.stored(A, key).is_some()));
    assert!(fx.count("AskList") > 3 * 2);
}

#[test]
fn records_that_do_not_fit_an_answer_are_fetched_again() {
    let (mut stores, keys) = (stores(), keys(20));
    for key in &keys {
        hold(&mut stores, &[B, C], key, &live(1, 1));
    }
    stores.values_mut().for_each(|store| store.records_max = 1);
    assert_eq!(Fixture::new(stores, false).run(), Some((20, 0)));
}

#[test]
fn a_record_that_changed_between_listing_and_fetch_is_not_installed() {
    let mut stores = stores();
    hold(&mut stores, &[B, C], &key(), &live(1, 1));
    let mut fx = Fixture::new(stores, false);
    let mut moved = false;
    let result = fx.run_with(|stores, _, message| {
        if matches!(message, Message::Fetch(_)) && !moved {
            moved = true;
            // Each accept has reached only one replica, so neither is known to be chosen.
            hold(stores, &[B], &key(), &live(1, 2));
            hold(stores, &[C], &key(), &live(2, 2));
        }
        true
    });
    assert!(moved && fx.installed.is_empty(), "{:?}", fx.installed);
    assert_eq!(result, Some((0, 1)), "the next comparison repairs it");
}

#[test]
fn unanswered_requests_are_resent() {
    for name in ["AskDigests", "AskList", "Fetch"] {
        let mut stores = stores();
        hold(&mut stores, &[B, C], &key(), &live(1, 1));
        let mut fx = Fixture::new(stores, true);
        let mut lost = false;
        let result = fx.run_with(|_, to, message| {
            let lose = !lost && to != A && message.name() == name;
            lost |= lose;
            !lose
        });
        assert!(lost, "{name}");
        assert_eq!(result, Some((1, 0)), "{name}");
        assert_eq!(fx.stored(A, &key()), Some(&live(1, 1)), "{name}");
    }
}

#[test]
fn a_replica_is_not_in_sync_until_its_fetches_complete() {
    let mut stores = stores();
    hold(&mut stores, &[B, C], &key(), &live(1, 1));
    let mut fx = Fixture::new(stores, false);
    let result = fx.run_with(|_, _, message| !matches!(message, Message::Fetch(_)));
    assert_eq!((result, fx.installed.len()), (None, 0));
}

#[test]
fn with_one_reachable_peer_nothing_is_copied_and_it_is_not_in_sync() {
    let mut stores = stores();
    hold(&mut stores, &[B, C], &key(), &live(1, 1));
    let mut fx = Fixture::new(stores, false);
    assert_eq!(fx.run_with(|_, to, _| to != C), None);
    assert!(fx.installed.is_empty());
}

#[test]
fn a_nearly_full_disk_copies_only_deletions_and_is_not_in_sync() {
    for learner in [false, true] {
        let (mut stores, keys) = (stores(), keys(20));
        let (alive, deleted) = keys.split_at(10);
        for key in &keys {
            hold(&mut stores, &[A], key, &live(1, 1));
        }
        for key in alive {
            hold(&mut stores, &[B, C], key, &live(1, 2));
        }
        for key in deleted {
            hold(&mut stores, &[B, C], key, &tombstone(1, 2, 0));
        }
        // This record is not known to be chosen.
        hold(&mut stores, &[B], &key(), &live(1, 3));
        let mut fx = Fixture::new(stores, learner);
        fx.catch_up.set_disk_full(true);
        assert_eq!(fx.run(), None, "not in sync, learner: {learner}");
        assert_eq!(fx.repaired, []);
        assert!(fx.installed.iter().all(|(key, _)| deleted.contains(key)));
        assert_eq!(fx.installed.len(), deleted.len());
        fx.catch_up.set_disk_full(false);
        assert!(fx.run().is_some(), "with free space it catches up");
        assert_eq!(fx.repaired, [key()]);
        assert!(keys.iter().all(|key| fx.stored(A, key) == fx.stored(B, key)));
    }
}

#[test]
#[ignore = "long tier"]
fn a_large_range_is_compared_in_the_grid() {
    let mut fx = Fixture::new(stores(), false);
    // This range wraps around the end of the ring.
    let (.., range) = ring().segments()[0];
    let keys = (0..).map(|number| Key::from(format!("k{number}").as_str()));
    let mut keys = Vec::from_iter(keys.filter(|key| ring().range_of(key) == range).take(40_000));
    keys.sort_by_cached_key(Key::prefix);
    keys.iter().for_each(|key| hold(&mut fx.stores, &[A, B, C], key, &live(1, 1)));
    for at in [0, 7_777, 20_000, 39_999] {
        hold(&mut fx.stores, &[B, C], &keys[at], &live(1, 2));
    }
    assert_eq!(fx.run_with(|_, _, _| true), Some((4, 0)));
    assert!(fx.stores[&A].listed < 40);
}
