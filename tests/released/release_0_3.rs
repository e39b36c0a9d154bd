//! The data of release 0.3.0 (29c86ae): every type, pages, a second database, an entity, the catalog
//! and a backup, on three nodes.
//!
//! The quorums have slot placement and a changed ring, and the chains have SHA-1 placement. All nodes
//! were restarted after the first half of the writes, and killed after the second.

use crate::{Cluster, counter::Counter, support::RespConnection};

const KEYS_PER_TYPE: u64 = 40;
const YEAR_2100: u64 = 4_102_444_800_000;
const SCRIPT: &str = "1fa00e76656cc152ad327c13fe365858fd7be306";

fn check_data(cluster: &Cluster) {
    for mut client in cluster.clients() {
        let mut expect = |command: &str, expected: &str| {
            assert_eq!(client.ask(command), expected, "{command}");
        };
        for n in 0..KEYS_PER_TYPE {
            expect("SELECT 3", "+OK");
            expect(&format!("GET key:{n}"), "other");
            expect("SELECT 0", "+OK");
            expect(&format!("GET key:{n}"), &n.to_string());
            expect(&format!("PEXPIRETIME key:{n}"), &format!(":{}", YEAR_2100 + n));
            expect(&format!("EXISTS deleted:{n}"), ":0");
            expect(&format!("LRANGE list:{{{n}}} 0 -1"), &format!("a {n}"));
            expect(&format!("SMEMBERS set:{{{n}}}"), &format!("m{n}"));
            expect(&format!("ZRANGE zset:{n} 0 -1 WITHSCORES"), &format!("m {n}"));
            expect(&format!("XRANGE stream:{n} - +"), &format!("7-{n} f v"));
            expect(&format!("HGET paged f{n}"), &format!("{n:02000}"));
        }
        expect("HPEXPIRETIME paged FIELDS 2 f0 f1", &format!(":{YEAR_2100} :-1"));
        expect("TYPE counter/visits", "+entity");
        expect("CONFIG GET slowlog-max-len", "slowlog-max-len 7");
        expect(&format!("EVALSHA {SCRIPT} 0"), ":42");
        expect("AUTH app secret", "+OK");
        assert!(client.lines("DEL key:0")[0].starts_with("-NOPERM"));
    }
}

fn check_archive(archive: &str) {
    let cluster = Cluster::start(archive);
    cluster.nodes.wait_in_sync();
    check_data(&cluster);
    assert_eq!(RespConnection::to(cluster.client_ports[0]).lines("FLUSHALL"), ["+OK"]);
    cluster.nodes.run("restore all.rdb").unwrap();
    check_data(&cluster);
}

archive_tests!(data_of_29c86ae, "29c86ae", check_archive, long, long);

#[test]
fn an_entity_of_29c86ae_keeps_its_state() {
    let cluster = Cluster::unpack("29c86ae/chain.tar.gz");
    let _nodes = cluster.join(|it| it.with::<Counter>());
    cluster.nodes.wait_in_sync();
    let visits = cluster.clients()[0].ask("DYNAMO CALL counter/visits Add 1");
    assert_eq!(visits, (KEYS_PER_TYPE + 1).to_string());
}
