//! The clusters of commit 034d40d, which were killed with small, large and expiring members of key groups.

use crate::{Cluster, support::NIL};

fn check(archive: &str) {
    let cluster = Cluster::start(archive);
    let waiting = Vec::from_iter((0..5_000).map(|number| number.to_string()));
    for (earlier, mut client) in cluster.clients().into_iter().enumerate() {
        assert_eq!(client.lines("KEYS bull:*").len(), 302);
        for number in 0..300 {
            let expected = if number == 7 { NIL.to_owned() } else { format!("job-{number}") };
            assert_eq!(client.ask(&format!("GET bull:mail:{number}")), expected);
        }
        assert!(client.lines("LRANGE bull:mail:wait 0 -1") == waiting[earlier..]);
        assert_eq!(client.ask("LPOP bull:mail:wait"), waiting[earlier]);
        assert_eq!(client.ask("PEXPIRETIME bull:mail:8"), ":4102444800000");
        assert_eq!(client.ask("GETBIT bull:mail:bitmap 400000000"), ":1");
        assert_eq!(client.lines("MGET bull:other:1 plain bull:empty:1"), ["both", "both", NIL]);
        client.ok("SELECT 3");
        assert_eq!(client.ask("HGET bull:mail:1 field"), "third");
    }
}

archive_tests!(data_of_034d40d, "034d40d", check, long, long);
