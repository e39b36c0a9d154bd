//! Backups of one moment, under transactions and node kills, and backups to standard output.

use crate::support::{LocalNodes, RespConnection, send_signal, strategy_tests, until};
use nix::sys::signal::Signal;
use simpledynamo_data::common::splitmix;
use std::{
    fs,
    io::{self, Read},
    process::{Child, Output, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

const FIVE: [&str; 5] = ["1", "2", "3", "4", "5"];
const THREE: [&str; 3] = ["1", "2", "3"];
const ACCOUNTS: u64 = 20;
/// The elements of each list at the start: a large one, a small paged one and a packed one.
const LISTS: [usize; 3] = [800, 100, 4];
const NAMES: u64 = 4;
/// Values of 16 KiB. They fill a backup's buffers, so that it blocks on a pipe that is not read.
const BALLAST: usize = 400;

fn element(number: usize) -> String {
    format!("{number:0400}")
}

fn cluster(ids: &[&'static str], replication: &str) -> LocalNodes {
    let mut nodes = LocalNodes::new(ids, replication);
    start_and_fill(&mut nodes, ids);
    nodes
}

/// Starts the nodes, and stores the keys of the load.
pub(crate) fn start_and_fill(nodes: &mut LocalNodes, ids: &[&'static str]) {
    ids.iter().for_each(|id| nodes.start(id));
    nodes.wait_in_sync();
    let mut client = nodes.connect(ids[0]);
    let mut first = 0;
    for (list, count) in LISTS.into_iter().enumerate() {
        client.fill(&format!("RPUSH list{list}"), count, |number| element(first + number));
        first += count;
    }
    (0..ACCOUNTS).for_each(|account| client.ok(&format!("SET account{account} 500")));
    (0..BALLAST).for_each(|key| client.ok(&format!("SET ballast{key} {}", "x".repeat(16 << 10))));
    client.ok("SET name0 v");
}

/// Runs one random transfer, move or rename. Its outcome does not matter.
fn transact(client: &mut RespConnection, seed: &mut u64) -> io::Result<()> {
    let [kind, one, step] = [3, 1 << 32, 2].map(|limit| splitmix::next(seed) % limit);
    let pair = |count| (one % count, (one + 1 + step) % count);
    let commands = match (kind, pair(ACCOUNTS), pair(LISTS.len() as u64), pair(NAMES)) {
        (0, (from, to), ..) => format!("MULTI,DECRBY account{from} 7,INCRBY account{to} 7,EXEC"),
        (1, _, (from, to), _) => format!("LMOVE list{from} list{to} LEFT RIGHT"),
        (.., (from, to)) => format!("RENAME name{from} name{to}"),
    };
    commands
        .split(',')
        .try_for_each(|command| client.try_ask(&Vec::from_iter(command.split(' '))).map(drop))
}

#[derive(Default)]
pub(crate) struct Load {
    is_stopped: AtomicBool,
    done: AtomicU64,
}

impl Load {
    /// Runs transactions at one node after another, each until its connection breaks.
    pub(crate) fn run(&self, ports: &[u16], first: usize) {
        let mut seed = first as u64;
        for port in ports.iter().cycle().skip(first) {
            let mut client = RespConnection::try_to(*port).ok();
            for _ in 0..200 {
                if self.is_stopped.load(Relaxed) {
                    return;
                }
                if client.as_mut().is_none_or(|client| transact(client, &mut seed).is_err()) {
                    break;
                }
                self.done.fetch_add(1, Relaxed);
            }
        }
    }

    pub(crate) fn wait_for_progress(&self) {
        let before = self.done.load(Relaxed);
        until("transactions", || self.done.load(Relaxed) > before + 20);
    }
}

/// Stops the load, also if the test panics.
pub(crate) struct LoadGuard<'a>(pub(crate) &'a Load);

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
    }
}

fn spawn(nodes: &LocalNodes, line: &str) -> Child {
    nodes.command(line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Starts a backup to standard output, runs `meanwhile` once it has begun to write, and lets it end.
fn piped_backup(nodes: &mut LocalNodes, meanwhile: impl FnOnce(&mut LocalNodes)) -> Output {
    let (mut backup, mut head) = (spawn(nodes, "backup -"), Vec::new());
    backup.stdout.as_mut().unwrap().take(1).read_to_end(&mut head).unwrap();
    meanwhile(nodes);
    let mut output = backup.wait_with_output().unwrap();
    output.stdout.splice(..0, head);
    output
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Restores a backup into an emptied node, and checks the invariants of the load.
pub(crate) fn check(target: &LocalNodes, backup: &[u8], what: &str) {
    fs::write(target.path("backup.rdb"), backup).unwrap();
    let mut client = target.connect("1");
    client.ok("FLUSHALL");
    let (code, text) = target.output("restore backup.rdb");
    assert_eq!(code, 0, "{what}: {text}");
    let balance = |account| client.ask(&format!("GET account{account}")).parse::<i64>().unwrap();
    assert_eq!((0..ACCOUNTS).map(balance).sum::<i64>(), 10_000, "{what}");
    let lists = (0..LISTS.len()).flat_map(|list| client.lines(&format!("LRANGE list{list} 0 -1")));
    let mut elements = Vec::from_iter(lists);
    elements.sort();
    assert!(elements == Vec::from_iter((0..LISTS.iter().sum()).map(element)), "{what}: elements");
    assert_eq!(client.lines("KEYS name*").len(), 1, "{what}");
    assert_eq!(client.lines("KEYS ballast*").len(), BALLAST, "{what}");
}

/// `BACKUPS` sets the number of backups.
fn trial(replication: &str) {
    let backups = std::env::var("BACKUPS").map_or(4, |count| count.parse().unwrap());
    let (mut nodes, target) = (cluster(&FIVE, replication), LocalNodes::single(""));
    let (load, ports) = (&Load::default(), &FIVE.map(|id| nodes.client_port(id)));
    thread::scope(|scope| {
        let _guard = LoadGuard(load);
        (0..4).for_each(|first| drop(scope.spawn(move || load.run(ports, first))));
        for round in 0..backups {
            let victim = FIVE[round % FIVE.len()];
            let moment = ["never", "before", "while reading", "at the start"][round % 4];
            if moment == "before" {
                nodes.kill(victim);
            }
            load.wait_for_progress();
            let (output, backup) = if moment == "while reading" {
                let output = piped_backup(&mut nodes, |nodes| {
                    nodes.kill(victim);
                    load.wait_for_progress();
                });
                (output.clone(), output.stdout)
            } else {
                let backup = spawn(&nodes, "backup all.rdb");
                if moment == "at the start" {
                    let partial = nodes.path("all.rdb.partial");
                    until("the backup", || partial.exists() || partial.with_extension("").exists());
                    nodes.kill(victim);
                }
                let (output, file) = (backup.wait_with_output(), nodes.path("all.rdb"));
                let backup =
                    fs::read(&file).and_then(|bytes| fs::remove_file(file).map(|()| bytes));
                (output.unwrap(), backup.unwrap_or_default())
            };
            let what = format!("{replication}, backup {round}, node {victim} is killed {moment}");
            assert!(output.status.success(), "{what}: {}", stderr(&output));
            assert!(!stderr(&output).contains("not point-in-time"), "{what}");
            if moment != "never" {
                nodes.start(victim);
            }
            check(&target, &backup, &what);
            println!("{what}: correct");
            nodes.wait_in_sync();
        }
    });
}

strategy_tests!(backups_are_of_one_moment, trial, long, long);

#[test]
#[ignore = "long tier"]
fn after_the_loss_of_its_snapshots_a_file_starts_again_and_a_pipe_fails() {
    let (mut nodes, target) = (cluster(&THREE, "quorum"), LocalNodes::single(""));
    let restart_two = |nodes: &mut LocalNodes| {
        for id in ["1", "2"] {
            nodes.kill(id);
            nodes.start(id);
        }
        nodes.wait_in_sync();
    };
    let output = piped_backup(&mut nodes, restart_two);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("have lost their snapshots"), "{}", stderr(&output));
    fs::write(nodes.path("part.rdb"), output.stdout).unwrap();
    assert!(nodes.run("verify part.rdb").is_err());

    let backup = spawn(&nodes, "backup all.rdb --rate 2MiB");
    let partial = nodes.path("all.rdb.partial");
    until("the first part", || partial.metadata().is_ok_and(|file| file.len() > 0));
    send_signal(backup.id(), Signal::SIGSTOP);
    restart_two(&mut nodes);
    send_signal(backup.id(), Signal::SIGCONT);
    let output = backup.wait_with_output().unwrap();
    assert!(output.status.success() && stderr(&output).contains("starts again"), "{output:?}");
    check(&target, &fs::read(nodes.path("all.rdb")).unwrap(), "after a restart");
}

#[test]
#[ignore = "long tier"]
fn a_backup_says_when_it_is_not_point_in_time() {
    let nodes = cluster(&THREE, "quorum");
    let output = spawn(&nodes, "backup - --no-snapshot").wait_with_output().unwrap();
    let note = "not point-in-time, because --no-snapshot";
    assert!(output.status.success() && stderr(&output).contains(note), "{}", stderr(&output));
    check(&LocalNodes::single(""), &output.stdout, "without a snapshot");
}
