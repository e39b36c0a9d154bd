//! View client: reads the page's routes, for subcommands that show the same data.

use super::{
    ClusterPaths, Failure,
    entity_faults::shown,
    status::{self, PolledNode, WRONG_PASSWORD},
};
use crate::{client::http::get_via, config::Cluster, http::StatusPage};
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use simpledynamo_protocol::ring::NodeId;
use std::{io, time::Duration};
use tokio::time::timeout;

/// Longer than a node works on a request of the key browser.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

pub(super) struct ViewClient<'a> {
    cluster: &'a Cluster,
    /// The nodes that have answered.
    nodes: Vec<PolledNode>,
}

impl<'a> ViewClient<'a> {
    pub(super) async fn new(cluster: &'a Cluster, paths: &ClusterPaths) -> Result<Self, Failure> {
        let mut nodes = status::all(cluster, paths).await?;
        let is_rejected = nodes.iter().any(PolledNode::rejects_password);
        nodes.retain(|node| node.status.is_some());
        match (nodes.is_empty(), is_rejected) {
            (false, _) => Ok(ViewClient { cluster, nodes }),
            (true, true) => Err(Failure::new(WRONG_PASSWORD)),
            (true, false) => Err(Failure::new("no node answers; see `dynamo status`")),
        }
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &StatusPage> + Clone {
        self.nodes.iter().filter_map(|node| node.status.as_ref())
    }

    /// Reads `path` from the first node that can answer it. The nodes with the entity type come first.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        type_name: &str,
        path: &str,
    ) -> Result<T, Failure> {
        let mut nodes = Vec::from_iter(&self.nodes);
        nodes.sort_by_key(|node| {
            let entities = node.status.as_ref().map(|page| &page.entities);
            (node.state != "serving", !entities.is_some_and(|it| it.types.contains_key(type_name)))
        });
        let passwords = self.cluster.passwords();
        let mut failures = String::new();
        for PolledNode { id, .. } in nodes {
            let node = self.cluster.node(NodeId(*id))?;
            let why = match timeout(RESPONSE_TIMEOUT, get_via(node, node.http, path, &passwords))
                .await
            {
                Ok(Ok(response)) => match response.status {
                    StatusCode::OK => {
                        return Ok(serde_json::from_str(&response.body).map_err(io::Error::from)?);
                    }
                    StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::CONFLICT => {
                        return Err(Failure::new(shown(response.body.trim_end())));
                    }
                    _ => response.to_string(),
                },
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no answer in time".to_owned(),
            };
            failures += &format!("\n  {id}: {why}");
        }
        Err(Failure::new(format!("no node can serve the request{failures}")))
    }
}
