//! Numbered databases and their isolation.

use super::{TestClient, TestServer, request, settings, until};
use simpledynamo_actors::settings::KEY_BYTES_MAX;
use simpledynamo_data::value::database::{Database, PREFIX_BYTES};

/// Starts a server with two clients, in databases 0 and 3.
async fn two_databases() -> (TestServer, TestClient, TestClient) {
    let server = TestServer::start(settings()).await;
    let (zero, mut three) = (server.connect().await, server.connect().await);
    three.expect("SELECT 3", "+OK\r\n").await;
    (server, zero, three)
}

impl TestClient {
    async fn run_all(&mut self, lines: &[(&str, &str)]) {
        for (line, reply) in lines {
            self.expect(line, reply).await;
        }
    }

    /// Returns the sorted elements of a command's array reply.
    async fn names(&mut self, line: &str) -> Vec<String> {
        let reply = self.ask(line).await;
        let mut names: Vec<_> = reply.split("\r\n").skip(2).step_by(2).map(str::to_owned).collect();
        names.sort();
        names
    }
}

#[actix::test]
async fn a_key_is_in_one_database() {
    let (server, mut zero, mut three) = two_databases().await;
    zero.run_all(&[("SET k zero", "+OK\r\n"), ("MSET a 0 b 0", "+OK\r\n")]).await;
    three
        .run_all(&[
            ("GET k", "$-1\r\n"),
            ("SET k three", "+OK\r\n"),
            ("MSET b 3 c 3", "+OK\r\n"),
            ("MGET a b c", "*3\r\n$-1\r\n$1\r\n3\r\n$1\r\n3\r\n"),
            ("EXISTS a b c", ":2\r\n"),
            ("DEL a b", ":1\r\n"),
            ("LPUSH l x", ":1\r\n"),
            ("RENAME l m", "+OK\r\n"),
            ("EXPIRE m 100", ":1\r\n"),
        ])
        .await;
    zero.run_all(&[("GET k", "$4\r\nzero\r\n"), ("EXISTS a b c l m", ":2\r\n")]).await;
    let stored = |name: &str| {
        let state = server.state.borrow();
        state.rows.keys().any(|(_, key)| &key[..] == name.as_bytes())
    };
    assert!(stored("k") && stored("a"), "keys of database 0 have no prefix");
    three.expect("SELECT 0", "+OK\r\n").await;
    three.expect("GET k", "$4\r\nzero\r\n").await;
}

#[actix::test]
async fn a_connection_shows_its_database() {
    let (_server, mut zero, mut three) = two_databases().await;
    assert!(three.ask("CLIENT INFO").await.contains(" db=3 "));
    let list = zero.ask("CLIENT LIST").await;
    assert!(list.contains(" db=0 ") && list.contains(" db=3 "), "{list}");
    three.expect("RESET", "+RESET\r\n").await;
    assert!(three.ask("CLIENT INFO").await.contains(" db=0 "));
    zero.expect("CONFIG GET databases", "*2\r\n$9\r\ndatabases\r\n$2\r\n16\r\n").await;
    assert!(zero.ask("SWAPDB 0 1").await.starts_with("-ERR SWAPDB is not supported: "));
}

#[actix::test]
async fn the_key_limit_includes_the_database_prefix() {
    let (_server, mut zero, mut three) = two_databases().await;
    let set = |length: usize| request(&[b"SET", &vec![b'k'; length], b"v"]);
    zero.send(set(KEY_BYTES_MAX)).await;
    assert_eq!(zero.reply().await, "+OK\r\n");
    let max = KEY_BYTES_MAX - PREFIX_BYTES;
    three.send(set(max)).await;
    assert_eq!(three.reply().await, "+OK\r\n");
    three.send(set(max + 1)).await;
    let long = format!("-ERR key of {} bytes: a key has at most {max} bytes\r\n", max + 1);
    assert_eq!(three.reply().await, long);
    assert_eq!(three.names("KEYS *").await, [String::from_utf8(vec![b'k'; max]).unwrap()]);
}

#[actix::test]
async fn listings_and_counts_cover_one_database() {
    let (_server, mut zero, mut three) = two_databases().await;
    three.expect("RANDOMKEY", "$-1\r\n").await;
    for number in 0..40 {
        zero.expect(&format!("SET zero:{number} v"), "+OK\r\n").await;
    }
    three.run_all(&[("RANDOMKEY", "$-1\r\n"), ("DBSIZE", ":0\r\n"), ("KEYS *", "*0\r\n")]).await;
    three.run_all(&[("SET a v EX 100", "+OK\r\n"), ("SET b v", "+OK\r\n")]).await;
    assert_eq!(three.names("KEYS *").await, ["a", "b"]);
    assert_eq!(three.names("KEYS a*").await, ["a"]);
    assert_eq!(zero.ask("KEYS *").await.matches("zero:").count(), 40);
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let page = three.ask(&format!("SCAN {cursor} COUNT 3")).await;
        let words: Vec<_> = page.split("\r\n").map(str::to_owned).collect();
        cursor.clone_from(&words[2]);
        found.extend(words.into_iter().filter(|word| word == "a" || word == "b"));
        if cursor == "0" {
            break;
        }
    }
    found.sort();
    assert_eq!(found, ["a", "b"]);
    assert!(["$1\r\na\r\n", "$1\r\nb\r\n"].contains(&&*three.ask("RANDOMKEY").await));
    zero.expect("DBSIZE", ":40\r\n").await;
    three.expect("DBSIZE", ":2\r\n").await;
    let info = three.ask("INFO keyspace").await;
    let lines = "db0:keys=40,expires=0,avg_ttl=0\r\ndb3:keys=2,expires=1,avg_ttl=0\r\n";
    assert!(info.contains(lines), "{info}");
    assert_eq!(three.names("DYNAMO LOCAL").await, ["a", "b", "v", "v"]);
    assert_eq!(three.names("DYNAMO ALL").await, ["a", "b", "v", "v"]);
    zero.run_all(&[("FLUSHDB", "+OK\r\n"), ("DBSIZE", ":0\r\n")]).await;
    three.run_all(&[("DBSIZE", ":2\r\n"), ("FLUSHDB", "+OK\r\n"), ("DBSIZE", ":0\r\n")]).await;
    zero.expect("SET a v", "+OK\r\n").await;
    three.run_all(&[("SET a v", "+OK\r\n"), ("FLUSHALL", "+OK\r\n"), ("DBSIZE", ":0\r\n")]).await;
    zero.expect("DBSIZE", ":0\r\n").await;
}

#[actix::test]
async fn scripts_use_the_database_of_their_client() {
    let (_server, mut zero, mut three) = two_databases().await;
    zero.expect("SET k zero", "+OK\r\n").await;
    three
        .run_all(&[
            ("EVAL \"redis.call('set',KEYS[1],'3') return KEYS[1]\" 1 k", "$1\r\nk\r\n"),
            // Keys that a script does not declare in `KEYS` are also in the client's database,
            // whether or not the script declares another key.
            ("EVAL \"return redis.call('get','k')\" 0", "$1\r\n3\r\n"),
            ("EVAL \"redis.call('set','n',redis.call('get',KEYS[1])) return 1\" 1 k", ":1\r\n"),
            ("GET n", "$1\r\n3\r\n"),
            // A `SELECT` in a script affects only that script.
            (
                "EVAL \"redis.call('select',0) return redis.call('get',KEYS[1])\" 1 k",
                "$4\r\nzero\r\n",
            ),
            (
                "EVAL \"redis.call('sel'..'ect',0) return redis.call('get',KEYS[1])\" 1 k",
                "$4\r\nzero\r\n",
            ),
            ("GET k", "$1\r\n3\r\n"),
        ])
        .await;
    zero.run_all(&[("GET k", "$4\r\nzero\r\n"), ("EXISTS n", ":0\r\n")]).await;
    zero.expect(
        "EVAL \"redis.call('select',3) return redis.call('get',KEYS[1])\" 1 k",
        "$1\r\n3\r\n",
    )
    .await;
    zero.expect("GET k", "$4\r\nzero\r\n").await;
    let refused = zero.ask("EVAL \"return redis.call('select',16)\" 0").await;
    assert!(refused.starts_with("-ERR DB index is out of range"), "{refused}");
}

#[actix::test]
async fn select_in_a_transaction_applies_to_later_commands() {
    let (_server, mut zero, mut three) = two_databases().await;
    // Pipelined commands after `EXEC` use the new database.
    three.send("MULTI\r\nSET a 3\r\nSELECT 5\r\nSET a 5\r\nEXEC\r\nGET a\r\nCLIENT INFO\r\n").await;
    for reply in ["+OK\r\n", "+QUEUED\r\n", "+QUEUED\r\n", "+QUEUED\r\n"] {
        assert_eq!(three.reply().await, reply);
    }
    assert_eq!(three.reply().await, "*3\r\n+OK\r\n+OK\r\n+OK\r\n");
    assert_eq!(three.reply().await, "$1\r\n5\r\n");
    assert!(three.reply().await.contains(" db=5 "));
    three.run_all(&[("SELECT 3", "+OK\r\n"), ("GET a", "$1\r\n3\r\n")]).await;
    zero.expect("EXISTS a", ":0\r\n").await;
    // An aborted transaction selects nothing.
    three.expect("WATCH a", "+OK\r\n").await;
    zero.run_all(&[("SELECT 3", "+OK\r\n"), ("SET a x", "+OK\r\n")]).await;
    three.send("MULTI\r\nSELECT 5\r\nEXEC\r\nGET a\r\n").await;
    for reply in ["+OK\r\n", "+QUEUED\r\n", "*-1\r\n", "$1\r\nx\r\n"] {
        assert_eq!(three.reply().await, reply);
    }
}

#[actix::test]
async fn a_watched_key_stays_in_its_database() {
    for (change, reply) in [("SET k 0", "*1\r\n+OK\r\n"), ("SET w 3", "*-1\r\n")] {
        let (_server, mut other, mut three) = two_databases().await;
        three.run_all(&[("WATCH w", "+OK\r\n"), ("SELECT 5", "+OK\r\n")]).await;
        other.run_all(&[("SELECT 5", "+OK\r\n"), ("SET w 5", "+OK\r\n")]).await;
        other.run_all(&[("SELECT 3", "+OK\r\n"), (change, "+OK\r\n")]).await;
        three.run_all(&[("MULTI", "+OK\r\n"), ("SET k 5", "+QUEUED\r\n"), ("EXEC", reply)]).await;
    }
}

#[actix::test]
async fn a_blocked_client_is_woken_only_by_its_database() {
    let (server, mut zero, mut three) = two_databases().await;
    three.send("BLPOP l 0\r\n").await;
    until(|| server.state.borrow().operations() > 1).await;
    zero.expect("RPUSH l zero", ":1\r\n").await;
    let mut other = server.connect().await;
    other.run_all(&[("SELECT 3", "+OK\r\n"), ("RPUSH l three", ":1\r\n")]).await;
    assert_eq!(three.reply().await, "*2\r\n$1\r\nl\r\n$5\r\nthree\r\n");
    zero.expect("LLEN l", ":1\r\n").await;
}

#[actix::test]
async fn keys_move_between_databases() {
    let (_server, mut zero, mut three) = two_databases().await;
    zero.run_all(&[
        ("SET a 1 EX 1000", "+OK\r\n"),
        ("MOVE a 3", ":1\r\n"),
        ("MOVE a 3", ":0\r\n"),
        ("SET a 2", "+OK\r\n"),
        ("MOVE a 3", ":0\r\n"),
        ("MOVE a 0", "-ERR source and destination objects are the same\r\n"),
        ("COPY a a", "-ERR source and destination objects are the same\r\n"),
        ("COPY a a DB 0", "-ERR source and destination objects are the same\r\n"),
        ("COPY a a DB 3", ":0\r\n"),
        ("COPY a b DB 3", ":1\r\n"),
    ])
    .await;
    three.run_all(&[("MGET a b", "*2\r\n$1\r\n1\r\n$1\r\n2\r\n"), ("TTL a", ":1000\r\n")]).await;
    zero.run_all(&[("COPY a a DB 3 REPLACE", ":1\r\n"), ("GET a", "$1\r\n2\r\n")]).await;
    three.run_all(&[("GET a", "$1\r\n2\r\n"), ("COPY a c", ":1\r\n"), ("TTL a", ":-1\r\n")]).await;
    three.send("MULTI\r\nMOVE c 0\r\nEXISTS c\r\nEXEC\r\n").await;
    for reply in ["+OK\r\n", "+QUEUED\r\n", "+QUEUED\r\n", "*2\r\n:1\r\n:0\r\n"] {
        assert_eq!(three.reply().await, reply);
    }
    zero.expect("GET c", "$1\r\n2\r\n").await;
}

#[actix::test]
async fn sort_looks_up_keys_of_its_database() {
    let (_server, mut zero, mut three) = two_databases().await;
    zero.expect("MSET w:a 1 w:b 2 n:a zero n:b zero", "+OK\r\n").await;
    three.run_all(&[("RPUSH l a b", ":2\r\n"), ("MSET w:a 2 w:b 1 n:a A n:b B", "+OK\r\n")]).await;
    three.expect("SORT l BY w:* GET n:*", "*2\r\n$1\r\nB\r\n$1\r\nA\r\n").await;
}

#[actix::test]
async fn a_key_that_resembles_a_database_prefix_does_not_collide() {
    let (_server, mut zero, mut three) = two_databases().await;
    let lookalike = Database::new(3).unwrap().stored(b"k").into_owned();
    three.expect("SET k three", "+OK\r\n").await;
    zero.send(request(&[b"GET", &lookalike])).await;
    assert_eq!(zero.reply().await, "$-1\r\n");
    zero.send(request(&[b"EVAL", b"return redis.call('append',KEYS[1],'0')", b"1", &lookalike]))
        .await;
    assert_eq!(zero.reply().await, ":1\r\n");
    three.run_all(&[("GET k", "$5\r\nthree\r\n"), ("DBSIZE", ":1\r\n")]).await;
    zero.send(request(&[b"KEYS", &lookalike])).await;
    assert!(zero.reply().await.starts_with("*1\r\n$7\r\n"));
}
