//! A cluster of one node in a temporary directory, for tests of subcommands.

use crate::support::{LONG_DEADLINE, free_ports};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};
use tempfile::TempDir;

/// A cluster of one node, whose process is killed on drop.
pub(crate) struct OneNode {
    dir: TempDir,
    pub(crate) port: u16,
    child: Option<Child>,
}

/// Runs `dynamo` in a directory. Returns the exit code, and both outputs as one text.
pub(crate) fn run_in(dir: &Path, arguments: &[&str]) -> (i32, String) {
    let output = command_in(dir, arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

pub(crate) fn command_in(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
    for variable in ["DYNAMO_SECRET", "DYNAMO_PASSWORD", "REDIS_PASSWORD", "RUST_LOG"] {
        command.env_remove(variable);
    }
    command.current_dir(dir).args(arguments);
    command
}

pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(120);
    while !holds() {
        assert!(Instant::now() < end, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl OneNode {
    /// Writes `cluster.toml`, with these lines before the table of node 1.
    pub(crate) fn configure(lines: &str) -> OneNode {
        let [port, peer, http] = free_ports(3)[..] else { panic!("three ports") };
        let text = format!(
            "{LONG_DEADLINE}replicas = 1\n{lines}\n[[node]]\nid = 1\n\
             client = \"127.0.0.1:{port}\"\npeer = \"127.0.0.1:{peer}\"\n\
             http = \"127.0.0.1:{http}\"\n"
        );
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.toml"), text).unwrap();
        OneNode { dir, port, child: None }
    }

    /// Starts the node and waits until it serves.
    pub(crate) fn start(self) -> OneNode {
        let node = self.spawn();
        until("the node", || node.run(&["del", "ready"]).0 == 0);
        node
    }

    /// Starts the node without waiting until it serves.
    pub(crate) fn spawn(mut self) -> OneNode {
        let log = fs::File::create(self.path().join("log")).unwrap();
        let mut command = command_in(self.path(), &["node", "1"]);
        self.child = Some(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
        self
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> (i32, String) {
        run_in(self.path(), arguments)
    }

    /// Sends a command. Returns the bytes of a bulk reply, or else the first line of the reply.
    pub(crate) fn ask(&self, args: &[&[u8]]) -> Vec<u8> {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            request.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.write_all(&request).unwrap();
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        stream.read_line(&mut line).unwrap();
        let line = line.trim_end();
        let Some(Ok(length)) = line.strip_prefix('$').map(str::parse) else { return line.into() };
        let mut bulk = vec![0; length];
        stream.read_exact(&mut bulk).unwrap();
        bulk
    }

    /// Like [`OneNode::ask`], for space-separated arguments and a text reply.
    pub(crate) fn ask_text(&self, command: &str) -> String {
        let args: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        String::from_utf8(self.ask(&args)).unwrap()
    }
}

impl Drop for OneNode {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
