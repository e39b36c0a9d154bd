//! The source of the backups that `SYNC` sends. The program registers it, because a backup is a
//! client of all nodes, and so belongs to a higher layer.

use std::{fs::File, path::Path, sync::OnceLock};

/// Writes a backup to a stream, with temporary files in a directory. It blocks its thread.
type WriteBackup = Box<dyn Fn(File, &Path) -> Result<(), String> + Send + Sync>;

pub static WRITE_BACKUP: OnceLock<WriteBackup> = OnceLock::new();

/// The progress of a connection through the commands of `redis-cli --rdb`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackupRequest {
    pub(crate) accepts_end_mark: bool,
    pub(crate) is_rdb_only: bool,
    /// Whether the connection ends with a backup.
    pub(crate) is_granted: bool,
}
