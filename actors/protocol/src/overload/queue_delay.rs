//! Queueing delays of saturated links, which are lower bounds of their round trips.
//!
//! A [sample](super::round_trip) arrives only after its probe has passed the queue, which is too late
//! if a link fills suddenly. While a saturated link moves bytes, the age of an unanswered probe
//! therefore counts as well. That age grows only at the movements, and at most doubles at each, so
//! that a pause of either node adds little.

use super::round_trip::{SAMPLE_LIFETIME, SAMPLE_MAX};
use crate::{ring::NodeId, time::Time};
use std::{collections::BTreeMap, mem, time::Duration};

/// The most that a movement adds to a smaller age: three ticks of the failure detector.
const GROWTH_MIN: Duration = Duration::from_millis(75);
/// A longer gap between movements begins a new measurement. One retransmission of TCP is shorter.
const GAP_MAX: Duration = Duration::from_millis(500);
/// A peer that answers nothing for this long is cut off in one direction, whatever it sends.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A shorter delay is not reported, because it hardly changes the default time-outs.
const REPORT_MIN: Duration = Duration::from_millis(50);
/// A delay is reported again after this time, or once it has grown by half.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The message that a saturated link calls for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueStep {
    /// The peer gets a probe, whose age measures the queue.
    Probe,
    /// The other nodes are told of this delay.
    Report(Duration),
    Wait,
}

/// A delay, and when it was measured or reported.
#[derive(Clone, Copy, Debug, Default)]
struct Delay {
    length: Duration,
    at: Time,
}

impl Delay {
    fn is_recent(self, now: Time) -> bool {
        now.since(self.at) < SAMPLE_LIFETIME
    }

    /// A queue varies, so a somewhat shorter delay renews this one. A much shorter one lets it expire.
    fn renew(&mut self, now: Time, length: Duration) {
        let length = length.min(SAMPLE_MAX);
        if length >= self.length * 2 / 3 {
            *self = Delay { length, at: now };
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    /// When the probe was sent that is still unanswered, and the part of its age that counts.
    probe: Option<(Time, Duration)>,
    /// The first movement since the peer's last answer.
    unanswered_since: Option<Time>,
    /// When the link last moved bytes of its backlog.
    moved: Time,
    delay: Delay,
    reported: Delay,
}

/// The recent delays on this node's links, and those that other nodes have reported.
#[derive(Clone, Debug, Default)]
pub(super) struct QueueDelays {
    own: BTreeMap<NodeId, Queue>,
    remote: BTreeMap<[NodeId; 2], Delay>,
}

impl QueueDelays {
    /// Returns `None` if a queue cannot explain the peer's silence.
    pub(super) fn moved(&mut self, now: Time, peer: NodeId) -> Option<QueueStep> {
        let queue = self.own.entry(peer).or_default();
        let gap = now.since(mem::replace(&mut queue.moved, now));
        if now.since(*queue.unanswered_since.get_or_insert(now)) >= SILENCE_MAX {
            (queue.probe, queue.delay) = Default::default();
            return None;
        }
        let Some((_, age)) = queue.probe.as_mut().filter(|_| gap < GAP_MAX) else {
            queue.probe = Some((now, Duration::ZERO));
            return Some(QueueStep::Probe);
        };
        *age = SAMPLE_MAX.min(*age + gap.min(GROWTH_MIN.max(*age)));
        let length = *age;
        queue.delay.renew(now, length);
        let is_due =
            length >= queue.reported.length * 3 / 2 || now.since(queue.reported.at) >= REPORT_EVERY;
        if length < REPORT_MIN || !is_due {
            return Some(QueueStep::Wait);
        }
        queue.reported = Delay { length, at: now };
        Some(QueueStep::Report(length))
    }

    /// Ends the measurement, unless the answer is to an earlier message than its probe. Returns
    /// whether it is to that probe.
    pub(super) fn answered(&mut self, now: Time, peer: NodeId, took: Duration) -> bool {
        let Some(queue) = self.own.get_mut(&peer) else { return false };
        queue.unanswered_since = None;
        let ended = queue.probe.take_if(|(sent, _)| now.since(*sent) >= took);
        ended.is_some_and(|(sent, _)| now.since(sent) == took)
    }

    pub(super) fn reported(&mut self, now: Time, link: [NodeId; 2], delay: Duration) {
        self.remote.entry(link).or_default().renew(now, delay);
    }

    /// Forgets old delays. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        let remote = self.remote.len();
        self.remote.retain(|_, delay| delay.is_recent(now));
        let mut has_shrunk = self.remote.len() < remote;
        self.own.retain(|_, queue| {
            debug_assert!(queue.delay.at <= queue.moved);
            if !queue.delay.is_recent(now) {
                has_shrunk |= !mem::take(&mut queue.delay.length).is_zero();
            }
            now.since(queue.moved) < SAMPLE_LIFETIME
        });
        has_shrunk
    }

    pub(super) fn of(&self, peer: NodeId) -> Duration {
        self.own.get(&peer).map(|queue| queue.delay.length).unwrap_or_default()
    }

    /// The longest reported delay of a link whose ends both count.
    pub(super) fn between(&self, counts: impl Fn(NodeId) -> bool) -> Duration {
        let links = self.remote.iter().filter(|(ends, _)| ends.iter().all(|end| counts(*end)));
        links.map(|(_, delay)| delay.length).max().unwrap_or_default()
    }
}
