//! Damage to a stopped node's data directory: the next start must detect any loss of acknowledged
//! commits.

use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    effect::Write,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::NodeId,
};
use simpledynamo_storage::{ExpectedIdentity, NodeStore, Store, StoreError, accept_loss};
use std::{
    fs,
    path::{Path, PathBuf},
};

const COMMITS: u64 = 30;
const CLUSTER: u64 = 0xc1;
const STRATEGY: &str = "quorum, 3 replicas, read 2, write 2";

type Damage = Box<dyn Fn(&Path)>;

fn try_open(path: &Path) -> Result<NodeStore, StoreError> {
    let expected = ExpectedIdentity {
        node: NodeId(5554),
        cluster: CLUSTER,
        strategy: STRATEGY.to_owned(),
        durability: Durability::Sync,
        boot: "boot 1".to_owned(),
        now: 0,
        salt: 0,
    };
    NodeStore::open(path, &expected)
}

pub(crate) fn open(path: &Path) -> NodeStore {
    try_open(path).unwrap()
}

fn commit(node: &NodeStore, version: u64) {
    let stamp = Stamp { ballot: Ballot::ZERO, version };
    let datum = Datum::Live { value: Value::from("v".repeat(50).as_str()), expires_at: None };
    let record = Record { stamp, datum, dedup: DedupTable::default(), pages: None };
    let keys = ["same".to_owned(), format!("key {version}")];
    let batch = keys.map(|key| Write::Put(Key::from(&*key), record.clone()));
    node.store.commit(&batch, Durability::Sync).unwrap();
}

fn journal(dir: &Path) -> PathBuf {
    dir.join("store/0.jnl")
}

/// Returns the journal's length without trailing zeros.
fn end(journal: &[u8]) -> usize {
    journal.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Returns the path of the commit log's only segment.
fn segment(dir: &Path) -> PathBuf {
    let mut segments = files(&dir.join("store.log"));
    assert_eq!(segments.len(), 1);
    segments.remove(0)
}

/// The directory of a node that was killed after [`COMMITS`] commits. Tests damage copies of it.
struct KilledNode {
    dir: tempfile::TempDir,
    copies: u32,
}

impl KilledNode {
    /// Creates a directory whose commits are only in an older release's journal.
    fn new() -> KilledNode {
        let killed = KilledNode { dir: tempfile::tempdir().unwrap(), copies: 0 };
        let node = killed.dir.path().join("node");
        crate::journaled::build(&node.join("store"), COMMITS, |version| {
            let mut node = open(&node);
            if version == 0 {
                node.identity.admit().unwrap()
            } else {
                commit(&node, version)
            }
            node.store.settle().unwrap();
        });
        fs::remove_dir_all(node.join("store.log")).unwrap();
        // Trim the preallocated zeros, to keep the copies small.
        let file = journal(&node);
        let bytes = fs::read(&file).unwrap();
        fs::write(&file, &bytes[..end(&bytes)]).unwrap();
        killed
    }

    /// Creates a directory whose commits are only in the commit log.
    fn logged() -> KilledNode {
        let dir = tempfile::tempdir().unwrap();
        let mut node = open(&dir.path().join("node"));
        node.identity.admit().unwrap();
        for version in 1..=COMMITS {
            commit(&node, version);
        }
        // Dropping the store leaves the same files as a kill.
        drop(node);
        KilledNode { dir, copies: 0 }
    }

    /// Copies the directory and applies `damage` to the copy.
    fn after(&mut self, damage: impl FnOnce(&Path)) -> PathBuf {
        self.copies += 1;
        let dir = self.dir.path().join(self.copies.to_string());
        copy(&self.dir.path().join("node"), &dir);
        damage(&dir);
        dir
    }

    /// Returns the reason why the node is a learner after `damage`, if it is one.
    fn learner(&mut self, damage: impl FnOnce(&Path)) -> Option<String> {
        let dir = self.after(damage);
        open(&dir).identity.learner().map(str::to_owned)
    }
}

pub(crate) fn edit(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_truncated_journal_makes_a_learner() {
    let mut killed = KilledNode::new();
    assert_eq!(killed.learner(|_| ()), None, "a kill alone loses nothing");
    for lost in [1, 13, 100, 1_000, 3_000] {
        let cut = |dir: &Path| edit(&journal(dir), |bytes| bytes.truncate(bytes.len() - lost));
        let why = killed.learner(cut).unwrap();
        assert!(why.contains("had acknowledged commit 30"), "{lost} bytes cut off: {why}");
        let zero = |dir: &Path| {
            edit(&journal(dir), |bytes| {
                let from = bytes.len() - lost;
                bytes[from..].fill(0);
            });
        };
        let why = killed.learner(zero).unwrap();
        assert!(why.contains("had acknowledged commit 30"), "{lost} bytes zeroed: {why}");
    }
    assert!(killed.learner(|dir| fs::remove_file(journal(dir)).unwrap()).is_some());
}

#[test]
fn a_truncated_commit_log_makes_a_learner() {
    let mut killed = KilledNode::logged();
    assert_eq!(killed.learner(|_| ()), None, "a kill alone loses nothing");
    for lost in [1, 13, 100, 5_000, 50_000] {
        let cut = |dir: &Path| edit(&segment(dir), |bytes| bytes.truncate(end(bytes) - lost));
        let why = killed.learner(cut).unwrap();
        assert!(why.contains("had acknowledged commit 30"), "{lost} bytes cut off: {why}");
        let zero = |dir: &Path| {
            edit(&segment(dir), |bytes| {
                let from = end(bytes) - lost;
                bytes[from..].fill(0);
            });
        };
        let why = killed.learner(zero).unwrap();
        assert!(why.contains("had acknowledged commit 30"), "{lost} bytes zeroed: {why}");
    }
    let why = killed.learner(|dir| fs::remove_file(segment(dir)).unwrap()).unwrap();
    assert!(why.contains("had acknowledged commit 30"), "{why}");
}

#[test]
fn a_damaged_log_is_set_aside_with_its_store() {
    let mut killed = KilledNode::logged();
    let dir = killed.after(|dir| edit(&segment(dir), |bytes| bytes[10 * 4096] ^= 1));
    let node = open(&dir);
    assert!(node.identity.learner().unwrap().contains("damaged"));
    assert_eq!(versions(&node), Some(Vec::new()), "no record of the damaged store is used");
    let aside = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
    let aside = aside.filter(|name| name.to_str().unwrap().starts_with("store.damaged-"));
    assert_eq!(aside.count(), 2, "the store and its log");
}

#[test]
fn a_flush_that_no_manifest_lists_loses_nothing() {
    let mut killed = KilledNode::logged();
    let flushed = killed.after(|_| ());
    let intact = versions(&open(&flushed));
    let table = files(&flushed.join("store/keyspaces/1/tables")).pop().unwrap();
    let dir = killed.after(|dir| {
        let torn = dir.join(table.strip_prefix(&flushed).unwrap());
        assert!(!torn.exists());
        fs::write(torn, &fs::read(&table).unwrap()[..999]).unwrap();
    });
    let node = open(&dir);
    assert_eq!((node.identity.learner(), versions(&node)), (None, intact));
}

#[test]
fn a_journal_torn_by_a_power_cut_loses_nothing() {
    let mut killed = KilledNode::logged();
    // An older release flushes the log to its journal in one batch.
    let flushed = killed.after(|_| ());
    crate::journaled::build(&flushed.join("store"), 1, |step| {
        drop((step == 1).then(|| open(&flushed)))
    });
    let mut batch = fs::read(journal(&flushed)).unwrap();
    batch.truncate(end(&batch));
    let [from, to] = batches(&batch).try_into().unwrap();
    let intact = versions(&open(&flushed));
    assert_eq!(intact.as_ref().unwrap().len() as u64, COMMITS + 1);
    for hole in [from, from + 30, usize::midpoint(from, to), to - 20] {
        let dir = killed.after(|dir| {
            let mut torn = batch.clone();
            torn[hole..hole + 10].fill(0);
            fs::write(journal(dir), torn).unwrap();
        });
        let node = open(&dir);
        assert_eq!(node.identity.learner(), None, "zeros at {hole} of {from} to {to}");
        assert_eq!(versions(&node), intact, "zeros at {hole} of {from} to {to}");
    }
}

#[test]
fn an_unacknowledged_torn_write_makes_no_learner() {
    let mut killed = KilledNode::new();
    let torn_write = |dir: &Path| edit(&journal(dir), |bytes| bytes.extend([1, 1, 0, 0, 0, 9, 9]));
    assert_eq!(killed.learner(torn_write), None);
    let mut killed = KilledNode::logged();
    let torn_write = |dir: &Path| {
        edit(&segment(dir), |bytes| {
            // Append the first bytes of another frame, as a torn write would.
            let last = (bytes.len() - 1) / 4096 * 4096;
            bytes.resize(last + 4096, 0);
            bytes.extend_from_within(last..last + 50);
        });
    };
    assert_eq!(killed.learner(torn_write), None);
}

#[test]
fn a_missing_or_damaged_end_mark_makes_a_learner() {
    let mut killed = KilledNode::new();
    let mark = |dir: &Path| dir.join("store.end");
    let why = killed.learner(|dir| fs::remove_file(mark(dir)).unwrap()).unwrap();
    assert!(why.contains("store.end") && why.contains("missing"), "{why}");
    let why = killed.learner(|dir| edit(&mark(dir), |bytes| bytes[20] ^= 1)).unwrap();
    assert!(why.contains("store.end") && why.contains("damaged"), "{why}");
}

#[test]
fn a_loss_is_remembered_until_catch_up_and_no_commit_number_is_reused() {
    let mut killed = KilledNode::new();
    let dir = killed.after(|dir| edit(&journal(dir), |bytes| bytes.truncate(bytes.len() - 999)));
    for _ in 0..3 {
        let node = open(&dir);
        assert!(node.identity.learner().is_some());
        assert!(node.store.last_commit() > COMMITS, "{}", node.store.last_commit());
    }
    let mut node = open(&dir);
    node.identity.end_learning().unwrap();
    commit(&node, 99);
    drop(node);
    assert_eq!(open(&dir).identity.learner(), None);
}

#[test]
fn an_accepted_loss_is_not_detected_again() {
    let mut killed = KilledNode::new();
    for damage in ["journal", "mark"] {
        let dir = killed.after(|dir| match damage {
            "mark" => fs::remove_file(dir.join("store.end")).unwrap(),
            _ => edit(&journal(dir), |bytes| bytes.truncate(bytes.len() - 999)),
        });
        drop(open(&dir));
        assert!(accept_loss(&dir, &Default::default()).unwrap().is_some(), "{damage}");
        assert_eq!(open(&dir).identity.learner(), None, "{damage}");
    }
}

/// Returns the end offset of each batch.
fn batches(journal: &[u8]) -> Vec<usize> {
    let ends = journal.windows(4).enumerate().filter(|(_, window)| *window == b"FJL\x03");
    ends.map(|(at, _)| at + 4).collect()
}

#[test]
fn commits_that_are_missing_before_the_last_journal_are_damage() {
    let mut killed = KilledNode::new();
    // Simulates a journal rotation before the first journal is flushed.
    let split = |dir: &Path, lost: usize| {
        let bytes = fs::read(journal(dir)).unwrap();
        let ends = batches(&bytes);
        let (last, next) = (ends[ends.len() - 11 - lost], ends[ends.len() - 11]);
        fs::write(journal(dir), &bytes[..last]).unwrap();
        fs::write(dir.join("store/1.jnl"), &bytes[next..]).unwrap();
    };
    assert_eq!(killed.learner(|dir| split(dir, 0)), None, "two journals, and nothing is missing");
    let why = killed.learner(|dir| split(dir, 2)).unwrap();
    assert!(why.contains("damaged"), "{why}");
    let first_gone = |dir: &Path| {
        split(dir, 0);
        fs::remove_file(journal(dir)).unwrap();
    };
    let why = killed.learner(first_gone).unwrap();
    assert!(why.contains("damaged"), "{why}");
}

#[test]
fn an_interrupted_flush_of_the_journals_is_repeated() {
    let dir = KilledNode::new().dir;
    let dir = dir.path().join("node");
    let bytes = fs::read(journal(&dir)).unwrap();
    for _ in 0..2 {
        fs::write(journal(&dir), &bytes).unwrap();
        let node = open(&dir);
        assert_eq!(
            (node.identity.learner(), versions(&node).unwrap().len() as u64),
            (None, COMMITS + 1)
        );
        assert!(fs::read(journal(&dir)).unwrap().is_empty());
    }
}

pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> =
        entries.flat_map(|it| if it.is_dir() { files(&it) } else { vec![it] }).collect();
    all.sort();
    all
}

/// Returns the versions of all keys, or `None` if the scan reports damage.
fn versions(node: &NodeStore) -> Option<Vec<u64>> {
    let mut versions = Vec::new();
    let listed = node.store.list(0, u64::MAX, &mut |row| {
        versions.push(row.row.stamp.version);
        std::ops::ControlFlow::Continue(())
    });
    versions.sort_unstable();
    match listed {
        Ok(()) => Some(versions),
        Err(error) if error.is_corrupt() => None,
        Err(error) => panic!("{error}"),
    }
}

#[test]
#[ignore = "long tier"]
fn damage_to_any_file_is_harmless_or_detected() {
    let mut killed = KilledNode::new();
    let store = killed.dir.path().join("node/store");
    // The start moves the first commits into a table file, and a flush writes a second one.
    let mut node = open(&killed.dir.path().join("node"));
    commit(&node, COMMITS + 1);
    node.store.settle().unwrap();
    (COMMITS + 2..=2 * COMMITS).for_each(|version| commit(&node, version));
    node.identity.admit().unwrap();
    let intact = versions(&node);
    drop(node);
    for file in [files(&store), files(&store.with_extension("log"))].concat() {
        let name = file.strip_prefix(killed.dir.path().join("node")).unwrap().to_owned();
        let length =
            fs::read(&file).unwrap().iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        let offsets = (0..length).step_by(1 + length / 6);
        let mut damages: Vec<(String, Damage)> = Vec::new();
        for at in offsets {
            let bit = 1u8 << (at % 8);
            damages.push((
                format!("bit {bit} of byte {at}"),
                Box::new(move |it| edit(it, |bytes| bytes[at] ^= bit)),
            ));
            damages.push((
                format!("cut at {at}"),
                Box::new(move |it| edit(it, |bytes| bytes.truncate(at))),
            ));
            damages.push((
                format!("zeros from {at}"),
                Box::new(move |it| edit(it, |bytes| bytes[at..length].fill(0))),
            ));
        }
        damages.push(("removed".to_owned(), Box::new(|it| fs::remove_file(it).unwrap())));
        for (what, damage) in damages {
            let context = format!("{}: {what}", name.display());
            let dir = killed.after(|dir| damage(&dir.join(&name)));
            let node = try_open(&dir).unwrap_or_else(|error| panic!("{context}: {error}"));
            let found = versions(&node);
            assert!(
                node.identity.learner().is_some() || found.is_none() || found == intact,
                "{context}: {found:?}"
            );
            drop(node);
            fs::remove_dir_all(dir).unwrap();
        }
    }
}
