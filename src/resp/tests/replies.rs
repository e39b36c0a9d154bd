//! Exact replies, including the golden file recorded from Redis.

use super::{TestClient, TestServer, request, settings, until};
use crate::{ClientSettings, commands::TABLE};
use simpledynamo_actors::messages::{Phase, Verdict};
use simpledynamo_config::users::Users;
use simpledynamo_protocol::{
    message::Reason,
    record::{Datum, Record},
};
use std::{collections::BTreeSet, fmt::Write, net::SocketAddr};

const GOLDEN: &str = include_str!("redis-7.0.golden");
const GOLDEN_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/redis-7.0.golden");

/// Sends the golden file's commands, and returns the file's text with the replies received.
async fn replay(address: SocketAddr) -> String {
    let mut client = TestClient::connect(address).await;
    let mut transcript = String::new();
    for line in GOLDEN.lines() {
        if let Some(command) = line.strip_prefix(">> ") {
            client.send(format!("{command}\r\n")).await;
            let _ = writeln!(transcript, "{line}");
        } else if let Some(command) = line.strip_prefix("> ") {
            let reply = client.ask(command).await;
            let _ = writeln!(transcript, "> {command}");
            for line in reply.trim_end_matches("\r\n").split("\r\n") {
                let _ =
                    writeln!(transcript, "{}", format!("< {}", line.escape_default()).trim_end());
            }
        } else if line.starts_with('#') || line.is_empty() {
            let _ = writeln!(transcript, "{line}");
        }
    }
    transcript
}

/// The file was recorded from a real Redis; see its header.
#[actix::test]
async fn replies_are_those_of_redis() {
    let server = TestServer::start(settings()).await;
    let transcript = replay(server.address).await;
    let differ: Vec<_> = transcript
        .split("\n> ")
        .zip(GOLDEN.split("\n> "))
        .filter(|(ours, theirs)| ours != theirs)
        .map(|(ours, theirs)| format!("ours:\n> {ours}\nRedis':\n> {theirs}"))
        .collect();
    assert!(differ.is_empty(), "{} replies differ\n{}", differ.len(), differ.join("\n"));
    assert_eq!(transcript, GOLDEN);
}

/// Rewrites the golden file with the replies of the empty Redis at `REDIS_ADDRESS`.
#[actix::test]
#[ignore = "needs a redis-server"]
async fn manual_record_the_golden_file() {
    let address = std::env::var("REDIS_ADDRESS").expect("REDIS_ADDRESS is host:port");
    let transcript = replay(address.parse().unwrap()).await;
    std::fs::write(GOLDEN_PATH, transcript).unwrap();
}

#[actix::test]
async fn hello_3_changes_the_replies_that_follow_it() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client
        .send("SET a 1\r\nGET nokey\r\nHELLO 3 SETNAME me\r\nGET nokey\r\nCONFIG GET save\r\n")
        .await;
    assert_eq!(client.reply().await, "+OK\r\n");
    assert_eq!(client.reply().await, "$-1\r\n");
    let hello = client.reply().await;
    assert!(hello.starts_with("%7\r\n$6\r\nserver\r\n"), "{hello}");
    assert!(hello.contains("$7\r\nversion\r\n$5\r\n7.2.0\r\n"), "{hello}");
    assert!(hello.contains("$5\r\nproto\r\n:3\r\n"), "{hello}");
    assert_eq!(client.reply().await, "_\r\n");
    assert_eq!(client.reply().await, "%1\r\n$4\r\nsave\r\n$0\r\n\r\n");
    client.expect("CLIENT GETNAME", "$2\r\nme\r\n").await;
    client.expect("DYNAMO LOCAL", "%1\r\n$1\r\na\r\n$1\r\n1\r\n").await;
    let info = client.ask("INFO server").await;
    assert!(
        info.starts_with('=') && info.contains("txt:# Server\r\nredis_version:7.2.0\r\n"),
        "{info}"
    );
    client.expect("RESET", "+RESET\r\n").await;
    client.expect("GET nokey", "$-1\r\n").await;
    client.expect("CLIENT GETNAME", "$-1\r\n").await;
}

#[actix::test]
async fn a_transaction_is_atomic() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client
        .send("MULTI\r\nSET a 1\r\nINCR count\r\nLPUSH a x\r\nEXEC\r\nGET a\r\nGET count\r\n")
        .await;
    assert_eq!(client.reply().await, "+OK\r\n");
    for _ in 0..3 {
        assert_eq!(client.reply().await, "+QUEUED\r\n");
    }
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    assert_eq!(client.reply().await, format!("*3\r\n+OK\r\n:1\r\n{wrong}"));
    assert_eq!(client.reply().await, "$1\r\n1\r\n");
    assert_eq!(client.reply().await, "$1\r\n1\r\n");
    client.send("MULTI\r\nSET a 2\r\nNOSUCH\r\nEXEC\r\nGET a\r\n").await;
    for start in ["+OK", "+QUEUED", "-ERR unknown command", "-EXECABORT ", "$1\r\n1"] {
        let reply = client.reply().await;
        assert!(reply.starts_with(start), "{reply}");
    }
}

#[actix::test]
async fn a_watched_key_that_changed_stops_the_transaction() {
    let server = TestServer::start(settings()).await;
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    for (change, reply) in [("SET b 1", "*1\r\n+OK\r\n"), ("SET a 1", "*-1\r\n")] {
        client.expect("WATCH a", "+OK\r\n").await;
        other.expect(change, "+OK\r\n").await;
        client.send("MULTI\r\nSET a 2\r\nEXEC\r\n").await;
        assert_eq!(client.reply().await, "+OK\r\n");
        assert_eq!(client.reply().await, "+QUEUED\r\n");
        assert_eq!(client.reply().await, reply, "{change}");
    }
    // In a pipeline, `WATCH` finishes before `EXEC` starts.
    client.send("WATCH a\r\nMULTI\r\nSET a 3\r\nEXEC\r\nGET a\r\n").await;
    for reply in ["+OK\r\n", "+OK\r\n", "+QUEUED\r\n", "*1\r\n+OK\r\n", "$1\r\n3\r\n"] {
        assert_eq!(client.reply().await, reply);
    }
}

#[actix::test]
async fn multi_key_commands_are_atomic() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for (line, reply) in [
        ("MSETNX a 1 b 2", ":1\r\n"),
        ("MSETNX b 3 c 4", ":0\r\n"),
        ("EXISTS c", ":0\r\n"),
        ("RENAME a c", "+OK\r\n"),
        ("RENAME a c", "-ERR no such key\r\n"),
        ("MGET a b c", "*3\r\n$-1\r\n$1\r\n2\r\n$1\r\n1\r\n"),
        ("SADD s x y", ":2\r\n"),
        ("SMOVE s t x", ":1\r\n"),
        ("SUNION s t", "*2\r\n$1\r\ny\r\n$1\r\nx\r\n"),
        ("EVAL \"return{redis.call('incr','n'),redis.call('incr','m')}\" 0", "*2\r\n:1\r\n:1\r\n"),
        (
            "EVALSHA ffffffffffffffffffffffffffffffffffffffff 0",
            "-NOSCRIPT No matching script. Please use EVAL.\r\n",
        ),
    ] {
        client.expect(line, reply).await;
    }
    // Eventually no key holds a transaction's lock (intent), or remembers a refused transaction.
    let is_free = |row: &Record| match &row.datum {
        Datum::Locked(locked) => locked.intents.is_empty() && locked.refused.is_empty(),
        _ => true,
    };
    until(|| server.state.borrow().rows.values().all(is_free)).await;
}

/// Storing an empty or oversized key would crash the node.
#[actix::test]
async fn no_command_names_a_key_that_cannot_be_stored() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SET a 1", "+OK\r\n").await;
    client.expect("SADD s x", ":1\r\n").await;
    let before = server.state.borrow().rows.len();
    let long = "k".repeat(65_537);
    for line in [
        "RENAME a ?",
        "MSETNX c 1 ? 2",
        "SUNIONSTORE ? s t",
        "BLPOP ? 1",
        "LPUSH ? 1",
        "EVAL redis.call('set','?',1) 0",
        "EVAL redis.call('set','?',1) 1 a",
        "EVAL redis.call('set',KEYS[1],1) 1 ?",
        "WATCH a ?",
    ] {
        let command = line.replace('?', &long);
        client.send(super::request(&Vec::from_iter(command.split(' ').map(str::as_bytes)))).await;
        let reply = client.reply().await;
        assert!(reply.starts_with("-ERR key of 65537 bytes: "), "{line}: {reply}");
    }
    client.expect("MULTI", "+OK\r\n").await;
    assert!(client.ask("EXEC").await.starts_with("-EXECABORT "), "the WATCH was refused");
    assert_eq!(server.state.borrow().rows.len(), before);
}

#[actix::test]
async fn a_blocked_client_is_served_by_a_later_write() {
    let server = TestServer::start(settings()).await;
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    client.expect("BLPOP l 0.01", "*-1\r\n").await;
    client.send("BLPOP k l 0\r\n").await;
    until(|| server.state.borrow().operations() > 4).await;
    other.expect("RPUSH l a b", ":2\r\n").await;
    assert_eq!(client.reply().await, "*2\r\n$1\r\nl\r\n$1\r\na\r\n");
    client.send("XREAD BLOCK 0 STREAMS s $\r\n").await;
    let before = server.state.borrow().operations();
    until(|| server.state.borrow().operations() > before + 1).await;
    other.expect("XADD s 1-1 f v", "$3\r\n1-1\r\n").await;
    let entry = "*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n";
    assert_eq!(client.reply().await, format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n{entry}"));
}

#[actix::test]
async fn ifeq_and_delifeq_compare_first() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for (line, reply) in [
        ("SET k a IFEQ a", "$-1\r\n"),
        ("SET k a", "+OK\r\n"),
        ("SET k b IFEQ x", "$-1\r\n"),
        ("SET k b IFEQ a", "+OK\r\n"),
        ("SET k c IFEQ b GET", "$1\r\nb\r\n"),
        ("SET k d IFEQ b GET", "$1\r\nc\r\n"),
        ("SET k d IFEQ c NX", "-ERR syntax error\r\n"),
        ("SET k d IFEQ", "-ERR syntax error\r\n"),
        ("DELIFEQ k x", ":0\r\n"),
        ("DELIFEQ k c", ":1\r\n"),
        ("DELIFEQ k c", ":0\r\n"),
    ] {
        client.expect(line, reply).await;
    }
}

#[actix::test]
async fn keys_and_scan_find_every_key_once() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("RANDOMKEY", "$-1\r\n").await;
    for i in 0..25 {
        client.expect(&format!("SET key:{i:02} {i}"), "+OK\r\n").await;
    }
    client.expect("SET other 1", "+OK\r\n").await;
    client.expect("DEL key:00", ":1\r\n").await;
    client.expect("DBSIZE", ":25\r\n").await;
    assert_eq!(client.ask("KEYS key:*").await.matches("key:").count(), 24);
    let (mut cursor, mut found, mut rounds) = ("0".to_owned(), Vec::new(), 0);
    while cursor != "0" || rounds == 0 {
        let page = client.ask(&format!("SCAN {cursor} MATCH key:* COUNT 4")).await;
        let words: Vec<_> = page.split("\r\n").skip(2).step_by(2).collect();
        cursor = words[0].to_owned();
        found.extend(page.split("\r\n").filter(|word| word.starts_with("key:")).map(str::to_owned));
        rounds += 1;
    }
    assert_eq!(rounds, 7);
    found.sort();
    assert_eq!(found, (1..25).map(|i| format!("key:{i:02}")).collect::<Vec<_>>());
    assert!(client.ask("RANDOMKEY").await.starts_with('$'));
}

/// Libraries store cursors in doubles, and may continue a scan at another node.
#[actix::test]
async fn a_scan_survives_doubles_and_other_nodes() {
    let servers = [TestServer::start(settings()).await, TestServer::start(settings()).await];
    let mut clients = [servers[0].connect().await, servers[1].connect().await];
    let keys: BTreeSet<_> = (0..500).map(|i| format!("key:{i:03}")).collect();
    for key in &keys {
        clients[0].expect(&format!("SET {key} 1"), "+OK\r\n").await;
    }
    // Keys whose positions differ only in bits that a cursor drops.
    let row = servers[0].state.borrow().rows.first_key_value().map(|(_, record)| record.clone());
    let row = row.unwrap();
    let beside = [0, 1, 2_047, 1 << 40, (1 << 40) + 5, u64::MAX - 5, u64::MAX];
    let beside = beside.iter().enumerate().map(|(i, at)| (*at, format!("near:{i}")));
    for (at, key) in beside.clone() {
        servers[0].state.borrow_mut().rows.insert((at, key.as_str().into()), row.clone());
    }
    let keys: BTreeSet<_> = keys.into_iter().chain(beside.map(|(_, key)| key)).collect();
    servers[1].state.borrow_mut().rows = servers[0].state.borrow().rows.clone();
    for count in [1, 2, 7, 100, 1_000] {
        let (mut cursor, mut found, mut pages) = (0_u64, BTreeSet::new(), 0);
        loop {
            let page = clients[pages % 2].ask(&format!("SCAN {cursor} COUNT {count}")).await;
            cursor = page.split("\r\n").nth(2).unwrap().parse().unwrap();
            assert!(cursor < 1 << 53, "{cursor} does not fit into a double");
            let words = page.split("\r\n").filter(|word| word.contains(':'));
            found.extend(words.filter(|word| !word.starts_with(':')).map(str::to_owned));
            pages += 1;
            assert!(pages < 2 * keys.len(), "COUNT {count} does not end");
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(found, keys, "COUNT {count}");
    }
}

#[actix::test]
async fn dynamo_shows_the_ring_and_the_local_store() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SET a 1", "+OK\r\n").await;
    client.expect("SET a 2", "+OK\r\n").await;
    client.expect("SET gone 1", "+OK\r\n").await;
    client.expect("DEL gone", ":1\r\n").await;
    client.expect("DYNAMO LOCAL", "*2\r\n$1\r\na\r\n$1\r\n2\r\n").await;
    client.expect("dynamo all", "*2\r\n$1\r\na\r\n$1\r\n2\r\n").await;
    client.expect("DYNAMO LOCAL a", "*3\r\n$1\r\n2\r\n:2\r\n$6\r\n3.5554\r\n").await;
    client.expect("DYNAMO LOCAL gone", "*3\r\n$-1\r\n:2\r\n$6\r\n3.5554\r\n").await;
    client.expect("DYNAMO LOCAL never", "*-1\r\n").await;
    let ring = super::ring();
    let ids: String = ring.replicas_of(b"a").iter().map(|id| format!(":{id}\r\n")).collect();
    client.expect("DYNAMO WHERE a", &format!("*3\r\n{ids}")).await;
    let ring = client.ask("DYNAMO RING").await;
    assert!(ring.starts_with("*5\r\n*10\r\n$2\r\nid\r\n:5562\r\n"), "{ring}");
    assert!(client.ask("DYNAMO STATUS").await.contains("serving"));
    assert!(client.ask("DYNAMO HELP").await.contains("LOCAL"));
    let text = "-ERR unknown subcommand 'foo'. Try DYNAMO HELP.\r\n";
    client.expect("DYNAMO foo", text).await;
    let text = "-ERR wrong number of arguments for 'dynamo|where' command\r\n";
    client.expect("DYNAMO WHERE", text).await;
}

#[actix::test]
async fn verdicts_reach_the_client_and_a_half_done_command_is_unknown() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let verdicts = [
        ("no", Verdict::NotApplied(Reason::NoQuorum)),
        ("no2", Verdict::NotApplied(Reason::NoQuorum)),
        ("busy", Verdict::NotApplied(Reason::Overloaded)),
        ("who", Verdict::Unknown),
    ];
    server.state.borrow_mut().verdicts = verdicts.map(|(key, what)| (key.into(), what)).into();
    for (line, start) in [
        ("SET no 1", "-NOQUORUM 5554-1-1 not applied: "),
        ("SET busy 1", "-BUSY 5554-1-2 not applied: "),
        ("INCR who", "-UNKNOWN 5554-1-3 the outcome is not known: "),
        ("MGET a no", "-NOQUORUM 5554-1-5 not applied: "),
        ("DEL no no2", "-NOQUORUM 5554-1-6 not applied: "),
        ("MSET no 1 no2 2", "-NOQUORUM 5554-1-8 not applied: "),
        ("MSET a 1 no 2", "-NOQUORUM 5554-1-11 not applied: "),
        ("EXISTS a no", "-NOQUORUM 5554-1-"),
    ] {
        let reply = client.ask(line).await;
        assert!(reply.starts_with(start), "{line}: {reply}");
    }
    client.expect("GET a", "$-1\r\n").await;
    // These names need two transactions, of which the first succeeds.
    let names = Vec::from_iter((0..1_100).map(|number| format!("{number:04000}")));
    let keys = names.iter().map(String::as_str).chain(["no"]);
    let pairs = keys.flat_map(|key| [key.as_bytes(), b"1"]);
    client.send(super::request(&Vec::from_iter([&b"MSET"[..]].into_iter().chain(pairs)))).await;
    let reply = client.reply().await;
    assert!(reply.starts_with("-UNKNOWN") && reply.contains("all of the 1101 keys"), "{reply}");
    client.expect(&format!("GET {}", names[0]), "$1\r\n1\r\n").await;
}

#[actix::test]
async fn a_starting_node_refuses_data_commands() {
    let server = TestServer::start(settings()).await;
    server.state.borrow_mut().phase = Phase::Starting;
    let mut client = server.connect().await;
    for line in ["GET a", "DYNAMO ALL", "PING", "WAIT 0 0", "DBSIZE", "SCAN 0"] {
        assert!(client.ask(line).await.starts_with("-LOADING "), "{line}");
    }
    for line in ["ECHO a", "SELECT 0", "TIME", "CLIENT ID", "CONFIG GET save", "COMMAND COUNT"] {
        assert!(!client.ask(line).await.starts_with('-'), "{line}");
    }
    assert!(client.ask("INFO").await.contains("\r\nloading:1\r\n"));
    server.state.borrow_mut().phase = Phase::Learning;
    client.expect("GET a", "$-1\r\n").await;
}

#[actix::test]
async fn commands_require_authentication() {
    let server = TestServer::start(ClientSettings {
        users: Users::new(vec!["secret".into()]),
        ..settings()
    })
    .await;
    let mut client = server.connect().await;
    const NOAUTH: &str = "-NOAUTH Authentication required.\r\n";
    client.expect("GET a", NOAUTH).await;
    client.expect("PING", NOAUTH).await;
    assert!(client.ask("HELLO 3").await.starts_with("-NOAUTH HELLO must be called"));
    assert!(client.ask("AUTH wrong").await.starts_with("-WRONGPASS "));
    assert!(client.ask("AUTH other secret").await.starts_with("-WRONGPASS "));
    assert!(client.ask("HELLO 3 AUTH default wrong").await.starts_with("-WRONGPASS "));
    client.expect("GET a", NOAUTH).await;
    assert!(client.ask("HELLO 3 AUTH default secret").await.starts_with("%7\r\n"));
    client.expect("GET a", "_\r\n").await;
    client.expect("RESET", "+RESET\r\n").await;
    client.expect("GET a", NOAUTH).await;
    // A command that follows `AUTH` in the same packet is already authenticated.
    let value = vec![b'v'; 20_000];
    client.send([&b"AUTH secret\r\n"[..], &request(&[b"SET", b"a", &value])].concat()).await;
    assert_eq!(client.reply().await, "+OK\r\n");
    assert_eq!(client.reply().await, "+OK\r\n");
    client.expect("QUIT", "+OK\r\n").await;
    assert_eq!(client.read_to_close().await, "");
    let mut client = server.connect().await;
    client.send(request(&[b"SET", b"a", &value])).await;
    assert_eq!(
        client.read_to_close().await,
        "-ERR Protocol error: unauthenticated bulk length\r\n"
    );
}

#[actix::test]
async fn introspection_commands_report_what_clients_need() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let mut other = server.connect().await;
    other.expect("CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n").await;
    other.expect("CLIENT SETNAME two", "+OK\r\n").await;
    let list = client.ask("CLIENT LIST").await;
    let id = other.id().await;
    let two = list.lines().find(|line| line.contains(&format!("id={id} "))).unwrap();
    for field in ["name=two", "lib-name=redis-py", "flags=N", "cmd=client|setname", "idle=0"] {
        assert!(two.split(' ').any(|found| found == field), "{field} in {two}");
    }
    assert_eq!(client.ask(&format!("CLIENT LIST ID {id}")).await.matches("id=").count(), 1);
    let count = TABLE.commands().len();
    client.expect("COMMAND COUNT", &format!(":{count}\r\n")).await;
    assert!(client.ask("COMMAND").await.starts_with(&format!("*{count}\r\n*10\r\n")));
    assert!(
        client.ask("COMMAND DOCS get").await.starts_with("*2\r\n$3\r\nget\r\n*6\r\n$7\r\nsummary")
    );
    assert!(client.ask("TIME").await.starts_with("*2\r\n$10\r\n"));
    client.expect("WAIT 2 100", ":1\r\n").await;
    assert!(client.ask("CONFIG SET save x").await.contains("cluster.toml"));
    let info = client.ask("INFO").await;
    for line in ["# Server", "connected_clients:2", "loading:0", "node_id:5554"] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line} in {info}");
    }
    assert!(!client.ask("INFO clients").await.contains("# Server"));
    client.expect("INFO keyspace", "$12\r\n# Keyspace\r\n\r\n").await;
    client.expect("MSET a 1 b 2", "+OK\r\n").await;
    client.expect("SET c 3 EX 100", "+OK\r\n").await;
    client.expect("SET gone 3 PXAT 1", "+OK\r\n").await;
    let keyspace = client.ask("INFO keyspace").await;
    assert!(keyspace.contains("\r\ndb0:keys=3,expires=1,avg_ttl=0\r\n"), "{keyspace}");
}

/// The fields of redis-server 7.0.15, plus `lib-name` and `lib-ver` of 7.2.
#[actix::test]
async fn client_info_has_the_fields_of_redis_in_order() {
    const FIELDS: &str = "id addr laddr fd name age idle flags db sub psub ssub multi qbuf qbuf-free \
                          argv-mem multi-mem rbs rbp obl oll omem tot-mem events cmd user redir resp \
                          lib-name lib-ver";
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let info = client.ask("CLIENT INFO").await;
    let line = info.lines().nth(1).unwrap();
    let names: Vec<_> = line.split(' ').map(|field| field.split('=').next().unwrap()).collect();
    assert_eq!(names, FIELDS.split_ascii_whitespace().collect::<Vec<_>>());
    let mut other = server.connect().await;
    let id = client.id().await;
    client.send("MULTI\r\nGET a\r\nGET b\r\n").await;
    for _ in 0..3 {
        client.reply().await;
    }
    let seen = other.ask(&format!("CLIENT LIST ID {id}")).await;
    assert!(seen.contains(" flags=x ") && seen.contains(" multi=2 "), "{seen}");
}

#[actix::test]
async fn reset_keeps_only_the_library_name_and_version() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n").await;
    client.expect("CLIENT SETINFO LIB-VER 8.1.0", "+OK\r\n").await;
    client.expect("CLIENT SETNAME me", "+OK\r\n").await;
    client.expect("CLIENT NO-EVICT ON", "+OK\r\n").await;
    client.expect("CLIENT NO-TOUCH ON", "+OK\r\n").await;
    assert!(client.ask("CLIENT INFO").await.contains(" flags=eT "));
    client.ask("HELLO 3").await;
    client.expect("RESET", "+RESET\r\n").await;
    let info = client.ask("CLIENT INFO").await;
    for field in [" name= ", " flags=N ", " resp=2 ", " lib-name=redis-py ", " lib-ver=8.1.0\n"] {
        assert!(info.contains(field), "{field} in {info}");
    }
}

#[actix::test]
async fn subcommands_are_described_as_commands_are() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let all = TABLE.commands().iter().map(|spec| 1 + spec.subcommands.len()).sum::<usize>();
    assert!(client.ask("COMMAND LIST").await.starts_with(&format!("*{all}\r\n")));
    let docs = client.ask("COMMAND DOCS client|list").await;
    assert!(docs.starts_with("*2\r\n$11\r\nclient|list\r\n*6\r\n"), "{docs}");
    let docs = client.ask("COMMAND DOCS client").await;
    assert!(docs.contains("\r\nsubcommands\r\n") && docs.contains("\r\nclient|id\r\n"), "{docs}");
    let info = client.ask("COMMAND INFO client").await;
    assert!(info.contains("\r\nclient|list\r\n:-2\r\n"), "{info}");
}

#[actix::test]
async fn a_script_lists_keys_and_publishes_to_a_shard_channel() {
    let server = TestServer::start(settings()).await;
    let (mut subscriber, mut client) = (server.connect().await, server.connect().await);
    client.expect("MSET a 1 b 2", "+OK\r\n").await;
    for keys in ["0", "1 b"] {
        let script = format!("EVAL \"return redis.call('keys', 'a*')\" {keys}");
        client.expect(&script, "*1\r\n$1\r\na\r\n").await;
    }
    subscriber.ask("SSUBSCRIBE c").await;
    client.ask("EVAL \"return redis.call('spublish', 'c', 'first')\" 0").await;
    client.ask("SPUBLISH c second").await;
    assert_eq!(subscriber.reply().await.as_bytes(), request(&[b"smessage", b"c", b"first"]));
}

#[actix::test]
async fn a_setting_has_only_hello_name_redis() {
    let server = TestServer::start(ClientSettings { hello_as_redis: true, ..settings() }).await;
    let mut client = server.connect().await;
    let hello = client.ask("HELLO 2").await;
    assert!(hello.contains("server\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.0\r\n"), "{hello}");
    assert!(client.ask("INFO server").await.contains("simpledynamo_version:"));
}
