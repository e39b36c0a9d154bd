//! Migration of older stores. Nothing writes these forms any more.
//!
//! Releases up to 0.3.0 wrote through fjall, which has its own write-ahead log, the *journals*.
//! Some of them also overwrote the commit number with 0 when they flushed an empty memtable.

mod journal;

pub(super) use journal::JournalScan;

use crate::StoreError;
use std::path::{Path, PathBuf};

/// Checks the journals, oldest first. If there is a commit log, they may lack their last batch,
/// which a power cut may have torn.
pub(super) fn check_journals(
    journals: &[PathBuf],
    has_log: bool,
) -> Result<JournalScan, StoreError> {
    let mut scan = JournalScan::default();
    for file in journals {
        let may_break = has_log && journals.last() == Some(file);
        let damage = scan.read(file, may_break).map_err(|e| StoreError::io(file, "read", e))?;
        if let Some(what) = damage {
            return Err(StoreError::corrupt(file, what));
        }
    }
    Ok(scan)
}

/// Truncates each journal at its first damage. Also returns the number of gaps.
pub(super) fn truncate_journals(journals: &[PathBuf]) -> Result<(JournalScan, u64), StoreError> {
    let mut scan = JournalScan::default();
    let mut gaps = 0;
    for file in journals {
        let failed = |e| StoreError::io(file, "read", e);
        if scan.read(file, false).map_err(failed)?.is_some() {
            gaps += 1;
            JournalScan::default().read(file, true).map_err(failed)?;
        }
    }
    Ok((scan, gaps))
}

/// Checks that the table files hold all commits before the first one in the journals. Otherwise a
/// journal with unflushed commits is missing. The table files have the sequence numbers below
/// `flushed`, and `commit_before` reads the commit number as it was before a sequence number.
pub(super) fn check_table_files(
    path: &Path,
    scan: &JournalScan,
    flushed: u64,
    commit_before: impl FnOnce(u64) -> Result<Option<u64>, StoreError>,
) -> Result<(), StoreError> {
    let Some(first) = scan.first() else { return Ok(()) };
    let stored = commit_before(flushed.max(first.sequence))?;
    // If the commit number was zeroed, an overlap of table files and journals proves that no commit
    // is missing, because fjall flushes in order.
    let overlaps = stored == Some(0) && flushed > first.sequence;
    let number = stored.unwrap_or(0);
    if number >= first.before || overlaps {
        return Ok(());
    }
    let what = format!("the journal with commits {} to {} is missing", number + 1, first.before);
    Err(StoreError::corrupt(path, what))
}

/// Returns the true commit number if the `stored` one was zeroed. The journals prove it, because
/// their batches form an unbroken chain from that number to the 0. Without this proof the number
/// stays 0, and the store counts as damaged.
pub(super) fn zeroed_commit_number(path: &Path, scan: &JournalScan, stored: u64) -> Option<u64> {
    if stored != 0 {
        return None;
    }
    let number = scan.zeroed()?;
    log::info!(
        "{}: an older release reset the commit number to 0; restoring it to {number}",
        path.display()
    );
    Some(number)
}
