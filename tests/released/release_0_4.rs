//! The data of release 0.4.0 (34bfe47): every type, pages, chunks, key groups, a second database,
//! an entity, a topic, the catalog and a backup.
//!
//! The clusters are those of `dynamo init`: five nodes, slot placement and the key groups of
//! BullMQ. Their nodes ran `examples/chat.rs`. All nodes were restarted after the first half of the
//! writes, and killed after the second.

use crate::{
    Cluster, awaited, isolated,
    support::{RespConnection, WAIT_TIMEOUT},
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Cx, Handle, Topic, entity};

const KEYS_PER_TYPE: u64 = 10;
const YEAR_2100: u64 = 4_102_444_800_000;
const SCRIPT: &str = "1fa00e76656cc152ad327c13fe365858fd7be306";
/// The distance between the written parts of the string in chunks, in bytes.
const STRIDE: u64 = 100_000;

fn check_data(cluster: &Cluster) {
    let mut clients = cluster.clients();
    for (n, node) in (0..KEYS_PER_TYPE).zip((0..clients.len()).cycle()) {
        let mut expect = |command: &str, expected: &str| {
            assert_eq!(clients[node].ask(command), expected, "{command}");
        };
        // The keys with the second prefix are members of a key group.
        for prefix in ["", "bull:mail:"] {
            expect("SELECT 3", "+OK");
            expect(&format!("GET {prefix}key:{n}"), "other");
            expect("SELECT 0", "+OK");
            expect(&format!("GET {prefix}key:{n}"), &n.to_string());
            expect(&format!("PEXPIRETIME {prefix}key:{n}"), &format!(":{}", YEAR_2100 + n));
            expect(&format!("EXISTS {prefix}deleted:{n}"), ":0");
            expect(&format!("LRANGE {prefix}list:{{{n}}} 0 -1"), &format!("a {n}"));
            expect(&format!("SMEMBERS {prefix}set:{{{n}}}"), &format!("m{n}"));
            expect(&format!("HGETALL {prefix}hash:{n}"), &format!("f {n}"));
            expect(&format!("ZRANGE {prefix}zset:{n} 0 -1 WITHSCORES"), &format!("m {n}"));
            expect(&format!("XRANGE {prefix}stream:{n} - +"), &format!("7-{n} f v"));
        }
        expect(&format!("HGET paged f{n}"), &format!("{n:04000}"));
        let start = n * STRIDE;
        expect(&format!("GETRANGE chunked {start} {}", start + 3), &format!("{n:04}"));
    }
    for mut client in clients {
        let mut expect = |command: &str, expected: &str| {
            assert_eq!(client.ask(command), expected, "{command}");
        };
        expect("HPEXPIRETIME paged FIELDS 2 f0 f1", &format!(":{YEAR_2100} :-1"));
        expect("STRLEN chunked", &format!(":{}", (KEYS_PER_TYPE - 1) * STRIDE + 4));
        expect("GET ", "empty");
        expect("TYPE room/lounge", "+entity");
        expect("XLEN @topic/chat/lounge", &format!(":{}", KEYS_PER_TYPE + 1));
        expect("CONFIG GET slowlog-max-len", "slowlog-max-len 7");
        expect(&format!("EVALSHA {SCRIPT} 0"), ":42");
        expect("FCALL answer 0", ":43");
        expect("AUTH app secret", "+OK");
        assert!(client.lines("DEL key:0")[0].starts_with("-NOPERM"));
    }
}

fn check_archive(archive: &str) {
    let cluster = Cluster::start(archive);
    cluster.nodes.wait_in_sync();
    check_data(&cluster);
    let mut client = RespConnection::to(cluster.client_ports[0]);
    assert_eq!(client.ask("DYNAMO DELGROUP bull:mail:"), ":1");
    for change in [
        "FLUSHALL",
        "ACL DELUSER app",
        "CONFIG SET slowlog-max-len 1",
        "SCRIPT FLUSH",
        "FUNCTION FLUSH",
    ] {
        client.ok(change);
    }
    cluster.nodes.run("restore all.rdb --settings").unwrap();
    check_data(&cluster);
}

archive_tests!(data_of_34bfe47, "34bfe47", check_archive, long, long);

const CHAT: Topic<String> = Topic::new("chat");

#[derive(Default, Serialize, Deserialize)]
struct Room {
    members: Vec<String>,
}
#[derive(Serialize, Deserialize)]
struct Say {
    name: String,
    text: String,
}

impl Handle<Say> for Room {
    type Reply = Vec<String>;
    fn handle(&mut self, Say { name, text }: Say, cx: &mut Cx<Self>) -> Vec<String> {
        cx.publish(CHAT, "lounge", format!("{name}: {text}"));
        self.members.push(name);
        self.members.clone()
    }
}

entity!(Room as "room": Say);

async fn check_room(archive: &str) {
    let cluster = Cluster::unpack(archive);
    let ring = &cluster.join(|it| it.with::<Room>())[0];
    let say = Say { name: "bob".to_owned(), text: "hello".to_owned() };
    let room = ring.get::<Room>("lounge").within(WAIT_TIMEOUT);
    assert_eq!(room.ask(say).await.unwrap(), ["ann", "bob"]);

    let mut expected = vec!["ann has joined".to_owned()];
    expected.extend((0..KEYS_PER_TYPE).map(|n| format!("ann: {n}")));
    expected.push("bob: hello".to_owned());
    let mut lines = ring.topic(CHAT, "lounge").subscribe_after(0);
    for line in (1..).zip(expected) {
        assert_eq!(lines.next().await.unwrap(), line);
    }
}

archive_tests!(entities_of_34bfe47, "34bfe47", isolated(awaited(check_room)), long, long);
