//! Overload control: the admission queue and its window, round trips, pacing and write throttling.

use simpledynamo_protocol::{
    message::Backlog,
    overload::{
        admission::{AdmissionQueue, Demand, Permits, RESERVE, WAIT_MAX, WAITERS_MAX},
        backlog::{BacklogKind, BacklogMonitor, Reading, WRITE_RATE_MIN, WriteRate},
        fair_share::Allowance,
        pacing::Pacer,
        round_trip::{RoundTrip, RoundTrips},
        window::{AdmissionWindow, WINDOW_IDLE, WINDOW_MIN},
    },
    ring::NodeId,
    time::Time,
};
use std::{collections::VecDeque, time::Duration};

const TARGET: Duration = ms(50);
const READ: Demand = Demand { keys: 1, is_write: false };
const WRITE: Demand = Demand { keys: 1, is_write: true };
const PEER: NodeId = NodeId(5556);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at(millis: u64) -> Time {
    Time(millis * 1_000)
}

fn queue() -> AdmissionQueue<u32> {
    AdmissionQueue::new(AdmissionWindow::new(4_096, TARGET))
}

fn full_queue() -> (AdmissionQueue<u32>, Vec<Permits>) {
    let mut queue = queue();
    let permits = Vec::from_iter(std::iter::from_fn(|| queue.try_admit(WRITE)).take(1_000));
    assert_eq!(permits.len(), WINDOW_IDLE);
    (queue, permits)
}

/// The waiters whose wait ends now, each with whether it is admitted.
fn decided(queue: &mut AdmissionQueue<u32>, now: Time) -> Vec<(u32, bool)> {
    let decisions = std::iter::from_fn(|| queue.decide_next(now));
    decisions.map(|(item, decision)| (item, decision.permits.is_some())).collect()
}

#[test]
fn waiters_are_admitted_by_age_as_permits_return() {
    let (mut queue, mut permits) = full_queue();
    for (item, since, demand) in [(1, 10, WRITE), (2, 20, READ), (3, 30, WRITE), (0, 5, WRITE)] {
        queue.enqueue(at(since), demand, item).unwrap();
    }
    assert_eq!(decided(&mut queue, at(40)), []);
    for item in 0..4 {
        queue.release(permits.pop().unwrap());
        assert_eq!(queue.try_admit(WRITE), None, "a newcomer overtakes");
        assert_eq!(decided(&mut queue, at(40)), [(item, true)]);
    }
}

/// Queues adaptive waiters that arrive at these times, and admits as many as possible at `now`.
fn admission_order(arrivals: &[u32], now: u64) -> Vec<u32> {
    let mut queue = queue();
    for &since in arrivals {
        queue.enqueue_adaptive(at(since.into()), WRITE, since).unwrap();
    }
    decided(&mut queue, at(now)).into_iter().map(|(item, _)| item).collect()
}

#[test]
fn a_standing_queue_admits_the_newest_commands_first() {
    assert_eq!(admission_order(&[0, 100, 200], 600), [0, 100, 200]);
    assert_eq!(admission_order(&[0, 100, 200, 1_200], 1_400), [1_200, 200, 100, 0]);
    // A client that has outwaited the usual time-outs gets every other turn.
    assert_eq!(admission_order(&[0, 100, 4_000, 4_100], 5_500), [0, 4_100, 100, 4_000]);
}

#[test]
fn no_command_starts_just_before_a_usual_time_out() {
    for time_out in [1_000, 2_000, 3_000, 5_000] {
        assert_eq!(admission_order(&[0], time_out - 301), [0]);
        for now in [time_out - 300, time_out, time_out + 99] {
            assert_eq!(admission_order(&[0], now), [0; 0], "{now}");
        }
        assert_eq!(admission_order(&[0], time_out + 100), [0]);
    }
}

#[test]
fn a_batch_that_keeps_growing_is_still_refused_in_time() {
    let (mut queue, _) = full_queue();
    let mut batch = queue.enqueue_adaptive(at(0), WRITE, 0).unwrap();
    for now in (1_000..=10_000).step_by(1_000) {
        batch = queue.refresh(batch, at(now)).unwrap();
    }
    assert_eq!(decided(&mut queue, at(0) + WAIT_MAX), [(0, false)]);
}

#[test]
fn adaptive_waiters_take_no_turn_of_ordered_work() {
    let mut queue = queue();
    queue.enqueue_adaptive(at(0), WRITE, 0).unwrap();
    queue.enqueue(at(100), WRITE, 1).unwrap();
    queue.enqueue(at(200), WRITE, 2).unwrap();
    queue.enqueue_adaptive(at(1_200), WRITE, 3).unwrap();
    assert_eq!(decided(&mut queue, at(1_300)), [3, 1, 2, 0].map(|item| (item, true)));
}

#[test]
fn an_overtaken_command_is_refused_no_earlier_than_in_order_of_arrival() {
    let (mut queue, mut permits) = full_queue();
    queue.enqueue_adaptive(at(0), WRITE, 0).unwrap();
    queue.enqueue_adaptive(at(1_200), WRITE, 1).unwrap();
    queue.release(permits.pop().unwrap());
    assert_eq!(decided(&mut queue, at(1_300)), [(1, true)]);
    assert_eq!(decided(&mut queue, at(1_199) + WAIT_MAX), []);
    assert_eq!(decided(&mut queue, at(1_200) + WAIT_MAX), [(0, false)]);
}

#[test]
fn a_long_wait_and_a_full_queue_end_in_refusals() {
    let (mut queue, _) = full_queue();
    queue.enqueue(at(0), READ, 1).unwrap();
    queue.enqueue(at(1), WRITE, 2).unwrap();
    assert_eq!(decided(&mut queue, at(0) + (WAIT_MAX - ms(1))), []);
    assert_eq!(decided(&mut queue, at(1) + WAIT_MAX), [(1, false), (2, false)]);
    (0..WAITERS_MAX).for_each(|_| queue.enqueue(at(2), READ, 3).unwrap());
    assert_eq!(queue.enqueue(at(2), WRITE, 4), Err(4));
}

#[test]
fn a_large_transaction_leaves_half_of_the_window() {
    let mut queue = queue();
    queue.try_admit(Demand { keys: 65_536, is_write: true }).unwrap();
    assert_eq!(queue.in_use(), WINDOW_IDLE / 2);
    assert!(queue.try_admit(READ).is_some());
}

#[test]
fn permits_of_stuck_work_expire_and_are_not_released_twice() {
    let (mut queue, stuck) = full_queue();
    queue.tick(at(500), TARGET);
    assert!(!queue.has_room());
    queue.tick(at(1_000), TARGET);
    queue.try_admit(READ).unwrap();
    stuck.into_iter().for_each(|permits| queue.release(permits));
    assert_eq!(queue.in_use(), 1);
}

#[test]
fn throttled_writes_keep_their_rate_and_delay_no_read() {
    let mut queue = queue();
    queue.throttle_writes(Some(100));
    (0..1_000).for_each(|item| queue.enqueue(at(0), WRITE, item).unwrap());
    let mut admitted = 0;
    for now in (5..=2_000).step_by(5).map(at) {
        queue.tick(now, TARGET);
        while let Some((_, decision)) = queue.decide_next(now) {
            queue.release(decision.permits.unwrap());
            admitted += 1;
        }
        let read = queue.try_admit(READ).unwrap();
        queue.release(read);
    }
    assert!((199..=201).contains(&admitted), "{admitted}");
}

fn admit_light(queue: &mut AdmissionQueue<u32>, demand: Demand, key: usize) -> Option<Permits> {
    queue.try_admit_light(demand, || format!("k{key}").as_str().into())
}

#[test]
fn light_work_passes_the_queue_within_the_reserve() {
    let (mut queue, _) = full_queue();
    queue.enqueue(at(0), WRITE, 0).unwrap();
    let fill =
        |queue: &mut _| Vec::from_iter((0..99).map_while(|at| admit_light(queue, WRITE, at)));
    let held = fill(&mut queue);
    assert_eq!((held.len(), queue.in_use()), (RESERVE, WINDOW_IDLE + RESERVE));
    queue.release(held[0]);
    assert_eq!(fill(&mut queue).len(), 1);
    queue.tick(at(500), TARGET);
    queue.tick(at(1_000), TARGET);
    assert_eq!(fill(&mut queue).len(), RESERVE, "stuck work keeps the reserve");
    held.into_iter().skip(1).for_each(|permits| queue.release(permits));
    assert_eq!(fill(&mut queue), []);
}

#[test]
fn neither_a_hot_key_nor_throttled_writes_take_the_reserve() {
    let (mut queue, _) = full_queue();
    assert_eq!((0..99).map_while(|_| admit_light(&mut queue, WRITE, 0)).count(), RESERVE / 4);
    queue.throttle_writes(Some(100));
    assert_eq!(admit_light(&mut queue, WRITE, 1), None);
    assert!(admit_light(&mut queue, READ, 1).is_some());
}

/// Simulates 300 clients in a closed loop, whose work has so many keys. Returns whether a client with
/// one key per `period` admissions is always light.
fn stays_light(keys: usize, period: usize) -> bool {
    let (mut queue, permits) = full_queue();
    let demand = Demand { keys, is_write: true };
    let mut allowances = [Allowance::default(); 300];
    for (client, allowance) in (0..).zip(&mut allowances) {
        queue.spend(allowance, keys);
        queue.enqueue(at(0), demand, client).unwrap();
    }
    permits.into_iter().for_each(|permits| queue.release(permits));
    let mut running = VecDeque::new();
    let mut bystander = Allowance::default();
    (0..6_000).all(|turn| {
        running.extend(std::iter::from_fn(|| queue.decide_next(at(0))));
        let (client, decision) = running.pop_front().unwrap();
        queue.release(decision.permits.unwrap());
        assert!(!queue.spend(&mut allowances[client as usize], keys), "a heavy client is light");
        queue.enqueue(at(0), demand, client).unwrap();
        turn % period != 0 || queue.spend(&mut bystander, 1)
    })
}

#[test]
fn a_client_is_light_below_half_of_an_equal_share_of_keys() {
    assert!(stays_light(1, 650));
    assert!(!stays_light(1, 550));
    assert!(stays_light(50, 13));
    assert!(!stays_light(50, 11));
}

#[test]
fn the_operations_of_a_transaction_share_their_time_in_queues() {
    let settled = |operations: usize, capacity: usize, links: Duration| {
        let mut window = AdmissionWindow::new(4_096, TARGET);
        window.set_target(TARGET + links, false);
        window.set_steady_target(TARGET + links);
        for now in (50..3_000).step_by(50).map(at) {
            let latency = Duration::from_secs_f64(window.size() as f64 / capacity as f64);
            (0..operations * window.size()).for_each(|_| window.sample(latency));
            window.note_return(window.size());
            window.tick(now, window.size());
        }
        window.size()
    };
    assert!((1_000..1_050).contains(&settled(1, 20_000, ms(0))));
    assert!((500..550).contains(&settled(4, 20_000, ms(0))));
    assert_eq!(settled(4, 4_000, ms(0)), WINDOW_IDLE);
    assert!((500..550).contains(&settled(4, 4_000, ms(100))));
}

/// Runs full windows against a cluster that completes `capacity` operations a second.
fn converge(windows: &mut [AdmissionWindow], capacity: u64) -> Duration {
    let mut latency = Duration::ZERO;
    for now in (5..60_000).step_by(5).map(at) {
        let in_flight: usize = windows.iter().map(AdmissionWindow::size).sum();
        latency = Duration::from_micros(in_flight as u64 * 1_000_000 / capacity);
        for window in &mut *windows {
            window.sample(latency);
            window.note_return(window.size());
            window.tick(now, window.size());
        }
    }
    latency
}

#[test]
fn windows_converge_to_the_target_latency_and_to_equal_sizes() {
    for capacity in [5_000, 50_000] {
        let mut windows = [(); 2].map(|()| AdmissionWindow::new(4_096, TARGET));
        windows[1].sample(20 * TARGET);
        windows[1].tick(at(1_000), 0);
        assert_eq!(windows[1].size(), WINDOW_IDLE / 2);
        let latency = converge(&mut windows, capacity);
        assert!((ms(45)..ms(60)).contains(&latency), "{capacity}: {latency:?}");
        let [one, other] = windows.map(|window| window.size());
        assert!(one.abs_diff(other) <= one / 5, "{capacity}: {one}, {other}");
    }
}

#[test]
fn quick_reads_of_unfinished_transactions_do_not_double_the_window() {
    let (mut queue, permits) = full_queue();
    queue.sample(ms(1));
    queue.tick(at(50), TARGET);
    assert!(queue.window().size() < WINDOW_IDLE * 9 / 8);
    permits.into_iter().for_each(|permits| queue.release(permits));
    queue.sample(ms(1));
    queue.tick(at(100), TARGET);
    assert!(queue.window().size() >= 2 * WINDOW_IDLE);
}

#[test]
fn a_window_has_limits_and_grows_only_with_evidence() {
    let mut slow = [AdmissionWindow::new(4_096, TARGET)];
    converge(&mut slow, 50);
    assert_eq!(slow[0].size(), WINDOW_MIN);
    let mut fast = [AdmissionWindow::new(4_096, TARGET)];
    converge(&mut fast, 10_000_000);
    assert_eq!(fast[0].size(), 4_096);
    let [mut window] = fast;
    window.tick(at(70_000), 0);
    window.tick(at(71_000), WINDOW_IDLE);
    assert_eq!(window.size(), WINDOW_IDLE, "an unused window stays large");
    window.tick(at(72_000), WINDOW_IDLE);
    assert_eq!(window.size(), WINDOW_IDLE, "the window grows while nothing ends");
}

#[test]
fn queues_do_not_raise_the_target_of_a_saturated_node() {
    let mut window = AdmissionWindow::new(4_096, TARGET);
    window.set_target(2 * TARGET, true);
    assert_eq!(window.target(), TARGET);
    let mut windows = [window];
    converge(&mut windows, 50);
    windows[0].set_target(2 * TARGET, true);
    assert_eq!(windows[0].target(), 2 * TARGET);
    let (mut without_waiters, _) = full_queue();
    without_waiters.tick(at(5), 2 * TARGET);
    assert_eq!(without_waiters.window().target(), TARGET);
}

#[test]
fn the_estimate_follows_a_slow_link_but_not_one_stall() {
    let mut trips = RoundTrips::default();
    (1..=4).for_each(|second| trips.add(at(second * 1_000), PEER, ms(1)));
    // A peer that was paused answers twenty probes at once.
    (1..=20).rev().for_each(|n| trips.add(at(7_000), PEER, ms(n * 100)));
    assert_eq!(trips.of(PEER), RoundTrip(ms(1)));
    assert_eq!(trips.slowest().timeout(ms(100)), ms(100));
    (8..=9).for_each(|second| trips.add(at(second * 1_000), PEER, ms(120)));
    assert_eq!(trips.slowest().timeout(ms(100)), ms(360));
    assert_eq!(trips.slowest_of([NodeId(5558)].into_iter()), RoundTrip::default());
    trips.suspect(PEER);
    assert_eq!(trips.slowest(), RoundTrip::default(), "a dead peer extends the waits");
    assert!(trips.expire(at(14_000)));
    assert_eq!(trips.of(PEER), RoundTrip::default());
}

#[test]
fn the_limit_of_a_survey_ignores_only_the_stalls_of_one_replica() {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let limit = |second: &[u64], third: &[u64], deadline| {
        let mut trips = RoundTrips::default();
        for (poll, (second, third)) in (1..).zip(second.iter().zip(third)) {
            trips.add(at(poll * 1_000), replicas[1], ms(*second));
            trips.add(at(poll * 1_000), replicas[2], ms(*third));
        }
        trips.survey_limit(&replicas, ms(deadline))
    };
    let stalls = [2, 700, 400, 2];
    assert_eq!(limit(&[5; 4], &stalls, 2_000), ms(500));
    assert_eq!(limit(&[5; 4], &stalls, 30_000), ms(7_500));
    assert_eq!(limit(&[5; 2], &[900; 2], 2_000), ms(900), "a distant replica");
    assert_eq!(limit(&[2, 300, 300, 2], &stalls, 2_000), ms(1_800), "a busy cluster");
}

#[test]
fn a_storm_of_requests_causes_few_runs_and_a_later_request_runs_at_once() {
    let (mut pacer, mut runs) = (Pacer::default(), 0);
    for now in (0..60_000).step_by(50).map(at) {
        pacer.request(now);
        runs += u32::from(pacer.take_due(now));
    }
    assert!((8..=12).contains(&runs), "{runs}");
    assert!(pacer.take_due(at(70_000)), "the last request is lost");
    for now in [100_000, 100_250] {
        pacer.request(at(now));
        assert!(pacer.take_due(at(now)));
    }
}

/// Runs five minutes of writers that offer `offered` keys a second, whose backlog starts at `size`
/// and is worked off at 1,000 a second. Returns its largest size and the lowest write limit.
fn run_backlog(offered: u32, mut size: u64) -> (u64, Option<u32>) {
    let (mut monitor, mut rate) = (BacklogMonitor::default(), WriteRate::default());
    let (mut written, mut limit, mut largest, mut lowest) = (0, None::<u32>, 0, None);
    for second in 1..300 {
        let writes = u64::from(limit.map_or(offered, |limit| limit.min(offered)));
        written += writes;
        size = (size + writes).saturating_sub(1_000);
        let reading = Reading { kind: BacklogKind::Expiry, size, is_behind: size > 2_000 };
        monitor.update([reading]).into_iter().for_each(|report| rate.report(report));
        limit = rate.tick(at(second * 1_000), written);
        largest = largest.max(size);
        lowest = lowest.into_iter().chain(limit).min();
    }
    (largest, lowest)
}

#[test]
fn writers_slow_down_to_the_rate_of_the_background_work() {
    let (largest, lowest) = run_backlog(3_000, 0);
    assert!(largest < 12_000, "{largest}");
    assert!(lowest.is_some_and(|limit| limit > 500), "{lowest:?}");
}

#[test]
fn a_large_backlog_that_shrinks_slows_no_writer() {
    assert_eq!(run_backlog(900, 1_000_000).1, None);
}

#[test]
fn the_write_limit_has_a_floor_and_ends_with_the_reports() {
    let mut rate = WriteRate::default();
    rate.report(Backlog { is_growing: true });
    assert_eq!(rate.tick(at(1_000), 10), Some(WRITE_RATE_MIN));
    assert_eq!(rate.tick(at(2_000), 20), None);
}
