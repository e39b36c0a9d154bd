//! A simulated disk under the commit log, for tests of power cuts.
//!
//! The log works on real files, and [`super::disk`] records each operation of the test's thread.
//! The simulated disk replays a prefix of them, and then loses power:
//!
//! - Each block that was written and not synced is entirely kept, lost or corrupted.
//! - A length that was not synced is kept or lost. A direct write does not sync the length.
//! - Of the changes to the directory since its last sync, the first few are kept.

use super::segment::BLOCK_BYTES;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A change to the log's directory or to a file in it.
pub(super) enum FileOperation {
    Create(PathBuf),
    Write(PathBuf, u64, Vec<u8>),
    /// Completion of a write with `O_DSYNC`.
    SyncLastWrite(PathBuf),
    Sync(PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    SyncDirectory,
}

thread_local! {
    static RECORDED: RefCell<Option<Vec<FileOperation>>> = const { RefCell::new(None) };
}

pub(super) fn record(operation: FileOperation) {
    RECORDED.with_borrow_mut(|all| all.as_mut().map(|all| all.push(operation)));
}

/// Starts recording this thread's file operations. The log's directory must be empty.
pub(crate) fn start_recording() {
    RECORDED.set(Some(Vec::new()));
}

pub(crate) fn recorded() -> usize {
    RECORDED.with_borrow(|all| all.as_ref().map_or(0, Vec::len))
}

/// Replaces the directory `to` with the log's files as a power cut leaves them after the first
/// `operations` operations. `seed` decides what survives; with 0, only synced data does.
pub(crate) fn cut_power(operations: usize, seed: u64, to: &Path) {
    let mut disk = SimulatedDisk { names: vec![Names::new()], files: Vec::new() };
    RECORDED.with_borrow(|all| {
        all.iter().flatten().take(operations).for_each(|operation| disk.apply(operation));
    });
    let mut draws = 0_u64;
    let mut below = |limit: usize| {
        draws += 1;
        let random =
            xxh3_64_with_seed(&[draws, operations as u64].map(u64::to_le_bytes).concat(), seed);
        if seed == 0 { 0 } else { random as usize % limit }
    };
    let _ = fs::remove_dir_all(to);
    fs::create_dir(to).unwrap();
    for (path, file) in &disk.names[below(disk.names.len())] {
        let content = disk.files[*file].after_power_cut(&mut below);
        fs::write(to.join(path.file_name().unwrap()), content).unwrap();
    }
}

/// Maps file names to indexes into `SimulatedDisk::files`.
type Names = BTreeMap<PathBuf, usize>;

struct SimulatedDisk {
    /// The directory at its last sync, and after each change since.
    names: Vec<Names>,
    files: Vec<SimulatedFile>,
}

impl SimulatedDisk {
    fn apply(&mut self, operation: &FileOperation) {
        let mut names = self.names.last().unwrap().clone();
        match operation {
            FileOperation::Write(path, at, bytes) => {
                return self.files[names[path]].write(*at as usize, bytes);
            }
            FileOperation::SyncLastWrite(path) => return self.files[names[path]].sync_last_write(),
            FileOperation::Sync(path) => return self.files[names[path]].sync(),
            FileOperation::Create(path) => {
                names.insert(path.clone(), self.files.len());
                self.files.push(SimulatedFile::default());
            }
            FileOperation::Rename(from, to) => {
                let file = names.remove(from).unwrap();
                names.insert(to.clone(), file);
            }
            FileOperation::Remove(path) => drop(names.remove(path)),
            FileOperation::SyncDirectory => self.names.clear(),
        }
        self.names.push(names);
    }
}

#[derive(Default)]
struct SimulatedFile {
    /// The content in the page cache.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Blocks written since their last sync.
    dirty: BTreeSet<usize>,
    last_write: std::ops::Range<usize>,
}

impl SimulatedFile {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        let end = at + bytes.len();
        self.cached.resize(self.cached.len().max(end), 0);
        self.cached[at..end].copy_from_slice(bytes);
        self.last_write = at / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        self.dirty.extend(self.last_write.clone());
    }

    fn sync(&mut self) {
        self.durable.clone_from(&self.cached);
        self.dirty.clear();
    }

    fn sync_last_write(&mut self) {
        for block in self.last_write.clone() {
            let bytes = block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES;
            if let Some(durable) = self.durable.get_mut(bytes.clone()) {
                durable.copy_from_slice(&self.cached[bytes]);
                self.dirty.remove(&block);
            }
        }
    }

    fn after_power_cut(&self, below: &mut impl FnMut(usize) -> usize) -> Vec<u8> {
        let mut content = self.durable.clone();
        content.resize([self.durable.len(), self.cached.len()][below(2)], 0);
        let blocks = content.chunks_mut(BLOCK_BYTES).zip(self.cached.chunks(BLOCK_BYTES));
        for (_, (block, cached)) in blocks.enumerate().filter(|(at, _)| self.dirty.contains(at)) {
            match below(3) {
                0 => {}
                1 => block.copy_from_slice(&cached[..block.len()]),
                _ => block.fill(0xa5),
            }
        }
        content
    }
}
