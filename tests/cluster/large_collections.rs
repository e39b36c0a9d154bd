//! Collections above the size of the largest value, on real processes: reads, catch-up, drafts,
//! garbage collection, limits, and what an operator sees of them.

use crate::{
    nodes::LocalNodes,
    one_node::{OneNode, until},
};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    ops::Range,
};

const THREE: [&str; 3] = ["1", "2", "3"];
/// One of four nodes is no replica of a key.
const FOUR: [&str; 4] = ["1", "2", "3", "4"];

/// Each key is named after its type.
const KEYS: [&str; 5] = ["list", "set", "zset", "hash", "stream"];
/// Together 1.2 MB. Few large elements keep an unoptimized build fast.
const ELEMENTS: usize = 150;
const ELEMENT_BYTES: usize = 8_000;
const COLLECTION_BYTES: usize = ELEMENTS * ELEMENT_BYTES;

/// A client that flattens each reply into its strings and numbers.
struct FlatClient(BufReader<TcpStream>);

impl FlatClient {
    fn at(port: u16) -> FlatClient {
        FlatClient(BufReader::new(TcpStream::connect(("127.0.0.1", port)).unwrap()))
    }

    fn of(nodes: &LocalNodes, id: &str) -> FlatClient {
        FlatClient::at(nodes.client_port(id))
    }

    /// Sends the words of `command`, followed by `more`.
    fn send(&mut self, command: &str, more: &[String]) {
        let args: Vec<_> = command.split(' ').chain(more.iter().map(String::as_str)).collect();
        let bulks = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len()));
        let request = format!("*{}\r\n{}", args.len(), bulks.collect::<String>());
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
    }

    fn receive(&mut self) -> Result<Vec<String>, String> {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let (kind, rest) = line.trim_end().split_at(1);
        match (kind, rest.parse::<usize>()) {
            ("-", _) => Err(rest.to_owned()),
            ("*", Ok(count)) => {
                let parts: Result<Vec<_>, _> = (0..count).map(|_| self.receive()).collect();
                Ok(parts?.concat())
            }
            ("$", Ok(length)) => {
                let mut bulk = vec![0; length + 2];
                self.0.read_exact(&mut bulk).unwrap();
                bulk.truncate(length);
                Ok(vec![String::from_utf8(bulk).unwrap()])
            }
            ("$", Err(_)) => Ok(vec!["nil".to_owned()]),
            _ => Ok(vec![rest.to_owned()]),
        }
    }

    fn call(&mut self, command: &str, more: &[String]) -> Result<Vec<String>, String> {
        self.send(command, more);
        self.receive()
    }

    /// Returns the parts of the reply, separated by spaces.
    fn ask(&mut self, command: &str) -> String {
        self.call(command, &[]).unwrap().join(" ")
    }
}

fn element(number: usize) -> String {
    format!("{number:07},").repeat(ELEMENT_BYTES / 8)
}

fn elements(numbers: Range<usize>) -> Vec<String> {
    numbers.map(element).collect()
}

/// Each element after its number.
fn pairs(numbers: Range<usize>) -> Vec<String> {
    numbers.flat_map(|number| [number.to_string(), element(number)]).collect()
}

/// Adds these elements to the collection of each type.
fn add(client: &mut FlatClient, numbers: Range<usize>) {
    client.call("RPUSH list", &elements(numbers.clone())).unwrap();
    client.call("SADD set", &elements(numbers.clone())).unwrap();
    client.call("ZADD zset", &pairs(numbers.clone())).unwrap();
    client.call("HSET hash", &pairs(numbers.clone())).unwrap();
    for number in numbers.clone() {
        client.send(&format!("XADD stream 1-{number} f"), &[element(number)]);
    }
    numbers.for_each(|_| drop(client.receive().unwrap()));
}

/// Checks every element of each collection. `assert_eq!` would print megabytes.
fn check_all(nodes: &LocalNodes, id: &str) {
    let (mut client, all) = (FlatClient::of(nodes, id), 0..ELEMENTS);
    let mut read = |command| client.call(command, &[]).unwrap();
    assert!(read("LRANGE list 0 -1") == elements(all.clone()), "the list at {id}");
    assert!(read("ZRANGE zset 0 -1") == elements(all.clone()), "the sorted set at {id}");
    let mut members = read("SMEMBERS set");
    members.sort();
    assert!(members == elements(all.clone()), "the set at {id}");
    let mut fields: Vec<_> = read("HGETALL hash").chunks(2).map(<[String]>::to_vec).collect();
    fields.sort_by_key(|pair| pair[0].parse::<usize>().unwrap());
    assert!(fields.concat() == pairs(all.clone()), "the hash at {id}");
    let entries = all.flat_map(|number| [format!("1-{number}"), "f".to_owned(), element(number)]);
    assert!(read("XRANGE stream - +") == Vec::from_iter(entries), "the stream at {id}");
}

fn started(ids: &[&'static str], replication: &str) -> LocalNodes {
    let mut nodes = LocalNodes::new(ids, replication);
    ids.iter().for_each(|id| nodes.start(id));
    wait_in_sync(&nodes);
    nodes
}

fn wait_in_sync(nodes: &LocalNodes) {
    nodes.run("status --wait 120s").unwrap();
}

fn total(nodes: &LocalNodes, ids: &[&str], metric: &str) -> usize {
    ids.iter().map(|id| nodes.metric(id, metric)).sum()
}

/// The web page's lookup must describe the collection, and not its root.
fn check_key_view(nodes: &LocalNodes, key: &str) {
    let hex: String = key.bytes().map(|byte| format!("{byte:02x}")).collect();
    let mut view = serde_json::Value::Null;
    until("three equal replicas", || {
        view = serde_json::from_str(&nodes.get("1", &format!("/view/key/{hex}"))).unwrap();
        view["agree"] == true
    });
    let stored = &view["replicas"][0]["stored"];
    assert!(stored["type"] == key && stored["elements"] == ELEMENTS, "{stored}");
    assert!(stored["paged"] == true && stored["value"] == "", "{stored}");
    assert!(stored["bytes"].as_u64().unwrap() >= COLLECTION_BYTES as u64, "{stored}");
}

fn every_node_reads_them_and_del_frees_their_pages(replication: &str) {
    let nodes = started(&FOUR, replication);
    // One command with all elements needs a draft.
    add(&mut FlatClient::of(&nodes, "1"), 0..ELEMENTS);
    FOUR.iter().for_each(|id| check_all(&nodes, id));
    KEYS.iter().for_each(|key| check_key_view(&nodes, key));
    assert!(total(&nodes, &FOUR, "dynamo_pages_cache_bytes") > COLLECTION_BYTES);

    let removed = || total(&nodes, &FOUR, "dynamo_pages_removed_bytes_total");
    let stored = 3 * KEYS.len() * COLLECTION_BYTES;
    assert!(removed() < stored / 10);
    assert_eq!(FlatClient::of(&nodes, "2").ask(&format!("DEL {}", KEYS.join(" "))), "5");
    until("the removal of all pages", || removed() >= stored);
    assert_eq!(total(&nodes, &FOUR, "dynamo_pages_lost_total"), 0);
}

#[test]
fn every_node_reads_them_and_del_frees_their_pages_with_quorums() {
    every_node_reads_them_and_del_frees_their_pages("quorum");
}

#[test]
fn every_node_reads_them_and_del_frees_their_pages_with_chains() {
    every_node_reads_them_and_del_frees_their_pages("chain");
}

fn they_survive_an_absence_and_the_loss_of_each_disk(replication: &str) {
    let mut nodes = started(&THREE, replication);
    add(&mut FlatClient::of(&nodes, "1"), 0..ELEMENTS / 2);
    nodes.kill("3");
    add(&mut FlatClient::of(&nodes, "1"), ELEMENTS / 2..ELEMENTS - 1);
    // The pages of the last write travel with its record, and so do not count as copied.
    add(&mut FlatClient::of(&nodes, "1"), ELEMENTS - 1..ELEMENTS);
    // Node 3 lacks half of the pages when it becomes necessary for a quorum.
    nodes.start("3");
    until("node 3", || {
        let port = nodes.client_port("3");
        TcpStream::connect(("127.0.0.1", port)).is_ok()
            && FlatClient::at(port).call("PING", &[]).is_ok()
    });
    nodes.kill("1");
    check_all(&nodes, "3");
    nodes.start("1");
    wait_in_sync(&nodes);

    // In the end, every page is a copy that catch-up has made.
    for id in THREE {
        nodes.kill(id);
        fs::remove_dir_all(nodes.dir.path().join("data").join(id)).unwrap();
        nodes.start(id);
        wait_in_sync(&nodes);
        let copied = nodes.metric(id, "dynamo_pages_copied_bytes_total");
        assert!(copied >= KEYS.len() * COLLECTION_BYTES, "{id} is in sync after {copied} bytes");
        let pages = nodes.metric(id, "dynamo_pages_copied_total");
        assert!(pages > 0 && nodes.metric(id, "dynamo_pages_fetched_total") >= pages);
        assert!(nodes.get(id, "/status").contains(&format!("\"copied_pages\":{pages},")));
    }
    check_all(&nodes, "1");
    assert!(total(&nodes, &THREE, "dynamo_pages_read_total") > 0);
}

#[test]
fn they_survive_an_absence_and_the_loss_of_each_disk_with_quorums() {
    they_survive_an_absence_and_the_loss_of_each_disk("quorum");
}

#[test]
fn they_survive_an_absence_and_the_loss_of_each_disk_with_chains() {
    they_survive_an_absence_and_the_loss_of_each_disk("chain");
}

fn an_interrupted_rename_leaves_the_old_or_the_new_state(replication: &str) {
    const PARTS: usize = 8;
    let mut nodes = started(&THREE, replication);
    let (mut client, all) = (FlatClient::of(&nodes, "1"), elements(0..PARTS * 100));
    all.chunks(100).for_each(|part| drop(client.call("RPUSH old", part).unwrap()));
    client.ask("RPUSH new before");
    wait_in_sync(&nodes);

    // The draft has a dozen pieces. Its node is killed when a replica has received two or three.
    let received = || nodes.metric("2", "dynamo_bridge_received_bytes_total");
    let before = received();
    client.send("RENAME old new", &[]);
    until("the first pieces", || received() > before + (1 << 20));
    nodes.kill("1");

    let mut client = FlatClient::of(&nodes, "2");
    let mut read = |key| client.call(&format!("LRANGE {key} 0 -1"), &[]).unwrap();
    let (old, new) = (read("old"), read("new"));
    println!("the rename took effect: {}", old.is_empty());
    if old.is_empty() {
        assert!(new == all, "the new key has {} elements", new.len());
    } else {
        assert!(old == all && new == ["before"], "{} and {} elements", old.len(), new.len());
        assert_eq!(client.ask("RENAME old new"), "OK");
        assert!(client.call("LRANGE new 0 -1", &[]).unwrap() == all);
    }
}

#[test]
fn an_interrupted_rename_leaves_the_old_or_the_new_state_with_quorums() {
    an_interrupted_rename_leaves_the_old_or_the_new_state("quorum");
}

#[test]
fn an_interrupted_rename_leaves_the_old_or_the_new_state_with_chains() {
    an_interrupted_rename_leaves_the_old_or_the_new_state("chain");
}

#[test]
fn a_reply_result_or_element_above_its_limit_is_refused_without_an_effect() {
    // One command may use 16 MiB, and the list has 20 MB.
    let limits = "[limits]\nvalue_bytes = \"64KiB\"\nclient_output_bytes = \"1MiB\"";
    let node = OneNode::configure(limits).start();
    let mut client = FlatClient::at(node.port);
    let part = vec!["x".repeat(50_000); 10];
    (0..40).for_each(|_| drop(client.call("RPUSH list", &part).unwrap()));
    client.ask("RPUSH result before");

    for command in ["LRANGE list 0 -1", "LPOP list 400", "SORT list ALPHA STORE result"] {
        let error = client.call(command, &[]).map(|reply| reply.len()).unwrap_err();
        let names_limit = error.contains("16777216") && error.contains("client_output_bytes");
        assert!(error.starts_with("ERR") && names_limit, "{command}: {error}");
    }
    let script = "redis.call('LPOP',KEYS[1])redis.call('RPUSH',KEYS[1],('x'):rep(65537))";
    let error = client.call(&format!("EVAL {script} 1 list"), &[]).unwrap_err();
    assert!(error.contains("65536") && error.contains("limits.value_bytes"), "{error}");
    let error = FlatClient::at(node.port).call("RPUSH list", &["x".repeat(65_537)]).unwrap_err();
    assert!(error.contains("65536"), "{error}");

    assert_eq!([client.ask("LLEN list"), client.ask("LRANGE result 0 -1")], ["400", "before"]);
    assert!(client.call("LRANGE list 390 -1", &[]).unwrap() == part);
}

#[test]
fn one_command_may_add_more_than_a_message_holds() {
    let nodes = started(&THREE, "quorum");
    let mut client = FlatClient::of(&nodes, "1");
    assert_eq!(client.call("RPUSH list", &elements(0..400)).unwrap(), ["400"]);
    assert!(FlatClient::of(&nodes, "2").ask("LINDEX list 399") == element(399));
}

#[test]
fn fields_of_a_paged_hash_expire_across_a_restart() {
    let mut nodes = started(&THREE, "quorum");
    let mut client = FlatClient::of(&nodes, "1");
    client.call("HSET hash", &pairs(0..ELEMENTS)).unwrap();
    assert_eq!(client.ask("HPEXPIREAT hash 4102444800000 FIELDS 2 0 none"), "1 -2");
    assert_eq!(client.ask("HPEXPIRE hash 300 FIELDS 3 1 2 3"), "1 1 1");
    THREE.iter().for_each(|id| nodes.kill(id));
    THREE.iter().for_each(|id| nodes.start(id));
    wait_in_sync(&nodes);

    let mut client = FlatClient::of(&nodes, "2");
    until("the expiry", || client.ask("HLEN hash") == (ELEMENTS - 3).to_string());
    assert_eq!(client.ask("HPEXPIRETIME hash FIELDS 3 0 1 4"), "4102444800000 -2 -1");
    assert!(client.call("HMGET hash 0 1", &[]).unwrap() == [element(0), "nil".to_owned()]);
    let rest = Vec::from_iter((0..ELEMENTS).map(|number| number.to_string()));
    client.call(&format!("HPEXPIRE hash 50 FIELDS {ELEMENTS}"), &rest).unwrap();
    until("the expiry of the last field", || client.ask("EXISTS hash") == "0");
}

#[test]
fn a_diagram_shows_that_a_command_continues_as_a_transaction() {
    let nodes = started(&THREE, "quorum");
    // The coordinator answers another node, or its own.
    for id in THREE {
        let mut client = FlatClient::of(&nodes, id);
        client.ask("DYNAMO FLOW ON");
        client.call("RPUSH list", &elements(0..ELEMENTS)).unwrap();
        let request = format!("flow --request {}", client.ask("DYNAMO LAST"));
        nodes.until(&request, |diagram| diagram.contains("continues as a transaction"));
    }
    nodes.until("flow --key list --list --limit 100", |list| list.contains(" PIECE "));
}
