//! `SORT` with `BY` and `GET`, below and above the key limit of a transaction.

use super::{TestClient, TestServer, request, settings};

/// A prefix and a number of keys whose names together are too long for a transaction.
fn beyond_a_transaction() -> (String, usize) {
    ("w".repeat(4_000), 2_110)
}

/// Fills the list `l` with 1 to `count`. The weights `{w}:N` decrease as N grows.
async fn fill(client: &mut TestClient, w: &str, count: usize) {
    let numbers = (1..=count).map(|number| number.to_string());
    let push = Vec::from_iter(["RPUSH".to_owned(), "l".to_owned()].into_iter().chain(numbers));
    client.send(request(&Vec::from_iter(push.iter().map(String::as_bytes)))).await;
    assert_eq!(client.reply().await, format!(":{count}\r\n"));
    for number in 1..=count {
        client.expect(&format!("SET {w}:{number} {}", count - number), "+OK\r\n").await;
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
    for (w, count) in [("w".to_owned(), 12), beyond_a_transaction()] {
        let server = TestServer::start(settings()).await;
        let mut client = server.connect().await;
        fill(&mut client, &w, count).await;
        let text = |number: usize| number.to_string();
        let all = array(down(count, 1).map(text));
        let some = array(down(count - 1, count - 3).map(text));
        client.expect(&format!("SORT_RO l BY {w}:* LIMIT 1 3"), &some).await;
        let mut by_bytes = Vec::from_iter(1..=count);
        by_bytes.sort_by_key(|number| std::cmp::Reverse(text(count - number)));
        let by_bytes = array(by_bytes.into_iter().map(text));
        client.expect(&format!("SORT l BY {w}:* ALPHA DESC"), &by_bytes).await;
        // `nosort` keeps the list's order. A hash, a missing key and a pattern without `*` yield nil.
        client.expect("HSET h:1 f v", ":1\r\n").await;
        let patterns = format!("GET # GET {w}:* GET h:*->f GET h:* GET x:* GET none");
        let reply = client.ask(&format!("SORT l BY nosort {patterns}")).await;
        let first = array(["1".to_owned(), text(count - 1), "v".to_owned()]);
        let first = first.replace("*3", &format!("*{}", 6 * count)) + &"$-1\r\n".repeat(3);
        assert!(reply.starts_with(&first), "{count}: {reply:.99}");
        client.expect("CONFIG SET notify-keyspace-events El", "+OK\r\n").await;
        let mut subscriber = server.connect().await;
        subscriber.ask("PSUBSCRIBE __keyevent*").await;
        client.expect(&format!("SORT l BY {w}:* STORE m"), &format!(":{count}\r\n")).await;
        let published = subscriber.reply().await;
        assert!(published.ends_with("__keyevent@0__:sortstore\r\n$1\r\nm\r\n"), "{published}");
        client.expect("LRANGE m 0 -1", &all).await;
        client.expect(&format!("SORT l BY {w}:* LIMIT 0 0 STORE m"), ":0\r\n").await;
        client.expect("EXISTS m", ":0\r\n").await;
        client.expect(&format!("SET {w}:1 word"), "+OK\r\n").await;
        let no_number = "-ERR One or more scores can't be converted into double\r\n";
        client.expect(&format!("SORT l BY {w}:*"), no_number).await;
    }
}

#[actix::test]
async fn sort_in_a_transaction_obeys_the_key_limit() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let (w, count) = beyond_a_transaction();
    fill(&mut client, &w, count).await;
    let sort = format!("SORT l BY {w}:* STORE m");
    client.send(format!("MULTI\r\n{sort}\r\nSET a 1\r\nEXEC\r\nEXISTS a m\r\n")).await;
    let too_many = "-ERR a transaction has 1024 keys at most if their names exceed 8 MiB\r\n";
    for reply in ["+OK\r\n", "+QUEUED\r\n", "+QUEUED\r\n", too_many, ":0\r\n"] {
        assert_eq!(client.reply().await, reply);
    }
}
