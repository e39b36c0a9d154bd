//! Black-box tests of the `dynamo` command: output, exit codes, and the lifecycle of five nodes.
//!
//! Each test uses free ports and a temporary directory. `up` is killed on drop, and its nodes exit
//! with it.

use crate::support::{
    LONG_DEADLINE, LocalNodes, Process, WAIT_TIMEOUT, decode, dynamo, send_signal, until,
    until_some,
};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::{fs::PermissionsExt, net::UnixDatagram},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];

fn run(arguments: &[&str]) -> (i32, String, String) {
    decode(dynamo(arguments).output().unwrap())
}

fn five_nodes(settings: &str) -> LocalNodes {
    LocalNodes::configure(&IDS, settings)
}

impl LocalNodes {
    /// Runs a subcommand, and returns its exit code, standard output and standard error.
    fn capture(&self, arguments: &[&str]) -> (i32, String, String) {
        decode(dynamo(arguments).current_dir(&self.dir).output().unwrap())
    }

    /// Runs a subcommand that must succeed, and returns its standard output.
    fn succeed(&self, arguments: &[&str]) -> String {
        let (code, out, err) = self.capture(arguments);
        assert_eq!(code, 0, "{arguments:?}: {err}");
        out
    }

    /// Returns the states of all nodes, by id. On a busy host a node can miss the timeout of
    /// `status`, so this retries until every running node answers.
    fn states(&self) -> Vec<(u64, String)> {
        until_some("an answer of every node that runs", || {
            let json: Value = self.capture(&["status", "--json"]).1.parse().unwrap();
            let state =
                |it: &Value| (it["id"].as_u64().unwrap(), it["state"].as_str().unwrap().to_owned());
            let mut states = Vec::from_iter(json.as_array().unwrap().iter().map(state));
            states.sort();
            states.iter().all(|(_, state)| state != "no answer").then_some(states)
        })
    }

    fn up(&self) -> Up {
        self.up_by(&mut self.command("up"))
    }

    fn up_by(&self, command: &mut Command) -> Up {
        let log = fs::File::create(self.path("up.log")).unwrap();
        let child = Process::spawn(command.stdout(Stdio::piped()).stderr(log)).unwrap();
        let mut up = Up { child, lines: Vec::new() };
        // Read only up to the last line of the startup output.
        for line in BufReader::new(up.child.0.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            let last = line.contains("redis-cli");
            up.lines.push(line);
            if last {
                return up;
            }
        }
        panic!("up has ended");
    }
}

/// A running `dynamo up` process.
struct Up {
    child: Process,
    lines: Vec<String>,
}

impl Up {
    fn signal(&self, signal: Signal) {
        send_signal(self.child.0.id(), signal);
    }

    /// Sends SIGTERM and returns the exit code.
    fn stop(mut self) -> i32 {
        self.signal(Signal::SIGTERM);
        self.child.exit_code().unwrap()
    }
}

#[test]
fn help_names_every_subcommand_and_shows_examples() {
    let (code, out, _) = run(&["--help"]);
    assert_eq!(code, 0);
    let listed = out.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed = listed.take_while(|line| !line.is_empty());
    let listed: Vec<_> = listed.filter_map(|line| line.split_whitespace().next()).collect();
    let relied_on = "up node kill pause resume start stop status top check-config get set del import check torture";
    for command in relied_on.split(' ') {
        assert!(listed.contains(&command), "dynamo {command} is missing: {out}");
        assert_eq!(run(&[command, "--help"]).0, 0, "{command}");
    }
    for word in ["--config", "--data-dir", "Examples:", "DYNAMO_PASSWORD", "Exit codes"] {
        assert!(out.contains(word), "{word} is missing: {out}");
    }
    for option in ["--json", "--watch"] {
        assert!(run(&["status", "--help"]).1.contains(option), "status {option} is missing");
    }
    assert!(!out.contains('\x1b'), "colors without a terminal: {out}");
    let (code, _, err) = run(&[]);
    assert_eq!(code, 2);
    assert!(err.contains("Usage: dynamo"), "{err}");
}

#[test]
fn wrong_usage_is_exit_code_2() {
    for wrong in [["dance"].as_slice(), &["kill"], &["kill", "x"], &["get"], &["up", "--fast"]] {
        assert_eq!(run(wrong).0, 2, "{wrong:?}");
    }
    let sandbox = five_nodes("");
    for command in ["node", "kill", "pause", "resume", "start"] {
        let (code, _, err) = sandbox.capture(&[command, "7"]);
        let expected = "error: cluster.toml: there is no node 7; the node ids are 5554, 5556, \
                        5558, 5560, 5562\n";
        assert_eq!((code, err.as_str()), (2, expected), "{command}");
    }
}

#[test]
fn shipped_configuration_is_valid() {
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster.toml");
    let (code, out, err) = run(&["check-config", "--config", shipped]);
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.contains("cluster.toml is valid: 5 nodes, 3 replicas"), "{out}");
    let order: Vec<_> = IDS.iter().map(|id| out.find(&format!("\n  {id} ")).unwrap()).collect();
    let [n5554, n5556, n5558, n5560, n5562] = order.try_into().unwrap();
    assert!(n5562 < n5556 && n5556 < n5554 && n5554 < n5558 && n5558 < n5560, "{out}");
}

#[test]
fn broken_configuration_is_exit_code_2_and_starts_nothing() {
    let sandbox = five_nodes("");
    let path = sandbox.path("cluster.toml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("replicas = 4\n{text}")).unwrap();
    for command in [["check-config"].as_slice(), &["up"], &["node", "5554"], &["start", "5554"]] {
        let (code, out, err) = sandbox.capture(command);
        let expected = "error: cluster.toml:1:12: replicas = 4 is not possible: write 1, 3 or 5\n    \
                        1 | replicas = 4\n      |            ^\n";
        assert_eq!((code, out.as_str(), err.as_str()), (2, "", expected), "{command:?}");
    }
    fs::write(&path, format!("users = \"users.acl\"\n{text}")).unwrap();
    fs::write(sandbox.path("users.acl"), "user app on +nosuch\n").unwrap();
    for command in [["check-config"].as_slice(), &["up"], &["node", "5554"], &["start", "5554"]] {
        let (code, out, err) = sandbox.capture(command);
        let expected = "users.acl:1: user 'app', '+nosuch': Unknown command or category name in ACL: \
                        correct or remove it\n";
        assert!(code == 2 && out.is_empty() && err.ends_with(expected), "{command:?}: {err}");
    }
    assert!(!sandbox.path("data").exists());
    let (code, _, err) = sandbox.capture(&["up", "--config", "none.toml"]);
    assert_eq!(code, 2);
    assert!(err.contains("none.toml: cannot be read"), "{err}");
}

#[test]
fn public_addresses_require_secret_and_password() {
    let sandbox = five_nodes("");
    sandbox.edit(|text| text.replacen("127.0.0.1", "0.0.0.0", 1));
    for command in [["check-config"].as_slice(), &["up"], &["node", "5554"]] {
        let (code, _, err) = sandbox.capture(command);
        assert_eq!(code, 2, "{command:?}");
        assert!(err.contains("cluster.toml:4:10: the client address 0.0.0.0:"), "{err}");
        assert!(err.contains("neither secret nor password is set"), "{err}");
        assert!(err.contains("DYNAMO_SECRET and DYNAMO_PASSWORD"), "{err}");
    }
    let mut closed = sandbox.command("check-config");
    closed.env("DYNAMO_SECRET", "s").env("DYNAMO_PASSWORD", "p");
    assert_eq!(decode(closed.output().unwrap()).0, 0);
}

#[test]
fn up_runs_the_cluster_until_it_is_stopped() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    for (id, port) in IDS.map(|id| (id, sandbox.client_port(&id.to_string()))) {
        let pid = sandbox.read(&format!("data/{id}/pid"));
        let line = up.lines.iter().find(|line| line.starts_with(&id.to_string())).unwrap();
        assert!(line.contains(&format!("pid {} ", pid.trim())), "{line}");
        assert!(line.contains(&format!("client 127.0.0.1:{port} ")), "{line}");
        assert!(line.ends_with("% of the ring"), "{line}");
    }
    let last = up.lines.last().unwrap();
    assert_eq!(*last, format!("redis-cli -p {} set greeting hello", sandbox.client_port("5554")));
    assert_eq!(sandbox.states(), IDS.map(|id| (id.into(), "serving".to_owned())));

    let (code, _, err) = sandbox.capture(&["up"]);
    assert_eq!(code, 1);
    assert!(err.contains("already using the data directory data"), "{err}");
    let (code, _, err) = sandbox.capture(&["node", "5554"]);
    assert_eq!(code, 1);
    assert!(err.contains("node 5554 is already running in data/5554"), "{err}");
    let (code, _, err) = sandbox.capture(&["start", "5554"]);
    assert_eq!(code, 1);
    assert!(err.contains("node 5554 is already running (pid "), "{err}");

    assert_eq!(up.stop(), 0);
    for (id, port) in IDS.map(|id| (id, sandbox.client_port(&id.to_string()))) {
        assert!(!sandbox.path(&format!("data/{id}/pid")).exists());
        TcpListener::bind(("127.0.0.1", port)).unwrap();
    }
    assert_eq!(sandbox.states(), IDS.map(|id| (id.into(), "down".to_owned())));
}

#[test]
fn up_status_and_info_say_whether_the_build_is_unoptimized() {
    // Only the profile `dev` builds in this folder.
    let is_unoptimized = env!("CARGO_BIN_EXE_dynamo").ends_with("/debug/dynamo");
    let sandbox = LocalNodes::configure(&[1], "replicas = 1");
    let _up = sandbox.up();
    let hint = "run: cargo run --release -- up";
    assert_eq!(sandbox.log("up").contains(hint), is_unoptimized, "{}", sandbox.log("up"));
    let (_, status) = sandbox.output("status");
    assert_eq!(
        status.contains("unoptimized build, for trying only: 1"),
        is_unoptimized,
        "{status}"
    );
    let info = sandbox.client("1").ask("INFO server");
    let build = if is_unoptimized { "unoptimized" } else { "optimized" };
    assert!(info.contains(&format!("simpledynamo_build:{build}\r\n")), "{info}");
}

#[test]
fn keys_are_set_read_and_deleted_at_any_live_node() {
    let sandbox = five_nodes("");
    let (code, _, err) = sandbox.capture(&["get", "k"]);
    assert_eq!(code, 1);
    assert!(err.contains("no node answers"), "{err}");
    let up = sandbox.up();
    assert_eq!(sandbox.succeed(&["set", "k", "-v 1"]), "OK\n");
    assert_eq!(sandbox.succeed(&["get", "k"]), "-v 1\n");
    assert_eq!(sandbox.succeed(&["del", "k"]), "1\n");
    assert_eq!(sandbox.succeed(&["del", "k"]), "0\n");
    let (code, out, err) = sandbox.capture(&["get", "k"]);
    assert_eq!((code, out.as_str(), err.as_str()), (1, "", "error: there is no key \"k\"\n"));
    sandbox.succeed(&["kill", "5554"]);
    assert_eq!(sandbox.succeed(&["set", "k", "v"]), "OK\n");
    assert_eq!(sandbox.succeed(&["get", "k"]), "v\n");
    assert_eq!(up.stop(), 0);
}

#[test]
#[ignore = "long tier"]
fn up_warns_once_of_each_set_aside_store() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    assert!(!sandbox.log("up").contains("warning"));
    sandbox.succeed(&["status", "--wait", "120s"]);
    assert_eq!(up.stop(), 0);
    // One store was set aside earlier, and another is set aside during the start.
    fs::create_dir(sandbox.path("data/5554/store.damaged-7")).unwrap();
    fs::remove_dir_all(sandbox.path("data/5558/store")).unwrap();
    fs::write(sandbox.path("data/5558/store"), "damage").unwrap();
    let up = sandbox.up();
    let err = sandbox.log("up");
    for store in ["data/5554/store.damaged-7", "data/5558/store.damaged-"] {
        assert_eq!(err.matches(&format!("aside as {store}")).count(), 1, "{err}");
    }
    assert!(up.lines.iter().all(|line| !line.contains("damaged")), "{:?}", up.lines);
    assert_eq!(up.stop(), 0);
}

#[test]
fn kill_does_not_advise_a_start_where_no_cluster_has_run() {
    let (code, _, err) = five_nodes("").capture(&["kill", "5558"]);
    assert!(code == 1 && err.contains("--data-dir DIR") && !err.contains("start 5558"), "{err}");
}

#[test]
#[ignore = "long tier"]
fn import_brings_each_key_to_the_database_of_its_number() {
    let sandbox = five_nodes("");
    let mut file = b"REDIS0011\xfe\0\0\x01a\x02hi\xfe\x03\0\x01b\x01c".to_vec();
    file.extend(b"\xfe\x14\0\x01x\x01y\xff\0\0\0\0\0\0\0\0");
    fs::write(sandbox.path("dump.rdb"), file).unwrap();
    let up = sandbox.up();
    let (code, out, err) = sandbox.capture(&["import", "dump.rdb"]);
    assert!(code == 1 && out.contains("2 keys copied in "), "{out}{err}");
    assert!(err.contains("\"x\" is not copied: it is in database 20"), "{err}");
    assert_eq!(sandbox.succeed(&["get", "a"]), "hi\n");
    assert_eq!(sandbox.succeed(&["get", "b", "--db", "3"]), "c\n");
    assert_eq!(sandbox.capture(&["get", "b"]).0, 1);
    // Import from a running server: the cluster itself, so all keys already exist.
    let out = sandbox.succeed(&["import", &format!("127.0.0.1:{}", sandbox.client_port("5554"))]);
    assert!(out.contains(" 2 skipped (already in the cluster), 0 failed"), "{out}");
    assert_eq!(up.stop(), 0);
}

#[test]
fn nodes_are_killed_paused_resumed_and_started() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let state = |id: u64| sandbox.states().into_iter().find(|one| one.0 == id).unwrap().1;

    assert!(sandbox.succeed(&["pause", "5556"]).contains(" paused; resume it with: "));
    assert_eq!(state(5556), "paused");
    let (code, _, err) = sandbox.capture(&["start", "5556"]);
    assert_eq!(code, 1);
    assert!(err.contains("node 5556 is paused"), "{err}");
    assert!(sandbox.succeed(&["resume", "5556"]).contains(" resumed"));
    until("the resumed node serves", || state(5556) == "serving");
    assert!(sandbox.succeed(&["resume", "5556"]).contains(" was not paused"));

    assert!(sandbox.succeed(&["kill", "5558"]).contains("start 5558"));
    assert_eq!(state(5558), "down");
    for command in ["kill", "pause", "resume"] {
        let (code, _, err) = sandbox.capture(&[command, "5558"]);
        assert_eq!(code, 1, "{command}");
        assert!(err.contains("node 5558 is not running in data/5558: start it with: "), "{err}");
    }
    until("the note", || sandbox.log("up").contains("start 5558"));
    assert!(sandbox.log("up").contains("was killed by SIGKILL; bring it back with: "));
    assert!(sandbox.succeed(&["start", "5558"]).starts_with("5558  pid "));
    assert_eq!(state(5558), "serving");
    until("the note that it is back", || sandbox.log("up").contains("node 5558 is back (pid "));
    sandbox.succeed(&["kill", "5558"]);
    until("the note of its second end", || {
        sandbox.log("up").contains(") has exited; bring it back with: ")
    });
    sandbox.succeed(&["start", "5558"]);
    sandbox.succeed(&["stop", "5562"]);
    until("the note of a requested stop", || sandbox.log("up").contains(") has stopped\n"));

    // `up` must also stop the restarted node, which is not its child, and a paused node.
    sandbox.succeed(&["pause", "5560"]);
    assert_eq!(up.stop(), 0);
    assert_eq!(sandbox.states(), IDS.map(|id| (id.into(), "down".to_owned())));
}

#[test]
fn status_waits_until_every_node_serves_and_is_in_sync() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let out = sandbox.succeed(&["status", "--wait", "60s"]);
    assert_eq!(out.lines().filter(|line| line.contains(" serving ")).count(), 5, "{out}");

    sandbox.succeed(&["kill", "5558"]);
    // A live node that answers late is listed too.
    until("the dead node is named first", || {
        let (code, out, err) = sandbox.capture(&["status", "--json", "--wait", "300ms"]);
        assert_eq!(code, 1);
        assert_eq!(serde_json::from_str::<Value>(&out).unwrap()[3]["state"], "down");
        err.contains("after 300ms:\n  node 5558: down: ")
    });

    let waiting = sandbox.command("status --json --wait 60s").stdout(Stdio::piped()).spawn();
    sandbox.succeed(&["start", "5558"]);
    let (code, out, _) = decode(waiting.unwrap().wait_with_output().unwrap());
    let nodes: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(code, 0, "{out}");
    assert!(nodes.as_array().unwrap().iter().all(|node| node["status"]["level"] == true), "{out}");
    assert_eq!(up.stop(), 0);
}

#[test]
#[ignore = "long tier"]
fn status_opens_with_the_verdict_and_check_exits_with_it() {
    for replication in ["quorum", "chain"] {
        let sandbox = five_nodes(&format!("password = \"pw\"\nreplication = \"{replication}\""));
        let becomes = |code: i32, start: &str| {
            until(start, || {
                let (exit, out, err) = sandbox.capture(&["status", "--check"]);
                assert!(out.lines().count() == 1 && err.is_empty(), "{out}{err}");
                exit == code && out.starts_with(start)
            });
        };
        becomes(2, "unavailable: all 5 nodes are down; reads and writes of all keys fail. ");
        let up = sandbox.up();
        sandbox.succeed(&["set", "greeting", "hello"]);
        becomes(0, "healthy: one failure would stop nothing. 5 of 5 nodes voting, 1 key, ");
        until("the refusal of a wrong password", || {
            let wrong = sandbox.command("status --check").env("DYNAMO_PASSWORD", "no").output();
            let (code, out, _) = decode(wrong.unwrap());
            code == 3 && out.starts_with("unknown: ")
        });

        sandbox.succeed(&["kill", "5558"]);
        becomes(
            1,
            "degraded: node 5558 is down; one more failure could stop reads and writes of 54.4 %",
        );
        sandbox.succeed(&["set", "greeting", "again"]);
        until("the verdict above the table", || {
            let out = sandbox.succeed(&["status"]);
            out.starts_with("degraded: ") && out.contains(" start 5558`\nNODE ")
        });
        sandbox.succeed(&["kill", "5560"]);
        becomes(2, "unavailable: nodes 5558 and 5560 are down; reads and writes of 54.4 % of the");
        let (code, out, _) = sandbox.capture(&["status", "--check", "--json"]);
        let verdict: Value = serde_json::from_str(&out).unwrap();
        assert!(code == 2 && verdict["health"] == "unavailable", "{out}");
        let start = |id| sandbox.command("start").arg(id).stdout(Stdio::null()).spawn().unwrap();
        assert!(["5558", "5560"].map(start).iter_mut().all(|it| it.wait().unwrap().success()));
        becomes(0, "healthy: ");
        assert_eq!(up.stop(), 0);
    }
    assert_eq!(run(&["status", "--check", "--config", "missing.toml"]).0, 3);
}

#[test]
fn stop_shuts_down_single_nodes_and_up() {
    let sandbox = five_nodes("");
    let mut up = sandbox.up();
    let (notes, dir) = (sandbox.log("up"), sandbox.dir.path().canonicalize().unwrap());
    assert!(notes.contains(&format!("data directory: {}/data\n", dir.display())), "{notes}");
    assert!(
        notes.contains(&format!("web page: http://127.0.0.1:{}/\n", sandbox.http_port("5554")))
    );
    assert_eq!(up.lines.len(), IDS.len() + 2, "{:?}", up.lines);

    assert!(sandbox.succeed(&["stop", "5558"]).starts_with("node 5558 (pid "));
    assert_eq!(sandbox.states().iter().filter(|(_, state)| state == "down").count(), 1);
    assert_eq!(sandbox.capture(&["stop", "7"]).0, 2);
    sandbox.succeed(&["start", "5558"]);
    sandbox.succeed(&["pause", "5560"]);
    let out = sandbox.succeed(&["stop"]);
    assert_eq!(out.matches(") stopped\n").count(), IDS.len() + 1, "{out}");
    assert_eq!(up.child.0.try_wait().unwrap().unwrap().code(), Some(0));
    for id in IDS {
        let log = sandbox.read(&format!("data/{id}/log"));
        assert!(log.ends_with(" stopped\n") && !log.contains("second signal"), "{log}");
    }
    assert!(sandbox.succeed(&["stop"]).starts_with("nothing to stop in "));
}

#[test]
fn stop_signals_no_other_process() {
    let (sandbox, other) = (five_nodes(""), five_nodes(""));
    let mut up = sandbox.up();
    // Another cluster's file with this data directory, and this file with another directory.
    let data = sandbox.path("data");
    let (code, _, err) = other.capture(&["stop", "--data-dir", data.to_str().unwrap()]);
    assert!(code == 1 && err.contains("another configuration file"), "{err}");
    until("the running nodes", || {
        let (code, _, err) = sandbox.capture(&["stop", "--data-dir", "elsewhere"]);
        code == 1 && err.contains("5 nodes still running")
    });

    // Stale pid files name a process, which even has one of them open.
    let file = |name: &str| other.path("data").join(name);
    for id in ["5554", "5556"] {
        fs::create_dir_all(file(id)).unwrap();
    }
    let mut bystander = Command::new("cat");
    bystander.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut bystander =
        bystander.stderr(fs::File::create(file("5556/pid")).unwrap()).spawn().unwrap();
    for name in ["5554/pid", "5556/pid", "up.pid"] {
        fs::write(file(name), format!("{}\n", bystander.id())).unwrap();
    }
    let (code, _, err) = other.capture(&["stop"]);
    assert!(code == 1 && err.contains("node 5556 (pid ") && err.contains("got no signal"), "{err}");
    drop(bystander.stdin.take());
    assert_eq!(bystander.wait().unwrap().code(), Some(0));
    assert!(up.child.0.try_wait().unwrap().is_none());
    assert_eq!(up.stop(), 0);
}

#[test]
fn nodes_end_with_an_up_that_is_killed() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    drop(up);
    let running = |id| sandbox.path(&format!("data/{id}/pid")).exists();
    until("the end of all nodes", || !IDS.iter().any(running));
    // Files left by the killed `up` must not block a new one.
    assert_eq!(sandbox.up().stop(), 0);
}

#[test]
#[ignore = "long tier"]
fn hangup_stops_up_but_not_under_nohup() {
    let sandbox = five_nodes("");
    // The tests may themselves run under nohup, whose children ignore SIGHUP.
    let mut with_sighup = Command::new("env");
    with_sighup.arg("--default-signal=HUP").arg(env!("CARGO_BIN_EXE_dynamo")).arg("up");
    let mut up = sandbox.up_by(with_sighup.current_dir(sandbox.dir.path()));
    up.signal(Signal::SIGHUP);
    assert_eq!(up.child.exit_code(), Some(0));
    assert!(sandbox.log("up").contains("SIGHUP: stopping 5 nodes"));

    let mut command = Command::new("nohup");
    command.arg(env!("CARGO_BIN_EXE_dynamo")).arg("up").current_dir(sandbox.dir.path());
    let up = sandbox.up_by(&mut command);
    up.signal(Signal::SIGHUP);
    assert_eq!(sandbox.states(), IDS.map(|id| (id.into(), "serving".to_owned())));
    assert_eq!(up.stop(), 0);
    assert!(sandbox.log("up").contains("SIGTERM: stopping 5 nodes"));
}

#[test]
#[ignore = "long tier"]
fn a_node_without_a_quorum_is_not_ready_and_says_why() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let ready = || sandbox.get_with("5558", "/ready", "").unwrap();
    until("readiness", || ready() == (200, "ready\n".to_owned()));
    for id in ["5554", "5560", "5562"] {
        sandbox.succeed(&["kill", id]);
    }
    // Readiness must change without any client request.
    until("the loss of readiness", || {
        let (code, why) = ready();
        code == 503
            && why.starts_with("no quorum for ")
            && why.contains("node 5560 does not answer")
    });
    until("the reason in the status", || {
        let (code, out, _) = sandbox.capture(&["status"]);
        let mut rows = out.lines().filter(|line| line.starts_with("5558 "));
        code == 0
            && rows.any(|row| row.contains(" no quorum "))
            && out.contains("\n5558: no quorum for ")
    });
    // Start the nodes concurrently, because each may have to wait for the others.
    let start = |id| sandbox.command("start").arg(id).stdout(Stdio::null()).spawn().unwrap();
    let back = ["5554", "5560", "5562"].map(start);
    assert!(back.into_iter().all(|mut start| start.wait().unwrap().success()));
    until("the quorum", || ready().0 == 200);
    assert_eq!(up.stop(), 0);
}

#[test]
#[ignore = "long tier"]
fn resumed_node_reports_in_sync_only_after_catching_up() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let status = || {
        let (code, body) = sandbox.get_with("5558", "/status", "")?;
        let page: Value = serde_json::from_str(&body).unwrap();
        (code == 200).then(|| (page["level"].as_bool().unwrap(), page["rows"].as_u64().unwrap()))
    };
    until("the first anti-entropy pass", || status().is_some_and(|(in_sync, _)| in_sync));
    sandbox.succeed(&["pause", "5558"]);
    let (began, mut written) = (Instant::now(), 0);
    let mut client = TcpStream::connect(("127.0.0.1", sandbox.client_port("5554"))).unwrap();
    while written < 2_000 || began.elapsed() < Duration::from_secs(3) {
        let batch: String =
            (written..written + 100).map(|n| format!("SET away-{n} v\r\n")).collect();
        client.write_all(batch.as_bytes()).unwrap();
        let mut answers = [0; 5 * 100];
        client.read_exact(&mut answers).unwrap();
        assert_eq!(String::from_utf8_lossy(&answers), "+OK\r\n".repeat(100));
        written += 100;
    }
    sandbox.succeed(&["resume", "5558"]);
    let mut samples = Vec::new();
    until("the node to be in sync again", || {
        samples.extend(status());
        samples.last().is_some_and(|(in_sync, rows)| *in_sync && *rows > 0)
    });
    let (_, all) = *samples.last().unwrap();
    assert!(all > written / 5, "{all} of {written}");
    assert!(samples.iter().all(|(in_sync, rows)| !in_sync || *rows == all), "{samples:?}");
    assert_eq!(up.stop(), 0);
}

#[test]
fn log_is_rotated_and_reopened_on_sighup() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let file = |name: &str| sandbox.path("data/5556").join(name);
    let hang_up = |message| {
        sandbox.signal("5556", Signal::SIGHUP);
        until(message, || fs::read_to_string(file("log")).is_ok_and(|log| log.contains("SIGHUP")));
    };
    // Move the file, as logrotate does.
    fs::rename(file("log"), file("log.1")).unwrap();
    hang_up("the line in a new log");
    assert!(fs::read_to_string(file("log.1")).unwrap().contains("node 5556 is up"));

    let mut log = fs::OpenOptions::new().append(true).open(file("log")).unwrap();
    log.write_all(&vec![b'\n'; 5 << 20]).unwrap();
    hang_up("a line in the full log");
    until("the rotation of the full log", || file("log.old").exists() && file("log").exists());
    assert!(fs::metadata(file("log")).unwrap().len() < 1 << 20);
    assert_eq!(sandbox.states(), IDS.map(|id| (id.into(), "serving".to_owned())));
    assert_eq!(up.stop(), 0);
    assert!(fs::read_to_string(file("log")).unwrap().contains("stopped"));
}

#[test]
fn data_files_are_private() {
    let sandbox = five_nodes("");
    let data = sandbox.path("data");
    // Set the permissions that an earlier release used.
    fs::create_dir_all(data.join("5554/flow")).unwrap();
    fs::write(data.join("5554/flow/1.jsonl"), "").unwrap();
    for (path, mode) in [("5554", 0o755), ("5554/flow", 0o755), ("5554/flow/1.jsonl", 0o644)] {
        fs::set_permissions(data.join(path), PermissionsExt::from_mode(mode)).unwrap();
    }
    let up = sandbox.up();
    sandbox.succeed(&["set", "k", "v"]);
    let mut open: Vec<_> = IDS.map(|id| data.join(id.to_string())).into();
    let mut seen = 0;
    while let Some(path) = open.pop() {
        // Temporary files may disappear.
        let Ok(found) = fs::symlink_metadata(&path) else { continue };
        assert_eq!(found.permissions().mode() & 0o077, 0, "{}", path.display());
        seen += 1;
        if found.is_dir() {
            open.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    assert!(seen > 5 * 5, "{seen}");
    assert_eq!(up.stop(), 0);
}

#[test]
#[ignore = "long tier"]
fn get_escapes_values_on_a_terminal() {
    let sandbox = five_nodes("");
    let up = sandbox.up();
    let value = "\x1b]0;owned\x07 \"Grüße\"";
    sandbox.succeed(&["set", "k", value]);
    assert_eq!(sandbox.succeed(&["get", "k"]), format!("{value}\n"), "a pipe gets it as it is");
    let terminal = nix::pty::openpty(None, None).unwrap();
    let mut get = sandbox.command("get k");
    get.stdout(terminal.slave);
    let (code, _, err) = decode(get.output().unwrap());
    assert_eq!((code, err.as_str()), (0, ""));
    drop(get);
    let out = BufReader::new(fs::File::from(terminal.master)).lines().next().unwrap().unwrap();
    assert_eq!(out.trim_end(), r#""\x1b]0;owned\a \"Grüße\"""#);
    assert_eq!(up.stop(), 0);
}

#[test]
fn stale_pid_file_is_ignored() {
    let sandbox = five_nodes("");
    let dir = sandbox.path("data/5554");
    fs::create_dir_all(&dir).unwrap();
    // Write the pid of a running process that is not a node: this test.
    fs::write(dir.join("pid"), format!("{}\n", std::process::id())).unwrap();
    let (code, _, err) = sandbox.capture(&["kill", "5554"]);
    assert_eq!(code, 1);
    assert!(err.contains("node 5554 is not running"), "{err}");
    assert_eq!(sandbox.up().stop(), 0);
}

#[test]
fn port_in_use_is_named_before_anything_is_started() {
    let sandbox = five_nodes("");
    let _taken = TcpListener::bind(("127.0.0.1", sandbox.client_port("5558"))).unwrap();
    for command in [["up"].as_slice(), &["start", "5558"], &["node", "5558"]] {
        let (code, out, err) = sandbox.capture(command);
        assert_eq!((code, out.as_str()), (1, ""), "{command:?}");
        let port = sandbox.client_port("5558");
        let expected = format!(
            "the client address 127.0.0.1:{port} of node 5558 is in use by another process"
        );
        assert!(err.contains(&expected), "{err}");
    }
    assert!(!sandbox.path("data/5554/log").exists(), "a node was started");
}

#[test]
fn node_that_cannot_start_is_named_with_its_log() {
    let sandbox = five_nodes("");
    // A directory in place of the pid file makes the start fail.
    fs::create_dir_all(sandbox.path("data/5560/pid")).unwrap();
    let (code, out, err) = sandbox.capture(&["up"]);
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("node 5560 did not start: it exited with code 1"), "{err}");
    assert!(err.contains("data/5560/log") && err.contains("cannot claim data/5560/pid"), "{err}");
    assert_eq!(
        sandbox.states(),
        IDS.map(|id| (id.into(), "down".to_owned())),
        "other nodes are still running"
    );
}

#[test]
fn one_node_runs_in_the_foreground_and_stops_cleanly() {
    let log = runs_and_stops(&five_nodes(""));
    assert!(!log.contains("workers"), "{log}");
}

#[test]
fn systemd_is_notified_of_readiness_and_shutdown() {
    let mut sandbox = five_nodes("");
    let path = sandbox.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let decode = || {
        let mut state = [0; 64];
        let length = socket.recv(&mut state).unwrap();
        String::from_utf8(state[..length].to_vec()).unwrap()
    };
    sandbox.spawn("5554", sandbox.command("node 5554").env("NOTIFY_SOCKET", &path));
    until("a start that waits for the others", || sandbox.states()[0].1 == "starting");
    socket.set_nonblocking(true).unwrap();
    assert_eq!(socket.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    socket.set_nonblocking(false).unwrap();

    IDS[1..].iter().for_each(|id| sandbox.start(&id.to_string()));
    assert_eq!(decode(), "READY=1");
    // Only the first node is checked: the others may still be starting.
    assert_ne!(sandbox.states()[0].1, "starting");
    sandbox.signal("5554", Signal::SIGTERM);
    assert_eq!(decode(), "STOPPING=1");
    assert_eq!(sandbox.exit_code("5554"), Some(0));
}

#[test]
fn sighup_reloads_the_configuration() {
    let sandbox = five_nodes("");
    let path = sandbox.path("cluster.toml");
    let text = fs::read_to_string(&path).unwrap();
    let Process(node) =
        &mut Process::spawn(sandbox.command("node 5554").stderr(Stdio::piped())).unwrap();
    let mut log = BufReader::new(node.stderr.take().unwrap()).lines().map(Result::unwrap);
    log.find(|line| line.contains("node 5554 is up")).unwrap();
    let other = text.replace(LONG_DEADLINE, "").replacen("127.0.0.1", "127.0.0.9", 5);
    let files = [
        (text.clone(), "in force: nothing new"),
        (
            format!(
                "secret = \"s\"\npassword = \"p\"\ndeadline = \"3s\"\n[logging]\nlevel = \"warn\"\n{other}"
            ),
            "in force: addresses, secrets, passwords, log level; needs a restart: this node's own \
             addresses, deadline",
        ),
        (text.clone(), "in force: addresses, secrets, passwords, log level"),
        (
            format!("stop_timeout = \"7s\"\npatient_libraries = [\"mine\"]\n{text}"),
            "nothing new; needs a restart: stop_timeout, patient_libraries",
        ),
        ("deadline = 3 s".to_owned(), "not reloaded: cluster.toml:1:12"),
        (text.replace("5556", "5557"), "not reloaded: cluster.toml describes another cluster"),
    ];
    for (text, expected) in files {
        fs::write(&path, text).unwrap();
        send_signal(node.id(), Signal::SIGHUP);
        let line = log
            .find(|line| line.contains("was reloaded") || line.contains("not reloaded"))
            .unwrap();
        assert!(line.contains(expected), "{line}");
    }
    send_signal(node.id(), Signal::SIGTERM);
    assert!(node.wait().unwrap().success());
}

#[test]
fn node_with_workers_has_them_and_stops_cleanly() {
    let sandbox = five_nodes("workers = 3");
    let log = runs_and_stops(&sandbox);
    assert!(log.contains("keys are spread over 3 workers"), "{log}");
}

/// The test infers the sync method from the size of the commit log's first segment. The file ends
/// with its last write, and only direct I/O pads writes to whole blocks.
#[test]
#[ignore = "long tier"]
fn fdatasync_is_used_if_configured_and_keys_survive_a_switch() {
    let sandbox = five_nodes("sync_method = \"fdatasync\"");
    let up = sandbox.up();
    sandbox.succeed(&["set", "greeting", "hello"]);
    let unfilled = IDS
        .iter()
        .flat_map(|id| fs::read_dir(sandbox.path(&format!("data/{id}/store.log"))).unwrap())
        .map(|segment| segment.unwrap().metadata().unwrap().len())
        .filter(|bytes| !bytes.is_multiple_of(4096));
    assert!(unfilled.count() >= 2);

    for id in IDS {
        sandbox.succeed(&["kill", &id.to_string()]);
    }
    up.stop();
    sandbox.edit(|text| text.replace("sync_method = \"fdatasync\"", ""));
    let _up = sandbox.up();
    assert_eq!(sandbox.succeed(&["get", "greeting"]).trim(), "hello");
}

/// Starts and stops a node with each stop signal. Returns its startup logs.
fn runs_and_stops(sandbox: &LocalNodes) -> String {
    let mut logged = String::new();
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let Process(node) =
            &mut Process::spawn(sandbox.command("node 5554").stderr(Stdio::piped())).unwrap();
        let mut log = BufReader::new(node.stderr.take().unwrap());
        let mut line = String::new();
        while !line.contains("node 5554 is up") {
            line.clear();
            assert_ne!(log.read_line(&mut line).unwrap(), 0, "the node has ended");
            logged.push_str(&line);
        }
        assert!(line.contains(" INFO  5554 "), "{line}");
        send_signal(node.id(), Signal::SIGHUP);
        while !line.contains("SIGHUP: ") {
            line.clear();
            assert_ne!(log.read_line(&mut line).unwrap(), 0, "a hangup has ended the node");
        }
        let pid = sandbox.read("data/5554/pid");
        assert_eq!(pid.trim(), node.id().to_string());
        send_signal(node.id(), signal);
        let mut rest = String::new();
        log.read_to_string(&mut rest).unwrap();
        assert_eq!(node.wait().unwrap().code(), Some(0), "{rest}");
        assert!(rest.contains("stopped"), "{rest}");
        assert!(!sandbox.path("data/5554/pid").exists());
    }
    logged
}

#[test]
fn password_is_required_and_subcommands_send_it() {
    let sandbox = five_nodes("password = \"open sesame\"");
    let up = sandbox.up();
    assert!(up.lines.last().unwrap().contains("--askpass set greeting hello"));
    assert_eq!(sandbox.succeed(&["set", "k", "v"]), "OK\n");
    assert_eq!(sandbox.states()[0].1, "serving");
    let mut intruder = sandbox.command("status");
    intruder.env("DYNAMO_PASSWORD", "wrong");
    until("the refusal", || {
        let (code, out, _) = decode(intruder.output().unwrap());
        assert_eq!(code, 1, "{out}");
        out.contains("401 Unauthorized")
    });
    assert_eq!(up.stop(), 0);
}

#[test]
fn built_in_configuration_is_used_without_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let ask = |arguments: &[&str]| decode(dynamo(arguments).current_dir(&folder).output().unwrap());
    let (code, out, _) = ask(&["check-config"]);
    assert_eq!(code, 0);
    assert!(out.starts_with("the built-in cluster.toml is valid: 5 nodes"), "{out}");
    let (code, _, err) = ask(&["check-config", "--config", "named.toml"]);
    assert_eq!(code, 2, "a file that was named must be there");
    assert!(err.contains("named.toml: cannot be read"), "{err}");

    let (code, out, err) = ask(&["init"]);
    assert!(!err.contains("sha1"), "{err}");
    assert_eq!(code, 0);
    assert!(out.contains("wrote cluster.toml") && out.contains("dynamo up"), "{out}");
    let written = fs::read(folder.path().join("cluster.toml")).unwrap();
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster.toml");
    let shipped = fs::read_to_string(shipped).unwrap();
    let with_slots = shipped
        .replace("placement = \"sha1\"", "placement = \"slots\"")
        .replace("# groups = ", "groups = ");
    assert_eq!(written, with_slots.as_bytes());
    let (code, _, err) = ask(&["init"]);
    assert_eq!(code, 1);
    assert!(err.contains("cluster.toml already exists"), "{err}");
    assert_eq!(fs::read(folder.path().join("cluster.toml")).unwrap(), written);

    fs::create_dir_all(folder.path().join("old/5554")).unwrap();
    let (code, _, err) = ask(&["init", "--config", "old.toml", "--data-dir", "old"]);
    assert!(code == 0 && err.contains("\"sha1\" and has no key groups"), "{err}");
    let kept = fs::read_to_string(folder.path().join("old.toml")).unwrap();
    assert_eq!(kept, shipped, "the directories of the built-in cluster must still open");
}
