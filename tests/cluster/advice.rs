//! The advice of `status`, followed literally, leads from each fault to a healthy cluster.

use crate::{
    ring_changes::{KEYS, check_keys, join, refused, status, write_keys},
    seeds::by_scale,
    support::{LONG_PAUSE, LocalNodes, WAIT_TIMEOUT, retry, until},
};
use std::{
    fs,
    io::Read,
    process::{Child, Command, Stdio},
};

const IDS: [&str; 3] = ["1", "2", "3"];
/// Begins the part of the advice that gives a host up.
const IF_LOST: &str = "if its host is lost for good";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Dead,
    Wiped,
    Damaged,
    Full,
}

/// Moves a stopped node's directory to a nearly full tmpfs, which lasts until the result is dropped.
/// The free space must stay below 50 MiB. A kill can leave an unfinished log segment of up to
/// 64 MiB, which the next start would remove, so it is removed first.
fn fill_disk(nodes: &LocalNodes, id: &str) -> Child {
    let script = r#"mkdir "disk$0" && mount -t tmpfs -o size=400M tmpfs "disk$0" && mv "data/$0" "disk$0" &&
        ln -s "/proc/$$/cwd/disk$0/$0" "data/$0" && rm -f "data/$0"/store.log/*.new &&
        free=$(df --output=avail "disk$0" | tail -n 1) &&
        fallocate -l "$((free - 32000))K" "data/$0/ballast" && echo && read -r _"#;
    let mut helper = Command::new("unshare");
    helper.args(["--mount", "--map-root-user", "sh", "-c", script, id]).current_dir(&nodes.dir);
    let mut helper = helper.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    helper.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    helper
}

/// The subcommands that a text quotes.
fn commands(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).map(|line| line.split_once(' ').unwrap().1)
}

fn follow(nodes: &LocalNodes, text: &str) {
    if let Some(rest) = text.strip_prefix("free disk space at node ") {
        // The node may not have noticed the first removal yet.
        let _ = fs::remove_file(nodes.path(&format!("data/{}/ballast", &rest[..1])));
    }
    for command in commands(text) {
        println!("{command}");
        // The advised hour would hide a wait that never ends. On a busy host, `accept-loss` refuses
        // while a node answers too slowly.
        nodes.until(&command.replace("--wait 1h", "--wait 120s"), |_| true);
    }
}

/// Follows the advice until the cluster is healthy. Like a person, it acts only on a lasting advice.
fn follow_until_healthy(nodes: &LocalNodes) {
    let mut before = String::new();
    retry(WAIT_TIMEOUT, LONG_PAUSE, || {
        let (code, verdict) = nodes.output("status --check");
        if code == 0 {
            return Ok(());
        }
        let advice = verdict.split_once("Next: ").unwrap().1.split(IF_LOST).next().unwrap();
        if std::mem::replace(&mut before, advice.to_owned()) == advice {
            println!("{verdict}");
            follow(nodes, advice);
        }
        Err(verdict)
    });
}

fn filled(replication: &str) -> LocalNodes {
    let nodes = LocalNodes::new(&IDS, replication).started();
    write_keys(&nodes, "1", 0);
    nodes.client("1").fill("HSET large", 3_000, |n| format!("{n} {n:0200}"));
    until("all replicas have the same rows", || {
        let rows = IDS.map(|id| nodes.client(id).ask("DYNAMO LOCAL"));
        rows.iter().all(|it| *it == rows[0])
    });
    nodes.wait_in_sync();
    nodes
}

#[track_caller]
fn check_data(nodes: &LocalNodes) {
    check_keys(nodes, "1", 0);
    assert_eq!(nodes.client("1").lines("HVALS large").len(), 3_000);
}

fn recovers(replication: &str, faults: &[Fault], is_moving: bool) {
    println!("{replication}, {faults:?}, moving: {is_moving}");
    // The disks must outlast the nodes, which are found by their pid files.
    let mut disks = Vec::new();
    let mut nodes = filled(replication);
    if is_moving {
        join(&mut nodes, "4");
        nodes.run("ring add 4 --yes").unwrap();
    }
    IDS.iter().take(faults.len()).for_each(|id| nodes.kill(id));
    for (id, fault) in IDS.iter().zip(faults) {
        match fault {
            Fault::Dead => {}
            Fault::Wiped => nodes.wipe(id),
            Fault::Damaged => nodes.damage(id),
            Fault::Full => disks.push(fill_disk(&nodes, id)),
        }
    }
    assert_eq!(status(&nodes)["change"].is_string(), is_moving);
    assert_ne!(nodes.output("status --check").0, 0);
    follow_until_healthy(&nodes);
    assert!(IDS.iter().all(|id| !nodes.path(&format!("data/{id}/ballast")).exists()));
    nodes.until("ring status", |it| it.contains("no change is running"));
    check_data(&nodes);
}

#[test]
#[ignore = "long tier"]
fn leads_from_two_lost_disks_to_healthy() {
    for replication in by_scale(&["chain"][..], &["chain", "quorum"]) {
        recovers(replication, &[Fault::Wiped, Fault::Damaged], false);
    }
}

fn recovers_from_every_state(replication: &str) {
    let kinds = [Fault::Dead, Fault::Wiped, Fault::Damaged, Fault::Full];
    for is_moving in [false, true] {
        for (at, first) in kinds.into_iter().enumerate() {
            recovers(replication, &[first], is_moving);
            kinds[at..]
                .iter()
                .for_each(|second| recovers(replication, &[first, *second], is_moving));
        }
    }
}

#[test]
#[ignore = "takes minutes, and needs user namespaces: `.ci/run advice`"]
fn manual_leads_from_every_state_to_healthy_with_quorums() {
    recovers_from_every_state("quorum");
}

#[test]
#[ignore = "takes minutes, and needs user namespaces: `.ci/run advice`"]
fn manual_leads_from_every_state_to_healthy_with_chains() {
    recovers_from_every_state("chain");
}

#[test]
#[ignore = "long tier"]
fn leads_past_a_lost_host_and_a_lost_disk_and_allows_a_partial_backup() {
    let mut nodes = filled("quorum");
    nodes.kill("3");
    nodes.wipe("2");
    nodes.start("2");
    nodes.until("status", |it| it.contains(IF_LOST));
    // A short deadline ends the wait for the users and settings.
    let config = nodes.read("cluster.toml");
    let config = config.replace(crate::support::LONG_DEADLINE, "deadline = \"1s\"\n");
    fs::write(nodes.path("short.toml"), config).unwrap();
    let (code, text) = nodes.output("backup some.rdb --partial --config short.toml");
    assert!(code == 0 && text.contains(&format!("{} keys in", KEYS + 1)), "{text}");
    assert!(text.contains("possibly stale or missing: 100.0 % of the keys"), "{text}");
    refused(&nodes, "backup some.rdb --partial", "replaces no file");

    let status = nodes.until("status", |it| it.contains(IF_LOST));
    follow(&nodes, status.lines().next().unwrap().split_once(IF_LOST).unwrap().1);
    check_data(&nodes);
}

#[test]
#[ignore = "long tier"]
fn brings_the_keys_of_a_returning_node_back_after_a_forced_loss() {
    let mut nodes = filled("chain");
    nodes.kill("3");
    for id in ["1", "2"] {
        nodes.wipe(id);
    }
    for id in ["1", "2"] {
        nodes.run(&format!("start {id} --no-wait")).unwrap();
        nodes.run(&format!("stop {id}")).unwrap();
        refused(&nodes, &format!("accept-loss {id}"), "3 (down)");
        nodes.run(&format!("accept-loss {id} --force")).unwrap();
        nodes.start(id);
    }
    assert_eq!(nodes.client("1").ask("DBSIZE"), ":0");
    nodes.client("1").ok("SET key:0 newer");
    nodes.start("3");
    let status = nodes.wait_in_sync();
    follow(&nodes, status.lines().find(|line| line.contains("store.kept-")).unwrap());
    assert_eq!(nodes.client("1").ask("GETSET key:0 0-0"), "newer");
    check_data(&nodes);
}
