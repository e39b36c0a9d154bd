//! Tests of the durable store: acknowledged commits survive any crash, and damage is reported
//! instead of served or skipped.

use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    effect::Write,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
};
use simpledynamo_storage::{DataDir, EngineStore, Store, StoreError};
use std::{
    fs,
    io::{BufRead, BufReader, Write as _},
    ops::ControlFlow,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

/// Passes the store's directory to the child process that writes until it is killed.
const WRITER_DIR: &str = "STORAGE_TEST_WRITER_DIR";
/// Passes a directory to the child process that locks it until its input closes.
const HOLDER_DIR: &str = "STORAGE_TEST_HOLDER_DIR";
/// Distinguishes acknowledgments from the test runner's output.
const ACK: &str = "ack ";

fn put(key: &str, version: u64) -> Write {
    let stamp = Stamp { ballot: Ballot::ZERO, version };
    let datum = Datum::Live { value: Value::from(key.repeat(20).as_str()), expires_at: None };
    Write::Put(Key::from(key), Record { stamp, datum, dedup: DedupTable::default(), pages: None })
}

fn version(store: &dyn Store, key: &str) -> Option<u64> {
    store.get(key.as_bytes()).unwrap().map(|record| record.stamp.version)
}

/// Returns a command that runs only `test` in this test binary.
fn child_process(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let test = format!("durable::{test}");
    command
        .args([&test, "--exact", "--include-ignored", "--nocapture"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    command
}

fn the_journal(store: &Path) -> PathBuf {
    let files = fs::read_dir(store).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|ext| ext == "jnl")).max().unwrap()
}

#[test]
fn commits_survive_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    for version in 1..4u64 {
        let store = EngineStore::open(&path).unwrap();
        assert_eq!(store.meta().unwrap().ceiling, version - 1);
        assert_eq!(store.last_commit(), version - 1);
        let long = "k".repeat(65_530);
        let batch = [put("a", version), put(&long, version), Write::Ceiling(version)];
        store.commit(&batch, Durability::Sync).unwrap();
        drop(store);
        let store = EngineStore::open(&path).unwrap();
        assert_eq!(self::version(&store, "a"), Some(version));
        assert_eq!(self::version(&store, &long), Some(version));
    }
}

#[test]
fn keys_of_any_length_are_found_in_table_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let keys = [1, 2, 65_525, 65_526, 65_535, 65_536].map(|length| "k".repeat(length));
    let store = EngineStore::open(&path).unwrap();
    for key in &keys {
        store.commit(&[put(key, 1)], Durability::Sync).unwrap();
    }
    store.settle().unwrap();
    drop(store);
    let store = EngineStore::open(&path).unwrap();
    store.commit(&[put(&keys[0], 2), Write::Remove(Key::from(&*keys[4]))], Durability::Os).unwrap();
    let versions = keys.each_ref().map(|key| version(&store, key));
    assert_eq!(versions, [Some(2), Some(1), Some(1), Some(1), None, Some(1)]);
    assert_eq!(count(&store), 5);
}

#[test]
#[ignore = "long tier"]
fn commits_wait_for_an_engine_that_is_behind_and_none_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let value = Value::from(vec![b'v'; 1 << 20]);
    let store = EngineStore::open(&path).unwrap();
    // The values add up to several times the size of the memtable and of a segment.
    for key in 0..300_u32 {
        let stamp = Stamp { ballot: Ballot::ZERO, version: 1 };
        let datum = Datum::Live { value: value.clone(), expires_at: None };
        let record = Record { stamp, datum, dedup: DedupTable::default(), pages: None };
        let write = Write::Put(Key::from(format!("k{key}").as_str()), record);
        store.commit(&[write], Durability::Os).unwrap();
    }
    assert_eq!(count(&store), 300);
    drop(store);
    assert_eq!(count(&EngineStore::open(&path).unwrap()), 300);
}

/// Not a test: the child process of the next test.
#[test]
fn writer_that_is_killed() {
    let Ok(dir) = std::env::var(WRITER_DIR) else { return };
    let store = EngineStore::open(Path::new(&dir)).unwrap();
    for version in store.meta().unwrap().ceiling + 1..=u64::MAX {
        let keys = (0..8).map(|i| put(&format!("key {}", (version * 8 + i) % 512), version));
        let batch: Vec<_> = keys.chain([Write::Ceiling(version)]).collect();
        let durability = if version % 2 == 0 { Durability::Sync } else { Durability::Os };
        store.commit(&batch, durability).unwrap();
        let mut out = std::io::stdout().lock();
        writeln!(out, "\n{ACK}{version}").unwrap();
        out.flush().unwrap();
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_the_process_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let mut last = 0u64;
    for round in 1..=4u64 {
        let mut writer =
            child_process("writer_that_is_killed").env(WRITER_DIR, &path).spawn().unwrap();
        let mut lines = BufReader::new(writer.stdout.take().unwrap()).lines();
        let wanted = last + 100 * round;
        let mut acked = 0;
        let mut note = |line: String| {
            if let Some(version) = line.strip_prefix(ACK).and_then(|text| text.parse().ok()) {
                acked = version;
            }
            acked
        };
        while note(lines.next().unwrap().unwrap()) < wanted {}
        writer.kill().unwrap();
        writer.wait().unwrap();
        // Count the remaining acknowledgments too. The last line may be truncated.
        for line in lines.map_while(Result::ok) {
            note(line);
        }
        let store = EngineStore::open(&path).unwrap();
        last = store.meta().unwrap().ceiling;
        assert!(last == acked || last == acked + 1, "acknowledged {acked}, found {last}");
        for back in 0..64.min(last) {
            let expected = last - back;
            for i in 0..8 {
                let key = format!("key {}", (expected * 8 + i) % 512);
                assert_eq!(version(&store, &key), Some(expected), "{key}: batches are atomic");
            }
        }
    }
}

#[test]
fn a_partly_created_store_is_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    // The leftover of a crash during creation.
    fs::create_dir_all(path.with_extension("new")).unwrap();
    fs::write(path.with_extension("new").join("0.jnl"), [0; 64]).unwrap();
    let store = EngineStore::open(&path).unwrap();
    store.commit(&[put("a", 1)], Durability::Sync).unwrap();
    assert!(!path.with_extension("new").exists());
}

#[test]
fn a_changed_row_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = EngineStore::open(&path).unwrap();
    store.commit(&[put("a", 1), put("b", 1), Write::Ceiling(3)], Durability::Sync).unwrap();
    store.settle().unwrap();
    drop(store);
    // Write through fjall, so that its own checksums stay valid.
    let database = fjall::Database::builder(&path).open().unwrap();
    let rows = database.keyspace("rows", fjall::KeyspaceCreateOptions::default).unwrap();
    for entry in rows.iter() {
        let (key, value) = entry.into_inner().unwrap();
        let mut value = value.to_vec();
        // The store cannot open without these two rows.
        let needed = key.ends_with(b"layout") || key.ends_with(b"last_commit");
        if !key.ends_with(b"b") && !needed {
            *value.last_mut().unwrap() ^= 0x10;
            rows.insert(key, value).unwrap();
        }
    }
    database.persist(fjall::PersistMode::SyncAll).unwrap();
    drop((rows, database));
    let store = EngineStore::open(&path).unwrap();
    assert!(store.get(b"a").unwrap_err().is_corrupt());
    assert!(store.meta().unwrap_err().is_corrupt());
    assert_eq!(version(&store, "b"), Some(1));
    assert!(store.range(0, u64::MAX, &mut |_, _| ControlFlow::Continue(())).is_err());
    assert!(store.list(0, u64::MAX, &mut |_| ControlFlow::Continue(())).is_err());
}

/// Where a sample's commits are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    Log,
    Journal,
}

/// A store of forty commits, and the bytes of the file that holds them.
struct Sample {
    dir: tempfile::TempDir,
    location: Location,
    bytes: Vec<u8>,
    copies: u32,
}

impl Sample {
    fn new(location: Location) -> Sample {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sample");
        let commit = |store: &EngineStore, i| {
            store.commit(&[put(&format!("key {i}"), 1), put("same", i)], Durability::Sync).unwrap()
        };
        if location == Location::Journal {
            crate::journaled::build(&path, 39, |i| {
                let store = EngineStore::open(&path).unwrap();
                commit(&store, i + 1);
                store.settle().unwrap();
            });
        } else {
            let store = EngineStore::open(&path).unwrap();
            (1..=40).for_each(|i| commit(&store, i));
        }
        let mut sample = Sample { dir, location, bytes: Vec::new(), copies: 0 };
        sample.bytes = fs::read(sample.file(&path)).unwrap();
        if location == Location::Journal {
            // Trim the preallocated zeros.
            sample.bytes.truncate(end(&sample.bytes));
        }
        sample
    }

    fn file(&self, store: &Path) -> PathBuf {
        match self.location {
            Location::Log => the_segment(store),
            Location::Journal => the_journal(store),
        }
    }

    /// Opens a copy of the store after applying `damage` to the file.
    fn open_after(&mut self, damage: impl FnOnce(&mut Vec<u8>)) -> Result<EngineStore, StoreError> {
        self.copies += 1;
        let (sample, copy) = ("sample", self.copies.to_string());
        copy_dir(&self.dir.path().join(sample), &self.dir.path().join(&copy));
        if self.location == Location::Log {
            let log = |name: &str| self.dir.path().join(format!("{name}.log"));
            copy_dir(&log(sample), &log(&copy));
        }
        let mut bytes = self.bytes.clone();
        damage(&mut bytes);
        let copy = self.dir.path().join(copy);
        fs::write(self.file(&copy), bytes).unwrap();
        EngineStore::open(&copy)
    }
}

/// Returns the length of `bytes` without trailing zeros.
fn end(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

/// Returns the path of the only segment of a store's commit log.
fn the_segment(store: &Path) -> PathBuf {
    let files = fs::read_dir(store.with_extension("log")).unwrap();
    let mut segments = files.map(|entry| entry.unwrap().path());
    let segment = segments.next().unwrap();
    assert_eq!(segments.next(), None);
    segment
}

/// Asserts that the store has exactly the first `commits` commits of a sample.
fn assert_commits(store: &EngineStore, commits: u64, context: &str) {
    assert_eq!(count(store) as u64, commits + 1, "{context}");
    assert_eq!(version(store, "same"), Some(commits), "{context}: stale value");
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn count(store: &EngineStore) -> usize {
    let mut rows = 0;
    let mut visit = |_| {
        rows += 1;
        ControlFlow::Continue(())
    };
    store.list(0, u64::MAX, &mut visit).unwrap();
    rows
}

#[test]
fn a_torn_last_write_is_dropped_and_all_before_it_kept() {
    for location in [Location::Log, Location::Journal] {
        let mut sample = Sample::new(location);
        let mut check = |commits, context: &str, damage: &dyn Fn(&mut Vec<u8>)| {
            let store = sample.open_after(|bytes| damage(bytes)).unwrap();
            assert_commits(&store, commits, &format!("{location:?}, {context}"));
        };
        check(40, "intact", &|_| ());
        check(39, "last commit truncated", &|bytes| bytes.truncate(end(bytes) - 1));
        check(40, "partial commit", &|bytes| bytes.extend([1, 1, 0, 0, 0, 9, 9]));
        check(40, "partial commit before zeros", &|bytes| {
            bytes.extend([1, 1, 0, 0, 0, 9, 9]);
            bytes.resize(1 << 20, 0);
        });
    }
}

#[test]
#[ignore = "long tier"]
fn no_changed_byte_loses_a_commit_silently() {
    for location in [Location::Log, Location::Journal] {
        let mut sample = Sample::new(location);
        // Damage each byte of one commit in the middle of the file.
        let middle = match location {
            Location::Log => sample.bytes.len() / 2 / 4096 * 4096,
            Location::Journal => sample.bytes.len() / 2,
        };
        let length = match location {
            Location::Log => end(&sample.bytes[middle..middle + 4096]),
            Location::Journal => sample.bytes.len() / 40 + 20,
        };
        let mut reported = 0;
        for at in middle..middle + length {
            match sample.open_after(|bytes| bytes[at] ^= 0x41) {
                Ok(store) => assert_commits(&store, 40, &format!("{location:?}, byte {at}")),
                Err(error) => {
                    assert!(error.is_corrupt(), "{location:?}, byte {at}: {error}");
                    reported += 1;
                }
            }
        }
        assert!(reported > length - 20, "{location:?}: only {reported} of {length} were reported");
    }
}

/// Not a test: the child process of the next test.
#[test]
fn holder_of_a_directory() {
    let Ok(dir) = std::env::var(HOLDER_DIR) else { return };
    let _dir = DataDir::open(Path::new(&dir)).unwrap();
    println!("\n{ACK}");
    let _closed = std::io::stdin().read_line(&mut String::new());
}

#[test]
fn a_locked_directory_is_refused_with_the_holders_pid() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node");
    let mut holder = child_process("holder_of_a_directory").env(HOLDER_DIR, &path).spawn().unwrap();
    let lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    lines.map(Result::unwrap).find(|line| line.starts_with(ACK)).unwrap();
    let refused = DataDir::open(&path).unwrap_err();
    let named = matches!(refused, StoreError::InUse { by: Some(pid), .. } if pid == holder.id());
    assert!(named, "{refused:?}");
    assert!(refused.to_string().contains("stop that node first"), "{refused}");
    holder.kill().unwrap();
    holder.wait().unwrap();
    DataDir::open(&path).unwrap();
}

#[test]
fn compaction_frees_the_space_of_deleted_rows() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = Arc::new(EngineStore::open(&path).unwrap());
    let value = |key: u32| {
        // Incompressible data.
        let mut state = u64::from(key) + 1;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        Value::from((0..(1 << 20)).map(|_| next()).collect::<Vec<u8>>())
    };
    let write = |key: u32, version, datum| {
        let stamp = Stamp { ballot: Ballot::ZERO, version };
        let record = Record { stamp, datum, dedup: DedupTable::default(), pages: None };
        store.commit(&[Write::Put(Key::from(format!("k{key}").as_str()), record)], Durability::Os)
    };
    for key in 0..40 {
        write(key, 1, Datum::Live { value: value(key), expires_at: None }).unwrap();
    }
    // Flush first: values deleted in the memtable would never reach the engine.
    store.settle().unwrap();
    for key in 1..40 {
        write(key, 2, Datum::Tombstone { at: 1 }).unwrap();
    }
    let files = || {
        let mut bytes = 0;
        let mut open = vec![path.join("keyspaces")];
        while let Some(dir) = open.pop() {
            for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
                match entry.metadata() {
                    Ok(it) if it.is_dir() => open.push(entry.path()),
                    Ok(it) => bytes += it.len(),
                    // The file was removed in the meantime.
                    Err(_) => {}
                }
            }
        }
        bytes
    };
    let disk = store.disk_stats();
    assert!(disk.size > disk.free && disk.free > 0 && files() >= disk.files, "{disk:?}");
    let number = store.last_commit();
    store.clone().compact();
    while files() > 2 << 20 {
        std::thread::yield_now();
    }
    let (mut kept, mut gone) = (0, 0);
    let count = &mut |_, record: Record| {
        *(if record.datum.value().is_some() { &mut kept } else { &mut gone }) += 1;
        ControlFlow::Continue(())
    };
    store.range(0, u64::MAX, count).unwrap();
    assert_eq!((kept, gone), (1, 39));
    assert_eq!(store.last_commit(), number, "nothing was committed");
}
