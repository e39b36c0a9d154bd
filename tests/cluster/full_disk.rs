//! A node that finds its disk full waits for room, and begins by itself when there is some.

use crate::support::{PATIENCE, free_ports};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::unix::fs::{DirBuilderExt, symlink},
    process::{Child, Command},
    time::{Duration, Instant},
};

/// Ends the node with the test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns when `is_so`.
fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn answers(port: u16) -> bool {
    let ask = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"GET a\r\n")?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok(line)
    };
    ask().is_ok_and(|reply| reply == "$-1\r\n")
}

#[test]
fn start_on_a_full_disk_waits_for_room() {
    let dir = tempfile::tempdir().unwrap();
    let [port, peer, http] = free_ports(3).try_into().unwrap();
    let config = format!(
        "replicas = 1\n[[node]]\nid = 1\nclient = \"127.0.0.1:{port}\"\npeer = \"127.0.0.1:{peer}\"\n\
         http = \"127.0.0.1:{http}\"\n"
    );
    fs::write(dir.path().join("cluster.toml"), config).unwrap();
    // What is written here finds the disk full.
    let own = dir.path().join("data/1");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&own).unwrap();
    let full = own.join("identity.new");
    symlink("/dev/full", &full).unwrap();

    let log = dir.path().join("log");
    let node = Command::new(env!("CARGO_BIN_EXE_dynamo"))
        .args(["node", "1"])
        .current_dir(dir.path())
        .stderr(File::create(&log).unwrap())
        .spawn();
    let mut node = Node(node.unwrap());
    let told = |text: &str| fs::read_to_string(&log).unwrap().matches(text).count();
    wait_until("it says that it waits", || told("and the node starts by itself") > 0);
    // It tries again, in the same process, and finds the same.
    wait_until("it tries again", || told("node 1 cannot start") > 1);
    assert!(node.0.try_wait().unwrap().is_none() && !answers(port));
    fs::remove_file(&full).unwrap();
    wait_until("it serves", || answers(port));
    assert!(node.0.try_wait().unwrap().is_none(), "it is the same process");
}
