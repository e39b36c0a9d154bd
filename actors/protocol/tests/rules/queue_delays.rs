//! The queueing delays of saturated links, as parts of the round trips.

use simpledynamo_protocol::{
    overload::{
        queue_delay::QueueStep::{self, Probe, Report, Wait},
        round_trip::{RoundTrip, RoundTrips},
    },
    ring::NodeId,
    time::Time,
};
use std::{ops::RangeInclusive, time::Duration};

const ME: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at(millis: u64) -> Time {
    Time(millis * 1_000)
}

/// Both peers have answered in 1 ms, last at 4 s.
fn measured() -> RoundTrips {
    let mut trips = RoundTrips::default();
    for second in 1..=4 {
        [PEER, THIRD].into_iter().for_each(|peer| trips.add(at(second * 1_000), peer, ms(1)));
    }
    trips
}

/// Lets the link to the peer move at each tick of the detector.
fn saturate(trips: &mut RoundTrips, millis: RangeInclusive<u64>) -> Vec<QueueStep> {
    millis.step_by(25).map(|now| trips.saturated(at(now), PEER)).collect()
}

#[test]
fn the_age_of_a_probe_counts_until_the_link_last_moved() {
    let mut trips = measured();
    trips.suspect(PEER);
    assert_eq!(saturate(&mut trips, 4_100..=4_400)[..3], [Probe, Wait, Report(ms(50))]);
    trips.expire(at(6_000));
    assert_eq!(trips.slowest(), RoundTrip(ms(300)));
    assert_eq!(trips.of(THIRD), RoundTrip(ms(1)));
    trips.add(at(8_000), PEER, ms(1));
    assert!(trips.expire(at(9_400)));
    assert_eq!(trips.slowest(), RoundTrip(ms(1)));
}

#[test]
fn a_pause_between_two_movements_adds_little() {
    for (pause, delay) in [(450, 75), (900, 1)] {
        let mut trips = measured();
        assert_eq!(trips.saturated(at(4_100), PEER), Probe);
        trips.saturated(at(4_100 + pause), PEER);
        assert_eq!(trips.of(PEER), RoundTrip(ms(delay)));
    }
}

#[test]
fn a_peer_that_sends_much_and_answers_nothing_stops_extending_the_waits() {
    let mut trips = measured();
    saturate(&mut trips, 4_000..=6_900);
    assert_eq!(trips.of(PEER), RoundTrip(ms(1_000)));
    assert!(saturate(&mut trips, 7_000..=9_000).iter().all(|step| *step == Wait));
    assert_eq!(trips.of(PEER), RoundTrip(ms(1)));
    trips.add(at(9_010), PEER, ms(1));
    assert_eq!(trips.saturated(at(9_025), PEER), Probe);
}

#[test]
fn the_probes_of_a_queue_are_no_samples_and_renew_no_longer_delay() {
    let mut trips = measured();
    saturate(&mut trips, 4_000..=4_900);
    trips.add(at(4_910), PEER, ms(910));
    for start in (4_925..8_900).step_by(100) {
        let steps = saturate(&mut trips, start..=start + 75);
        assert!(steps.iter().all(|step| !matches!(step, Report(delay) if *delay > ms(75))));
        trips.add(at(start + 80), PEER, ms(80));
    }
    assert_eq!((trips.of(PEER), trips.unloaded()), (RoundTrip(ms(900)), ms(1)));
    trips.expire(at(9_900));
    assert!(trips.of(PEER) < RoundTrip(ms(100)));
}

#[test]
fn only_the_answer_to_the_probe_or_a_later_one_ends_a_measurement() {
    let mut trips = measured();
    assert_eq!(trips.saturated(at(4_100), PEER), Probe);
    trips.add(at(4_110), PEER, ms(20));
    assert_eq!(trips.saturated(at(4_125), PEER), Wait);
    trips.add(at(4_130), PEER, ms(30));
    assert_eq!(trips.saturated(at(4_150), PEER), Probe);
    assert!(trips.of(PEER) < RoundTrip(ms(50)), "a busy link with a short queue counts as slow");
}

#[test]
fn a_growing_queue_has_few_reports_and_a_bounded_delay() {
    let mut trips = measured();
    let mut reports = saturate(&mut trips, 4_000..=6_900);
    reports.retain(|step| matches!(step, Report(_)));
    assert!((6..=10).contains(&reports.len()), "{reports:?}");
    assert_eq!(reports.last(), Some(&Report(ms(1_000))));
}

#[test]
fn a_reported_delay_counts_for_the_chains_across_its_link_while_both_ends_answer() {
    let mut trips = measured();
    trips.reported(at(4_100), [PEER, THIRD], ms(60_000));
    assert_eq!(trips.slowest(), RoundTrip(ms(1_000)));
    assert_eq!(trips.slowest_along(&[ME, PEER, THIRD]), RoundTrip(ms(1_000)));
    assert_eq!(trips.slowest_along(&[ME, PEER, NodeId(4)]), RoundTrip(ms(1)));
    assert_eq!(trips.of(PEER), RoundTrip(ms(1)), "its death must be found as soon as before");
    trips.suspect(THIRD);
    assert_eq!(trips.slowest(), RoundTrip(ms(1)));
    assert_eq!(trips.slowest_along(&[ME, PEER, THIRD]), RoundTrip(ms(1)));
    [PEER, THIRD].into_iter().for_each(|peer| trips.add(at(8_000), peer, ms(1)));
    assert!(trips.expire(at(9_100)));
    assert_eq!(trips.slowest(), RoundTrip(ms(1)));
}
