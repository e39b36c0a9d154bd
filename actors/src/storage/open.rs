//! Opening a node's directory: lock, identity, engine, in the one safe order.
//!
//! The identity comes first into a new directory, so records without one are never our own doing. A
//! store that is damaged or gone is no reason to stay down while the peers have the records: it is
//! set aside, untouched, and the node starts empty as a learner. Disks that refuse (full, no
//! permission, I/O errors) are reported instead: they may have lost nothing.
//!
//! Before the engine reads its journals, they are written anew where the last life did not stop in order
//! (`renew`). Before anybody may commit, the store's end is compared with its end mark (`end_mark`).

use super::{
    DataDir, EngineStore, Expected, Identity, Mark, Place, Store, StoreError, end_mark::EndMark,
    renew, set_aside::move_aside,
};
use crate::settings::{Durability, SyncMethod};
use simpledynamo_protocol::effect::Write;
use std::path::Path;

/// The engine's directory in a node's directory.
pub(super) const STORE: &str = "store";

/// A node's durable parts.
pub struct NodeStore {
    /// Who it is; says whether it is a learner, and why.
    pub identity: Identity,
    /// Its records.
    pub store: EngineStore,
}

impl NodeStore {
    /// Opens the directory at `path`, which this process then has to itself.
    ///
    /// # Errors
    /// [`StoreError::InUse`], [`StoreError::Foreign`], [`StoreError::Unclaimed`], a corrupt
    /// identity, or the operating system's. A corrupt store is no error: see [`Identity::learner`].
    pub fn open(path: &Path, expected: &Expected) -> Result<NodeStore, StoreError> {
        NodeStore::open_with(path, expected, SyncMethod::default())
    }

    /// As [`NodeStore::open`], with a log that syncs by this method.
    pub(crate) fn open_with(
        path: &Path,
        expected: &Expected,
        method: SyncMethod,
    ) -> Result<NodeStore, StoreError> {
        let dir = DataDir::open(path)?;
        let place = Place::Disk(dir.clone());
        let rows = path.join(STORE);
        let had_rows = rows.try_exists().map_err(|e| StoreError::io(&rows, "open", e))?;
        if had_rows && place.load()?.is_none() {
            return Err(StoreError::Unclaimed { path: path.into() });
        }
        let mut identity = Identity::open(place, expected)?;
        if identity.is_member() && !had_rows {
            identity.start_learning("its store is gone")?;
        }
        let store = open_rows(&mut identity, &rows, method)?.holding(dir);
        let store = marked(&mut identity, store, path)?;
        if expected.durability == Durability::Sync {
            // An earlier life may have run without.
            store.commit(&[], Durability::Sync)?;
            identity.synced()?;
        }
        Ok(NodeStore { identity, store })
    }
}

fn open_rows(
    identity: &mut Identity,
    rows: &Path,
    method: SyncMethod,
) -> Result<EngineStore, StoreError> {
    if let Some(what) = identity.damaged() {
        let what = what.to_owned();
        set_aside(identity, rows, &what)?;
    }
    // What cannot be listed is no store, as the engine will say.
    if !identity.stopped_in_order() && rows.is_dir() {
        renew::renew(rows)?;
    }
    // A learner that has not begun to copy needs nothing of what is here.
    let broken = identity.learner().is_some() && !identity.has_begun_learning();
    match EngineStore::open_log(rows, broken, method) {
        Err(damage) if damage.is_corrupt() => {
            // On the record first: a crash while setting aside must not hide it.
            let what = damage.finding();
            identity.mark_damaged(&what)?;
            set_aside(identity, rows, &what)?;
            EngineStore::open_log(rows, false, method)
        }
        other => other,
    }
}

/// Compares the store with its end mark, and keeps a new one from here on.
fn marked(
    identity: &mut Identity,
    store: EngineStore,
    path: &Path,
) -> Result<EngineStore, StoreError> {
    let mark = Mark::read(path)?;
    // On the record first: the new mark agrees with the store, whatever that has lost.
    identity.compare_end(store.last_commit(), mark)?;
    if let Mark::At(number) = mark
        && number > store.last_commit()
    {
        // No number is used again. Durable, before the old mark is gone.
        store.number_above(number);
        store.commit(&[Write::Ceiling(store.meta()?.ceiling)], Durability::Sync)?;
    }
    let mark = EndMark::begin(path, store.last_commit())?;
    identity.mark_kept()?;
    Ok(store.marking(mark))
}

/// Moves the damaged store away, for a person to look at; the node becomes a learner.
fn set_aside(identity: &mut Identity, rows: &Path, what: &str) -> Result<(), StoreError> {
    let aside = move_aside(rows, identity.incarnation())?;
    log::error!(
        "{what}: kept as {}, and its records are copied anew from peers; check the disk",
        aside.display()
    );
    identity.damage_set_aside(format!("its store was damaged, kept as {}", aside.display()))
}
