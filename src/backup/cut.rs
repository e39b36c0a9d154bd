//! The cut of a backup: takes the nodes' snapshots, renews their leases, and releases them.

use super::{RETRY_DELAY, UNKNOWN_SUBCOMMAND, explain_refusal};
use crate::{
    common::out,
    config::{Cluster, Node},
    local::{
        client::{Client, Reply, ring::connect_within},
        failure::Failure,
    },
};
use futures::future::join_all;
use simpledynamo_actors::{backup::KeptSnapshot, common::clock::Clock, settings::KEY_BYTES_MAX};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_protocol::{
    backup::{
        Cut, CutError, CutGap, CutReader, HOLD_INTERVAL, RING_MAPS, SNAPSHOTS_MAX, SnapshotNodes,
        SnapshotRead, SnapshotReply, SnapshotRequest,
    },
    ring::NodeId,
};
use std::{cell::RefCell, collections::BTreeMap, io, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// A node that is silent for this long, twice, is treated as failed.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for a connection, and for a request that does not read the disk.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a backup tries to get a cut that covers the ring.
const TAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first attempts must include every reachable node, so that the backup can lose one later.
/// Further ones would keep pausing the writes of a cluster with a slow node.
const COMPLETE_ATTEMPTS: usize = 4;
/// Far below the lease of a snapshot.
const RENEW_EVERY: Duration = Duration::from_secs(3);

/// The result of [`ClusterSnapshot::take`].
pub(crate) enum BackupSource<'a> {
    Snapshot(Box<CutReader<&'a ClusterSnapshot<'a>>>),
    /// The live data, because the cluster offers no snapshot for this reason.
    Live(String),
}

/// The data that a backup reads.
pub(crate) enum BackupScope {
    /// The whole cluster, or nothing.
    Complete,
    /// Every key that some node can read.
    Partial,
    Kept(KeptSnapshot),
}

enum CallError {
    Refused(String),
    Unreachable(io::Error),
}

pub(crate) struct ClusterSnapshot<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) scope: BackupScope,
    idle: RefCell<BTreeMap<NodeId, Vec<Client>>>,
    cut: RefCell<Option<Cut>>,
}

impl<'a> ClusterSnapshot<'a> {
    pub(crate) fn new(cluster: &'a Cluster, scope: BackupScope) -> ClusterSnapshot<'a> {
        ClusterSnapshot { cluster, scope, idle: RefCell::default(), cut: RefCell::default() }
    }

    /// Takes a cut that covers the ring, in place of the previous one. A backup that cannot start
    /// again waits longer for a cut of all reachable nodes.
    pub(crate) async fn take(&'a self, can_restart: bool) -> Result<BackupSource<'a>, Failure> {
        if let BackupScope::Kept(_) = self.scope {
            let reader =
                CutReader::open(self, &KeptSnapshot::cut(Clock::system().now().wall)).await;
            let reader = reader.map_err(|_| Failure::new("the kept store cannot be read"))?;
            return Ok(BackupSource::Snapshot(Box::new(reader)));
        }
        // The previous cut may have ended because nodes restarted.
        self.idle.take();
        let (began, mut attempts) = (Instant::now(), 0);
        loop {
            self.release().await;
            let nodes = match self.reachable_nodes().await? {
                Ok(nodes) => nodes,
                Err(why) => return Ok(BackupSource::Live(why)),
            };
            let initiator = nodes.get(attempts % nodes.len().max(1)).copied().unwrap_or_default();
            attempts += 1;
            let is_last = attempts > COMPLETE_ATTEMPTS && began.elapsed() >= TAKE_TIMEOUT;
            let mut why = format!("node {initiator} did not answer");
            let take = SnapshotRequest::Take(nodes.iter().copied().chain([RING_MAPS]).collect());
            if let Ok(SnapshotReply::Taken(mut cut)) =
                self.call(initiator, &take, CONTROL_TIMEOUT).await
            {
                // One clock that is ahead must not remove live keys from the backup.
                cut.wall = cut.wall.min(Clock::system().now().wall);
                self.cut.replace(Some(cut.clone()));
                let late =
                    Vec::from_iter(nodes.iter().copied().filter(|it| !cut.members.contains(it)));
                if late.is_empty() || is_last || can_restart && attempts > COMPLETE_ATTEMPTS {
                    // A node that is only late must not cause a gap.
                    let allows_gaps = matches!(self.scope, BackupScope::Partial)
                        && (late.is_empty() || (is_last && !cut.members.is_empty()));
                    match CutReader::open_with(self, &cut, allows_gaps).await {
                        Ok(reader) => {
                            note_late_nodes(&late);
                            reader.gaps().iter().for_each(note_gap);
                            return Ok(BackupSource::Snapshot(Box::new(reader)));
                        }
                        Err(error) => why = explain(&error, &nodes),
                    }
                    self.settle_chains(initiator, &cut).await;
                }
            }
            if is_last {
                let hint = "If the nodes are only busy, --no-snapshot reads each key at its own \
                            moment. With --partial, the backup has every key that can be read";
                return Err(Failure::new(format!("{why}. {hint}")));
            }
            sleep(HOLD_INTERVAL + HOLD_INTERVAL / 4).await;
        }
    }

    /// Returns the nodes that answer, at least one, or the reason why no snapshot can be taken.
    async fn reachable_nodes(&self) -> Result<Result<Vec<NodeId>, String>, Failure> {
        let probe = SnapshotRequest::Take(vec![RING_MAPS]);
        let probes = self.cluster.nodes.iter().map(|it| self.call(it.id, &probe, CONTROL_TIMEOUT));
        let (mut nodes, mut why) = (Vec::new(), String::new());
        let mut is_unconfirmed = false;
        for (Node { id, client, .. }, reply) in
            self.cluster.nodes.iter().zip(join_all(probes).await)
        {
            match reply {
                Ok(_) => nodes.push(*id),
                Err(CallError::Refused(text)) if text.starts_with(UNKNOWN_SUBCOMMAND) => {
                    return Err(Failure::new(format!("node {id}: {}", explain_refusal(&text))));
                }
                Err(CallError::Refused(text)) if text.starts_with("NOPERM") => {
                    return Ok(Err("the user `default` may not run DYNAMO SNAPSHOT".to_owned()));
                }
                Err(CallError::Refused(text)) => {
                    is_unconfirmed |= ErrorCode::NoQuorum.matches(&text);
                    why = format!("{client}: {text}");
                }
                Err(CallError::Unreachable(error)) => why = format!("{client}: {error}"),
            }
        }
        if nodes.is_empty() && ["NOAUTH", "WRONGPASS"].iter().any(|code| why.contains(code)) {
            let hint = "set the password in DYNAMO_PASSWORD or in `password`";
            return Err(Failure::new(format!("authentication failed; {hint} ({why})")));
        }
        if nodes.is_empty() && is_unconfirmed && matches!(self.scope, BackupScope::Partial) {
            return Err(Failure::new(
                "a node without a quorum cannot confirm its users, and serves only the operator: \
                 run the command on the node's host and as its user, and name its directory with \
                 --data-dir; or set `password` in cluster.toml and reload the node",
            ));
        }
        if nodes.is_empty() {
            return Err(Failure::new(format!("a part of the ring cannot be read; {why}")));
        }
        Ok(Ok(nodes))
    }

    /// An idle chain does not finish an interrupted reconfiguration. A count of the keys needs
    /// every chain, and so makes it finish.
    async fn settle_chains(&self, node: NodeId, cut: &Cut) {
        if cut.read_quorum.is_none() {
            // The next cut shows whether this has helped.
            let _ = self.exchange(node, &[b"DBSIZE"], CONTROL_TIMEOUT).await;
        }
    }

    /// Renews the leases of the snapshots, however slowly the backup reads. Never returns.
    pub(crate) async fn renew(&self) {
        let renew = async |node: &Node| loop {
            sleep(RENEW_EVERY).await;
            self.read(node.id, SnapshotRead::State).await;
        };
        join_all(self.cluster.nodes.iter().map(renew)).await;
    }

    /// Releases the snapshots. A node that does not answer releases its own when the lease ends.
    pub(crate) async fn release(&self) {
        let Some(Cut { id, members, .. }) = self.cut.take() else { return };
        let release = SnapshotRequest::Release(id);
        let calls = members.iter().map(|node| self.call(*node, &release, CONTROL_TIMEOUT));
        let _ = timeout(CONTROL_TIMEOUT, join_all(calls)).await;
    }

    async fn read(&self, node: NodeId, read: SnapshotRead) -> Option<SnapshotReply> {
        if let BackupScope::Kept(store) = &self.scope {
            return store.read(read).map_err(|error| out::note(error.finding())).ok();
        }
        let cut = self.cut.borrow().as_ref().filter(|cut| cut.members.contains(&node))?.id;
        let request = SnapshotRequest::Read(cut, read);
        if let Ok(reply) = self.call(node, &request, READ_TIMEOUT).await {
            return Some(reply);
        }
        sleep(RETRY_DELAY).await;
        self.call(node, &request, READ_TIMEOUT).await.ok()
    }

    async fn call(
        &self,
        node: NodeId,
        request: &SnapshotRequest,
        limit: Duration,
    ) -> Result<SnapshotReply, CallError> {
        let invalid = |text: &str| CallError::Unreachable(io::Error::other(text));
        let request =
            postcard::to_vec(request).map_err(|_| invalid("the request cannot be encoded"))?;
        // A node accepts an argument of this length whatever its limits are.
        let command =
            [&b"DYNAMO"[..], b"SNAPSHOT"].into_iter().chain(request.chunks(KEY_BYTES_MAX));
        let reply = self.exchange(node, &Vec::from_iter(command), limit).await;
        match reply.map_err(CallError::Unreachable)? {
            Reply::Bulk(Some(bytes)) => {
                postcard::from_bytes(&bytes).map_err(|_| invalid("its reply is malformed"))
            }
            Reply::Error(text) => Err(CallError::Refused(text)),
            other => Err(CallError::Refused(super::replicas::unexpected(&other).to_string())),
        }
    }

    /// Sends a command on an idle connection, or on a new one.
    async fn exchange(&self, id: NodeId, command: &[&[u8]], limit: Duration) -> io::Result<Reply> {
        let idle = self.idle.borrow_mut().get_mut(&id).and_then(Vec::pop);
        let mut client = match idle {
            Some(client) => client,
            None => {
                let node = self.cluster.node(id).map_err(|it| io::Error::other(it.to_string()))?;
                connect_within(self.cluster, node, CONTROL_TIMEOUT).await?
            }
        };
        let reply = client.call(command, limit).await;
        match reply {
            Ok(_) => self.idle.borrow_mut().entry(id).or_default().push(client),
            // The node's other connections are probably broken too.
            Err(_) => drop(self.idle.borrow_mut().remove(&id)),
        }
        reply
    }
}

impl SnapshotNodes for &ClusterSnapshot<'_> {
    async fn read_all(&self, reads: Vec<(NodeId, SnapshotRead)>) -> Vec<Option<SnapshotReply>> {
        join_all(reads.into_iter().map(|(node, read)| self.read(node, read))).await
    }
}

fn note_late_nodes(late: &[NodeId]) {
    for node in late {
        out::progress("");
        out::note(format!("node {node} took no snapshot in time: the backup uses the others"));
    }
}

fn note_gap(CutGap { replicas, sources, share }: &CutGap) {
    let keys = format!("{:.1} % of the keys, those of nodes {}", 100.0 * share, list(replicas));
    out::progress("");
    out::note(match sources.as_slice() {
        [] => format!("missing: {keys}"),
        _ => format!("possibly stale or missing: {keys}, are read only from {}", list(sources)),
    });
}

pub(super) fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

/// Says why a cut does not cover the ring, although the nodes `reachable` answer.
fn explain(error: &CutError, reachable: &[NodeId]) -> String {
    let CutError::NoQuorum { replicas } = error else { return format!("{error:?}") };
    if replicas.contains(&RING_MAPS) {
        return "no node with the current ring map took a snapshot in time: try again".to_owned();
    }
    let down: Vec<_> = replicas.iter().copied().filter(|it| !reachable.contains(it)).collect();
    if 2 * down.len() >= replicas.len() {
        return format!("a part of the ring cannot be read; no answer from {}", list(&down));
    }
    format!(
        "too few of the nodes {} took a snapshot at one moment. They may be catching up, too slow \
         or too far apart, or {SNAPSHOTS_MAX} other backups are running: try again, or add \
         --no-snapshot for a backup that is not point-in-time",
        list(replicas)
    )
}
