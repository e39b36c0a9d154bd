//! The router's retries: backoff, deadlines, stalls, hedging and resending after a reconnect.

use crate::fixtures::router_config;
use simpledynamo_data::entity::{self, EntityType, EntityTypes, HandlingError, MessageType};
use simpledynamo_protocol::{
    command::{Command, Condition, Expiry, Reply},
    message::{Answer, Holding, Outcome, Reason, Request},
    record::{Key, Value},
    ring::{NodeId, Ring},
    routing::{ANSWER_MARGIN, Config, PeerRole, RETRY_PAUSE, Routing, STALL_MAX, Step, Verdict},
    time::{Now, Time},
};
use std::{ops::Range, time::Duration};

/// The router's node, which is not a replica of the key `x`.
const ROUTER: NodeId = NodeId(5560);
const WALL: u64 = 1_700_000_000_000;

const DEADLINE: Duration = Duration::from_secs(20);

fn ms(ms: u64) -> Time {
    Time(ms * 1000)
}

fn write() -> Command {
    let (value, condition) = (Value::from("a"), Condition::Always);
    Command::Set { value, condition, expiry: Expiry::Clear, get: false }
}

struct Fixture {
    routing: Routing,
    replicas: Vec<NodeId>,
    steps: Vec<Step>,
}

impl Fixture {
    /// A router that never hedges, with one write submitted at time 0.
    fn new(deadline: Duration, suspected: impl Fn(NodeId) -> bool) -> Fixture {
        Fixture::hedging(Duration::MAX, deadline, suspected)
    }

    fn hedging(hedge: Duration, deadline: Duration, suspected: impl Fn(NodeId) -> bool) -> Fixture {
        Fixture::with(false, hedge, deadline, suspected)
    }

    fn with(
        chains: bool,
        hedge: Duration,
        deadline: Duration,
        suspected: impl Fn(NodeId) -> bool,
    ) -> Fixture {
        let ring = Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3);
        let key = Key::from("x");
        let replicas = ring.replicas_of(&key);
        let config = Config { hedge, chains, ..router_config(deadline) };
        let mut routing = Routing::new(ROUTER, 1, ring, config);
        let mut steps = Vec::new();
        let now = Now { mono: Time(0), wall: WALL, micros: 0, steady: WALL };
        routing.submit(now, key, write(), suspected, &mut steps);
        Fixture { routing, replicas, steps }
    }

    fn take_requests(&mut self) -> Vec<(NodeId, Request)> {
        let request = |step| match step {
            Step::Request { to, request, .. } => Some((to, request)),
            _ => None,
        };
        std::mem::take(&mut self.steps).into_iter().filter_map(request).collect()
    }

    fn take_verdict(&mut self) -> Option<Verdict> {
        std::mem::take(&mut self.steps).into_iter().find_map(|step| match step {
            Step::Finish { verdict, .. } => Some(verdict),
            _ => None,
        })
    }

    fn answer(&mut self, now: Time, outgoing: &(NodeId, Request), outcome: Outcome) {
        let Request { op, attempt, .. } = outgoing.1;
        let answer = Answer { op, attempt, outcome };
        self.routing.answer(now, outgoing.0, answer, |_| false, &mut self.steps);
    }

    /// Fires timers until the operation ends. Returns all attempts and the end time.
    fn run(
        &mut self,
        suspected: impl Fn(NodeId) -> bool + Copy,
    ) -> (Vec<(Time, Request, NodeId)>, Time) {
        let mut attempts: Vec<_> =
            self.take_requests().into_iter().map(|(to, request)| (Time(0), request, to)).collect();
        loop {
            let now = self.routing.next_wake().expect("an operation in flight");
            self.routing.wake(now, suspected, &mut self.steps);
            for step in std::mem::take(&mut self.steps) {
                match step {
                    Step::Request { to, request, .. } => attempts.push((now, request, to)),
                    Step::Finish { .. } => return (attempts, now),
                    Step::Query { .. } | Step::TimedOut { .. } => {}
                }
            }
        }
    }
}

#[test]
fn a_write_is_not_sent_to_a_suspected_node_while_a_trusted_replica_is_left() {
    let replicas = Fixture::new(DEADLINE, |_| false).replicas;
    for trusted in &replicas {
        let suspected = |node| node != *trusted;
        let (attempts, _) = Fixture::new(DEADLINE, suspected).run(suspected);
        assert!(attempts.len() > 3);
        assert!(attempts.iter().all(|(_, _, to)| to == trusted), "{attempts:?}");
    }
    let suspected = |node| node == replicas[0];
    let (attempts, _) = Fixture::new(DEADLINE, suspected).run(suspected);
    let order: Vec<_> = attempts.iter().map(|(_, _, to)| *to).take(4).collect();
    assert_eq!(order, [replicas[1], replicas[2], replicas[1], replicas[2]]);
}

#[test]
fn while_all_are_suspected_all_are_tried_in_ring_order() {
    let mut fx = Fixture::new(DEADLINE, |_| true);
    let (attempts, _) = fx.run(|_| true);
    let order: Vec<_> = attempts.iter().map(|(_, _, to)| *to).take(3).collect();
    assert_eq!(order, fx.replicas);
}

#[test]
fn the_backoff_doubles_per_cycle_up_to_a_limit() {
    let (attempts, _) = Fixture::new(DEADLINE, |_| false).run(|_| false);
    let pauses: Vec<_> =
        attempts.windows(2).map(|pair| pair[1].0.since(pair[0].0).as_millis()).take(16).collect();
    let expected =
        [100, 100, 100, 200, 200, 200, 400, 400, 400, 800, 800, 800, 1_600, 1_600, 1_600, 1_600];
    assert_eq!(pauses, expected);
}

#[test]
fn a_coordinator_gives_up_before_its_router() {
    for deadline in [100, 250, 2_000, 20_000].map(Duration::from_millis) {
        let (attempts, ended) = Fixture::new(deadline, |_| false).run(|_| false);
        assert_eq!(ended, Time(0) + deadline);
        for (sent, request, _) in attempts {
            let left = ended.since(sent);
            let timeout = Duration::from_millis(u64::from(request.timeout_ms));
            let early = left.saturating_sub(timeout);
            assert!(early >= ANSWER_MARGIN.min(left) && early >= left / 10, "{left:?} {timeout:?}");
        }
    }
}

#[test]
fn every_attempt_carries_the_same_expiry() {
    let (attempts, _) = Fixture::new(DEADLINE, |_| false).run(|_| false);
    assert!(attempts.iter().all(|(_, request, _)| request.expires == WALL + 1_800_000));
}

#[test]
fn a_stall_extends_the_timeout_and_the_deadline() {
    let mut fx = Fixture::new(Duration::from_secs(2), |_| false);
    let first = fx.take_requests();
    fx.routing.discount_stall(Duration::from_secs(5));
    // The timeout is not due right after the stall: the answer may be waiting unread.
    fx.routing.wake(ms(5_099), |_| false, &mut fx.steps);
    assert!(fx.steps.is_empty());
    fx.answer(ms(5_099), &first[0], Outcome::Done { reply: Reply::Ok, recorded: true });
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Ok)));

    let mut fx = Fixture::new(Duration::from_secs(2), |_| false);
    fx.routing.discount_stall(Duration::from_secs(5));
    assert_eq!(fx.run(|_| false).1, ms(7_000));
}

#[test]
fn a_stall_does_not_count_as_silence_of_the_coordinator() {
    let mut fx = Fixture::new(Duration::from_secs(2), |_| false);
    fx.take_requests();
    fx.routing.discount_stall(Duration::from_secs(5));
    fx.routing.wake(ms(5_100), |_| false, &mut fx.steps);
    let [Step::TimedOut { node, sent, .. }, ..] = fx.steps[..] else { panic!("{:?}", fx.steps) };
    assert_eq!((node, sent), (fx.replicas[0], ms(5_000)));
}

#[test]
fn the_extension_for_stalls_is_limited() {
    let mut fx = Fixture::new(Duration::from_secs(2), |_| false);
    for _ in 1..=10 {
        fx.routing.discount_stall(Duration::from_secs(10));
    }
    let now = ms(100_000);
    fx.routing.wake(now, |_| false, &mut fx.steps);
    assert_eq!(fx.take_verdict(), Some(Verdict::Unknown));

    let mut fx = Fixture::new(Duration::from_secs(2), |_| false);
    fx.routing.discount_stall(Duration::from_secs(3_600));
    assert_eq!(fx.run(|_| false).1, Time(0) + Duration::from_secs(2) + STALL_MAX);
}

#[test]
fn rejections_are_retried_immediately_for_one_cycle_and_then_paced() {
    let mut fx = Fixture::new(DEADLINE, |_| false);
    let mut requests = fx.take_requests();
    for expected in 1..3 {
        let outcome = Outcome::NotProposed(Reason::Overloaded);
        fx.answer(ms(expected), &requests[0], outcome);
        requests = fx.take_requests();
        assert_eq!(requests[0].0, fx.replicas[expected as usize]);
    }
    fx.answer(ms(3), &requests[0], Outcome::NotProposed(Reason::Overloaded));
    assert!(fx.take_requests().is_empty());
    assert_eq!(fx.routing.next_wake(), Some(ms(3) + RETRY_PAUSE));
}

#[test]
fn not_applied_is_reported_only_if_every_attempt_was_not_proposed() {
    let ends = [
        (Outcome::NotProposed(Reason::NoQuorum), Verdict::NotApplied(Reason::NoQuorum)),
        // The request is too old to deduplicate, so an earlier attempt may have been applied.
        (Outcome::NotProposed(Reason::Stale), Verdict::Unknown),
        (Outcome::Unknown, Verdict::Unknown),
    ];
    for (outcome, expected) in ends {
        let mut fx = Fixture::new(Duration::from_millis(100), |_| true);
        let (mut result, mut now) = (None, Time(0));
        while result.is_none() {
            let mut requests = Vec::new();
            for step in std::mem::take(&mut fx.steps) {
                match step {
                    Step::Request { to, request, .. } => requests.push((to, request)),
                    Step::Finish { verdict, .. } => result = Some(verdict),
                    Step::Query { .. } | Step::TimedOut { .. } => {}
                }
            }
            if let Some(outgoing) = requests.first() {
                fx.answer(now, outgoing, outcome.clone());
            } else if let Some(at) = fx.routing.next_wake() {
                now = at;
                fx.routing.wake(now, |_| true, &mut fx.steps);
            }
        }
        assert_eq!(result, Some(expected), "{outcome:?}");
    }
}

/// A router that has measured a latency of 1 ms, and has just sent another request.
fn measured() -> (Fixture, (NodeId, Request)) {
    let mut fx = Fixture::hedging(Duration::from_millis(10), DEADLINE, |_| false);
    for at in 0..10 {
        let outgoing = fx.take_requests().pop().unwrap();
        assert_eq!(outgoing.0, fx.replicas[0]);
        fx.answer(ms(at * 10 + 1), &outgoing, done());
        fx.steps.clear();
        let now = Now { mono: ms(at * 10 + 10), wall: WALL, micros: 0, steady: WALL };
        fx.routing.submit(now, Key::from("x"), write(), |_| false, &mut fx.steps);
    }
    let outgoing = fx.take_requests().pop().unwrap();
    (fx, outgoing)
}

fn done() -> Outcome {
    Outcome::Done { reply: Reply::Ok, recorded: true }
}

#[test]
fn a_late_request_at_a_silent_node_is_hedged_once() {
    let (mut fx, first) = measured();
    let at = fx.routing.next_wake().unwrap();
    assert_eq!(at, ms(110), "submitted at 100 ms, plus the minimum hedge delay");
    fx.routing.wake(at, |_| false, &mut fx.steps);
    let hedge = fx.take_requests().pop().expect("a request to a second coordinator");
    assert_eq!((hedge.0, hedge.1.attempt, hedge.1.op), (fx.replicas[1], 2, first.1.op));
    assert!(hedge.1.record, "a second attempt is recorded");
    fx.routing.wake(ms(150), |_| false, &mut fx.steps);
    assert!(fx.steps.is_empty(), "no second hedge, and no timeout yet");
    fx.answer(ms(151), &hedge, done());
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Ok)));
    assert_eq!(fx.routing.next_wake(), Some(ms(200)), "the first attempt can still time out");
    fx.routing.wake(ms(200), |_| false, &mut fx.steps);
    let timed_out = Step::TimedOut {
        op: first.1.op,
        node: first.0,
        role: PeerRole::Coordinator,
        sent: ms(100),
    };
    assert_eq!(std::mem::take(&mut fx.steps), [timed_out]);
    fx.routing.wake(ms(900), |_| false, &mut fx.steps);
    assert!(fx.steps.is_empty(), "each timeout is reported once");
}

#[test]
fn a_message_with_a_slow_handler_is_not_hedged() {
    for (handler_millis, attempts) in [(1, 2), (10, 1)] {
        let message = MessageType::new("Price", |_| Err(HandlingError::Newer));
        message.figures.note_inline_time(Duration::from_millis(handler_millis));
        let cart =
            EntityType { name: "cart", version: 0, messages: vec![message], show: |_, _| None };
        let entities = EntityTypes::new([cart]).unwrap().bounded();
        let hedge = Duration::from_millis(10);
        let ring = Ring::new([1, 2, 3].map(NodeId), 3);
        let key = entity::key("cart", "a");
        let replicas = ring.replicas_of(&key);
        let config = Config { hedge, entities, ..router_config(DEADLINE) };
        let routing = Routing::new(ROUTER, 1, ring, config);
        let mut fx = Fixture { routing, replicas, steps: Vec::new() };
        let ask = |fx: &mut Fixture, mono| {
            let command = entity::command_once(&key, "Price", b"", b"id");
            let now = Now { mono, wall: WALL, micros: 0, steady: WALL };
            fx.routing.submit(now, key.clone(), command, |_| false, &mut fx.steps)
        };
        ask(&mut fx, ms(0));
        let first = fx.take_requests().pop().unwrap();
        fx.answer(ms(1), &first, done());
        let op = ask(&mut fx, ms(100));
        fx.routing.wake(ms(150), |_| false, &mut fx.steps);
        assert_eq!(fx.routing.attempts(op), attempts);
    }
}

#[test]
fn a_late_request_at_a_responsive_node_is_not_hedged() {
    let (mut fx, first) = measured();
    for at in (104..190).step_by(5) {
        fx.routing.heard(ms(at), first.0);
        fx.routing.wake(ms(at + 1), |_| false, &mut fx.steps);
    }
    assert!(fx.take_requests().is_empty());
    fx.routing.wake(ms(205), |_| false, &mut fx.steps);
    assert!(fx.steps.is_empty(), "the node is not reported as timed out");
}

/// A router that sent a request at 100 ms, and resent it after a reconnect at 120 ms.
fn sent_twice() -> (Fixture, (NodeId, Request), (NodeId, Request)) {
    let (mut fx, first) = measured();
    fx.routing.heard(ms(119), first.0);
    fx.routing.reconnected(ms(120), first.0, &mut fx.steps);
    let again = fx.take_requests().pop().expect("a second attempt");
    assert_eq!((again.0, again.1.attempt, again.1.op), (first.0, 2, first.1.op));
    assert!(again.1.record, "the second attempt is recorded");
    (fx, first, again)
}

#[test]
fn an_unanswered_request_is_resent_after_a_reconnect() {
    let (mut fx, first, again) = sent_twice();
    let other = fx.replicas[1];
    fx.routing.reconnected(ms(121), other, &mut fx.steps);
    assert!(fx.take_requests().is_empty(), "no request went to {other}");
    for attempt in 3..=9 {
        fx.routing.reconnected(ms(122), first.0, &mut fx.steps);
        let next = fx.take_requests().pop().expect("one resend per reconnect");
        assert_eq!((next.0, next.1.attempt), (first.0, attempt));
    }
    fx.routing.reconnected(ms(123), first.0, &mut fx.steps);
    assert!(fx.take_requests().is_empty(), "resends are limited");
    fx.answer(ms(124), &again, done());
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Ok)));
    fx.routing.reconnected(ms(125), first.0, &mut fx.steps);
    assert!(fx.take_requests().is_empty(), "nothing is in flight");
}

#[test]
fn a_reconnect_with_the_tail_resends_to_the_head() {
    let mut fx = Fixture::with(true, Duration::MAX, DEADLINE, |_| false);
    let &[head, middle, tail] = fx.replicas.as_slice() else { panic!("{:?}", fx.replicas) };
    assert_eq!(fx.take_requests().pop().map(|(to, _)| to), Some(head));
    fx.routing.reconnected(ms(1), middle, &mut fx.steps);
    assert!(fx.take_requests().is_empty(), "{middle} never answers routers");
    for (attempt, node) in [(2, tail), (3, head)] {
        fx.routing.reconnected(ms(2), node, &mut fx.steps);
        let again = fx.take_requests().pop().map(|(to, request)| (to, request.attempt));
        assert_eq!(again, Some((head, attempt)));
    }
}

#[test]
fn a_resend_does_not_extend_the_time_of_a_slow_coordinator() {
    let (mut fx, first, _) = sent_twice();
    let mut others = Vec::new();
    for at in (125..5_190).step_by(5) {
        fx.routing.heard(ms(at), first.0);
        if at == 2_000 {
            fx.routing.reconnected(ms(at), first.0, &mut fx.steps);
            assert_eq!(fx.take_requests().len(), 1);
        }
        fx.routing.wake(ms(at + 1), |_| false, &mut fx.steps);
        others.extend(fx.take_requests().into_iter().map(|(to, _)| (at, to)));
    }
    let [(at, to)] = others.as_slice() else { panic!("{others:?}") };
    assert!((5_099..5_205).contains(at), "a quarter of the deadline after the first: {at}");
    assert_eq!(*to, fx.replicas[1]);
}

#[test]
fn a_coordinator_that_rejects_one_of_two_attempts_keeps_the_other() {
    for second_first in [false, true] {
        let (mut fx, first, again) = sent_twice();
        let (one, other) = if second_first { (&again, &first) } else { (&first, &again) };
        let rejected = || Outcome::NotProposed(Reason::Overloaded);
        fx.answer(ms(121), one, rejected());
        assert!(fx.take_requests().is_empty(), "the coordinator keeps the operation");
        for at in (122..1_000).step_by(5) {
            fx.routing.heard(ms(at), first.0);
            fx.routing.wake(ms(at), |_| false, &mut fx.steps);
        }
        assert!(fx.take_requests().is_empty(), "it keeps the operation while it is responsive");
        fx.answer(ms(1_000), other, rejected());
        let next = fx.take_requests().pop().expect("a retry after both attempts were rejected");
        assert_eq!(next.0, fx.replicas[1]);
    }
}

#[test]
fn a_coordinator_that_rejects_every_attempt_is_abandoned_immediately() {
    let (mut fx, first, again) = sent_twice();
    fx.routing.reconnected(ms(121), first.0, &mut fx.steps);
    let third = fx.take_requests().pop().expect("a third attempt");
    assert_eq!(third.1.attempt, 3, "as many as there are replicas");
    for outgoing in [&first, &again, &third] {
        assert!(fx.take_requests().is_empty());
        fx.answer(ms(122), outgoing, Outcome::NotProposed(Reason::Overloaded));
    }
    assert_eq!(fx.take_requests().pop().map(|(to, _)| to), Some(fx.replicas[1]));
}

#[test]
fn resends_do_not_change_the_order_of_coordinators() {
    let mut fx = Fixture::new(DEADLINE, |_| false);
    for at in 1..=3 {
        fx.routing.reconnected(ms(at), fx.replicas[0], &mut fx.steps);
    }
    assert_eq!(fx.take_requests().len(), 4);
    let (attempts, _) = fx.run(|_| false);
    let order: Vec<_> = attempts.iter().map(|(_, _, to)| *to).take(3).collect();
    assert_eq!(order, [fx.replicas[1], fx.replicas[2], fx.replicas[0]]);
}

#[test]
fn repeated_reconnects_give_a_silent_node_no_more_time() {
    for hedge in [false, true] {
        let (mut fx, first) = if hedge { measured() } else { unmeasured() };
        let begun = if hedge { 100 } else { 0 };
        let mut others = Vec::new();
        for at in begun + 1..begun + 150 {
            if at % 5 == 0 && at < begun + 10 || at % 30 == 0 {
                fx.routing.reconnected(ms(at), first.0, &mut fx.steps);
            }
            fx.routing.wake(ms(at), |_| false, &mut fx.steps);
            let requests = fx.take_requests().into_iter().filter(|(to, _)| *to != first.0);
            others.extend(requests.map(|(to, _)| (at - begun, to)));
        }
        let after = if hedge { 15 } else { 100 };
        assert_eq!(others.first(), Some(&(after, fx.replicas[1])), "hedges: {hedge}");
    }
}

fn unmeasured() -> (Fixture, (NodeId, Request)) {
    let mut fx = Fixture::new(DEADLINE, |_| false);
    let outgoing = fx.take_requests().pop().unwrap();
    (fx, outgoing)
}

#[test]
fn a_stall_extends_both_of_two_attempts() {
    let (mut fx, first, _) = sent_twice();
    fx.routing.heard(ms(215), first.0);
    fx.routing.discount_stall(Duration::from_secs(6));
    fx.routing.wake(ms(6_230), |_| false, &mut fx.steps);
    assert!(fx.take_requests().is_empty(), "{} was abandoned", first.0);
}

#[test]
fn an_answer_to_another_local_router_counts_from_its_arrival() {
    let (mut fx, first) = measured();
    for at in (104..190).step_by(5) {
        fx.routing.heard_elsewhere(ms(at), first.0);
        fx.routing.wake(ms(at + 1), |_| false, &mut fx.steps);
    }
    assert!(fx.take_requests().is_empty(), "the node is responsive");
    fx.routing.heard_elsewhere(ms(120), first.0);
    assert_eq!(
        fx.routing.last_heard(first.0),
        Some(ms(189)),
        "a late report does not move the time back"
    );
    let (mut fx, first) = measured();
    // A response at the time of the request came before it.
    fx.routing.heard_elsewhere(ms(100), first.0);
    assert_eq!(Vec::from_iter(fx.routing.overdue(ms(150))), [first.0]);
    fx.routing.wake(ms(200), |_| false, &mut fx.steps);
    let timed_out = Step::TimedOut {
        op: first.1.op,
        node: first.0,
        role: PeerRole::Coordinator,
        sent: ms(100),
    };
    assert_eq!(
        fx.steps.first(),
        Some(&timed_out),
        "an answer from before the request does not count"
    );
}

#[test]
fn a_request_is_not_hedged_to_a_suspected_node() {
    let (mut fx, first) = measured();
    let suspected = |node| node != first.0;
    fx.routing.wake(ms(112), suspected, &mut fx.steps);
    assert!(fx.take_requests().is_empty());
    assert_eq!(fx.routing.next_wake(), Some(ms(200)));
}

#[test]
fn an_unknown_message_ends_once_no_attempt_can_apply_it() {
    let unsupported = || Outcome::NotProposed(Reason::Unsupported);
    let mut fx = Fixture::new(DEADLINE, |_| false);
    for at in 1..=3 {
        let request = fx.take_requests().pop().expect("each replica is asked");
        fx.answer(ms(at), &request, unsupported());
    }
    assert_eq!(fx.take_verdict(), Some(Verdict::NotApplied(Reason::Unsupported)));

    // An earlier attempt is unanswered, and its replica may know the message after a restart.
    let (mut fx, _unanswered, mut request) = sent_twice();
    for at in [121, 122, 123] {
        fx.answer(ms(at), &request, unsupported());
        fx.routing.wake(ms(at), |_| false, &mut fx.steps);
        assert!(!fx.steps.iter().any(|step| matches!(step, Step::Finish { .. })));
        request = fx.take_requests().pop().unwrap_or(request);
    }
}

#[test]
fn an_unknown_message_waits_for_a_suspected_replica_only_if_that_was_asked() {
    for was_asked in [false, true] {
        let dead = Fixture::new(DEADLINE, |_| false).replicas[0];
        let suspected = |node: NodeId| node == dead;
        let mut fx = Fixture::new(DEADLINE, |node| !was_asked && suspected(node));
        if was_asked {
            fx.routing.wake(ms(1_000), suspected, &mut fx.steps);
        }
        for _ in 0..2 {
            let (to, Request { op, attempt, .. }) = fx.take_requests().pop().unwrap();
            assert_ne!(to, dead);
            let answer = Answer { op, attempt, outcome: Outcome::NotProposed(Reason::Unsupported) };
            fx.routing.answer(ms(1_001), to, answer, suspected, &mut fx.steps);
        }
        let refusal = Verdict::NotApplied(Reason::Unsupported);
        assert_eq!(fx.take_verdict(), (!was_asked).then_some(refusal));
    }
}

const SHORT_DEADLINE: Duration = Duration::from_secs(2);

/// Advances the time while `node` answers probes. Returns the first step other than a time-out.
fn first_step(fx: &mut Fixture, node: NodeId, times: Range<u64>) -> Option<(u64, Step)> {
    times.step_by(10).find_map(|at| {
        fx.routing.heard(ms(at), node);
        fx.routing.wake(ms(at), |_| false, &mut fx.steps);
        fx.steps.drain(..).find(|it| !matches!(it, Step::TimedOut { .. })).map(|step| (at, step))
    })
}

#[test]
fn a_held_request_stays_at_its_coordinator_until_the_reports_end() {
    let mut fx = Fixture::new(SHORT_DEADLINE, |_| false);
    let (node, Request { op, attempt, .. }) = fx.take_requests().pop().unwrap();
    for report in (250..=5_000).step_by(250) {
        assert_eq!(first_step(&mut fx, node, report - 250..report), None);
        fx.routing.held(ms(report), node, Holding { op, attempt });
    }
    fx.routing.held(ms(5_200), fx.replicas[1], Holding { op, attempt });
    let (at, step) = first_step(&mut fx, node, 5_000..7_000).unwrap();
    assert!(matches!(step, Step::Request { to, .. } if to == fx.replicas[1]), "{step:?}");
    assert_eq!(at, 5_500, "a quarter of the deadline after the last report");
}

#[test]
fn a_request_that_its_holder_refuses_is_not_tried_elsewhere() {
    let mut fx = Fixture::new(SHORT_DEADLINE, |_| false);
    let sent = fx.take_requests().pop().unwrap();
    fx.routing.held(ms(250), sent.0, Holding { op: sent.1.op, attempt: 1 });
    fx.answer(ms(300), &sent, Outcome::NotProposed(Reason::Overloaded));
    assert_eq!(fx.take_verdict(), Some(Verdict::NotApplied(Reason::Overloaded)));
}

/// A followed write that is in doubt at its deadline.
fn in_doubt() -> (Fixture, Request) {
    let mut fx = Fixture::new(SHORT_DEADLINE, |_| false);
    let first = fx.take_requests().pop().unwrap().1;
    fx.routing.follow(first.op);
    assert_eq!(fx.run(|_| false).1, Time(0) + SHORT_DEADLINE);
    assert_eq!(fx.routing.in_flight(), 1);
    (fx, first)
}

#[test]
fn a_followed_operation_keeps_its_id_and_its_result_until_the_end_of_its_lifetime() {
    let (mut fx, first) = in_doubt();
    let (attempts, ended) = fx.run(|_| false);
    assert_eq!((ended, fx.routing.in_flight()), (Time(0) + SHORT_DEADLINE + STALL_MAX, 0));
    assert!(attempts.len() > 15);
    for (_, request, _) in attempts {
        assert_eq!((request.op, request.expires), (first.op, first.expires));
        assert!(request.record && request.done_below <= first.op.seq);
    }

    let (mut fx, _) = in_doubt();
    fx.routing.wake(Time(0) + SHORT_DEADLINE + RETRY_PAUSE, |_| false, &mut fx.steps);
    let late = fx.take_requests().pop().unwrap();
    fx.answer(ms(2_100), &late, done());
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Ok)));
}

#[test]
fn an_abandoned_operation_sends_no_further_attempt() {
    let (mut fx, first) = in_doubt();
    fx.routing.abandon(first.op, &mut fx.steps);
    assert_eq!(fx.take_verdict(), Some(Verdict::Unknown));
    fx.routing.wake(ms(5_000), |_| false, &mut fx.steps);
    assert!(fx.take_requests().is_empty());
}
