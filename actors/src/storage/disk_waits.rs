//! Detects whether point reads wait for the disk, or find their rows in the page cache.
//!
//! A slow read alone proves nothing, because its thread may have been preempted. It counts as a disk
//! read only if the thread's block input count has increased.

use nix::sys::resource::{UsageWho, getrusage};
use std::{
    cell::Cell,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// A faster read has not waited for a disk, or the wait does no harm.
const SLOW: Duration = Duration::from_micros(40);
/// The number of reads without a wait after which the rows count as cached again.
const FAST_READS: u32 = 256;

thread_local! {
    /// The thread's count of read blocks, at its last slow read.
    static BLOCKS: Cell<i64> = const { Cell::new(0) };
}

#[derive(Default)]
pub(super) struct DiskWaits {
    /// The number of fast reads until the rows count as cached again.
    left: AtomicU32,
}

impl DiskWaits {
    /// Whether one of the recent reads has waited for the disk.
    pub(super) fn are_recent(&self) -> bool {
        self.left.load(Relaxed) > 0
    }

    pub(super) fn observe<T>(&self, read: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = read();
        self.note(began.elapsed() >= SLOW && has_read_blocks());
        result
    }

    fn note(&self, has_waited: bool) {
        if has_waited {
            self.left.store(FAST_READS, Relaxed);
        } else {
            // `Err`: the count is 0 already.
            let _ = self.left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        }
    }
}

/// Whether this thread has read from a disk since the last call.
fn has_read_blocks() -> bool {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return false };
    BLOCKS.replace(usage.block_reads()) != usage.block_reads()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wait_counts_until_enough_fast_reads_have_followed() {
        let waits = DiskWaits::default();
        waits.note(false);
        assert!(!waits.are_recent());
        waits.note(true);
        (1..FAST_READS).for_each(|_| waits.note(false));
        assert!(waits.are_recent());
        waits.note(false);
        assert!(!waits.are_recent());
    }
}
