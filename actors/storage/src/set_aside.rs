//! Set-aside stores: damaged stores that a start has renamed to `store.damaged-N/`.

use super::{StoreError, directory, durable::log_of};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The name of a set-aside store, without the incarnation.
const PREFIX: &str = "store.damaged-";

/// Lists the names of the set-aside stores in a node's directory, oldest first. The list is empty
/// if the directory cannot be read.
#[must_use]
pub fn damaged_stores(dir: &Path) -> Vec<String> {
    numbered_entries(dir, PREFIX)
}

/// Returns the newest set-aside store in a node's directory that was never restored.
#[must_use]
pub fn newest_unrestored(dir: &Path) -> Option<String> {
    damaged_stores(dir).into_iter().rfind(|name| !restored_marker(dir, name).exists())
}

/// The empty file that a completed restore of the set-aside store leaves.
#[must_use]
pub fn restored_marker(dir: &Path, store: &str) -> PathBuf {
    dir.join(format!("{store}.restored"))
}

/// Lists the names in `dir` that consist of `prefix` and a number, by that number.
pub(super) fn numbered_entries(dir: &Path, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let numbered = |name: String| Some((name.strip_prefix(prefix)?.parse::<u64>().ok()?, name));
    let mut stores: Vec<_> = names.filter_map(numbered).collect();
    stores.sort();
    stores.into_iter().map(|(_, name)| name).collect()
}

pub(super) fn log_of_damaged(store: &Path) -> PathBuf {
    let mut log = store.as_os_str().to_owned();
    log.push(".log");
    log.into()
}

/// Renames the store `rows` and its log, and returns the store's new path.
pub(super) fn move_aside(rows: &Path, incarnation: u64) -> Result<PathBuf, StoreError> {
    let exists = |path: &Path| path.try_exists().map_err(|e| StoreError::io(path, "open", e));
    let aside = rows.with_file_name(format!("{PREFIX}{incarnation}"));
    let mut log_aside = log_of_damaged(&aside);
    if exists(rows)? {
        directory::rename(rows, &aside)?;
    } else if let Some(newest) = rows.parent().and_then(|dir| damaged_stores(dir).pop()) {
        // The store is missing: an earlier start probably crashed after renaming it to `newest`,
        // but before renaming its log. As `newest` could also be a much older store, its name is
        // not returned, and `restore-store` needs `--force` for it.
        let its_log = log_of_damaged(&rows.with_file_name(newest));
        if !exists(&its_log)? {
            log_aside = its_log;
        }
    }
    if exists(&log_of(rows))? {
        directory::rename(&log_of(rows), &log_aside)?;
    }
    Ok(aside)
}
