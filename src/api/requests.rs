//! Requests from a [`Ring`](super::Ring) to the thread of its node or client.

use super::{remote::SingletonRequest, watch::WatchSender};
use simpledynamo_actors::messages::RemoteRequest;
use simpledynamo_data::{common::args::Failure, entity::fencing::FencingToken};
use simpledynamo_protocol::{
    command::{Command, Reply},
    record::Key,
};
use tokio::sync::oneshot;

pub(crate) enum ApiRequest {
    Command(CommandRequest),
    /// Asks for the entity's states until the watch is dropped.
    Watch(Key, WatchSender),
    Scan(ScanRequest),
    /// Only from a simulated client, which sends as its node.
    Remote(RemoteRequest),
    /// A write of a singleton, to its own node.
    Fenced(CommandRequest, FencingToken),
    Singleton(SingletonRequest),
}

/// A command to execute after any transactions that lock its key.
pub(crate) struct CommandRequest {
    pub(crate) key: Key,
    pub(crate) command: Command,
    pub(crate) reply: oneshot::Sender<Result<Reply, Failure>>,
}

/// Asks for some of the keys that start with `prefix`.
pub(crate) struct ScanRequest {
    pub(crate) prefix: String,
    /// 0, or the cursor from the previous reply.
    pub(crate) cursor: u64,
    pub(crate) reply: oneshot::Sender<Result<KeysAndCursor, Failure>>,
}

/// The cursor is `None` after the last keys.
pub(crate) type KeysAndCursor = (Vec<Key>, Option<u64>);

/// The number of keys that one scan request looks at.
pub(super) const SCAN_ROWS: u32 = 1_000;
