//! Kept stores: copies named `store.kept-N/`, which a node makes before peers that have accepted a
//! loss may overwrite its rows.

use super::{
    DataDir, EngineStore, IdentitySummary, StoreError, directory, durable::log_of, open::STORE,
    salvage, set_aside::numbered_entries,
};
use simpledynamo_base::settings::SyncMethod;
use simpledynamo_protocol::ring::NodeId;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

const PREFIX: &str = "store.kept-";

/// Lists the names of the kept stores in a node's directory, oldest first.
#[must_use]
pub fn kept_stores(dir: &Path) -> Vec<String> {
    numbered_entries(dir, PREFIX)
}

/// Durably copies the closed store `rows` and its log. Returns the path of the copy.
pub(super) fn keep_copy(rows: &Path, incarnation: u64) -> Result<PathBuf, StoreError> {
    let partial = rows.with_file_name(format!("{PREFIX}partial"));
    let copy = || {
        fs::create_dir(&partial)?;
        salvage::copy(rows, &partial.join(STORE))?;
        if log_of(rows).try_exists()? {
            salvage::copy(&log_of(rows), &log_of(&partial.join(STORE)))?;
        }
        sync_tree(&partial)
    };
    // A leftover that cannot be removed makes the copy fail.
    let remove_partial = || drop(fs::remove_dir_all(&partial));
    remove_partial();
    copy().inspect_err(|_| remove_partial()).map_err(|e| StoreError::io(&partial, "write", e))?;
    let kept = rows.with_file_name(format!("{PREFIX}{incarnation}"));
    directory::rename(&partial, &kept).map(|()| kept)
}

fn sync_tree(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| sync_tree(&entry?.path()))?;
    }
    File::open(path)?.sync_all()
}

/// Locks and opens the kept store at `path`, or the directory of one of the `removed` nodes. Returns
/// `None` for any other path, because opening a store changes it.
///
/// # Errors
/// The store is damaged or in use.
pub fn open_kept(path: &Path, removed: &[NodeId]) -> Result<Option<EngineStore>, StoreError> {
    let rows = path.join(STORE);
    let is_kept = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX));
    let is_removed = |identity: IdentitySummary| removed.contains(&identity.node);
    if !rows.is_dir() || !(is_kept || IdentitySummary::read(path)?.is_some_and(is_removed)) {
        return Ok(None);
    }
    let dir = DataDir::open(path)?;
    Ok(Some(EngineStore::open_log(&rows, true, SyncMethod::Fdatasync)?.with_lock(dir)))
}
