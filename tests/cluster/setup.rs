//! Mistakes in setting up a cluster, and the advice in their errors.

use crate::support::{LocalNodes, run_in, runtime, until};
use simpledynamo::{
    config::{Address, Cluster, Environment},
    tls::{self, Dialer, TlsFiles},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[test]
fn the_same_file_from_another_directory_starts_no_empty_cluster() {
    let node = LocalNodes::single("");
    let (other, config) = (tempfile::tempdir().unwrap(), node.path("cluster.toml"));
    let advice = format!("add --data-dir {}", node.path("data").display());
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
fn init_warns_that_two_hosts_get_one_replica() {
    let dir = tempfile::tempdir().unwrap();
    let (code, text) = run_in(dir.path(), &["init", "--nodes", "10.0.0.1,10.0.0.2"]);
    assert!(code == 0 && text.contains("warning") && text.contains("replicas = 1"), "{text}");
}

#[test]
fn the_file_for_hosts_names_its_own_number_of_nodes() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(run_in(dir.path(), &["init", "--nodes", "10.0.0.1,10.0.0.2,10.0.0.3"]).0, 0);
    let text = std::fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
    assert!(text.starts_with("# A cluster of 3 nodes.") && !text.contains("five"), "{text}");
}

#[test]
fn errors_advise_only_what_exists() {
    let node = LocalNodes::single("");
    let text = node.connect("1").ask("ACL LOAD");
    assert!(text.contains("`users`") && !text.contains("REWRITE"), "{text}");
    for command in ["CONFIG SET maxmemory 1", "CONFIG SET databases 2", "CONFIG REWRITE"] {
        let text = node.connect("1").ask(command);
        assert!(text.starts_with("-ERR") && !text.contains("cluster.toml"), "{text}");
    }
    assert!(node.connect("1").ask("CONFIG SET proto-max-bulk-len 1").contains("`value_bytes`"));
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
    let mut node = LocalNodes::configure(&[1], &format!("replicas = 1\n{table}"));
    node.start("1");
    let config = Cluster::load(&node.path("cluster.toml"), &Environment::default()).unwrap();
    let files = config.tls.unwrap();
    let with = Dialer::load(&files).unwrap();
    // Without the key, a dialer presents no certificate.
    let without = Dialer::load(&TlsFiles { key: "none".into(), ..files }).unwrap();
    let refusals = || node.log("1").matches("failed: peer sent no certificates").count();
    let ports = [
        (config.nodes[0].http, "GET /health HTTP/1.0\r\n\r\n"),
        (config.nodes[0].client, "PING\r\n"),
    ];
    for (address, request) in ports {
        until("an answer", || answers(&with, address, request));
        let before = refusals();
        assert!(!answers(&without, address, request), "{address}");
        until("the log line", || refusals() > before);
    }
}

/// Whether a request over TLS gets a response. It connects directly, because a `dynamo` subcommand
/// would time out on a busy host.
fn answers(dialer: &Dialer, address: Address, request: &str) -> bool {
    let ask = async {
        let mut stream = tls::connect(Some(dialer), address).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    runtime().block_on(ask).is_ok()
}
