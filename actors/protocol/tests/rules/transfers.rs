//! Transfers of a moving range: which records are copied, repaired or left alone.

use simpledynamo_protocol::{
    message::{Digests, Listed, Message, Row},
    record::ballot::{Ballot, Stamp},
    register::{
        catchup::{CatchUp, Step},
        digest,
    },
    ring::{
        NodeId, Ring,
        map::{Move, MovePhase},
    },
    time::Time,
};

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Fetch,
    Repair,
    Finish,
    Wait,
}

/// Runs the transfer at node `me`, and returns its first decision. `rounds` has, for each node that
/// answers, the round of its record of one key, or 0 for no record.
fn decision(me: u32, lists: (&[u32], &[u32]), phase: MovePhase, rounds: &[(u32, u64)]) -> Action {
    decision_with_crash(me, lists, phase, rounds, None)
}

/// Like [`decision`], but the node `crashing` falls silent after its first listing.
fn decision_with_crash(
    me: u32,
    (old, new): (&[u32], &[u32]),
    phase: MovePhase,
    rounds: &[(u32, u64)],
    crashing: Option<u32>,
) -> Action {
    let mut rounds = rounds.to_vec();
    let ids = |list: &[u32]| list.iter().copied().map(NodeId).collect();
    let mut map = Ring::new((1..=5).map(NodeId), 3).map().successor();
    map.split(6);
    for range in &mut map.ranges {
        range.replicas = ids(old);
        range.moving = Some(Move { phase, to: ids(new), began: 1, is_reverting: false });
    }
    let ring = Ring::of(map).unwrap();
    let range = ring.range_of(b"k");
    let mut transfer = CatchUp::transfer(NodeId(me), ring.clone(), range, Default::default());
    let (mut now, mut steps) = (Time(0), Vec::new());
    transfer.start(now, &mut steps);
    for _ in 0..1_000 {
        let (to, message) = match steps.pop() {
            // A fetch of no keys is a probe.
            Some(Step::Send { message: Message::Fetch(fetch), .. }) if !fetch.keys.is_empty() => {
                return Action::Fetch;
            }
            Some(Step::Send { to, message }) => (to, message),
            Some(Step::Repair { .. }) => return Action::Repair,
            Some(_) => return Action::Finish,
            None => {
                now = transfer.next_wake().unwrap();
                transfer.wake(now, &mut steps);
                continue;
            }
        };
        let Some(&(_, round)) = rounds.iter().find(|(node, _)| *node == to.0) else { continue };
        let answer = match message {
            Message::AskDigests(request) => {
                let buckets = vec![round; digest::buckets(&ring, range)];
                Digests { rpc: request.rpc, range, buckets, votes: true, live: 1 }.into()
            }
            Message::AskList(request) => {
                rounds.retain(|(node, _)| *node != to.0 || Some(*node) != crashing);
                let stamp = Stamp { ballot: Ballot { round, node: NodeId(1) }, version: 1 };
                let row = Row { key: "k".into(), stamp, expires_at: None, deleted_at: Some(1) };
                let rows = Vec::from_iter((round > 0).then_some(row));
                Listed { rpc: request.rpc, rows, next: None, votes: true, absent_floor: 99 }.into()
            }
            other => panic!("{other}"),
        };
        transfer.message(now, to, answer, &mut steps);
    }
    Action::Wait
}

const EXCHANGE: (&[u32], &[u32]) = (&[1, 2, 3], &[1, 2, 4]);

#[test]
fn only_a_record_that_a_quorum_holds_is_copied_even_below_the_absent_floor() {
    for (phase, otherwise) in
        [(MovePhase::Copying, Action::Finish), (MovePhase::Joint, Action::Repair)]
    {
        assert_eq!(decision(4, EXCHANGE, phase, &[(1, 7), (2, 7), (3, 5), (4, 0)]), Action::Fetch);
        assert_eq!(decision(4, EXCHANGE, phase, &[(1, 7), (2, 5), (3, 5), (4, 0)]), otherwise);
    }
}

#[test]
fn a_transfer_needs_a_majority_of_the_old_replicas_and_no_more() {
    let joint = |rounds| decision(4, EXCHANGE, MovePhase::Joint, rounds);
    assert_eq!(joint(&[(1, 7), (2, 7), (4, 7)]), Action::Finish);
    assert_eq!(joint(&[(1, 7), (4, 7)]), Action::Wait);
}

/// Nodes 1 and 2 will be a quorum, and the silent node 5 may have a failed write of a higher ballot.
#[test]
fn a_failed_write_is_rewritten_before_its_holders_become_a_quorum() {
    let shrink = |rounds| decision(1, (&[1, 2, 3, 4, 5], &[1, 2, 5]), MovePhase::Joint, rounds);
    assert_eq!(shrink(&[(1, 7), (2, 7), (3, 5), (4, 5)]), Action::Repair);
    assert_eq!(shrink(&[(1, 7), (2, 7), (3, 7), (4, 5)]), Action::Finish);
}

#[test]
fn a_failed_write_is_rewritten_if_the_holder_of_a_newer_one_crashes() {
    let (lists, rounds) =
        ((&[1, 2, 3, 4, 5][..], &[1, 2, 3][..]), [(1, 7), (2, 7), (3, 9), (4, 5), (5, 5)]);
    assert_eq!(decision_with_crash(1, lists, MovePhase::Joint, &rounds, Some(3)), Action::Repair);
}
