//! Admission control of a node: the [queue](AdmissionQueue) that its routers and transactions share.

use super::{clock::Clock, metrics::Metrics, peer_times::PeerTimes};
use parking_lot::{Mutex, MutexGuard};
use simpledynamo_protocol::{
    overload::{
        admission::{AdmissionQueue, Decision, Demand, Permits, RESERVE, WaiterId},
        backlog::BacklogKind,
        batch_limit::LatencyRange,
        fair_share::Allowance,
        round_trip::{RoundTrip, Samples, target_latency},
        window::{AdmissionWindow, WINDOW_IDLE, WINDOW_MIN},
    },
    record::Key,
    ring::NodeId,
    time::Time,
};
use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::oneshot;

/// The fastest commit within this time is one sample of the disk's latency.
const SYNC_SAMPLE_EVERY: Duration = Duration::from_millis(250);

const QUEUE_FULL: Decision = Decision { permits: None, waited: Duration::ZERO };

enum Waiter {
    /// A router's operation. The router releases its permits.
    Operation(Box<dyn FnOnce(Decision) + Send>),
    Task(oneshot::Sender<Option<Permit>>),
}

struct State {
    queue: AdmissionQueue<Waiter>,
    behind: Vec<BacklogKind>,
    syncs: Samples,
    /// The time of a sync without a queue.
    sync: Duration,
    /// The same for the median round trip.
    round_trip: Duration,
    /// The fastest sync since the last sample, and when that period began.
    fastest_sync: Option<(Duration, Time)>,
}

impl State {
    fn spend(&self, allowance: &Cell<Allowance>, keys: usize) -> bool {
        let mut updated = allowance.get();
        let is_light = self.queue.spend(&mut updated, keys);
        allowance.set(updated);
        is_light
    }
}

struct Shared {
    state: Mutex<State>,
    has_waiters: AtomicBool,
    is_outage: AtomicBool,
    request_timeout: Duration,
    deadline: Duration,
    clock: Clock,
    peers: PeerTimes,
    metrics: Arc<Metrics>,
}

/// Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct AdmissionControl(Arc<Shared>);

/// The settings that admission depends on.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionSettings {
    /// The node's limit on operations in flight. Half of it is the largest window.
    pub requests: usize,
    pub request_timeout: Duration,
    pub deadline: Duration,
}

/// The permits of a task, which are released when this is dropped.
#[must_use]
pub struct Permit {
    admission: AdmissionControl,
    permits: Permits,
    /// How long the task has waited for admission.
    pub waited: Duration,
}

impl Permit {
    /// Returns the permits for a router, which releases them when its operation ends.
    #[must_use]
    pub fn hand_over(mut self) -> Permits {
        std::mem::replace(&mut self.permits, Permits::NONE)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.permits != Permits::NONE {
            self.admission.finish(self.permits, None);
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdmissionStatus {
    pub window: usize,
    /// The permits that admitted work holds.
    pub in_use: usize,
    /// The commands and batches that wait.
    pub waiting: usize,
    pub longest_wait: Duration,
    pub target_latency: Duration,
    /// The keys of all admitted writes since the start.
    pub written: u64,
    /// The limit on keys written per second, while background work is behind.
    pub write_rate: Option<u32>,
    /// The background work of this node that is behind.
    pub behind: Vec<BacklogKind>,
}

impl AdmissionControl {
    #[must_use]
    pub fn new(
        AdmissionSettings { requests, request_timeout, deadline }: AdmissionSettings,
        clock: Clock,
        peers: PeerTimes,
        metrics: Arc<Metrics>,
    ) -> AdmissionControl {
        let target =
            target_latency(request_timeout, Duration::ZERO, RoundTrip::default(), Duration::ZERO);
        let queue = AdmissionQueue::new(AdmissionWindow::new(requests.div_ceil(2), target));
        let state = Mutex::new(State {
            queue,
            behind: Vec::new(),
            syncs: Samples::default(),
            sync: Duration::ZERO,
            round_trip: Duration::ZERO,
            fastest_sync: None,
        });
        let (has_waiters, is_outage) = Default::default();
        let shared = Shared {
            state,
            has_waiters,
            is_outage,
            request_timeout,
            deadline,
            clock,
            peers,
            metrics,
        };
        AdmissionControl(Arc::new(shared))
    }

    /// Creates the admission control of a test's fake node, whose window never changes.
    #[must_use]
    pub fn idle() -> AdmissionControl {
        let (request_timeout, deadline) = (Duration::from_millis(100), Duration::from_secs(2));
        let settings = AdmissionSettings { requests: 8_192, request_timeout, deadline };
        AdmissionControl::new(settings, Clock::system(), PeerTimes::default(), Arc::default())
    }

    /// Whether work waits for admission.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.0.has_waiters.load(Ordering::Relaxed)
    }

    /// Whether so many nodes are suspected that a key may have no quorum.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        self.0.is_outage.load(Ordering::Relaxed)
    }

    pub fn set_outage(&self, is_outage: bool) {
        self.0.is_outage.store(is_outage, Ordering::Relaxed);
    }

    /// See [`AdmissionQueue::charge`].
    pub fn charge(&self, keys: usize) {
        self.0.state.lock().queue.charge(keys);
    }

    #[must_use]
    pub fn latency_range(&self) -> LatencyRange {
        let State { round_trip, sync, .. } = *self.0.state.lock();
        LatencyRange::new(self.0.request_timeout, round_trip, sync)
    }

    /// See [`AdmissionQueue::share`].
    #[must_use]
    pub fn share(&self) -> usize {
        self.0.state.lock().queue.share()
    }

    /// The expected round trip to the slowest peer.
    #[must_use]
    pub fn round_trip(&self) -> RoundTrip {
        self.0.peers.slowest()
    }

    /// See [`PeerTimes::by_peer`].
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.0.peers.by_peer()
    }

    #[must_use]
    pub fn status(&self) -> AdmissionStatus {
        let State { queue, behind, .. } = &*self.0.state.lock();
        AdmissionStatus {
            window: queue.window().size(),
            in_use: queue.in_use(),
            waiting: queue.waiting(),
            longest_wait: queue.longest_wait(self.0.clock.mono()),
            target_latency: queue.window().target(),
            written: queue.written(),
            write_rate: queue.write_rate(),
            behind: behind.clone(),
        }
    }

    /// The time by which waits are measured. The clock of a front end has another origin.
    #[must_use]
    pub fn now(&self) -> Time {
        self.0.clock.mono()
    }

    /// Waits for the permits of work that has existed `since` that time. `None` means that the work
    /// is refused.
    pub async fn acquire(&self, demand: Demand, since: Time) -> Option<Permit> {
        if let Some(permits) = self.try_admit(demand) {
            return Some(self.permit(permits, Duration::ZERO));
        }
        let (sender, receiver) = oneshot::channel();
        self.push(since, demand, Waiter::Task(sender));
        receiver.await.ok().flatten()
    }

    /// Like [`AdmissionControl::acquire`], for a command whose client may time out. The wait begins
    /// at once, and has an id unless it has ended already.
    pub fn acquire_adaptive(
        &self,
        demand: Demand,
        since: Time,
    ) -> (Option<WaiterId>, impl Future<Output = Option<Permit>> + use<>) {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.0.state.lock();
        let mut id = None;
        if let permits @ Some(_) = state.queue.try_admit(demand) {
            let decision = Decision { permits, waited: Duration::ZERO };
            self.resume(&mut state, Waiter::Task(sender), decision);
        } else {
            match state.queue.enqueue_adaptive(since, demand, Waiter::Task(sender)) {
                Ok(waiter) => id = Some(waiter),
                Err(waiter) => self.resume(&mut state, waiter, QUEUE_FULL),
            }
            self.decide(state);
        }
        (id, async move { receiver.await.ok().flatten() })
    }

    /// See [`AdmissionQueue::refresh`].
    pub fn refresh(&self, id: WaiterId, newest: Time) -> Option<WaiterId> {
        self.0.state.lock().queue.refresh(id, newest)
    }

    /// Takes permits without a wait, for work that was admitted earlier.
    pub fn occupy(&self, keys: usize) -> Permit {
        let permits = self.0.state.lock().queue.occupy(keys);
        self.permit(permits, Duration::ZERO)
    }

    /// Limits the keys written per second, or with `None` ends the limit. `behind` is for the status.
    pub fn throttle_writes(&self, rate: Option<u32>, behind: Vec<BacklogKind>) {
        let mut state = self.0.state.lock();
        state.behind = behind;
        state.queue.throttle_writes(rate);
        self.decide(state);
    }

    pub fn try_admit(&self, demand: Demand) -> Option<Permits> {
        self.0.state.lock().queue.try_admit(demand)
    }

    /// Admits a client's work if there is room, or if the client is light.
    pub fn try_admit_client(
        &self,
        demand: Demand,
        allowance: Option<&Cell<Allowance>>,
        register: impl FnOnce() -> Key,
    ) -> Option<Permits> {
        let mut state = self.0.state.lock();
        if let permits @ Some(_) = state.queue.try_admit(demand) {
            allowance.inspect(|it| it.update(Allowance::without_debt));
            return permits;
        }
        let is_light = state.spend(allowance?, demand.keys);
        is_light.then(|| state.queue.try_admit_light(demand, register))?
    }

    /// See [`AdmissionQueue::spend`].
    pub fn spend(&self, allowance: &Cell<Allowance>, keys: usize) -> bool {
        self.0.state.lock().spend(allowance, keys)
    }

    /// See [`AdmissionQueue::try_admit_light`].
    #[must_use]
    pub fn acquire_light(&self, demand: Demand, register: impl FnOnce() -> Key) -> Option<Permit> {
        let permits = self.0.state.lock().queue.try_admit_light(demand, register)?;
        Some(self.permit(permits, Duration::ZERO))
    }

    /// Takes the permits that are reserved for light clients, so that a test can make those wait.
    pub fn occupy_reserve(&self) -> Permit {
        let permits = self.0.state.lock().queue.occupy_reserve(RESERVE, 0);
        self.permit(permits, Duration::ZERO)
    }

    /// Queues an operation. `resume` gets the decision on any thread, and must not block.
    pub fn enqueue(
        &self,
        now: Time,
        demand: Demand,
        resume: impl FnOnce(Decision) + Send + 'static,
    ) {
        self.push(now, demand, Waiter::Operation(Box::new(resume)));
    }

    /// Releases permits. `latency` is that of an operation that got a reply.
    pub fn finish(&self, permits: Permits, latency: Option<Duration>) {
        let mut state = self.0.state.lock();
        state.queue.release(permits);
        if let Some(latency) = latency {
            state.queue.sample(latency);
        }
        if state.queue.waiting() > 0 && state.queue.has_room() {
            self.decide(state);
        }
    }

    /// See [`AdmissionQueue::expire_permits`].
    pub fn expire_permits(&self) {
        let mut state = self.0.state.lock();
        state.queue.expire_permits();
        self.decide(state);
    }

    /// Notes the time that the local disk took for a commit.
    pub fn note_sync(&self, took: Duration) {
        let now = self.0.clock.mono();
        let mut state = self.0.state.lock();
        let (fastest, began) = state.fastest_sync.take().unwrap_or((took, now));
        if now.since(began) >= SYNC_SAMPLE_EVERY {
            state.syncs.add(now, fastest.min(took));
        } else {
            state.fastest_sync = Some((fastest.min(took), began));
        }
    }

    pub fn tick(&self, now: Time) {
        let Shared { request_timeout, deadline, peers, .. } = &*self.0;
        let round_trip = peers.unloaded();
        let mut state = self.0.state.lock();
        // Commits grow with the window, so only the smallest one shows that the disk has become slower.
        let may_rise = !state.queue.is_busy() || state.queue.window().size() <= WINDOW_MIN;
        let sync = state.syncs.unloaded();
        state.sync = if may_rise { sync } else { sync.min(state.sync) };
        let may_rise = may_rise || state.queue.window().size() < WINDOW_IDLE;
        state.round_trip = if may_rise { round_trip } else { round_trip.min(state.round_trip) };
        let steady =
            target_latency(*request_timeout, state.round_trip, RoundTrip::default(), state.sync);
        state.queue.set_steady_target(steady);
        let target = target_latency(*request_timeout, round_trip, peers.slowest(), state.sync);
        // Most operations must end long before their deadlines, even on a slow disk.
        state.queue.tick(now, target.min(peers.slowest().deadline(*deadline) / 4));
        self.decide(state);
    }

    fn permit(&self, permits: Permits, waited: Duration) -> Permit {
        Permit { admission: self.clone(), permits, waited }
    }

    fn push(&self, since: Time, demand: Demand, waiter: Waiter) {
        let mut state = self.0.state.lock();
        if let Err(waiter) = state.queue.enqueue(since, demand, waiter) {
            self.resume(&mut state, waiter, QUEUE_FULL);
        }
        self.decide(state);
    }

    /// Resumes the waiters whose wait has ended.
    fn decide(&self, mut state: MutexGuard<'_, State>) {
        if state.queue.waiting() > 0 {
            let now = self.0.clock.mono();
            while let Some((waiter, decision)) = state.queue.decide_next(now) {
                self.resume(&mut state, waiter, decision);
            }
        }
        self.0.has_waiters.store(state.queue.waiting() > 0, Ordering::Relaxed);
    }

    fn resume(&self, state: &mut State, waiter: Waiter, decision: Decision) {
        let Decision { permits, waited } = decision;
        if !waited.is_zero() {
            self.0.metrics.admission_wait.record_time(waited);
        }
        self.0.metrics.admission_refusals.add(usize::from(permits.is_none()));
        match waiter {
            Waiter::Operation(resume) => resume(decision),
            Waiter::Task(sender) => {
                let permit = permits.map(|permits| self.permit(permits, waited));
                // The task has gone. Dropping its permit would take the lock again.
                if let Err(Some(mut permit)) = sender.send(permit) {
                    state.queue.release(std::mem::replace(&mut permit.permits, Permits::NONE));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_node_accepts_a_longer_round_trip_once_its_window_has_shrunk() {
        let admission = AdmissionControl::idle();
        let _full = [(); 3].map(|()| admission.occupy(usize::MAX));
        let slow = Duration::from_millis(100);
        for second in 0..4 {
            let peer = simpledynamo_protocol::ring::NodeId(1);
            admission.0.peers.probed(Time(second * 1_000_000), peer, slow);
        }
        admission.finish(Permits::NONE, Some(slow));
        for expected in [Duration::ZERO, slow] {
            admission.tick(Time::default() + slow);
            assert_eq!(admission.latency_range().round_trip, expected);
        }
    }

    #[test]
    fn the_pauses_of_one_peer_raise_the_target_latency() {
        let admission = AdmissionControl::idle();
        let peer = simpledynamo_protocol::ring::NodeId(1);
        for (second, millis) in (0..).zip([0, 40, 0, 60]) {
            admission.0.peers.probed(Time(second * 1_000_000), peer, Duration::from_millis(millis));
        }
        admission.tick(Time::default());
        assert_eq!(admission.status().target_latency, Duration::from_millis(130));
    }

    #[test]
    fn a_queue_at_one_peer_raises_the_target_latency_by_at_most_two_timeouts() {
        let admission = AdmissionControl::idle();
        for second in 0..4 {
            for (peer, millis) in (1..).zip([0, 0, 0, 900]) {
                let (peer, took) =
                    (simpledynamo_protocol::ring::NodeId(peer), Duration::from_millis(millis));
                admission.0.peers.probed(Time(second * 1_000_000), peer, took);
            }
        }
        admission.tick(Time::default());
        assert_eq!(admission.status().target_latency, Duration::from_millis(250));
    }
}
