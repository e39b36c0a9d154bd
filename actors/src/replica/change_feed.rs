//! Change feed: sends this replica's durable writes to the nodes that have tracking clients.
//!
//! The writer thread queues the changes of each commit, and a task sends them. While no node
//! subscribes, a commit costs one read of a flag.

use super::members;
use super::overlay::Overlay;
use crate::common::memory::MemoryMeters;
use crate::{bridge::BridgeSender, common::clock::Clock, flow::Cause};
use parking_lot::Mutex;
use simpledynamo_protocol::pages::PageStore;
use simpledynamo_protocol::{
    clients::feed::{FeedSubscribers, LEASE},
    message::{Changes, Envelope, KeyChange},
    record::Key,
    ring::NodeId,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};
use tokio::{
    sync::{Notify, broadcast, mpsc},
    time::sleep,
};

/// The changes on their way from the writer thread to the feed. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ChangeQueue(Arc<SharedChanges>);

#[derive(Default)]
struct SharedChanges {
    /// Beyond this limit, the subscribers see a gap.
    bytes_max: usize,
    has_subscribers: AtomicBool,
    queued: Mutex<QueuedChanges>,
    changed: Notify,
}

#[derive(Default)]
struct QueuedChanges {
    changes: Vec<KeyChange>,
    bytes: usize,
    has_gap: bool,
}

impl ChangeQueue {
    pub(crate) fn new(bytes_max: usize, meters: &MemoryMeters) -> ChangeQueue {
        let shared = Arc::new(SharedChanges { bytes_max, ..SharedChanges::default() });
        meters.add("change_feed", bytes_max, &shared, |it| it.queued.lock().bytes as u64);
        ChangeQueue(shared)
    }

    /// Queues the changes of a batch. Reads must already see the batch: a read that follows a
    /// subscription then either sees a write, or the subscriber gets its report. The rows of a
    /// range in which this node does not vote are only copies, and are left out.
    pub(super) fn committed(
        &self,
        batch: &Overlay,
        pages: &Arc<dyn PageStore>,
        is_voter: impl Fn(&Key) -> bool,
    ) {
        if !self.0.has_subscribers.load(SeqCst) {
            return;
        }
        let (mut changes, mut has_gap) = (Vec::new(), false);
        batch.each_put(|key, old, new| {
            if is_voter(key) {
                has_gap |= members::add_changes(pages, key, old, new, &mut changes).is_err();
            }
        });
        if changes.is_empty() && !has_gap {
            return;
        }
        let mut queued = self.0.queued.lock();
        if queued.bytes < self.0.bytes_max && !has_gap {
            queued.bytes += changes.iter().map(KeyChange::bytes).sum::<usize>();
            queued.changes.append(&mut changes);
        } else {
            queued.has_gap = true;
        }
        drop(queued);
        self.0.changed.notify_one();
    }
}

pub(crate) struct ChangeFeed {
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) queue: ChangeQueue,
    pub(crate) subscribers: FeedSubscribers,
    /// The nodes that start or renew a subscription.
    pub(crate) requests: mpsc::Receiver<NodeId>,
    pub(crate) bridge: BridgeSender,
    /// The channel to this node's own client front end.
    pub(crate) local: broadcast::Sender<Arc<Envelope>>,
}

impl ChangeFeed {
    pub(crate) async fn run(mut self) {
        let shared = Arc::clone(&self.queue.0);
        loop {
            tokio::select! {
                biased;
                request = self.requests.recv() => {
                    let Some(node) = request else { return };
                    shared.has_subscribers.store(true, SeqCst);
                    let response = self.subscribers.subscribe(self.clock.mono(), node);
                    self.send(node, response);
                }
                () = shared.changed.notified() => {
                    let queued = std::mem::take(&mut *shared.queued.lock());
                    for (node, changes) in self.subscribers.report(&queued.changes) {
                        self.send(node, changes);
                    }
                    if queued.has_gap {
                        self.subscribers.skip();
                    }
                }
                () = sleep(LEASE), if !self.subscribers.is_empty() => {}
            }
            self.subscribers.expire(self.clock.mono());
            shared.has_subscribers.store(!self.subscribers.is_empty(), SeqCst);
        }
    }

    fn send(&self, to: NodeId, changes: Changes) {
        let message = changes.into();
        if to == self.me {
            // `Err`: the front end has stopped.
            let _ = self.local.send(Arc::new(Envelope { from: to, to, message }));
        } else {
            self.bridge.send(to, &message, Cause::NONE);
        }
    }
}
