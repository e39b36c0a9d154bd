//! A scripted RESP server for the tests of clients.

use crate::config::{Cluster, Environment};
use std::{fmt::Write, net::SocketAddr, path::Path};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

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
                let mut stream = BufReader::new(stream);
                while let Some(words) = read_command(&mut stream).await {
                    let _ = stream.write_all(answer(words).await.as_bytes()).await;
                }
            });
        }
    });
    address
}

/// Returns `None` at the end of the connection.
async fn read_command(stream: &mut BufReader<TcpStream>) -> Option<Vec<String>> {
    let mut words = Vec::new();
    for _ in 0..read_length(stream, '*').await? {
        let mut word = vec![0; read_length(stream, '$').await? + 2];
        stream.read_exact(&mut word).await.ok()?;
        words.push(String::from_utf8_lossy(word.strip_suffix(b"\r\n").unwrap()).into_owned());
    }
    Some(words)
}

async fn read_length(stream: &mut BufReader<TcpStream>, marker: char) -> Option<usize> {
    let line = stream.lines().next_line().await.ok()??;
    line.strip_prefix(marker)?.parse().ok()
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
