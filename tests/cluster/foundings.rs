//! Data directories of another founding, and empty ones, on real processes.

use crate::{
    ring_changes::{change, check_keys, join, refused, started, status, write_keys},
    support::{LocalNodes, until},
};
use std::fs;

#[test]
#[ignore = "long tier"]
fn a_volume_from_before_a_restore_is_refused_with_its_ring_map() {
    let ids = ["1", "2", "3"];
    let mut nodes = started(&ids, "");
    write_keys(&nodes, "1", 0);
    nodes.run("ring rate 64MiB --yes").unwrap();
    nodes.until("status --json", |it| it.matches("\"ring_epoch\": 1").count() == ids.len());
    ids.iter().for_each(|id| nodes.kill(id));
    fs::rename(nodes.path("data"), nodes.path("before")).unwrap();
    ids.iter().for_each(|id| nodes.start(id));
    nodes.until("status --json", |it| it.matches("\"founding\": \"").count() == ids.len());
    write_keys(&nodes, "1", 1);

    nodes.wipe("3");
    fs::rename(nodes.path("before/3"), nodes.path("data/3")).unwrap();
    refused(&nodes, "node 3", "another founding of the cluster than nodes");
    nodes.until("status", |it| it.contains("node 3 has data of another founding"));
    assert_eq!(status(&nodes)["epoch"], 0);

    nodes.wipe("3");
    nodes.start("3");
    nodes.until("status --check", |it| it.starts_with("healthy"));
    check_keys(&nodes, "3", 1);
}

#[test]
#[ignore = "long tier"]
fn an_emptied_node_may_start_before_its_peers() {
    let mut nodes = started(&["1", "2", "3"], "");
    write_keys(&nodes, "1", 0);
    join(&mut nodes, "4");
    change(&nodes, "rate 64MiB");
    nodes.run("ring export all.toml").unwrap();
    ["1", "2", "3", "4"].iter().for_each(|id| nodes.kill(id));

    nodes.start_with("1", "--config all.toml --data-dir elsewhere");
    until("the node has a directory", || nodes.path("elsewhere/1/identity.toml").exists());
    ["2", "3", "4"].iter().for_each(|id| nodes.start(id));
    nodes.wait_in_sync();
    nodes.kill("2");
    check_keys(&nodes, "1", 0);
}

/// Node 2 enters the ring map through the client port, and votes, but completes no handshake.
fn join_with_wrong_secret() -> (LocalNodes, String) {
    let mut nodes = started(&["1"], "replicas = 1");
    until("the founding", || nodes.get("1", "/status").contains("\"founding\":\""));
    let options = format!("--join {}", nodes.new_addresses("2"));
    let mut command = nodes.command(&format!("node 2 {options}"));
    nodes.spawn("2", command.env("DYNAMO_SECRET", "not the secret of the cluster"));
    nodes.await_log("2", "now votes");
    nodes.kill("2");
    (nodes, options)
}

fn await_founding_of_newcomer(nodes: &LocalNodes) {
    until("the newcomer has the id", || nodes.get("2", "/status").contains("\"founding\":\""));
    nodes.wait_in_sync();
}

#[test]
fn a_node_that_has_joined_with_a_wrong_secret_is_accepted_with_the_right_one() {
    let (mut nodes, options) = join_with_wrong_secret();
    nodes.start_with("2", &options);
    await_founding_of_newcomer(&nodes);
}

#[test]
#[ignore = "long tier"]
fn a_node_that_has_met_no_peer_is_accepted_at_another_address() {
    let (mut nodes, _) = join_with_wrong_secret();
    join(&mut nodes, "2");
    await_founding_of_newcomer(&nodes);
}

/// Returns an `identity.toml` as a release without founding ids leaves it, with a valid CRC-32.
fn without_founding_id(file: &str) -> String {
    let (heading, rest) = file.split_once("# check ").unwrap();
    let lines = rest.split_inclusive('\n').skip(1);
    let body = String::from_iter(lines.filter(|line| !line.starts_with("id = ")));
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0xedb8_8320);
    let crc = !body.bytes().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(byte), shift));
    format!("{heading}# check {crc:08x}\n{body}")
}

#[test]
fn a_newcomer_that_has_voted_forgets_an_old_volume() {
    fn identity(nodes: &LocalNodes, dir: &str) -> String {
        fs::read_to_string(nodes.path(&format!("{dir}/identity.toml"))).unwrap_or_default()
    }
    fn await_identity(nodes: &LocalNodes, dir: &str, text: &str) {
        until(&format!("{dir} has stored {text:?}"), || identity(nodes, dir).contains(text));
    }
    fn start_with_wrong_secret(nodes: &mut LocalNodes, id: &'static str, options: &str) {
        let mut command = nodes.command(&format!("node {id} {options}"));
        nodes.spawn(id, command.env("DYNAMO_SECRET", "not the secret of the cluster"));
    }
    const FOUNDING_ID: &str = "\nid = ";
    let mut nodes = started(&["1", "3"], "replicas = 1");
    let options = format!("--join {}", nodes.new_addresses("2"));
    let join_without_handshake = |nodes: &mut LocalNodes| {
        ["data/1", "data/3"].iter().for_each(|dir| await_identity(nodes, dir, FOUNDING_ID));
        nodes.wait_in_sync();
        start_with_wrong_secret(nodes, "2", &options);
        await_identity(nodes, "data/2", "\nmember = true");
        ["data/1", "data/3"].iter().for_each(|dir| await_identity(nodes, dir, "\nring = "));
        ["1", "3"].iter().for_each(|id| nodes.kill(id));
    };
    // The old volume has no founding id, and its ring has a node 2.
    join_without_handshake(&mut nodes);
    nodes.kill("2");
    fs::rename(nodes.path("data"), nodes.path("before")).unwrap();
    let old = without_founding_id(&identity(&nodes, "before/3"));
    fs::write(nodes.path("before/3/identity.toml"), &old).unwrap();
    let old_store = old.lines().find_map(|line| line.strip_prefix("store = ")).unwrap();

    ["1", "3"].iter().for_each(|id| nodes.start(id));
    join_without_handshake(&mut nodes);
    start_with_wrong_secret(&mut nodes, "3", "--data-dir before");
    await_identity(&nodes, "data/2", old_store);
    ["2", "3"].iter().for_each(|id| nodes.kill(id));

    nodes.start("1");
    nodes.start_with("2", &options);
    await_identity(&nodes, "data/2", FOUNDING_ID);
    assert!(!identity(&nodes, "data/2").contains(old_store), "node 2 vouches for the old volume");
    until("node 2 has met node 1", || identity(&nodes, "data/2").contains("[[peer]]"));
}

#[test]
fn commands_refuse_the_node_of_another_cluster() {
    use crate::ring_changes::{refused, started};
    let mut nodes = started(&["1"], "replicas = 1");
    let is_founded =
        |nodes: &crate::support::LocalNodes| nodes.get("1", "/status").contains("\"founding\":\"");
    until("the founding", || is_founded(&nodes));
    let other = nodes.read("cluster.toml").replace("id = 1", "id = 7");
    std::fs::write(nodes.path("other.toml"), other).unwrap();
    nodes.kill("1");
    nodes.start_with("1", "--data-dir second");
    nodes.client("1");
    until("the second founding", || is_founded(&nodes));
    for command in ["status", "status --check", "set k v", "backup b.rdb", "ring status"] {
        refused(&nodes, &format!("{command} --config other.toml"), "name its file with --config");
        refused(&nodes, command, "name its directory with --data-dir");
    }
    assert!(
        nodes
            .command("set k v")
            .env("DYNAMO_DATA_DIR", "second")
            .output()
            .unwrap()
            .status
            .success()
    );
}

#[test]
fn a_directory_that_is_founded_during_a_command_is_not_foreign() {
    use std::{
        io,
        net::{TcpListener, TcpStream},
        thread,
    };
    let nodes = crate::ring_changes::started(&["1"], "replicas = 1");
    until("the founding", || nodes.get("1", "/status").contains("\"founding\":\""));
    let (proxy, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), nodes.client_port("1"));
    let address = proxy.local_addr().unwrap().to_string();
    let file = nodes.read("cluster.toml").replace(&format!("127.0.0.1:{port}"), &address);
    std::fs::write(nodes.path("proxy.toml"), file).unwrap();
    let late = nodes.path("late");
    thread::spawn(move || {
        for client in proxy.incoming().map(Result::unwrap) {
            // The directory appears with the command's first connection.
            let _ = std::os::unix::fs::symlink("data", &late);
            let node = TcpStream::connect(("127.0.0.1", port)).unwrap();
            for pair in [[&client, &node], [&node, &client]] {
                let [mut from, mut to] = pair.map(|stream| stream.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    nodes.run("set k v --config proxy.toml --data-dir late").unwrap();
    assert!(nodes.path("late/1").exists());
}
