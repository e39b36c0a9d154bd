//! A minimal HTTP client for a node's endpoints, used by `status`, `top`, `flow` and the page.
//!
//! It speaks HTTP/1.0: one connection per request, no redirects and no chunked encoding.

use crate::{Address, Node, Secret, common::printable::printable, tls};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Enough for the status of thousands of nodes.
const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Fetches `path` from `node`. The caller must add a timeout. A status other than 200 becomes
/// `InvalidData` with the response's text.
pub async fn get(node: &Node, path: &str, passwords: &[Secret]) -> io::Result<String> {
    let response = get_via(node, node.http, path, passwords).await?;
    if response.status() == "200" {
        return Ok(response.body);
    }
    // The text is escaped for the terminal, because any program could be listening.
    let text = format!("{}: {}", response.status_line, response.body.trim_end());
    Err(invalid(&printable(&text)))
}

/// Requests `path` from `node` at the address `via`. The passwords are tried in order, because
/// during a rotation the node may know only one.
pub async fn get_via(
    node: &Node,
    via: Address,
    path: &str,
    passwords: &[Secret],
) -> io::Result<Response> {
    let mut passwords = passwords.iter();
    loop {
        let bearer = passwords.next().map(|password| format!("Bearer {}", password.0));
        let response = request_via(node, via, path, bearer, RESPONSE_BYTES_MAX).await?;
        if response.status() != "401" || passwords.len() == 0 {
            return Ok(response);
        }
    }
}

pub struct Response {
    status_line: String,
    pub body: String,
}

impl Response {
    pub fn status(&self) -> &str {
        self.status_line.split(' ').nth(1).unwrap_or_default()
    }
}

/// Sends one `GET`, and reads at most `bytes_max` of the response.
pub async fn request(
    node: &Node,
    path: &str,
    credentials: Option<String>,
    bytes_max: u64,
) -> io::Result<Response> {
    request_via(node, node.http, path, credentials, bytes_max).await
}

async fn request_via(
    node: &Node,
    via: Address,
    path: &str,
    credentials: Option<String>,
    bytes_max: u64,
) -> io::Result<Response> {
    let address = node.http;
    let mut stream = tls::connect_as(node.tls, via, address.host).await?;
    let authorization =
        credentials.map_or_else(String::new, |it| format!("Authorization: {it}\r\n"));
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{authorization}\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    stream.take(bytes_max).read_to_end(&mut bytes).await?;
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| invalid("incomplete response"))?;
    Ok(Response { status_line: head.lines().next().unwrap_or_default().into(), body: body.into() })
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
