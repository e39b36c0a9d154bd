//! Data format 12. Its cluster was killed with two entities that have idempotency tables. One also
//! has a table of its own. The wall clock showed the year 2100, so that the keys have not expired.

use crate::{Cluster, counter::Counter, isolated, support::RespConnection};

const KEYS: u64 = 100;

/// Repeats all stored keys, and then sends a further one twice.
fn check_keys(client: &mut RespConnection, further: &str) {
    let stored = (1..=KEYS).map(|number| (number, number.to_string()));
    for (number, id) in stored.chain([1, 1].map(|more| (KEYS + more, further.to_owned()))) {
        let add = format!("DYNAMO CALL counter/plain Add 1 ID add-{id}");
        assert_eq!(client.ask(&add), number.to_string());
        let body = format!(r#"{{"from": "x", "number": {number}}}"#);
        let id = format!("report-{id}");
        let report = ["DYNAMO", "CALL", "counter/rows", "Report", &body, "ID", &id];
        let position = (number - 1).to_string().into_bytes();
        assert_eq!(client.call(&report.map(str::as_bytes)), [position]);
    }
    let rows = format!(":{}", KEYS + 1);
    assert_eq!(client.lines("DYNAMO ROWS counter/rows"), ["log", "u64", &rows]);
}

fn check(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let _nodes = cluster.join(|it| it.with::<Counter>());
    cluster.nodes.wait_in_sync();
    let mut client = cluster.clients().remove(0);
    cluster.nodes.run("backup all.rdb").unwrap();
    check_keys(&mut client, "after-the-backup");
    cluster.nodes.run("restore all.rdb --replace").unwrap();
    check_keys(&mut client, "after-the-restore");
}

archive_tests!(data_of_cc77e06, "cc77e06", isolated(check), quick, long);
