//! Manifests: writes them, and validates them before the engine opens them.
//!
//! A manifest lists the table files. lsm-tree stores its checksum but does not verify it, and panics
//! on some damage, so the node could never start again. If the file `current` is missing, it
//! deletes the table files as leftovers.
//!
//! Format (lsm-tree 3.1, pinned): in each directory of `keyspaces/`, `current`
//! holds the manifest's number N (8 bytes) and the XXH3 of the file `vN` (16 bytes), both
//! little-endian, and a zero byte.
//! `vN` is an archive with the sections that [`encode`] lists.

use super::{CACHE_BYTES_MIN, commit_number, tree::Tree, tree_error, version::Version};
use crate::{StoreError, directory, row::LAST_COMMIT};
use lsm_tree::file::TABLES_FOLDER;
use std::{
    fs,
    io::{self, Cursor, Write},
    path::Path,
};
use xxhash_rust::xxh3::xxh3_128;

pub(super) const LEVELS: u8 = 7;

/// Makes `version` the current one, durably. No earlier call may have used `number`.
pub(super) fn write(keyspace: &Path, number: u64, version: &Version) -> Result<(), StoreError> {
    let file = keyspace.join(format!("v{number}"));
    let content = encode(version).map_err(|e| StoreError::io(&file, "write", e))?;
    directory::replace(&file, &content)?;
    make_current(keyspace, number, &content)?;
    // The next start removes a file that stays.
    let _ = fs::remove_file(keyspace.join(format!("v{}", number - 1)));
    Ok(())
}

fn make_current(keyspace: &Path, number: u64, manifest: &[u8]) -> Result<(), StoreError> {
    let reference = [&number.to_le_bytes()[..], &xxh3_128(manifest).to_le_bytes(), &[0]].concat();
    directory::replace(&keyspace.join("current"), &reference)
}

fn encode(version: &Version) -> io::Result<Vec<u8>> {
    let mut tables = vec![LEVELS];
    for level in 0..LEVELS {
        let runs = version.runs.iter().filter(|run| run.level == level);
        // Level 0 has so many runs only if its merge has not fitted on the disk.
        tables.push(u8::try_from(runs.clone().count()).or(Err(io::ErrorKind::StorageFull))?);
        for run in runs {
            tables.extend(u32::try_from(run.tables.len()).map_err(io::Error::other)?.to_le_bytes());
            for table in run.tables.iter() {
                tables.extend(table.id().to_le_bytes());
                // The checksum's type is XXH3.
                tables.push(0);
                tables.extend(table.checksum().into_u128().to_le_bytes());
                tables.extend(table.global_seqno().to_le_bytes());
            }
        }
    }
    let mut archive = sfa::Writer::from_writer(Cursor::new(Vec::new()));
    for (name, content) in [
        ("format_version", &[3][..]),
        ("crate_version", b"3.1.14"),
        ("tree_type", &[0]),
        ("level_count", &[LEVELS]),
        ("filter_hash_type", &[0]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ] {
        archive.start(name)?;
        archive.write_all(content)?;
    }
    Ok(archive.into_inner().map_err(io::Error::other)?.into_inner())
}

/// Returns to the previous manifest if the current one is damaged, and returns whether it did. Release
/// 0.4.0 could overwrite the manifest of a failed flush, whose rows are then still in the commit log.
/// The previous manifest must have all commits up to the log's `checkpoint`.
pub(super) fn fall_back(keyspace: &Path, checkpoint: u64) -> Result<bool, StoreError> {
    if !check_keyspace(keyspace).is_err_and(|error| error.is_corrupt()) {
        return Ok(false);
    }
    let file = |number: u64| keyspace.join(format!("v{number}"));
    let damaged = current(keyspace).ok().filter(|number| file(*number).exists());
    let Some(number) = damaged.and_then(|number| number.checked_sub(1)) else { return Ok(false) };
    let Ok(content) = fs::read(file(number)) else { return Ok(false) };
    // Opening deletes the tables that a manifest does not list, so it is tried on a copy.
    let copy = keyspace.join("trial");
    let _ = fs::remove_dir_all(&copy);
    let found = checkpoint_of(keyspace, &copy, number, &content);
    let _ = fs::remove_dir_all(&copy);
    match found {
        Ok(found) if found >= checkpoint => {}
        Err(error) if !error.is_corrupt() => return Err(error),
        Ok(_) | Err(_) => return Ok(false),
    }
    log::warn!("{} is damaged: using the manifest before it", file(number + 1).display());
    make_current(keyspace, number, &content).map(|()| true)
}

/// Links the tables into the directory `copy`, and returns the last commit of a manifest.
fn checkpoint_of(
    keyspace: &Path,
    copy: &Path,
    number: u64,
    manifest: &[u8],
) -> Result<u64, StoreError> {
    let link = || {
        fs::create_dir_all(copy.join(TABLES_FOLDER))?;
        for table in fs::read_dir(keyspace.join(TABLES_FOLDER))? {
            let table = table?;
            fs::hard_link(table.path(), copy.join(TABLES_FOLDER).join(table.file_name()))?;
        }
        fs::write(copy.join(format!("v{number}")), manifest)
    };
    link().map_err(|e| tree_error(copy, "write", e.into()))?;
    make_current(copy, number, manifest)?;
    let row =
        Tree::open(copy, CACHE_BYTES_MIN as u64).and_then(|tree| tree.version().get(LAST_COMMIT));
    commit_number(copy, row.map_err(|e| tree_error(copy, "open", e))?.map(|row| row.value))
}

pub(super) fn check(store: &Path) -> Result<(), StoreError> {
    let keyspaces = store.join("keyspaces");
    let failed = |e| read_error(&keyspaces, e);
    for entry in fs::read_dir(&keyspaces).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_type().map_err(failed)?.is_dir() {
            check_keyspace(&entry.path())?;
        }
    }
    Ok(())
}

/// Reads the number of a keyspace's current manifest.
fn current(keyspace: &Path) -> io::Result<u64> {
    let content = fs::read(keyspace.join("current"))?;
    Ok(u64::from_le_bytes(*content.first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?))
}

fn check_keyspace(keyspace: &Path) -> Result<(), StoreError> {
    let read = |file: &Path| fs::read(file).map_err(|e| read_error(file, e));
    let current = keyspace.join("current");
    let content = read(&current)?;
    let Some((number, [checksum @ .., 0])) = content.split_first_chunk() else {
        return Err(StoreError::corrupt(&current, "invalid manifest reference"));
    };
    let manifest = keyspace.join(format!("v{}", u64::from_le_bytes(*number)));
    if xxh3_128(&read(&manifest)?).to_le_bytes() == checksum {
        Ok(())
    } else {
        Err(StoreError::corrupt(&manifest, "the checksum is wrong"))
    }
}

/// Maps a missing file to corruption. Other I/O errors do not imply that data was lost.
fn read_error(path: &Path, error: io::Error) -> StoreError {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            StoreError::corrupt(path, error.to_string())
        }
        _ => StoreError::io(path, "read", error),
    }
}
