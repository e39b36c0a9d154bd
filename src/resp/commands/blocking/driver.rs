//! Wait queue driver: one task that executes the queues' probes and sends their messages.

use super::{
    is_busy,
    plan::{bulk, entry_id, probe},
    queues::{BlockedClient, Demand, ProbeResult, QueueId, WaitQueues},
};
use crate::resp::{Shared, args::Failure, data::Executor, execute::Asking, frame::Frame};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use simpledynamo_actors::messages::TellAll;
use simpledynamo_data::{
    types::stream::EntryId,
    value::{Key, database::Database},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// The limit on probes in flight: a small part of `Limits::requests`.
const PROBES_MAX: usize = 256;
/// The limit on notifications per batch of messages, and also on announcements.
const BATCH_MAX: usize = 64;
/// The pause after a batch. Writes to one key during the pause share a notification.
const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// The interval at which expired leases are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The memory of a waiter per key, in addition to the key itself, in bytes.
const KEY_OVERHEAD: usize = 512;

/// The blocked clients of a node.
#[derive(Default)]
pub(in crate::resp) struct Waiters {
    queues: RefCell<WaitQueues>,
    /// The memory of all waiters.
    bytes: Cell<usize>,
    /// The key locks in use, by client-visible key name.
    gates: RefCell<BTreeMap<Bytes, Weak<Mutex<()>>>>,
    probes_due: Notify,
    messages_due: Notify,
}

impl Waiters {
    /// Changes the queues, and wakes the driver if the change gave it work.
    fn update<T>(&self, change: impl FnOnce(&mut WaitQueues) -> T) -> T {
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

    pub(super) fn admit(&self, ids: &[QueueId]) -> bool {
        self.queues.borrow_mut().admit(ids)
    }

    /// Returns the lock that serializes the transactions of blocking commands with this first key.
    pub(super) fn gate(&self, key: &Bytes) -> KeyGate<'_> {
        let mut gates = self.gates.borrow_mut();
        let lock = gates.get(key).and_then(Weak::upgrade).unwrap_or_default();
        gates.insert(key.clone(), Rc::downgrade(&lock));
        KeyGate { waiters: self, key: key.clone(), lock }
    }

    /// Handles another node's notification of a write to a key.
    pub(in crate::resp) fn wake(&self, key: &[u8]) {
        self.update(|queues| queues.wake(&Key::from(key)));
    }

    /// Handles another node's announcement of waiters for a key.
    pub(in crate::resp) fn heard(&self, key: &[u8], announcement: &[u8]) {
        self.update(|queues| queues.heard(Key::from(key), announcement, Instant::now()));
    }
}

/// A reference to a key's lock. Dropping the last reference removes the lock.
pub(super) struct KeyGate<'a> {
    waiters: &'a Waiters,
    key: Bytes,
    pub(super) lock: Rc<Mutex<()>>,
}

impl Drop for KeyGate<'_> {
    fn drop(&mut self) {
        if Rc::strong_count(&self.lock) == 1 {
            self.waiters.gates.borrow_mut().remove(&self.key);
        }
    }
}

impl Shared {
    /// Wakes a key's waiters at all nodes, after a write through this node.
    pub(in crate::resp) fn written(&self, key: &Key) {
        if !self.waiters.queues.borrow().is_empty() {
            self.waiters.update(|queues| queues.written(key));
        }
    }
}

/// A waiter's membership in its queues. Dropping it passes its turns to the next waiters.
pub(super) struct Registration<'a> {
    waiters: &'a Waiters,
    waiter: Rc<BlockedClient>,
    /// The turns that the current attempt uses.
    turns: Vec<usize>,
    bytes: usize,
}

impl<'a> Registration<'a> {
    /// Adds a waiter to its queues, unless the waiters of the node would take too much memory.
    pub(super) fn new(
        shared: &'a Shared,
        waiter: Rc<BlockedClient>,
        after: impl Fn(usize) -> EntryId,
        argument_bytes: usize,
    ) -> Result<Registration<'a>, Failure> {
        let of_key = |(key, demand): &QueueId| KEY_OVERHEAD + key.len() + demand.bytes();
        let bytes = argument_bytes + waiter.queues.iter().map(of_key).sum::<usize>();
        let (waiters, most) = (&shared.waiters, shared.settings.registry_bytes());
        if waiters.bytes.get() + bytes > most {
            return Err(format!(
                "BUSY - not applied: the blocked commands of this node would exceed {most} bytes; wait for fewer keys, or raise limits.client_output_bytes"
            )
            .into());
        }
        waiters.bytes.set(waiters.bytes.get() + bytes);
        waiters.update(|queues| queues.join(&waiter, after));
        Ok(Registration { waiters, waiter, turns: Vec::new(), bytes })
    }

    pub(super) async fn woken(&self) {
        self.waiter.woken.notified().await;
    }

    /// Claims the turns granted so far. Returns how many leading keys an attempt needs to cover
    /// them.
    pub(super) fn begin_turns(&mut self) -> Result<Option<usize>, Failure> {
        self.turns.extend(self.waiter.turns.take());
        let keys = self.turns.iter().max().map(|position| position + 1);
        self.waiter.failure.take().map_or(Ok(keys), Err)
    }

    /// Ends the turns of an attempt that took nothing.
    pub(super) fn end_futile_turns(&mut self) {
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

/// Drives the wait queues. Never returns.
pub(in crate::resp) async fn drive(shared: Rc<Shared>) {
    futures::join!(run_probes(&shared), send_messages(&shared));
}

async fn run_probes(shared: &Rc<Shared>) {
    let waiters = &shared.waiters;
    let mut probes = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        while probes.len() < PROBES_MAX
            && let Some(id) = waiters.queues.borrow_mut().next_probe(now)
        {
            probes.push(run_probe(shared, id));
        }
        let due = waiters.queues.borrow().next_due().filter(|_| probes.len() < PROBES_MAX);
        tokio::select! {
            Some((id, result)) = probes.next() => {
                waiters.update(|queues| queues.probed(&id, result, Instant::now()));
            }
            () = waiters.probes_due.notified() => {}
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
        }
    }
}

async fn run_probe(shared: &Rc<Shared>, id: QueueId) -> (QueueId, ProbeResult) {
    let (key, demand) = &id;
    let (database, name) = Database::of(key);
    let asking = Asking { node: shared.node.clone(), mark: Rc::default() };
    let hands = Executor { shared: Rc::clone(shared), asking, database };
    let result = match hands.execute_untold(&probe(demand, &Bytes::copy_from_slice(name))).await {
        Frame::Int(elements) => ProbeResult::Elements(usize::try_from(elements).unwrap_or(0)),
        // As in Redis, only a group's consumers are unblocked when their key changes its type.
        Frame::Error(text)
            if text.starts_with("WRONGTYPE") && !matches!(demand, Demand::Group(_)) =>
        {
            ProbeResult::Elements(0)
        }
        Frame::Error(text) if is_busy(&text) => ProbeResult::Busy,
        Frame::Error(text) => ProbeResult::Failed(text),
        reply => ProbeResult::LastId(bulk(&reply).and_then(entry_id).unwrap_or(EntryId::LAST)),
    };
    (id, result)
}

async fn send_messages(shared: &Shared) {
    let Waiters { queues, messages_due, .. } = &shared.waiters;
    let mut sweep_at = Instant::now() + SWEEP_INTERVAL;
    loop {
        let now = Instant::now();
        if sweep_at <= now {
            queues.borrow_mut().sweep(now);
            sweep_at = now + SWEEP_INTERVAL;
        }
        let messages = queues.borrow_mut().messages(shared.settings.me, BATCH_MAX, now);
        if messages.is_empty() {
            // A timeout means that the next sweep is due.
            let _ = timeout_at(sweep_at, messages_due.notified()).await;
        } else {
            messages.into_iter().for_each(|news| shared.node.tell_all.do_send(TellAll(news)));
            sleep(BATCH_PAUSE).await;
        }
    }
}
