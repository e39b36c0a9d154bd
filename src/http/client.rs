//! One GET of a node's http address, read to the end, bounded.
//!
//! Own, because it is one page: `status`, `top` and the page's view of the other nodes need nothing of an
//! http client but this.
//!
//! Caveat: it speaks HTTP/1.0, so each question costs a connection; neither redirects nor chunks.

use super::StatusPage;
use crate::{
    common::printable::printable,
    config::{Node, Secret},
    tls,
};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Bytes of an answer: a status of thousands of nodes.
const ANSWER_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The body of `path` at the http address of `node`, as long as the connections take: put a time-out around it. While the
/// ring's password changes the node may know only one of those given: then the next one is tried.
///
/// # Errors
/// The connection's; `InvalidData` where the answer is not 200, with what it says.
pub(crate) async fn get(node: &Node, path: &str, passwords: &[Secret]) -> io::Result<String> {
    let mut passwords = passwords.iter();
    loop {
        let answer = get_with(node, path, passwords.next()).await?;
        match answer {
            Err(_) if passwords.len() > 0 => {}
            Err(refusal) => return Err(refusal),
            Ok(body) => return Ok(body),
        }
    }
}

/// The inner error: the node does not take the password.
async fn get_with(
    node: &Node,
    path: &str,
    password: Option<&Secret>,
) -> io::Result<io::Result<String>> {
    let strange = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let address = node.http;
    let mut stream = tls::connect(node.tls, address).await?;
    let proof = password
        .map_or_else(String::new, |password| format!("Authorization: Bearer {}\r\n", password.0));
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{proof}\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut bytes).await?;
    let text = String::from_utf8(bytes).map_err(|_| strange("an answer that is not text"))?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| strange("half an answer"))?;
    let first = head.lines().next().unwrap_or_default();
    // Whoever listens there may not be a node.
    let refusal = || strange(&printable(&format!("{first}: {}", body.trim_end())));
    match first.split(' ').nth(1) {
        Some("200") => Ok(Ok(body.to_owned())),
        Some("401") => Ok(Err(refusal())),
        _ => Err(refusal()),
    }
}

/// What a node says of itself, as long as the connection takes.
///
/// # Errors
/// As [`get`]; `InvalidData` too where the answer is no status.
pub(crate) async fn status(node: &Node, passwords: &[Secret]) -> io::Result<StatusPage> {
    let text = get(node, "/status", passwords).await?;
    serde_json::from_str(&text).map_err(io::Error::from)
}
