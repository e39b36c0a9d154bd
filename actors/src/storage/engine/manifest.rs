//! Manifest check: validates the engine's manifests before it opens them.
//!
//! A manifest lists the table files. lsm-tree stores its checksum but does not verify it, and panics
//! on some damage, so the node could never start again. If the file `current` is missing, it
//! deletes the table files as leftovers.
//!
//! Format (lsm-tree 3.1, pinned): in each directory of `keyspaces/`, `current`
//! holds the manifest's number N (8 bytes) and the XXH3 of the file `vN` (16 bytes), both
//! little-endian, and a zero byte.

use crate::storage::StoreError;
use std::{fs, io, path::Path};
use xxhash_rust::xxh3::xxh3_128;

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
pub(super) fn current(keyspace: &Path) -> io::Result<u64> {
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
