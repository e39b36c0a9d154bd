//! What was released keeps working: data directories, configurations and programs of each released
//! commit, a directory a commit, with the version before you.
//!
//! Data format 1 is that of 2b1d859. Data format 2, which adds collections and what transactions leave in a key, is
//! that of dcd9321. Data format 3, which adds a commit log while a node runs, is that of ce54385.
//!
//! `COMMIT/quorum.tar.gz` and `COMMIT/chain.tar.gz` are rings as that release left them, `cluster.toml`
//! and five data directories. `COMMIT/programs.rs` uses the Rust interface as the release documented
//! it. Nothing in these directories ever changes.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

#[path = "2b1d859/programs.rs"]
mod programs_of_2b1d859;
#[path = "../support/mod.rs"]
mod support;

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};
use support::PATIENCE;
use tempfile::TempDir;

/// A released ring, started by this version at free ports.
struct Ring {
    home: TempDir,
    clients: Vec<SocketAddr>,
    up: Child,
}

impl Ring {
    fn start(archive: &str) -> Ring {
        let home = tempfile::tempdir().unwrap();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
        let unpacked =
            Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(home.path()).status();
        assert!(unpacked.unwrap().success());
        let config = home.path().join("cluster.toml");
        let (text, clients) = at_free_ports(&fs::read_to_string(&config).unwrap());
        fs::write(config, text).unwrap();
        let log = fs::File::create(home.path().join("up.log")).unwrap();
        let up = Command::new(env!("CARGO_BIN_EXE_dynamo"))
            .arg("up")
            .current_dir(home.path())
            .env_remove("DYNAMO_SECRET")
            .env_remove("DYNAMO_PASSWORD")
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let mut ring = Ring { home, clients, up: up.unwrap() };
        ring.wait();
        ring
    }

    /// Until every node serves.
    fn wait(&mut self) {
        let end = Instant::now() + PATIENCE;
        for address in self.clients.clone() {
            while !Client::connect(address)
                .is_some_and(|mut client| client.ask(&[b"GET", b"-"]) == NIL)
            {
                let told = || fs::read_to_string(self.home.path().join("up.log")).unwrap();
                assert!(self.up.try_wait().unwrap().is_none(), "`up` ended: {}", told());
                assert!(Instant::now() < end, "{address} does not serve: {}", told());
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // The nodes end with it.
        let _ = self.up.kill();
        let _ = self.up.wait();
    }
}

/// A released configuration with other ports and a long deadline, and the addresses for clients.
fn at_free_ports(text: &str) -> (String, Vec<SocketAddr>) {
    let (mut lines, mut clients) = (vec![support::LONG_DEADLINE.to_owned()], Vec::new());
    for line in text.lines().filter(|line| !line.starts_with("deadline = ")) {
        let Some((field, _)) = line.split_once(" = \"127.0.0.1:") else {
            lines.push(line.to_owned());
            continue;
        };
        let address = SocketAddr::from(([127, 0, 0, 1], support::free_ports(1)[0]));
        lines.push(format!("{field} = \"{address}\""));
        if field == "client" {
            clients.push(address);
        }
    }
    (lines.join("\n"), clients)
}

/// An answer without a value.
const NIL: Answer = Answer::Value(None);

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Line(String),
    Value(Option<Vec<u8>>),
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(address: SocketAddr) -> Option<Client> {
        TcpStream::connect(address).ok().map(|stream| Client(BufReader::new(stream)))
    }

    fn ask(&mut self, words: &[&[u8]]) -> Answer {
        let mut request = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            request.extend(format!("${}\r\n", word.len()).bytes());
            request.extend_from_slice(word);
            request.extend(b"\r\n");
        }
        self.0.get_mut().write_all(&request).unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let line = line.trim_end();
        match line.strip_prefix('$') {
            None => Answer::Line(line.to_owned()),
            Some("-1") => NIL,
            Some(length) => {
                let mut value = vec![0; length.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut value).unwrap();
                value.truncate(value.len() - 2);
                Answer::Value(Some(value))
            }
        }
    }
}

/// What was stored by 2b1d859 in `key:0` to `key:299`; none where it was deleted again.
fn stored_by_2b1d859(number: usize) -> (Vec<u8>, Option<Vec<u8>>) {
    let mut key = format!("key:{number}").into_bytes();
    if number.is_multiple_of(10) {
        key.extend(b"{tag}");
    }
    if number.is_multiple_of(13) {
        key = [b"\x00\xff bin \xe4".as_slice(), number.to_string().as_bytes()].concat();
    }
    let value = [format!("value {number} "), "x".repeat(number * 7 % 400)].concat();
    (key, (!number.is_multiple_of(7)).then(|| value.into_bytes()))
}

/// Every value, expiry and counter is there, at whichever node one asks.
fn ring_of_2b1d859_is_whole(archive: &str) {
    let ring = Ring::start(archive);
    let mut nodes: Vec<_> =
        ring.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    let mut live = 0;
    for number in 0..300 {
        let (key, value) = stored_by_2b1d859(number);
        let expires = number.is_multiple_of(11) && value.is_some();
        live += usize::from(value.is_some());
        let shown = key.escape_ascii().to_string();
        assert_eq!(nodes[number % 5].ask(&[b"GET", &key]), Answer::Value(value), "{shown}");
        if expires {
            let at = nodes[(number + 1) % 5].ask(&[b"PEXPIRETIME", &key]);
            assert_eq!(at, Answer::Line(":4102444800000".to_owned()), "{shown}");
        }
    }
    for number in 0..40 {
        let counted = nodes[number % 5].ask(&[b"INCR", format!("n:{number}").as_bytes()]);
        assert_eq!(counted, Answer::Line(format!(":{}", number + 2)), "n:{number}");
    }
    let all = nodes[0].ask(&[b"DBSIZE"]);
    assert_eq!(all, Answer::Line(format!(":{}", live + 40)));
}

#[test]
fn quorums_of_2b1d859_open_whole() {
    ring_of_2b1d859_is_whole("2b1d859/quorum.tar.gz");
}

#[test]
fn chains_of_2b1d859_open_whole() {
    ring_of_2b1d859_is_whole("2b1d859/chain.tar.gz");
}

/// Every element is there that dcd9321 stored in collections, in 100 keys of each type.
fn ring_of_dcd9321_is_whole(archive: &str) {
    let ring = Ring::start(archive);
    let mut nodes: Vec<_> =
        ring.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    for n in 0..100 {
        let mut ask = |words: &str| {
            let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            match nodes[n % 5].ask(&words) {
                Answer::Line(line) => line,
                Answer::Value(value) => String::from_utf8(value.unwrap_or_default()).unwrap(),
            }
        };
        let count = |holds: bool| format!(":{}", u8::from(holds));
        let (gone, renamed) = (n % 7 == 0, n % 5 == 0);
        let square = if gone { String::new() } else { (n * n).to_string() };
        let ends = if n % 11 == 0 { ":4102444800000" } else { ":-1" };
        let (set, moved) = (if renamed { "renamed" } else { "set" }, !renamed);
        for (words, expected) in [
            (format!("GET key:{n}"), format!("value {n} {}", "x".repeat(n * 7 % 400))),
            (format!("LLEN list:{n}"), format!(":{}", n % 20 + 1)),
            (format!("LINDEX list:{n} -1"), (n % 20).to_string()),
            (format!("PEXPIRETIME list:{n}"), ends.to_owned()),
            (format!("EXISTS hash:{n}"), count(!gone)),
            (format!("HGET hash:{n} \0ä"), square),
            (format!("SISMEMBER {set}:{n} {}", n + 1), count(true)),
            (format!("SISMEMBER {set}:{n} a"), count(renamed)),
            (format!("EXISTS moved:{n}"), count(moved)),
            (format!("ZSCORE zset:{n} high"), (n + 1).to_string()),
            (format!("XLEN stream:{n}"), ":2".to_owned()),
            (format!("XACK stream:{n} g 1-1 2-1"), ":1".to_owned()),
        ] {
            assert_eq!(ask(&words), expected, "{words}");
        }
    }
    assert_eq!(nodes[0].ask(&[b"DBSIZE"]), Answer::Line(":665".to_owned()));
}

#[test]
fn quorums_of_dcd9321_open_whole() {
    ring_of_dcd9321_is_whole("dcd9321/quorum.tar.gz");
}

#[test]
fn chains_of_dcd9321_open_whole() {
    ring_of_dcd9321_is_whole("dcd9321/chain.tar.gz");
}

/// Every commit is there of a ring that ce54385 left when all its nodes were killed: the first half is in the engines, the
/// second half in the commit logs.
fn ring_of_ce54385_is_whole(archive: &str) {
    let ring = Ring::start(archive);
    let mut nodes: Vec<_> =
        ring.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    for number in 0..200 {
        let value = format!("value {number} {}", "x".repeat(number * 7 % 400));
        let value = (!number.is_multiple_of(7)).then(|| value.into_bytes());
        let key = format!("key:{number}");
        assert_eq!(nodes[number % 5].ask(&[b"GET", key.as_bytes()]), Answer::Value(value), "{key}");
    }
    for number in 0..40 {
        let length = nodes[number % 5].ask(&[b"LLEN", format!("list:{number}").as_bytes()]);
        assert_eq!(length, Answer::Line(":5".to_owned()), "list:{number}");
    }
    for number in 0..10 {
        let counted = nodes[number % 5].ask(&[b"INCR", format!("count:{number}").as_bytes()]);
        assert_eq!(counted, Answer::Line(":21".to_owned()), "count:{number}");
    }
}

#[test]
fn quorums_of_ce54385_open_whole() {
    ring_of_ce54385_is_whole("ce54385/quorum.tar.gz");
}

#[test]
fn chains_of_ce54385_open_whole() {
    ring_of_ce54385_is_whole("ce54385/chain.tar.gz");
}
