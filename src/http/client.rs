//! Requests to the HTTP port of another node.

pub(crate) use crate::client::http::{get, is_access_denied};

use super::StatusPage;
use crate::{
    common::printable::printable,
    config::{Node, Secret},
};
use serde::Deserialize;
use std::io;

/// Fetches and parses `/status`. The caller must add a timeout.
pub(crate) async fn status(node: &Node, passwords: &[Secret]) -> io::Result<StatusPage> {
    let text = get(node, "/status", passwords).await?;
    let page: StatusPage =
        serde_json::from_str(&text).map_err(|error| unreadable(&text, &error))?;
    if page.id != node.id.0 {
        let what = format!("node {} answers at the http address of node {}", page.id, node.id);
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(page)
}

/// Names the node's release, which is the likely cause.
fn unreadable(text: &str, error: &serde_json::Error) -> io::Error {
    #[derive(Deserialize)]
    struct Release {
        version: String,
    }
    let what = match serde_json::from_str(text) {
        Ok(Release { version }) => {
            format!("it runs release {version}; use the program of that release ({error})")
        }
        Err(_) => error.to_string(),
    };
    io::Error::new(io::ErrorKind::InvalidData, printable(&what).to_string())
}
