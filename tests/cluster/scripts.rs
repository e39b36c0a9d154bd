//! Lua scripts at a real node: hostile scripts are stopped without harm, and `KEYS` and `SCAN`
//! work.

use crate::support::{LONG_DEADLINE, free_ports};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::{Child, Command},
    time::{Duration, Instant},
};
use tempfile::TempDir;

/// A cluster of one node, which ends with the test.
struct Node {
    process: Child,
    port: u16,
    _dir: TempDir,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Node {
    fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let [port, peer, http] = free_ports(3).try_into().unwrap();
        let config = format!(
            "{LONG_DEADLINE}replicas = 1\n[[node]]\nid = 1\nclient = \"127.0.0.1:{port}\"\n\
             peer = \"127.0.0.1:{peer}\"\nhttp = \"127.0.0.1:{http}\"\n"
        );
        fs::write(dir.path().join("cluster.toml"), config).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
        command.args(["node", "1"]).current_dir(dir.path());
        let process = command.stderr(File::create(dir.path().join("log")).unwrap()).spawn();
        let node = Node { process: process.unwrap(), port, _dir: dir };
        let began = Instant::now();
        while !node.try_ask(&["LLEN", "ready"]).is_ok_and(|reply| reply == ":0") {
            assert!(began.elapsed() < Duration::from_secs(60), "the node does not start");
            std::thread::sleep(Duration::from_millis(10));
        }
        node
    }

    /// Sends a command, and returns the first line of the reply.
    fn try_ask(&self, args: &[&str]) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        let bulks: String = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        stream.write_all(format!("*{}\r\n{bulks}", args.len()).as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    fn ask(&self, args: &[&str]) -> String {
        self.try_ask(args).unwrap()
    }
}

#[test]
fn a_script_beyond_a_limit_has_no_effect_and_the_node_survives() {
    let node = Node::start();
    for (hostile, why) in [
        ("table.insert({}, -2^31 + 2, 1)", "step limit"),
        ("pcall(string.rep, 'x', 1e9)", "memory"),
        ("local s, t = ('x'):rep(1e6), {} for i = 1, 5000 do t[i] = s end return t", "memory"),
    ] {
        let script = format!("redis.call('set', KEYS[1], 'written') {hostile}");
        let reply = node.ask(&["EVAL", &script, "1", "k"]);
        assert!(reply.contains(why) && reply.ends_with("had no effect"), "{reply}");
        assert_eq!(node.ask(&["EXISTS", "k"]), ":0", "{hostile}");
    }
    let deep = "return ('a'):rep(1e5):find(('a?'):rep(1e5))";
    assert_eq!(node.ask(&["EVAL", deep, "1", "k"]), ":1");
    // Compiling this script needs more memory than a script gets on the node's own thread.
    let large = format!("local f {}", "f = function() end ".repeat(40_000));
    assert_eq!(node.ask(&["SCRIPT", "LOAD", &large]), "$40");
}

#[test]
fn a_script_lists_keys() {
    let node = Node::start();
    assert_eq!(node.ask(&["MSET", "cache:a", "1", "cache:b", "2", "other", "3"]), "+OK");
    assert_eq!(node.ask(&["HSET", "cache:c", "field", "4"]), ":1");
    let hashes = "return #redis.call('scan', 0, 'match', 'cache:*', 'type', 'hash')[2]";
    assert_eq!(node.ask(&["EVAL_RO", hashes, "0"]), ":1");
    let clear = "redis.call('incr', KEYS[1]) return redis.call('del', unpack(redis.call('keys', 'cache:*')))";
    assert_eq!(node.ask(&["EVAL", clear, "1", "clears"]), ":3");
    assert_eq!(node.ask(&["INCR", "clears"]), ":2");
    assert_eq!(node.ask(&["EXISTS", "cache:a", "cache:b", "cache:c", "other"]), ":1");
}

#[test]
fn a_script_publishes_to_a_shard_channel() {
    let node = Node::start();
    let mut subscriber = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    subscriber.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    subscriber.write_all(b"SSUBSCRIBE news\r\n").unwrap();
    let mut lines = BufReader::new(subscriber).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == ":1"));
    let script =
        "redis.call('publish', 'news', 'plain') return redis.call('spublish', 'news', 'sharded')";
    assert_eq!(node.ask(&["EVAL", script, "0"]), ":0");
    let message: Vec<_> = lines.take(7).collect();
    assert_eq!(message, ["*3", "$8", "smessage", "$4", "news", "$7", "sharded"]);
}

#[test]
fn a_script_can_use_one_undeclared_key_twice() {
    let node = Node::start();
    assert_eq!(node.ask(&["RPUSH", "queue", "job"]), ":1");
    assert_eq!(node.ask(&["EVAL", "return #redis.call('rpoplpush', 'queue', 'queue')", "0"]), ":3");
}
