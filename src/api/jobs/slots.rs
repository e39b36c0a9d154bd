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

/// An unreported claim counts for this long. Its write may have been discarded, and so it reserves no
/// slot, but a burst of claims beyond the slots would cost a transaction each.
const CLAIM_COUNTS_FOR: Duration = Duration::from_millis(250);
/// The unreported claims beyond two for each free slot.
const SPARE_CLAIMS: usize = 8;

pub(super) struct JobSlots {
    free: usize,
    report_bytes: usize,
    /// Whether all threads that could run these jobs are blocked.
    pub(super) is_blocked: bool,
    /// The recent claims that have not been reported, by the numbers of their tries.
    claims: BTreeMap<u64, Instant>,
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
            claims: BTreeMap::new(),
            queue: VecDeque::new(),
            offered: BTreeMap::new(),
        }
    }

    fn available(&self) -> usize {
        if self.is_blocked || self.report_bytes >= REPORTS_BYTES_MAX { 0 } else { self.free }
    }

    /// Whether a new job may be claimed beside `earlier` ones of its handler. It must not overtake
    /// the offered ones.
    pub(super) fn claim(&mut self, now: Instant, number: u64, earlier: usize) -> bool {
        while let Some(old) =
            self.claims.first_entry().filter(|it| *it.get() + CLAIM_COUNTS_FOR <= now)
        {
            old.remove();
        }
        let free = if self.queue.is_empty() { self.available() } else { 0 };
        let may_claim = earlier < free && self.claims.len().saturating_sub(SPARE_CLAIMS) / 2 < free;
        if may_claim {
            self.claims.insert(number, now);
        }
        may_claim
    }

    /// Takes a slot for a reported claim, if one is left.
    pub(super) fn take_for_claim(&mut self, number: u64) -> bool {
        self.claims.remove(&number);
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
        let (mut slots, now) = (JobSlots::new(2), Instant::now());
        let claimable = |slots: &mut JobSlots| (0..9).filter(|it| slots.claim(now, 0, *it)).count();
        slots.offer(now, Key::from("a"));
        assert_eq!(claimable(&mut slots), 0);
        slots.take(now).unwrap();
        assert_eq!(claimable(&mut slots), 1);
        slots.release(REPORTS_BYTES_MAX);
        assert!(!slots.take_for_claim(0));
        slots.reported(REPORTS_BYTES_MAX);
        assert_eq!(claimable(&mut slots), 2);
        slots.is_blocked = true;
        assert_eq!(claimable(&mut slots), 0);
    }

    #[test]
    fn a_burst_gets_few_claims_beyond_the_slots_and_discarded_ones_expire() {
        let (mut slots, now) = (JobSlots::new(3), Instant::now());
        assert_eq!((0..512).filter(|it| slots.claim(now, *it, 0)).count(), 2 * 3 + SPARE_CLAIMS);
        assert!(slots.claim(now + CLAIM_COUNTS_FOR, 512, 0));
    }
}
