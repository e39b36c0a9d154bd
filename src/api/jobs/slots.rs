//! Job slots: the running jobs of one name at one worker, and the offers that await a free slot.

use simpledynamo_protocol::record::Key;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Each replica has only a few open offers, so this is reached only in a very large ring.
const OFFERS_MAX: usize = 4_096;
/// A replica repeats an open offer sooner, or has passed it to another worker.
const OFFER_LIFETIME: Duration = Duration::from_secs(6);

/// No job begins while the reports of ended tries have this many bytes, each at least
/// [`REPORT_BYTES_MIN`]. They wait if their keys have no quorum.
const REPORTS_BYTES_MAX: usize = 16 << 20;
const REPORT_BYTES_MIN: usize = 16 << 10;

pub(super) struct JobSlots {
    free: usize,
    report_bytes: usize,
    /// Whether all threads that could run these jobs are blocked.
    pub(super) is_blocked: bool,
    queue: VecDeque<Key>,
    /// The time of the last offer of each job in `queue`.
    offered: BTreeMap<Key, Instant>,
}

impl JobSlots {
    pub(super) fn new(count: usize) -> JobSlots {
        JobSlots {
            free: count,
            report_bytes: 0,
            is_blocked: false,
            queue: VecDeque::new(),
            offered: BTreeMap::new(),
        }
    }

    fn available(&self) -> usize {
        if self.is_blocked || self.report_bytes >= REPORTS_BYTES_MAX { 0 } else { self.free }
    }

    /// The slots for new jobs, which must not overtake the offered ones.
    pub(super) fn claimable(&self) -> usize {
        if self.queue.is_empty() { self.available() } else { 0 }
    }

    /// Takes a slot for a claimed job, if one is left.
    pub(super) fn take_for_claim(&mut self) -> bool {
        let is_free = self.available() > 0;
        self.free -= usize::from(is_free);
        is_free
    }

    pub(super) fn offer(&mut self, now: Instant, job: Key) {
        if self.offered.insert(job.clone(), now).is_none() {
            self.queue.push_back(job);
        }
        if self.queue.len() > OFFERS_MAX {
            self.queue.pop_front().map(|oldest| self.offered.remove(&oldest));
        }
    }

    /// Takes a slot for the next job.
    pub(super) fn take(&mut self, now: Instant) -> Option<Key> {
        while self.available() > 0 {
            let job = self.queue.pop_front()?;
            if self.offered.remove(&job).is_some_and(|at| now < at + OFFER_LIFETIME) {
                self.free -= 1;
                return Some(job);
            }
        }
        None
    }

    /// Frees a slot that no try has used.
    pub(super) fn give_back(&mut self) {
        self.free += 1;
    }

    /// Frees the slot of a try whose report has this size. [`JobSlots::reported`] must follow.
    pub(super) fn release(&mut self, report_bytes: usize) {
        self.free += 1;
        self.report_bytes += report_bytes.max(REPORT_BYTES_MIN);
    }

    pub(super) fn reported(&mut self, report_bytes: usize) {
        self.report_bytes -= report_bytes.max(REPORT_BYTES_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_wait_for_a_slot_until_they_are_outdated() {
        let (mut slots, now) = (JobSlots::new(1), Instant::now());
        let [a, b, c] = ["a", "b", "c"].map(Key::from);
        [&a, &a, &b, &c].into_iter().for_each(|job| slots.offer(now, job.clone()));
        assert_eq!([slots.take(now), slots.take(now)], [Some(a), None]);
        let later = now + OFFER_LIFETIME;
        slots.offer(later, c.clone());
        slots.release(0);
        assert_eq!(slots.take(later), Some(c));
        assert!(slots.queue.is_empty() && slots.offered.is_empty());
    }

    #[test]
    fn offers_blocked_threads_and_waiting_reports_leave_no_slot_for_a_claim() {
        let mut slots = JobSlots::new(2);
        slots.offer(Instant::now(), Key::from("a"));
        assert_eq!(slots.claimable(), 0);
        slots.take(Instant::now()).unwrap();
        assert_eq!(slots.claimable(), 1);
        slots.release(REPORTS_BYTES_MAX);
        assert!(!slots.take_for_claim());
        slots.reported(REPORTS_BYTES_MAX);
        assert_eq!(slots.claimable(), 2);
        slots.is_blocked = true;
        assert_eq!(slots.claimable(), 0);
    }
}
