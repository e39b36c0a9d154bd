//! A scripted RESP server for the tests of clients.

use crate::{
    client::{Client, Reply},
    config::{Cluster, Environment},
    tls::MaybeTlsStream,
};
use std::{fmt::Write, net::SocketAddr, path::Path};
use tokio::{io::AsyncWriteExt, net::TcpListener};

/// Serves a free port until the runtime ends. `answer` gets the words of each command, and returns
/// its encoded reply.
pub(crate) async fn serve<F: Future<Output = &'static str> + Send + 'static>(
    answer: impl Fn(Vec<String>) -> F + Clone + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let answer = answer.clone();
            tokio::spawn(async move {
                let mut peer = Client::new(MaybeTlsStream::Plain(stream));
                while let Ok(Reply::Array(words)) = peer.read_nested(1).await {
                    let text = |word| match word {
                        Reply::Bulk(Some(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
                        other => panic!("{other:?}"),
                    };
                    let reply = answer(words.into_iter().map(text).collect()).await;
                    let _ = peer.stream.get_mut().write_all(reply.as_bytes()).await;
                }
            });
        }
    });
    address
}

/// A cluster whose nodes have these client addresses, and the ids 1, 2 and so on.
pub(crate) fn cluster_of(clients: &[SocketAddr]) -> Cluster {
    let mut text = "replicas = 1\n".to_owned();
    for (id, client) in (1..).zip(clients) {
        let others = format!("peer = \"127.0.0.1:1{id}\"\nhttp = \"127.0.0.1:2{id}\"");
        writeln!(text, "[[node]]\nid = {id}\nclient = \"{client}\"\n{others}").unwrap();
    }
    Cluster::parse(Path::new("cluster.toml"), &text, &Environment::default()).unwrap()
}
