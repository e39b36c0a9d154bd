//! Mistakes in setting up a cluster, and the advice that they get.

use crate::one_node::{OneNode, run_in, until};
use std::fs;

#[test]
fn the_same_file_from_another_directory_starts_no_empty_cluster() {
    let node = OneNode::configure("").start();
    let (other, config) = (tempfile::tempdir().unwrap(), node.path().join("cluster.toml"));
    let advice = format!("add --data-dir {}", node.path().join("data").display());
    for (command, expected) in
        [(&["up"][..], 2), (&["start", "1"], 2), (&["node", "1"], 2), (&["kill", "1"], 1)]
    {
        let arguments = [command, &["--config", config.to_str().unwrap()]].concat();
        let (code, text) = run_in(other.path(), &arguments);
        assert!(code == expected && text.contains(&advice), "{command:?}: {code}, {text}");
        assert!(!other.path().join("data").exists(), "{command:?}");
    }
}

#[test]
fn errors_advise_only_what_exists() {
    let node = OneNode::configure("").start();
    for command in ["ACL SAVE", "ACL LOAD"] {
        let text = node.ask_text(command);
        assert!(text.contains("`users`") && !text.contains("REWRITE"), "{text}");
    }
    for command in ["CONFIG SET maxmemory 1", "CONFIG SET databases 2", "CONFIG REWRITE"] {
        let text = node.ask_text(command);
        assert!(text.starts_with("-ERR") && !text.contains("cluster.toml"), "{text}");
    }
    assert!(node.ask_text("CONFIG SET proto-max-bulk-len 1").contains("`value_bytes`"));
}

#[test]
fn client_certificates_are_required_at_every_port_and_refusals_are_logged() {
    let made = tempfile::tempdir().unwrap();
    let (_, advice) = run_in(made.path(), &["init", "--tls", "--nodes", "127.0.0.1"]);
    assert!(advice.contains("with tls/authority.pem, tls/node.pem and tls/node.key,"), "{advice}");
    let tls = made.path().join("tls").display().to_string();
    let table = format!(
        "[tls]\ncertificate = \"{tls}/node.pem\"\nkey = \"{tls}/node.key\"\n\
         authority = \"{tls}/authority.pem\"\nclient_certificates = true"
    );
    let node = OneNode::configure(&table).start();
    until("an answer by http", || node.run(&["status"]).1.contains("serving"));
    // Without the key, a command shows no certificate.
    let config = fs::read_to_string(node.path().join("cluster.toml")).unwrap();
    fs::write(node.path().join("keyless.toml"), config.replace("node.key", "none")).unwrap();
    let refusals = || {
        let log = fs::read_to_string(node.path().join("log")).unwrap();
        log.matches("failed: peer sent no certificates").count()
    };
    until("a refusal by http", || {
        let (_, text) = node.run(&["status", "--config", "keyless.toml"]);
        assert!(!text.contains("serving"), "{text}");
        refusals() > 0
    });
}
