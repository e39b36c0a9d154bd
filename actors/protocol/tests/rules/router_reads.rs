//! Quorum reads that the router performs without a coordinator: one test per rule of
//! `routing/quorum_read.rs`.

use crate::fixtures::{TIMEOUT, router_config};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{Answer, Message, NoVote, Outcome, Query, Reason, Round, State, StoredRecord},
    overload::round_trip::RoundTrips,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    register::acceptor::Acceptor,
    ring::{NodeId, Ring},
    routing::{Config, PeerRole, Routing, Step, Verdict},
    time::{Now, Time},
};
use std::{collections::BTreeSet, time::Duration};

const WALL: u64 = 1_700_000_000_000;

fn ring() -> Ring {
    Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3)
}

fn config(replicas: usize) -> Config {
    let (hedge, reads) = (Duration::from_millis(10), Some(replicas / 2 + 1));
    Config { hedge, reads, ..router_config(Duration::from_secs(2)) }
}

fn replicas() -> Vec<NodeId> {
    ring().replicas_of(b"x")
}

fn non_replica() -> NodeId {
    let mut all = [5554, 5556, 5558, 5560, 5562].map(NodeId).into_iter();
    all.find(|node| !replicas().contains(node)).unwrap()
}

fn stamp(version: u64) -> Stamp {
    Stamp { ballot: Ballot { round: 1, node: replicas()[0] }, version }
}

/// A replica's state after `version` writes.
fn state_at(version: u64) -> StoredRecord {
    let value = Value::from(version.to_string().as_str());
    state_with(version, Datum::Live { value, expires_at: None })
}

fn state_with(version: u64, datum: Datum) -> StoredRecord {
    StoredRecord::Record(Record {
        stamp: stamp(version),
        datum,
        dedup: Default::default(),
        pages: None,
    })
}

fn value(version: u64) -> Option<Verdict> {
    Some(Verdict::Reply(Reply::Bulk(Value::from(version.to_string().as_str()))))
}

struct Fixture {
    routing: Routing,
    now: Time,
    suspected: Vec<NodeId>,
    steps: Vec<Step>,
}

impl Fixture {
    fn new(me: NodeId) -> Fixture {
        Fixture::with_replicas(me, 3)
    }

    fn with_replicas(me: NodeId, replicas: usize) -> Fixture {
        let ring = Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), replicas);
        let routing = Routing::new(me, 7, ring, config(replicas));
        Fixture { routing, now: Time(0), suspected: Vec::new(), steps: Vec::new() }
    }

    /// A router that has measured a read latency of 1 ms.
    fn measured(me: NodeId) -> Fixture {
        let mut fx = Fixture::new(me);
        for _ in 0..20 {
            fx.submit(Command::Get);
            let queries = fx.take_queries();
            fx.now = fx.now + Duration::from_millis(1);
            for (to, query) in queries {
                fx.reply_state(to, &query, state_at(1));
            }
            assert_eq!(fx.take_verdict(), value(1));
        }
        fx
    }

    fn submit(&mut self, command: Command) -> OpId {
        let now = Now { mono: self.now, wall: WALL, micros: 0, steady: WALL };
        let suspected = |node| self.suspected.contains(&node);
        self.routing.submit(now, Key::from("x"), command, suspected, &mut self.steps)
    }

    fn receive(&mut self, from: NodeId, message: Message) {
        let now = Now { mono: self.now, wall: WALL, micros: 0, steady: WALL };
        let suspected = |node| self.suspected.contains(&node);
        self.routing.on_read_response(now, from, message, suspected, &mut self.steps);
    }

    fn reply_state(&mut self, from: NodeId, query: &Query, stored: StoredRecord) {
        self.receive(from, State { key: query.key.clone(), rpc: query.rpc, stored }.into());
    }

    fn refuses(&mut self, from: NodeId, query: &Query) {
        let round = Round::Query(query.rpc);
        self.receive(
            from,
            NoVote { key: query.key.clone(), round, reason: Reason::Learning }.into(),
        );
    }

    fn wake_at(&mut self, millis: u64) {
        self.now = Time(millis * 1_000);
        let suspected = |node| self.suspected.contains(&node);
        self.routing.wake(self.now, suspected, &mut self.steps);
    }

    fn take_queries(&mut self) -> Vec<(NodeId, Query)> {
        let query = |step: &Step| match step {
            Step::Query { to, query, .. } => Some((*to, query.clone())),
            _ => None,
        };
        let queries = self.steps.iter().filter_map(query).collect();
        self.steps.retain(|step| query(step).is_none());
        queries
    }

    fn queried_nodes(&mut self) -> Vec<NodeId> {
        self.take_queries().into_iter().map(|(to, _)| to).collect()
    }

    fn coordinators(&mut self) -> Vec<NodeId> {
        let queries = self.steps.iter().filter_map(|step| match step {
            Step::Request { to, .. } => Some(*to),
            _ => None,
        });
        queries.collect()
    }

    fn fallback_reason(&self) -> Option<&'static str> {
        self.steps.iter().find_map(|step| match step {
            Step::Request { why, .. } => *why,
            _ => None,
        })
    }

    fn take_verdict(&mut self) -> Option<Verdict> {
        let verdict = self.steps.iter().find_map(|step| match step {
            Step::Finish { verdict, .. } => Some(verdict.clone()),
            _ => None,
        });
        self.steps.clear();
        verdict
    }
}

#[test]
fn two_agreeing_replicas_complete_a_read() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    let nodes: Vec<_> = queries.iter().map(|(to, _)| *to).collect();
    assert_eq!(nodes, replicas()[..2]);
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    assert_eq!(fx.take_verdict(), None, "one answer is not a quorum");
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
    assert_eq!(fx.routing.in_flight(), 0);
}

#[test]
fn the_local_replica_is_queried_first_and_its_stamp_is_passed_on() {
    for me in replicas() {
        let mut fx = Fixture::new(me);
        let other = replicas().into_iter().find(|node| *node != me).unwrap();
        for remote in [StoredRecord::Same(stamp(3)), state_at(3)] {
            fx.submit(Command::Get);
            let own = fx.take_queries();
            assert_eq!((own.len(), own[0].0, own[0].1.cached), (1, me, None));
            fx.reply_state(me, &own[0].1, state_at(3));
            let queries = fx.take_queries();
            assert_eq!(
                (queries.len(), queries[0].0, queries[0].1.cached),
                (1, other, Some(stamp(3)))
            );
            fx.reply_state(other, &queries[0].1, remote);
            assert_eq!(fx.take_verdict(), value(3));
        }
    }
}

#[test]
fn the_second_replica_returns_only_its_stamp_and_any_agreeing_one_the_record() {
    let (first, second, third) = (0, 1, 2);
    for order in [[first, second], [second, first], [second, third], [third, second]] {
        let mut fx = Fixture::new(non_replica());
        fx.submit(Command::Get);
        let mut queries = fx.take_queries();
        assert_eq!(
            (queries[first].1.cached, queries[second].1.cached),
            (None, Some(Query::STAMP_ONLY))
        );
        if order.contains(&third) {
            fx.now = fx.now + TIMEOUT;
            fx.routing.wake(fx.now, |_| false, &mut fx.steps);
            queries.extend(fx.take_queries());
            fx.reply_state(queries[first].0, &queries[first].1, state_at(2));
        }
        let StoredRecord::Record(record) = state_at(3) else { unreachable!() };
        for (to, query) in order.map(|at| &queries[at]) {
            let stored = Acceptor::answer_to(query, Some(&record)).stored;
            assert_eq!(matches!(stored, StoredRecord::Same(_)), *to == replicas()[second]);
            fx.reply_state(*to, query, stored);
        }
        assert_eq!(fx.take_verdict(), value(3), "{order:?}");
    }
}

#[test]
fn stamps_without_their_record_complete_no_read() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    for (to, query) in fx.take_queries() {
        fx.reply_state(to, &query, StoredRecord::Same(stamp(3)));
    }
    assert_eq!(fx.take_verdict(), None);

    // A `Same` response omits the record, so it cannot complete the read with another version's.
    let me = replicas()[0];
    let mut fx = Fixture::new(me);
    fx.submit(Command::Get);
    let own = fx.take_queries().remove(0);
    fx.reply_state(me, &own.1, state_at(3));
    let other = fx.take_queries().remove(0);
    fx.reply_state(other.0, &other.1, StoredRecord::Same(stamp(4)));
    let third = fx.take_queries().remove(0);
    fx.reply_state(third.0, &third.1, StoredRecord::Same(stamp(4)));
    assert_eq!(fx.take_verdict(), None);
}

#[test]
fn a_learner_does_not_query_itself() {
    let me = replicas()[0];
    let mut fx = Fixture::new(me);
    fx.suspected = vec![me];
    fx.submit(Command::Get);
    assert_eq!(fx.queried_nodes(), replicas()[1..]);
}

#[test]
fn the_local_replica_is_never_reported_as_timed_out() {
    let mut fx = Fixture::new(replicas()[0]);
    fx.submit(Command::Get);
    fx.take_queries();
    fx.wake_at(100);
    assert!(!fx.steps.iter().any(|step| matches!(step, Step::TimedOut { .. })));
}

#[test]
fn the_result_carries_the_agreed_stamp() {
    let mut fx = Fixture::new(non_replica());
    let op = fx.submit(Command::Get);
    for (to, query) in fx.take_queries() {
        fx.reply_state(to, &query, state_at(3));
    }
    let Step::Finish { op: ended, agreed, .. } = &fx.steps[0] else { panic!("{:?}", fx.steps) };
    assert_eq!((*ended, *agreed), (op, Some(stamp(3))));
}

#[test]
fn of_five_replicas_three_must_agree() {
    let mut fx = Fixture::with_replicas(NodeId(1), 5);
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    assert_eq!(queries.len(), 3);
    for ((to, query), version) in queries.iter().zip([3, 4, 4]) {
        fx.reply_state(*to, query, state_at(version));
    }
    let fourth = fx.take_queries();
    assert_eq!(fourth.len(), 1);
    fx.reply_state(fourth[0].0, &fourth[0].1, state_at(3));
    let fifth = fx.take_queries();
    assert_eq!((fifth.len(), fx.coordinators()), (1, vec![]));
    fx.reply_state(fifth[0].0, &fifth[0].1, state_at(4));
    assert_eq!(fx.take_verdict(), value(4));

    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.refuses(queries[0].0, &queries[0].1);
    let fourth = fx.take_queries();
    fx.refuses(queries[1].0, &queries[1].1);
    let fifth = fx.take_queries();
    for (to, query) in [&queries[2], &fourth[0], &fifth[0]] {
        fx.reply_state(*to, query, state_at(4));
    }
    assert_eq!(fx.take_verdict(), value(4));
}

#[test]
fn a_key_absent_at_a_quorum_reads_as_nil() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    for (to, query) in fx.take_queries() {
        fx.reply_state(to, &query, StoredRecord::Nothing);
    }
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Nil)));
}

#[test]
fn a_duplicate_answer_counts_once() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let (to, query) = fx.take_queries().remove(0);
    fx.reply_state(to, &query, state_at(3));
    fx.reply_state(to, &query, state_at(3));
    assert_eq!(fx.take_verdict(), None);
    fx.reply_state(replicas()[2], &query, state_at(3));
    assert_eq!(fx.take_verdict(), None, "the third replica was not queried");
}

#[test]
fn if_two_differ_the_third_decides() {
    for third in [3, 4] {
        let mut fx = Fixture::new(non_replica());
        fx.submit(Command::Get);
        for ((to, query), version) in fx.take_queries().into_iter().zip([3, 4]) {
            fx.reply_state(to, &query, state_at(version));
        }
        let queries = fx.take_queries();
        assert_eq!(queries[0].0, replicas()[2]);
        fx.reply_state(queries[0].0, &queries[0].1, state_at(third));
        assert_eq!(fx.take_verdict(), value(third));
    }
}

#[test]
fn if_none_agree_the_coordinator_decides() {
    let mut fx = Fixture::new(non_replica());
    let op = fx.submit(Command::Get);
    for ((to, query), version) in fx.take_queries().into_iter().zip([3, 4]) {
        fx.reply_state(to, &query, state_at(version));
    }
    let (to, query) = fx.take_queries().remove(0);
    fx.reply_state(to, &query, state_at(5));
    assert_eq!(fx.coordinators(), replicas()[..1]);
    assert_eq!(fx.take_verdict(), None, "the newest state is not known to be chosen");
    let outcome = Outcome::Done { reply: Reply::Nil, recorded: false };
    let now = fx.now;
    let answer = Answer { op, attempt: 1, outcome };
    fx.routing.answer(now, replicas()[0], answer, |_| false, &mut fx.steps);
    assert_eq!(fx.take_verdict(), Some(Verdict::Reply(Reply::Nil)));
}

#[test]
fn a_non_voter_is_replaced_immediately() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.refuses(queries[0].0, &queries[0].1);
    let (third, query) = fx.take_queries().remove(0);
    fx.reply_state(third, &query, state_at(3));
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

#[test]
fn with_too_few_voters_the_read_goes_to_a_coordinator() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.refuses(queries[0].0, &queries[0].1);
    assert_eq!(fx.coordinators(), []);
    fx.refuses(queries[1].0, &queries[1].1);
    assert_eq!(fx.coordinators().len(), 1);
    let why = "too few replicas to ask";
    assert_eq!(fx.fallback_reason(), Some(why));
}

#[test]
fn an_expired_value_goes_to_the_coordinator() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    for (to, query) in fx.take_queries() {
        let datum = Datum::Live { value: Value::from("old"), expires_at: Some(WALL) };
        fx.reply_state(to, &query, state_with(3, datum));
    }
    assert_eq!(fx.coordinators(), replicas()[..1], "the coordinator writes the tombstone");
    assert_eq!(fx.take_verdict(), None);

    // A further late answer does not cause a second request to the coordinator.
    let mut fx = Fixture::measured(non_replica());
    let from = fx.now.0 / 1_000;
    fx.submit(Command::Get);
    let mut queries = fx.take_queries();
    fx.wake_at(from + 10);
    queries.extend(fx.take_queries());
    for (to, query) in queries {
        let datum = Datum::Live { value: Value::from("old"), expires_at: Some(WALL) };
        fx.reply_state(to, &query, state_with(3, datum));
    }
    assert_eq!(fx.coordinators().len(), 1);
}

#[test]
fn writes_and_concurrent_reads_of_a_key_go_to_the_coordinator() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::IncrBy(1));
    fx.submit(Command::Get);
    assert_eq!(fx.take_queries(), []);
    assert_eq!(fx.coordinators(), [replicas()[0]; 2]);
}

#[test]
fn suspected_replicas_are_not_queried() {
    let mut fx = Fixture::new(non_replica());
    fx.suspected = vec![replicas()[0]];
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    assert_eq!(queries.iter().map(|(to, _)| *to).collect::<Vec<_>>(), replicas()[1..]);
    for ((to, query), version) in queries.into_iter().zip([3, 4]) {
        fx.reply_state(to, &query, state_at(version));
    }
    assert_eq!(fx.coordinators(), [replicas()[1]], "a suspected replica does not break a tie");

    let mut fx = Fixture::new(non_replica());
    fx.suspected = replicas()[..2].to_vec();
    fx.submit(Command::Get);
    assert_eq!((fx.take_queries(), fx.coordinators()), (vec![], vec![replicas()[2]]));
}

#[test]
fn answers_to_other_queries_do_not_count() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    let right = queries[0].1.clone();
    let mut wrong = vec![right.clone(); 4];
    wrong[0].rpc.incarnation += 1;
    wrong[1].rpc.caller += 1;
    wrong[2].rpc.n += 1;
    wrong[3].key = Key::from("y");
    for query in wrong {
        for (to, _) in &queries {
            fx.reply_state(*to, &query, state_at(3));
            fx.refuses(*to, &query);
        }
        assert_eq!(fx.steps, [], "{query:?}");
    }
}

#[test]
fn answers_from_a_lost_store_are_discarded() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    fx.routing.forget(fx.now, queries[0].0);
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    assert_eq!(fx.take_verdict(), None);
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    assert_eq!(fx.take_verdict(), None, "a repeated answer does not count either");

    // A wiped replica's answer is also discarded after the read has fallen back to a coordinator.
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let mut queries = fx.take_queries();
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    fx.wake_at(100);
    queries.extend(fx.take_queries());
    fx.wake_at(200);
    assert_eq!(fx.coordinators().len(), 1);
    fx.routing.forget(fx.now, queries[0].0);
    fx.steps.clear();
    fx.wake_at(200);
    assert_eq!(fx.steps, [], "the coordinator keeps its full timeout");
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    assert_eq!(fx.take_verdict(), None);
    fx.reply_state(queries[2].0, &queries[2].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

#[test]
fn an_unanswered_query_is_resent_after_a_reconnect() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.reply_state(queries[1].0, &queries[1].1, StoredRecord::Same(stamp(3)));
    for (node, query) in &queries {
        fx.routing.reconnected(fx.now, *node, &mut fx.steps);
        let again = fx.take_queries();
        let waited = *node == queries[0].0;
        assert_eq!(again, if waited { vec![(*node, query.clone())] } else { vec![] });
    }
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
    fx.routing.reconnected(fx.now, queries[0].0, &mut fx.steps);
    assert_eq!(fx.steps, [], "nothing is in flight");
}

#[test]
fn a_restarted_node_is_not_waited_for() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    fx.routing.restarted(fx.now, queries[0].0);
    fx.wake_at(0);
    let (third, query) = fx.take_queries().remove(0);
    fx.reply_state(third, &query, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

/// Starts a read in which the first replica is silent and the second holds version 3. Returns the
/// query to the third replica, which is sent after exactly 10 ms.
fn hedge_past_a_silent_replica(fx: &mut Fixture) -> (NodeId, Query) {
    let from = fx.now.0 / 1_000;
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    fx.wake_at(from + 9);
    assert_eq!(fx.take_queries(), []);
    fx.wake_at(from + 10);
    fx.take_queries().remove(0)
}

#[test]
fn a_silent_replica_is_hedged_with_the_third() {
    let mut fx = Fixture::measured(non_replica());
    let third = hedge_past_a_silent_replica(&mut fx);
    assert_eq!((third.0, fx.routing.hedges()), (replicas()[2], 1));
    fx.reply_state(third.0, &third.1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

#[test]
fn if_two_differ_a_silent_third_gets_a_short_wait() {
    for mut fx in [Fixture::new(non_replica()), Fixture::measured(non_replica())] {
        let from = fx.now.0 / 1_000;
        fx.submit(Command::Get);
        for ((to, query), version) in fx.take_queries().into_iter().zip([3, 4]) {
            fx.reply_state(to, &query, state_at(version));
        }
        assert_eq!(fx.take_queries().len(), 1);
        fx.wake_at(from + 9);
        assert_eq!(fx.coordinators(), []);
        fx.wake_at(from + 10);
        assert_eq!(fx.coordinators(), replicas()[..1]);
    }
}

/// One of the first two replicas is silent, and the third returns a different version.
#[test]
fn if_two_differ_a_silent_first_gets_a_short_wait() {
    let mut fx = Fixture::measured(non_replica());
    let from = fx.now.0 / 1_000;
    let third = hedge_past_a_silent_replica(&mut fx);
    fx.reply_state(third.0, &third.1, state_at(4));
    fx.wake_at(from + 19);
    assert_eq!(fx.coordinators(), []);
    fx.wake_at(from + 20);
    assert_eq!(fx.coordinators().len(), 1);
}

#[test]
fn a_dead_node_does_not_make_the_next_reads_wait_longer() {
    let mut fx = Fixture::measured(non_replica());
    for _ in 0..50 {
        let third = hedge_past_a_silent_replica(&mut fx);
        fx.now = fx.now + Duration::from_millis(1);
        fx.reply_state(third.0, &third.1, state_at(3));
        assert_eq!(fx.take_verdict(), value(3));
    }
}

#[test]
fn hedges_are_limited_by_a_budget() {
    let mut fx = Fixture::measured(non_replica());
    let mut hedged = |reads: usize| {
        let before = fx.routing.hedges();
        for _ in 0..reads {
            let from = fx.now.0 / 1_000;
            fx.submit(Command::Get);
            let queries = fx.take_queries();
            fx.wake_at(from + 10);
            fx.take_queries();
            // End the read with refusals. Late answers would be latency samples, and raise the
            // hedge delay.
            queries.iter().for_each(|(to, query)| fx.refuses(*to, query));
            fx.wake_at(from + 2_100);
            fx.steps.clear();
        }
        fx.routing.hedges() - before
    };
    assert_eq!(hedged(600), 512 + 599 / 20, "the initial budget, plus one per twenty reads");
    assert_eq!(hedged(100), 100 / 20);
}

#[test]
fn a_non_voter_is_not_reported_as_timed_out() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.refuses(queries[0].0, &queries[0].1);
    fx.take_queries();
    fx.wake_at(100);
    let silent = |step: &Step| match step {
        Step::TimedOut { node, .. } => Some(*node),
        _ => None,
    };
    let silent: BTreeSet<_> = fx.steps.iter().filter_map(silent).collect();
    assert_eq!(silent, replicas()[1..].iter().copied().collect());
}

#[test]
fn timeouts_lead_to_the_third_replica_and_then_to_a_responsive_coordinator() {
    let mut fx = Fixture::new(non_replica());
    let op = fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    fx.wake_at(99);
    assert_eq!(fx.steps, []);
    // At the timeout no replica has answered recently, so the router queries the third one.
    fx.wake_at(100);
    let third = fx.take_queries();
    let silent = Step::TimedOut { op, node: queries[0].0, role: PeerRole::Replica, sent: Time(0) };
    assert_eq!(fx.steps, [silent], "only the silent replica times out");
    assert_eq!((third[0].0, fx.routing.hedges()), (replicas()[2], 0));
    fx.wake_at(199);
    assert_eq!(fx.coordinators(), []);
    fx.wake_at(200);
    assert_eq!(fx.coordinators(), [replicas()[1]]);
    let why = "the replicas asked do not answer";
    assert_eq!(fx.fallback_reason(), Some(why));
    // Replicas can still complete the read before the coordinator does. An answer that completes no
    // quorum has no effect.
    fx.steps.clear();
    fx.reply_state(third[0].0, &third[0].1, state_at(4));
    assert_eq!(fx.steps, []);
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

#[test]
fn an_additional_replica_gets_the_full_hedge_delay() {
    let mut fx = Fixture::measured(non_replica());
    let from = fx.now.0 / 1_000;
    fx.submit(Command::Get);
    fx.wake_at(from + 5);
    for ((to, query), version) in fx.take_queries().into_iter().zip([3, 4]) {
        fx.reply_state(to, &query, state_at(version));
    }
    fx.take_queries();
    fx.wake_at(from + 14);
    assert_eq!(fx.coordinators(), []);
    fx.wake_at(from + 15);
    assert_eq!(fx.coordinators(), replicas()[..1]);
}

#[test]
fn a_replica_does_not_confirm_its_own_state_with_an_overdue_one() {
    let [dead, me, third] = replicas()[..] else { panic!() };
    let mut fx = Fixture::new(me);
    let answer = |fx: &mut Fixture, from, op, attempt| {
        let outcome = Outcome::Done { reply: Reply::Ok, recorded: true };
        fx.routing.answer(fx.now, from, Answer { op, attempt, outcome }, |_| false, &mut fx.steps);
    };
    let measured = fx.submit(Command::Del);
    answer(&mut fx, dead, measured, 1);
    let hedged = fx.submit(Command::Del);
    fx.wake_at(11);
    answer(&mut fx, me, hedged, 2);
    fx.submit(Command::Get);
    let (_, query) = fx.take_queries().remove(0);
    fx.reply_state(me, &query, state_at(1));
    assert_eq!(fx.queried_nodes(), [third]);
}

#[test]
fn a_read_is_not_hedged_to_a_suspected_replica() {
    let mut fx = Fixture::measured(non_replica());
    let from = fx.now.0 / 1_000;
    fx.suspected = vec![replicas()[2]];
    fx.submit(Command::Get);
    fx.take_queries();
    fx.wake_at(from + 10);
    assert_eq!((fx.take_queries(), fx.routing.hedges()), (vec![], 0));
}

#[test]
fn replicas_that_answer_other_requests_get_more_time() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    let others_answered = |fx: &mut Fixture, millis: u64, nodes: &[(NodeId, Query)]| {
        fx.now = Time(millis * 1_000 - 1);
        nodes.iter().for_each(|(node, _)| fx.routing.heard(fx.now, *node));
        fx.wake_at(millis);
        fx.take_queries().len()
    };
    for millis in [100, 200, 300, 400] {
        assert_eq!(others_answered(&mut fx, millis, &queries), 0, "at {millis} ms");
    }
    assert_eq!(others_answered(&mut fx, 500, &queries), 1, "the extension is limited");

    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    assert_eq!(others_answered(&mut fx, 100, &queries[..1]), 1, "both replicas must be responsive");
}

#[test]
fn a_stall_of_the_router_extends_its_timeouts() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let queries = fx.take_queries();
    fx.routing.discount_stall(Duration::from_secs(5));
    fx.wake_at(5_099);
    assert_eq!(fx.steps, []);
    fx.reply_state(queries[1].0, &queries[1].1, state_at(3));
    // The read's age excludes the stall, so the router still waits for a responsive replica.
    fx.routing.heard(Time(5_099_000), queries[0].0);
    fx.wake_at(5_100);
    assert_eq!(fx.coordinators(), []);
    fx.reply_state(queries[0].0, &queries[0].1, state_at(3));
    assert_eq!(fx.take_verdict(), value(3));
}

#[test]
fn the_deadline_ends_a_read_that_waits_for_replicas() {
    let mut fx = Fixture::new(non_replica());
    fx.routing =
        Routing::new(non_replica(), 7, ring(), Config { deadline: TIMEOUT / 2, ..config(3) });
    fx.submit(Command::Get);
    fx.take_queries();
    fx.wake_at(49);
    assert_eq!(fx.take_verdict(), None);
    fx.wake_at(50);
    assert_eq!(fx.take_verdict(), Some(Verdict::NotApplied(Reason::NoQuorum)));
    assert_eq!(fx.routing.in_flight(), 0);
}

#[test]
fn an_unanswered_read_is_reported_as_not_applied() {
    let mut fx = Fixture::new(non_replica());
    fx.submit(Command::Get);
    let mut verdict = None;
    for millis in (0..=2_000).step_by(5) {
        fx.wake_at(millis);
        verdict = verdict.or(fx.take_verdict());
    }
    assert_eq!(verdict, Some(Verdict::NotApplied(Reason::NoQuorum)));
}

/// A router at `me`, for which the replicas of the key have these round trips in milliseconds.
fn with_round_trips(me: NodeId, millis: [u64; 3]) -> Fixture {
    let (mut fx, mut round_trips) = (Fixture::new(me), RoundTrips::default());
    for (peer, millis) in replicas().into_iter().zip(millis).filter(|(peer, _)| *peer != me) {
        round_trips.add(Time(0), peer, Duration::from_millis(millis));
    }
    fx.routing.set_round_trips(round_trips);
    fx
}

#[test]
fn a_read_queries_the_nearest_replicas_and_otherwise_keeps_the_ring_order() {
    let [a, b, c] = replicas()[..] else { panic!("three replicas") };
    for (millis, expected) in [([120, 50, 1], [c, b]), ([4, 3, 0], [a, b]), ([52, 51, 50], [a, b])]
    {
        let mut fx = with_round_trips(non_replica(), millis);
        fx.submit(Command::Get);
        let queried = Vec::from_iter(fx.take_queries().into_iter().map(|(to, _)| to));
        assert_eq!(queried, expected, "{millis:?}");
    }
    let mut fx = with_round_trips(a, [0, 120, 50]);
    fx.submit(Command::Get);
    let (_, own) = fx.take_queries().remove(0);
    fx.reply_state(a, &own, state_at(1));
    assert_eq!(fx.take_queries()[0].0, c);
}

#[test]
fn with_distant_replicas_only_a_write_in_flight_sends_a_read_to_a_coordinator() {
    let distant = [1, 50, 120];
    for (millis, first, queries) in
        [(distant, Command::Get, 2), (distant, Command::Del, 0), ([1; 3], Command::Get, 0)]
    {
        let mut fx = with_round_trips(non_replica(), millis);
        fx.submit(first);
        fx.take_queries();
        fx.submit(Command::Get);
        assert_eq!(fx.take_queries().len(), queries, "{millis:?}");
    }
}
