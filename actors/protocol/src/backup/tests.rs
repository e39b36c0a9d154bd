//! A simulation of cuts under random delays, with its negative controls, and the rules of sources.

use super::{sources::RangeSources, *};
use crate::{
    effect::Effect,
    message::{CommitsHeld, CommitsResumed, CutId, Message, ResumeCommits},
    node::headroom::Headroom,
    ring::{
        NodeId, Position, RangeId, Ring,
        chain_config::{Config, MemberState},
        map::{Move, MovePhase, Range},
    },
    time::Time,
};
use proptest::prelude::*;
use simpledynamo_data::common::splitmix;
use std::{collections::BTreeMap, time::Duration};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CUT: CutId = CutId { node: NodeId(1), incarnation: 1, number: 1 };

#[derive(Clone, Copy, PartialEq)]
enum Control {
    /// The initiator counts a node's `CommitsHeld` before it has arrived.
    HeldFirst,
    /// A node reports that it is holding although its timer has ended the hold.
    StillHolding,
}

#[derive(Default)]
struct SimNode {
    table: SnapshotTable<()>,
    /// The begin and the end of the hold.
    hold: Option<(Time, Time)>,
}

impl SimNode {
    fn answer(&mut self, now: Time, message: &Message, timer: Duration, lies: bool) -> Message {
        if let Message::ResumeCommits(ResumeCommits { cut, keep }) = *message {
            let end_hold = || {
                let hold = self.hold.as_mut().filter(|(_, end)| now < *end);
                hold.map(|(_, end)| *end = now).is_some() || lies
            };
            let is_kept = self.table.resume(now, (cut, keep), end_hold);
            return CommitsResumed { cut, is_kept }.into();
        }
        assert!(self.table.grant(now, CUT));
        self.hold = Some((now, now + timer));
        let has_begun = self.table.insert(now, CUT, (), Headroom::Ample).is_none();
        CommitsHeld { cut: CUT, has_begun }.into()
    }
}

/// Runs one cut. Links keep their order but lose messages, and the nodes' timers run at any speed.
/// Returns the holds of the members.
fn simulate(mut seed: u64, control: Option<Control>) -> Vec<(Time, Time)> {
    let mut span = |millis: u64| Duration::from_micros(splitmix::next(&mut seed) % (millis * 1000));
    let (mut now, mut out) = (Time::default(), Vec::new());
    let mut initiator = CutInitiator::start(now, CUT, NODES.into(), &mut out);
    if control == Some(Control::HeldFirst) {
        let held = CommitsHeld { cut: CUT, has_begun: true }.into();
        initiator.message(now, NODES[2], &held, &mut out);
    }
    let (mut nodes, mut link_busy) = (BTreeMap::<_, SimNode>::new(), BTreeMap::<_, Time>::new());
    let mut in_flight = Vec::new();
    loop {
        for effect in out.drain(..) {
            let Effect::Send { to: node, message } = effect else { continue };
            let is_request = matches!(message, Message::HoldCommits(_) | Message::ResumeCommits(_));
            let arrival = link_busy.entry((node, is_request)).or_default();
            *arrival = (*arrival).max(now) + span(50) + Duration::from_micros(1);
            if span(100) >= Duration::from_millis(5) {
                in_flight.push((*arrival, node, is_request, message));
            }
        }
        if let Some(members) = initiator.members() {
            return members.iter().map(|node| nodes[node].hold.unwrap()).collect();
        }
        in_flight.sort_by_key(|(arrival, ..)| std::cmp::Reverse(*arrival));
        let Some((arrival, node, is_request, message)) =
            in_flight.pop_if(|(arrival, ..)| *arrival < initiator.next_wake())
        else {
            now = initiator.next_wake();
            initiator.wake(now, &mut out);
            continue;
        };
        now = arrival;
        if is_request {
            let lies = control == Some(Control::StillHolding);
            let message = nodes.entry(node).or_default().answer(now, &message, span(200), lies);
            out.push(Effect::Send { to: node, message });
        } else {
            initiator.message(now, node, &message, &mut out);
        }
    }
}

fn overlap(holds: &[(Time, Time)]) -> bool {
    holds.iter().all(|(begin, _)| holds.iter().all(|(_, end)| begin <= end))
}

#[test]
fn the_holds_of_the_members_overlap() {
    let cuts = Vec::from_iter((0..20_000).map(|seed| simulate(seed, None)));
    assert!(cuts.iter().all(|holds| overlap(holds)));
    for members in 0..=NODES.len() {
        assert!(cuts.iter().filter(|holds| holds.len() == members).count() > 100, "{members}");
    }
}

#[test]
fn control_each_rule_of_the_cut_is_needed() {
    for control in [Control::HeldFirst, Control::StillHolding] {
        assert!((0..20_000).any(|seed| !overlap(&simulate(seed, Some(control)))));
    }
}

fn chain_sources(views: &[(NodeId, &MemberState, u64)]) -> Vec<NodeId> {
    sources_in(&Range::new(RangeId(0), Position::MAX, NODES.into()), views)
}

fn sources_in(range: &Range, views: &[(NodeId, &MemberState, u64)]) -> Vec<NodeId> {
    let state = |(node, member, accepted_epoch): &(NodeId, &MemberState, u64)| {
        let view = ChainView { member: (*member).clone(), accepted_epoch: *accepted_epoch };
        ReplicaRole { node: *node, votes: true, chains: [(RangeId(0), view)].into() }
    };
    match RangeSources::of(range, None, &Vec::from_iter(views.iter().map(state))) {
        RangeSources::Chain(members) => members,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_chain_is_read_from_the_in_sync_members_of_its_newest_epoch() {
    let ([head, middle, tail], first) = (NODES, MemberState::first(&NODES));
    let all = [(head, &first, 0), (middle, &first, 0), (tail, &first, 0)];
    assert_eq!(chain_sources(&all), [tail, middle, head]);

    let shorter = first.config.keeping(|node| node != tail);
    let second = first.moved_to(shorter.clone(), head);
    assert_eq!(chain_sources(&[(head, &second, 2), (tail, &first, 0)]), [head], "removed");

    let rejoined: Config = shorter.joined_by(tail);
    let [member, joiner] = [head, tail].map(|node| first.moved_to(rejoined.clone(), node));
    assert_eq!(chain_sources(&[(head, &member, 3), (tail, &joiner, 3)]), [head], "joining");
    assert_eq!(chain_sources(&[(head, &member, 3), (tail, &first, 0)]), [head], "unaware");
}

#[test]
fn a_joint_chain_is_read_from_a_newcomer_and_needs_both_quorums() {
    let ([a, b, c], d) = (NODES, NodeId(4));
    let mut range = Range::new(RangeId(0), Position::MAX, NODES.into());
    range.moving =
        Some(Move { phase: MovePhase::Joint, to: vec![a, b, d], began: 1, is_reverting: false });
    let alone = Config::first(&NODES).restarted_from(d, 0);
    let member = MemberState { config: alone.clone(), in_sync_since: 2, clean: true };
    let other = MemberState { config: alone, ..MemberState::lost() };
    assert_eq!(sources_in(&range, &[(a, &other, 2), (c, &other, 2), (d, &member, 2)]), [d]);
    assert_eq!(sources_in(&range, &[(a, &other, 2), (c, &other, 2), (d, &member, 3)]), []);
}

#[test]
fn a_chain_is_not_read_if_a_later_one_may_have_been_chosen() {
    let ([head, middle, tail], first) = (NODES, MemberState::first(&NODES));
    assert_eq!(chain_sources(&[(tail, &first, 0)]), []);
    assert_eq!(chain_sources(&[(middle, &first, 2), (tail, &first, 0)]), []);
    assert_eq!(
        chain_sources(&[(head, &first, 0), (middle, &first, 2), (tail, &first, 0)]).len(),
        3
    );
}

/// Empty snapshots, each with its node's ring map.
struct MappedSnapshots(BTreeMap<NodeId, Ring>);

impl SnapshotNodes for MappedSnapshots {
    async fn read_all(&self, reads: Vec<(NodeId, SnapshotRead)>) -> Vec<Option<SnapshotReply>> {
        let answer = |(node, read): (NodeId, SnapshotRead)| {
            let role = ReplicaRole { node, votes: true, chains: BTreeMap::new() };
            Some(match (read, self.0.get(&node)?) {
                (SnapshotRead::State, ring) if ring.is_classic() => SnapshotReply::State(role),
                (SnapshotRead::State, ring) => SnapshotReply::MappedState(role, ring.clone()),
                _ => SnapshotReply::Rows { rows: Vec::new(), next: None },
            })
        };
        reads.into_iter().map(answer).collect()
    }
}

/// Whether a cut with these members and their maps covers the ring.
fn is_covered(nodes: &[NodeId], members: &[(u32, &Ring)]) -> bool {
    let maps = BTreeMap::from_iter(members.iter().map(|(id, ring)| (NodeId(*id), (*ring).clone())));
    let (members, nodes) = (maps.keys().copied().collect(), nodes.to_vec());
    let cut = Cut {
        id: CUT,
        members,
        wall: 0,
        nodes,
        replicas: 3,
        read_quorum: Some(2),
        request_bytes: 99,
    };
    let opened = std::pin::pin!(CutReader::open(MappedSnapshots(maps), &cut));
    let polled = opened.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    matches!(polled, std::task::Poll::Ready(Ok(_)))
}

#[test]
fn a_cut_needs_the_quorums_of_its_newest_map() {
    let first = Ring::new(NODES, 3);
    let map = |epoch, replicas: &[u32], to: &[u32]| {
        let mut map = Ring::new((1..=4).map(NodeId), 3).map().clone();
        let [replicas, to] =
            [replicas, to].map(|ids| Vec::from_iter(ids.iter().copied().map(NodeId)));
        let moving = (!to.is_empty()).then_some(Move {
            phase: MovePhase::Joint,
            to,
            began: 1,
            is_reverting: false,
        });
        for range in &mut map.ranges {
            (range.replicas, range.moving) = (replicas.clone(), moving.clone());
        }
        map.epoch = epoch;
        Ring::of(map).unwrap()
    };
    let (joint, moved) = (map(2, &[1, 2, 3], &[1, 2, 4]), map(3, &[1, 2, 4], &[]));
    assert!(is_covered(&NODES, &[(1, &first), (3, &first)]));
    assert!(!is_covered(&[RING_MAPS], &[(1, &first), (3, &first)]), "the initiator has a map");
    assert!(!is_covered(&NODES, &[(1, &joint), (3, &first)]), "2 and 4 may have later writes");
    assert!(is_covered(&NODES, &[(1, &joint), (3, &first), (4, &joint)]));
    assert!(!is_covered(&NODES, &[(1, &joint), (4, &joint)]), "2 and 3 may have earlier writes");
    assert!(is_covered(&NODES, &[(1, &joint), (4, &moved)]));
    assert!(is_covered(&NODES, &[(4, &map(4, &[4], &[]))]), "one replica is its own quorum");
}

#[test]
fn a_long_request_is_refused() {
    let request = |count| postcard::to_vec(&SnapshotRequest::Take(vec![NodeId(1); count]));
    assert!(SnapshotRequest::decode(&request(1_000).unwrap()).is_some());
    assert_eq!(SnapshotRequest::decode(&request(1_000_000).unwrap()), None);
}

proptest! {
    #[test]
    fn arbitrary_requests_never_panic(
        bytes in proptest::collection::vec(prop_oneof![0..4_u8, any::<u8>()], 0..16),
    ) {
        if let Some(request) = SnapshotRequest::decode(&bytes) {
            let encoded = postcard::to_vec(&request).unwrap();
            prop_assert_eq!(SnapshotRequest::decode(&encoded), Some(request));
        }
    }
}
