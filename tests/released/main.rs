//! Compatibility tests: this version opens the data directories and backups of each release, and
//! runs the examples of the last one.
//!
//! `docs/upgrading.md` names the commit of each data format, and the changelog that of each release.
//! `COMMIT/quorum.tar.gz` and `COMMIT/chain.tar.gz` contain a `cluster.toml` and the data
//! directories, as that release left them, and never change. The Rust files beside them have the
//! types that wrote the data.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

/// Like [`support::strategy_tests`], where `check` gets that strategy's archive of a commit.
macro_rules! archive_tests {
    ($name:ident, $commit:literal, $check:expr, $($tier:ident),+) => {
        crate::support::strategy_tests!($name, |it| $check(&format!("{}/{it}.tar.gz", $commit)), $($tier),+);
    };
}

#[path = "be9d2d7/booking.rs"]
mod booking;
mod catalog;
mod chunks;
#[path = "cc77e06/counter.rs"]
mod counter;
#[path = "841aa88/courier.rs"]
mod courier;
#[path = "a85240e/diary.rs"]
mod diary;
mod entities;
#[rustfmt::skip]
#[path = "89226b3/examples/mod.rs"]
mod examples;
mod idempotency;
mod job_leases;
mod journals;
mod key_groups;
#[path = "fb8c22a/market.rs"]
mod market;
mod multicast;
#[path = "89226b3/office.rs"]
mod office;
mod release_0_3;
mod release_0_4;
mod release_0_5;
mod release_0_6;
mod release_0_7;
mod ring_changes;
mod ring_map;
#[path = "1c606e4/shop.rs"]
mod shop;
#[path = "../support/mod.rs"]
mod support;
mod tables;
#[path = "89226b3/trips.rs"]
mod trips;

use simpledynamo::{Joining, Ring};
use std::{env, path::Path, process::Command, thread};
use support::{LocalNodes, NIL, RespConnection, WAIT_TIMEOUT, decode, runtime, until_some};
use tokio::time::timeout;

/// Runs the current test again in a child process, where it must pass. Only there does it call `check`.
///
/// A test that joins a cluster with slots needs that, because a process has only one placement and
/// the other tests use SHA-1 placement.
fn in_child_process(check: impl FnOnce()) {
    const IS_CHILD: &str = "RELEASED_IS_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        return check();
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child
        .args([thread::current().name().unwrap(), "--exact", "--include-ignored"])
        .env(IS_CHILD, "1");
    let (code, out, err) = decode(child.output().unwrap());
    assert!(code == 0 && out.contains(" 1 passed"), "{out}{err}");
}

/// A cluster on the data directories of an earlier release, run by this version on free ports.
struct Cluster {
    nodes: LocalNodes,
    client_ports: Vec<u16>,
}

impl Cluster {
    /// Unpacks an archive, and moves its nodes to free ports.
    fn unpack(archive: &str) -> Cluster {
        let nodes = LocalNodes::in_dir(tempfile::tempdir().unwrap());
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
        let tar = Command::new("tar").arg("-xzf").arg(archive).current_dir(&nodes.dir).status();
        assert!(tar.unwrap().success());
        let (text, client_ports) = at_free_ports(&nodes.read("cluster.toml"));
        nodes.edit(|_| text);
        Cluster { nodes, client_ports }
    }

    fn start(archive: &str) -> Cluster {
        let mut cluster = Cluster::unpack(archive);
        cluster.nodes.spawn("up", &mut cluster.nodes.command("up"));
        cluster.wait();
        cluster
    }

    /// Runs all nodes in this process, with the components that `register` adds.
    fn join(&self, register: impl Fn(Joining) -> Joining) -> Vec<Ring> {
        let join = |id: &str| register(self.nodes.joining()).join(id.parse().unwrap()).unwrap();
        let config = self.nodes.read("cluster.toml");
        config.lines().filter_map(|line| line.strip_prefix("id = ")).map(join).collect()
    }

    fn wait(&mut self) {
        for port in &self.client_ports {
            until_some("the node serves", || {
                assert!(self.nodes.is_running("up"), "`up` has ended");
                RespConnection::if_serving(*port)
            });
        }
    }

    fn clients(&self) -> Vec<RespConnection> {
        self.client_ports.iter().copied().map(RespConnection::to).collect()
    }
}

/// Makes the check of an archive run [in a child process](in_child_process).
fn isolated(check: impl Fn(&str)) -> impl Fn(&str) {
    move |archive| in_child_process(|| check(archive))
}

/// Awaits the check of an archive, for a limited time.
fn awaited(check: impl AsyncFn(&str)) -> impl Fn(&str) {
    move |it| runtime().block_on(async { timeout(WAIT_TIMEOUT, check(it)).await }).unwrap()
}

/// Turns a check of a running cluster into that of an archive.
fn started(check: fn(&Cluster)) -> impl Fn(&str) {
    move |archive| check(&Cluster::start(archive))
}

/// Returns the configuration with free ports and a long deadline, and its client ports.
fn at_free_ports(text: &str) -> (String, Vec<u16>) {
    let (mut lines, mut clients) = (vec![support::LONG_DEADLINE.to_owned()], Vec::new());
    for line in text.lines().filter(|line| !line.starts_with("deadline = ")) {
        let Some((field, _)) = line.split_once(" = \"127.0.0.1:") else {
            lines.push(line.to_owned());
            continue;
        };
        let port = support::free_ports(1)[0];
        lines.push(format!("{field} = \"127.0.0.1:{port}\""));
        if field == "client" {
            clients.push(port);
        }
    }
    (lines.join("\n"), clients)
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
    let mut nodes = cluster.clients();
    let mut live = 0;
    for number in 0..300 {
        let (key, value) = stored_by_2b1d859(number);
        let expires = number.is_multiple_of(11) && value.is_some();
        live += usize::from(value.is_some());
        let shown = key.escape_ascii().to_string();
        assert_eq!(
            nodes[number % 5].call(&[b"GET", &key]),
            [value.unwrap_or(NIL.into())],
            "{shown}"
        );
        if expires {
            let at = nodes[(number + 1) % 5].call(&[b"PEXPIRETIME", &key]);
            assert_eq!(at, [b":4102444800000"], "{shown}");
        }
    }
    for number in 0..40 {
        let counted = nodes[number % 5].ask(&format!("INCR n:{number}"));
        assert_eq!(counted, format!(":{}", number + 2), "n:{number}");
    }
    let all = nodes[0].ask("DBSIZE");
    assert_eq!(all, format!(":{}", live + 40));
}

archive_tests!(data_of_2b1d859, "2b1d859", started(check_data_of_2b1d859), long, long);

/// Checks every element of the 100 keys of each collection type.
fn check_data_of_dcd9321(cluster: &Cluster) {
    let mut nodes = cluster.clients();
    for n in 0..100 {
        let count = |holds: bool| format!(":{}", u8::from(holds));
        let (gone, renamed) = (n % 7 == 0, n % 5 == 0);
        let square = if gone { NIL.to_owned() } else { (n * n).to_string() };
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
            assert_eq!(nodes[n % 5].lines(&arguments), [expected], "{arguments}");
        }
    }
    assert_eq!(nodes[0].ask("DBSIZE"), ":665");
}

archive_tests!(data_of_dcd9321, "dcd9321", started(check_data_of_dcd9321), long, long);

/// Checks the data of a cluster whose nodes were all killed. Half of its writes had reached the
/// storage engines, and half were only in the commit logs.
fn check_data_of_ce54385(cluster: &Cluster) {
    let mut nodes = cluster.clients();
    for number in 0..200 {
        let value = format!("value {number} {}", "x".repeat(number * 7 % 400));
        let value = (!number.is_multiple_of(7)).then(|| value.into_bytes());
        let key = format!("key:{number}");
        assert_eq!(
            nodes[number % 5].call(&[b"GET", key.as_bytes()]),
            [value.unwrap_or(NIL.into())],
            "{key}"
        );
    }
    for number in 0..40 {
        let length = nodes[number % 5].ask(&format!("LLEN list:{number}"));
        assert_eq!(length, ":5", "list:{number}");
    }
    for number in 0..10 {
        let counted = nodes[number % 5].ask(&format!("INCR count:{number}"));
        assert_eq!(counted, ":21", "count:{number}");
    }
}

archive_tests!(data_of_ce54385, "ce54385", started(check_data_of_ce54385), long, long);

/// Checks every element of the paged collections of a cluster whose nodes were all killed.
///
/// Elements 0 to 599 and the renamed list had reached the storage engines. Elements 600 to 619, the
/// removal of the first 10, and the copy of the renamed list were only in the commit logs. The
/// pages of the renamed list and of its copy were written as drafts.
fn check_data_of_295c796(cluster: &Cluster) {
    const FAR: usize = 4_102_444_800_000;
    let mut nodes = cluster.clients();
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
        assert_eq!(node.lines("LRANGE list 0 -1"), elements);
        assert_eq!(sorted(node.lines("SMEMBERS set"), 1), elements);
        assert_eq!(node.lines("ZRANGE zset 0 -1 WITHSCORES"), pairs);
        assert_eq!(node.lines(&format!("ZSCORE zset {}", element(77))), ["77"]);
        assert_eq!(sorted(node.lines("HGETALL hash"), 2), pairs);
        assert_eq!(sorted(node.lines("HGETALL expiring"), 2), pairs);
        let fields = format!("FIELDS {} {}", elements.len(), elements.join(" "));
        assert_eq!(node.lines(&format!("HPEXPIRETIME expiring {fields}")), expiries);
        assert_eq!(node.lines("XRANGE stream - +"), entries);
        assert_eq!(node.lines("XPENDING stream g"), [":300", "1-100", "1-399", "reader", "300"]);
        assert_eq!(node.lines("PEXPIRETIME list"), [format!(":{FAR}")]);
        assert!(
            node.lines("LRANGE renamed 0 -1") == large && node.lines("LRANGE copy 0 -1") == large
        );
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
        assert_eq!(nodes[0].lines(change), [expected], "{change}");
    }
}

archive_tests!(data_of_295c796, "295c796", started(check_data_of_295c796), long, long);
