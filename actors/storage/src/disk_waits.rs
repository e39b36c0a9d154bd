//! Detects whether point reads wait for the disk enough to justify offloading them to other threads.
//!
//! A slow read alone proves nothing, because its thread may have been preempted. It counts as a disk
//! read only if the thread's block input count has increased.
//!
//! The waits fill a leaky bucket, and each read from the engine drains it by the cost of a handoff
//! to another thread. Rare misses of the page cache therefore do not make all reads pay for handoffs.

use nix::sys::resource::getrusage;
use simpledynamo_base::platform::USAGE_SCOPE;
use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// A faster read has not waited for a disk, or the wait does no harm.
const SLOW: Duration = Duration::from_micros(40);
/// The approximate CPU time to hand a read to another thread and return its result.
const HANDOFF_MICROS: u64 = 10;
/// The level above which the waits count as significant.
const THRESHOLD_MICROS: u64 = 2_000;
/// The bucket's capacity, so that one long stall is soon forgotten.
const CAPACITY_MICROS: u64 = 4_000;

thread_local! {
    /// The thread's count of read blocks, at its last slow read.
    static BLOCKS: Cell<i64> = const { Cell::new(0) };
}

#[derive(Default)]
pub(super) struct DiskWaits {
    /// The bucket's level.
    micros: AtomicU64,
}

impl DiskWaits {
    /// Whether recent waits exceed the cost of offloading the reads by more than the threshold.
    pub(super) fn are_significant(&self) -> bool {
        self.micros.load(Relaxed) > THRESHOLD_MICROS
    }

    pub(super) fn observe<T>(&self, read: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = read();
        let took = began.elapsed();
        self.note(if took >= SLOW && has_read_blocks() { took } else { Duration::ZERO });
        result
    }

    fn note(&self, waited: Duration) {
        let waited = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        // `Err`: the level stays the same.
        let _ = self.micros.try_update(Relaxed, Relaxed, |level| {
            let next = level.saturating_add(waited).saturating_sub(HANDOFF_MICROS);
            Some(next.min(CAPACITY_MICROS)).filter(|next| *next != level)
        });
    }
}

/// Whether this thread has read from a disk since the last call.
fn has_read_blocks() -> bool {
    let Ok(usage) = getrusage(USAGE_SCOPE) else { return false };
    BLOCKS.replace(usage.block_reads()) != usage.block_reads()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 1,000 reads, every `period`th waits for 200 µs. Returns how many would be offloaded.
    fn offloaded(period: usize) -> usize {
        let waits = DiskWaits::default();
        let read = |at: &usize| {
            waits.note(Duration::from_micros(if at.is_multiple_of(period) { 200 } else { 0 }));
            waits.are_significant()
        };
        (0..1_000).filter(read).count()
    }

    #[test]
    fn frequent_waits_are_significant_and_rare_ones_are_not() {
        assert!(offloaded(1) > 980);
        assert!(offloaded(4) > 900);
        assert_eq!(offloaded(40), 0);
    }

    #[test]
    fn a_stall_counts_immediately_and_is_soon_forgotten() {
        let waits = DiskWaits::default();
        waits.note(Duration::from_secs(10));
        assert!(waits.are_significant());
        (0..200).for_each(|_| waits.note(Duration::ZERO));
        assert!(!waits.are_significant());
    }
}
