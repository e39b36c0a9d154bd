//! Blocked clients: the wait queues of this node, and each waiter's registration in them.
//!
//! `queues` decides which local waiter makes the next attempt, and `leases` tracks the waiters of
//! other nodes.

mod fifo;
mod leases;
mod queues;

pub(crate) use queues::{BlockedClient, Demand, ProbeResult, QueueId};

use super::Shared;
use queues::WaitQueues;
use simpledynamo_data::{common::args::Failure, types::stream::EntryId, value::Key};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::{sync::Notify, time::Instant};

/// The memory of a waiter per key, in addition to the key itself, in bytes.
const KEY_OVERHEAD: usize = 512;

#[derive(Default)]
pub(crate) struct Waiters {
    pub(crate) queues: RefCell<WaitQueues>,
    /// The memory of all waiters, in bytes.
    bytes: Cell<usize>,
    pub(crate) probes_due: Notify,
    pub(crate) messages_due: Notify,
}

impl Waiters {
    /// Changes the queues, and wakes the background loops that probe keys and send messages if the
    /// change gave them work.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut WaitQueues) -> T) -> T {
        let mut queues = self.queues.borrow_mut();
        let due = queues.next_due();
        let result = change(&mut queues);
        if queues.has_scheduled() || queues.next_due() != due {
            self.probes_due.notify_one();
        }
        if queues.has_messages() {
            self.messages_due.notify_one();
        }
        result
    }

    pub(crate) fn admit(&self, ids: &[QueueId]) -> bool {
        self.queues.borrow_mut().admit(ids)
    }

    pub(crate) fn wake(&self, key: &[u8]) {
        self.update(|queues| queues.wake(&Key::from(key)));
    }

    pub(crate) fn on_announcement(&self, key: &[u8], announcement: &[u8]) {
        self.update(|queues| queues.on_announcement(Key::from(key), announcement, Instant::now()));
    }
}

impl Shared {
    /// Wakes a key's waiters at all nodes, after a write through this node.
    pub(crate) fn wake_waiters(&self, key: &Key) {
        if !self.waiters.queues.borrow().is_empty() {
            self.waiters.update(|queues| queues.written(key));
        }
    }
}

/// A waiter's membership in its queues. On drop, any attempts granted to it pass to the next
/// waiters.
pub(crate) struct Registration<'a> {
    waiters: &'a Waiters,
    waiter: Rc<BlockedClient>,
    /// The positions of the keys whose queues granted the current attempt.
    turns: Vec<usize>,
    bytes: usize,
}

impl<'a> Registration<'a> {
    /// Adds a waiter to its queues, unless the waiters of the node would take too much memory.
    pub(crate) fn new(
        shared: &'a Shared,
        waiter: Rc<BlockedClient>,
        after: impl Fn(usize) -> EntryId,
        argument_bytes: usize,
    ) -> Result<Registration<'a>, Failure> {
        let of_key = |(key, demand): &QueueId| KEY_OVERHEAD + key.len() + demand.bytes();
        let bytes = argument_bytes + waiter.queues.iter().map(of_key).sum::<usize>();
        let (waiters, max) = (&shared.waiters, shared.settings.registry_bytes());
        if waiters.bytes.get() + bytes > max {
            return Err(format!(
                "BUSY - not applied: the blocked commands of this node would exceed {max} bytes; wait for fewer keys, or raise limits.client_output_bytes"
            )
            .into());
        }
        waiters.bytes.set(waiters.bytes.get() + bytes);
        waiters.update(|queues| queues.join(&waiter, after));
        Ok(Registration { waiters, waiter, turns: Vec::new(), bytes })
    }

    pub(crate) async fn woken(&self) {
        self.waiter.woken.notified().await;
    }

    /// Claims the turns (rights to try a key once) granted so far. Returns how many keys, counted
    /// from the command's first, the attempt needs to include every granted key. `None` if there is
    /// no turn.
    pub(crate) fn begin_turns(&mut self) -> Result<Option<usize>, Failure> {
        self.turns.extend(self.waiter.turns.take());
        let keys = self.turns.iter().max().map(|position| position + 1);
        self.waiter.failure.take().map_or(Ok(keys), Err)
    }

    /// Tells the queues that granted the current attempt that it took nothing.
    pub(crate) fn end_futile_turns(&mut self) {
        self.end_turns(true);
    }

    fn end_turns(&mut self, futile: bool) {
        let ids = self.turns.drain(..).filter_map(|position| self.waiter.queues.get(position));
        let now = Instant::now();
        self.waiters.update(|queues| ids.for_each(|id| queues.end_turn(id, futile, now)));
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.turns.extend(self.waiter.turns.take());
        self.end_turns(false);
        self.waiters.update(|queues| queues.leave(&self.waiter));
        self.waiters.bytes.set(self.waiters.bytes.get() - self.bytes);
    }
}

/// A guard that counts a client in `blocked_clients` while the guard exists.
pub(crate) struct Blocked(Rc<Shared>);

impl Blocked {
    pub(crate) fn new(shared: &Rc<Shared>) -> Blocked {
        shared.blocked.set(shared.blocked.get() + 1);
        Blocked(Rc::clone(shared))
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.0.blocked.set(self.0.blocked.get().saturating_sub(1));
    }
}
