//! Every store keeps pages beside the records, with an index of the keys that have some.

use super::conformance::every_store;
use simpledynamo_base::settings::{Durability, KEY_BYTES_MAX};
use simpledynamo_protocol::{
    effect::{PageWrite, Write},
    pages::{NewPages, PageName},
    record::{
        Datum, Key, Record, RecordPages,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::NodeId,
};
use simpledynamo_storage::{EngineStore, Store};
use std::ops::ControlFlow;

fn stamp(version: u64) -> Stamp {
    Stamp { ballot: Ballot { round: 1, node: NodeId(5554) }, version }
}

fn pages(version: u64, count: u64) -> NewPages {
    let name = |number| PageName { stamp: stamp(version).into(), number };
    (0..count).map(|it| (name(it), format!("{version}.{it}").as_str().into())).collect()
}

fn record(version: u64, count: u64) -> Record {
    let mut record = Record::new(stamp(version), Datum::Tombstone { at: 7 }, DedupTable::default());
    let (previous, new) = (stamp(version - 1), pages(version, count));
    record.pages = Some(RecordPages { previous, new }.into());
    record
}

fn stored_pages(store: &dyn Store, key: &Key, first: PageName) -> NewPages {
    let mut pages = Vec::new();
    let mut visit = |name, _| {
        pages.push((name, store.page(key, name).unwrap().unwrap()));
        ControlFlow::Continue(())
    };
    store.page_names(key, first, &mut visit).unwrap();
    pages
}

fn paged_keys(store: &dyn Store, from: u64) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut visit = |key| {
        keys.push(key);
        ControlFlow::Continue(())
    };
    store.paged_keys(from, &mut visit).unwrap();
    keys
}

#[test]
fn a_record_is_read_with_its_new_pages() {
    every_store(|store| {
        for key in [Key::from("k"), Key::from(vec![b'k'; KEY_BYTES_MAX])] {
            store.commit(&[Write::Put(key.clone(), record(1, 3))], Durability::Os).unwrap();
            assert_eq!(store.get(&key).unwrap(), Some(record(1, 3)));
            assert_eq!(stored_pages(store, &key, PageName::default()), pages(1, 3));
        }
        let mut rows = Vec::new();
        let mut visit = |listed: simpledynamo_storage::ListedRow| {
            rows.push((listed.row.stamp, listed.row.deleted_at));
            ControlFlow::Continue(())
        };
        store.list(0, u64::MAX, &mut visit).unwrap();
        assert_eq!(rows, [(stamp(1), Some(7)); 2], "pages are no rows of a listing");
    });
}

#[test]
fn a_record_that_its_batch_overwrites_still_stores_its_pages() {
    every_store(|store| {
        let key = Key::from("k");
        let batch = [1, 2].map(|version| Write::Put(key.clone(), record(version, 2)));
        store.commit(&batch, Durability::Sync).unwrap();
        assert_eq!(
            stored_pages(store, &key, PageName::default()),
            [pages(1, 2), pages(2, 2)].concat()
        );
    });
}

#[test]
fn a_key_stays_in_the_index_until_it_is_unlisted() {
    every_store(|store| {
        let mut keys = ["a", "b", "c"].map(Key::from);
        keys.sort_by_key(Key::prefix);
        let [a, b, c] = keys.clone();
        let batch = [
            Write::Put(a.clone(), record(1, 0)),
            Write::Pages(b.clone(), PageWrite::Add(pages(1, 1))),
            Write::Put(c.clone(), record(1, 1)),
            Write::Remove(c.clone()),
            Write::Put("plain".into(), Record { pages: None, ..record(1, 0) }),
        ];
        store.commit(&batch, Durability::Sync).unwrap();
        assert_eq!(paged_keys(store, 0), keys);
        assert_eq!(paged_keys(store, b.prefix()), keys[1..]);
        store.commit(&[Write::Pages(b, PageWrite::Unlist)], Durability::Sync).unwrap();
        assert_eq!(paged_keys(store, 0), [a, c]);
    });
}

#[test]
fn a_listing_merges_the_engine_with_more_unflushed_pages_than_one_snapshot_holds() {
    let (dir, key) = (tempfile::tempdir().unwrap(), Key::from("k"));
    let path = dir.path().join("store");
    let add = |key: &Key, version| Write::Pages(key.clone(), PageWrite::Add(pages(version, 3_000)));
    let store = EngineStore::open(&path).unwrap();
    store.commit(&[add(&key, 1), add(&key, 3), add(&"other".into(), 2)], Durability::Sync).unwrap();
    drop(store);
    // A start moves the commit log into the engine.
    let store = EngineStore::open(&path).unwrap();
    let removed = pages(1, 2_999).into_iter().map(|(name, _)| name).collect();
    let batch = [add(&key, 2), Write::Pages(key.clone(), PageWrite::Remove(removed))];
    store.commit(&batch, Durability::Sync).unwrap();
    let expected = [&pages(1, 3_000)[2_999..], &pages(2, 3_000), &pages(3, 3_000)].concat();
    assert!(stored_pages(&store, &key, PageName::default()) == expected);
    assert!(stored_pages(&store, &key, expected[2_000].0) == expected[2_000..]);
}
