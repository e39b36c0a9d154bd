//! Stores as releases up to 0.3.0 write them: through fjall, with their commits in its journal.

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use std::{fs, path::Path};

fn open(path: &Path) -> (Keyspace, Database) {
    let database = Database::builder(path).worker_threads_unchecked(0).open().unwrap();
    (database.keyspace("rows", KeyspaceCreateOptions::default).unwrap(), database)
}

/// Calls `step` with 0 to `last`, and replaces `store` by one whose journal has a batch with each
/// step's flushed changes. A step must close the store.
pub(crate) fn build(store: &Path, last: u64, step: impl Fn(u64)) {
    let path = store.with_extension("journaled");
    let (rows, database) = open(&path);
    for number in 0..=last {
        step(number);
        let (source, mut batch) = (open(store), database.batch());
        for (key, value) in source.0.iter().map(|row| row.into_inner().unwrap()) {
            if rows.get(&key).unwrap().as_ref() != Some(&value) {
                batch.insert(&rows, key, value);
            }
        }
        batch.commit().unwrap();
    }
    drop((rows, database));
    fs::remove_dir_all(store).unwrap();
    fs::rename(path, store).unwrap();
}
