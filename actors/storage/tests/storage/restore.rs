//! Tests of setting a damaged store aside and restoring it.

use crate::damage::{edit, files, open};
use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    pages::PageName,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::{NodeId, RangeId, chain_config::MemberState},
};
use simpledynamo_storage::{NodeStore, Restore, Restored, Store, accept_loss, damaged_stores};
use std::{fs, path::Path};

fn put(key: u64, version: u64) -> Write {
    let stamp = Stamp { ballot: Ballot::ZERO, version };
    let datum = Datum::Live { value: Value::from("value"), expires_at: None };
    let record = Record { stamp, datum, dedup: DedupTable::default(), pages: None };
    Write::Put(Key::from(format!("key {key}").as_str()), record)
}

fn version(node: &NodeStore, key: u64) -> Option<u64> {
    node.store.get(format!("key {key}").as_bytes()).unwrap().map(|record| record.stamp.version)
}

fn member(dir: &Path) -> NodeStore {
    let mut node = open(dir);
    node.identity.admit().unwrap();
    node
}

/// Marks the store as damaged, as a failed read would, and restarts the node.
fn set_aside(dir: &Path, mut node: NodeStore) -> NodeStore {
    node.identity.mark_damaged("injected damage").unwrap();
    drop(node);
    open(dir)
}

fn restore(dir: &Path) -> Restored {
    let name = damaged_stores(dir).pop().unwrap();
    Restore::open(dir).unwrap().merge(&name).unwrap()
}

#[test]
fn a_learner_gets_back_its_engine_and_its_log_and_keeps_newer_records() {
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path());
    let first = [put(0, 2), put(1, 2), put(2, 2), put(3, 2), put(4, 2), Write::Ceiling(77)];
    node.store.commit(&first, Durability::Sync).unwrap();
    node.store.settle().unwrap();
    node.store.commit(&[put(1, 3), Write::Remove(Key::from("key 2"))], Durability::Sync).unwrap();
    let mut node = set_aside(dir.path(), node);
    node.identity.begin_learning().unwrap();
    node.store.commit(&[put(3, 9), put(4, 1)], Durability::Sync).unwrap();
    assert!(Restore::open(dir.path()).is_err(), "the node runs");
    drop(node);

    let [name] = damaged_stores(dir.path()).try_into().unwrap();
    assert!(Restore::open(dir.path()).unwrap().is_learner_since(&name));
    assert_eq!(restore(dir.path()), Restored { copied: 3, superseded: 1, damaged: 0 });
    assert_eq!(restore(dir.path()), Restored { copied: 0, superseded: 4, damaged: 0 });
    let node = open(dir.path());
    assert!(node.identity.learner().is_some() && !node.identity.has_begun_learning());
    assert_eq!(node.store.meta().unwrap().ceiling, 77);
    drop(node);
    accept_loss(dir.path(), &Default::default()).unwrap().unwrap();
    let node = open(dir.path());
    assert_eq!(node.identity.learner(), None);
    let versions = [0, 1, 2, 3, 4].map(|key| version(&node, key));
    assert_eq!(versions, [Some(2), Some(3), None, Some(9), Some(2)]);
}

#[test]
fn a_node_that_votes_again_keeps_every_record_that_it_has() {
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path());
    node.store.commit(&[put(0, 5), put(1, 5)], Durability::Sync).unwrap();
    let mut node = set_aside(dir.path(), node);
    node.identity.end_learning().unwrap();
    node.store.commit(&[put(1, 1)], Durability::Sync).unwrap();
    drop(node);
    let name = damaged_stores(dir.path()).pop().unwrap();
    assert!(!Restore::open(dir.path()).unwrap().is_learner_since(&name));
    restore(dir.path());
    let node = open(dir.path());
    assert_eq!(node.identity.learner(), None);
    assert_eq!([version(&node, 0), version(&node, 1)], [Some(5), Some(1)]);
}

#[test]
fn commits_after_a_damaged_one_in_the_log_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path());
    (0..5).for_each(|key| node.store.commit(&[put(key, 1)], Durability::Sync).unwrap());
    drop(node);
    // The header fills the first block, and each synced commit starts a new one.
    edit(&files(&dir.path().join("store.log"))[0], |bytes| bytes[3 * 4096 + 40] ^= 1);
    drop(open(dir.path()));
    assert_eq!(restore(dir.path()), Restored { copied: 4, superseded: 0, damaged: 1 });
    let node = open(dir.path());
    let versions = [0, 1, 2, 3, 4].map(|key| version(&node, key));
    assert_eq!(versions, [Some(1), Some(1), None, Some(1), Some(1)]);
}

const KEYS: u64 = 2_000;

/// Creates a store whose [`KEYS`] records are in one table file only.
fn flush_to_table(dir: &Path) {
    let node = member(dir);
    let batch: Vec<_> = (0..KEYS).map(|key| put(key, 1)).collect();
    node.store.commit(&batch, Durability::Sync).unwrap();
    node.store.settle().unwrap();
}

#[test]
fn rows_after_a_damaged_block_are_restored_and_the_damaged_store_stays_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    flush_to_table(dir.path());
    let node = open(dir.path());
    drop(set_aside(dir.path(), node));
    let aside = dir.path().join(damaged_stores(dir.path()).pop().unwrap());
    let tables = files(&aside.join("keyspaces/1/tables"));
    edit(tables.iter().max_by_key(|it| it.metadata().unwrap().len()).unwrap(), |bytes| {
        bytes[10_000] ^= 1
    });
    let contents = || files(&aside).iter().map(|file| fs::read(file).unwrap()).collect::<Vec<_>>();
    let before = contents();

    let Restored { copied, damaged, .. } = restore(dir.path());
    assert!((KEYS * 8 / 10..KEYS).contains(&copied) && damaged == 1, "{copied}, {damaged}");
    assert!(contents() == before);
}

#[test]
fn a_crash_between_the_two_renames_keeps_the_log_with_its_store() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = member(dir.path());
    node.store.commit(&[put(0, 1)], Durability::Sync).unwrap();
    node.identity.mark_damaged("injected damage").unwrap();
    drop(node);
    fs::rename(dir.path().join("store"), dir.path().join("store.damaged-0")).unwrap();
    drop(open(dir.path()));
    assert!(!Restore::open(dir.path()).unwrap().is_learner_since("store.damaged-0"), "unproven");
    assert_eq!(restore(dir.path()).copied, 1);
}

#[test]
fn a_damaged_header_or_journal_is_counted() {
    for (file, byte, copied) in [("store.log", 3, 3), ("store.log", 10, 2), ("store", 120, 1)] {
        let dir = tempfile::tempdir().unwrap();
        crate::journaled::build(&dir.path().join("store"), 3, |step| {
            let node = member(dir.path());
            if let Some(key) = step.checked_sub(1) {
                node.store.commit(&[put(key, 1)], Durability::Sync).unwrap();
            }
            if step < 3 {
                node.store.settle().unwrap();
            }
        });
        let log = files(&dir.path().join("store.log")).remove(0);
        // Damage the journal after the move, because a start would truncate it.
        if file == "store" {
            drop(set_aside_unopened(dir.path()));
            let aside = dir.path().join(damaged_stores(dir.path()).pop().unwrap());
            edit(&aside.join("0.jnl"), |bytes| bytes[byte] ^= 1);
        } else {
            edit(&log, |bytes| bytes[byte] ^= 1);
            drop(open(dir.path()));
        }
        let restored = restore(dir.path());
        assert!(restored.copied == copied && restored.damaged > 0, "{file}, {byte}: {restored:?}");
    }
}

/// Sets the store and its log aside without opening them.
fn set_aside_unopened(dir: &Path) -> NodeStore {
    fs::rename(dir.join("store"), dir.join("store.damaged-0")).unwrap();
    fs::rename(dir.join("store.log"), dir.join("store.damaged-0.log")).unwrap();
    open(dir)
}

#[test]
fn a_learner_that_has_joined_a_chain_counts_as_voting() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = set_aside(dir.path(), member(dir.path()));
    node.identity.begin_learning().unwrap();
    let state = Write::MemberState(RangeId(0), MemberState::first(&[NodeId(5554)]));
    node.store.commit(&[state], Durability::Sync).unwrap();
    drop(node);
    let restore = Restore::open(dir.path()).unwrap();
    assert!(restore.votes() && !restore.is_learner_since(&damaged_stores(dir.path())[0]));
}

#[test]
fn rounds_after_an_accepted_loss_exceed_those_after_an_earlier_one_in_a_lost_store() {
    let dir = tempfile::tempdir().unwrap();
    let mut ceilings = Vec::new();
    for now in [1 << 50, (1 << 50) + 60_000_000] {
        let mut node = member(dir.path());
        node.identity.raise_incarnation(now).unwrap();
        drop(set_aside(dir.path(), node));
        accept_loss(dir.path(), &Default::default()).unwrap().unwrap();
        ceilings.push(open(dir.path()).store.meta().unwrap().ceiling);
    }
    assert!(ceilings[1] > ceilings[0] + 1_000_000, "{ceilings:?}");
}

#[test]
fn a_restore_copies_pages() {
    let dir = tempfile::tempdir().unwrap();
    let (node, key) = (member(dir.path()), Key::from("paged"));
    let pages = [0, 1].map(|number| (PageName { number, ..PageName::default() }, Value::from("p")));
    let add =
        |page: &(PageName, Value)| Write::Pages(key.clone(), PageWrite::Add(vec![page.clone()]));
    // One page is in the engine, and one in the log.
    node.store.commit(&[add(&pages[0])], Durability::Sync).unwrap();
    node.store.settle().unwrap();
    node.store.commit(&[add(&pages[1])], Durability::Sync).unwrap();
    drop(set_aside(dir.path(), node));
    restore(dir.path());
    let node = open(dir.path());
    for (name, page) in pages {
        assert_eq!(node.store.page(&key, name).unwrap(), Some(page));
    }
}
