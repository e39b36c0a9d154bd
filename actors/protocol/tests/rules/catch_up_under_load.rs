//! Catch-up under load: a pass lists the buckets with missing records, and few of those that differ
//! only by writes in flight.
//!
//! One replica is permanently ahead in some buckets. Each answer also differs in a random tenth of
//! the buckets.

use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    message::{AskDigests, AskGrid, AskList, Digests, Listed, Message, Row},
    record::{
        Key,
        ballot::{Ballot, Stamp},
    },
    register::{
        catchup::{CatchUp, GRID_RANGE, Step},
        digest::{self, BUCKETS, bucket_of, grid_buckets, grid_intervals},
    },
    ring::{NodeId, RangeId, Ring},
    time::Time,
};
use std::collections::BTreeSet;

const ME: NodeId = NodeId(5554);
const AHEAD: NodeId = NodeId(5558);
const MISSING: [usize; 3] = [0, 77, 255];

/// Runs one anti-entropy pass, and returns the buckets whose rows it requested, for each range
/// where the node [`AHEAD`] answered as a voter. That node's first `unvoted` answers say that it
/// does not vote yet.
fn listed(mut seed: u64, learner: bool, mut unvoted: u32) -> Vec<BTreeSet<usize>> {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring.clone(), learner, Default::default());
    let (mut steps, mut heard, mut listed) = (Vec::new(), BTreeSet::new(), Vec::new());
    catch_up.start(Time(0), &mut steps);
    while let Some(step) = steps.pop() {
        let Step::Send { to, message } = step else { continue };
        let answer = match message {
            Message::AskDigests(request) => {
                let votes = to != AHEAD || unvoted == 0;
                unvoted -= u32::from(!votes);
                heard.extend((to == AHEAD && votes).then_some(request.range));
                let digest = |bucket| match splitmix::next(&mut seed) {
                    noise if noise % 10 == 0 => noise,
                    _ => u64::from(to == AHEAD && MISSING.contains(&bucket)),
                };
                let buckets = (0..BUCKETS).map(digest).collect();
                Digests {
                    rpc: request.rpc,
                    range: request.range,
                    buckets,
                    votes,
                    live: GRID_RANGE - 1,
                }
                .into()
            }
            Message::AskList(request) => {
                let bucket = |prefix| bucket_of(&ring, request.range, prefix);
                let buckets = bucket(request.from)..=bucket(request.to);
                listed.extend(buckets.map(|bucket| (request.range, bucket)));
                Listed {
                    rpc: request.rpc,
                    rows: Vec::new(),
                    next: None,
                    votes: true,
                    absent_floor: 0,
                }
                .into()
            }
            other => panic!("unexpected message after an empty listing: {other}"),
        };
        catch_up.message(Time(0), to, answer, &mut steps);
    }
    assert!(!catch_up.is_busy() && !heard.is_empty());
    let of =
        |range: RangeId| listed.iter().filter(|(of, _)| *of == range).map(|(_, at)| *at).collect();
    heard.into_iter().map(of).collect()
}

#[test]
fn a_voter_lists_the_missing_buckets_and_few_others() {
    for (seed, unvoted) in (0..200).zip([0, 1].into_iter().cycle()) {
        for buckets in listed(seed, false, unvoted) {
            assert!(
                buckets.is_superset(&MISSING.into()) && buckets.len() < 8,
                "seed {seed}: {buckets:?}"
            );
        }
    }
}

#[test]
fn a_learner_lists_every_bucket_that_differs_once() {
    for buckets in listed(1, true, 0) {
        assert!(buckets.is_superset(&MISSING.into()) && buckets.len() > 40, "{buckets:?}");
    }
}

#[test]
fn buckets_that_differ_for_a_second_are_not_listed() {
    let ring = Ring::new([5554, 5556, 5558].map(NodeId), 3);
    let mut catch_up = CatchUp::new(ME, ring.clone(), false, Default::default());
    let (mut steps, mut listed, mut now) = (Vec::new(), BTreeSet::new(), Time(0));
    catch_up.start(now, &mut steps);
    while let Some(wake) = catch_up.next_wake() {
        let Some(step) = steps.pop() else {
            now = wake;
            catch_up.wake(now, &mut steps);
            continue;
        };
        let Step::Send { to, message } = step else { continue };
        let (request, buckets) = match message {
            Message::AskGrid(AskGrid(request)) => {
                let buckets = grid_buckets(&ring, request.range);
                (request, buckets)
            }
            Message::AskDigests(request) => (request, BUCKETS),
            Message::AskList(request) => {
                listed.insert((request.from, request.to));
                let (rpc, rows) = (request.rpc, Vec::new());
                let empty = Listed { rpc, rows, next: None, votes: true, absent_floor: 0 };
                catch_up.message(now, to, empty.into(), &mut steps);
                continue;
            }
            other => panic!("unexpected message: {other}"),
        };
        // Each second, tombstones are collected in another third of the buckets.
        let differs = |bucket| bucket == 77 || bucket as u64 % 3 == now.0 / 1_000_000 % 3;
        let buckets = (0..buckets).map(|it| u64::from(to == AHEAD && differs(it))).collect();
        let (rpc, range) = (request.rpc, request.range);
        let digests = Digests { rpc, range, buckets, votes: true, live: GRID_RANGE };
        catch_up.message(now, to, digests.into(), &mut steps);
    }
    assert_eq!(listed, ring.ranges().flat_map(|it| grid_intervals(&ring, it, [77], 0)).collect());
}

#[test]
fn the_small_buckets_of_a_split_ring_share_listings() {
    let mut map = Ring::new([5554, 5556, 5558].map(NodeId), 3).map().successor();
    map.split(8);
    let ring = Ring::of(map).unwrap();
    let keys: Vec<_> = (0..100).map(|number| Key::from(number.to_string().as_str())).collect();
    // A learner lacks every bucket, and a voter every third.
    for (learner, step) in [(true, 1), (false, 3)] {
        let mut catch_up = CatchUp::new(ME, ring.clone(), learner, Default::default());
        let (mut steps, mut missing, mut listings) = (Vec::new(), BTreeSet::new(), 0);
        for range in ring.ranges() {
            missing.extend((0..digest::buckets(&ring, range)).step_by(step).map(|at| (range, at)));
        }
        let (differing, mut repaired) = (missing.clone(), BTreeSet::new());
        catch_up.start(Time(0), &mut steps);
        while let Some(next) = steps.pop() {
            if let Step::Repair { key } = &next {
                repaired.insert(key.clone());
                catch_up.repaired(Time(0), key, true, &mut steps);
            }
            let Step::Send { to, message } = next else { continue };
            let answer = match message {
                Message::AskDigests(AskDigests { rpc, range }) => {
                    let count = digest::buckets(&ring, range);
                    let buckets = (0..count).map(|at| u64::from(to != ME && at % step == 0));
                    let (buckets, live) = (buckets.collect(), count as u64);
                    Digests { rpc, range, buckets, votes: true, live }.into()
                }
                Message::AskList(AskList { rpc, range, from, to: last, .. }) => {
                    listings += usize::from(to == ME);
                    for at in bucket_of(&ring, range, from)..=bucket_of(&ring, range, last) {
                        missing.remove(&(range, at));
                    }
                    // Each key has a write that has reached only one replica.
                    let is_ahead = |key: &&Key| {
                        to == AHEAD
                            && (from..=last).contains(&key.prefix())
                            && !repaired.contains(*key)
                    };
                    let stamp = Stamp { ballot: Ballot { round: 1, node: AHEAD }, version: 1 };
                    let row = |key| Row { key, stamp, expires_at: None, deleted_at: None };
                    let rows = keys.iter().filter(is_ahead).cloned().map(row).collect();
                    Listed { rpc, rows, next: None, votes: true, absent_floor: 0 }.into()
                }
                other => panic!("unexpected message: {other}"),
            };
            catch_up.message(Time(0), to, answer, &mut steps);
        }
        assert_eq!(missing, BTreeSet::new());
        assert!(listings < differing.len() / 10, "{listings} listings");
        for key in &keys {
            let range = ring.range_of_key(key);
            let differs = differing.contains(&(range, bucket_of(&ring, range, key.prefix())));
            assert_eq!(repaired.contains(key), differs, "the repair of {key}");
        }
    }
}
