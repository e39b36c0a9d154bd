//! The commands for orchestrators: `probe`, and `node --join-if-new`. The trial `kubernetes` in
//! tests/external/containers also covers host names.

use crate::support::{LocalNodes, run_in, until};
use nix::sys::signal::Signal;

#[track_caller]
fn fails(nodes: &LocalNodes, line: &str, code: i32, reason: &str) {
    let (found, text) = nodes.output(line);
    assert!(found == code && text.contains(reason), "{line}: {found}, {text}");
}

#[test]
fn probes_use_the_password_and_the_client_certificate_of_the_configuration() {
    let made = tempfile::tempdir().unwrap();
    assert_eq!(run_in(made.path(), &["init", "--tls"]).0, 0);
    let tls = made.path().join("tls").display().to_string();
    let settings = format!(
        "password = \"right\"\n[tls]\ncertificate = \"{tls}/node.pem\"\nkey = \"{tls}/node.key\"\n\
         authority = \"{tls}/authority.pem\"\nclient_certificates = true"
    );
    let mut nodes = LocalNodes::configure(&[1, 2, 3], &settings);
    fails(&nodes, "probe health 1", 1, "node 1 does not answer at 127.0.0.1:");
    fails(&nodes, "probe health 4", 2, "the node ids are 1, 2, 3");
    fails(&nodes, "probe health", 2, "give the node's id");
    fails(&nodes, "node", 2, "give the node's id");

    nodes.start("1");
    nodes.until("probe health 1", |text| text == "ok\n");
    fails(&nodes, "probe ready 1 --timeout 60s", 1, "node 1: ");
    fails(&nodes, "probe in-sync 1 --timeout 60s", 1, "node 1: ");
    nodes.start("2");
    nodes.start("3");
    nodes.until("probe ready 1", |text| text.starts_with("ready\n"));
    nodes.until("probe in-sync 1", |text| text == "in sync\n");

    nodes.edit(|text| text.replace("right", "wrong"));
    fails(&nodes, "probe in-sync 1 --timeout 60s", 1, "DYNAMO_PASSWORD");
    assert_eq!(nodes.run("probe health 1 --timeout 60s").unwrap(), "ok\n");
    nodes.signal("1", Signal::SIGSTOP);
    until("the probe times out", || {
        let (code, text) = nodes.output("probe health 1 --timeout 100ms");
        code == 1 && text.contains("timed out after 100ms")
    });
}

#[test]
fn one_command_line_founds_a_cluster_joins_it_and_restarts_it() {
    let mut nodes = LocalNodes::configure(&[1, 2, 3], "");
    let start = |nodes: &mut LocalNodes, ids: &[&str]| {
        ids.iter().for_each(|id| nodes.start_with(id, "--join-if-new"));
        ids.iter().for_each(|id| nodes.await_log(id, "is up"));
        nodes.wait_in_sync();
    };
    start(&mut nodes, &["1", "2", "3"]);
    assert!(nodes.get("1", "/status").contains("\"ring_epoch\":0"));

    nodes.add_table("4");
    fails(&nodes, "node 4", 2, "a new node must start with --join");
    start(&mut nodes, &["4"]);
    nodes.until("ring status", |text| text.contains("joined"));
    nodes.until("probe ready 4", |_| true);

    // No seed answers the first node that returns.
    let all = ["4", "3", "2", "1"];
    nodes.until("status --json", |text| !text.contains("\"ring_epoch\": 0"));
    all.iter().for_each(|id| nodes.kill(id));
    for id in all {
        nodes.start_with(id, "--join-if-new");
        nodes.until(&format!("probe health {id}"), |_| true);
    }
    nodes.wait_in_sync();
}
