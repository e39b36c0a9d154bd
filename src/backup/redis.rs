//! Import from a running Redis or Valkey: authentication, and discovery of a cluster's primaries.

use super::{
    CopyCounts, KeySender, REPLY_TIMEOUT,
    scan::{connect, fetch_all},
};
use crate::{
    config::VALUE_BYTES_MAX,
    local::{
        client::{Client, Reply},
        failure::Failure,
    },
    tls::{Dialer, MaybeTlsStream},
};
use bytes::Bytes;
use simpledynamo_data::rdb;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
};
use tokio::net::TcpStream;

const SLOTS: i64 = 16_384;

pub(crate) struct RedisLogin<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) password: Option<&'a str>,
    pub(crate) tls: Option<Dialer>,
    /// The name to verify in certificates instead of the host.
    pub(crate) server_name: Option<&'a str>,
}

/// One source server. `Display` prints its address.
#[derive(Clone)]
pub(crate) struct RedisServer<'a> {
    host: String,
    port: u16,
    login: &'a RedisLogin<'a>,
}

/// The first and last slot of each range, with the host and port of its primary.
type SlotMap = BTreeMap<(i64, i64), (String, u16)>;

impl fmt::Display for RedisServer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RedisServer { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl<'a> RedisServer<'a> {
    /// Parses `HOST:PORT`.
    pub(crate) fn at(address: &str, login: &'a RedisLogin<'a>) -> Option<RedisServer<'a>> {
        let (host, port) = address.rsplit_once(':').filter(|(host, _)| !host.contains('/'))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Some(RedisServer { host, port: port.parse().ok()?, login })
    }

    pub(super) async fn connect(&self) -> io::Result<Client> {
        let RedisLogin { user, password, tls, server_name } = self.login;
        let connect = async {
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            match tls {
                Some(tls) => tls.encrypt_for(stream, server_name.unwrap_or(&self.host)).await,
                None => Ok(MaybeTlsStream::Plain(stream)),
            }
        };
        Client::connect_to(connect, *user, *password, REPLY_TIMEOUT).await
    }

    /// Whether the address accepts connections, even if the login or TLS fails.
    pub(super) async fn is_listening(&self) -> bool {
        let connect = TcpStream::connect((self.host.as_str(), self.port));
        matches!(tokio::time::timeout(REPLY_TIMEOUT, connect).await, Ok(Ok(_)))
    }

    /// Sends one command on a new connection. An error reply is a failure.
    pub(super) async fn query(&self, command: &str) -> Result<Reply, Failure> {
        let mut client = connect(self).await?;
        let args: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        match client.call(&args, REPLY_TIMEOUT).await {
            Ok(Reply::Error(text)) if text.starts_with("NOAUTH") => Err(Failure::new(format!(
                "{self} requires authentication (NOAUTH): set REDIS_PASSWORD or add --password, \
                 and add --user NAME for an ACL user"
            ))),
            Ok(Reply::Error(text)) => {
                Err(Failure::new(format!("{self} refused {command}: {text}")))
            }
            Ok(reply) => Ok(reply),
            Err(error) => Err(Failure::new(format!("{self} did not answer {command}: {error}"))),
        }
    }

    pub(super) async fn query_text(&self, command: &str) -> Result<String, Failure> {
        match self.query(command).await? {
            Reply::Bulk(Some(text)) => Ok(String::from_utf8_lossy(&text).into_owned()),
            _ => Err(Failure::new(format!("{self} sent an unexpected reply to {command}"))),
        }
    }

    async fn libraries(&self) -> Result<Vec<Bytes>, Failure> {
        let Reply::Bulk(Some(payload)) = self.query("FUNCTION DUMP").await? else {
            return Err(Failure::new(format!("{self} sent an unexpected reply to FUNCTION DUMP")));
        };
        rdb::restore_libraries(&payload.into(), VALUE_BYTES_MAX).map_err(Failure::new)
    }

    /// Reads every key of this server, or of all primaries if it belongs to a Redis Cluster.
    /// Returns its function libraries.
    pub(crate) async fn fetch(
        &self,
        keys: &KeySender,
        counts: &CopyCounts,
    ) -> Result<Vec<Bytes>, Failure> {
        let info = self.query_text("INFO").await?;
        let field =
            |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        if field("redis_mode").or(field("server_mode")) == Some("sentinel") {
            return Err(Failure::new(format!("{self} is a Sentinel: name the primary instead")));
        }
        let mut libraries = Vec::new();
        if field("number_of_libraries").is_some_and(|count| count != "0") {
            match self.libraries().await {
                Ok(all) => libraries = all,
                Err(why) => counts.leave_out("the code of the functions", &why.to_string()),
            }
        }
        if field("cluster_enabled") == Some("1") {
            return self.fetch_cluster(keys, counts).await.map(|()| libraries);
        }
        if field("master_link_status") == Some("down") {
            let why = format!("{self} is a replica that has no link to its primary");
            counts.leave_out("the primary's newest data", &why);
        }
        fetch_all(self, keys, counts).await.map(|()| libraries)
    }

    async fn fetch_cluster(&self, keys: &KeySender, counts: &CopyCounts) -> Result<(), Failure> {
        let slots = self.slots().await?;
        let unassigned = SLOTS - slots.keys().map(|(first, last)| last - first + 1).sum::<i64>();
        if unassigned > 0 {
            let why = format!("{unassigned} of {SLOTS} slots have no primary");
            counts.leave_out("a part of the Redis Cluster", &why);
        }
        let mut migrating = false;
        for (host, port) in slots.values().cloned().collect::<BTreeSet<_>>() {
            let primary = RedisServer { host, port, login: self.login };
            let fetched = async {
                // Check first that the server is a cluster node: behind a tunnel, the address that
                // the cluster announces may lead to an unrelated server.
                primary.query_text("CLUSTER NODES").await?;
                fetch_all(&primary, keys, counts).await?;
                primary.query_text("CLUSTER NODES").await
            };
            match fetched.await {
                Ok(nodes) => migrating |= nodes.contains("->-") || nodes.contains("-<-"),
                Err(why) => {
                    let what = format!("the shard of the Redis Cluster at {primary}");
                    counts.leave_out(
                        &what,
                        &format!(
                            "{why}; if this host reaches it at another address, import from there"
                        ),
                    );
                }
            }
        }
        // The primaries are read one by one, so a key that moved from an unread primary to an
        // already read one was missed.
        if migrating || self.slots().await? != slots {
            let why = "slots of the Redis Cluster moved during the import; import again";
            counts.leave_out("any key that changed its primary", why);
        }
        Ok(())
    }

    async fn slots(&self) -> Result<SlotMap, Failure> {
        let nodes = self.query_text("CLUSTER NODES").await?;
        let own_id = nodes.lines().find(|line| line.contains(" myself,"));
        let own_id = own_id.and_then(|line| line.split(' ').next());
        let slots = slot_map(&self.query("CLUSTER SLOTS").await?, self, own_id);
        slots.ok_or_else(|| Failure::new(format!("{self} answered CLUSTER SLOTS with no slot map")))
    }
}

/// Parses the reply of the server `queried` to `CLUSTER SLOTS`. An empty host means the host of
/// `queried`. The node `own_id` keeps the address that the user gave, which may be a tunnel.
fn slot_map(reply: &Reply, queried: &RedisServer<'_>, own_id: Option<&str>) -> Option<SlotMap> {
    let Reply::Array(ranges) = reply else { return None };
    let range = |range: &Reply| {
        let Reply::Array(range) = range else { return None };
        let [
            Reply::Integer(first @ 0..SLOTS),
            Reply::Integer(last @ 0..SLOTS),
            Reply::Array(primary),
            ..,
        ] = &range[..]
        else {
            return None;
        };
        let [Reply::Bulk(host), Reply::Integer(port), ..] = &primary[..] else { return None };
        if matches!((primary.get(2), own_id), (Some(Reply::Bulk(Some(id))), Some(own)) if id == own.as_bytes())
        {
            return Some(((*first, *last), (queried.host.clone(), queried.port)));
        }
        let host = host.as_deref().filter(|host| !host.is_empty());
        let host = host.map_or(queried.host.as_str().into(), String::from_utf8_lossy).into_owned();
        Some(((*first, *last), (host, u16::try_from(*port).ok()?)))
    };
    ranges.iter().map(range).collect()
}
