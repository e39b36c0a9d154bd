//! A node that starts on a full disk waits for free space, then starts automatically.

use crate::support::{WAIT_TIMEOUT, free_ports};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::unix::fs::{DirBuilderExt, symlink},
    process::{Child, Command},
    time::{Duration, Instant},
};

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < WAIT_TIMEOUT, "{what}");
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
fn start_on_a_full_disk_waits_for_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let [port, peer, http] = free_ports(3).try_into().unwrap();
    let config = format!(
        "replicas = 1\n[[node]]\nid = 1\nclient = \"127.0.0.1:{port}\"\npeer = \"127.0.0.1:{peer}\"\n\
         http = \"127.0.0.1:{http}\"\n"
    );
    fs::write(dir.path().join("cluster.toml"), config).unwrap();
    // Writes to this file fail with ENOSPC.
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
    let logged = |text: &str| fs::read_to_string(&log).unwrap().matches(text).count();
    wait_until("the node does not log that it waits", || {
        logged("the node will start automatically") > 0
    });
    // The node retries in the same process, and fails again.
    wait_until("the node does not retry", || logged("node 1 cannot start") > 1);
    assert!(node.0.try_wait().unwrap().is_none() && !answers(port));
    let pid = format!("{}\n", node.0.id());
    wait_until("the waiting node has no pid file for `stop`", || {
        let is_waiting = logged("will start automatically") == logged("node 1 cannot start");
        is_waiting && fs::read_to_string(own.join("pid")).is_ok_and(|text| text == pid)
    });
    fs::remove_file(&full).unwrap();
    wait_until("the node does not serve", || answers(port));
    assert!(node.0.try_wait().unwrap().is_none(), "the process has exited");
}
