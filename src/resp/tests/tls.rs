//! TLS on the client port.

use super::*;
use simpledynamo_actors::settings::address::{Address, Host};
use simpledynamo_config::tls::{self, Dialer, MaybeTlsStream, TlsFiles, TlsPorts, authority};
use std::path::Path;

/// Creates a certificate authority and a node certificate.
fn files(folder: &Path) -> TlsFiles {
    let tls = folder.join("tls");
    authority::create(&tls, &[Host::read("127.0.0.1").unwrap()]).unwrap();
    TlsFiles {
        certificate: tls.join(tls::files::CERTIFICATE),
        key: tls.join(tls::files::KEY),
        authority: tls.join(tls::files::AUTHORITY),
        client_certificates: false,
        plain: false,
        hosts: Vec::new(),
    }
}

async fn server(files: &TlsFiles) -> TestServer {
    let acceptors = TlsPorts::load(files).unwrap();
    TestServer::start(ClientSettings { tls: Some(acceptors.clients), ..settings() }).await
}

async fn connect(address: SocketAddr, files: &TlsFiles) -> std::io::Result<MaybeTlsStream> {
    tls::connect(Some(&Dialer::load(files).unwrap()), Address::from(address)).await
}

#[actix::test]
async fn a_long_pipeline_is_answered_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let files = files(folder.path());
    let server = server(&files).await;
    let (mut replies, mut requests) =
        tokio::io::split(connect(server.address, &files).await.unwrap());
    let text = |n: usize| format!("{n:07}").repeat(1 + n % 3_000);
    let count = 2_000;
    let write = async {
        for n in 0..count {
            requests.write_all(&request(&[b"ECHO", text(n).as_bytes()])).await.unwrap();
        }
        requests.flush().await.unwrap();
    };
    let read = async {
        for n in 0..count {
            let text = text(n);
            let expected = format!("${}\r\n{text}\r\n", text.len());
            let mut reply = vec![0; expected.len()];
            replies.read_exact(&mut reply).await.unwrap();
            assert!(reply == expected.as_bytes(), "reply {n}");
        }
    };
    tokio::join!(write, read);
}

#[actix::test]
async fn untrusted_certificates_and_plaintext_are_refused() {
    let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (ours, theirs) = (files(folder.path()), files(other.path()));
    let server = server(&ours).await;
    let error = connect(server.address, &theirs).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("invalid peer certificate"), "{error}");
    // A plaintext client gets nothing that looks like a reply.
    let mut plain = server.connect().await;
    plain.send("PING\r\n").await;
    assert!(!plain.read_to_close().await.contains("PONG"));
    let requiring = TlsFiles { client_certificates: true, ..ours.clone() };
    let strict = self::server(&requiring).await;
    let without = TlsFiles { key: "none".into(), ..ours.clone() };
    for (files, is_accepted) in [(&ours, true), (&without, false)] {
        let mut link = connect(strict.address, files).await.unwrap();
        // The write fails if the server has already closed.
        let _ = link.write_all(b"PING\r\n").await;
        let _ = link.flush().await;
        let mut reply = Vec::new();
        let _ = link.read_buf(&mut reply).await;
        assert_eq!(reply == b"+PONG\r\n", is_accepted);
    }
}

#[actix::test]
async fn tls_and_plaintext_are_both_served_during_a_migration() {
    let folder = tempfile::tempdir().unwrap();
    let files = TlsFiles { plain: true, ..files(folder.path()) };
    let both = server(&files).await;
    both.connect().await.expect("PING", "+PONG\r\n").await;
    let plain = TestServer::start(settings()).await;
    for server in [&both, &plain] {
        let mut link = connect(server.address, &files).await.unwrap();
        link.write_all(b"PING\r\n").await.unwrap();
        link.flush().await.unwrap();
        let mut reply = [0; 7];
        link.read_exact(&mut reply).await.unwrap();
        assert_eq!(&reply, b"+PONG\r\n");
    }
}
