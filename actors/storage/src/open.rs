//! Startup: opens a node's lock, identity and store in a crash-safe order.
//!
//! The identity is written first, so a crash never leaves records without one. A damaged store is
//! set aside unchanged. The node then starts empty as a learner, as it does if the store is
//! missing. Other errors (full disk, permissions, I/O) fail the start, because the data may be
//! intact.
//!
//! Before the first commit the store is compared with its end mark (`end_mark`).

use super::{
    DataDir, EngineStore, ExpectedIdentity, Identity, IdentityLocation, MarkState, Store,
    StoreError, end_mark::EndMark, engine::CACHE_BYTES_MIN, kept::keep_copy, set_aside::move_aside,
};
use simpledynamo_base::{
    common::memory::NodeBudget,
    settings::{Durability, Settings, SyncMethod},
};
use simpledynamo_protocol::effect::Write;
use std::path::Path;

/// The name of the engine's directory within the data directory.
pub(super) const STORE: &str = "store";

#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    pub sync_method: SyncMethod,
    /// The size of the engine's block cache.
    pub cache_bytes: usize,
    /// The limit on all memtables together.
    pub memtable_bytes: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions {
            sync_method: SyncMethod::default(),
            cache_bytes: 32 << 20,
            memtable_bytes: NodeBudget::default().memtables(),
        }
    }
}

impl From<&Settings> for StoreOptions {
    fn from(settings: &Settings) -> StoreOptions {
        StoreOptions {
            sync_method: settings.sync_method,
            cache_bytes: (settings.limits.cache_bytes / 2).max(CACHE_BYTES_MIN),
            memtable_bytes: settings.memory.memtables(),
        }
    }
}

pub struct NodeStore {
    pub identity: Identity,
    pub store: EngineStore,
}

impl NodeStore {
    /// Locks and opens the data directory at `path`.
    ///
    /// # Errors
    /// [`StoreError::InUse`], [`StoreError::Foreign`], [`StoreError::Unclaimed`], a corrupt
    /// identity, or an I/O error. A corrupt store is not an error; see [`Identity::learner`].
    pub fn open(path: &Path, expected: &ExpectedIdentity) -> Result<NodeStore, StoreError> {
        NodeStore::open_with(path, expected, StoreOptions::default())
    }

    pub fn open_with(
        path: &Path,
        expected: &ExpectedIdentity,
        options: StoreOptions,
    ) -> Result<NodeStore, StoreError> {
        let dir = DataDir::open(path)?;
        let location = IdentityLocation::Disk(dir.clone());
        let rows = path.join(STORE);
        let had_rows = rows.try_exists().map_err(|e| StoreError::io(&rows, "open", e))?;
        if had_rows && location.load()?.is_none() {
            return Err(StoreError::Unclaimed { path: path.into() });
        }
        let mut identity = Identity::open(location, expected)?;
        if identity.is_member() && !had_rows {
            identity.start_learning("its store is missing")?;
        }
        if identity.is_copy_due() && rows.is_dir() {
            let kept = keep_copy(&rows, identity.incarnation())?;
            log::warn!(
                "a copy of this node's store is kept as {}; `dynamo status` says how to get its \
                 keys back",
                kept.display()
            );
        }
        identity.copy_kept()?;
        let store = open_rows(&mut identity, &rows, options)?.with_lock(dir);
        let store = check_end_mark(&mut identity, store, path)?;
        if expected.durability == Durability::Sync {
            // An earlier run of this node may have committed without fsync, so make its commits
            // durable now.
            store.commit(&[], Durability::Sync)?;
            identity.synced()?;
        }
        Ok(NodeStore { identity, store })
    }
}

fn open_rows(
    identity: &mut Identity,
    rows: &Path,
    options: StoreOptions,
) -> Result<EngineStore, StoreError> {
    if let Some(what) = identity.damaged() {
        let what = what.to_owned();
        set_aside(identity, rows, &what)?;
    }
    // A node that has lost data (a learner) and has not begun to copy it back does not depend on
    // its old commits, so its log is opened leniently.
    let lenient = identity.learner().is_some() && !identity.has_begun_learning();
    match EngineStore::open_cached(rows, lenient, options) {
        Err(damage) if damage.is_corrupt() => {
            // Persist the damage first, so that a crash while the store is renamed cannot hide it.
            let what = damage.finding();
            identity.mark_damaged(&what)?;
            set_aside(identity, rows, &what)?;
            EngineStore::open_cached(rows, false, options)
        }
        other => other,
    }
}

/// Detects lost commits by comparing the store with its end mark, the separately stored number of
/// the last acknowledged commit. Then writes a new mark.
fn check_end_mark(
    identity: &mut Identity,
    store: EngineStore,
    path: &Path,
) -> Result<EngineStore, StoreError> {
    let mark = MarkState::read(path)?;
    // Persist any loss of commits first: once the end mark is rewritten to match the store, the
    // loss can no longer be detected.
    identity.check_end_mark(store.last_commit(), mark)?;
    if let MarkState::At(number) = mark
        && number > store.last_commit()
    {
        // Commits were lost. Skip their numbers durably, so that they are not reused, before the
        // end mark that holds the last of them is replaced.
        store.skip_commit_numbers(number);
        store.commit(&[Write::Ceiling(store.meta()?.ceiling)], Durability::Sync)?;
    }
    let mark = EndMark::begin(path, store.last_commit())?;
    identity.enable_end_mark()?;
    Ok(store.with_end_mark(mark))
}

/// Moves the damaged store away for inspection or restore, and makes the node a learner.
fn set_aside(identity: &mut Identity, rows: &Path, what: &str) -> Result<(), StoreError> {
    let aside = move_aside(rows, identity.incarnation())?;
    log::error!(
        "{what}: kept as {}; copying its records from peers; check the disk",
        aside.display()
    );
    identity.damage_set_aside(format!("its store was damaged, kept as {}", aside.display()))
}
