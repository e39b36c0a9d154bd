//! Journal rewrite after an unclean shutdown, which guards against failed syncs ("fsyncgate").
//!
//! When a sync fails, Linux keeps the unwritten pages and marks them clean. The next process reads
//! them, syncs successfully, and wrongly considers them durable. They must be written again, and to
//! a new file, because the old file's blocks may never have been allocated. Each journal is
//! therefore copied, synced and renamed over the original before the store opens. A crash leaves
//! either the old or the new journal, and the next start repeats the rewrite.
//!
//! The copy passes through this process, because a file system copy (reflink) may share the blocks
//! on disk and miss the cached pages. Preallocated zeros are skipped, so the copy needs only as
//! much space as its commits.
//!
//! Table files need no rewrite: the engine lists one in its manifest only after a successful sync,
//! and keeps the journal until then.

use super::{StoreError, directory};
use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const BLOCK_BYTES: usize = 256 * 1024;
const LOG_EVERY: Duration = Duration::from_secs(2);

/// Lists the engine's journals, oldest first.
pub(super) fn journals(store: &Path) -> io::Result<Vec<PathBuf>> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(store)? {
        let file = entry?.path();
        let number = file.file_stem().and_then(|stem| stem.to_str()).map(str::parse::<u64>);
        if let (Some(Ok(number)), Some("jnl")) =
            (number, file.extension().and_then(|it| it.to_str()))
        {
            journals.push((number, file));
        }
    }
    journals.sort();
    Ok(journals.into_iter().map(|(_, file)| file).collect())
}

pub(super) fn rewrite_journals(store: &Path) -> Result<(), StoreError> {
    let mut progress = CopyProgress { logged_at: Instant::now(), bytes: 0 };
    for journal in journals(store).map_err(|e| StoreError::io(store, "read", e))? {
        let temporary = journal.with_extension("new");
        if let Err(error) = copy(&journal, &temporary, &mut progress) {
            // A partial copy is useless, and the disk may be nearly full.
            let _ = fs::remove_file(&temporary);
            return Err(match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    let bytes = fs::metadata(&journal).map_or(0, |it| it.blocks() * 512);
                    StoreError::NoSpace { path: journal, bytes }
                }
                _ => StoreError::io(&journal, "rewrite", error),
            });
        }
        directory::rename(&temporary, &journal)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path, progress: &mut CopyProgress) -> io::Result<()> {
    let mut old = File::open(from)?;
    let temporary = File::create(to)?;
    let metadata = old.metadata()?;
    temporary.set_permissions(metadata.permissions())?;
    let (mut block, zeros) = (vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    let mut at = 0;
    loop {
        let length = match old.read(&mut block) {
            Ok(0) => break,
            Ok(length) => length,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(e),
        };
        let bytes = block.get(..length).unwrap_or_default();
        if Some(bytes) != zeros.get(..length) {
            temporary.write_all_at(bytes, at)?;
            progress.copied(length as u64, from);
        }
        at += length as u64;
    }
    temporary.set_len(at)?;
    temporary.sync_all()
}

struct CopyProgress {
    logged_at: Instant,
    bytes: u64,
}

impl CopyProgress {
    fn copied(&mut self, bytes: u64, journal: &Path) {
        self.bytes += bytes;
        if self.logged_at.elapsed() >= LOG_EVERY {
            self.logged_at = Instant::now();
            log::info!(
                "rewriting journals after an unclean shutdown: {} MiB so far, now at {}",
                self.bytes >> 20,
                journal.display()
            );
        }
    }
}
