//! The writer thread of a backup. A pipe may block for any time, and the readers must meanwhile
//! renew their leases.

use super::{BackupItem, CopyCounts, Throttle, file::BackupWriter};
use std::{
    fs::File,
    io::{self, BufWriter},
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Writes the items to `file`, and returns its length. The file gets its end marker only once
/// `complete` receives, so that the output of a failed backup never passes for a whole one.
pub(crate) async fn write_backup(
    file: File,
    (mut items, complete): (mpsc::Receiver<BackupItem>, oneshot::Receiver<()>),
    throttle: Arc<Throttle>,
    counts: Arc<CopyCounts>,
) -> io::Result<u64> {
    let write = move || {
        let mut writer = BackupWriter::new(BufWriter::new(file))?;
        throttle.add(writer.bytes);
        while let Some(item) = items.blocking_recv() {
            match item {
                BackupItem::Keys(page) => {
                    writer.add(&page)?;
                    counts.copied.fetch_add(page.keys, Relaxed);
                    if let Some(until) = throttle.add(page.bytes.len() as u64) {
                        thread::sleep(until.saturating_duration_since(Instant::now()));
                    }
                }
                // Its reader has applied the rate limit.
                BackupItem::LargeKey(key, _permit) => {
                    counts.copied.fetch_add(key.parts.iter().map(|[.., keys]| keys).sum(), Relaxed);
                    writer.add_large(key)?;
                }
            }
        }
        complete.blocking_recv().map_err(io::Error::other)?;
        let (file, bytes) = writer.end()?;
        let file = file.into_inner()?;
        // A pipe cannot be synced.
        if file.metadata()?.is_file() {
            file.sync_all()?;
        }
        Ok(bytes)
    };
    let (result, written) = oneshot::channel();
    // The runtime would wait for a blocking task, so a full pipe could delay the exit.
    thread::Builder::new().name("backup".to_owned()).spawn(move || drop(result.send(write())))?;
    written.await.map_err(io::Error::other)?
}
