//! Job offers: a replica's flow control toward the workers of each job name.
//!
//! A worker has a window of open offers, which it queues. Its lease changes the stored job, which
//! closes the offer and so lets the next job follow. An offer that stays open moves to another
//! worker. Offers decide only about delays, because the lease decides who runs a job.

use super::due_queue::{DueQueue, DueWork, RetryTime};
use simpledynamo_data::{
    common::splitmix,
    entity::jobs,
    value::{Key, WallMillis},
};
use simpledynamo_protocol::{clients::interests::WorkersByName, ring::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The open offers of one name, which its workers share.
const WINDOW: usize = 64;
const WORKER_WINDOW_MIN: usize = 2;
/// The open offers to all nodes, while no worker is known. Its announcement may have been lost.
const BROADCAST_WINDOW: usize = 4;
/// The longest time for which an offer stays with one worker. In a backlog every offer waits that
/// long, because a repetition would only take the place of another job.
const PATIENCE_MAX: Duration = Duration::from_secs(5);
const BROADCAST_PATIENCE_MAX: Duration = Duration::from_secs(60);
const DECLINE_PAUSE: Duration = Duration::from_secs(2);
/// A declined job queues behind the jobs that become due within this many milliseconds.
const DECLINE_PENALTY: WallMillis = 600_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct JobOffer {
    pub(super) key: Key,
    /// `None` stands for all nodes.
    pub(super) worker: Option<NodeId>,
    /// Whether the job has waited for long.
    pub(super) is_overdue: bool,
}

#[derive(Default)]
pub(super) struct JobOffers {
    names: BTreeMap<String, JobQueue>,
    wakeups: BTreeSet<(Instant, String)>,
    /// Starts the rotation of a new queue, so that single jobs do not all go to one worker.
    rng: u64,
}

#[derive(Default)]
struct JobQueue {
    due: DueQueue,
    open: BTreeMap<Key, OpenOffer>,
    /// When each worker has last left an offer open for too long.
    missed: BTreeMap<NodeId, Instant>,
    /// Spreads the jobs among equal workers.
    rotation: usize,
    wakeup: Option<Instant>,
}

#[derive(Clone, Copy)]
struct OpenOffer {
    worker: Option<NodeId>,
    sent: Instant,
    repeats: u32,
}

/// The circumstances in which one name is served.
#[derive(Clone, Copy)]
struct Round<'a> {
    now: Instant,
    stagger: Duration,
    workers: &'a [NodeId],
}

impl JobOffers {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, DueWork)> {
        self.names.values().flat_map(|queue| queue.due.iter())
    }

    /// `work` is `None` if the job is no longer due.
    pub(super) fn update(&mut self, now: Instant, key: &Key, work: Option<DueWork>) {
        let Some((name, _)) = jobs::names(key) else { return };
        let queue = self.names.entry(name.to_owned()).or_insert_with(|| JobQueue {
            rotation: splitmix::next(&mut self.rng) as usize,
            ..JobQueue::default()
        });
        let old = queue.due.set(key, work);
        let is_same =
            work.zip(old).is_some_and(|(new, old)| new.at == old.at && new.rank.is_some());
        if !(is_same && queue.open.contains_key(key)) {
            queue.open.remove(key);
            queue.due.enqueue(key, None);
        }
        self.set_wakeup(name, Some(now));
    }

    /// Notes that a worker could not lease a job. The jobs of a range without a quorum must not fill
    /// the window. Returns the job's due time, if its offer was open.
    pub(super) fn decline(
        &mut self,
        now: Instant,
        wall: WallMillis,
        key: &Key,
    ) -> Option<WallMillis> {
        let (name, _) = jobs::names(key)?;
        let queue = self.names.get_mut(name)?;
        queue.open.remove(key)?;
        let wall = wall.saturating_add(DECLINE_PENALTY);
        queue.due.enqueue(key, Some(RetryTime { instant: now + DECLINE_PAUSE, wall }));
        let work = queue.due.get(key);
        self.set_wakeup(name, Some(now));
        work.map(|work| work.at)
    }

    /// Notes that the workers have changed.
    pub(super) fn wake_all(&mut self, now: Instant) {
        for name in Vec::from_iter(self.names.keys().cloned()) {
            self.set_wakeup(&name, Some(now));
        }
    }

    fn set_wakeup(&mut self, name: &str, at: Option<Instant>) {
        let Some(queue) = self.names.get_mut(name) else { return };
        if let Some(old) = std::mem::replace(&mut queue.wakeup, at) {
            self.wakeups.remove(&(old, name.to_owned()));
        }
        self.wakeups.extend(at.map(|at| (at, name.to_owned())));
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.wakeups.first().map(|(at, _)| *at)
    }

    pub(super) fn poll(
        &mut self,
        now: Instant,
        stagger: Duration,
        workers: &WorkersByName,
    ) -> Vec<JobOffer> {
        let mut offers = Vec::new();
        let due = self.wakeups.iter().take_while(|(at, _)| *at <= now);
        for name in Vec::from_iter(due.map(|(_, name)| name.clone())) {
            let Some(queue) = self.names.get_mut(&name) else { continue };
            let workers = workers.get(&name).map_or(&[][..], Vec::as_slice);
            let next = queue.serve(Round { now, stagger, workers }, &mut offers);
            let is_empty = queue.due.is_empty() && queue.missed.is_empty();
            self.set_wakeup(&name, next);
            if is_empty {
                self.names.remove(&name);
            }
        }
        offers
    }
}

impl JobQueue {
    /// Returns the time of the next offer, unless a change comes first.
    fn serve(&mut self, round: Round<'_>, offers: &mut Vec<JobOffer>) -> Option<Instant> {
        self.due.advance(round.now, round.stagger);
        self.missed.retain(|_, at| round.now < *at + PATIENCE_MAX);
        self.fill_windows(round, offers);
        let late = self.open.iter().filter(|(_, offer)| self.expiry(offer, round) <= round.now);
        for (key, offer) in Vec::from_iter(late.map(|(key, offer)| (key.clone(), *offer))) {
            self.missed.extend(offer.worker.map(|worker| (worker, round.now)));
            let other = self.best_worker(round, |worker, _| Some(worker) != offer.worker);
            let worker = other.or(round.workers.first().copied());
            let repeats = offer.repeats.saturating_add(1);
            self.offer(key, OpenOffer { worker, sent: round.now, repeats }, offers);
        }
        self.fill_windows(round, offers);
        let expiries = self.open.values().map(|offer| self.expiry(offer, round));
        let forgotten =
            self.missed.values().map(|at| *at + PATIENCE_MAX).filter(|_| self.due.is_empty());
        expiries.chain(forgotten).chain(self.due.next_due()).min()
    }

    fn expiry(&self, offer: &OpenOffer, round: Round<'_>) -> Instant {
        let backoff = round.stagger.saturating_mul(1 << offer.repeats.min(10));
        let patience = match offer.worker {
            None if round.workers.is_empty() => backoff.min(BROADCAST_PATIENCE_MAX),
            Some(worker) if round.workers.contains(&worker) => {
                if self.due.has_ready() {
                    PATIENCE_MAX
                } else {
                    backoff.min(PATIENCE_MAX)
                }
            }
            _ => Duration::ZERO,
        };
        offer.sent + patience
    }

    fn fill_windows(&mut self, round: Round<'_>, offers: &mut Vec<JobOffer>) {
        let window = (WINDOW / round.workers.len().max(1)).max(WORKER_WINDOW_MIN);
        // Repeated offers can exceed a worker's window, so the sum needs a limit of its own.
        let total = (window * round.workers.len()).max(BROADCAST_WINDOW);
        while self.open.len() < total && self.due.has_ready() {
            let worker = self.best_worker(round, |_, open| open < window);
            if worker.is_none() && !round.workers.is_empty() {
                return;
            }
            let Some((key, _)) = self.due.pop() else { return };
            self.offer(key, OpenOffer { worker, sent: round.now, repeats: 0 }, offers);
        }
    }

    /// Prefers a worker that has missed no offer, and then the one with the fewest open offers.
    fn best_worker(
        &self,
        round: Round<'_>,
        is_eligible: impl Fn(NodeId, usize) -> bool,
    ) -> Option<NodeId> {
        let mut open = BTreeMap::<NodeId, usize>::new();
        for worker in self.open.values().filter_map(|offer| offer.worker) {
            *open.entry(worker).or_default() += 1;
        }
        let count = round.workers.len();
        let workers = round.workers.iter().cycle().skip(self.rotation % count.max(1)).take(count);
        let loads = workers.map(|worker| (*worker, open.get(worker).copied().unwrap_or(0)));
        loads
            .filter(|(worker, open)| is_eligible(*worker, *open))
            .min_by_key(|(worker, open)| (self.missed.contains_key(worker), *open))
            .map(|(worker, _)| worker)
    }

    fn offer(&mut self, key: Key, offer: OpenOffer, offers: &mut Vec<JobOffer>) {
        let has_waited = |work: DueWork| offer.sent > work.waits_since + PATIENCE_MAX;
        let is_overdue = offer.repeats > 0 && self.due.get(&key).is_some_and(has_waited);
        self.rotation = self.rotation.wrapping_add(1);
        self.open.insert(key.clone(), offer);
        offers.push(JobOffer { key, worker: offer.worker, is_overdue });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGGER: Duration = Duration::from_millis(250);
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn backlog(now: Instant, count: u64) -> JobOffers {
        let mut offers = JobOffers::default();
        (0..count).for_each(|number| add(&mut offers, now, "mail", number));
        offers
    }

    fn add(offers: &mut JobOffers, now: Instant, name: &str, number: u64) {
        let work = DueWork { at: number, waits_since: now, rank: Some(0), is_suspect: false };
        offers.update(now, &Key::from(format!("@job/{name}/{number}").as_str()), Some(work));
    }

    fn poll(offers: &mut JobOffers, now: Instant, workers: &[NodeId]) -> Vec<JobOffer> {
        let workers = ["mail", "other"].map(|name| (name.to_owned(), workers.to_vec()));
        offers.poll(now, STAGGER, &workers.into())
    }

    #[test]
    fn a_lease_lets_the_next_job_follow_to_the_same_worker() {
        let now = Instant::now();
        let mut offers = backlog(now, 1_000);
        let first = poll(&mut offers, now, &[A, B]);
        assert_eq!(first.len(), WINDOW);
        assert_eq!(first.iter().filter(|it| it.worker == Some(B)).count(), WINDOW / 2);
        let mut leased = first.into_iter().find(|it| it.worker == Some(B)).unwrap();
        for number in WINDOW..1_000 {
            offers.update(now, &leased.key, None);
            [leased] = poll(&mut offers, now, &[A, B]).try_into().unwrap();
            assert_eq!(leased.key.to_string(), format!("@job/mail/{number}"));
            assert_eq!(leased.worker, Some(B));
        }
    }

    #[test]
    fn a_waiting_backlog_costs_one_window_now_and_then_and_delays_no_other_name() {
        for (workers, most) in [(&[A, B][..], 121 * WINDOW), (&[], 20 * BROADCAST_WINDOW)] {
            let start = Instant::now();
            let (mut offers, mut now, mut count) = (backlog(start, 5_000), start, 0);
            while now < start + Duration::from_secs(600) {
                count += poll(&mut offers, now, workers).len();
                now = offers.next_due().unwrap();
            }
            assert!((1..=most).contains(&count), "{count}");
            add(&mut offers, start, "other", 1);
            assert_eq!(poll(&mut offers, start, workers).len(), 1);
        }
    }

    #[test]
    fn declined_jobs_yield_to_all_others() {
        let now = Instant::now();
        let mut offers = backlog(now, WINDOW as u64);
        for offer in poll(&mut offers, now, &[A]) {
            offers.decline(now, 100, &offer.key);
        }
        assert_eq!(poll(&mut offers, now, &[A]), []);
        let now = now + DECLINE_PAUSE;
        add(&mut offers, now, "mail", 5_000);
        let next = poll(&mut offers, now, &[A]);
        assert_eq!((next.len(), &next[0].key), (WINDOW, &Key::from("@job/mail/5000")));
    }

    #[test]
    fn an_open_offer_moves_on_and_its_worker_is_avoided() {
        let now = Instant::now();
        let mut offers = backlog(now, 1);
        let first = poll(&mut offers, now, &[A, B]).remove(0);
        assert_eq!(offers.next_due(), Some(now + STAGGER));
        let now = now + STAGGER;
        let other = poll(&mut offers, now, &[A, B])[0].worker;
        assert_ne!(other, first.worker);
        offers.update(now, &first.key, None);
        assert_eq!(single_jobs(&mut offers, now), [other].into());
    }

    /// Returns the workers of jobs that are each leased before the next is due.
    fn single_jobs(offers: &mut JobOffers, now: Instant) -> BTreeSet<Option<NodeId>> {
        let run = |number| {
            assert_eq!(poll(offers, now, &[A, B]), []);
            add(offers, now, "mail", number);
            let offer = poll(offers, now, &[A, B]).remove(0);
            offers.update(now, &offer.key, None);
            offer.worker
        };
        (1..20).map(run).collect()
    }

    #[test]
    fn single_jobs_are_spread_among_the_workers() {
        assert_eq!(single_jobs(&mut JobOffers::default(), Instant::now()).len(), 2);
    }

    #[test]
    fn offers_follow_a_change_of_the_workers_at_once() {
        let now = Instant::now();
        let mut offers = backlog(now, 3);
        for workers in [&[][..], &[A], &[B], &[]] {
            offers.wake_all(now);
            let receivers = poll(&mut offers, now, workers).into_iter().map(|it| it.worker);
            assert_eq!(Vec::from_iter(receivers), [workers.first().copied(); 3]);
        }
        for key in Vec::from_iter(offers.iter().map(|(key, _)| key.clone())) {
            offers.update(now, &key, None);
        }
        let now = now + PATIENCE_MAX;
        assert_eq!((poll(&mut offers, now, &[]), offers.next_due()), (vec![], None));
        assert!(offers.names.is_empty());
    }
}
