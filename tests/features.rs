//! Tests of a build without the optional Cargo features. Run them with
//! `cargo test --no-default-features --test features`.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use simpledynamo::{Ring, processes::launcher::NodePorts};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];

/// Returns the `[[node]]` tables of a cluster, and their ports.
fn nodes() -> (String, [NodePorts; 5]) {
    let ports = IDS.map(|_| NodePorts::reserve().unwrap());
    (IDS.iter().zip(&ports).map(|(id, ports)| ports.table(*id)).collect(), ports)
}

#[test]
fn a_configuration_with_tls_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.toml");
    for plain in [false, true] {
        let tls = "[tls]\ncertificate = \"c\"\nkey = \"k\"\nauthority = \"a\"";
        fs::write(&file, format!("{tls}\nplain = {plain}\n{}", nodes().0)).unwrap();
        let error = Ring::open(&file).unwrap_err().to_string();
        assert!(error.contains("built without the Cargo feature `tls`"), "{error}");
    }
}

#[test]
fn scripts_are_refused_and_other_commands_work() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.toml");
    let (text, ports) = nodes();
    fs::write(&file, text).unwrap();
    let _nodes = IDS.map(|id| Ring::open(&file).unwrap().data_dir(dir.path()).join(id).unwrap());
    let mut client = BufReader::new(TcpStream::connect(ports[0].client.address).unwrap());
    let mut call = |command: &str| {
        write!(client.get_mut(), "{command}\r\n").unwrap();
        let mut reply = String::new();
        client.read_line(&mut reply).unwrap();
        reply
    };
    let began = Instant::now();
    while call("SET a 1") != "+OK\r\n" {
        assert!(began.elapsed() < Duration::from_secs(60), "the cluster does not start");
        thread::sleep(Duration::from_millis(20));
    }
    let script = "\"return redis.call('del', 'a')\"";
    for keys in ["0", "1 a", "2 a b"] {
        let reply = call(&format!("EVAL {script} {keys}"));
        assert!(reply.starts_with("-ERR scripts are not available"), "{keys}: {reply}");
    }
    let reply = call(&format!("SCRIPT LOAD {script}"));
    assert!(reply.contains("without the Cargo feature `lua`"), "{reply}");
    assert_eq!(call("EXISTS a"), ":1\r\n");
}
