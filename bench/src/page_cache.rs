//! Page cache eviction: makes servers read from the disk, as if their data exceeded the memory.
//!
//! A memory limit would need a control group, and therefore root.

use rustix::fs::{Advice, fadvise};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::mpsc::{RecvTimeoutError, Sender, channel},
    thread,
    time::Duration,
};

const EVICT_EVERY: Duration = Duration::from_millis(100);

/// Keeps evicting the table files below some directories, until it is dropped.
pub struct Evictor {
    _running: Sender<()>,
}

impl Evictor {
    pub fn start(directories: Vec<PathBuf>) -> Evictor {
        let (running, stopped) = channel();
        thread::spawn(move || {
            while stopped.recv_timeout(EVICT_EVERY) == Err(RecvTimeoutError::Timeout) {
                directories.iter().for_each(|directory| evict(directory));
            }
        });
        Evictor { _running: running }
    }
}

/// Ignores errors, because compactions remove files meanwhile.
fn evict(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            evict(&path);
        } else if is_table(&path)
            && let Ok(file) = File::open(&path)
        {
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
        }
    }
}

/// Whether the file is a table of SimpleDynamo's engine or of RocksDB.
fn is_table(path: &Path) -> bool {
    path.parent().is_some_and(|parent| parent.ends_with("tables"))
        || path.extension().is_some_and(|extension| extension == "sst")
}
