//! Commands that name no key, inside transactions and scripts.

use super::{TestClient, TestServer, settings};

/// Returns the values of a reply, separated by spaces.
fn values(reply: &str) -> String {
    Vec::from_iter(reply.lines().filter(|line| !line.starts_with(['*', '$']))).join(" ")
}

/// Runs the commands between semicolons as a transaction.
async fn transaction(client: &mut TestClient, commands: &str) -> String {
    client.expect("MULTI", "+OK\r\n").await;
    for command in commands.split(';') {
        client.expect(command, "+QUEUED\r\n").await;
    }
    values(&client.ask("EXEC").await)
}

#[actix::test]
async fn a_transaction_takes_server_commands_and_sees_its_own_keys() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for (commands, expected) in [
        ("DBSIZE;INCR n;KEYS *;DBSIZE;RANDOMKEY;SCAN 0", ":0 :1 n :1 n 0 n"),
        ("INCR n;INCR m;FLUSHDB;INCR n;KEYS *;DBSIZE", ":2 :1 +OK :1 n :1"),
        (
            "CLIENT SETNAME w;INCR n;CLIENT GETNAME;CONFIG GET databases;UNWATCH",
            "+OK :2 w databases 16 +OK",
        ),
        ("SELECT 1;SET '' e;KEYS *;FLUSHALL;SELECT 0;EXISTS n", "+OK +OK  +OK +OK :0"),
    ] {
        assert_eq!(transaction(&mut client, commands).await, expected, "{commands}");
    }
    client.expect("WATCH n", "+OK\r\n").await;
    client.expect("INCR n", ":1\r\n").await;
    assert_eq!(transaction(&mut client, "CLIENT SETNAME aborted").await, "");
    client.expect("CLIENT GETNAME", "$1\r\nw\r\n").await;
}

#[actix::test]
async fn a_long_transaction_of_cheap_commands_is_executed() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SETRANGE text 12000 x", ":12001\r\n").await;
    let commands = vec!["COPY text copy REPLACE;PFCOUNT none"; 6_000].join(";");
    assert!(transaction(&mut client, &commands).await == vec![":1 :0"; 6_000].join(" "));
}

#[actix::test]
async fn a_transaction_caches_its_scripts() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let name = simpledynamo_data::dispatch::script::name_of(b"return 7");
    let call = format!("EVALSHA {name} 0");
    let replies = transaction(&mut client, &format!("{call};EVAL 'return 7' 0;{call}")).await;
    assert_eq!(replies, "-NOSCRIPT No matching script. Please use EVAL. :7 :7");
    client.expect(&call, ":7\r\n").await;
    let commands = format!("SCRIPT FLUSH;SCRIPT EXISTS {name};SCRIPT LOAD 'return 7';{call}");
    assert_eq!(transaction(&mut client, &commands).await, format!("+OK :0 {name} :7"));
}

#[actix::test]
async fn a_script_asks_the_node_and_takes_effect_once() {
    let server = TestServer::start(settings()).await;
    let (mut client, mut subscriber) = (server.connect().await, server.connect().await);
    client.expect("CONFIG SET notify-keyspace-events KA", "+OK\r\n").await;
    subscriber.ask("SUBSCRIBE heard").await;
    subscriber.ask("SUBSCRIBE __keyspace@0__:n").await;
    let script = "local c = redis.call return {c('incr', 'n'), c('publish', 'heard', 'm'), \
        c('publish', 'unheard', 'm'), c('pubsub', 'numsub', 'heard'), c('dbsize'), c('del', 'n')}";
    let reply = client.ask(&format!("EVAL \"{script}\" 1 n")).await;
    assert_eq!(values(&reply), ":1 :1 :0 heard :1 :1 :1");
    for expected in ["__keyspace@0__:n incrby", "heard m", "__keyspace@0__:n del"] {
        assert_eq!(values(&subscriber.reply().await), format!("message {expected}"));
    }
    let reply = client.ask("EVAL \"return redis.call('config', 'get', 'port')\" 0").await;
    assert!(reply.contains("not allowed from script"), "{reply}");
    client.expect("ACL SETUSER plain on nopass +@scripting", "+OK\r\n").await;
    client.expect("AUTH plain x", "+OK\r\n").await;
    let reply = client.ask("EVAL \"return redis.call('slowlog', 'get')\" 0").await;
    assert!(reply.contains("no permissions"), "{reply}");
}
