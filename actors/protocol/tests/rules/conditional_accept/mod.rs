//! The conditional accept. Each rule has a schedule that ends with the right counter, and with a wrong
//! one if the rule is removed. The conditional write always adds 10.

mod cluster;

use crate::fixtures::TIMEOUT;
use cluster::{Cluster, Rule};
use simpledynamo_protocol::{
    command::{Command, Reply},
    register::proposer::{CachedState, LAST_REPLICA_WAIT},
    ring::NodeId,
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const E: NodeId = NodeId(5);

/// Returns the schedule's result with the rule, and without it.
fn with_and_without(rule: Rule, schedule: impl Fn(&mut Cluster) -> i64) -> [i64; 2] {
    [None, Some(rule)].map(|broken| schedule(&mut Cluster::new(&[A, B, C], broken)))
}

fn in_flight(t: &Cluster) -> Vec<(NodeId, &'static str)> {
    t.wire.iter().map(|it| (it.to, it.message.name())).collect()
}

#[test]
fn a_new_key_takes_one_round_trip_and_is_then_owned() {
    let mut t = Cluster::new(&[A, B, C], None);
    t.add_conditionally(C, 10);
    assert_eq!((in_flight(&t), t.row(C)), (vec![(A, "AcceptIf"), (B, "AcceptIf")], None));
    t.step(C, &[A, B]);
    t.step(C, &[A, B]);
    assert_eq!((in_flight(&t), &t.replies), (vec![], &vec![Reply::Int(10)]));
    assert!(t.row(A).is_some() && t.row(A) == t.row(B) && t.row(B) == t.row(C));
    t.request(C, Command::IncrBy(1));
    assert_eq!(in_flight(&t), [(A, "Accept"), (B, "Accept")]);
}

#[test]
fn a_replica_that_differs_gets_the_record_whenever_it_answers() {
    for order in [[A, B], [B, A]] {
        let mut t = Cluster::new(&[A, B, C], None);
        t.run(A, &[C], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        order.iter().for_each(|peer| while t.step(C, &[*peer]) {});
        while t.step(C, &[A, B]) {}
        assert_eq!(t.replies, [Reply::Int(1), Reply::Int(11)]);
        assert!(t.row(A) == t.row(B) && t.row(B) == t.row(C));
    }
}

#[test]
fn a_coordinator_that_is_behind_prepares_without_a_pause() {
    let mut t = Cluster::new(&[A, B, C], None);
    t.run(A, &[B], Command::IncrBy(1));
    t.add_conditionally(C, 10);
    t.step(C, &[A, B]);
    assert_eq!(in_flight(&t), [(C, "Differs"), (C, "Differs")]);
    t.step(C, &[A, B]);
    assert_eq!(in_flight(&t), [(A, "Prepare"), (B, "Prepare")]);
}

#[test]
fn differs_shortens_the_round_but_an_abstention_does_not() {
    for (is_learner, wait) in [(false, LAST_REPLICA_WAIT), (true, TIMEOUT)] {
        let mut t = Cluster::new(&[A, B, C], None);
        t.run(A, &[B], Command::IncrBy(1));
        if is_learner {
            t.wipe(A);
        }
        t.add_conditionally(C, 10);
        while t.step(C, &[A]) {}
        assert_eq!(t.wait(C), Some(wait));
    }
}

#[test]
fn a_ballot_that_a_rollback_has_reused_gets_no_vote() {
    let mut t = Cluster::new(&[A, B, C], None);
    t.run(C, &[A, B], Command::IncrBy(1));
    t.run(C, &[A, B], Command::IncrBy(1));
    t.roll_back(C);
    t.add_conditionally(C, 10);
    t.finish(C, &[A, B]);
    assert_eq!(t.value(A, &[B]), 12);
}

#[test]
fn a_joint_quorum_with_a_newcomer_prepares() {
    let mut t = Cluster::new(&[A, B, C], None);
    t.add_with(C, t.proposer(C, CachedState::default()).with_joint(vec![C, A, D]), 10);
    assert_eq!(in_flight(&t), [(A, "Prepare"), (B, "Prepare"), (D, "Prepare")]);
}

#[test]
fn a_learner_stores_nothing_and_a_voter_raises_its_ceiling() {
    let mut t = Cluster::new(&[A, B, C], None);
    t.wipe(A);
    t.use_rounds(C);
    t.add_conditionally(C, 10);
    t.step(C, &[A, B]);
    assert_eq!((t.row(A).is_some(), t.row(B).is_some()), (false, true));
    // Only B's ceiling keeps C from using the ballot again.
    t.wipe(C);
    t.vote(C);
    t.add_conditionally(C, 10);
    let (_, next) = t.wire.last().and_then(|it| it.message.proposal()).unwrap();
    assert!(next.stamp.ballot > t.row(B).unwrap().stamp.ballot);
}

#[test]
fn the_own_replica_has_promised() {
    let values = with_and_without(Rule::OwnPromise, |t| {
        t.add_conditionally(C, 10);
        t.run(A, &[C], Command::IncrBy(1));
        t.finish(C, &[B]);
        t.value(B, &[C])
    });
    assert_eq!(values, [11, 10]);
}

#[test]
fn the_own_replica_is_a_voter() {
    let values = with_and_without(Rule::OwnVoter, |t| {
        t.run(A, &[C], Command::IncrBy(1));
        t.wipe(C);
        t.add_conditionally(C, 10);
        t.finish(C, &[B]);
        t.value(A, &[B])
    });
    assert_eq!(values, [1, 10]);
}

#[test]
fn the_base_is_the_own_replicas_newest_record() {
    let values = with_and_without(Rule::OwnNewest, |t| {
        t.run(A, &[C], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        t.finish(C, &[B]);
        t.value(A, &[B])
    });
    assert_eq!(values, [11, 10]);
}

#[test]
fn the_own_replica_stores_the_record_only_after_another() {
    let values = with_and_without(Rule::OwnWaits, |t| {
        t.run(A, &[B], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        t.value(A, &[C])
    });
    assert_eq!(values, [1, 10]);
}

#[test]
fn a_new_connection_gets_no_ordinary_accept_before_that() {
    let values = with_and_without(Rule::OthersWait, |t| {
        t.run(A, &[B], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        t.reconnect(C, A);
        t.step(C, &[A]);
        t.value(A, &[B])
    });
    assert_eq!(values, [1, 10]);
}

#[test]
fn the_receiver_and_the_sender_are_a_quorum() {
    let values = [None, Some(Rule::PairIsQuorum)].map(|broken| {
        let mut t = Cluster::new(&[A, B, C, D, E], None);
        t.run(A, &[B, D], Command::IncrBy(1));
        t.broken = broken;
        t.add_conditionally(C, 10);
        t.finish(C, &[D, E]);
        t.value(A, &[B, C])
    });
    assert_eq!(values, [11, 10]);
}

#[test]
fn the_receiver_compares_stamps() {
    let values = with_and_without(Rule::SameBase, |t| {
        t.run(A, &[B], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        t.finish(C, &[A]);
        t.value(A, &[B])
    });
    assert_eq!(values, [11, 10]);
}

#[test]
fn the_receiver_keeps_its_promises_also_after_a_restart() {
    for restarts in [false, true] {
        let values = with_and_without(Rule::Promises, |t| {
            t.add_conditionally(C, 10);
            t.use_rounds(A);
            t.request(A, Command::IncrBy(1));
            t.step(A, &[B]);
            t.step(A, &[B]);
            if restarts {
                t.restart(B);
            }
            while t.step(C, &[B]) {}
            let is_acknowledged = !t.replies.is_empty();
            t.stop_coordinator(C);
            t.wire.retain(|it| it.from != C);
            t.finish(A, &[B]);
            t.value(A, &[B]) - if is_acknowledged { 10 } else { 0 }
        });
        assert_eq!(values, [1, -9], "the counter, less an acknowledged 10");
    }
}

#[test]
fn differs_is_no_promise() {
    let values = with_and_without(Rule::NewBallot, |t| {
        t.run(A, &[B], Command::IncrBy(1));
        t.add_conditionally(C, 10);
        t.step(C, &[A]);
        t.run(A, &[B], Command::IncrBy(100));
        t.finish(C, &[A]);
        t.value(A, &[B])
    });
    assert_eq!(values, [111, 11]);
}

#[test]
fn an_older_record_is_not_the_base_or_a_deleted_key_returns() {
    let values = with_and_without(Rule::EqualBase, |t| {
        t.run(A, &[B, C], Command::IncrBy(1));
        t.use_rounds(C);
        t.add_conditionally(C, 10);
        t.run(A, &[B], Command::Del);
        t.collect(A);
        t.step(C, &[A]);
        t.value(A, &[B])
    });
    assert_eq!(values, [0, 11]);
}

#[test]
fn the_message_expires_or_an_operation_is_applied_twice() {
    let values = with_and_without(Rule::Expiry, |t| {
        t.use_rounds(C);
        let request = t.add_conditionally(C, 10);
        t.retry(A, request);
        t.finish(A, &[B]);
        t.run(A, &[B], Command::Del);
        assert_eq!(t.replies, [Reply::Int(10), Reply::Int(1)]);
        t.let_requests_expire();
        t.collect(A);
        t.step(C, &[A]);
        t.value(A, &[B])
    });
    assert_eq!(values, [0, 10]);
}

#[test]
fn messages_of_a_node_that_has_lost_its_disk_are_dropped() {
    let values = with_and_without(Rule::FormerIncarnation, |t| {
        t.use_rounds(C);
        t.add_conditionally(C, 10);
        t.wipe(C);
        t.vote(C);
        t.run(A, &[C], Command::IncrBy(1));
        t.step(C, &[B]);
        t.value(A, &[B])
    });
    assert_eq!(values, [1, 10]);
}
