//! Entities for the web page: their types at all nodes, the quarantine and the dead letters.

use super::super::{EntityOverview, HttpState, client};
use crate::client::supervision::EntityFaults;
use axum::{Json, extract::State};
use futures::future::join_all;
use serde::Serialize;
use std::time::Duration;
use tokio::time::timeout;

const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of `/view/entities`.
#[derive(Serialize)]
pub(super) struct EntitiesView {
    #[serde(flatten)]
    overview: EntityOverview,
    faults: Option<EntityFaults>,
}

pub(super) async fn all(State(state): State<HttpState>) -> Json<EntitiesView> {
    let nodes = state.settings.nodes.borrow().clone();
    let passwords = state.settings.users.passwords();
    let peers = nodes.iter().filter(|node| node.id != state.settings.me);
    let pending: Vec<_> =
        peers.map(|node| timeout(PEER_TIMEOUT, client::status(node, &passwords))).collect();
    let mut pages: Vec<_> = join_all(pending).await.into_iter().flatten().flatten().collect();
    pages.extend(state.status_page().await);
    let overview = EntityOverview::of(pages.iter(), state.node.ring.get().replicas());
    let faults = overview.faults(&nodes, &passwords).await;
    Json(EntitiesView { overview, faults })
}
