//! The client side of `DYNAMO RING`: finds the ring map, and requests changes.

use super::{CONNECT_TIMEOUT, Client, Reply};
use crate::{Cluster, Login, Node, retain_one_founding};
use futures::{StreamExt, stream::FuturesUnordered};
use serde::de::DeserializeOwned;
use simpledynamo_actors::messages::{ChangeRing, RingError, RingPlan};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    change::RingChange,
    map::{NodeAddresses, RingNode},
};
use std::{io, time::Duration};
use tokio::time::timeout;

/// How long the other nodes may take to send their maps, once one node has sent its map.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);
/// The last timeout for the maps of slow nodes. All attempts together take about twice as long.
const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The time that a node needs to poll its peers, and for the reply to arrive.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The ring maps of running nodes.
#[derive(Default)]
pub struct RingMaps {
    pub answers: Vec<(Node, Ring)>,
    pub(crate) failures: Vec<(Node, io::Error)>,
    /// The nodes in `answers` that are starting, and refuse changes.
    starting: Vec<NodeId>,
    /// Includes the nodes of other foundings.
    pub identities: Vec<NodeIdentity>,
}

/// The cluster to which the process at a node's address belongs.
pub struct NodeIdentity {
    pub node: Node,
    pub ring: Ring,
    pub founding: Option<u64>,
}

struct MapAnswer {
    ring: Ring,
    founding: Option<u64>,
    is_starting: bool,
}

impl RingMaps {
    /// Asks all `nodes` at once. Does not wait long for a silent node if a started one answers.
    /// Ignores the nodes of another founding than that of most answers.
    pub async fn fetch(cluster: &Cluster, nodes: &[Node]) -> RingMaps {
        RingMaps::fetch_of(None, cluster, nodes).await
    }

    /// Like [`RingMaps::fetch`]. With a founding id, only the nodes that have it count.
    pub async fn fetch_of(founding: Option<u64>, cluster: &Cluster, nodes: &[Node]) -> RingMaps {
        RingMaps::fetch_within(founding, cluster, nodes, CONNECT_TIMEOUT).await
    }

    /// Like [`RingMaps::fetch`], but asks again with longer timeouts while all nodes are slow.
    pub async fn fetch_patiently(cluster: &Cluster, nodes: &[Node]) -> RingMaps {
        let mut limit = CONNECT_TIMEOUT;
        loop {
            let maps = RingMaps::fetch_within(None, cluster, nodes, limit).await;
            if !maps.is_slow() || limit >= FETCH_TIMEOUT_MAX {
                return maps;
            }
            limit *= 2;
        }
    }

    /// Whether no node has answered, and a longer wait might help.
    fn is_slow(&self) -> bool {
        self.answers.is_empty()
            && self.failures.iter().any(|(_, error)| error.kind() == io::ErrorKind::TimedOut)
            && !self.has_other_version()
            && !self.has_wrong_password()
    }

    async fn fetch_within(
        founding: Option<u64>,
        cluster: &Cluster,
        nodes: &[Node],
        limit: Duration,
    ) -> RingMaps {
        let ask = |node: &Node| {
            let node = *node;
            async move { (node, fetch_map(cluster, &node, limit).await) }
        };
        let mut pending: FuturesUnordered<_> = nodes.iter().map(ask).collect();
        let mut maps = RingMaps::default();
        let mut answers = Vec::new();
        // Returns whether a started node has answered.
        let mut add = |(node, result): (Node, io::Result<MapAnswer>)| {
            match result {
                Ok(answer) if founding.is_some_and(|id| answer.founding != Some(id)) => {
                    maps.failures.push((node, io::Error::other("it is of another founding")));
                }
                Ok(answer) => answers.push((node, answer)),
                Err(error) => maps.failures.push((node, error)),
            }
            answers.iter().any(|(_, answer)| !answer.is_starting)
        };
        while pending.next().await.is_some_and(|result| !add(result)) {}
        let rest = async {
            while let Some(result) = pending.next().await {
                add(result);
            }
        };
        let _ = timeout(STRAGGLER_TIMEOUT, rest).await;
        for (node, MapAnswer { ring, founding, .. }) in &answers {
            maps.identities.push(NodeIdentity {
                node: *node,
                ring: ring.clone(),
                founding: *founding,
            });
        }
        retain_one_founding(&mut answers, |(_, answer)| answer.founding);
        for (node, MapAnswer { ring, is_starting, .. }) in answers {
            maps.starting.extend(is_starting.then_some(node.id));
            maps.answers.push((node, ring));
        }
        maps
    }

    /// Discards the answers whose map fails `test`.
    pub fn retain(&mut self, test: impl Fn(&Ring) -> bool) {
        self.answers.retain(|(_, ring)| test(ring));
    }

    pub fn newest(&self) -> Option<Ring> {
        self.answers.iter().map(|(_, ring)| ring).max_by_key(|ring| ring.epoch()).cloned()
    }

    fn applied_to(&self, cluster: &Cluster) -> Cluster {
        let (mut current, ring) = (cluster.clone(), self.newest());
        current.placement = ring.as_ref().map_or(cluster.placement, |ring| ring.map().placement);
        // An edit of the file has not changed the ring of the running nodes.
        let is_edited = |ring: &Ring| {
            cluster.map.is_none()
                && ring.map().birth != cluster.cluster_id()
                && ring.nodes().all(|id| cluster.table(id).is_some())
        };
        match ring {
            Some(ring) if is_edited(&ring) => current.with_map(ring),
            ring => current.with_newer_map(ring),
        }
    }

    /// Until a ring has changed, only the file gives the addresses of its nodes.
    fn checked(&self, cluster: &Cluster) -> Result<Cluster, String> {
        let current = self.applied_to(cluster);
        let is_of_file = |ring: &Ring| current.nodes.iter().all(|it| ring.node(it.id).is_some());
        let ring = self.newest().filter(|ring| ring.epoch() == 0 && is_of_file(ring));
        let missing = ring.iter().flat_map(Ring::nodes).filter(|id| current.node(*id).is_err());
        let missing: Vec<_> = missing.map(|id| id.to_string()).collect();
        if missing.is_empty() || current.map.is_some() {
            return Ok(current);
        }
        Err(format!(
            "{} lacks nodes of the running cluster ({}); use the file that the nodes started with, or \
             remove those nodes with `dynamo ring apply`",
            cluster.file.display(),
            missing.join(", ")
        ))
    }

    /// The node that is sent requests: if possible a member that has started and has the newest map.
    /// A connection to a leaving node would delay its removal.
    pub fn contact(&self) -> Option<Node> {
        let newest = self.newest()?;
        let rank = |(node, ring): &&(Node, Ring)| {
            let entry = newest.node(node.id);
            let stays = entry.is_some_and(|it| !it.is_leaving());
            let has_started = !self.starting.contains(&node.id);
            (
                entry.is_some(),
                has_started,
                stays,
                entry.is_some_and(RingNode::takes_ranges),
                ring.epoch(),
            )
        };
        self.answers.iter().max_by_key(rank).map(|(node, _)| *node)
    }

    pub fn has_wrong_password(&self) -> bool {
        let is_denial = |text: String| {
            ["WRONGPASS", "NOAUTH", "ERR AUTH"].iter().any(|it| text.starts_with(it))
        };
        self.failures.iter().any(|(_, error)| is_denial(error.to_string()))
    }

    pub fn has_other_version(&self) -> bool {
        self.failures.iter().any(|(_, error)| error.kind() == io::ErrorKind::Unsupported)
    }

    /// One indented line for each node that has sent no map.
    pub fn describe_failures(&self) -> String {
        let line = |(node, error): &(Node, _)| format!("\n  {}: {error}", node.client);
        self.failures.iter().map(line).collect()
    }
}

/// Returns the cluster with the nodes and the placement that its running nodes have.
pub async fn current(cluster: &Cluster) -> Cluster {
    RingMaps::fetch(cluster, &cluster.nodes).await.applied_to(cluster)
}

/// Like [`current`], but refuses a file that lacks nodes.
pub async fn checked(cluster: &Cluster) -> Result<Cluster, String> {
    RingMaps::fetch(cluster, &cluster.nodes).await.checked(cluster)
}

/// Like [`checked`], but waits for slow nodes instead of relying on the file. With the placement of
/// a wrong file, a backup would miss keys.
pub async fn confirmed(cluster: &Cluster) -> Result<Cluster, String> {
    let maps = RingMaps::fetch_patiently(cluster, &cluster.nodes).await;
    if maps.is_slow() {
        return Err("no node answers in time; `dynamo status` shows their state".to_owned());
    }
    maps.checked(cluster)
}

/// Connects with the credentials of `cluster`.
pub async fn connect(cluster: &Cluster, node: &Node) -> io::Result<Client> {
    connect_within(cluster, node, CONNECT_TIMEOUT).await
}

/// Like [`connect`], with another timeout.
pub async fn connect_within(cluster: &Cluster, node: &Node, limit: Duration) -> io::Result<Client> {
    if let Some(Login { user, password }) = &cluster.login {
        let stream = crate::tls::connect(node.tls, node.client);
        return Client::connect_to(stream, Some(user), Some(&password.0), limit).await;
    }
    if let Some(cookie) = cluster.cookies.get(&node.id).filter(|it| it.is_for(node.client)) {
        match Client::connect_with_cookie(node, cookie, limit).await {
            // The cookie may be that of an earlier process, or of another cluster.
            Err(error) if error.kind() != io::ErrorKind::TimedOut => {}
            connected => return connected,
        }
    }
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    Client::connect_within(node, password, limit).await
}

async fn fetch_map(cluster: &Cluster, node: &Node, limit: Duration) -> io::Result<MapAnswer> {
    let unsupported = |why| io::Error::new(io::ErrorKind::Unsupported, why);
    let mut client = connect_within(cluster, node, limit).await?;
    let ring = match client.call(&[b"DYNAMO", b"RING", b"MAP"], limit).await? {
        Reply::Bulk(Some(bytes)) => Ring::decode(&bytes)
            .ok_or_else(|| unsupported("it runs a newer version; upgrade this program")),
        Reply::Error(text) if text.starts_with("ERR wrong number") => {
            Err(unsupported("it runs an older release; use the program of that release"))
        }
        other => Err(unexpected(other)),
    }?;
    let founding = match client.call(&[b"DYNAMO", b"RING", b"FOUNDING"], limit).await? {
        Reply::Bulk(Some(hex)) => u64::from_str_radix(&String::from_utf8_lossy(&hex), 16).ok(),
        _ => None,
    };
    Ok(MapAnswer { ring, founding, is_starting: client.was_loading })
}

pub async fn progress(
    cluster: &Cluster,
    node: &Node,
) -> io::Result<simpledynamo_protocol::ring::progress::RingProgress> {
    let mut client = connect(cluster, node).await?;
    from_json(client.call(&[b"DYNAMO", b"RING", b"STATUS"], POLL_TIMEOUT).await?)
}

pub async fn change(
    cluster: &Cluster,
    node: &Node,
    request: &ChangeRing,
) -> Result<RingPlan, RingError> {
    let silent = |error| format!("the node at {} does not answer: {error}", node.client);
    let mut client =
        connect(cluster, node).await.map_err(|error| RingError::Unavailable(silent(error)))?;
    let words = arguments(request);
    let command = ["DYNAMO", "RING"].into_iter().chain(words.iter().map(String::as_str));
    let command: Vec<_> = command.map(str::as_bytes).collect();
    let lost = if request.is_dry_run { RingError::Unavailable } else { RingError::Unknown };
    // The node reads the register, polls its peers, and writes the register.
    match client.call(&command, 3 * cluster.deadline + POLL_TIMEOUT).await {
        Ok(Reply::Error(text)) => {
            let why = text.split_once(": ").map_or(text.as_str(), |(_, why)| why).to_owned();
            Err(match ErrorCode::of(&text) {
                Some(code) if code.may_have_applied() => RingError::Unknown(why),
                Some(ErrorCode::Refused) => RingError::Refused(why),
                Some(ErrorCode::NoQuorum | ErrorCode::Loading) => RingError::Unavailable(why),
                _ => RingError::Refused(text),
            })
        }
        reply => reply.and_then(from_json).map_err(|error| lost(silent(error))),
    }
}

/// The arguments of `DYNAMO RING` for a request.
pub fn arguments(ChangeRing { change, is_dry_run }: &ChangeRing) -> Vec<String> {
    let option = |is_set: &bool, name| if *is_set { name } else { "" };
    let list = |ids: &[_]| ids.iter().map(|id| format!(" {id}")).collect::<String>();
    let line = match change {
        RingChange::Join(RingNode { id, store, addresses, zone, weight, .. }) => {
            let NodeAddresses { peer, client, http, cluster } = addresses;
            let cluster = format!("{} {cluster}", option(&!cluster.is_empty(), "CLUSTER"));
            let zone = format!("{} {zone}", option(&!zone.is_empty(), "ZONE"));
            format!("JOIN {id} {store:x} {client} {peer} {http} {cluster} {zone} WEIGHT {weight}")
        }
        // A node announces its own addresses.
        RingChange::Readdress(id, _) => format!("READDRESS {id}"),
        RingChange::Add { nodes, is_forced } => {
            format!("ADD{} {}", list(nodes), option(is_forced, "FORCE"))
        }
        RingChange::Remove { nodes, is_immediate } => {
            format!("REMOVE{} {}", list(nodes), option(is_immediate, "NOW"))
        }
        RingChange::Replace { old, new, is_forced } => {
            format!("REPLACE {old} {new} {}", option(is_forced, "FORCE"))
        }
        RingChange::Rebalance => "REBALANCE".to_owned(),
        RingChange::Weight(id, weight) => format!("WEIGHT {id} {weight}"),
        RingChange::Zone(id, zone) => format!("ZONE {id} {zone}"),
        RingChange::Replicas(replicas) => format!("REPLICAS {replicas}"),
        RingChange::Rate(rate) => format!("RATE {rate}"),
        RingChange::Pause => "PAUSE".to_owned(),
        RingChange::Resume => "RESUME".to_owned(),
        RingChange::Abort => "ABORT".to_owned(),
    };
    line.split_whitespace().chain(is_dry_run.then_some("DRYRUN")).map(str::to_owned).collect()
}

fn from_json<T: DeserializeOwned>(reply: Reply) -> io::Result<T> {
    match reply {
        Reply::Bulk(Some(json)) => Ok(serde_json::from_slice(&json)?),
        other => Err(unexpected(other)),
    }
}

fn unexpected(reply: Reply) -> io::Error {
    match reply {
        Reply::Error(text) => io::Error::other(text),
        _ => super::invalid_reply(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Environment;
    use simpledynamo_data::value::placement::Placement;
    use std::{
        io::{Read, Write},
        net::TcpListener,
        path::Path,
    };

    #[tokio::test]
    async fn a_backup_waits_for_the_placement_of_a_slow_node() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let text = format!(
            "replicas = 1\n[[node]]\nid = 1\nclient = \"{}\"\npeer = \"127.0.0.1:1\"\n\
             http = \"127.0.0.1:2\"\n",
            listener.local_addr().unwrap()
        );
        let file = Cluster::parse(Path::new("cluster.toml"), &text, &Environment::default());
        let mut map = Ring::new([NodeId(1)], 1).map().clone();
        map.placement = Placement::Slots;
        let map = Ring::of(map).unwrap().encode();
        let reply = [format!("${}\r\n", map.len()).as_bytes(), &map[..], b"\r\n"].concat();
        // The node ignores its first connection.
        std::thread::spawn(move || {
            for (number, mut stream) in listener.incoming().flatten().enumerate() {
                for reply in [b"+PONG\r\n".as_slice(), &reply, b"$-1\r\n"] {
                    if stream.read(&mut [0; 256]).is_ok_and(|read| read > 0) && number > 0 {
                        let _ = stream.write_all(reply);
                    }
                }
            }
        });
        assert_eq!(confirmed(&file.unwrap()).await.unwrap().placement, Placement::Slots);
    }
}
