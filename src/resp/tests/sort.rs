//! `SORT` with `BY` and `GET`, below and above the key limit of a transaction.

use super::{TestClient, TestServer, settings};

/// The prefix of the weights' keys. The names of 1,030 such keys are too long for a transaction.
fn long_prefix() -> String {
    "w".repeat(8_200)
}

/// Fills the list `l` and the set `s` with 1 to `count`. The weights `{w}:N` and `{w}h:N` decrease
/// as N grows.
async fn fill(client: &mut TestClient, w: &str, count: usize) {
    for number in 1..=count {
        let weight = count - number;
        client.expect(&format!("RPUSH l {number}"), &format!(":{number}\r\n")).await;
        client.expect(&format!("SADD s {number}"), ":1\r\n").await;
        client.expect(&format!("SET {w}:{number} {weight}"), "+OK\r\n").await;
        client.expect(&format!("HSET {w}h:{number} f {weight}"), ":1\r\n").await;
    }
}

fn array(parts: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<_> = parts.into_iter().collect();
    let each = parts.iter().map(|part| format!("${}\r\n{part}\r\n", part.len()));
    format!("*{}\r\n{}", parts.len(), each.collect::<String>())
}

fn down(from: usize, to: usize) -> impl Iterator<Item = usize> {
    (to..=from).rev()
}

#[actix::test]
async fn sort_looks_up_any_number_of_keys() {
    for (count, w) in [(12, "w".to_owned()), (1_030, long_prefix())] {
        let server = TestServer::start(settings()).await;
        let mut client = server.connect().await;
        fill(&mut client, &w, count).await;
        let text = |number: usize| number.to_string();
        let all = array(down(count, 1).map(text));
        client.expect(&format!("SORT l BY {w}:*"), &all).await;
        client.expect(&format!("SORT_RO s BY {w}h:*->f"), &all).await;
        client.expect(&format!("SORT l BY {w}:* DESC"), &array((1..=count).map(text))).await;
        client
            .expect(
                &format!("SORT l BY {w}:* LIMIT 1 3"),
                &array(down(count - 1, count - 3).map(text)),
            )
            .await;
        let mut by_bytes: Vec<String> = (0..count).map(text).collect();
        by_bytes.sort_unstable();
        client.expect(&format!("SORT l BY {w}:* ALPHA GET {w}:*"), &array(by_bytes)).await;
        // A missing key, and a pattern without `*`, yield nil.
        let one = format!("${}\r\n{count}\r\n$1\r\n0\r\n$-1\r\n$-1\r\n", text(count).len());
        let reply =
            client.ask(&format!("SORT l DESC GET # GET {w}h:*->f GET none GET {w}h:*")).await;
        assert!(reply.starts_with(&format!("*{}\r\n{one}", 4 * count)), "{count}: {reply:.99}");
        // `nosort` keeps the list's order.
        let pairs = (1..=count).flat_map(|number| [text(number), text(count - number)]);
        client.expect(&format!("SORT l BY nosort GET # GET {w}:*"), &array(pairs)).await;
        client.expect(&format!("SORT l BY {w}:* STORE l"), &format!(":{count}\r\n")).await;
        client.expect("LRANGE l 0 -1", &all).await;
        client.expect(&format!("SORT s BY {w}:* LIMIT 0 0 STORE l"), ":0\r\n").await;
        client.expect("EXISTS l", ":0\r\n").await;
        client.expect(&format!("SET {w}:1 word"), "+OK\r\n").await;
        let no_number = "-ERR One or more scores can't be converted into double\r\n";
        client.expect(&format!("SORT s BY {w}:*"), no_number).await;
    }
}

#[actix::test]
async fn a_key_by_key_sort_publishes_its_store_event() {
    let server = TestServer::start(settings()).await;
    let (mut subscriber, mut client) = (server.connect().await, server.connect().await);
    let w = long_prefix();
    fill(&mut client, &w, 1_030).await;
    client.expect("CONFIG SET notify-keyspace-events El", "+OK\r\n").await;
    subscriber.ask("PSUBSCRIBE __keyevent*").await;
    client.expect(&format!("SORT l BY {w}:* STORE m"), ":1030\r\n").await;
    let published = subscriber.reply().await;
    assert!(published.ends_with("__keyevent@0__:sortstore\r\n$1\r\nm\r\n"), "{published}");
}

#[actix::test]
async fn sort_in_a_transaction_obeys_the_key_limit() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let w = long_prefix();
    fill(&mut client, &w, 1_030).await;
    client
        .send(format!("MULTI\r\nSORT l BY {w}:* STORE m\r\nSET a 1\r\nEXEC\r\nEXISTS a m\r\n"))
        .await;
    let too_many = "-ERR a transaction has 1024 keys at most if their names exceed 8 MiB\r\n";
    for reply in ["+OK\r\n", "+QUEUED\r\n", "+QUEUED\r\n", too_many, ":0\r\n"] {
        assert_eq!(client.reply().await, reply);
    }
}
