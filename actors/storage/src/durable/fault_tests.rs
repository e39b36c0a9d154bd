//! Fails each write, sync and rename of a recovery, a flush, a rewrite and a merge in turn.

use super::*;
use simpledynamo_protocol::record::{Datum, ballot::Stamp, dedup::DedupTable};
use std::{env, io::Write as _, process::Command};

const TEST: &str = "durable::fault_tests::no_failed_call_loses_an_acknowledged_key";

/// Writes the key with this number, and replaces the key `garbage`.
fn put(store: &EngineStore, number: usize) -> Result<(), StoreError> {
    let datum = Datum::Live { value: Value::from("value"), expires_at: None };
    let record = Record::new(Stamp::default(), datum, DedupTable::default());
    let put = |key: &str| Write::Put(key.into(), record.clone());
    store.commit(&[put(&number.to_string()), put("garbage")], Durability::Sync)
}

/// Goes on after each failure, as a background thread would.
fn work(path: &Path) {
    let Ok(store) = EngineStore::open(path) else { return };
    let acknowledge =
        |number| put(&store, number).map(|()| writeln!(std::io::stderr(), "acknowledged"));
    let _ = acknowledge(1);
    let _ = store.settle();
    for table in store.engine().tables() {
        let _ = store.engine().reclaim(table);
    }
    let _ = store.engine().compact_fully();
    let _ = acknowledge(2);
    let _ = store.settle();
}

#[cfg(test)]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn build_library(path: &Path) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/durable/faults.c");
    run(Command::new("cc").args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(path));
}

#[test]
fn a_large_table_is_synced_in_parts_and_each_failure_counts() {
    let dir = tempfile::tempdir().unwrap();
    let [library, crashed, copy] = ["faults.so", "crashed", "copy"].map(|it| dir.path().join(it));
    std::fs::create_dir(&crashed).unwrap();
    build_library(&library);
    let datum = Datum::Live { value: vec![7; 1 << 20].as_slice().into(), expires_at: None };
    let record = Record::new(Stamp::default(), datum, DedupTable::default());
    let writes = ["a", "b", "c"].map(|key| Write::Put(key.into(), record.clone()));
    EngineStore::open(&crashed.join("store")).unwrap().commit(&writes, Durability::Sync).unwrap();
    // Each start fails one call later, until its recovery has written the table.
    let logs = (1..).map(|call| {
        run(Command::new("cp").arg("-r").args([&crashed, &copy]));
        let log = run(Command::new(env::current_exe().unwrap())
            .args(["--exact", TEST])
            .envs([("LD_PRELOAD", &library), ("FAULT_DIR", &copy)])
            .envs([("FAULT_FAIL", call.to_string()), ("FAULT_DIE", 0.to_string())]));
        std::fs::remove_dir_all(&copy).unwrap();
        log
    });
    let logs = logs.take_while(|log| log.contains("injected"));
    let is_of_table = |log: &String| log.contains("/tables/");
    let of_table = logs.skip_while(|log| !is_of_table(log)).take_while(is_of_table);
    let syncs = Vec::from_iter(of_table.filter(|log| log.contains("injected sync")));
    assert_eq!(syncs.len(), 2, "{syncs:?}");
    assert!(!syncs.concat().contains("acknowledged"), "{syncs:?}");
}

#[test]
fn no_failed_call_loses_an_acknowledged_key() {
    if let Some(dir) = env::var_os("FAULT_DIR") {
        return work(&Path::new(&dir).join("store"));
    }
    let dir = tempfile::tempdir().unwrap();
    let [library, crashed, copy] = ["faults.so", "crashed", "copy"].map(|it| dir.path().join(it));
    build_library(&library);
    std::fs::create_dir(&crashed).unwrap();
    put(&EngineStore::open(&crashed.join("store")).unwrap(), 0).unwrap();
    let mut faults = String::new();
    'calls: for call in 1.. {
        // The process also dies before, within and after the next change of the manifest.
        for death in 0..4 {
            run(Command::new("cp").arg("-r").args([&crashed, &copy]));
            let log = run(Command::new(env::current_exe().unwrap())
                .args(["--exact", TEST])
                .envs([("LD_PRELOAD", &library), ("FAULT_DIR", &copy)])
                .envs([("FAULT_FAIL", call.to_string()), ("FAULT_DIE", death.to_string())]));
            if !log.contains("injected") {
                break 'calls;
            }
            let store = EngineStore::open(&copy.join("store"));
            let store = store.unwrap_or_else(|error| panic!("{call}, {death}: {log}{error}"));
            for number in 0..=log.matches("acknowledged").count() {
                assert!(
                    store.get(number.to_string().as_bytes()).unwrap().is_some(),
                    "{call}: {log}"
                );
            }
            drop(store);
            std::fs::remove_dir_all(&copy).unwrap();
            faults += &log;
        }
    }
    for call in ["write", "sync", "rename"] {
        let of_manifests = faults.lines().filter(|it| it.contains(call) && it.contains("current"));
        assert!(of_manifests.count() >= 4 * 5, "{faults}");
    }
}
