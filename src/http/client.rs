//! A minimal HTTP client for a node's endpoints, used by `status`, `top` and the web page.
//!
//! It speaks HTTP/1.0: one connection per request, no redirects and no chunked encoding.

use super::StatusPage;
use crate::{
    common::printable::printable,
    config::{Node, Secret},
    tls,
};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Enough for the status of thousands of nodes.
const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Fetches `path` from `node`. The caller must add a timeout. The passwords are tried in order,
/// because during a rotation the node may know only one. A status other than 200 becomes
/// `InvalidData` with the response's text.
pub(crate) async fn get(node: &Node, path: &str, passwords: &[Secret]) -> io::Result<String> {
    let mut passwords = passwords.iter();
    loop {
        let response = get_with(node, path, passwords.next()).await?;
        match response {
            Err(_) if passwords.len() > 0 => {}
            Err(refusal) => return Err(refusal),
            Ok(body) => return Ok(body),
        }
    }
}

/// Fetches `path` with one password. The inner error means that the node rejected the password.
async fn get_with(
    node: &Node,
    path: &str,
    password: Option<&Secret>,
) -> io::Result<io::Result<String>> {
    let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let address = node.http;
    let mut stream = tls::connect(node.tls, address).await?;
    let authorization = password
        .map_or_else(String::new, |password| format!("Authorization: Bearer {}\r\n", password.0));
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{authorization}\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await?;
    let text = String::from_utf8(bytes).map_err(|_| invalid("the response is not UTF-8"))?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| invalid("incomplete response"))?;
    let first = head.lines().next().unwrap_or_default();
    // The response is escaped for the terminal, because any program could be listening there.
    let refusal = || invalid(&printable(&format!("{first}: {}", body.trim_end())));
    match first.split(' ').nth(1) {
        Some("200") => Ok(Ok(body.to_owned())),
        Some("401") => Ok(Err(refusal())),
        _ => Err(refusal()),
    }
}

/// Fetches and parses `/status`. The caller must add a timeout.
pub(crate) async fn status(node: &Node, passwords: &[Secret]) -> io::Result<StatusPage> {
    let text = get(node, "/status", passwords).await?;
    serde_json::from_str(&text).map_err(io::Error::from)
}
