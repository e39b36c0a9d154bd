//! Tests of the tree against a map, and against lsm-tree's own reader.

use super::{manifest, reclaim, tree::Tree};
use lsm_tree::{AbstractTree, Config, Guard, SeqNo, SequenceNumberCounter, Table};
use simpledynamo_data::common::splitmix;
use std::{collections::BTreeMap, fs, path::Path};

fn open(path: &Path) -> Tree {
    Tree::open(path, 1 << 20).unwrap()
}

fn rows(tree: &Tree, first: u8, end: u8) -> BTreeMap<u8, u8> {
    let entries = tree.version().range(&[first], &[end]).map(Result::unwrap);
    entries.filter(|it| !it.is_tombstone()).map(|it| (it.key.user_key[0], it.value[0])).collect()
}

fn table_files(path: &Path) -> usize {
    fs::read_dir(path.join("tables")).unwrap().count()
}

#[test]
fn flushes_merges_rewrites_and_restarts_keep_the_rows() {
    for mut seed in 0..crate::seeds::by_scale(1, 4) {
        let dir = tempfile::tempdir().unwrap();
        let (mut tree, mut model) = (open(dir.path()), BTreeMap::new());
        let mut below = |bound: u64| u8::try_from(splitmix::next(&mut seed) % bound).unwrap();
        for step in 0..250 {
            match below(12) {
                0 => {
                    drop(tree);
                    let counter = SequenceNumberCounter::default;
                    let theirs = Config::new(dir.path(), counter(), counter()).open().unwrap();
                    let found = theirs.iter(SeqNo::MAX, None).map(|it| it.into_inner().unwrap());
                    assert!(found.map(|(key, value)| (key[0], value[0])).eq(model.clone()));
                    // Release 0.4.0 flushes like this.
                    let highest = theirs.get_highest_persisted_seqno().unwrap_or(0);
                    let next = SequenceNumberCounter::new(highest + 1);
                    let theirs = Config::new(dir.path(), next, counter()).open().unwrap();
                    let (mut table, key) = (theirs.ingestion().unwrap(), below(60));
                    table.write([key], [step]).and_then(|()| table.finish()).unwrap();
                    model.insert(key, step);
                    tree = open(dir.path());
                }
                1..4 => drop(tree.compact(|_| step % 100 < 40).unwrap()),
                4..7 => {
                    let id = tree.version().tables().map(Table::id).nth(below(8).into());
                    reclaim::rewrite(&tree, id.unwrap_or(0), |_, _| true).unwrap();
                }
                _ => {
                    let first = below(40);
                    let row = |_| ([first + below(20)], (below(3) > 0).then_some([step]));
                    let batch: BTreeMap<_, _> = (0..6).map(row).collect();
                    let slices =
                        batch.iter().map(|(key, it)| (&key[..], it.as_ref().map(|it| &it[..])));
                    tree.flush(slices.collect()).unwrap();
                    for ([key], value) in batch {
                        model.remove(&key);
                        model.extend(value.map(|[value]| (key, value)));
                    }
                }
            }
            let (first, end) = (below(30), 30 + below(30));
            assert!(rows(&tree, first, end).iter().eq(model.range(first..end)), "step {step}");
            for key in 0..60 {
                let entry = tree.version().get(&[key]).unwrap().filter(|it| !it.is_tombstone());
                assert_eq!(entry.map(|it| it.value[0]), model.get(&key).copied(), "step {step}");
            }
            assert_eq!(table_files(dir.path()), tree.version().tables().count());
        }
        for id in Vec::from_iter(tree.version().tables().rev().map(Table::id)) {
            reclaim::rewrite(&tree, id, |_, _| true).unwrap();
        }
        let entries: u64 = tree.version().tables().map(|it| it.metadata.item_count).sum();
        assert_eq!(entries, model.len() as u64, "one pass removes all garbage");
    }
}

#[test]
fn reads_do_not_wait_for_a_commit() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    tree.flush(vec![(&[1], Some(&[7]))]).unwrap();
    // The next manifest is a pipe, so its write waits until this thread opens that.
    let pipe = dir.path().join("v2.new");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let (began, has_begun) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| tree.commit(|version| began.send(()).map(|()| version.clone()).unwrap()));
        has_begun.recv().unwrap();
        (0..1_000).for_each(|_| assert_eq!(rows(&tree, 0, 9), [(1, 7)].into()));
        assert!(!fs::read(&pipe).unwrap().is_empty());
    });
}

#[test]
fn a_failed_write_leaves_no_table() {
    let dir = tempfile::tempdir().unwrap();
    let failure = std::io::Error::from(std::io::ErrorKind::StorageFull);
    assert!(open(dir.path()).write([Err(failure.into())].into_iter(), 0, "compact").is_err());
    assert_eq!(table_files(dir.path()), 0);
}

#[test]
fn an_overwritten_manifest_is_replaced_by_the_one_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    tree.flush(vec![(&[1], Some(&[1]))]).unwrap();
    let before = fs::read(dir.path().join("v1")).unwrap();
    tree.flush(vec![(&[2], Some(&[2]))]).unwrap();
    fs::write(dir.path().join("v1"), before).unwrap();
    assert!(!manifest::fall_back(dir.path(), 0).unwrap());
    fs::write(dir.path().join("v2"), "").unwrap();
    assert!(!manifest::fall_back(dir.path(), 1).unwrap(), "the log lacks a commit");
    assert_eq!(table_files(dir.path()), 2);
    assert!(manifest::fall_back(dir.path(), 0).unwrap());
    assert_eq!(rows(&open(dir.path()), 0, 9), [(1, 1)].into());
}

#[test]
fn level_0_stays_short_while_no_merge_fits() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    for key in 1..40 {
        tree.flush(vec![(&[0], Some(&[key])), (&[key], Some(&[key]))]).unwrap();
        tree.compact(|_| false).unwrap();
        assert!(tree.version().level_0_runs() <= 8);
    }
    assert_eq!(rows(&tree, 0, 99).len(), 40);
}

#[test]
fn a_reader_pins_tables_but_deletes_none() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    tree.flush(vec![(&[1], Some(&[1]))]).unwrap();
    let reader = tree.version();
    let id = reader.tables().next().unwrap().id();
    tree.compact_fully().unwrap();
    assert!(tree.is_pinned(id));
    drop(reader);
    assert_eq!(table_files(dir.path()), 2);
    assert_eq!((tree.is_pinned(id), table_files(dir.path())), (false, 1));
}

#[test]
fn the_tables_of_a_failed_commit_stay_until_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    fs::create_dir(dir.path().join("v1.new")).unwrap();
    for succeeds in [false, true] {
        assert_eq!(tree.flush(vec![(&[1], Some(&[1]))]).is_ok(), succeeds);
        assert_eq!(table_files(dir.path()), 1);
    }
}

/// The reclaimer rewrites one table after the other, and commits stall while a compaction waits.
#[test]
fn a_waiting_compaction_runs_before_the_next_rewrite() {
    use simpledynamo_base::platform::{IS_PORTABLE, procfs, thread_id};
    use std::{
        sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        thread,
    };
    if IS_PORTABLE {
        // Such a build cannot tell whether a thread waits.
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tree = open(dir.path());
    let is_handed_over = |_: &u32| {
        let (waiter, has_run) = (AtomicUsize::new(0), AtomicBool::new(false));
        thread::scope(|scope| {
            let rewrite = tree.compacting.lock();
            scope.spawn(|| {
                waiter.store(thread_id(), SeqCst);
                let _compaction = tree.compacting.lock();
                has_run.store(true, SeqCst);
            });
            while procfs::is_sleeping(waiter.load(SeqCst)) != Some(true) {
                thread::yield_now();
            }
            drop(rewrite);
            let _next = tree.compacting.lock();
            has_run.load(SeqCst)
        })
    };
    // The waiter may once sleep for another reason, such as the allocator's lock.
    let handovers = (0..100).filter(is_handed_over).count();
    assert!(handovers >= 98, "the lock was handed over {handovers} times");
}
