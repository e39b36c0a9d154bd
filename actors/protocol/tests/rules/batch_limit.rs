//! The batch limit, against models of a cluster.

use simpledynamo_protocol::{
    overload::batch_limit::{BATCH_LIMIT_MAX, BatchLimit, BatchSample, LatencyRange},
    time::Time,
};
use std::time::Duration;

const SHARE: usize = 64;

fn ms(millis: usize) -> Duration {
    Duration::from_millis(millis as u64)
}

/// A batch whose last attempt takes two rounds.
fn batch(commands: usize, attempts: usize, latency: Duration, waited: Duration) -> BatchSample {
    let requests = (2 * attempts * commands) as f64;
    BatchSample {
        commands,
        single_requests: commands,
        requests,
        latency: latency.mul_f64(requests),
        fastest: latency / 2,
        took: waited + 2 * latency,
        waited,
    }
}

fn unhindered(size: usize) -> BatchSample {
    batch(size, 1, ms(3), ms(0))
}

/// Conflicts grow with the square of the size.
fn conflicting(size: usize) -> BatchSample {
    batch(size, 1 + size / 40, ms(4), ms(size * size / 40))
}

/// Batches take turns at the same keys, whatever their size.
fn taking_turns(size: usize) -> BatchSample {
    batch(size, 1, ms(4), ms(200))
}

struct Node {
    limit: BatchLimit,
    range: LatencyRange,
    now: Time,
}

impl Node {
    fn new(round_trip: Duration) -> Node {
        let range = LatencyRange::new(ms(100), round_trip, ms(0));
        Node { limit: BatchLimit::new(Time::default()), range, now: Time::default() }
    }

    fn limit(&mut self) -> usize {
        self.limit.get(self.now, self.range, 0, SHARE)
    }

    /// Runs 16 pipelines for 20 s, and returns their batch size in each of the last 10,000 ms.
    fn run(&mut self, depth: usize, cluster: impl Fn(usize) -> BatchSample) -> Vec<usize> {
        let mut sizes = Vec::new();
        let mut size = 16;
        while sizes.len() < 20_000 {
            size = self.limit().min(depth).min((2 * size).max(32));
            let sample = if size == 1 { unhindered(1) } else { cluster(size) };
            self.now = self.now + sample.took;
            if size > 1 {
                (0..16).for_each(|_| self.limit.sample(self.now, self.range, &sample));
            }
            sizes.resize(sizes.len() + sample.took.as_millis() as usize, size);
        }
        sizes.split_off(sizes.len() - 10_000)
    }
}

fn are_mostly_single(sizes: &[usize]) -> bool {
    sizes.iter().filter(|size| **size == 1).count() > sizes.len() * 2 / 3
}

#[test]
fn conflicts_shrink_batches_and_their_end_lets_them_grow() {
    let mut node = Node::new(ms(0));
    assert!(node.run(200, conflicting).iter().all(|size| (16..=64).contains(size)));
    assert!(node.run(200, unhindered).iter().all(|size| *size == 200));
}

#[test]
fn batches_that_take_turns_stay_only_if_they_are_large() {
    assert!(Node::new(ms(0)).run(200, taking_turns).iter().all(|size| *size == 200));
    let mut node = Node::new(ms(0));
    assert!(are_mostly_single(&node.run(16, taking_turns)));
    assert!(node.run(200, unhindered).iter().all(|size| *size == 200));
}

#[test]
fn a_long_latency_ends_batches_unless_the_links_cause_it() {
    let slow = |size| batch(size, 1, ms(120), ms(0));
    assert!(are_mostly_single(&Node::new(ms(0)).run(16, slow)));
    assert!(Node::new(ms(60)).run(16, slow).iter().all(|size| *size == 16));
}

#[test]
fn a_quick_request_reveals_queued_probes_but_does_not_hide_distant_peers() {
    let with_quick = |size| BatchSample { fastest: ms(0), ..batch(size, 1, ms(120), ms(0)) };
    assert!(are_mostly_single(&Node::new(ms(45)).run(16, with_quick)));
    assert!(Node::new(ms(100)).run(16, with_quick).iter().all(|size| *size == 16));
}

#[test]
fn quick_reads_do_not_hide_a_slow_disk() {
    let mut node = Node { range: LatencyRange::new(ms(100), ms(0), ms(100)), ..Node::new(ms(0)) };
    let with_reads = |size| BatchSample { fastest: ms(0), ..batch(size, 1, ms(120), ms(0)) };
    assert!(node.run(16, with_reads).iter().all(|size| *size == 16));
}

#[test]
fn a_small_batch_that_nothing_hinders_stays() {
    let with_sync = |size| BatchSample { took: ms(30), ..unhindered(size) };
    assert!(Node::new(ms(0)).run(5, with_sync).iter().all(|size| *size == 5));
}

#[test]
fn a_loss_that_is_ending_suspends_nothing() {
    let mut node = Node::new(ms(0));
    for waited in [800, 400, 200, 100, 0] {
        let sample = batch(16, 1, ms(4), ms(waited));
        node.now = node.now + 2 * sample.took;
        (0..16).for_each(|_| node.limit.sample(node.now, node.range, &sample));
        assert!(node.limit() >= 16, "{waited}");
    }
}

#[test]
fn an_idle_node_forgets_its_limit() {
    let mut node = Node::new(ms(0));
    node.run(16, taking_turns);
    assert!(node.limit() <= 16);
    node.now = node.now + ms(250);
    assert_eq!(node.limit(), BATCH_LIMIT_MAX);
}
