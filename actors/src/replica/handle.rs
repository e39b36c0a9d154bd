//! Replica handle: direct calls into the replica, bypassing its mailbox. Queries are answered
//! immediately unless they must wait for the disk, and all other work goes to the writer's queue.
//!
//! The router, coordinators and bridge of the same thread use the handle. The actor
//! [`super::Replica`] serves other threads, the writer's results, and the requests of membership,
//! anti-entropy and scans, which must stay in order.

use super::{
    HoldRequest, LocalRecipients, PendingAnswer, chain,
    loader::RowLoader,
    queue::{Queue, RejectedWork, Work},
    waited,
};
use crate::common::context::NodeContext;
use crate::{
    bridge::BridgeSender,
    common::current_ring::CurrentRing,
    flow::{Cause, Origin, is_observed},
    messages::FromNode,
    storage::{Cached, CachedStore, Store, fatal::Fatal},
};
use simpledynamo_protocol::{
    message::{Actor, Message, NoVote, Query, Reason, RingEpoch, Round},
    record::{Key, Record},
    register::acceptor::Acceptor,
    ring::{NodeId, Ring},
};
use std::{cell::RefCell, rc::Rc, sync::Arc};

/// One thread's access to the replica. Cheap to clone.
#[derive(Clone)]
pub struct ReplicaHandle(Rc<Inner>);

struct Inner {
    me: NodeId,
    store: Arc<CachedStore<Arc<dyn Store>>>,
    loader: RowLoader,
    /// Loads the rows for queued writes. It has its own threads, so that queries do not wait for it.
    prefetcher: RowLoader,
    /// `None` after [`ReplicaHandle::close`].
    queue: RefCell<Option<Queue>>,
    chains: bool,
    current: CurrentRing,
    /// This thread's copy of the current ring.
    ring: RefCell<Ring>,
    bridge: BridgeSender,
    locals: LocalRecipients,
    fatal: Fatal,
}

impl ReplicaHandle {
    #[must_use]
    pub fn new(
        NodeContext { me, ring: current, .. }: NodeContext,
        store: Arc<CachedStore<Arc<dyn Store>>>,
        queue: Queue,
        chains: bool,
        bridge: BridgeSender,
        locals: LocalRecipients,
        fatal: Fatal,
    ) -> ReplicaHandle {
        let (queue, ring) = (RefCell::new(Some(queue)), RefCell::new(current.get()));
        ReplicaHandle(Rc::new(Inner {
            me,
            loader: RowLoader::new(store.clone()),
            prefetcher: RowLoader::new(store.clone()),
            store,
            queue,
            chains,
            current,
            ring,
            bridge,
            locals,
            fatal,
        }))
    }

    /// Handles a protocol message from a coordinator, a chain, anti-entropy or a scan.
    pub fn take(&self, delivery: FromNode) {
        if is_observed() && self.intercept(&delivery) {
            return;
        }
        let FromNode { from, message, cause, epoch } = delivery;
        match message {
            Message::Query(query) => {
                if let Some(out) = self.query(from, &query, epoch, cause) {
                    self.send_answer(out);
                }
            }
            message => self.enqueue(Work::Message { from, message, cause, epoch }),
        }
    }

    /// The replica's delivery point.
    pub(crate) fn intercept(&self, delivery: &FromNode) -> bool {
        delivery.intercept(&self.0.locals.recorder, Actor::Replica, self, ReplicaHandle::take)
    }

    /// Requests a new ballot and this replica's promise for it. For local coordinators only.
    pub fn begin(&self, key: Key, above: u64, epoch: u64, cause: Cause) {
        self.enqueue(Work::Begin { key, above, cause, epoch });
    }

    /// Has the writer take a snapshot and hold its commits.
    pub fn hold(&self, request: HoldRequest) {
        if let Some(queue) = self.0.queue.borrow().as_ref() {
            queue.hold(request);
        }
    }

    /// Answers a query of the local router. Also returns the answer's trace context. An answer
    /// that must wait for the disk goes to the router's mailbox instead.
    pub fn query_local(&self, query: &Query, epoch: u64, cause: Cause) -> Option<(Message, Cause)> {
        let PendingAnswer { message, origin, .. } = self.query(self.0.me, query, epoch, cause)?;
        let cause = self.0.locals.recorder.local(&message, origin);
        Some((message, cause))
    }

    /// Answers without the writer, which is safe because the store shows only durable records.
    /// `None` if the answer follows later, the replica is closed, or its store has failed.
    fn query(
        &self,
        from: NodeId,
        query: &Query,
        epoch: u64,
        cause: Cause,
    ) -> Option<PendingAnswer> {
        if !self.0.queue.borrow().as_ref().map(Queue::votes)? {
            return Some(abstention((from, epoch, cause), query, Reason::Learning));
        }
        if !self.0.loader.is_needed(&query.key) {
            let stored = self.stored(&query.key)?;
            return Some(self.answer((from, epoch, cause), query, stored.as_ref()));
        }
        let (handle, waiting) = (self.clone(), query.clone());
        let is_loading = self.0.loader.load(query.key.clone(), move |stored| match stored {
            Ok(stored) => {
                handle.0.locals.recorder.turn();
                handle.send_answer(handle.answer((from, epoch, cause), &waiting, stored.as_ref()));
            }
            Err(error) => handle.0.fatal.store(&error),
        });
        (!is_loading).then(|| abstention((from, epoch, cause), query, Reason::Overloaded))
    }

    /// The row must be read before this call checks the epoch. Otherwise it could be read after the
    /// range has moved and the row is deleted.
    fn answer(
        &self,
        (from, epoch, cause): (NodeId, u64, Cause),
        query: &Query,
        stored: Option<&Record>,
    ) -> PendingAnswer {
        if !self.admits(from, &query.key, epoch) {
            return abstention((from, epoch, cause), query, Reason::NotReplica);
        }
        let queue = waited(cause.at, self.0.locals.recorder.now());
        let origin = Origin { cause, queue, handling: 0 };
        let message = Acceptor::answer_to(query, stored).into();
        PendingAnswer { to: from, message, origin, epoch }
    }

    /// Applies the fence to a query. A refused peer is told this node's epoch.
    fn admits(&self, from: NodeId, key: &Key, epoch: u64) -> bool {
        let Inner { me, current, ring, bridge, .. } = &*self.0;
        if epoch == 0 && current.epoch() == 0 {
            return true;
        }
        let mut ring = ring.borrow_mut();
        current.refresh(&mut ring);
        let range = ring.locate(key);
        #[cfg(feature = "broken-rules")]
        let epoch =
            crate::broken::ring::stamp(crate::broken::Rule::ReadsFenced, &ring, range, epoch);
        let is_admitted = ring.admits(range, *me, epoch);
        if !is_admitted && from != *me {
            bridge.send(from, &RingEpoch { epoch: ring.epoch() }.into(), Cause::NONE);
        }
        is_admitted
    }

    /// The durable record of a key, for inspection.
    pub(super) fn read(&self, key: &Key) -> Option<Record> {
        self.stored(key)?
    }

    /// The durable record of a key, unless reading it would wait for the disk.
    pub(crate) fn hint(&self, key: &Key) -> Option<Record> {
        if self.0.loader.is_needed(key) { None } else { self.read(key) }
    }

    /// Reads the key's record. Returns `None` if the store has failed, which stops the node.
    fn stored(&self, key: &Key) -> Option<Cached> {
        self.0.store.read(key).map_err(|error| self.0.fatal.store(&error)).ok()
    }

    pub(super) fn send_answer(&self, PendingAnswer { to, message, origin, epoch }: PendingAnswer) {
        let Inner { me, chains, bridge, locals, .. } = &*self.0;
        if to != *me {
            let is_stamped = *chains && super::fence::stamped_chain_range(&message).is_some();
            bridge.send_stamped(to, &message, if is_stamped { epoch } else { 0 }, origin);
            return;
        }
        let from = *me;
        let cause = locals.recorder.local(&message, origin);
        if *chains && chain::is_for_writer(&message) {
            return self.enqueue(Work::Message { from, message, cause, epoch });
        }
        self.deliver_answer(FromNode { from, message, cause, epoch });
    }

    #[inline]
    fn deliver_answer(&self, delivery: FromNode) {
        let locals = &self.0.locals;
        let receiver = delivery.message.receiver();
        if matches!(receiver, Actor::Sync | Actor::Mover | Actor::Scan)
            && is_observed()
            && delivery.intercept(&locals.recorder, receiver, self, ReplicaHandle::deliver_answer)
        {
            return;
        }
        match receiver {
            Actor::Sync => locals.anti_entropy.do_send(delivery),
            Actor::Mover => locals.mover.do_send(delivery),
            Actor::Scan => locals.scan.do_send(delivery),
            _ => locals.routers.deliver(delivery),
        }
    }

    /// Queues work for the writer. If the queue is full, the round continues without this replica.
    pub(super) fn enqueue(&self, work: Work) {
        let uncached = work.key().filter(|key| self.0.prefetcher.is_needed(key)).cloned();
        let pushed = self.0.queue.borrow().as_ref().map_or(Ok(()), |queue| queue.push(work));
        let Err(rejected) = pushed else {
            // The writer reads its rows sequentially. The work does not wait for the prefetch, because
            // it could then be queued after a `Forget` of its sender.
            if let Some(key) = uncached {
                self.0.prefetcher.load(key, drop);
            }
            return;
        };
        let RejectedWork { work, reason } = *rejected;
        let origin = Origin::from(work.cause());
        if let Some((to, message)) = no_vote(self.0.me, &work, reason) {
            self.send_answer(PendingAnswer { to, message, origin, epoch: work.epoch() });
        }
    }

    /// Queues work that must not be lost. Returns the work if the caller must retry it.
    pub(super) fn enqueue_reliably(&self, work: Work) -> Option<Work> {
        match self.0.queue.borrow().as_ref() {
            Some(queue) => queue.push_reliably(work).err().map(|rejected| rejected.work),
            None => Some(work),
        }
    }

    /// Stops accepting work, in all clones.
    pub(super) fn close(&self) {
        self.0.queue.take();
    }

    pub(super) fn has_chains(&self) -> bool {
        self.0.chains
    }

    pub(super) fn locals(&self) -> &LocalRecipients {
        &self.0.locals
    }

    pub(super) fn store(&self) -> &CachedStore<Arc<dyn Store>> {
        &self.0.store
    }

    pub(super) fn fatal(&self) -> &Fatal {
        &self.0.fatal
    }
}

/// Refuses a query explicitly, so that the caller does not wait for the answer.
fn abstention(
    (to, epoch, cause): (NodeId, u64, Cause),
    query: &Query,
    reason: Reason,
) -> PendingAnswer {
    let message = NoVote { key: query.key.clone(), round: Round::Query(query.rpc), reason }.into();
    PendingAnswer { to, message, origin: Origin::from(cause), epoch }
}

/// Builds the `NoVote` answer to rejected work, and returns it with its recipient.
pub(super) fn no_vote(me: NodeId, work: &Work, reason: Reason) -> Option<(NodeId, Message)> {
    let (to, key, round) = match work {
        Work::Begin { key, .. } => (me, key, Round::Begin),
        Work::Message { from, message, .. } => match message {
            Message::Prepare(prepare) => (*from, &prepare.key, Round::Ballot(prepare.ballot)),
            message => {
                let (key, record) = message.proposal()?;
                (*from, key, Round::Ballot(record.stamp.ballot))
            }
        },
        Work::Install { .. }
        | Work::RoleChange { .. }
        | Work::Pages { .. }
        | Work::Inventory(_)
        | Work::Prune(..)
        | Work::RefillTimers(_)
        | Work::Tick
        | Work::Resend(_)
        | Work::Forget { .. } => return None,
    };
    Some((to, NoVote { key: key.clone(), round, reason }.into()))
}
