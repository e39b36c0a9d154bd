//! The store beside code that takes every free file descriptor. The limit belongs to the process,
//! so this test has its own executable.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use simpledynamo_base::{common::open_files, settings::Durability};
use simpledynamo_protocol::{
    effect::Write,
    record::{Datum, Key, Record},
};
use simpledynamo_storage::{EngineStore, Store};
use std::{env, fs::File, ops::ControlFlow, process::Command};

const IS_LIMITED: &str = "HAS_LOW_FILE_LIMIT";
/// So many tables need a compaction.
const TABLES: usize = 10;
const ROWS_PER_TABLE: usize = 50;

#[test]
fn the_store_flushes_compacts_and_reads_without_a_free_descriptor() {
    if env::var_os(IS_LIMITED).is_none() {
        let mut limited = Command::new("sh");
        limited.args(["-c", "ulimit -n 256; exec \"$0\""]).arg(env::current_exe().unwrap());
        return assert!(limited.env(IS_LIMITED, "1").status().unwrap().success());
    }
    open_files::raise_limit(true).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = EngineStore::open(&path).unwrap();
    let mut taken = Vec::new();
    let mut take_all = || taken.extend(std::iter::from_fn(|| File::open("/dev/null").ok()));
    let key = |number: usize| Key::from(number.to_string().as_str());
    let count = |store: &EngineStore| {
        let mut rows = 0;
        let mut visit = |_| {
            rows += 1;
            ControlFlow::Continue(())
        };
        store.list(0, u64::MAX, &mut visit).unwrap();
        rows
    };
    for table in 0..TABLES {
        let put = |row| {
            let datum = Datum::Live { value: vec![1; 1_000].into(), expires_at: None };
            let record = Record::new(Default::default(), datum, Default::default());
            Write::Put(key(table * ROWS_PER_TABLE + row), record)
        };
        take_all();
        store.commit(&Vec::from_iter((0..ROWS_PER_TABLE).map(put)), Durability::Sync).unwrap();
        store.settle().unwrap();
        take_all();
        if table % 2 == 0 {
            assert!(store.get(&key(table * ROWS_PER_TABLE)).unwrap().is_some());
        }
        assert_eq!(count(&store), (table + 1) * ROWS_PER_TABLE);
    }
    drop(store);
    assert!(taken.len() < 256 - 100, "the reserve is gone: {} files were taken", taken.len());
    drop(taken);
    assert_eq!(count(&EngineStore::open(&path).unwrap()), TABLES * ROWS_PER_TABLE);
}
