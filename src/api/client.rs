//! Client mode ([`Joining::visit`](super::Joining::visit)): sends messages to the nodes' client
//! ports.
//!
//! Connections are pooled. The node that answered last is tried first, and unresponsive nodes are
//! skipped. The nodes are those of the ring map, which is fetched every few seconds.

use super::{
    requests::{ApiRequest, CommandRequest, KeysAndCursor, SCAN_ROWS, ScanRequest},
    watch::WatchSender,
};
use crate::{
    client::{
        busy::{Backoff, is_busy},
        failover::{Candidates, call_while_alive},
        ring::RingMaps,
    },
    config::{Cluster, Node},
    local::client::{Client, Reply as RespReply},
    resp::WATCH_TIMEOUT,
};
use bytes::Bytes;
use simpledynamo_data::common::args::Failure;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
    ring::{NodeId, Ring},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::sleep,
};

/// The maximum number of messages in flight. Each uses one connection.
pub(super) const CONCURRENCY: usize = 64;
/// The pause before a watch moves to another node.
const FAILOVER_DELAY: Duration = Duration::from_millis(100);
/// How long a message is repeated while the nodes answer `-BUSY`.
const BUSY_PATIENCE: Duration = Duration::from_secs(60);

/// How often the ring map is fetched.
const MAP_INTERVAL: Duration = Duration::from_secs(5);

struct RemoteCluster {
    cluster: Cluster,
    /// The cluster with the newest known ring map.
    current: RefCell<Cluster>,
    idle: RefCell<BTreeMap<NodeId, Vec<Client>>>,
    /// The node that answered last, or its successor if it reached no quorum.
    last: Cell<Option<NodeId>>,
}

pub(super) async fn serve_requests(
    cluster: Cluster,
    mut requests: mpsc::UnboundedReceiver<ApiRequest>,
) {
    let (current, idle, last) =
        (RefCell::new(cluster.clone()), RefCell::default(), Cell::default());
    let remote = Rc::new(RemoteCluster { cluster, current, idle, last });
    tokio::task::spawn_local(remote.clone().follow_map());
    let slots = Arc::new(Semaphore::new(CONCURRENCY));
    while let Some(request) = requests.recv().await {
        let CommandRequest { command, reply, .. } = match request {
            ApiRequest::Command(request) => request,
            ApiRequest::Remote(_) | ApiRequest::Fenced(..) | ApiRequest::Singleton(_) => continue,
            ApiRequest::Watch(key, sender) => {
                tokio::task::spawn_local(remote.clone().watch(key, sender));
                continue;
            }
            ApiRequest::Scan(ScanRequest { prefix, cursor, reply }) => {
                let remote = remote.clone();
                tokio::task::spawn_local(
                    async move { reply.send(remote.scan(&prefix, cursor).await) },
                );
                continue;
            }
        };
        // The semaphore is never closed.
        let Ok(permit) = slots.clone().acquire_owned().await else { return };
        let remote = remote.clone();
        tokio::task::spawn_local(async move {
            // The caller may have stopped waiting.
            let _ = reply.send(remote.ask(&command).await);
            drop(permit);
        });
    }
}

/// Converts an entity message to the RESP arguments `DYNAMO ASK key message body`.
fn to_args(command: &Command) -> Option<Vec<Bytes>> {
    let Command::Call(call) = command else { return None };
    let mut args = call.args()?;
    let name = args.first_mut()?;
    *name = name.slice(name.iter().position(|byte| *byte == b'|')? + 1..);
    args.insert(0, Bytes::from_static(b"DYNAMO"));
    Some(args)
}

impl RemoteCluster {
    /// Learns of new nodes, and closes the idle connections that a leaving node would wait for.
    async fn follow_map(self: Rc<RemoteCluster>) {
        loop {
            let (known, nodes) = (self.current.borrow().clone(), self.nodes());
            let first = nodes.get(..1).unwrap_or_default();
            let mut newest = RingMaps::fetch(&known, first).await.newest();
            if newest.is_none() {
                newest = RingMaps::fetch_patiently(&known, &nodes).await.newest();
            }
            self.current.replace(known.with_newer_map(newest));
            self.idle.borrow_mut().retain(|id, _| self.stays(*id));
            sleep(MAP_INTERVAL).await;
        }
    }

    fn stays(&self, id: NodeId) -> bool {
        let stays = |ring: &Ring| ring.node(id).is_some_and(|node| !node.is_leaving());
        self.current.borrow().map.as_ref().is_none_or(stays)
    }

    /// The nodes in the order in which they are tried: from the one that answered last, and with
    /// the leaving ones at the end.
    fn nodes(&self) -> Vec<Node> {
        let mut nodes = self.current.borrow().nodes.clone();
        let last = nodes.iter().position(|node| Some(node.id) == self.last.get());
        nodes.rotate_left(last.unwrap_or(0));
        nodes.sort_by_key(|node| !self.stays(node.id));
        nodes
    }

    async fn ask(&self, command: &Command) -> Result<Reply, Failure> {
        let args = to_args(command).ok_or("ERR this is not an entity message")?;
        let args: Vec<&[u8]> = args.iter().map(|arg| &arg[..]).collect();
        to_result(self.call(&args, command.is_read()).await?)
    }

    async fn scan(&self, prefix: &str, cursor: u64) -> Result<KeysAndCursor, Failure> {
        let literal = prefix.bytes().flat_map(|byte| [b'\\', byte]);
        let pattern: Vec<u8> = literal.chain(*b"*").collect();
        let (cursor, rows) = (cursor.to_string(), SCAN_ROWS.to_string());
        let args = [b"SCAN", cursor.as_bytes(), b"MATCH", &pattern, b"COUNT", rows.as_bytes()];
        let reply = self.call(&args, true).await?;
        if let RespReply::Array(parts) = &reply
            && let [RespReply::Bulk(Some(cursor)), RespReply::Array(keys)] = &parts[..]
            && let Ok(cursor) = String::from_utf8_lossy(cursor).parse::<u64>()
        {
            let keys = keys.iter().filter_map(|key| match key {
                RespReply::Bulk(Some(key)) => Some(Key::from(&key[..])),
                _ => None,
            });
            return Ok((keys.collect(), (cursor != 0).then_some(cursor)));
        }
        Err(to_result(reply).err().unwrap_or("ERR unexpected reply to SCAN".into()))
    }

    async fn call(&self, args: &[&[u8]], is_read: bool) -> Result<RespReply, Failure> {
        let mut backoff = Backoff::new(BUSY_PATIENCE);
        loop {
            match self.call_any_node(args, is_read).await? {
                RespReply::Error(text) if is_busy(&text) && backoff.pause().await => {}
                reply => return Ok(reply),
            }
        }
    }

    async fn call_any_node(&self, args: &[&[u8]], is_read: bool) -> Result<RespReply, Failure> {
        let mut candidates = Candidates::new(&self.cluster, self.nodes());
        let idle = |node: &Node| self.idle.borrow_mut().get_mut(&node.id)?.pop();
        while let Some((node, mut client)) = candidates.next(idle).await {
            match call_while_alive(&self.cluster, (&node, &mut client), args, Duration::ZERO).await
            {
                Ok(RespReply::Error(text)) if ErrorCode::Loading.matches(&text) => {}
                Ok(answer) => {
                    self.last.set(Some(node.id));
                    // The node may be partitioned from the others, so a retry starts elsewhere.
                    if let RespReply::Error(text) = &answer
                        && (ErrorCode::NoQuorum.matches(text) || ErrorCode::Unknown.matches(text))
                    {
                        let next = self.nodes().into_iter().find(|other| other.id != node.id);
                        self.last.set(next.map(|next| next.id));
                    }
                    self.idle.borrow_mut().entry(node.id).or_default().push(client);
                    return Ok(answer);
                }
                Err(_) => {
                    self.idle.borrow_mut().remove(&node.id);
                    if !is_read {
                        return Err(
                            "UNKNOWN - the outcome is not known: the node did not answer".into()
                        );
                    }
                }
            }
        }
        let unreachable = "NOQUORUM - not applied: no node of the cluster answers";
        Err(candidates.denial.map_or(unreachable.into(), Failure::from))
    }

    /// Watches an entity over a dedicated connection, and fails over from node to node.
    async fn watch(self: Rc<RemoteCluster>, key: Key, mut sender: WatchSender) {
        let mut candidates = Candidates::new(&self.cluster, self.nodes());
        loop {
            let Some((node, mut client)) = candidates.next(|_| None).await else {
                sleep(FAILOVER_DELAY).await;
                candidates = Candidates::new(&self.cluster, self.nodes());
                continue;
            };
            loop {
                let version = sender.version.map(|version| version.to_string());
                let args = [&b"DYNAMO"[..], b"WATCH", &key].into_iter();
                let args: Vec<&[u8]> =
                    args.chain(version.as_ref().map(|version| version.as_bytes())).collect();
                let answer = tokio::select! {
                    () = sender.closed() => return,
                    answer = call_while_alive(&self.cluster, (&node, &mut client), &args, WATCH_TIMEOUT) => answer,
                };
                match answer {
                    Ok(RespReply::Bulk(Some(found))) => sender.publish(&found.into()),
                    Ok(RespReply::Bulk(None)) => {}
                    // Try the next node.
                    Ok(_) | Err(_) => break,
                }
                if !self.stays(node.id) {
                    break;
                }
            }
            sleep(FAILOVER_DELAY).await;
        }
    }
}

fn to_result(answer: RespReply) -> Result<Reply, Failure> {
    match answer {
        RespReply::Bulk(Some(bytes)) => Ok(Reply::Bulk(bytes.into())),
        RespReply::Integer(number) => Ok(Reply::Int(number)),
        RespReply::Error(text) => Err(text.into()),
        other => Err(format!("UNKNOWN - unexpected reply {other:?}").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_server::{cluster_of, serve};
    use std::{
        future::pending,
        net::SocketAddr,
        sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    };

    async fn write(nodes: &[SocketAddr]) -> Result<RespReply, Failure> {
        let cluster = cluster_of(nodes);
        let current = RefCell::new(cluster.clone());
        let remote =
            RemoteCluster { cluster, current, idle: RefCell::default(), last: Cell::default() };
        remote.call(&[b"WRITE"], false).await
    }

    /// A node that takes these times for `PING` and for other commands.
    async fn node(ping: Duration, command: Duration) -> SocketAddr {
        serve(move |words| async move {
            let (delay, reply) =
                if words[0] == "PING" { (ping, "+PONG\r\n") } else { (command, ":1\r\n") };
            sleep(delay).await;
            reply
        })
        .await
    }

    #[tokio::test]
    async fn a_distant_node_is_reached() {
        let distant = node(Duration::from_millis(700), Duration::ZERO).await;
        assert_eq!(write(&[distant]).await, Ok(RespReply::Integer(1)));
    }

    #[tokio::test]
    async fn the_next_node_is_tried_while_a_silent_one_is_awaited() {
        let is_asked = Arc::new(tokio::sync::Notify::new());
        let awaited = is_asked.clone();
        // The first node answers only after the second has been tried.
        let first = serve(move |words| {
            let awaited = awaited.clone();
            async move {
                if words[0] != "PING" {
                    return ":1\r\n";
                }
                awaited.notified().await;
                "+PONG\r\n"
            }
        });
        let second = serve(move |_| {
            is_asked.notify_one();
            pending()
        });
        assert_eq!(write(&[first.await, second.await]).await, Ok(RespReply::Integer(1)));
    }

    #[tokio::test]
    async fn a_node_without_a_quorum_is_not_asked_first_again() {
        let partitioned = serve(|words| {
            std::future::ready(if words[0] == "PING" { "+PONG\r\n" } else { "-NOQUORUM -\r\n" })
        });
        let cluster = cluster_of(&[partitioned.await, node(Duration::ZERO, Duration::ZERO).await]);
        let current = RefCell::new(cluster.clone());
        let remote =
            RemoteCluster { cluster, current, idle: RefCell::default(), last: Cell::default() };
        remote.call(&[b"WRITE"], false).await.unwrap();
        assert_eq!(remote.nodes()[0].id, remote.cluster.nodes[1].id);
    }

    #[tokio::test]
    async fn a_message_may_wait_for_admission() {
        let overloaded = node(Duration::ZERO, Duration::from_secs(5)).await;
        assert_eq!(write(&[overloaded]).await, Ok(RespReply::Integer(1)));
    }

    #[tokio::test]
    async fn a_node_that_stops_is_not_awaited_for_admission() {
        let has_stopped = Arc::new(AtomicBool::new(false));
        let stopping = serve(move |words| {
            let is_silent = has_stopped.fetch_or(words[0] != "PING", Relaxed);
            async move {
                match words[0].as_str() {
                    _ if is_silent => pending().await,
                    "PING" => "+PONG\r\n",
                    _ => {
                        sleep(Duration::from_secs(9)).await;
                        ":1\r\n"
                    }
                }
            }
        });
        assert!(write(&[stopping.await]).await.is_err_and(|why| why.starts_with("UNKNOWN")));
    }

    #[tokio::test]
    async fn a_message_is_repeated_after_busy() {
        let writes = Arc::new(AtomicU32::new(0));
        let busy = serve(move |words| {
            std::future::ready(match words[0].as_str() {
                "PING" => "+PONG\r\n",
                _ if writes.fetch_add(1, Relaxed) < 3 => "-BUSY - not applied\r\n",
                _ => ":1\r\n",
            })
        });
        assert_eq!(write(&[busy.await]).await, Ok(RespReply::Integer(1)));
    }
}
