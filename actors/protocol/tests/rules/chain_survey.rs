//! How long a chain's head waits for members that do not answer its survey.

use crate::fixtures::chain_settings;
use simpledynamo_protocol::{
    chain::{Chain, StoredChains},
    command::Command,
    effect::Effects,
    message::Request,
    overload::round_trip::RoundTrips,
    record::{Key, dedup::OpId},
    register::acceptor::{AcceptorState, VoterState},
    ring::{NodeId, Ring},
    time::{Now, Time},
};
use std::{ops::Range, time::Duration};

/// Returns a head that has forwarded a write at time 0, its tail, and the request timeout.
fn waiting_head() -> (Chain, NodeId, Duration) {
    let (ring, key) = (Ring::new([1, 2, 3].map(NodeId), 3), Key::from("k"));
    let replicas = &ring.locate_client_key(&key).replicas;
    let (head, tail) = (replicas[0], replicas[2]);
    let (settings, stored) = (chain_settings(head, ring.clone()), StoredChains::first(&ring, head));
    let (timeout, start, out) = (settings.request_timeout, Now::default(), &mut Effects::new());
    let mut chain =
        Chain::new(settings, 1, AcceptorState::default(), &stored, VoterState::Voter, start.mono);
    let write = Request {
        op: OpId { router: head, incarnation: 1, seq: 1 },
        attempt: 1,
        done_below: 0,
        record: false,
        key,
        command: Command::IncrBy(1),
        timeout_ms: 60_000,
        expires: u64::MAX,
    };
    chain.message(start, head, write.into(), &mut |_| None, out);
    chain.flush(start, &mut |_| None, out);
    (chain, tail, timeout)
}

/// When the survey ends that an unacknowledged write starts at time 1. All times are in request
/// timeouts. The tail answers probes until `last_probe`.
fn survey_end(stall: Range<u32>, last_probe: u32) -> Option<u32> {
    let (mut chain, tail, timeout) = waiting_head();
    let (start, out) = (Now::default(), &mut Effects::new());
    let at = |time| Time::default() + timeout * time;
    (1..100).find(|&time| {
        // The ticks of a stall are handled at its end, each with the time of its arrival.
        if time >= stall.start {
            stall.clone().for_each(|tick| chain.report_stall(at(tick)..at(stall.end)));
        }
        chain.set_probed([(tail, at(time.min(last_probe)))].into());
        chain.wake(Now { mono: at(time), ..start }, &mut |_| None, out);
        time > 1 && chain.silent_peers(at(time)).is_empty()
    })
}

#[test]
fn a_stall_that_delays_the_survey_is_not_silence() {
    assert_eq!(survey_end(0..0, 0), Some(3));
    assert_eq!(survey_end(1..4, 0), Some(6));
}

#[test]
fn a_stall_that_delays_the_next_probe_is_not_silence() {
    assert_eq!(survey_end(0..0, 3), Some(4));
    assert_eq!(survey_end(3..5, 3), Some(6));
}

#[test]
fn a_stall_before_the_survey_does_not_delay_a_failover() {
    assert_eq!(survey_end(0..1, 0), Some(3));
}

#[test]
fn a_survey_ends_although_a_member_answers_all_probes() {
    assert_eq!(survey_end(0..0, 100), Some(7));
}

#[test]
fn a_survey_goes_on_if_its_time_out_grows() {
    let (mut chain, tail, timeout) = waiting_head();
    let at = |time| Time::default() + timeout * time;
    let mut trips = RoundTrips::default();
    [10, 20].into_iter().for_each(|time| trips.add(at(time), tail, timeout * 3));
    for time in 1..=6 {
        chain.wake(Now { mono: at(time), ..Now::default() }, &mut |_| None, &mut Effects::new());
        chain.set_round_trips(&trips);
    }
    assert!(chain.silent_peers(at(6)).contains(&tail), "the survey of time 1 has ended");
}
