//! `SORT` with `BY` and `GET`, below and above the key limit of a transaction.

use super::{Front, Wire, request, settings};

/// Fills the list `l` and the set `s` with 1 to `count`. The weights `w:N` and `h:N` decrease as N
/// grows.
async fn fill(wire: &mut Wire, count: usize) {
    let ask = async |wire: &mut Wire, words: &[String]| {
        let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
        wire.send(request(&words)).await;
        wire.reply().await
    };
    let numbers = || (1..=count).map(|number| number.to_string());
    for (name, key) in [("RPUSH", "l"), ("SADD", "s")] {
        let words = [name.to_owned(), key.to_owned()].into_iter().chain(numbers());
        assert_eq!(ask(wire, &words.collect::<Vec<_>>()).await, format!(":{count}\r\n"));
    }
    let pairs =
        (1..=count).flat_map(|number| [format!("w:{number}"), format!("{}", count - number)]);
    let words: Vec<_> = std::iter::once("MSET".to_owned()).chain(pairs).collect();
    assert_eq!(ask(wire, &words).await, "+OK\r\n");
    for number in 1..=count {
        wire.expect(&format!("HSET h:{number} f {}", count - number), ":1\r\n").await;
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
    for count in [12, 1_030] {
        let front = Front::start(settings()).await;
        let mut wire = front.connect().await;
        fill(&mut wire, count).await;
        let text = |number: usize| number.to_string();
        let all = array(down(count, 1).map(text));
        wire.expect("SORT l BY w:*", &all).await;
        wire.expect("SORT_RO s BY h:*->f", &all).await;
        wire.expect("SORT l BY w:* DESC", &array((1..=count).map(text))).await;
        wire.expect("SORT l BY w:* LIMIT 1 3", &array(down(count - 1, count - 3).map(text))).await;
        let mut by_bytes: Vec<String> = (0..count).map(text).collect();
        by_bytes.sort_unstable();
        wire.expect("SORT l BY w:* ALPHA GET w:*", &array(by_bytes)).await;
        // A missing key, and a pattern without `*`, yield nil.
        let one = format!("${}\r\n{count}\r\n$1\r\n0\r\n$-1\r\n$-1\r\n", text(count).len());
        let most = wire.ask("SORT l DESC GET # GET h:*->f GET none GET h:*").await;
        assert!(most.starts_with(&format!("*{}\r\n{one}", 4 * count)), "{count}: {most:.99}");
        // `nosort` keeps the list's order.
        let pairs = (1..=count).flat_map(|number| [text(number), text(count - number)]);
        wire.expect("SORT l BY nosort GET # GET w:*", &array(pairs)).await;
        wire.expect("SORT l BY w:* STORE l", &format!(":{count}\r\n")).await;
        wire.expect("LRANGE l 0 -1", &all).await;
        wire.expect("SORT s BY w:* LIMIT 0 0 STORE l", ":0\r\n").await;
        wire.expect("EXISTS l", ":0\r\n").await;
        wire.expect("SET w:1 word", "+OK\r\n").await;
        let no_number = "-ERR One or more scores can't be converted into double\r\n";
        wire.expect("SORT s BY w:*", no_number).await;
    }
}

#[actix::test]
async fn a_long_sort_that_stores_tells_of_it() {
    let front = Front::start(settings()).await;
    let (mut subscriber, mut wire) = (front.connect().await, front.connect().await);
    fill(&mut wire, 1_030).await;
    wire.expect("CONFIG SET notify-keyspace-events El", "+OK\r\n").await;
    subscriber.ask("PSUBSCRIBE __keyevent*").await;
    wire.expect("SORT l BY w:* STORE m", ":1030\r\n").await;
    let told = subscriber.reply().await;
    assert!(told.ends_with("__keyevent@0__:sortstore\r\n$1\r\nm\r\n"), "{told}");
}

#[actix::test]
async fn a_transaction_keeps_its_bound() {
    let front = Front::start(settings()).await;
    let mut wire = front.connect().await;
    fill(&mut wire, 1_030).await;
    wire.send("MULTI\r\nSORT l BY w:* STORE m\r\nSET a 1\r\nEXEC\r\nEXISTS a m\r\n").await;
    let most = "-ERR a transaction has 1024 keys at most\r\n";
    for reply in ["+OK\r\n", "+QUEUED\r\n", "+QUEUED\r\n", most, ":0\r\n"] {
        assert_eq!(wire.reply().await, reply);
    }
}
