//! Tree writer: runs flushes and compactions so that a failure of one does no further harm.

use super::manifest;
use lsm_tree::{AbstractTree, AnyTree, Table, file::TABLES_FOLDER};
use parking_lot::Mutex;
use std::{collections::BTreeSet, fs, io};

pub(super) struct TreeWriter {
    pub(super) tree: AnyTree,
    flushing: Mutex<()>,
    compacting: Mutex<()>,
}

impl TreeWriter {
    pub(super) fn new(tree: AnyTree) -> TreeWriter {
        TreeWriter { tree, flushing: Mutex::default(), compacting: Mutex::default() }
    }

    /// Adds sorted rows atomically and durably. `None` deletes a row.
    pub(super) fn flush(&self, rows: Vec<(&[u8], Option<&[u8]>)>) -> lsm_tree::Result<()> {
        let _guard = self.flushing.lock();
        let mut table = self.tree.ingestion()?;
        for (key, value) in rows {
            match value {
                Some(value) => table.write(key, value)?,
                None => table.write_tombstone(key)?,
            }
        }
        self.check_manifest()?;
        table.finish()
    }

    /// Runs a compaction. The output of a failed one is removed, because it may have filled the disk.
    pub(super) fn compact(
        &self,
        run: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> lsm_tree::Result<()> {
        let _guard = self.compacting.lock();
        self.check_manifest()?;
        let first = self.tree.next_table_id();
        run(&self.tree).inspect_err(|_| {
            let _guard = self.flushing.lock();
            if self.check_manifest().is_ok() {
                let live: BTreeSet<_> =
                    self.tree.current_version().iter_tables().map(Table::id).collect();
                let folder = self.tree.tree_config().path.join(TABLES_FOLDER);
                for id in (first..self.tree.next_table_id()).filter(|id| !live.contains(id)) {
                    // The next start removes a file that stays.
                    let _ = fs::remove_file(folder.join(id.to_string()));
                }
            }
        })
    }

    /// After a failed sync, the directory can be one manifest ahead of the tree. The tree's next
    /// change would overwrite that manifest in place.
    fn check_manifest(&self) -> io::Result<()> {
        // The order matters: the second call waits for a change that is in progress.
        if manifest::current(&self.tree.tree_config().path)? > self.tree.current_version().id() {
            return Err(io::Error::other("an earlier write of the manifest has failed"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lsm_tree::{Config, SequenceNumberCounter};
    use std::path::Path;

    fn open(path: &Path) -> TreeWriter {
        let counter = SequenceNumberCounter::default;
        TreeWriter::new(Config::new(path, counter(), counter()).open().unwrap())
    }

    #[test]
    fn a_failed_compaction_loses_its_output_but_not_a_concurrent_flush() {
        let dir = tempfile::tempdir().unwrap();
        let writer = open(dir.path());
        let files = || fs::read_dir(dir.path().join(TABLES_FOLDER)).unwrap().count();
        let result = writer.compact(|tree| {
            fs::write(
                dir.path().join(TABLES_FOLDER).join(tree.get_next_table_id().to_string()),
                "partial",
            )?;
            writer.flush(vec![(b"k", Some(b"v"))])?;
            assert_eq!(files(), 2);
            Err(io::Error::from(io::ErrorKind::StorageFull).into())
        });
        assert_eq!((result.is_err(), files()), (true, 1));
        drop(writer);
        assert!(open(dir.path()).tree.contains_key("k", u64::MAX).unwrap());
    }

    #[test]
    fn a_manifest_that_is_ahead_of_the_tree_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let writer = open(dir.path());
        fs::write(dir.path().join("current"), 1u64.to_le_bytes()).unwrap();
        assert!(writer.flush(vec![(b"k", Some(b"v"))]).is_err());
        assert!(writer.compact(|_| Ok(())).is_err());
        assert!(!dir.path().join("v1").exists());
    }
}
