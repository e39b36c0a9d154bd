//! A node that may open few files: clients are turned away before the store or a peer lacks one.

use crate::support::{LONG_DEADLINE, PATIENCE, free_ports};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::{Child, Command},
    time::{Duration, Instant},
};

const FILES: usize = 256;

/// Ends the node with the test.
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
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Client(BufReader::new(stream)))
    }

    fn ask(&mut self, request: &[u8]) -> std::io::Result<String> {
        // A client that is turned away may find the connection closed, and still read why.
        let _ = self.0.get_mut().write_all(request);
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line)
    }
}

/// Connects as soon as there is a place.
fn admitted(port: u16) -> Client {
    let began = Instant::now();
    loop {
        if let Ok(mut client) = Client::connect(port)
            && client.ask(b"GET a\r\n").is_ok_and(|reply| reply == "$-1\r\n")
        {
            return client;
        }
        assert!(began.elapsed() < PATIENCE, "nobody is let in");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn idle_clients_leave_the_store_its_files() {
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
    let (served, turned_away): (Vec<_>, Vec<_>) = replies.partition(|reply| reply == "+PONG\r\n");
    assert!(served.len() > 10, "{} clients were let in", served.len());
    assert!(!turned_away.is_empty());
    for reply in turned_away {
        assert_eq!(reply, "-ERR max number of clients reached\r\n");
    }
    // More than the store keeps in memory before it writes further files.
    let value = "v".repeat(1_000_000);
    for i in 0..40 {
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\n{}\r\n$1000000\r\n{value}\r\n", i % 10);
        assert_eq!(writer.ask(set.as_bytes()).unwrap(), "+OK\r\n");
    }
    let open = fs::read_dir(format!("/proc/{}/fd", node.0.id())).unwrap().count();
    assert!(open < FILES - 100, "{open} files are open: the reserve is used up");
    let told = fs::read_to_string(&log).unwrap();
    assert_eq!(told.matches("clients are let in").count(), 1, "{told}");
    assert!(told.lines().count() < 20, "{told}");

    drop(idle);
    admitted(port);
}
