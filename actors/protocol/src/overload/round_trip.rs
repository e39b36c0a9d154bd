//! Round-trip times: their estimation from probes, and the time-outs that follow from them.
//!
//! Each time-out is a multiple of the expected round trip, and its setting is its minimum. A dead
//! node gives no sample, so its death is found as soon as on a cluster that measures nothing.

use super::queue_delay::{QueueDelays, QueueStep};
use crate::{ring::NodeId, time::Time};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The samples per estimate. Status polls give one a second.
const SAMPLES: usize = 4;
/// Longer round trips count as this long, so that a stalled peer cannot disable the time-outs.
pub(super) const SAMPLE_MAX: Duration = Duration::from_secs(1);
/// A peer's estimate stops counting for the cluster after this long without a sample.
pub(super) const SAMPLE_LIFETIME: Duration = Duration::from_secs(5);

/// An expected round-trip time. With the default, every time-out equals its setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoundTrip(pub Duration);

impl RoundTrip {
    /// The silence after which a peer is suspected. A probe is sent after a quarter of it, and has
    /// two round trips for its answer.
    #[must_use]
    pub fn timeout(self, setting: Duration) -> Duration {
        setting.max(3 * self.0)
    }

    /// The wait for a round or a request whose receivers answer probes. A write to a busy key takes
    /// up to four round trips.
    #[must_use]
    pub fn patience(self, least: Duration) -> Duration {
        least.max(8 * self.0)
    }

    /// The time for an operation, which allows for an attempt at each of three replicas.
    #[must_use]
    pub fn deadline(self, setting: Duration) -> Duration {
        setting.max(24 * self.0)
    }
}

/// The last few measurements of a time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Samples {
    /// The newest is first.
    values: [Duration; SAMPLES],
    /// When the newest sample was added.
    added: Option<Time>,
    /// How many of the values are measured.
    count: usize,
}

impl Samples {
    /// Adds a measurement that ends `now`. Measurements that overlap are one sample, their minimum:
    /// the answers that a paused peer sends at once would otherwise fill the estimate.
    pub fn add(&mut self, now: Time, took: Duration) {
        let value = took.min(SAMPLE_MAX);
        if self.added.is_some_and(|added| now.since(added) < took) {
            self.values[0] = self.values[0].min(value);
        } else {
            self.values.rotate_right(1);
            self.values[0] = value;
            self.added = Some(now);
            self.count = SAMPLES.min(self.count + 1);
        }
    }

    /// The second largest sample, so that one stall does not delay a later failover.
    #[must_use]
    pub fn expected(&self) -> Duration {
        let mut sorted = self.values;
        sorted.sort_unstable();
        sorted[SAMPLES - 2]
    }

    /// The smallest sample, which has waited least in queues.
    #[must_use]
    pub fn unloaded(&self) -> Duration {
        self.values.into_iter().min().unwrap_or_default()
    }
}

/// The round-trip times from one node to its peers.
#[derive(Clone, Debug, Default)]
pub struct RoundTrips {
    samples: BTreeMap<NodeId, Samples>,
    queues: QueueDelays,
    /// The peers that have been suspected since their last sample. No wait is extended for them.
    suspected: BTreeSet<NodeId>,
}

impl RoundTrips {
    pub fn add(&mut self, now: Time, peer: NodeId, took: Duration) {
        // The frequent probes of a queue would displace all other samples.
        if !self.queues.answered(now, peer, took) {
            self.samples.entry(peer).or_default().add(now, took);
        }
        self.suspected.remove(&peer);
    }

    /// Notes that a saturated link to or from `peer` has moved bytes.
    pub fn saturated(&mut self, now: Time, peer: NodeId) -> QueueStep {
        let Some(step) = self.queues.moved(now, peer) else { return QueueStep::Wait };
        // The suspicion may have come before the time-outs had followed the queue.
        if step != QueueStep::Probe {
            self.suspected.remove(&peer);
        }
        step
    }

    /// Notes the queueing delay between two other nodes, which a write along a chain may meet.
    pub fn reported(&mut self, now: Time, link: [NodeId; 2], delay: Duration) {
        self.queues.reported(now, link, delay);
    }

    pub fn suspect(&mut self, peer: NodeId) {
        self.suspected.extend(self.samples.contains_key(&peer).then_some(peer));
    }

    /// Forgets the peers that have stopped answering, and old delays. Returns whether there were any.
    pub fn expire(&mut self, now: Time) -> bool {
        let before = self.samples.len();
        self.samples
            .retain(|_, it| it.added.is_some_and(|added| now.since(added) < SAMPLE_LIFETIME));
        self.suspected.retain(|peer| self.samples.contains_key(peer));
        self.queues.expire(now) || self.samples.len() < before
    }

    #[must_use]
    pub fn of(&self, peer: NodeId) -> RoundTrip {
        let sampled = self.samples.get(&peer).map(Samples::expected).unwrap_or_default();
        RoundTrip(sampled.max(self.queues.of(peer)))
    }

    /// The expected round trip to each peer that has answered recently.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, RoundTrip)> {
        self.samples.keys().map(|peer| (*peer, self.of(*peer)))
    }

    /// The shortest of each peer's last round trips.
    pub(crate) fn shortest(&self) -> impl Iterator<Item = (NodeId, Duration)> {
        let shortest = |it: &Samples| it.values.into_iter().take(it.count).min();
        self.samples.iter().filter_map(move |(peer, samples)| Some((*peer, shortest(samples)?)))
    }

    #[must_use]
    pub fn slowest(&self) -> RoundTrip {
        let between = self.queues.between(|end| !self.suspected.contains(&end));
        self.slowest_of(self.samples.keys().copied()).max(RoundTrip(between))
    }

    #[must_use]
    pub fn slowest_of(&self, peers: impl Iterator<Item = NodeId>) -> RoundTrip {
        let trusted = peers.filter(|peer| !self.suspected.contains(peer));
        trusted.map(|peer| self.of(peer)).max().unwrap_or_default()
    }

    /// The longest round trip to or between the replicas of a chain.
    #[must_use]
    pub fn slowest_along(&self, replicas: &[NodeId]) -> RoundTrip {
        let counts = |end| replicas.contains(&end) && !self.suspected.contains(&end);
        self.slowest_of(replicas.iter().copied()).max(RoundTrip(self.queues.between(counts)))
    }

    /// The longest useful time-out for a survey of these replicas. A router that suspects the slowest
    /// one has a deadline by the others alone, of which this is a quarter. It still covers the queues of
    /// all links, and one round trip to that replica.
    #[must_use]
    pub fn survey_limit(&self, replicas: &[NodeId], deadline: Duration) -> Duration {
        let counts = |end| replicas.contains(&end) && !self.suspected.contains(&end);
        let trusted = replicas.iter().copied().filter(|peer| counts(*peer));
        let Some(slowest) = trusted.max_by_key(|peer| self.of(*peer)) else {
            return deadline / 4;
        };
        let others = self.slowest_of(replicas.iter().copied().filter(|peer| *peer != slowest));
        let queue = RoundTrip(self.queues.of(slowest).max(self.queues.between(counts)));
        let distance =
            self.shortest().find(|(peer, _)| *peer == slowest).map_or(Duration::ZERO, |it| it.1);
        distance.max(others.max(queue).deadline(deadline) / 4)
    }

    /// The median round trip without queues. A peer that is always behind does not change it.
    #[must_use]
    pub fn unloaded(&self) -> Duration {
        let mut times: Vec<_> = self.samples.values().map(Samples::unloaded).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied().unwrap_or_default()
    }
}

/// The latency at which the admission window aims: that of a write without queues, which takes up
/// to four round trips and four syncs, plus half a `request_timeout` of queueing. The pauses of a peer
/// are no queue either, so the excess of the `slowest` round trip counts twice. An excess above
/// `request_timeout` is probably a queue at that peer, which a larger window would lengthen.
#[must_use]
pub fn target_latency(
    request_timeout: Duration,
    round_trip: Duration,
    slowest: RoundTrip,
    sync: Duration,
) -> Duration {
    let pause = slowest.0.saturating_sub(round_trip).min(request_timeout);
    request_timeout / 2 + 4 * (round_trip + sync) + 2 * pause
}
