//! Requests to the HTTP port of another node.

pub(crate) use crate::client::http::get;

use super::StatusPage;
use crate::config::{Node, Secret};
use std::io;

/// Fetches and parses `/status`. The caller must add a timeout.
pub(crate) async fn status(node: &Node, passwords: &[Secret]) -> io::Result<StatusPage> {
    let text = get(node, "/status", passwords).await?;
    let page: StatusPage = serde_json::from_str(&text)?;
    if page.id != node.id.0 {
        let what = format!("node {} answers at the http address of node {}", page.id, node.id);
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(page)
}
