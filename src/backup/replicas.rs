//! Connections of one reader of a backup, with failover among the replicas of a key or a range.

use super::{ATTEMPTS_MAX, REPLY_TIMEOUT, RETRY_DELAY, is_transient};
use crate::{
    config::{Cluster, Node},
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
};
use tokio::time::sleep;

pub(super) struct ReplicaClients<'a> {
    cluster: &'a Cluster,
    clients: BTreeMap<NodeId, Client>,
    /// Nodes that did not answer. They are retried only when no other replica is left.
    silent: BTreeSet<NodeId>,
}

impl<'a> ReplicaClients<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> ReplicaClients<'a> {
        ReplicaClients { cluster, clients: BTreeMap::new(), silent: BTreeSet::new() }
    }

    /// Sends an idempotent command to the first of `replicas` that gives no transient error.
    pub(super) async fn call(
        &mut self,
        replicas: &[NodeId],
        command: &[&[u8]],
    ) -> Result<Reply, Failure> {
        let mut why = String::new();
        for _ in 0..ATTEMPTS_MAX {
            if replicas.iter().all(|id| self.silent.contains(id)) {
                self.silent.clear();
                sleep(RETRY_DELAY).await;
            }
            let Some(id) = replicas.iter().find(|id| !self.silent.contains(id)) else { break };
            let node = self.cluster.node(*id)?;
            match self.query(node, command).await {
                Ok(Reply::Error(text)) if is_transient(&text) => why = text,
                Ok(reply) => return Ok(reply),
                Err(error) => why = format!("{}: {error}", node.client),
            }
            self.clients.remove(id);
            self.silent.insert(*id);
        }
        Err(Failure::new(format!("a part of the ring cannot be read; {why}")))
    }

    async fn query(&mut self, node: &Node, command: &[&[u8]]) -> io::Result<Reply> {
        let client = match self.clients.entry(node.id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let password = self.cluster.password.as_ref().map(|it| it.0.as_str());
                entry.insert(Client::connect(node, password).await?)
            }
        };
        client.call(command, REPLY_TIMEOUT).await
    }
}

pub(super) fn unexpected(reply: &Reply) -> Failure {
    Failure::new(format!("unexpected reply from a node: {:.200}", format!("{reply:?}")))
}
