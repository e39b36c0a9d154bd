//! The clusters of commit 9d5aa67, which were killed with values in chunks and with the empty key.

use crate::Cluster;

fn check(archive: &str) {
    let cluster = Cluster::start(archive);
    let value: String = (0..140_000).map(|number| format!("{:07},", number / 512)).collect();
    let patched = format!("{}patched,{}", &value[..4_096], &value[4_104..]);
    for mut client in cluster.clients() {
        assert!(client.ask("GET string") == patched);
        assert!(client.lines("HMGET hash large small") == [&value, "s"]);
        assert!(client.lines("LRANGE list 0 -1") == ["first", &value]);
        assert_eq!(client.ask("STRLEN bitmap"), ":50000001");
        assert_eq!(client.ask("GETBIT bitmap 400000000"), ":1");
        assert_eq!(client.ask("GET "), "empty");
        client.ok("SELECT 3");
        assert_eq!(client.ask("GET "), "third");
    }
}

archive_tests!(data_of_9d5aa67, "9d5aa67", check, long, long);
