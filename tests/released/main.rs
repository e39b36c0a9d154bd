//! Compatibility tests: this version opens the data directories and runs the programs of each
//! released commit.
//!
//! Data format 1 is that of 2b1d859. Format 2 (dcd9321) adds collections and transaction intents.
//! Format 3 (ce54385) adds the commit log. Format 4 (295c796) adds paged collections and the expiry
//! of hash fields. Format 5 (a85240e) adds the retries, answers and named timers of entities.
//! Format 6 (5196b15) adds the catalog; its archives also have a users file and a backup. Format 7
//! (468a27a) adds the ring map; `ring_map.rs` describes its archives. Release 0.3.0 (29c86ae) has
//! format 7, too.
//!
//! `COMMIT/quorum.tar.gz` and `COMMIT/chain.tar.gz` contain a `cluster.toml` and the data
//! directories, as that release left them. `COMMIT/programs.rs` uses the Rust interface as the
//! release documented it. These files never change.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod catalog;
#[path = "a85240e/diary.rs"]
mod diary;
mod entities;
mod paths;
#[path = "29c86ae/programs.rs"]
mod programs_of_29c86ae;
#[path = "2b1d859/programs.rs"]
mod programs_of_2b1d859;
#[path = "b195911/programs.rs"]
mod programs_of_b195911;
mod release_0_3;
mod ring_changes;
mod ring_map;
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
use support::WAIT_TIMEOUT;
use tempfile::TempDir;

/// A cluster on the data directories of an earlier release, run by this version on free ports.
struct Cluster {
    home: TempDir,
    clients: Vec<SocketAddr>,
    up: Child,
    /// A node that has joined the ring.
    joined: Option<Child>,
}

impl Cluster {
    fn start(archive: &str) -> Cluster {
        let (home, clients) = unpack(archive);
        let log = fs::File::create(home.path().join("up.log")).unwrap();
        let up = Command::new(env!("CARGO_BIN_EXE_dynamo"))
            .arg("up")
            .current_dir(home.path())
            .env_remove("DYNAMO_SECRET")
            .env_remove("DYNAMO_PASSWORD")
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let mut cluster = Cluster { home, clients, up: up.unwrap(), joined: None };
        cluster.wait();
        cluster
    }

    fn wait(&mut self) {
        let end = Instant::now() + WAIT_TIMEOUT;
        for address in self.clients.clone() {
            while !Client::connect(address)
                .is_some_and(|mut client| client.call(&[b"GET", b"-"]) == NIL)
            {
                let log_text = || fs::read_to_string(self.home.path().join("up.log")).unwrap();
                assert!(self.up.try_wait().unwrap().is_none(), "`up` ended: {}", log_text());
                assert!(Instant::now() < end, "{address} does not serve: {}", log_text());
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The nodes exit with `up`.
        for process in [&mut self.up].into_iter().chain(&mut self.joined) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Unpacks an archive, and moves its nodes to free ports. Returns their client addresses.
fn unpack(archive: &str) -> (TempDir, Vec<SocketAddr>) {
    let home = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(home.path()).status();
    assert!(unpacked.unwrap().success());
    let config = home.path().join("cluster.toml");
    let (text, clients) = at_free_ports(&fs::read_to_string(&config).unwrap());
    fs::write(config, text).unwrap();
    (home, clients)
}

/// Returns the configuration with free ports and a long deadline, and its client addresses.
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

const NIL: Reply = Reply::Value(None);

#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Line(String),
    Value(Option<Vec<u8>>),
    Array(Vec<Reply>),
}

impl Reply {
    /// The lines and values of the reply, in order.
    fn flatten(self) -> Vec<String> {
        match self {
            Reply::Line(line) => vec![line],
            Reply::Value(value) => vec![String::from_utf8(value.unwrap_or_default()).unwrap()],
            Reply::Array(parts) => parts.into_iter().flat_map(Reply::flatten).collect(),
        }
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(address: SocketAddr) -> Option<Client> {
        TcpStream::connect(address).ok().map(|stream| Client(BufReader::new(stream)))
    }

    fn call(&mut self, arguments: &[&[u8]]) -> Reply {
        let mut request = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            request.extend(format!("${}\r\n", argument.len()).bytes());
            request.extend_from_slice(argument);
            request.extend(b"\r\n");
        }
        self.0.get_mut().write_all(&request).unwrap();
        self.receive()
    }

    /// Sends space-separated arguments, and flattens the reply.
    fn ask(&mut self, command: &str) -> Vec<String> {
        self.call(&Vec::from_iter(command.split(' ').map(str::as_bytes))).flatten()
    }

    fn receive(&mut self) -> Reply {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let line = line.trim_end();
        if let Some(Ok(count)) = line.strip_prefix('*').map(str::parse::<usize>) {
            return Reply::Array((0..count).map(|_| self.receive()).collect());
        }
        match line.strip_prefix('$') {
            None => Reply::Line(line.to_owned()),
            Some("-1") => NIL,
            Some(length) => {
                let mut value = vec![0; length.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut value).unwrap();
                value.truncate(value.len() - 2);
                Reply::Value(Some(value))
            }
        }
    }
}

/// Returns key `number` (0 to 299) of commit 2b1d859's data, and its value unless it was deleted.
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

/// Checks every value, expiry and counter through every node.
fn check_data_of_2b1d859(cluster: &Cluster) {
    let mut nodes: Vec<_> =
        cluster.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    let mut live = 0;
    for number in 0..300 {
        let (key, value) = stored_by_2b1d859(number);
        let expires = number.is_multiple_of(11) && value.is_some();
        live += usize::from(value.is_some());
        let shown = key.escape_ascii().to_string();
        assert_eq!(nodes[number % 5].call(&[b"GET", &key]), Reply::Value(value), "{shown}");
        if expires {
            let at = nodes[(number + 1) % 5].call(&[b"PEXPIRETIME", &key]);
            assert_eq!(at, Reply::Line(":4102444800000".to_owned()), "{shown}");
        }
    }
    for number in 0..40 {
        let counted = nodes[number % 5].call(&[b"INCR", format!("n:{number}").as_bytes()]);
        assert_eq!(counted, Reply::Line(format!(":{}", number + 2)), "n:{number}");
    }
    let all = nodes[0].call(&[b"DBSIZE"]);
    assert_eq!(all, Reply::Line(format!(":{}", live + 40)));
}

#[test]
fn quorums_of_2b1d859_keep_their_data() {
    check_data_of_2b1d859(&Cluster::start("2b1d859/quorum.tar.gz"));
}

#[test]
fn chains_of_2b1d859_keep_their_data() {
    check_data_of_2b1d859(&Cluster::start("2b1d859/chain.tar.gz"));
}

/// Checks every element of the 100 keys of each collection type.
fn check_data_of_dcd9321(cluster: &Cluster) {
    let mut nodes: Vec<_> =
        cluster.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    for n in 0..100 {
        let count = |holds: bool| format!(":{}", u8::from(holds));
        let (gone, renamed) = (n % 7 == 0, n % 5 == 0);
        let square = if gone { String::new() } else { (n * n).to_string() };
        let ends = if n % 11 == 0 { ":4102444800000" } else { ":-1" };
        let (set, moved) = (if renamed { "renamed" } else { "set" }, !renamed);
        for (arguments, expected) in [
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
            assert_eq!(nodes[n % 5].ask(&arguments), [expected], "{arguments}");
        }
    }
    assert_eq!(nodes[0].call(&[b"DBSIZE"]), Reply::Line(":665".to_owned()));
}

#[test]
fn quorums_of_dcd9321_keep_their_data() {
    check_data_of_dcd9321(&Cluster::start("dcd9321/quorum.tar.gz"));
}

#[test]
fn chains_of_dcd9321_keep_their_data() {
    check_data_of_dcd9321(&Cluster::start("dcd9321/chain.tar.gz"));
}

/// Checks the data of a cluster whose nodes were all killed. Half of its writes had reached the
/// storage engines, and half were only in the commit logs.
fn check_data_of_ce54385(cluster: &Cluster) {
    let mut nodes: Vec<_> =
        cluster.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    for number in 0..200 {
        let value = format!("value {number} {}", "x".repeat(number * 7 % 400));
        let value = (!number.is_multiple_of(7)).then(|| value.into_bytes());
        let key = format!("key:{number}");
        assert_eq!(nodes[number % 5].call(&[b"GET", key.as_bytes()]), Reply::Value(value), "{key}");
    }
    for number in 0..40 {
        let length = nodes[number % 5].call(&[b"LLEN", format!("list:{number}").as_bytes()]);
        assert_eq!(length, Reply::Line(":5".to_owned()), "list:{number}");
    }
    for number in 0..10 {
        let counted = nodes[number % 5].call(&[b"INCR", format!("count:{number}").as_bytes()]);
        assert_eq!(counted, Reply::Line(":21".to_owned()), "count:{number}");
    }
}

#[test]
fn quorums_of_ce54385_keep_their_data() {
    check_data_of_ce54385(&Cluster::start("ce54385/quorum.tar.gz"));
}

#[test]
fn chains_of_ce54385_keep_their_data() {
    check_data_of_ce54385(&Cluster::start("ce54385/chain.tar.gz"));
}

/// Checks every element of the paged collections of a cluster whose nodes were all killed.
///
/// Elements 0 to 599 and the renamed list had reached the storage engines. Elements 600 to 619, the
/// removal of the first 10, and the copy of the renamed list were only in the commit logs. The
/// pages of the renamed list and of its copy were written as drafts.
fn check_data_of_295c796(cluster: &Cluster) {
    const FAR: usize = 4_102_444_800_000;
    let mut nodes: Vec<_> =
        cluster.clients.iter().map(|address| Client::connect(*address).unwrap()).collect();
    let element = |n: usize| format!("element-{n:03}-{}", "x".repeat(n % 40));
    let each = |parts: &dyn Fn(usize) -> Vec<String>| Vec::from_iter((10..620).flat_map(parts));
    let sorted = |reply: Vec<String>, width: usize| {
        let mut elements = Vec::from_iter(reply.chunks(width));
        elements.sort();
        elements.concat()
    };
    let elements = each(&|n| vec![element(n)]);
    let pairs = each(&|n| vec![element(n), n.to_string()]);
    let entries = each(&|n| vec![format!("1-{n}"), "f".to_owned(), element(n)]);
    let expiries =
        each(&|n| vec![if n.is_multiple_of(3) { format!(":{}", FAR + n) } else { ":-1".into() }]);
    let large = Vec::from_iter((0..150).map(|n| format!("{n}{}", "x".repeat(4_000))));
    for node in &mut nodes {
        assert_eq!(node.ask("LRANGE list 0 -1"), elements);
        assert_eq!(sorted(node.ask("SMEMBERS set"), 1), elements);
        assert_eq!(node.ask("ZRANGE zset 0 -1 WITHSCORES"), pairs);
        assert_eq!(node.ask(&format!("ZSCORE zset {}", element(77))), ["77"]);
        assert_eq!(sorted(node.ask("HGETALL hash"), 2), pairs);
        assert_eq!(sorted(node.ask("HGETALL expiring"), 2), pairs);
        let fields = format!("FIELDS {} {}", elements.len(), elements.join(" "));
        assert_eq!(node.ask(&format!("HPEXPIRETIME expiring {fields}")), expiries);
        assert_eq!(node.ask("XRANGE stream - +"), entries);
        assert_eq!(node.ask("XPENDING stream g"), [":300", "1-100", "1-399", "reader", "300"]);
        assert_eq!(node.ask("PEXPIRETIME list"), [format!(":{FAR}")]);
        assert!(node.ask("LRANGE renamed 0 -1") == large && node.ask("LRANGE copy 0 -1") == large);
    }
    for (change, expected) in [
        ("RPUSH list new", ":611"),
        ("SADD set new", ":1"),
        ("ZADD zset 0 new", ":1"),
        ("HSET hash new 1", ":1"),
        ("XADD stream 1-* f new", "1-620"),
        ("RPUSH renamed new", ":151"),
        ("DBSIZE", ":8"),
    ] {
        assert_eq!(nodes[0].ask(change), [expected], "{change}");
    }
}

#[test]
fn quorums_of_295c796_keep_their_data() {
    check_data_of_295c796(&Cluster::start("295c796/quorum.tar.gz"));
}

#[test]
fn chains_of_295c796_keep_their_data() {
    check_data_of_295c796(&Cluster::start("295c796/chain.tar.gz"));
}
