//! Storage errors. Each message names the path and the remedy.

use simpledynamo_base::settings::KEY_BYTES_MAX;
use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// Free space that a start needs for the identity and the engine's first files, not counting
/// the flush of the commit log.
pub const START_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub enum StoreError {
    /// Another process has locked the directory.
    InUse {
        path: PathBuf,
        /// The process id from the lock file, if readable.
        by: Option<u32>,
    },
    /// The directory belongs to another node, cluster or strategy.
    Foreign {
        /// The path of the identity file.
        path: PathBuf,
        /// The name of the setting that differs.
        what: &'static str,
        /// Its value in the directory.
        found: String,
        /// Its value in the configuration.
        expected: String,
    },
    /// The directory has records but no identity file.
    Unclaimed { path: PathBuf },
    /// The data was written by a newer release.
    TooNew { path: PathBuf, format: u32 },
    /// Stored data is damaged or missing.
    Corrupt { path: PathBuf, what: String },
    Io {
        path: PathBuf,
        /// The failed operation, such as "write" or "open".
        doing: &'static str,
        source: io::Error,
    },
    /// The disk is too full for recovery after an unclean shutdown.
    NoSpace {
        /// The journal or commit log that must be rewritten.
        path: PathBuf,
        /// The free space that the rewrite needs.
        bytes: u64,
    },
    /// An engine error that is neither corruption nor an I/O error.
    Engine { path: PathBuf, reason: String },
    /// An earlier commit failed. The state of the disk is unknown until the next start.
    Failed { path: PathBuf },
    /// A background flush or compaction of the engine failed after a long uptime. The log
    /// has the cause. A restart repeats the work.
    Background { path: PathBuf },
    /// The key is empty or too long.
    KeySize { bytes: usize },
}

impl StoreError {
    pub(super) fn io(path: &Path, doing: &'static str, source: io::Error) -> StoreError {
        StoreError::Io { path: path.into(), doing, source }
    }

    pub(super) fn corrupt(path: &Path, what: impl Into<String>) -> StoreError {
        StoreError::Corrupt { path: path.into(), what: what.into() }
    }

    /// Clones the errors that affect how the node stops. Returns `None` for the others.
    pub(super) fn duplicate(&self) -> Option<StoreError> {
        Some(match self {
            StoreError::Io { path, doing, source } => {
                StoreError::io(path, doing, io::Error::new(source.kind(), source.to_string()))
            }
            StoreError::Corrupt { path, what } => StoreError::corrupt(path, what),
            StoreError::Background { path } => StoreError::Background { path: path.clone() },
            _ => return None,
        })
    }

    /// Returns the message without the remedy, for damage that the node handles automatically.
    #[must_use]
    pub fn finding(&self) -> String {
        match self {
            StoreError::Corrupt { path, what } => format!("{} is damaged ({what})", path.display()),
            other => other.to_string(),
        }
    }

    /// Returns the free bytes that a retry needs, or `None` if a full disk is not the cause.
    #[must_use]
    pub fn space_needed(&self) -> Option<u64> {
        match self {
            StoreError::NoSpace { bytes, .. } => Some(bytes + START_BYTES),
            StoreError::Background { .. } => Some(START_BYTES),
            StoreError::Io { source, .. } => {
                let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
                full.contains(&source.kind()).then_some(START_BYTES)
            }
            _ => None,
        }
    }

    /// Whether stored data is damaged, so that acknowledged writes may be lost.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        matches!(self, StoreError::Corrupt { .. })
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StoreError::InUse { path, by } => {
                write!(f, "{} is in use by another process", path.display())?;
                if let Some(pid) = by {
                    write!(f, " (pid {pid})")?;
                }
                f.write_str(": stop that node first, or choose another --data-dir")
            }
            StoreError::Foreign { path, what: "cluster", found, expected } => write!(
                f,
                "{} was written under cluster {found}, but the configuration says {expected}: \
                 correct the configuration, so that it has the [[node]] tables of the first start. \
                 Nodes are added with `dynamo start ID --join` and `dynamo ring add ID`, and \
                 changed with `dynamo ring remove`, `zone` and `weight`. To start without that \
                 data, choose an empty --data-dir",
                path.display()
            ),
            StoreError::Foreign { path, what, found, expected } => write!(
                f,
                "{} was written under {what} {found}, but the configuration says {expected}: \
                 correct the configuration, or choose an empty --data-dir to start without \
                 that data",
                path.display()
            ),
            StoreError::Unclaimed { path } => write!(
                f,
                "{} holds records but no identity.toml: restore that file, or move the directory \
                 away and start empty; the node then copies its records from its peers",
                path.display()
            ),
            StoreError::TooNew { path, format } => write!(
                f,
                "{} has format {format}, which this release cannot read: use the release that \
                 wrote it, or a newer one",
                path.display()
            ),
            StoreError::Corrupt { path, what } => write!(
                f,
                "{} is damaged ({what}): check the disk, move the directory away and start the \
                 node empty; it then copies its records from its peers",
                path.display()
            ),
            StoreError::Io { path, doing, source } => write!(
                f,
                "cannot {doing} {}: {source}; check that the disk is healthy and not full, and \
                 that this user has write permission",
                path.display()
            ),
            StoreError::NoSpace { path, bytes } => write!(
                f,
                "the disk is too full to start: recovery after an unclean shutdown must rewrite \
                 {}, which temporarily needs {} MiB; free that much space and restart the node",
                path.display(),
                bytes.div_ceil(1024 * 1024)
            ),
            StoreError::Engine { path, reason } => {
                write!(f, "storage engine error in {}: {reason}; see the log", path.display())
            }
            StoreError::Failed { path } => write!(
                f,
                "an earlier write to {} failed, so the store refuses writes: check that the disk \
                 is healthy and not full, then restart the node",
                path.display()
            ),
            StoreError::Background { path } => write!(
                f,
                "a flush or compaction in {} failed; the log shows the cause: check that the disk \
                 is healthy and not full",
                path.display()
            ),
            StoreError::KeySize { bytes } => {
                write!(f, "a key must have 1 to {KEY_BYTES_MAX} bytes, but this one has {bytes}")
            }
        }
    }
}

impl std::error::Error for StoreError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StoreError::Io { source, .. } => Some(source),
            StoreError::InUse { .. }
            | StoreError::Foreign { .. }
            | StoreError::Unclaimed { .. }
            | StoreError::TooNew { .. }
            | StoreError::Corrupt { .. }
            | StoreError::NoSpace { .. }
            | StoreError::Engine { .. }
            | StoreError::Failed { .. }
            | StoreError::Background { .. }
            | StoreError::KeySize { .. } => None,
        }
    }
}
