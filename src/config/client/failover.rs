//! Failover between nodes that tells a slow node from a dead one.
//!
//! Connection attempts are staggered, as in Happy Eyeballs (RFC 8305): a silent node delays the
//! next attempt by [`CONNECT_TIMEOUT`], but its own attempt goes on.

use super::{
    CONNECT_TIMEOUT, Client, Reply,
    busy::{REPLY_GRACE, reply_time_max},
    ring::connect_within,
    timed_out,
};
use crate::{Cluster, Node};
use futures::{StreamExt, stream::FuturesUnordered};
use std::{collections::VecDeque, io, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The nodes that one request has yet to try.
pub struct Candidates<'a> {
    cluster: &'a Cluster,
    nodes: VecDeque<Node>,
    /// Attempts that began earlier may last until then.
    ends: Instant,
    /// The last refusal of the password.
    pub denial: Option<String>,
}

impl<'a> Candidates<'a> {
    pub fn new(cluster: &'a Cluster, nodes: Vec<Node>) -> Candidates<'a> {
        let ends = Instant::now() + cluster.deadline;
        Candidates { cluster, nodes: nodes.into(), ends, denial: None }
    }

    /// Returns the first node that has an `idle` connection or accepts a new one. Nodes that were
    /// slower become the last candidates.
    pub async fn next(&mut self, idle: impl Fn(&Node) -> Option<Client>) -> Option<(Node, Client)> {
        let cluster = self.cluster;
        let mut attempts = FuturesUnordered::new();
        let mut pending = Vec::new();
        let found = loop {
            if let Some(node) = self.nodes.pop_front() {
                if let Some(client) = idle(&node) {
                    break (node, client);
                }
                let limit =
                    CONNECT_TIMEOUT.max(self.ends.saturating_duration_since(Instant::now()));
                attempts.push(async move { (node, connect_within(cluster, &node, limit).await) });
                pending.push(node);
            }
            let stagger = if self.nodes.is_empty() { Duration::MAX } else { CONNECT_TIMEOUT };
            let Ok(attempt) = timeout(stagger, attempts.next()).await else { continue };
            let (node, result) = attempt?;
            pending.retain(|it| it.id != node.id);
            match result {
                Ok(client) => break (node, client),
                Err(error) if error.to_string().starts_with("WRONGPASS") => {
                    self.denial = Some(error.to_string());
                }
                Err(_) => {}
            }
        };
        self.nodes.extend(pending);
        Some(found)
    }
}

/// Sends a command that may take `duration` beyond the deadline. The wait for a late reply goes on
/// while the node answers new connections, because the command may be waiting for admission.
pub async fn call_while_alive(
    cluster: &Cluster,
    (node, client): (&Node, &mut Client),
    command: &[&[u8]],
    duration: Duration,
) -> io::Result<Reply> {
    // Two halves, so that a silent node is given up at the deadline plus the grace.
    let half = (cluster.deadline + REPLY_GRACE) / 2;
    let silence = async {
        sleep(duration + half).await;
        loop {
            let ends = Instant::now() + half;
            let probe = Box::pin(connect_within(cluster, node, half)).await.map(drop);
            sleep_until(ends).await;
            // An error reply, such as that for too many clients, has the kind `Other`.
            if probe.is_err_and(|error| error.kind() != io::ErrorKind::Other) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        reply = client.call(command, duration + reply_time_max(cluster.deadline)) => reply,
        () = silence => Err(timed_out()),
    }
}
