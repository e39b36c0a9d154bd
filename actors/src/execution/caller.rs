//! Callers: the interface through which the executor reaches the origin of its commands.

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_data::{
    commands::{execution::Publication, notifications::KeyspaceEvent},
    dispatch::script::ListingRequest,
    frame::Frame,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    outcome::Outcome, overload::fair_share::Allowance, record::dedup::OpId,
};
use std::cell::Cell;

/// The defaults suit a caller without a Redis connection.
pub trait Caller {
    /// The size limits and the entity types. The executor sets the time.
    fn context(&self) -> Context;

    /// The size limit of a reply to `MGET`.
    fn reply_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// See [`Conditions::may_batch_writes`](simpledynamo_protocol::execution::Conditions).
    fn may_batch_writes(&self) -> bool {
        true
    }

    fn reaches_all_peers(&self) -> bool {
        true
    }

    /// The token bucket of a client, which passes the admission queue while it is light.
    fn allowance(&self) -> Option<&Cell<Allowance>> {
        None
    }

    /// Whether the log shows the caller's commands above their steps.
    fn is_client(&self) -> bool {
        false
    }

    /// Whether trace events are always written to disk.
    fn keeps_traces(&self) -> bool {
        false
    }

    /// Lists keys for a script, and adds their memory to the counter.
    fn list<'a>(
        &'a self,
        _: &'a ListingRequest,
        _bytes: &'a mut usize,
    ) -> LocalBoxFuture<'a, Outcome<Vec<Bytes>>> {
        Box::pin(async { Err("ERR only the script of a Redis client can list keys".into()) })
    }

    /// Reports that the router has ended a request, with or without a reply.
    fn request_ended(&self, _: OpId, _has_reply: bool) {}

    fn command_ended(&self, _: OpId) {}

    /// Reports that a write is visible at its key, or may be.
    fn written(&self, _: &Key) {}

    fn looked_up(&self, _: &Command, _reply: &Frame) {}

    fn publish(&self, _: &Publication) {}

    fn publish_event(&self, _: Database, _: &KeyspaceEvent) {}
}

impl Caller for Context {
    fn context(&self) -> Context {
        *self
    }
}
