//! Journals are written anew after an end that was not orderly.
//!
//! When a sync fails, Linux keeps the pages that it could not write and calls them clean. The next life
//! reads them, syncs without an error, and takes for durable what the disk never got. Only bytes that are
//! written once more reach the disk, and only in another file: the pages of the old one may be written
//! where nothing was ever allocated. So each journal is copied into a new file, which is synced and takes
//! the old one's name, before the store opens.
//!
//! The bytes go through this process: a copy made by the file system may share what is on the disk, not
//! what is in memory. Journals are allocated ahead; what holds only zeros is left out, so the copy takes as
//! much of the disk as there are commits in it.
//!
//! A process that is killed here leaves the old journal or the new one, and the next start begins again.
//!
//! Caveat: segments need none of it. The engine names a segment only once it is synced, and keeps the
//! journal until then.

use super::{StoreError, directory};
use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// What is copied at once, bytes.
const BLOCK_BYTES: usize = 256 * 1024;
/// How often a copy that takes long says how far it is.
const TELL_EVERY: Duration = Duration::from_secs(2);

/// The journals in the engine's directory, eldest first.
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

/// Writes every journal of the store anew.
pub(super) fn renew(store: &Path) -> Result<(), StoreError> {
    let mut progress = CopyProgress { told: Instant::now(), bytes: 0 };
    for journal in journals(store).map_err(|e| StoreError::io(store, "read", e))? {
        let fresh = journal.with_extension("new");
        if let Err(error) = copy(&journal, &fresh, &mut progress) {
            // A copy in part is of no use and takes room that may be short.
            let _ = fs::remove_file(&fresh);
            return Err(match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    let bytes = fs::metadata(&journal).map_or(0, |it| it.blocks() * 512);
                    StoreError::NoRoom { path: journal, bytes }
                }
                _ => StoreError::io(&journal, "write anew", error),
            });
        }
        directory::rename(&fresh, &journal)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path, progress: &mut CopyProgress) -> io::Result<()> {
    let mut old = File::open(from)?;
    let fresh = File::create(to)?;
    let metadata = old.metadata()?;
    fresh.set_permissions(metadata.permissions())?;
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
            fresh.write_all_at(bytes, at)?;
            progress.copied(length as u64, from);
        }
        at += length as u64;
    }
    fresh.set_len(at)?;
    fresh.sync_all()
}

struct CopyProgress {
    told: Instant,
    bytes: u64,
}

impl CopyProgress {
    fn copied(&mut self, bytes: u64, journal: &Path) {
        self.bytes += bytes;
        if self.told.elapsed() >= TELL_EVERY {
            self.told = Instant::now();
            log::info!(
                "this node did not stop in order: its journals are written anew, {} MiB so far, now {}",
                self.bytes >> 20,
                journal.display()
            );
        }
    }
}
