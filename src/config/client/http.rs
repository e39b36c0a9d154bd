//! A minimal HTTP client for a node's endpoints, used by `status`, `top`, `flow` and the page.
//!
//! It speaks HTTP/1.0: one connection per request, no redirects and no chunked encoding.

use crate::{Address, Node, Secret, common::printable::printable, tls};
use http::StatusCode;
use std::{error::Error, fmt, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Enough for the status of thousands of nodes.
const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Fetches `path` from `node`. The caller must add a timeout. A status other than 200 becomes
/// `InvalidData`, with the [`Response`] as its cause.
pub async fn get(node: &Node, path: &str, passwords: &[Secret]) -> io::Result<String> {
    let response = get_via(node, node.http, path, passwords).await?;
    if response.status == StatusCode::OK {
        return Ok(response.body);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, response))
}

/// Whether this error of [`get`] means that the node has refused the credentials.
pub fn is_access_denied(error: &io::Error) -> bool {
    let response = error.get_ref().and_then(|cause| cause.downcast_ref::<Response>());
    response.is_some_and(|it| matches!(it.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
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
        if response.status != StatusCode::UNAUTHORIZED || passwords.len() == 0 {
            return Ok(response);
        }
    }
}

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub body: String,
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The text is escaped for the terminal, because any program could be listening.
        write!(f, "HTTP {}: {}", self.status, printable(self.body.trim_end()))
    }
}

impl Error for Response {}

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
    parse(&text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "incomplete response"))
}

fn parse(text: &str) -> Option<Response> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.split_whitespace().nth(1)?.parse().ok()?;
    Some(Response { status, body: body.to_owned() })
}
