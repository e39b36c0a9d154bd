//! Connections of one reader of a backup, with failover among the replicas of a key or a range.

use super::{ATTEMPTS_MAX, RETRY_DELAY, call_until_admitted, is_transient, reply_timeout};
use crate::{
    client::{CONNECT_TIMEOUT, ring::connect_within},
    common::printable::printable,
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
    time::Duration,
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
        let mut connect_limit = CONNECT_TIMEOUT;
        for _ in 0..ATTEMPTS_MAX {
            if replicas.iter().all(|id| self.silent.contains(id)) {
                self.silent.clear();
                // All replicas may be slow rather than dead.
                connect_limit += CONNECT_TIMEOUT;
                sleep(RETRY_DELAY).await;
            }
            let Some(id) = replicas.iter().find(|id| !self.silent.contains(id)) else { break };
            let node = self.cluster.node(*id)?;
            match self.query(node, command, connect_limit).await {
                Ok(Reply::Error(text)) if is_transient(&text) => why = text,
                Ok(reply) => return Ok(reply),
                Err(error) => why = format!("{}: {error}", node.client),
            }
            self.clients.remove(id);
            self.silent.insert(*id);
        }
        Err(Failure::new(format!("a part of the ring cannot be read; {why}")))
    }

    async fn query(
        &mut self,
        node: &Node,
        command: &[&[u8]],
        connect_limit: Duration,
    ) -> io::Result<Reply> {
        let client = match self.clients.entry(node.id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(connect_within(self.cluster, node, connect_limit).await?)
            }
        };
        call_until_admitted(client, command, reply_timeout(self.cluster)).await
    }
}

pub(super) fn unexpected(reply: &Reply) -> Failure {
    let text = match reply {
        Reply::Error(text) => super::explain_refusal(text),
        other => format!("{other:?}"),
    };
    Failure::new(format!("unexpected reply from a node: {:.300}", printable(&text).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    #[tokio::test]
    async fn a_backup_reads_from_a_distant_and_busy_replica() {
        let reads = Arc::new(AtomicUsize::new(0));
        let node = serve(move |words| {
            let reads = reads.clone();
            async move {
                if words[0] == "PING" {
                    sleep(CONNECT_TIMEOUT + RETRY_DELAY).await;
                    return "+PONG\r\n";
                }
                if reads.fetch_add(1, Relaxed) < ATTEMPTS_MAX { "-BUSY x\r\n" } else { ":1\r\n" }
            }
        });
        let cluster = cluster_of(&[node.await]);
        let reply = ReplicaClients::new(&cluster).call(&[NodeId(1)], &[b"READ"]).await;
        assert_eq!(reply.ok(), Some(Reply::Integer(1)));
    }
}
