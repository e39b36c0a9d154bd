//! Queries about the clients of other nodes, the change feed, and cache invalidation.

use crate::fixtures::{NODES, ring};
use simpledynamo_data::{
    common::splitmix,
    value::intent::{Intent, TxnId},
};
use simpledynamo_protocol::{
    clients::{
        feed::{FeedSubscribers, LEASE},
        invalidation::{CONFIRM_TICKS, CacheStep, FEED_SILENT_TICKS, FLUSH_TICKS, Invalidator},
        queries::{PeerQueries, SILENT_TICKS},
    },
    command::{Command, Context, Reply, TxnStep, apply},
    message::{KeyChange, QueryId},
    record::{Datum, Record, ballot::Stamp, dedup::OpId},
    ring::{
        NodeId, Ring,
        map::{Move, MovePhase, RingNode},
    },
    time::Time,
};

const A: NodeId = NODES[0];
const B: NodeId = NODES[1];

fn responsive_peers() -> PeerQueries {
    let mut queries = PeerQueries::new(1, [A, B].into_iter());
    assert_eq!(queries.begin(&mut vec![A, B]), None, "no peer has answered yet");
    for peer in queries.tick(&mut Vec::new()) {
        queries.answered(peer, queries.ping_id(), &mut Vec::new());
    }
    queries
}

#[test]
fn a_silent_peer_delays_one_query_and_returns_with_a_ping() {
    let (mut queries, mut ended) = (responsive_peers(), Vec::new());
    let id = queries.begin(&mut vec![A, B]).unwrap();
    assert!(queries.answered(A, id, &mut ended));
    assert!(!queries.answered(B, QueryId { incarnation: 0, ..id }, &mut ended));
    (0..SILENT_TICKS).for_each(|_| assert_eq!(queries.tick(&mut ended), []));
    assert_eq!(ended, [0; 0]);
    assert_eq!((queries.tick(&mut ended), &ended), (vec![B], &vec![id.n]));
    queries.asked(B, queries.ping_id());
    let mut peers = vec![A, B];
    queries.begin(&mut peers);
    assert_eq!(peers, [A], "a ping does not show that the peer hears this node");
    queries.answered(B, queries.ping_id(), &mut ended);
    assert!(queries.is_responsive(B));
}

#[test]
fn a_later_answer_ends_a_lost_query() {
    let (mut queries, mut ended) = (responsive_peers(), Vec::new());
    let [lost, next] = [(); 2].map(|()| queries.begin(&mut vec![A]).unwrap());
    queries.answered(A, next, &mut ended);
    assert_eq!(ended, [lost.n, next.n]);
}

fn change(version: u64) -> KeyChange {
    let stamp = Stamp { version, ..Stamp::default() };
    KeyChange { key: "k".into(), stamp, op: None, expiry: None }
}

/// Three replicas' feeds and their subscriber.
struct Subscriber {
    feeds: [FeedSubscribers; 3],
    invalidator: Invalidator,
}

impl Subscriber {
    fn new() -> Subscriber {
        let feeds = [1; 3].map(FeedSubscribers::new);
        let mut new =
            Subscriber { feeds, invalidator: Invalidator::new(&Ring::new(NODES, 3), (2, 3)) };
        (0..3).for_each(|replica| assert_eq!(new.renew(replica), [CacheStep::Flush]));
        new
    }

    fn renew(&mut self, replica: usize) -> Vec<CacheStep> {
        let (mut steps, response) = (Vec::new(), self.feeds[replica].subscribe(Time(0), A));
        self.invalidator.receive(NODES[replica], response, &mut steps);
        steps
    }

    fn report(&mut self, replica: usize, version: u64) -> Vec<CacheStep> {
        let mut steps = Vec::new();
        for (_, message) in self.feeds[replica].report(&[change(version)]) {
            self.invalidator.receive(NODES[replica], message, &mut steps);
        }
        steps
    }

    /// Runs ticks, with renewals from the first `live` replicas.
    fn ticks(&mut self, count: u64, live: usize, are_running: bool) -> Vec<CacheStep> {
        let mut steps = Vec::new();
        for _ in 0..count {
            (0..live).for_each(|replica| steps.extend(self.renew(replica)));
            self.invalidator.tick(|_| are_running, &mut steps);
        }
        steps.retain(|step| *step != CacheStep::Subscribe);
        steps
    }
}

#[test]
fn a_write_is_invalidated_once_when_a_quorum_has_it() {
    let mut node = Subscriber::new();
    assert_eq!(node.report(0, 1), []);
    assert_eq!(node.report(1, 1), [CacheStep::Invalidate(change(1))]);
    assert_eq!(node.report(2, 1), []);
    assert_eq!(node.ticks(100, 3, true), []);
}

#[test]
fn an_unconfirmed_write_is_invalidated_early_and_again_when_confirmed() {
    let mut node = Subscriber::new();
    node.report(0, 1);
    assert_eq!(node.ticks(CONFIRM_TICKS, 3, true), [CacheStep::Invalidate(change(1))]);
    assert_eq!(node.report(1, 1), [CacheStep::Invalidate(change(1))]);
}

#[test]
fn every_kind_of_gap_flushes() {
    let gaps: [fn(&mut FeedSubscribers); 4] = [
        |feed| drop(feed.report(&[change(1)])),
        FeedSubscribers::skip,
        |feed| feed.expire(Time(0) + LEASE),
        |feed| {
            *feed = FeedSubscribers::new(2);
            feed.subscribe(Time(0), A);
        },
    ];
    for gap in gaps {
        let mut node = Subscriber::new();
        gap(&mut node.feeds[1]);
        assert_eq!(node.renew(1), [CacheStep::Flush]);
        assert_eq!(node.renew(1), []);
    }
}

#[test]
fn a_dead_node_flushes_once_and_again_when_it_returns() {
    let mut node = Subscriber::new();
    assert_eq!(node.ticks(FEED_SILENT_TICKS, 2, false), []);
    assert_eq!(node.ticks(100, 2, false), [CacheStep::Flush]);
    assert_eq!(node.renew(2), [CacheStep::Flush]);
}

#[test]
fn flushes_repeat_while_writes_can_go_unreported() {
    for (live, are_running) in [(2, true), (1, false)] {
        let mut node = Subscriber::new();
        node.ticks(2 * FEED_SILENT_TICKS, live, are_running);
        assert_eq!(node.ticks(3 * FLUSH_TICKS, live, are_running), vec![CacheStep::Flush; 3]);
    }
}

#[test]
fn a_new_subscriber_waits_for_running_nodes_but_not_forever() {
    let mut invalidator = Invalidator::new(&ring(), (2, 3));
    assert!(invalidator.is_starting(|_| true) && !invalidator.is_starting(|_| false));
    (0..FLUSH_TICKS).for_each(|_| invalidator.tick(|_| true, &mut Vec::new()));
    assert!(!invalidator.is_starting(|_| true));
}

/// Interleaves accepts, reports, ticks and a caching client's quorum reads. Returns whether the
/// cache ends stale. With `first_only`, only the first report of each version arrives.
fn ends_stale(mut seed: u64, first_only: bool) -> bool {
    let mut below = |bound: usize| splitmix::next(&mut seed) as usize % bound;
    let (mut node, mut stored, mut cached) = (Subscriber::new(), [0; 3], None);
    let (mut in_flight, mut seen) = ([(); 3].map(|()| Vec::new()), Vec::new());
    let chosen = |stored: &[u64; 3]| {
        stored.iter().sum::<u64>() - stored.iter().min().unwrap() - stored.iter().max().unwrap()
    };
    for step in 0..200 {
        let (replica, is_quiet) = (below(3), step >= 30);
        let steps = match below(if is_quiet { 2 } else { 4 }) {
            0 if !in_flight[replica].is_empty() => {
                let version = in_flight[replica].remove(0);
                let is_dropped = first_only && seen.contains(&version);
                seen.push(version);
                if is_dropped { Vec::new() } else { node.report(replica, version) }
            }
            0 | 1 => node.ticks(1, 3, true),
            2 => {
                let version = chosen(&stored) + below(2) as u64;
                if version > stored[replica] {
                    stored[replica] = version;
                    in_flight[replica].push(version);
                }
                Vec::new()
            }
            _ => {
                let agreed = Some(stored[replica]).filter(|it| *it == stored[(replica + 1) % 3]);
                cached = cached.or(agreed);
                Vec::new()
            }
        };
        cached = cached.filter(|_| steps.is_empty());
    }
    cached.is_some_and(|version| version < chosen(&stored))
}

#[test]
#[ignore = "long tier"]
fn no_interleaving_leaves_a_cache_stale() {
    assert_eq!((0..5_000).find(|seed| ends_stale(*seed, false)), None);
    assert!((0..5_000).any(|seed| ends_stale(seed, true)), "the control must fail");
}

/// Applies a command as operation `seq`. Returns the new record, and its change.
fn applied(old: &Record, seq: u64, command: Command) -> (Record, Option<KeyChange>) {
    let context = Context { version: old.stamp.version, ..Context::new(1_000, 1_024) };
    let mut new = old.clone();
    new.datum = apply(&command, Some(&old.datum), context).next.unwrap();
    new.stamp.version += 1;
    new.dedup.record(OpId { router: A, incarnation: 1, seq }, 0, &Reply::Ok);
    let change = KeyChange::between(&"k".into(), Some(old), &new);
    (new, change)
}

#[test]
fn a_transaction_changes_a_key_when_its_write_intent_is_stored() {
    let value = |text: &str| Datum::Live { value: text.into(), expires_at: Some(5_000) };
    let start = Record::new(change(1).stamp, value("old"), Default::default());
    let txn = TxnId(1, 1);
    for write in [None, Some(value("new")), Some(value("old"))] {
        let (writes, primary) = (write.is_some(), "k".into());
        let intent = Intent { txn, primary, keys: Vec::new(), write, finished: false };
        let (voted, vote) = applied(&start, 1, TxnStep::Vote { intent, seen: 1 }.into());
        assert_eq!(vote.map(|change| change.expiry), writes.then_some(Some(5_000)));
        let (done, finish) = applied(&voted, 2, TxnStep::Finish { txn, committed: true }.into());
        assert_eq!((finish, applied(&done, 3, TxnStep::Forget(txn).into()).1), (None, None));
    }
}

#[test]
fn a_change_names_its_operation_only_if_it_has_no_other() {
    let start = Record::new(change(1).stamp, Datum::Tombstone { at: 0 }, Default::default());
    let (first, one) = applied(&start, 1, Command::IncrBy(1));
    let (mut second, same_value) = applied(&first, 2, Command::IncrBy(0));
    assert_eq!([one, same_value].map(|change| change.unwrap().op.unwrap().seq), [1, 2]);
    second.dedup = first.dedup;
    assert_eq!(KeyChange::between(&"k".into(), Some(&start), &second).unwrap().op, None);
}

/// The ring of three nodes at epoch 1, in which every range moves from the first one to all three.
fn growing(phase: MovePhase) -> Ring {
    let mut map = Ring::new(NODES, 3).map().successor();
    for range in &mut map.ranges {
        (range.replicas, range.since) = (vec![A], 1);
        range.moving = Some(Move { phase, to: NODES.into(), began: 1, is_reverting: false });
    }
    Ring::of(map).unwrap()
}

#[test]
fn a_joint_range_needs_both_quorums_to_confirm_a_write() {
    let mut node = Subscriber::new();
    node.invalidator.follow(&growing(MovePhase::Joint), &mut Vec::new());
    assert_eq!(node.report(0, 1), [], "only the old list");
    assert_eq!(node.report(1, 1), [CacheStep::Invalidate(change(1))]);
    assert_eq!([node.report(1, 2), node.report(2, 2)], [[], []], "only the new list");
    assert_eq!(node.report(0, 2), [CacheStep::Invalidate(change(2))]);
}

#[test]
fn a_report_of_a_node_that_is_not_known_to_vote_is_never_dropped() {
    let mut node = Subscriber::new();
    node.invalidator.follow(&growing(MovePhase::Copying), &mut Vec::new());
    assert_eq!(node.report(0, 1), [CacheStep::Invalidate(change(1))]);
    assert_eq!(node.report(1, 1), [CacheStep::Invalidate(change(1))]);
}

#[test]
fn a_new_map_voids_confirmations_and_an_unknown_replica_flushes() {
    let (mut node, mut steps) = (Subscriber::new(), Vec::new());
    (0..2).for_each(|replica| drop(node.report(replica, 1)));
    let joint = growing(MovePhase::Joint);
    node.invalidator.follow(&joint, &mut steps);
    assert_eq!(std::mem::take(&mut steps), [CacheStep::Invalidate(change(1))]);

    let mut map = joint.map().successor();
    map.nodes.push(RingNode::new(NodeId(99)));
    map.ranges[0].replicas = vec![NodeId(99)];
    node.invalidator.follow(&Ring::of(map).unwrap(), &mut steps);
    assert_eq!(steps, [CacheStep::Flush]);
}

#[test]
fn a_query_does_not_wait_for_a_removed_peer() {
    let (mut queries, mut ended) = (responsive_peers(), Vec::new());
    let id = queries.begin(&mut vec![A, B]).unwrap();
    queries.answered(A, id, &mut ended);
    queries.set_peers([A, NODES[2]].into_iter(), &mut ended);
    assert_eq!((queries.tick(&mut ended), ended), (vec![NODES[2]], vec![id.n]));
}

#[test]
fn a_removal_flushes_the_caches() {
    let (mut node, mut steps) = (Subscriber::new(), Vec::new());
    let mut map = Ring::new([A, B], 2).map().successor();
    map.removed.push(NODES[2]);
    node.invalidator.follow(&Ring::of(map).unwrap(), &mut steps);
    assert_eq!(steps, [CacheStep::Flush]);
}

#[test]
fn a_move_with_a_silent_replica_flushes_the_caches() {
    let (mut unheard, mut steps) = (Invalidator::new(&Ring::new(NODES, 3), (2, 3)), Vec::new());
    unheard.follow(&growing(MovePhase::Joint), &mut steps);
    assert_eq!(steps, [CacheStep::Flush]);
}
