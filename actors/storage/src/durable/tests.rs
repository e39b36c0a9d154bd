//! Tests of the durable store across compactions, failures and restarts.

use super::*;
use simpledynamo_protocol::record::{
    Datum, Value,
    ballot::{Ballot, Stamp},
    dedup::DedupTable,
};
use std::fs;

/// Commits one new key, named after the number of keys so far.
fn add_key(store: &EngineStore, durability: Durability) {
    let stamp = Stamp { ballot: Ballot::ZERO, version: 1 };
    let datum = Datum::Live { value: Value::from("value"), expires_at: None };
    let key = Key::from(format!("key {}", keys(store)).as_str());
    let record = Record { stamp, datum, dedup: DedupTable::default(), pages: None };
    store.commit(&[Write::Put(key, record)], durability).unwrap();
}

fn keys(store: &EngineStore) -> u64 {
    let mut keys = 0;
    let mut count = |_| {
        keys += 1;
        ControlFlow::Continue(())
    };
    store.list(0, u64::MAX, &mut count).unwrap();
    keys
}

/// Writes the commit number 0 to a closed store, as older releases did for an empty memtable.
fn zero_number(path: &Path, before: u64) {
    let database = fjall::Database::builder(path).open().unwrap();
    let rows = database.keyspace("rows", fjall::KeyspaceCreateOptions::default).unwrap();
    rows.insert(row::LAST_COMMIT, row::encode_commit(0, before)).unwrap();
    rows.rotate_memtable_and_wait().unwrap();
}

/// Runs the steps on a new store, then checks that a restart finds every commit.
///
/// | step | |
/// |---|---|
/// | `w` | a commit |
/// | `c` | a flush and a compaction |
/// | `s` | a clean shutdown, without the restart |
/// | `r` | a restart |
/// | `0` | an older release flushes an empty memtable, and this one starts |
fn survives(steps: &str) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let open = || EngineStore::open(&path).unwrap_or_else(|error| panic!("{steps}: {error}"));
    let (mut store, mut commits) = (open(), 0);
    for step in steps.chars().chain("rwr".chars()) {
        match step {
            'w' => {
                add_key(&store, Durability::Sync);
                commits += 1;
            }
            'c' => store.flush().and_then(|()| store.engine().compact_fully()).unwrap(),
            's' => store.settle().unwrap(),
            '0' => {
                store.flush().unwrap();
                drop(store);
                zero_number(&path, commits);
                store = open();
            }
            'r' => {
                drop(store);
                store = open();
            }
            other => panic!("no step {other}"),
        }
        assert_eq!((keys(&store), store.last_commit()), (commits, commits), "{steps}, at {step}");
    }
}

#[test]
fn a_compaction_without_new_commits_keeps_the_commit_number() {
    for steps in ["c", "wcc", "wccc", "wccs", "wccw", "wrc", "wsc", "wccwcc"] {
        survives(steps);
    }
}

/// This test does not restart the store, because a restart would repair a commit number that fell
/// to 0.
#[test]
fn the_engines_commit_number_never_falls() {
    let dir = tempfile::tempdir().unwrap();
    let store = EngineStore::open(&dir.path().join("store")).unwrap();
    add_key(&store, Durability::Sync);
    for _ in 0..2 {
        store.flush().unwrap();
        assert_eq!(store.engine().checkpoint(), 1);
    }
}

#[test]
fn a_commit_number_that_an_older_release_zeroed_is_repaired() {
    for steps in ["0", "wc0", "wc0s", "wc0w", "wc00", "wc0ws", "wc0w0"] {
        survives(steps);
    }
}

/// An older release restarted at commit 0 if the stored number was 0 and the log was empty.
#[test]
fn a_log_that_continues_from_a_zeroed_number_is_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = EngineStore::open(&path).unwrap();
    add_key(&store, Durability::Sync);
    store.settle().unwrap();
    store.writer.lock().log.clear(0).unwrap();
    store.last_commit.store(0, Ordering::SeqCst);
    store.skip_commit_numbers(1);
    add_key(&store, Durability::Sync);
    drop(store);
    zero_number(&path, 1);
    let store = EngineStore::open(&path).unwrap();
    assert_eq!((keys(&store), store.last_commit()), (2, 2));
}

#[test]
fn a_zeroed_number_does_not_hide_a_lost_batch() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = EngineStore::open(&path).unwrap();
    add_key(&store, Durability::Sync);
    store.settle().unwrap();
    // The log says that the engine has a further commit.
    store.writer.lock().log.clear(2).unwrap();
    drop(store);
    zero_number(&path, 1);
    let error = EngineStore::open(&path).err().unwrap();
    assert!(error.to_string().contains("commits 2 to 2 are missing"), "{error}");
}

#[test]
fn a_failed_background_flush_is_reported_without_a_commit_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = EngineStore::open(&path).unwrap();
    let (report, reported) = std::sync::mpsc::channel();
    store.on_failure(Box::new(move |error| report.send(error.to_string()).unwrap()));
    add_key(&store, Durability::Sync);
    // The flush cannot create its table file.
    let (tables, away) = (path.join("keyspaces/1/tables"), dir.path().join("away"));
    fs::rename(&tables, &away).unwrap();
    assert!(store.flush().is_err());
    let reported = reported.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
    assert!(store.get(b"key 0").unwrap().is_some(), "reads continue");
    let refused = store.commit(&[Write::Ceiling(1)], Durability::Sync).unwrap_err();
    assert_eq!(refused.to_string(), reported);
    drop(store);
    fs::rename(&away, &tables).unwrap();
    assert_eq!(keys(&EngineStore::open(&path).unwrap()), 1);
}

/// Only the commit log loses power; the engine has none of these commits yet.
#[test]
fn a_power_cut_loses_no_commit_that_the_store_called_durable() {
    use commit_log::power_cut;
    for sync_later in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        power_cut::start_recording();
        let store = EngineStore::open(&path).unwrap();
        add_key(&store, if sync_later { Durability::Os } else { Durability::Sync });
        if sync_later {
            store.commit(&[], Durability::Sync).unwrap();
        }
        add_key(&store, Durability::Os);
        drop(store);
        power_cut::cut_power(power_cut::recorded(), 0, &log_of(&path));
        assert_eq!(keys(&EngineStore::open(&path).unwrap()), 1, "{sync_later}");
    }
}

/// A closed segment is never synced, so its commits are durable only in the engine.
#[test]
fn a_synced_commit_waits_for_the_flush_of_an_unsynced_segment() {
    for batch in [&[][..], &[Write::Ceiling(1)]] {
        let dir = tempfile::tempdir().unwrap();
        let store = EngineStore::open(&dir.path().join("store")).unwrap();
        // Large enough to force a rotation.
        let datum = Datum::Live { value: Value::from(vec![b'v'; 64 << 20]), expires_at: None };
        let record =
            Record { stamp: Stamp::default(), datum, dedup: DedupTable::default(), pages: None };
        store.commit(&[Write::Put(Key::from("large"), record)], Durability::Os).unwrap();
        store.commit(batch, Durability::Sync).unwrap();
        assert_eq!(store.engine().checkpoint(), 1, "{batch:?}");
    }
}

/// The snapshot has rows in two levels of table files, and in the memtable.
#[test]
fn a_snapshot_survives_later_commits_flushes_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(EngineStore::open(&dir.path().join("store")).unwrap());
    let key = |number: u64| Key::from(format!("key {number}").as_str());
    let name = PageName::default();
    let write = |numbers: std::ops::Range<u64>, version: u64| {
        let text = Value::from(version.to_string().as_str());
        let datum = Datum::Live { value: text.clone(), expires_at: None };
        let stamp = Stamp { ballot: Ballot::ZERO, version };
        let record = Record::new(stamp, datum, DedupTable::default());
        let page = || PageWrite::Add(vec![(name, text.clone())]);
        let writes =
            numbers.map(|it| [Write::Put(key(it), record.clone()), Write::Pages(key(it), page())]);
        store.commit(&Vec::from_iter(writes.flatten()), Durability::Os).unwrap();
    };
    let remove = |numbers: std::ops::Range<u64>| {
        let page = || PageWrite::Remove(vec![name]);
        let writes = numbers.map(|it| [Write::Remove(key(it)), Write::Pages(key(it), page())]);
        store.commit(&Vec::from_iter(writes.flatten()), Durability::Os).unwrap();
    };
    write(0..7_000, 1);
    store.settle().unwrap();
    store.engine().compact_fully().unwrap();
    write(1_000..7_000, 2);
    store.settle().unwrap();
    write(2_000..7_000, 3);
    remove(6_990..7_000);
    let snapshot = Arc::clone(&store).snapshot().unwrap();

    for version in 4..8 {
        write(0..8_000, version);
        remove(0..3_000);
        store.settle().unwrap();
        store.engine().compact_fully().unwrap();
    }
    let tables = fs::read_dir(dir.path().join("store/keyspaces/1/tables")).unwrap();
    assert_eq!(tables.count(), 3, "the snapshot keeps only its own two tables");

    let mut found = std::collections::BTreeMap::new();
    let mut visit = |key, record: Record| {
        assert_eq!(found.insert(key, record.stamp.version), None);
        ControlFlow::Continue(())
    };
    snapshot.range(0, u64::MAX, &mut visit).unwrap();
    for number in 0..8_000 {
        let (key, version) = (key(number), (number < 6_990).then(|| (1 + number / 1_000).min(3)));
        assert_eq!(found.get(&key).copied(), version, "{key}");
        assert_eq!(snapshot.get(&key).unwrap().map(|record| record.stamp.version), version);
        let page = snapshot.page(&key, name).unwrap().map(|page| page.to_string());
        assert_eq!(page, version.map(|version| version.to_string()), "{key}");
    }
}
