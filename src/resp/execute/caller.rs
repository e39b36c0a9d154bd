//! A Redis connection as the executor's caller.

use crate::state::{Shared, session::RequestTracker};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use simpledynamo_actors::execution::{Caller, Executor};
use simpledynamo_data::{
    commands::{execution::Publication, notifications::KeyspaceEvent},
    dispatch::script::ListingRequest,
    frame::Frame,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use simpledynamo_protocol::{
    message::Topic, outcome::Outcome, overload::fair_share::Allowance, record::dedup::OpId,
};
use std::{cell::Cell, rc::Rc};

struct RedisCaller {
    shared: Rc<Shared>,
    tracker: Rc<RequestTracker>,
}

pub(crate) fn executor_of(shared: &Rc<Shared>, tracker: &Rc<RequestTracker>) -> Executor {
    let caller = RedisCaller { shared: Rc::clone(shared), tracker: Rc::clone(tracker) };
    Executor::new(&shared.transactions, caller)
}

impl Caller for RedisCaller {
    fn context(&self) -> Context {
        self.shared.context()
    }

    fn allowance(&self) -> Option<&Cell<Allowance>> {
        Some(&self.tracker.allowance)
    }

    fn reply_bytes_max(&self) -> usize {
        self.shared.settings.limits.reply_bytes()
    }

    /// `NOLOOP` recognizes only the writes of single requests, and a full disk allows a pop only
    /// outside a batch that also needs space.
    fn may_batch_writes(&self) -> bool {
        !self.tracker.tracking.has_no_loop() && !(self.shared.node.is_any_disk_full)()
    }

    fn reaches_all_peers(&self) -> bool {
        let topology = &self.shared.topology;
        topology.peer_ids().all(|peer| topology.reachable(peer).is_some())
    }

    fn is_client(&self) -> bool {
        true
    }

    fn keeps_traces(&self) -> bool {
        self.tracker.keep.get()
    }

    fn list<'a>(
        &'a self,
        request: &'a ListingRequest,
        bytes: &'a mut usize,
    ) -> LocalBoxFuture<'a, Outcome<Vec<Bytes>>> {
        Box::pin(super::listing::for_script(&self.shared.node, request, bytes))
    }

    fn request_ended(&self, op: OpId, has_reply: bool) {
        self.command_ended(op);
        // After an unknown outcome the client reads the key again, perhaps before the write.
        if has_reply {
            self.tracker.tracking.note_operation(op);
        }
    }

    fn command_ended(&self, id: OpId) {
        self.tracker.last.set(Some(id));
    }

    fn written(&self, key: &Key) {
        self.shared.wake_waiters(key);
    }

    fn looked_up(&self, command: &Command, reply: &Frame) {
        self.shared.stats.record_lookup(command, reply);
    }

    fn publish(&self, Publication { is_sharded, channel, message }: &Publication) {
        let topic = if *is_sharded { Topic::Shard } else { Topic::Channel };
        self.shared.publish(topic, channel, message);
    }

    fn publish_event(&self, database: Database, event: &KeyspaceEvent) {
        self.shared.publish_event(database, event);
    }
}
