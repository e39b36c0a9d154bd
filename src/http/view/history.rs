//! The recent load of all nodes, which fills the charts when the page opens.

use super::super::{HttpState, client, load::LoadPoint};
use crate::config::Node;
use axum::{Json, extract::State};
use futures::future::join_all;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `/view/history/own`: this node's points, oldest first.
pub(super) async fn own(State(state): State<HttpState>) -> Json<Vec<LoadPoint>> {
    Json(state.load.history())
}

/// Serves `/view/history`: the points of each node that answers, by id.
pub(super) async fn all(State(state): State<HttpState>) -> Json<BTreeMap<u32, Vec<LoadPoint>>> {
    let nodes = state.settings.nodes.borrow().clone();
    let passwords = &state.settings.users.passwords();
    let peers = nodes.iter().filter(|node| node.id != state.settings.me);
    let pending = peers.map(async |node: &Node| {
        let text = timeout(PEER_TIMEOUT, client::get(node, "/view/history/own", passwords)).await;
        Some((node.id.0, serde_json::from_str(&text.ok()?.ok()?).ok()?))
    });
    let mut all: BTreeMap<_, _> = join_all(pending).await.into_iter().flatten().collect();
    all.insert(state.settings.me.0, state.load.history());
    Json(all)
}
