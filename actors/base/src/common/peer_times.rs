//! Peer times: the measured round trips to the peers, and the probes that measure them on demand.
//!
//! Status polls and probes add samples. Routers and chains request a probe for a peer that is
//! late, and the detector sends it.

use parking_lot::Mutex;
use simpledynamo_protocol::{
    overload::{
        queue_delay::QueueStep,
        round_trip::{RoundTrip, RoundTrips},
    },
    ring::NodeId,
    time::Time,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The measurements at one moment.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    pub round_trips: RoundTrips,
    /// When each peer last answered a probe.
    pub answered: BTreeMap<NodeId, Time>,
}

#[derive(Default)]
struct Shared {
    measurements: Mutex<Measurements>,
    /// Grows with each change of the measurements.
    version: AtomicU64,
    /// Two summaries in microseconds, which hot paths read without the lock.
    slowest: AtomicU64,
    unloaded: AtomicU64,
    to_probe: Mutex<BTreeSet<NodeId>>,
}

/// Cheap to clone, and usable from any thread.
#[derive(Clone, Default)]
pub struct PeerTimes(Arc<Shared>);

impl PeerTimes {
    #[must_use]
    pub fn slowest(&self) -> RoundTrip {
        RoundTrip(Duration::from_micros(self.0.slowest.load(Ordering::Relaxed)))
    }

    /// The expected round trip to each peer that has answered within the last seconds. It includes
    /// the time in queues, is at most 1 s, and is zero until the peer's second answer.
    #[must_use]
    pub fn by_peer(&self) -> BTreeMap<NodeId, Duration> {
        self.0.measurements.lock().round_trips.iter().map(|(peer, time)| (peer, time.0)).collect()
    }

    /// See [`RoundTrips::unloaded`].
    #[must_use]
    pub fn unloaded(&self) -> Duration {
        Duration::from_micros(self.0.unloaded.load(Ordering::Relaxed))
    }

    /// Returns the measurements if they have changed since the call that last updated `version`.
    pub fn changed(&self, version: &mut u64) -> Option<Measurements> {
        let current = self.0.version.load(Ordering::Acquire);
        (std::mem::replace(version, current) != current).then(|| self.0.measurements.lock().clone())
    }

    /// Adds the round trip of a status poll.
    pub fn polled(&self, now: Time, peer: NodeId, took: Duration) {
        let mut measurements = self.0.measurements.lock();
        measurements.round_trips.add(now, peer, took);
        self.publish(&measurements);
    }

    /// Adds the answer to a probe.
    pub fn probed(&self, now: Time, peer: NodeId, took: Duration) {
        let mut measurements = self.0.measurements.lock();
        measurements.answered.insert(peer, now);
        measurements.round_trips.add(now, peer, took);
        self.publish(&measurements);
    }

    /// See [`RoundTrips::saturated`].
    #[must_use]
    pub fn saturated(&self, now: Time, peer: NodeId) -> QueueStep {
        let mut measurements = self.0.measurements.lock();
        let step = measurements.round_trips.saturated(now, peer);
        self.publish(&measurements);
        step
    }

    /// See [`RoundTrips::reported`].
    pub fn reported(&self, now: Time, link: [NodeId; 2], delay: Duration) {
        let mut measurements = self.0.measurements.lock();
        measurements.round_trips.reported(now, link, delay);
        self.publish(&measurements);
    }

    pub fn suspect(&self, peer: NodeId) {
        let mut measurements = self.0.measurements.lock();
        measurements.round_trips.suspect(peer);
        self.publish(&measurements);
    }

    /// Forgets the peers that have stopped answering, or for which `is_member` is false.
    pub fn expire(&self, now: Time, is_member: impl Fn(NodeId) -> bool) {
        let mut measurements = self.0.measurements.lock();
        measurements.answered.retain(|peer, _| is_member(*peer));
        if measurements.round_trips.expire(now) {
            self.publish(&measurements);
        }
    }

    pub fn request_probes(&self, peers: BTreeSet<NodeId>) {
        if !peers.is_empty() {
            self.0.to_probe.lock().extend(peers);
        }
    }

    pub fn take_probe_requests(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.0.to_probe.lock())
    }

    fn publish(&self, Measurements { round_trips, .. }: &Measurements) {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.0.slowest.store(micros(round_trips.slowest().0), Ordering::Relaxed);
        self.0.unloaded.store(micros(round_trips.unloaded()), Ordering::Relaxed);
        self.0.version.fetch_add(1, Ordering::Release);
    }
}
