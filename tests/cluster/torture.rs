//! `dynamo check` and `dynamo torture` from the command line.
//!
//! The torture tests run five real processes for some seconds, with every kind of fault at least
//! once. They always check safety, and check timeouts unless the host was measured to stall.

use crate::{
    cores::Cores,
    seeds,
    support::{decode, dynamo, strategy_tests},
};
use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};

/// At full scale a cluster shares its two cores with no other cluster of this kind.
fn take_cores() -> Cores {
    Cores::take(seeds::by_scale(1, 2))
}

fn check(input: &str) -> (i32, String, String) {
    let mut command = dynamo(&["check", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    decode(child.wait_with_output().unwrap())
}

fn example() -> String {
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/history.jsonl")).unwrap()
}

#[test]
fn example_history_is_linearizable() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/history.jsonl");
    let (code, out, err) = decode(dynamo(&["check", file]).output().unwrap());
    assert_eq!(code, 0, "{out}{err}");
    assert!(out.starts_with("linearizable: 8 operations on 2 keys\n"), "{out}");
    assert!(out.contains("6 replies, 1 not applied, 1 unknown"), "{out}");
}

#[test]
fn a_violation_is_shown_as_a_timeline() {
    // Remove the increment with an unknown outcome, which alone explains the value 2.
    let wrong: String = example()
        .lines()
        .filter(|line| !line.contains("Unknown"))
        .map(|line| format!("{line}\n"))
        .collect();
    let (code, out, err) = check(&wrong);
    assert_eq!(code, 1, "{out}{err}");
    assert!(out.starts_with("NOT linearizable"), "{out}");
    assert!(out.contains("client 3") && out.contains("GET → \"2\"") && out.contains('├'), "{out}");
}

#[test]
fn history_that_depends_on_a_clock_is_not_decided() {
    let (code, out, err) = check(
        r#"{"client":1,"key":"x","command":{"Ttl":"Seconds"},"call":0,"returned":1,"outcome":{"Reply":{"Int":-2}}}"#,
    );
    assert_eq!(code, 1, "{out}{err}");
    assert!(out.starts_with("not decided") && err.contains("not decided"), "{out}{err}");
}

#[test]
fn a_parse_error_names_its_line() {
    let whole = example();
    let second = format!("{}\n{{\"client\":1}}\n", whole.lines().next().unwrap());
    let backwards =
        whole.replace("\"returned\":900", "\"returned\":1").replace("\"call\":0", "\"call\":2");
    let long = "x".repeat(16 * 1024 * 1024 + 2);
    for (input, what) in [
        (second.as_str(), "standard input, line 2: invalid operation: missing field `key`"),
        (backwards.as_str(), "standard input, line 1: returned before it was called"),
        (long.as_str(), "standard input, line 1: longer than"),
        ("\n\n", "standard input has no operations"),
    ] {
        let (code, out, err) = check(input);
        assert_eq!((code, out.as_str()), (2, ""), "{what}: {err}");
        assert!(err.contains(what), "{what}: {err}");
    }
    let (code, _, err) = decode(dynamo(&["check", "no/such/file"]).output().unwrap());
    assert!(code == 2 && err.contains("no/such/file cannot be read"), "{code} {err}");
}

/// The negative control of `dynamo torture`. The option that it needs exists only in debug builds.
#[cfg(debug_assertions)]
#[test]
#[ignore = "long tier"]
fn lost_acknowledged_writes_are_detected() {
    let _cores = take_cores();
    let dir = tempfile::tempdir().unwrap();
    let mut command = small_torture("0.02", seeds::of_commit());
    // A busy host completes only a few hundred operations, and a lost write shows only if its key
    // is read before the next write.
    command.args(["--faults", "pause", "--lose-one-in", "3"]).env("TMPDIR", dir.path());
    let (code, out, err) = decode(command.output().unwrap());
    assert_eq!(code, 1, "{out}{err}");
    assert!(out.contains("NOT linearizable") && out.contains('├'), "{out}");
    assert!(
        out.contains("\nverdict       FAILED: ") && err.contains("are not linearizable"),
        "{out}{err}"
    );
    let kept = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
    assert!(err.contains(kept.to_str().unwrap()), "the directory is not named: {err}");
    let slice = kept.join("slice-0.jsonl");
    let (code, out, _) = decode(dynamo(&["check", slice.to_str().unwrap()]).output().unwrap());
    assert!(code == 1 && out.starts_with("NOT linearizable"), "{out}");
}

strategy_tests!(every_fault_is_linearizable, |it| torture(it, "sha1", "0"), long, long);

#[test]
#[ignore = "long tier"]
fn shards_and_slots_under_every_kind_of_fault_stay_linearizable() {
    torture("quorum", "slots", "2");
}

/// This seed delays one node by 45 ms for more than 3 s. The node stays in its chains, and
/// contending transactions must wait for it without being refused.
#[test]
#[ignore = "long tier"]
fn transactions_behind_a_slow_node_stay_atomic_and_are_not_refused() {
    let _cores = take_cores();
    let dir = tempfile::tempdir().unwrap();
    let mut command = small_torture("0.02", 20_279);
    command.args(["--replication", "chain", "--faults", "delay"]);
    let (code, out, err) = decode(command.env("TMPDIR", dir.path()).output().unwrap());
    assert_eq!(code, 0, "{out}{err}");
}

fn small_torture(minutes: &str, seed: u64) -> Command {
    let mut command = dynamo(&["torture", "--clients", "8", "--keys", "30", "--excuse-stalls"]);
    command.args(["--minutes", minutes, "--seed", &seed.to_string()]);
    command
}

fn torture(replication: &str, placement: &str, workers: &str) {
    let _cores = take_cores();
    let dir = tempfile::tempdir().unwrap();
    let record = dir.path().join("history.jsonl");
    let mut command = small_torture("0.1", seeds::of_commit());
    command.args(["--replication", replication, "--placement", placement, "--workers", workers]);
    command.env("TMPDIR", dir.path()).arg("--record").arg(&record);
    let (code, out, err) = decode(command.output().unwrap());
    assert_eq!(code, 0, "{out}{err}");
    assert!(
        out.contains("\nverdict       linearizable, nothing lost, three replicas equal"),
        "{out}"
    );
    assert!(out.contains(&format!(", placement {placement}, ")), "{out}");
    for fault in
        ["kill", "pause", "partition, both ways", "partition, outward", "partition, inward"]
            .into_iter()
            .chain(["delay", "cut"])
    {
        assert!(out.contains(&format!("\n  {fault} ")), "{fault} was not injected:\n{out}");
    }
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--map-root-user", "mount", "-t", "tmpfs", "tmpfs"]).arg(dir.path());
    let can_mount = unshare.output().is_ok_and(|output| output.status.success());
    assert_eq!(out.contains("\n  nearly full disk "), can_mount, "{out}");
    for event in [
        "starts with a pipelining client",
        "pipelined commands refused with LOADING",
        "clients that vanished in BLPOP",
        "hostile scripts rejected",
        "large lists renamed",
        "rounds of pipelines checked",
    ] {
        assert!(out.contains(event), "no {event}:\n{out}");
    }
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["history.jsonl"], "only the requested file may remain");
    let (code, out, err) = decode(dynamo(&["check", record.to_str().unwrap()]).output().unwrap());
    assert!(code == 0 && out.starts_with("linearizable: "), "{out}{err}");
}
