//! The progress of catch-up: which checks count and which are repeated, on links that are distant,
//! narrow or silent. The peers have equal records, and this node has none until it installs them.

use simpledynamo_protocol::{
    message::{AskDigests, AskList, Digests, Fetch, Listed, Message, Records, Row},
    record::{Datum, Key, Record},
    register::{
        catchup::{CHECKS_MAX, CatchUp, Gap, Step, SyncState},
        digest,
    },
    ring::{NodeId, RangeId, Ring},
    time::Time,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const ME: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(70);

const NOTHING: SyncState =
    SyncState { in_sync: false, caught_up: false, caught_up_with_quorum: false };
const WITH_QUORUM: SyncState = SyncState { caught_up_with_quorum: true, ..NOTHING };
const CAUGHT_UP: SyncState = SyncState { caught_up: true, ..WITH_QUORUM };
const IN_SYNC: SyncState = SyncState { in_sync: true, ..CAUGHT_UP };

struct Fixture {
    ring: Ring,
    catch_up: CatchUp,
    now: Time,
    steps: Vec<Step>,
    keys: BTreeMap<(RangeId, u64), Key>,
    record: Record,
    installed: BTreeSet<Key>,
    /// The replies on their way, by their time of arrival.
    replies: BTreeMap<(Time, usize), (NodeId, Message)>,
    /// All peers share one line to this node.
    bytes_per_second: f64,
    line_free_at: Time,
    longest_queue: Duration,
    silent: BTreeSet<NodeId>,
    has_pages: bool,
    awaits_pages: bool,
    /// The requests to peers.
    sent: Vec<Message>,
}

impl Fixture {
    fn new(nodes: u32, learner: bool) -> Fixture {
        let mut map = Ring::new((1..=nodes).map(NodeId), 3).map().successor();
        map.split(7);
        Fixture::of(Ring::of(map).unwrap(), learner)
    }

    fn of(ring: Ring, learner: bool) -> Fixture {
        Fixture {
            catch_up: CatchUp::new(ME, ring.clone(), learner, Default::default()),
            ring,
            now: Time(1),
            steps: Vec::new(),
            keys: BTreeMap::new(),
            record: crate::stores::live(1, 1),
            installed: BTreeSet::new(),
            replies: BTreeMap::new(),
            bytes_per_second: 1e8,
            line_free_at: Time(0),
            longest_queue: Duration::ZERO,
            silent: BTreeSet::new(),
            has_pages: true,
            awaits_pages: false,
            sent: Vec::new(),
        }
    }

    fn with_keys(mut self, count: usize, bytes: usize) -> Fixture {
        self.record.datum = Datum::Live { value: vec![0; bytes].into(), expires_at: None };
        for number in 0..count {
            let mut key = Key::from(format!("k{number}").as_str());
            key.cache_prefix();
            self.keys.insert((self.ring.range_of_key(&key), key.prefix()), key);
        }
        self
    }

    fn start(&mut self) {
        self.sent.clear();
        self.catch_up.start(self.now, &mut self.steps);
    }

    fn keys_at(
        &self,
        node: NodeId,
        range: RangeId,
        (from, to): (u64, u64),
    ) -> impl Iterator<Item = &Key> {
        let keys = self.keys.range((range, from)..=(range, to)).map(|(_, key)| key);
        keys.filter(move |key| node != ME || self.installed.contains(*key))
    }

    /// Returns the reply and its size.
    fn answer(&self, node: NodeId, message: &Message) -> (Message, usize) {
        match *message {
            Message::AskDigests(AskDigests { rpc, range }) => {
                let mut buckets = vec![0; digest::buckets(&self.ring, range)];
                for key in self.keys_at(node, range, (0, u64::MAX)) {
                    buckets[digest::bucket_of(&self.ring, range, key.prefix())] += 1;
                }
                let (live, bytes) = (buckets.iter().sum(), buckets.len());
                (Digests { rpc, range, buckets, votes: true, live }.into(), bytes)
            }
            Message::AskList(AskList { rpc, range, from, to, rows }) => {
                let mut keys = self.keys_at(node, range, (from, to)).cloned();
                let stamp = self.record.stamp;
                let row = |key| Row { key, stamp, expires_at: None, deleted_at: None };
                let rows: Vec<_> = keys.by_ref().take(rows as usize).map(row).collect();
                let (next, bytes) = (keys.next().map(|key| key.prefix()), 20 * rows.len());
                (Listed { rpc, rows, next, votes: true, absent_floor: 0 }.into(), bytes)
            }
            Message::Fetch(Fetch { rpc, ref keys }) => {
                let size = self.record.bytes() + 20;
                let keys = keys.iter().take((512 * 1024 / size).max(1));
                let records: Vec<_> = keys.map(|key| (key.clone(), self.record.clone())).collect();
                let bytes = size * records.len();
                (Records { rpc, records }.into(), bytes)
            }
            ref other => panic!("{other}"),
        }
    }

    fn execute(&mut self, step: Step) {
        match step {
            Step::Send { to: ME, message } => {
                let (reply, _) = self.answer(ME, &message);
                self.catch_up.message(self.now, ME, reply, &mut self.steps);
            }
            Step::Send { to, message } => {
                let (reply, bytes) = self.answer(to, &message);
                self.sent.push(message);
                if !self.silent.contains(&to) {
                    self.longest_queue = self.longest_queue.max(self.line_free_at.since(self.now));
                    let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
                    self.line_free_at = self.line_free_at.max(self.now) + takes;
                    let arrival = (self.line_free_at + ROUND_TRIP, self.sent.len());
                    self.replies.insert(arrival, (to, reply));
                }
            }
            Step::Install { key, .. } => {
                let is_open = |(from, to)| (from..=to).contains(&key.prefix());
                assert!(self.catch_up.open_pages().any(is_open), "{key}");
                self.installed.insert(key);
            }
            Step::Commit { id } => self.catch_up.committed(self.now, id, &mut self.steps),
            Step::Repair { key } => {
                self.installed.insert(key.clone());
                self.catch_up.repaired(self.now, &key, true, &mut self.steps);
            }
            Step::AwaitPages => self.awaits_pages = true,
            Step::InSync { .. } => {}
        }
    }

    /// Runs for `time` at most, until `is_done`. Returns the time that has passed.
    fn run_until(&mut self, time: Duration, is_done: impl Fn(&Fixture) -> bool) -> Duration {
        let began = self.now;
        while !is_done(self) {
            if !self.steps.is_empty() {
                std::mem::take(&mut self.steps).into_iter().for_each(|step| self.execute(step));
            } else if self.has_pages && std::mem::take(&mut self.awaits_pages) {
                self.catch_up.pages_copied(self.now, &mut self.steps);
            } else {
                let arrival = self.replies.keys().next().map(|(at, _)| *at);
                let next = arrival.into_iter().chain(self.catch_up.next_wake()).min();
                let Some(next) = next.filter(|next| *next <= began + time) else {
                    self.now = began + time;
                    break;
                };
                self.now = self.now.max(next);
                if arrival == Some(next) {
                    let (_, (from, reply)) = self.replies.pop_first().unwrap();
                    self.catch_up.message(self.now, from, reply, &mut self.steps);
                } else {
                    self.catch_up.wake(self.now, &mut self.steps);
                }
            }
        }
        self.now.since(began)
    }

    fn state_after(&mut self, time: Duration) -> SyncState {
        self.run_until(time, |_| false);
        self.catch_up.state()
    }

    fn time_until_in_sync(&mut self) -> Duration {
        let time = self.run_until(600 * SECOND, |fx| fx.catch_up.state().in_sync);
        assert_eq!((self.catch_up.state(), self.installed.len()), (IN_SYNC, self.keys.len()));
        time
    }

    fn compared_ranges(&self) -> BTreeSet<RangeId> {
        let range = |message: &Message| match message {
            Message::AskDigests(request) => Some(request.range),
            _ => None,
        };
        self.sent.iter().filter_map(range).collect()
    }

    fn ranges_with(&self, peer: NodeId) -> BTreeSet<RangeId> {
        let ranges = self.ring.ranges_of(ME).into_iter();
        ranges.filter(|range| self.ring.range(*range).is_voter(peer)).collect()
    }

    fn fetched_keys(&self) -> usize {
        let keys = |message: &Message| match message {
            Message::Fetch(request) => request.keys.len(),
            _ => 0,
        };
        self.sent.iter().map(keys).sum()
    }
}

#[test]
fn ranges_share_their_round_trips() {
    let mut fx = Fixture::new(3, false);
    fx.start();
    let time = fx.time_until_in_sync();
    assert!(fx.compared_ranges().len() >= 128 && time < 12 * ROUND_TRIP, "{time:?}");
}

#[test]
fn a_refill_copies_thousands_of_keys_per_round_trip() {
    let unsplit = Fixture::of(Ring::new((1..=3).map(NodeId), 3), true);
    for fx in [Fixture::new(3, true), unsplit] {
        let mut fx = fx.with_keys(30_000, 10);
        fx.start();
        let time = fx.time_until_in_sync();
        assert!(time < 30 * ROUND_TRIP, "{time:?}");
    }
}

#[test]
fn a_slow_link_carries_each_record_once_and_has_no_queue_of_them() {
    let mut fx = Fixture::new(3, true).with_keys(6, 1_000_000);
    fx.bytes_per_second = 750_000.0;
    fx.start();
    let time = fx.time_until_in_sync();
    assert!(
        time < 10 * SECOND && fx.longest_queue < 2 * SECOND,
        "{time:?}, {:?}",
        fx.longest_queue
    );
    assert_eq!(fx.fetched_keys(), 6);
}

#[test]
fn a_record_that_takes_longer_than_a_silence_arrives_at_the_second_try() {
    let mut fx = Fixture::new(3, true).with_keys(3, 1_000_000);
    fx.bytes_per_second = 50_000.0;
    fx.start();
    fx.time_until_in_sync();
    assert_eq!(fx.fetched_keys(), 4);
}

#[test]
fn a_learner_repeats_only_the_ranges_of_a_silent_peer_and_waits_for_it() {
    let mut fx = Fixture::new(5, true);
    fx.silent.insert(PEER);
    fx.start();
    assert_eq!(fx.state_after(20 * SECOND), NOTHING);
    fx.start();
    assert_eq!((fx.state_after(20 * SECOND), fx.compared_ranges().len()), (NOTHING, 0));
    fx.silent.clear();
    fx.run_until(20 * SECOND, |fx| fx.awaits_pages && !fx.compared_ranges().is_empty());
    assert_eq!(fx.compared_ranges(), fx.ranges_with(PEER));
    fx.time_until_in_sync();
}

#[test]
fn a_gap_voids_the_checks_that_began_before_it() {
    let kinds =
        [(Gap::DroppedMessages, CAUGHT_UP), (Gap::Partition, WITH_QUORUM), (Gap::Absence, NOTHING)];
    for (gap, expected) in kinds {
        let mut fx = Fixture::new(3, false);
        fx.start();
        fx.catch_up.add_gap(gap);
        assert_eq!(fx.state_after(20 * SECOND), expected, "{gap:?}");
        fx.start();
        fx.time_until_in_sync();
    }
}

#[test]
fn a_request_for_another_pass_voids_nothing() {
    let mut fx = Fixture::new(3, false);
    fx.start();
    for _ in 0..20 {
        fx.state_after(ROUND_TRIP);
        fx.start();
    }
    assert_eq!(fx.catch_up.state(), IN_SYNC);
}

#[test]
fn a_quorum_suffices_for_readiness_alone_and_only_after_a_silence() {
    let mut fx = Fixture::new(3, false).with_keys(50, 10);
    fx.silent.insert(PEER);
    for _ in 0..2 {
        fx.catch_up.add_gap(Gap::Absence);
        fx.start();
        assert_eq!(fx.state_after(ROUND_TRIP), NOTHING);
        assert_eq!((fx.state_after(10 * SECOND), fx.installed.len()), (WITH_QUORUM, 50));
    }
    fx.sent.clear();
    assert_eq!((fx.state_after(10 * SECOND), fx.compared_ranges().len()), (WITH_QUORUM, 0));
    fx.silent.clear();
    fx.time_until_in_sync();

    let mut fx = Fixture::new(3, false);
    fx.silent.insert(PEER);
    fx.start();
    assert_eq!(fx.state_after(4 * SECOND), NOTHING);
    fx.silent.insert(NodeId(3));
    assert_eq!(fx.state_after(60 * SECOND), NOTHING);
}

#[test]
fn a_check_counts_once_its_pages_are_copied() {
    let mut fx = Fixture::new(3, true);
    fx.has_pages = false;
    fx.start();
    assert_eq!(fx.state_after(20 * SECOND), NOTHING);
    fx.sent.clear();
    fx.has_pages = true;
    assert_eq!((fx.state_after(SECOND), fx.compared_ranges().len()), (IN_SYNC, 0));
}

#[test]
fn a_check_is_forgotten_when_its_range_changes() {
    let mut fx = Fixture::new(3, true);
    fx.has_pages = false;
    fx.start();
    fx.state_after(20 * SECOND);
    let change = |fx: &mut Fixture| {
        let mut map = fx.ring.map().successor();
        map.ranges[7].since = map.epoch;
        fx.ring = Ring::of(map).unwrap();
        fx.catch_up.adopt(fx.ring.clone());
        fx.ring.map().ranges[7].id
    };
    let changed = change(&mut fx);
    fx.sent.clear();
    fx.has_pages = true;
    assert_eq!(fx.state_after(ROUND_TRIP / 2), NOTHING);
    assert_eq!((fx.state_after(SECOND), fx.compared_ranges()), (IN_SYNC, [changed].into()));
    // A move copies its range itself, so it does not take a node out of service.
    change(&mut fx);
    assert_eq!(fx.catch_up.state(), IN_SYNC);
}

/// A learner has checked all ranges and waits for pages, when a range gets a replica with a further
/// key. Returns whether it has that key once it is in sync. A check is forgotten by the range's `since`.
fn copies_from_a_new_replica(is_check_forgotten: bool) -> bool {
    let mut fx = Fixture::new(5, true);
    fx.has_pages = false;
    fx.start();
    fx.run_until(20 * SECOND, |fx| fx.awaits_pages);
    let mut keys = (0..).map(|number| Key::from(format!("k{number}").as_str()));
    let key = keys.find(|key| fx.ring.locate(key).replicas.contains(&ME)).unwrap();
    let id = fx.ring.range_of_key(&key);
    let mut map = fx.ring.map().successor();
    let range = map.ranges.iter_mut().find(|range| range.id == id).unwrap();
    let newcomer = (1..=5).map(NodeId).find(|node| !range.replicas.contains(node)).unwrap();
    *range.replicas.iter_mut().find(|node| **node != ME).unwrap() = newcomer;
    if is_check_forgotten {
        range.since = map.epoch;
    }
    fx.ring = Ring::of(map).unwrap();
    fx.catch_up.adopt(fx.ring.clone());
    fx.keys.insert((id, key.prefix()), key.clone());
    fx.has_pages = true;
    assert_eq!(fx.state_after(5 * SECOND), IN_SYNC);
    fx.installed.contains(&key)
}

#[test]
fn control_a_check_outlasts_the_change_of_its_range() {
    assert!(copies_from_a_new_replica(true));
    assert!(!copies_from_a_new_replica(false));
}

#[test]
fn the_running_checks_with_a_peer_that_has_lost_its_store_are_repeated() {
    let mut fx = Fixture::new(5, false);
    fx.start();
    fx.state_after(ROUND_TRIP / 2);
    let running = fx.compared_ranges();
    assert_eq!(running.len(), CHECKS_MAX);
    let wiped = fx.ring.range(*running.first().unwrap()).voters().find(|it| *it != ME).unwrap();
    fx.catch_up.forget(fx.now, wiped, &mut fx.steps);
    fx.run_until(20 * SECOND, |fx| fx.awaits_pages);
    assert_eq!(fx.state_after(ROUND_TRIP), NOTHING);
    fx.sent.clear();
    fx.time_until_in_sync();
    assert_eq!(fx.compared_ranges(), &running & &fx.ranges_with(wiped));
}
