//! Tests of the in-memory store's faults, and of the cache's consistency with its store.

use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    effect::Write,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
};
use simpledynamo_storage::{
    CachedStore, CommitFault, RecordCache, Store, StoreError, VolatileStore,
};

fn put(key: &str, version: u64) -> Write {
    let stamp = Stamp { ballot: Ballot::ZERO, version };
    let datum = Datum::Live { value: Value::from("v"), expires_at: None };
    Write::Put(Key::from(key), Record { stamp, datum, dedup: DedupTable::default(), pages: None })
}

fn version(store: &dyn Store, key: &str) -> Option<u64> {
    store.get(key.as_bytes()).unwrap().map(|record| record.stamp.version)
}

#[test]
fn a_host_crash_loses_exactly_the_unsynced_commits() {
    let store = VolatileStore::new();
    store.commit(&[put("a", 1), Write::Ceiling(5)], Durability::Sync).unwrap();
    let unsynced = [put("a", 2), put("b", 1), put("a", 3), Write::Ceiling(9)];
    store.commit(&unsynced, Durability::Os).unwrap();
    store.crash(false);
    assert_eq!((version(&store, "a"), version(&store, "b")), (Some(3), Some(1)));
    store.crash(true);
    assert_eq!((version(&store, "a"), version(&store, "b")), (Some(1), None));
    assert_eq!((store.meta().unwrap().ceiling, store.last_commit()), (5, 1));
}

#[test]
fn a_later_sync_keeps_earlier_unsynced_writes() {
    let store = VolatileStore::new();
    store.commit(&[put("a", 1)], Durability::Os).unwrap();
    store.commit(&[], Durability::Sync).unwrap();
    store.crash(true);
    assert_eq!(version(&store, "a"), Some(1));
}

#[test]
fn after_a_failed_commit_nothing_is_accepted_until_the_restart() {
    for (fault, after) in [(CommitFault::Lost, Some(1)), (CommitFault::Kept, Some(2))] {
        let store = VolatileStore::new();
        store.commit(&[put("a", 1)], Durability::Sync).unwrap();
        store.fail_next_commit(fault);
        assert!(store.commit(&[put("a", 2)], Durability::Sync).is_err());
        assert_eq!(version(&store, "a"), Some(1));
        let next = store.commit(&[put("b", 1)], Durability::Sync);
        assert!(matches!(next, Err(StoreError::Failed { .. })));
        store.crash(false);
        assert_eq!((version(&store, "a"), version(&store, "b")), (after, None), "{fault:?}");
        store.commit(&[put("b", 1)], Durability::Sync).unwrap();
    }
}

#[test]
fn the_cache_stays_consistent_with_the_store() {
    let inner = VolatileStore::new();
    let store = CachedStore::new(inner.clone(), RecordCache::seeded(1 << 20, 1));
    let key = Key::from("a");
    assert_eq!(store.peek(&key), None);
    assert_eq!(store.read(&key).unwrap(), None);
    assert_eq!(store.peek(&key), Some(None), "absence is cached");
    store.commit(&[put("a", 1)], Durability::Sync).unwrap();
    assert_eq!(version(&store, "a"), Some(1));
    store.commit(&[put("a", 2), Write::Remove(key.clone())], Durability::Sync).unwrap();
    assert_eq!(store.peek(&key), Some(None));
    inner.fail_next_commit(CommitFault::Lost);
    assert!(store.commit(&[put("a", 3)], Durability::Sync).is_err());
    assert_eq!(store.peek(&key), Some(None), "a failed commit is not cached");
}
