//! The catalog of commit 5196b15: users, settings, scripts and functions, in the directories of a
//! cluster that was killed, and in its backup.

use super::{Client, Cluster};
use std::process::Command;

const FLUSHED_SCRIPT: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
const SCRIPT: &str = "1fa00e76656cc152ad327c13fe365858fd7be306";

fn check_catalog(cluster: &Cluster) {
    for address in &cluster.clients {
        let mut client = Client::connect(*address).unwrap();
        // The users file still has the user `revoked`.
        assert_eq!(client.ask("ACL USERS"), ["app", "default", "filed"]);
        assert_eq!(client.ask("CONFIG GET slowlog-max-len"), ["slowlog-max-len", "7"]);
        assert_eq!(client.ask(&format!("SCRIPT EXISTS {FLUSHED_SCRIPT} {SCRIPT}")), [":0", ":1"]);
        assert_eq!(client.ask("KEYS *"), ["app:n"]);
        assert_eq!(client.ask("AUTH filed one"), ["+OK"]);
        assert_eq!(client.ask("AUTH app three"), ["+OK"]);
        assert_eq!(client.ask(&format!("EVALSHA {SCRIPT} 0")), [":42"]);
        assert_eq!(client.ask("FCALL bump 1 app:n 0"), [":5"]);
        assert_eq!(client.ask("GET shared:a"), [""]);
        assert!(client.ask("SET shared:a 1")[0].starts_with("-NOPERM"));
    }
}

fn check_archive(archive: &str) {
    let cluster = Cluster::start(archive);
    check_catalog(&cluster);
    let mut client = Client::connect(cluster.clients[0]).unwrap();
    for change in
        ["ACL DELUSER app", "CONFIG SET slowlog-max-len 1", "SCRIPT FLUSH", "FUNCTION FLUSH"]
    {
        assert!(!client.ask(change)[0].starts_with('-'), "{change}");
    }
    let restored = Command::new(env!("CARGO_BIN_EXE_dynamo"))
        .args(["restore", "all.rdb", "--replace", "--settings"])
        .current_dir(cluster.home.path())
        .output()
        .unwrap();
    assert!(restored.status.success(), "{restored:?}");
    check_catalog(&cluster);
}

#[test]
fn quorums_of_5196b15_keep_their_catalog() {
    check_archive("5196b15/quorum.tar.gz");
}

#[test]
fn chains_of_5196b15_keep_their_catalog() {
    check_archive("5196b15/chain.tar.gz");
}
