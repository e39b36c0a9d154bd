//! The start of a node on a store with a damaged table.

use simpledynamo_actors::{
    bridge::net::Tcp,
    node::{self, StartError},
    settings::{Durability, Flow, FlowMode, Limits, Replication, Settings, SyncMethod},
    storage::{ExpectedIdentity, NodeStore, Store, damaged_stores},
};
use simpledynamo_protocol::{
    effect::Write,
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    ring::{NodeId, Ring},
};
use std::{fs, path::Path, time::Duration};

const ME: NodeId = NodeId(5554);
const CLUSTER: u64 = 0xc1;
const STRATEGY: &str = "quorum, 1 replica";

fn open(dir: &Path) -> NodeStore {
    let expected = ExpectedIdentity {
        node: ME,
        cluster: CLUSTER,
        strategy: STRATEGY.to_owned(),
        durability: Durability::Sync,
        boot: "boot 1".to_owned(),
        now: 0,
        salt: 0,
    };
    NodeStore::open(dir, &expected).unwrap()
}

/// Creates the store of a member whose records are in one table file only.
fn fill_one_table(dir: &Path) {
    let mut node = open(dir);
    node.identity.admit().unwrap();
    let record = Record {
        stamp: Stamp { ballot: Ballot::ZERO, version: 1 },
        datum: Datum::Live { value: Value::from("value"), expires_at: None },
        dedup: DedupTable::default(),
        pages: None,
    };
    let put = |key| Write::Put(Key::from(format!("key {key}").as_str()), record.clone());
    node.store.commit(&Vec::from_iter((0..2_000).map(put)), Durability::Sync).unwrap();
    node.store.settle().unwrap();
}

/// The store opens; the node finds the damage when it first scans its records.
#[test]
fn a_damaged_table_fails_one_start_and_is_then_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    fill_one_table(dir.path());
    let tables = fs::read_dir(dir.path().join("store/keyspaces/1/tables")).unwrap();
    let table = tables.map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[10_000] ^= 1;
    fs::write(table, bytes).unwrap();
    assert_eq!(open(dir.path()).identity.learner(), None);

    let second = Duration::from_secs(1);
    let settings = Settings {
        memory: Default::default(),
        paging: &simpledynamo_protocol::pages::Paging::DEFAULT,
        me: ME,
        listen: ([127, 0, 0, 1], 0).into(),
        peers: Vec::new(),
        ring: Ring::new([ME], 1),
        replication: Replication::Quorum,
        read_quorum: 1,
        write_quorum: 1,
        request_timeout: second,
        reads: Default::default(),
        hedge_after: second,
        deadline: second,
        tombstone_grace: second,
        workers: 1,
        strategy: STRATEGY.to_owned(),
        durability: Durability::Sync,
        sync_method: SyncMethod::default(),
        limits: Limits::default(),
        flow: Flow { mode: FlowMode::Off, ..Flow::default() },
        nodes: Vec::new(),
        seed_ring: None,
        cluster_id: CLUSTER,
        secrets: Vec::new(),
        data_dir: dir.path().into(),
        entities: Default::default(),
    };
    let error = actix_rt::System::new().block_on(node::start(Tcp, settings)).err().unwrap();
    assert!(matches!(&error, StartError::Store(error) if error.is_corrupt()), "{error}");

    assert!(open(dir.path()).identity.learner().is_some());
    assert_eq!(damaged_stores(dir.path()).len(), 1);
}
