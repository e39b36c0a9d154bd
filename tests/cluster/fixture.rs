//! The fixture's behavior when a test fails.

use crate::support::{LocalNodes, decode};
use nix::unistd::Pid;
use simpledynamo::common::pidfile;
use std::{env, process::Command, thread};

/// The test runs itself in a child process, in which it fails.
#[test]
fn a_failed_test_prints_the_logs_and_leaves_no_node() {
    if env::var_os("FIXTURE_FAILS").is_some() {
        let mut nodes = LocalNodes::configure(&[1, 2], "replicas = 1");
        nodes.start("1");
        nodes.run("start 2 --no-wait").unwrap();
        nodes.wait_in_sync();
        panic!("pids {} {}", nodes.pid("1"), nodes.pid("2"));
    }
    let mut test = Command::new(env::current_exe().unwrap());
    test.args([thread::current().name().unwrap(), "--exact"]).env("FIXTURE_FAILS", "1");
    let (code, out, _) = decode(test.env_remove("RUST_TEST_NOCAPTURE").output().unwrap());
    assert!(code != 0 && out.contains("node 1 is up") && out.contains("node 2 is up"), "{out}");
    let pids = out.lines().find_map(|line| line.strip_prefix("pids ")).expect(&out);
    assert!(pids.split(' ').all(|pid| pidfile::gone(Pid::from_raw(pid.parse().unwrap()))));
}
