//! With a low open file limit, a node rejects clients before the store or a peer runs out of
//! descriptors.

use crate::support::{LONG_DEADLINE, WAIT_TIMEOUT, free_ports};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::{Child, Command},
    time::{Duration, Instant},
};

const FILES: usize = 256;

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(port: u16) -> std::io::Result<Client> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Client(BufReader::new(stream)))
    }

    fn ask(&mut self, request: &[u8]) -> std::io::Result<String> {
        // A rejected client may fail to write, but can still read the error.
        let _ = self.0.get_mut().write_all(request);
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line)
    }
}

/// Connects as soon as the node accepts another client.
fn admitted(port: u16) -> Client {
    let began = Instant::now();
    loop {
        if let Ok(mut client) = Client::connect(port)
            && client.ask(b"GET a\r\n").is_ok_and(|reply| reply == "$-1\r\n")
        {
            return client;
        }
        assert!(began.elapsed() < WAIT_TIMEOUT, "no client is accepted");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn idle_clients_cannot_exhaust_file_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let [port, peer, http] = free_ports(3).try_into().unwrap();
    let config = format!(
        "{LONG_DEADLINE}replicas = 1\n[[node]]\nid = 1\nclient = \"127.0.0.1:{port}\"\npeer = \"127.0.0.1:{peer}\"\n\
         http = \"127.0.0.1:{http}\"\n"
    );
    fs::write(dir.path().join("cluster.toml"), config).unwrap();
    let log = dir.path().join("log");
    let node = Command::new("sh")
        .args([
            "-c",
            &format!("ulimit -n {FILES}; exec \"$0\" node 1"),
            env!("CARGO_BIN_EXE_dynamo"),
        ])
        .current_dir(dir.path())
        .stderr(File::create(&log).unwrap())
        .spawn();
    let node = Node(node.unwrap());

    let mut writer = admitted(port);
    let mut idle: Vec<_> = (0..FILES).map(|_| Client::connect(port).unwrap()).collect();
    let replies = idle.iter_mut().map(|client| client.ask(b"PING\r\n").unwrap());
    let (served, rejected): (Vec<_>, Vec<_>) = replies.partition(|reply| reply == "+PONG\r\n");
    assert!(served.len() > 10, "{} clients were accepted", served.len());
    assert!(!rejected.is_empty());
    for reply in rejected {
        assert_eq!(reply, "-ERR max number of clients reached\r\n");
    }
    // Write more than the memtable holds, so that the store must open new files.
    let value = "v".repeat(1_000_000);
    for i in 0..40 {
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\n{}\r\n$1000000\r\n{value}\r\n", i % 10);
        assert_eq!(writer.ask(set.as_bytes()).unwrap(), "+OK\r\n");
    }
    let open = fs::read_dir(format!("/proc/{}/fd", node.0.id())).unwrap().count();
    assert!(open < FILES - 100, "{open} files are open: the reserve is used up");
    let logged = fs::read_to_string(&log).unwrap();
    assert_eq!(logged.matches("clients are accepted").count(), 1, "{logged}");
    assert!(logged.lines().count() < 20, "{logged}");

    drop(idle);
    admitted(port);
}
