//! Messages for the clients of other nodes: queries about connections and subscriptions, and the
//! change feed from which client-side caches are invalidated.

use crate::{
    record::{Key, Value, ballot::Stamp, dedup::OpId},
    ring::NodeId,
    time::WallMillis,
};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Matches a [`ClientsAnswer`] to its [`AskClients`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueryId {
    /// The incarnation of the asking node.
    pub incarnation: u64,
    /// The query's sequence number, or 0 for a ping.
    pub n: u64,
}

/// Reports to which nodes the sender has referred a client host. It is a hint, and may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Referral {
    /// A Sentinel port has named the receiver as the host's master.
    Master(IpAddr),
    /// The host has read a slot map with these primaries.
    Primaries(IpAddr, Vec<NodeId>),
}

/// A Sentinel's view of the nodes' returns, for the other Sentinels. It is repeated, and may be lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Returns {
    /// The number of each node's last return. A later return has a higher one.
    pub numbers: Vec<(NodeId, u64)>,
    /// The nodes that the sender does not count as live.
    pub absent: Vec<NodeId>,
}

/// Asks a node about its clients, or acts on them. It is never sent twice. A peer that has not
/// answered one gets published messages as [`News`](super::News) instead.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskClients {
    /// The query's id.
    pub id: QueryId,
    /// The query.
    pub query: ClientQuery,
}

/// The subject of an [`AskClients`]. Each variant names the part of the answer that it fills.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClientQuery {
    /// Asks only for an answer.
    Ping,
    /// Delivers a message. The count is the number of receivers.
    Publish {
        /// Whether the channel is a shard channel.
        is_sharded: bool,
        /// The channel.
        channel: Value,
        /// The message. Without one, the receivers are only counted.
        body: Option<Value>,
    },
    /// The rows are those of the names that have subscribers, each with their number.
    CountSubscribers {
        /// The kind of the names.
        kind: Subscription,
        /// The names.
        names: Vec<Value>,
    },
    /// The rows are the next names that have subscribers, in ascending order.
    ListSubscribed {
        /// The kind of the names.
        kind: Subscription,
        /// A glob pattern that the names must match.
        pattern: Option<Value>,
        /// The last name of the previous page.
        after: Option<Value>,
    },
    /// The rows are the next lines of `CLIENT LIST`, each with its client id, in ascending order.
    List {
        /// The connections to list.
        filter: ClientFilter,
        /// The last id of the previous page, or 0.
        after: u64,
    },
    /// Closes connections. The count is their number.
    Kill(ClientFilter),
    /// Ends a blocking command. The count is 1 if the client was blocked.
    Unblock {
        /// The client id.
        id: u64,
        /// Whether the command ends with an error instead of a timeout.
        with_error: bool,
    },
    /// Delivers redirected invalidations. The count is 1 if the connection exists.
    Invalidate {
        /// The client id.
        id: u64,
        /// The user that the connection must have, if any.
        user: Option<Value>,
        /// The keys of each invalidation message. `None` stands for all keys.
        messages: Vec<Option<Vec<Value>>>,
    },
    /// Invalidates all keys of all tracking clients.
    FlushCaches,
    /// Updates the sender's subscription filter. The count is 1 if the update was applied. Only
    /// nodes that read ring maps get it.
    Filter(FilterUpdate),
}

/// New entries of a node's [subscription filter](crate::clients::subscriptions).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FilterUpdate {
    /// The sender's incarnation, and the generation of its log.
    pub generation: (u64, u64),
    /// The number of the generation's earlier entries.
    pub from: u64,
    /// The hashes of channels.
    pub hashes: Vec<u32>,
    /// Whether the sender needs the messages of all channels.
    pub matches_all: bool,
}

/// The kind of a pub/sub subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Subscription {
    /// A channel.
    Channel,
    /// A glob pattern of channels.
    Pattern,
    /// A shard channel.
    Shard,
}

/// The filters of `CLIENT LIST` and `CLIENT KILL`. A connection must match all that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientFilter {
    /// Client ids, in ascending order.
    pub ids: Option<Vec<u64>>,
    /// The client's address.
    pub peer: Option<String>,
    /// The node's address.
    pub local: Option<String>,
    /// The user's name.
    pub user: Option<Value>,
    /// Whether the connection has subscriptions.
    pub is_subscribed: Option<bool>,
    /// The minimum age, in seconds.
    pub age: Option<u64>,
}

/// The response to [`AskClients`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientsAnswer {
    /// The id of the query.
    pub id: QueryId,
    /// The result.
    pub result: QueryResult,
}

/// One node's result of a [`ClientQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueryResult {
    /// A number of connections.
    pub count: u64,
    /// Names or lines, each with a number.
    pub rows: Vec<(Value, u64)>,
    /// Whether a listing has another page.
    pub has_more: bool,
    /// The error for the client, if the node has refused the query.
    pub error: Option<String>,
}

/// Starts or renews a subscription to the changes of a node's replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubscribeChanges {}

/// The next changes of a replica. Without changes, it is the response to [`SubscribeChanges`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Changes {
    /// The position of this message.
    pub position: FeedPosition,
    /// The changes, in the order of their commits.
    pub changes: Vec<KeyChange>,
}

/// The position of a message in a subscription. Two messages have no change between them only if
/// their positions are consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FeedPosition {
    /// The incarnation of the replica's node.
    pub incarnation: u64,
    /// The number of the subscription. A subscription that has expired gets a new one.
    pub subscription: u64,
    /// The message's sequence number.
    pub sequence: u64,
}

/// A write that a replica has stored. It may not be chosen yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyChange {
    /// The stored key.
    pub key: Key,
    /// The stamp of the new record.
    pub stamp: Stamp,
    /// The operation, if the change is known to consist of only that one.
    pub op: Option<OpId>,
    /// When the new value or the first of its fields expires.
    pub expiry: Option<WallMillis>,
}
