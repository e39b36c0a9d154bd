//! The catalog of commit 5196b15: users, settings, scripts and functions, in the directories of a
//! cluster that was killed, and in its backup.

use crate::{
    Cluster,
    support::{NIL, RespConnection},
};

const FLUSHED_SCRIPT: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
const SCRIPT: &str = "1fa00e76656cc152ad327c13fe365858fd7be306";

fn check_catalog(cluster: &Cluster) {
    for mut client in cluster.clients() {
        // The users file still has the user `revoked`.
        assert_eq!(client.lines("ACL USERS"), ["app", "default", "filed"]);
        assert_eq!(client.lines("CONFIG GET slowlog-max-len"), ["slowlog-max-len", "7"]);
        assert_eq!(client.lines(&format!("SCRIPT EXISTS {FLUSHED_SCRIPT} {SCRIPT}")), [":0", ":1"]);
        assert_eq!(client.lines("KEYS *"), ["app:n"]);
        assert_eq!(client.lines("AUTH filed one"), ["+OK"]);
        assert_eq!(client.lines("AUTH app three"), ["+OK"]);
        assert_eq!(client.lines(&format!("EVALSHA {SCRIPT} 0")), [":42"]);
        assert_eq!(client.lines("FCALL bump 1 app:n 0"), [":5"]);
        assert_eq!(client.lines("GET shared:a"), [NIL]);
        assert!(client.lines("SET shared:a 1")[0].starts_with("-NOPERM"));
    }
}

fn check_archive(archive: &str) {
    let cluster = Cluster::start(archive);
    check_catalog(&cluster);
    let mut client = RespConnection::to(cluster.client_ports[0]);
    for change in
        ["ACL DELUSER app", "CONFIG SET slowlog-max-len 1", "SCRIPT FLUSH", "FUNCTION FLUSH"]
    {
        assert!(!client.lines(change)[0].starts_with('-'), "{change}");
    }
    cluster.nodes.run("restore all.rdb --replace --settings").unwrap();
    check_catalog(&cluster);
}

archive_tests!(data_of_5196b15, "5196b15", check_archive, long, long);
