//! Rounds of the proposer. A round is abandoned immediately if no quorum is possible, soon after a
//! refusal, and otherwise at its timeout. The proposer reports an outcome before the router's
//! deadline.

use crate::{
    fixtures::{TIMEOUT, proposer_config, router_config},
    stores::live,
};
use simpledynamo_protocol::{
    command::{Command, Condition, Expiry, Reply, TypedCommand},
    effect::{Effect, Effects},
    message::{
        Accept, Accepted, Differs, Message, NoVote, Outcome, Prepare, Promise, Reason, Refused,
        Request, Round, RpcId, State, StoredRecord,
    },
    overload::hold::HOLD_MAX,
    overload::{proximity::Distances, round_trip::RoundTrips},
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::{DedupTable, Finished, OpId, Watermarks},
    },
    register::proposer::{CachedState, LAST_REPLICA_WAIT, Proposer},
    ring::{NodeId, Ring},
    routing::{self, Routing, Step, Verdict},
    time::{Now, Time},
};
use std::time::Duration;

const ME: NodeId = NodeId(5554);
const B: NodeId = NodeId(5558);
const C: NodeId = NodeId(5560);
const ROUTER: NodeId = NodeId(5562);

const WALL: u64 = 1_700_000_000_000;

fn key() -> Key {
    Key::from("x")
}

fn at(ms: u64) -> Now {
    Now { mono: Time(ms * 1000), wall: WALL + ms, micros: 0, steady: WALL + ms }
}

fn set(value: &str) -> Command {
    let (value, condition) = (Value::from(value), Condition::Always);
    Command::Set { value, condition, expiry: Expiry::Clear, get: false }
}

fn request(timeout_ms: u32) -> Request {
    Request {
        op: OpId { router: ROUTER, incarnation: 1, seq: 1 },
        attempt: 1,
        done_below: 1,
        record: false,
        key: key(),
        command: set("a"),
        timeout_ms,
        expires: WALL + 1_000_000,
    }
}

fn ballot(round: u64) -> Ballot {
    Ballot { round, node: ME }
}

/// A proposer, the messages of its last step, and all its answers.
struct Fixture {
    proposer: Proposer,
    sent: Vec<(NodeId, Message)>,
    begins: u64,
    answers: Vec<Outcome>,
    expirations: usize,
}

impl Fixture {
    fn new(cached: CachedState) -> Fixture {
        let config = proposer_config(ME, &[ME, B, C]);
        let proposer = Proposer::new(key(), config, cached, RpcId::default(), 7);
        Fixture { proposer, sent: Vec::new(), begins: 0, answers: Vec::new(), expirations: 0 }
    }

    /// Returns a proposer whose write is in phase 1 of ballot 1, with only the local promise.
    fn preparing() -> Fixture {
        let mut fx = Fixture::new(CachedState::default());
        fx.request(0, request(2_000));
        assert_eq!(fx.begins, 1);
        fx.message(0, ME, Promise { key: key(), ballot: ballot(1), record: None });
        fx
    }

    /// Returns a proposer that has sent the accepts for a write under ballot 1.
    fn accepting() -> Fixture {
        let owned = CachedState { owned: Some(ballot(1)), record: None, chosen: true };
        let mut fx = Fixture::new(owned);
        fx.request(0, request(2_000));
        assert!(fx.sent.iter().all(|(_, message)| matches!(message, Message::Accept(_))));
        assert_eq!(fx.sent.len(), 3);
        fx
    }

    fn request(&mut self, ms: u64, request: Request) {
        let mut out = Effects::new();
        self.proposer.request(at(ms), request, &mut out);
        self.apply(out);
    }

    fn message(&mut self, ms: u64, from: NodeId, message: impl Into<Message>) {
        let mut out = Effects::new();
        self.proposer.message(at(ms), from, message.into(), &mut out);
        self.apply(out);
    }

    fn wake(&mut self, now: Time) {
        let mut out = Effects::new();
        self.proposer.wake(Now { mono: now, wall: WALL, micros: 0, steady: WALL }, &mut out);
        self.apply(out);
    }

    fn resend(&mut self, node: NodeId) {
        let mut out = Effects::new();
        self.proposer.resend(node, &mut out);
        self.apply(out);
    }

    fn apply(&mut self, out: Effects) {
        self.sent.clear();
        for effect in out {
            match effect {
                Effect::Send { message: Message::Answer(answer), .. } => {
                    self.answers.push(answer.outcome);
                }
                Effect::Send { to, message } => self.sent.push((to, message)),
                Effect::List { .. } | Effect::Note(_) => {}
                Effect::Begin { .. } => self.begins += 1,
                Effect::Expired(keys) => self.expirations += keys.len(),
                Effect::Claimed(..) => {}
                Effect::Persist(_) => unreachable!("coordinators write nothing"),
            }
        }
    }

    fn no_vote(&mut self, ms: u64, from: NodeId, round: u64) {
        let (round, reason) = (Round::Ballot(ballot(round)), Reason::Learning);
        self.message(ms, from, NoVote { key: key(), round, reason });
    }

    fn refused(&mut self, ms: u64, from: NodeId) {
        let promised = Ballot { round: 5, node: C };
        self.message(ms, from, Refused { key: key(), ballot: ballot(1), promised });
    }

    /// Makes B and C refuse the accept of `round`. Returns whether a new ballot begins immediately.
    fn preempt(&mut self, round: u64) -> bool {
        let (begun, refused) = (self.begins, ballot(round));
        for from in [B, C] {
            let promised = Ballot { round, node: C };
            self.message(5, from, Refused { key: key(), ballot: refused, promised });
        }
        self.begins > begun
    }

    /// Completes the write under this round, and starts the next write.
    fn complete_write(&mut self, round: u64) {
        for from in [ME, B] {
            self.message(5, from, Promise { key: key(), ballot: ballot(round), record: None });
        }
        for from in [ME, B] {
            let stamp = Stamp { ballot: ballot(round), version: 1 };
            self.message(5, from, Accepted { key: key(), stamp });
        }
        assert!(self.proposer.is_idle());
        let op = OpId { router: ROUTER, incarnation: 1, seq: round };
        self.request(5, Request { op, ..request(2_000) });
    }

    fn accepted(&mut self, ms: u64, from: NodeId) {
        let stamp = Stamp { ballot: ballot(1), version: 1 };
        self.message(ms, from, Accepted { key: key(), stamp });
    }
}

fn done() -> Outcome {
    Outcome::Done { reply: Reply::Ok, recorded: true }
}

#[test]
fn a_non_voter_does_not_shorten_the_round() {
    for mut fx in [Fixture::preparing(), Fixture::accepting()] {
        fx.no_vote(3, B, 1);
        assert_eq!(fx.proposer.next_wake(), Some(Time(0) + TIMEOUT));
    }
}

#[test]
fn a_replica_with_another_ring_map_shortens_the_round() {
    for mut fx in [Fixture::preparing(), Fixture::accepting()] {
        let (round, reason) = (Round::Ballot(ballot(1)), Reason::NotReplica);
        fx.message(3, B, NoVote { key: key(), round, reason });
        assert_eq!(fx.proposer.next_wake(), Some(at(3).mono + LAST_REPLICA_WAIT));
    }
}

#[test]
fn a_former_replica_reports_only_unproposed_writes_as_not_applied() {
    let not_applied = Outcome::NotProposed(Reason::NotReplica);
    for (mut fx, outcome) in
        [(Fixture::preparing(), not_applied), (Fixture::accepting(), Outcome::Unknown)]
    {
        let mut out = Effects::new();
        fx.proposer.reconfigure(at(3), proposer_config(ME, &[B, C, ROUTER]), Vec::new(), &mut out);
        fx.apply(out);
        assert_eq!(fx.answers, [outcome]);
        assert!(fx.proposer.is_idle());
    }
}

#[test]
fn only_replicas_that_have_not_answered_get_a_message_again() {
    let owned = CachedState { owned: Some(ballot(1)), record: None, chosen: true };
    let get = || Request { command: Command::Get, ..request(2_000) };
    for (cached, request) in [
        (CachedState::default(), request(2_000)),
        (owned.clone(), request(2_000)),
        (owned, get()),
        (CachedState::default(), get()),
    ] {
        let mut fx = Fixture::new(cached);
        fx.request(0, request);
        if fx.begins > 0 {
            fx.message(0, ME, Promise { key: key(), ballot: ballot(1), record: None });
        }
        let first: Vec<_> = fx.sent.iter().filter(|(to, _)| *to != ME).cloned().collect();
        let until = fx.proposer.next_wake();
        for sent in &first {
            fx.resend(sent.0);
            assert_eq!(fx.sent, std::slice::from_ref(sent));
        }
        for other in [ME, ROUTER] {
            fx.resend(other);
            assert!(fx.sent.is_empty(), "nothing is sent to {other}");
        }
        assert_eq!(fx.proposer.next_wake(), until, "the round does not last longer");
    }
    let mut fx = Fixture::accepting();
    fx.accepted(3, B);
    fx.no_vote(4, C, 1);
    for answered in [B, C] {
        fx.resend(answered);
        assert!(fx.sent.is_empty(), "{answered} has answered");
    }
    fx.accepted(5, ME);
    fx.resend(C);
    assert!(fx.sent.is_empty(), "nothing is in flight");
}

#[test]
fn a_reconnect_does_not_query_a_replica_that_a_thrifty_read_skipped() {
    let mut fx = Fixture::new(CachedState::default());
    fx.proposer.set_thrifty(true);
    fx.request(0, Request { command: Command::Get, ..request(2_000) });
    assert!(fx.sent.iter().all(|(to, _)| *to != C));
    fx.resend(C);
    assert!(fx.sent.is_empty());
    fx.resend(B);
    assert_eq!(fx.sent.len(), 1);
}

#[test]
fn a_refusal_shortens_the_wait_for_the_other_replicas() {
    for mut fx in [Fixture::preparing(), Fixture::accepting()] {
        fx.refused(3, B);
        assert_eq!(fx.proposer.next_wake(), Some(at(3).mono + LAST_REPLICA_WAIT));
    }
}

#[test]
fn a_round_that_cannot_reach_a_quorum_ends_immediately() {
    for mut fx in [Fixture::preparing(), Fixture::accepting()] {
        let begun = fx.begins;
        fx.no_vote(3, B, 1);
        fx.no_vote(4, C, 1);
        let backoff = fx.proposer.next_wake().expect("a backoff");
        assert!(backoff < at(4).mono + TIMEOUT / 2, "{backoff}");
        fx.wake(backoff);
        assert_eq!(fx.begins, begun + 1, "a new ballot begins");
    }
}

#[test]
fn a_preempted_owner_retries_immediately_once_and_then_backs_off() {
    let mut fx = Fixture::accepting();
    fx.refused(3, B);
    fx.refused(3, C);
    assert_eq!(fx.begins, 1, "the first retry is immediate");
    let promise = |from: NodeId| (from, Promise { key: key(), ballot: ballot(6), record: None });
    for (from, promise) in [promise(ME), promise(B)] {
        fx.message(4, from, promise);
    }
    assert!(fx.sent.iter().all(|(_, message)| matches!(message, Message::Accept(_))));
    for from in [B, C] {
        let promised = Ballot { round: 7, node: C };
        fx.message(5, from, Refused { key: key(), ballot: ballot(6), promised });
    }
    assert_eq!(fx.begins, 1, "the second retry backs off");
    let backoff = fx.proposer.next_wake().expect("a backoff");
    assert!(backoff > at(5).mono);
    fx.wake(backoff);
    assert_eq!(fx.begins, 2);
    assert!(fx.answers.is_empty());
}

#[test]
fn one_success_does_not_reset_the_backoff() {
    let mut fx = Fixture::accepting();
    assert!(fx.preempt(1), "the first retry is immediate");
    fx.complete_write(2);
    assert!(!fx.preempt(2), "the second retry backs off");
    let backoff = fx.proposer.next_wake().expect("a backoff");
    fx.wake(backoff);
    fx.complete_write(3);
    assert!(!fx.preempt(3), "the third retry backs off too");
}

#[test]
fn a_vote_counts_after_a_late_no_vote_to_the_prepare_of_the_same_ballot() {
    let mut fx = Fixture::accepting();
    fx.no_vote(1, C, 1);
    fx.accepted(2, C);
    fx.no_vote(3, B, 1);
    fx.accepted(4, ME);
    assert_eq!(fx.answers, [done()]);
}

#[test]
fn a_late_no_vote_does_not_cancel_a_vote() {
    let mut fx = Fixture::accepting();
    fx.accepted(1, C);
    fx.no_vote(2, C, 1);
    fx.no_vote(3, B, 1);
    fx.accepted(4, ME);
    assert_eq!(fx.answers, [done()]);
}

#[test]
fn an_expired_request_is_refused_as_stale() {
    let mut fx = Fixture::new(CachedState::default());
    fx.request(10, Request { expires: WALL + 9, ..request(2_000) });
    assert_eq!(fx.answers, [Outcome::NotProposed(Reason::Stale)]);
    assert!(fx.sent.is_empty() && fx.begins == 0 && fx.proposer.is_idle());
    fx.request(10, Request { expires: WALL + 10, ..request(2_000) });
    assert_eq!(
        (fx.answers.len(), fx.begins),
        (1, 1),
        "a request that has not expired starts a round"
    );
}

/// The key's record may have forgotten the operation by then.
#[test]
fn a_request_that_expires_while_the_host_is_suspended_is_not_proposed() {
    let (mut fx, mut out) = (Fixture::preparing(), Effects::new());
    let resumed = Now { steady: request(0).expires + 1, ..at(1) };
    let promise = Promise { key: key(), ballot: ballot(1), record: None };
    fx.proposer.message(resumed, B, promise.into(), &mut out);
    fx.apply(out);
    assert_eq!(fx.answers, [Outcome::NotProposed(Reason::NoQuorum)]);
    assert_eq!(fx.sent, []);
}

#[test]
fn a_request_that_runs_out_of_time_before_its_accept_is_not_proposed() {
    let mut fx = Fixture::new(CachedState::default());
    fx.request(0, request(30));
    fx.message(0, ME, Promise { key: key(), ballot: ballot(1), record: None });
    assert_eq!(fx.proposer.next_wake(), Some(at(30).mono));
    fx.wake(at(30).mono);
    assert_eq!(fx.answers, [Outcome::NotProposed(Reason::NoQuorum)]);
}

/// Runs a write through a router and the only surviving replica of three, in simulated time.
fn with_two_dead(cached: CachedState, deadline: Duration, latency: u64) -> Verdict {
    let ring = Ring::new([ME, B, C], 3);
    let config = routing::Config { hedge: TIMEOUT, ..router_config(deadline) };
    let mut routing = Routing::new(ROUTER, 1, ring, config);
    let suspected = |node| node != ME;
    let mut fx = Fixture::new(cached);
    let mut steps = Vec::new();
    let now = |us: u64| Now {
        mono: Time(us),
        wall: WALL + us / 1000,
        micros: 0,
        steady: WALL + us / 1000,
    };
    routing.submit(now(0), key(), set("a"), suspected, &mut steps);
    let (mut us, mut begun, mut sent_to_dead) = (0, 0, 0);
    let mut requests = Vec::new();
    let mut answers: Vec<(u64, _)> = Vec::new();
    while us < 10_000_000 {
        for step in std::mem::take(&mut steps) {
            match step {
                Step::Request { to, request, .. } => {
                    assert_eq!(to, ME);
                    requests.push((us + latency, request));
                }
                Step::Finish { verdict, .. } => return verdict,
                Step::Query { .. } | Step::TimedOut { .. } => {}
            }
        }
        us += 500;
        let mut out = Effects::new();
        requests.retain(|(when, request)| {
            let due = *when <= us;
            if due {
                fx.proposer.request(now(us), request.clone(), &mut out);
            }
            !due
        });
        fx.proposer.wake(now(us), &mut out);
        while out.iter().any(|effect| matches!(effect, Effect::Begin { .. })) {
            out.retain(|effect| !matches!(effect, Effect::Begin { .. }));
            begun += 1;
            let promise = Promise { key: key(), ballot: ballot(10 + begun), record: None };
            fx.proposer.message(now(us), ME, promise.into(), &mut out);
        }
        for effect in out {
            let Effect::Send { to, message } = effect else { continue };
            match message {
                Message::Answer(answer) => answers.push((us + latency, answer)),
                Message::Accept(Accept { record, key }) if to == ME => {
                    let stamp = record.stamp;
                    let mut none = Effects::new();
                    let vote = Accepted { key, stamp }.into();
                    fx.proposer.message(now(us), ME, vote, &mut none);
                    assert!(none.is_empty(), "one vote is not a quorum");
                }
                Message::Accept(_) | Message::Prepare(Prepare { .. }) => sent_to_dead += 1,
                other => panic!("unexpected message: {other}"),
            }
        }
        answers.retain(|(when, answer)| {
            let due = *when <= us;
            if due {
                routing.answer(Time(us), ME, answer.clone(), suspected, &mut steps);
            }
            !due
        });
        if routing.next_wake().is_some_and(|at| at <= Time(us)) {
            routing.wake(Time(us), suspected, &mut steps);
        }
    }
    panic!("no verdict; {sent_to_dead} messages to dead replicas");
}

#[test]
fn with_two_replicas_dead_an_unproposed_write_is_not_applied() {
    for deadline in [250, 2_000, 5_000] {
        for latency in [0, 1_000, 5_000] {
            let verdict =
                with_two_dead(CachedState::default(), Duration::from_millis(deadline), latency);
            let expected = Verdict::NotApplied(Reason::NoQuorum);
            assert_eq!(verdict, expected, "deadline {deadline} ms, latency {latency} µs");
        }
    }
}

#[test]
fn with_two_replicas_dead_an_owners_write_has_an_unknown_outcome() {
    let owned = CachedState { owned: Some(ballot(1)), record: None, chosen: true };
    assert_eq!(with_two_dead(owned, Duration::from_millis(2_000), 1_000), Verdict::Unknown);
}

/// An owner's read finds no agreement and writes its state back. Acknowledgments of that state's
/// original write may still be in flight. They must not confirm the read, because another node may
/// have taken over the key since.
#[test]
fn an_old_acknowledgment_does_not_confirm_a_later_write_back() {
    let mut fx = Fixture::accepting();
    fx.accepted(1, ME);
    fx.accepted(2, B);
    assert_eq!(fx.answers, [done()]);
    let mut get = request(2_000);
    (get.command, get.op.seq) = (Command::Get, 2);
    fx.request(3, get);
    let newer = Record {
        stamp: Stamp { ballot: Ballot { round: 5, node: C }, version: 2 },
        datum: Datum::Tombstone { at: WALL },
        dedup: DedupTable::default(),
        pages: None,
    };
    let Some((_, Message::Query(query))) = fx.sent.first().cloned() else {
        panic!("expected a query: {:?}", fx.sent)
    };
    let state = |stored| State { key: key(), rpc: query.rpc, stored };
    let old = Stamp { ballot: ballot(1), version: 1 };
    fx.message(4, ME, state(StoredRecord::Same(old)));
    fx.message(4, B, state(StoredRecord::Record(newer)));
    fx.wake(at(4).mono + LAST_REPLICA_WAIT);
    let proposed: Vec<_> = fx
        .sent
        .iter()
        .filter_map(|(_, message)| match message {
            Message::Accept(accept) => Some(accept.record.stamp),
            _ => None,
        })
        .collect();
    assert!(proposed.iter().all(|stamp| *stamp != old), "{proposed:?}");
    fx.message(16, ME, Accepted { key: key(), stamp: old });
    fx.message(16, C, Accepted { key: key(), stamp: old });
    assert_eq!(fx.answers, [done()], "an old acknowledgment confirmed the read");
}

/// A thrifty read whose two answers differ queries the third replica. If that replica is dead but
/// not yet suspected, the read must not wait for a full round timeout.
#[test]
fn a_thrifty_read_waits_only_briefly_for_the_third_replica() {
    let record = Record {
        stamp: Stamp { ballot: ballot(1), version: 2 },
        datum: Datum::Tombstone { at: WALL },
        dedup: DedupTable::default(),
        pages: None,
    };
    let mut fx = Fixture::new(CachedState { owned: None, record: Some(record), chosen: true });
    fx.proposer.set_thrifty(true);
    fx.request(0, Request { command: Command::Get, ..request(2_000) });
    let Some((_, Message::Query(query))) = fx.sent.first().cloned() else {
        panic!("expected a query: {:?}", fx.sent)
    };
    let queried = |fx: &Fixture| fx.sent.iter().map(|(to, _)| *to).collect::<Vec<_>>();
    assert_eq!(queried(&fx), [ME, B]);
    let state = |stored| State { key: key(), rpc: query.rpc, stored };
    fx.message(1, ME, state(StoredRecord::Same(Stamp { ballot: ballot(1), version: 2 })));
    fx.message(2, B, state(StoredRecord::Nothing));
    assert_eq!(queried(&fx), [C], "two differ, so the third is queried");
    assert_eq!(fx.proposer.next_wake(), Some(at(2).mono + LAST_REPLICA_WAIT));
    let begun = fx.begins;
    fx.wake(at(2).mono + LAST_REPLICA_WAIT);
    assert_eq!(fx.begins, begun + 1, "a ballot begins for the write-back");
    // If one of the first two replicas is silent, the quorum needs the third replica, so the
    // proposer waits for it for the full timeout.
    let mut silent = Fixture::new(CachedState::default());
    silent.proposer.set_thrifty(true);
    silent.request(0, Request { command: Command::Get, ..request(2_000) });
    silent.message(1, ME, state(StoredRecord::Nothing));
    let late = silent.proposer.next_wake().expect("a timer for querying the third replica");
    silent.wake(late);
    assert_eq!(silent.proposer.next_wake(), Some(late + TIMEOUT));
}

#[test]
fn a_thrifty_query_goes_to_the_nearest_other_replica() {
    let mut round_trips = RoundTrips::default();
    round_trips.add(Time(0), B, Duration::from_millis(120));
    round_trips.add(Time(0), C, Duration::from_millis(50));
    let mut fx = Fixture::new(CachedState::default());
    fx.proposer.set_thrifty(true);
    fx.proposer.set_proximity(Distances::default().update(&round_trips, false));
    fx.request(0, Request { command: Command::Get, ..request(2_000) });
    assert_eq!(Vec::from_iter(fx.sent.iter().map(|(to, _)| *to)), [ME, C]);
}

/// Sends `command` to a proposer without a ballot, whose local replica holds `local`.
fn with_hint(command: Command, local: Option<Record>) -> Fixture {
    let (mut fx, mut out) = (Fixture::new(CachedState::default()), Effects::new());
    let request = Request { command, ..request(2_000) };
    fx.proposer.request_with_hint(at(0), request, |_| local, &mut out);
    fx.apply(out);
    fx
}

/// Answers the proposer's query from two replicas.
fn show(fx: &mut Fixture, record: Option<Record>) {
    let Some((_, Message::Query(query))) = fx.sent.first().cloned() else { panic!("no query") };
    for from in [B, C] {
        let stored = record.clone().map_or(StoredRecord::Nothing, StoredRecord::Record);
        fx.message(1, from, State { key: key(), rpc: query.rpc, stored });
    }
}

#[test]
fn a_command_that_changes_nothing_needs_no_ballot() {
    let (value, condition) = (Value::from("b"), Condition::IfAbsent);
    let set_if_absent = Command::Set { value, condition, expiry: Expiry::Clear, get: false };
    for (command, record, reply) in
        [(Command::Del, None, Reply::Int(0)), (set_if_absent, Some(live(1, 1)), Reply::Nil)]
    {
        let mut fx = with_hint(command, record.clone());
        show(&mut fx, record);
        assert_eq!((fx.begins, fx.answers), (0, vec![Outcome::Done { reply, recorded: false }]));
    }
    assert_eq!(with_hint(Command::Del, Some(live(1, 1))).begins, 1);
}

/// The record alone would admit the late write. Only the router's watermark makes it stale.
#[test]
fn a_late_write_below_the_watermark_does_not_block_the_reads_behind_it() {
    let (late, mut record) = (request(2_000), live(1, 1));
    record.dedup.record(OpId { seq: 2, ..late.op }, 1, &Reply::Ok);
    let cached = CachedState { owned: Some(ballot(1)), record: Some(record.clone()), chosen: true };
    let (mut fx, mut watermarks) = (Fixture::new(cached), Watermarks::default());
    watermarks.raise(ROUTER, Finished { incarnation: 1, routers: 1, below: 3 });
    fx.proposer.set_watermarks(watermarks);
    fx.request(0, late);
    show(&mut fx, Some(record));
    assert_eq!(fx.answers, [Outcome::NotProposed(Reason::Stale)]);
    assert!(fx.proposer.is_idle());
}

/// The local replica has an unchosen record, so each conditional accept on it would be declined.
#[test]
fn a_read_of_an_expired_key_prepares_after_a_declined_conditional_accept() {
    let datum = Datum::Live { value: Value::from("v"), expires_at: Some(WALL - 1) };
    let expired = |version| Some(Record { datum: datum.clone(), ..live(1, version) });
    let mut fx = Fixture::new(CachedState::default());
    fx.proposer.set_responsive(|_| true);
    fx.request(0, Request { command: Command::Get, ..request(2_000) });
    show(&mut fx, expired(2));
    fx.message(2, ME, Promise { key: key(), ballot: ballot(2), record: expired(3) });
    assert!(matches!(fx.sent[0].1, Message::AcceptIf(_)), "{:?}", fx.sent);
    for from in [B, C] {
        fx.message(3, from, Differs { key: key(), ballot: ballot(2) });
    }
    fx.message(4, ME, Promise { key: key(), ballot: ballot(3), record: expired(3) });
    assert!(matches!(fx.sent[0].1, Message::Prepare(_)), "{:?}", fx.sent);
}

#[test]
fn an_outdated_hint_decides_no_reply() {
    let mut fx = with_hint(Command::Del, None);
    assert_eq!((fx.begins, fx.answers.len()), (0, 0));
    show(&mut fx, Some(live(1, 1)));
    assert_eq!((fx.begins, fx.answers.len()), (1, 0));
}

/// Returns an owner with a write in flight, and a queue of `count` requests.
fn with_queue(count: u64, command: &Command) -> Fixture {
    let mut fx = Fixture::accepting();
    let accepts = fx.sent.clone();
    for seq in 2..2 + count {
        let op = OpId { router: ROUTER, incarnation: 1, seq };
        fx.request(0, Request { op, command: command.clone(), ..request(2_000) });
    }
    fx.sent = accepts;
    fx
}

impl Fixture {
    fn complete_round(&mut self, ms: u64) {
        let mut proposals = self.sent.iter().filter_map(|(_, message)| message.proposal());
        let stamp = proposals.next().unwrap().1.stamp;
        [ME, B].into_iter().for_each(|from| self.message(ms, from, Accepted { key: key(), stamp }));
    }

    fn reports(&self) -> usize {
        let is_report = |it: &&(NodeId, Message)| matches!(it.1, Message::Holding(_));
        self.sent.iter().filter(is_report).inspect(|(to, _)| assert_eq!(*to, ROUTER)).count()
    }
}

#[test]
fn completed_rounds_renew_the_waiting_requests_up_to_a_limit() {
    let mut fx = with_queue(1_000, &set("b"));
    let limit = u64::try_from(HOLD_MAX.as_millis()).unwrap();
    for ms in (1_500..limit).step_by(1_500) {
        fx.complete_round(ms);
        assert_eq!(fx.reports(), fx.proposer.waiting(), "at {ms}");
        assert!(fx.answers.iter().all(|it| matches!(it, Outcome::Done { .. })), "at {ms}");
    }
    fx.complete_round(limit);
    assert_eq!(fx.answers.len(), 1_001);
    assert_eq!(fx.answers[1_000], Outcome::NotProposed(Reason::Overloaded));
}

#[test]
fn a_round_that_no_quorum_answers_renews_nothing() {
    for responders in [&[][..], &[ME], &[B], &[B, C]] {
        let mut fx = with_queue(1, &set("b"));
        let mut reports = 0;
        for &from in responders {
            fx.refused(300, from);
            reports += fx.reports();
        }
        fx.wake(Time(0) + Duration::from_millis(900));
        assert_eq!(reports + fx.reports() > 0, responders.len() == 2, "{responders:?}");
    }
}

#[test]
fn scripts_end_a_round_by_their_steps() {
    let script = "for i = 1, 100000 do end return redis.call('APPEND', KEYS[1], 'b')";
    let mut fx = with_queue(60, &Command::Call(TypedCommand::new(&["EVAL", script, "1", "x"], 0)));
    fx.complete_round(1);
    fx.complete_round(2);
    assert_eq!(fx.answers.len(), 1 + 40);
}

#[test]
fn a_held_request_is_not_refused_before_its_own_time_out() {
    let mut fx = with_queue(300, &set("b"));
    let accepts = fx.sent.clone();
    let op = OpId { router: ROUTER, incarnation: 1, seq: 999 };
    fx.request(0, Request { op, ..request(27_000) });
    fx.sent = accepts;
    [1_500, 3_400, 12_000].into_iter().for_each(|ms| fx.complete_round(ms));
    assert_eq!(fx.proposer.waiting(), 1);
}

/// The accept of a write over an expired value fails, and the next prepare finds another record.
#[test]
fn an_expiration_is_reported_only_by_the_proposer_whose_write_is_chosen() {
    let stamp = |round, node, version| Stamp { ballot: Ballot { round, node }, version };
    let expired = Datum::Live { value: "old".into(), expires_at: Some(WALL) };
    let expired = Record::new(stamp(1, ME, 1), expired, DedupTable::default());
    let deleted = Record::new(stamp(5, C, 2), Datum::Tombstone { at: WALL }, DedupTable::default());
    let accept = |fx: &Fixture| match &fx.sent[0].1 {
        Message::Accept(accept) => accept.record.clone(),
        other => panic!("{other:?}"),
    };
    for (found, expected) in [(None, 1), (Some(expired.clone()), 1), (Some(deleted), 0)] {
        let record = Some(expired.clone());
        let mut fx = Fixture::new(CachedState { owned: Some(ballot(1)), record, chosen: true });
        fx.request(0, request(2_000));
        let found = found.unwrap_or(accept(&fx));
        assert!(fx.proposer.awaits_expirations());
        fx.refused(1, B);
        fx.refused(1, C);
        for (from, record) in [(ME, expired.clone()), (B, found)] {
            fx.message(2, from, Promise { key: key(), ballot: ballot(6), record: Some(record) });
        }
        let stamp = accept(&fx).stamp;
        assert_eq!(fx.expirations, 0, "no write is chosen yet");
        [ME, B].into_iter().for_each(|from| fx.message(3, from, Accepted { key: key(), stamp }));
        assert_eq!((fx.expirations, fx.answers.len()), (expected, 1));
    }
}
