//! Wait queues: the blocked clients of this node, by key, in order of arrival.
//!
//! A write to a key schedules one probe of its queue, however long the queue is. The probe is a
//! read that counts the elements. That many of the oldest waiters get a turn, which is the right to
//! make one attempt. When all turns have ended, the queue is probed again. An idle queue is probed
//! periodically, because a notification can be lost.
//!
//! This is a state machine without I/O: the caller executes the probes and sends the messages.

use super::{
    fifo::UniqueFifo,
    leases::{GRACE, Leases, QueueAnnouncement},
};
use bytes::Bytes;
use simpledynamo_actors::replica::watchers::WATCH_TTL;
use simpledynamo_data::{
    common::args::Failure,
    types::stream::EntryId,
    value::{Key, Value},
};
use simpledynamo_protocol::{
    message::{News, Topic},
    ring::NodeId,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// The shortest probe interval of an idle queue.
const POLL_MIN: Duration = Duration::from_secs(1);
/// An idle queue is probed at this interval times the number of queues, so that all idle queues
/// together cause about 500 probes per second.
const POLL_PER_QUEUE: Duration = Duration::from_millis(2);
/// The longest probe interval, and the age at which a queue is announced to the other nodes again.
/// Their sum is below `WATCH_TTL`, after which those nodes forget the queue.
const POLL_MAX: Duration = Duration::from_secs(WATCH_TTL.as_secs() / 3);
/// A queue is probed only every `BACKOFF` after this many consecutive probes found elements that no
/// waiter then got.
const FUTILE_MAX: u32 = 3;
/// The waiters get the error after this many consecutive failed probes, as of a deleted stream.
const FAILURES_MAX: u32 = 3;
/// The probe interval of a queue that backs off, or whose probe has failed.
const BACKOFF: Duration = Duration::from_millis(100);

/// What the waiters of a queue need from their key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    List,
    SortedSet,
    /// An entry that has not been delivered to this consumer group.
    Group(Bytes),
    /// A stream entry after the id that the waiter gave to `XREAD`.
    Entries,
    /// Any write to an entity.
    Change,
}

impl Demand {
    /// The smallest `Demand`: the lower bound for iterating over all queues of a key.
    pub(crate) const FIRST: Demand = Demand::List;

    /// Whether serving a waiter takes the element away from the other waiters.
    pub(crate) fn consumes(&self) -> bool {
        match self {
            Demand::List | Demand::SortedSet | Demand::Group(_) => true,
            Demand::Entries | Demand::Change => false,
        }
    }

    /// Returns the length of the group name.
    pub(crate) fn bytes(&self) -> usize {
        if let Demand::Group(group) = self { group.len() } else { 0 }
    }
}

pub(crate) type QueueId = (Key, Demand);

/// When a command arrived, and its connection's id.
pub(crate) type Arrival = (Instant, u64);

pub(crate) struct BlockedClient {
    pub(crate) arrival: Arrival,
    /// The queue of each key of the command.
    pub(crate) queues: Vec<QueueId>,
    /// The positions of the keys for which the command has been granted a turn: the right to make
    /// one attempt to take an element.
    pub(crate) turns: RefCell<Vec<usize>>,
    /// The error of a probe, which ends the command.
    pub(crate) failure: RefCell<Option<Failure>>,
    pub(crate) woken: Notify,
}

impl BlockedClient {
    pub(crate) fn new(arrival: Arrival, queues: Vec<QueueId>) -> Rc<BlockedClient> {
        let (turns, failure, woken) = Default::default();
        Rc::new(BlockedClient { arrival, queues, turns, failure, woken })
    }
}

#[derive(Debug)]
pub(crate) enum ProbeResult {
    Elements(usize),
    LastId(EntryId),
    /// An outage or an overload has refused the read.
    Unavailable,
    Failed(Failure),
}

struct QueueEntry {
    waiter: Rc<BlockedClient>,
    /// The key's position in the command.
    position: usize,
    /// The id after which `XREAD` wants entries.
    after: EntryId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueState {
    /// The next probe is at this time, or after a write.
    Idle(Instant),
    Scheduled,
    /// A probe is in flight. `stale` means that the key was written after the probe began.
    Probing {
        stale: bool,
    },
    /// Waiters are trying to take elements. The number counts the attempts that were granted and
    /// have not ended.
    Serving(usize),
}

struct WaitQueue {
    entries: BTreeMap<Arrival, QueueEntry>,
    state: QueueState,
    /// How many more elements the last probe found than the waiters needed. New commands may take
    /// them without queueing.
    surplus: usize,
    /// How many probes have let waiters make an attempt since a waiter was last served or the key
    /// was empty.
    futile: u32,
    /// Consecutive failed probes.
    failures: u32,
    announced: Instant,
}

#[derive(Default)]
pub(crate) struct WaitQueues {
    queues: BTreeMap<QueueId, WaitQueue>,
    scheduled: UniqueFifo<QueueId>,
    /// The idle queues, by the time of their next probe.
    timers: BTreeSet<(Instant, QueueId)>,
    announcements: UniqueFifo<QueueId>,
    leases: Leases,
}

impl WaitQueues {
    /// Whether no client of any node is known to wait.
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.leases.is_empty()
    }

    /// The number of keys on which clients of this node wait.
    pub(crate) fn blocking_keys(&self) -> usize {
        let waiting = self.queues.iter().filter(|(_, queue)| !queue.entries.is_empty());
        waiting.map(|((key, _), _)| key).collect::<BTreeSet<_>>().len()
    }

    /// Whether a new command may try to take an element at once, without overtaking a waiter of any
    /// node.
    pub(crate) fn admit(&mut self, ids: &[QueueId]) -> bool {
        ids.iter().all(|id| match self.queues.get_mut(id) {
            Some(queue) if id.1.consumes() && !queue.entries.is_empty() => {
                let has_surplus = queue.surplus > 0;
                queue.surplus = queue.surplus.saturating_sub(1);
                has_surplus
            }
            _ => !(id.1.consumes() && self.leases.has_waiter(id)),
        })
    }

    /// Adds a waiter to its queues. `after` returns the `XREAD` id for a key position.
    pub(crate) fn join(&mut self, waiter: &Rc<BlockedClient>, after: impl Fn(usize) -> EntryId) {
        for (position, id) in waiter.queues.iter().enumerate() {
            let queue = self.queues.entry(id.clone()).or_insert_with(|| WaitQueue {
                entries: BTreeMap::new(),
                state: QueueState::Scheduled,
                surplus: 0,
                futile: 0,
                failures: 0,
                announced: waiter.arrival.0,
            });
            let after = after(position);
            let entry = QueueEntry { waiter: Rc::clone(waiter), position, after };
            // A command may name a key twice.
            let entry = queue.entries.entry(waiter.arrival).or_insert(entry);
            entry.after = entry.after.min(after);
            let is_oldest = queue.entries.keys().next() == Some(&waiter.arrival);
            // Announce the queue to other nodes if its oldest waiter has changed, or if renewal is
            // due. Probes also renew announcements, but a queue of entity watchers is never probed.
            if is_oldest || queue.announced + POLL_MAX <= waiter.arrival.0 {
                self.announcements.push(id);
            }
            // Schedule a probe, because the key may have been written since the waiter's first
            // attempt.
            if id.1 != Demand::Change {
                self.schedule(id);
            }
        }
    }

    /// Removes a waiter from its queues. Its turns must have ended.
    pub(crate) fn leave(&mut self, waiter: &BlockedClient) {
        for id in &waiter.queues {
            let Some(queue) = self.queues.get_mut(id) else { continue };
            if id.1 != Demand::Change && queue.entries.keys().next() == Some(&waiter.arrival) {
                self.announcements.push(id);
            }
            queue.entries.remove(&waiter.arrival);
            // Keep an empty queue during its probe, or the result could reach a new queue of that
            // id.
            if queue.entries.is_empty() && !matches!(queue.state, QueueState::Probing { .. }) {
                self.set_state(id, QueueState::Scheduled);
                self.queues.remove(id);
            }
        }
    }

    /// Ends a waiter's turn, its one attempt to take an element. `futile` means that it found
    /// nothing.
    pub(crate) fn end_turn(&mut self, id: &QueueId, futile: bool, now: Instant) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        let QueueState::Serving(turns) = queue.state else { return };
        if futile {
            queue.surplus = 0;
        } else {
            queue.futile = 0;
        }
        if turns > 1 {
            queue.state = QueueState::Serving(turns - 1);
        } else if queue.futile >= FUTILE_MAX {
            self.set_state(id, QueueState::Idle(now + BACKOFF));
        } else {
            queue.state = QueueState::Scheduled;
            self.scheduled.push(id);
        }
    }

    /// Handles a write to `key` by a client of this node.
    pub(crate) fn written(&mut self, key: &Key) {
        self.leases.written(key);
        self.wake(key);
    }

    /// Handles a possible change of `key`: schedules its probes and wakes its entity watchers.
    pub(crate) fn wake(&mut self, key: &Key) {
        let queues = self.queues.range((key.clone(), Demand::FIRST)..);
        let mut ids = Vec::new();
        for (id, queue) in queues.take_while(|((other, _), _)| other == key) {
            if id.1 == Demand::Change {
                queue.entries.values().for_each(|entry| entry.waiter.woken.notify_one());
            } else {
                ids.push(id.clone());
            }
        }
        ids.iter().for_each(|id| self.schedule(id));
    }

    pub(crate) fn on_announcement(&mut self, key: Key, body: &[u8], now: Instant) {
        let announcement = QueueAnnouncement::decode(body);
        if let Some(QueueAnnouncement { demand, .. }) = &announcement {
            let id = (key.clone(), demand.clone());
            // Probe again: an element that was left for the announcing node's older waiter may now
            // be free for local waiters.
            if self.leases.has_priority(&id) {
                self.schedule(&id);
            }
        }
        self.leases.on_announcement(key, announcement, now);
    }

    fn schedule(&mut self, id: &QueueId) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        match queue.state {
            // A queue that is backing off ignores writes. Even a failed pop counts as a write, and
            // would trigger the next probe at once.
            QueueState::Idle(_) if queue.futile >= FUTILE_MAX => {}
            QueueState::Idle(_) | QueueState::Scheduled => {
                self.set_state(id, QueueState::Scheduled);
                self.scheduled.push(id);
            }
            QueueState::Probing { .. } => queue.state = QueueState::Probing { stale: true },
            // The queue is probed anyway when the last of the current attempts ends.
            QueueState::Serving(_) => {}
        }
    }

    fn set_state(&mut self, id: &QueueId, state: QueueState) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        if let QueueState::Idle(due) = std::mem::replace(&mut queue.state, state) {
            self.timers.remove(&(due, id.clone()));
        }
        if let QueueState::Idle(due) = state {
            self.timers.insert((due, id.clone()));
        }
    }

    pub(crate) fn has_scheduled(&self) -> bool {
        !self.scheduled.is_empty()
    }

    /// Returns when the next idle queue is due for a probe.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Starts the next due probe, if any. Queues whose key was written precede idle queues.
    pub(crate) fn next_probe(&mut self, now: Instant) -> Option<QueueId> {
        let is_scheduled = |id: &QueueId| {
            self.queues.get(id).is_some_and(|queue| queue.state == QueueState::Scheduled)
        };
        let id = std::iter::from_fn(|| self.scheduled.pop()).find(is_scheduled).or_else(|| {
            self.timers.first().filter(|(due, _)| *due <= now).map(|(_, id)| id.clone())
        })?;
        self.set_state(&id, QueueState::Probing { stale: false });
        Some(id)
    }

    /// Applies the result of a probe that [`WaitQueues::next_probe`] started.
    pub(crate) fn probed(&mut self, id: &QueueId, result: ProbeResult, now: Instant) {
        let count = u32::try_from(self.queues.len()).unwrap_or(u32::MAX);
        let mut interval = POLL_PER_QUEUE.saturating_mul(count).clamp(POLL_MIN, POLL_MAX);
        let Some(queue) = self.queues.get_mut(id) else { return };
        if queue.entries.is_empty() {
            self.queues.remove(id);
            return;
        }
        if queue.announced + POLL_MAX <= now {
            self.announcements.push(id);
        }
        let has_failed = matches!(result, ProbeResult::Failed(_));
        queue.failures = if has_failed { queue.failures.saturating_add(1) } else { 0 };
        match result {
            ProbeResult::Elements(elements) => {
                let arrivals = queue.entries.keys().map(|(since, _)| *since);
                let (local, remote) = self.leases.divide(id, elements, arrivals, now);
                queue.surplus = elements - local - remote;
                if local > 0 {
                    return queue.give_turns(local);
                }
                queue.futile = 0;
                if remote > 0 {
                    interval = GRACE;
                }
            }
            ProbeResult::LastId(last) => {
                let behind = queue.entries.values().filter(|entry| entry.after < last);
                behind.for_each(|entry| entry.waiter.woken.notify_one());
            }
            ProbeResult::Unavailable => interval = BACKOFF,
            ProbeResult::Failed(_) if queue.failures < FAILURES_MAX => interval = BACKOFF,
            ProbeResult::Failed(text) => {
                for QueueEntry { waiter, .. } in queue.entries.values() {
                    waiter.failure.replace(Some(text.clone()));
                    waiter.woken.notify_one();
                }
            }
        }
        let is_stale = queue.state == QueueState::Probing { stale: true };
        self.set_state(id, QueueState::Idle(now + interval));
        if is_stale {
            self.schedule(id);
        }
    }

    pub(crate) fn has_messages(&self) -> bool {
        self.leases.has_notifications() || !self.announcements.is_empty()
    }

    /// Returns messages for other nodes: up to `max` notifications and `max` announcements.
    pub(crate) fn messages(&mut self, me: NodeId, max: usize, now: Instant) -> Vec<News> {
        let mut messages = Vec::new();
        for id in std::iter::from_fn(|| self.announcements.pop()).take(max) {
            let oldest = self.queues.get_mut(&id).and_then(|queue| {
                queue.announced = now;
                queue.entries.keys().next()
            });
            let waited = oldest.map(|(since, _)| now.saturating_duration_since(*since));
            let (key, demand) = id;
            let body = QueueAnnouncement { node: me, demand, waited }.encode();
            messages.push(News { topic: Topic::Awaited, name: Value::from(&key[..]), body });
        }
        for key in std::iter::from_fn(|| self.leases.next_notification()).take(max) {
            let (name, body) = (Value::from(&key[..]), Value::from(""));
            messages.push(News { topic: Topic::Written, name, body });
        }
        messages
    }

    pub(crate) fn announce_all(&mut self) {
        self.queues.keys().for_each(|id| self.announcements.push(id));
    }

    pub(crate) fn sweep(&mut self, now: Instant) {
        self.leases.sweep(now);
    }
}

impl WaitQueue {
    fn give_turns(&mut self, turns: usize) {
        for QueueEntry { waiter, position, .. } in self.entries.values().take(turns) {
            waiter.turns.borrow_mut().push(*position);
            waiter.woken.notify_one();
        }
        self.state = QueueState::Serving(turns);
        self.futile = self.futile.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(key: &str) -> QueueId {
        (key.into(), Demand::List)
    }

    fn join(queues: &mut WaitQueues, key: &str, arrival: Arrival) -> Rc<BlockedClient> {
        let waiter = BlockedClient::new(arrival, vec![id(key)]);
        queues.join(&waiter, |_| EntryId::FIRST);
        waiter
    }

    /// Answers all probes that are due. Returns their number.
    fn probe(queues: &mut WaitQueues, elements: usize, now: Instant) -> usize {
        let ids: Vec<_> = std::iter::from_fn(|| queues.next_probe(now)).collect();
        ids.iter().for_each(|id| queues.probed(id, ProbeResult::Elements(elements), now));
        ids.len()
    }

    fn has_turn(waiter: &BlockedClient) -> bool {
        !waiter.turns.take().is_empty()
    }

    #[test]
    fn a_write_costs_one_probe_however_many_waiters_and_keys_there_are() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        let waiters: Vec<_> = (0..500).map(|n| join(&mut queues, "q", (now, n))).collect();
        (500..2_000).for_each(|n| drop(join(&mut queues, &n.to_string(), (now, n))));
        assert_eq!(probe(&mut queues, 0, now), 1_501);
        queues.written(&"q".into());
        assert_eq!(probe(&mut queues, 2, now), 1);
        let served: Vec<_> = (0..500).filter(|n| has_turn(&waiters[*n])).collect();
        assert_eq!(served, [0, 1]);
        assert!(!queues.admit(&[id("q")]), "a new command must not overtake the waiters");
        assert_eq!(probe(&mut queues, 0, now + 2 * POLL_MIN), 0, "many queues poll less often");
        assert_eq!(probe(&mut queues, 0, now + POLL_MAX), 1_500);
    }

    #[test]
    fn a_new_command_may_take_an_element_that_no_waiter_needs() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        join(&mut queues, "q", (now, 0));
        probe(&mut queues, 2, now);
        assert!(queues.admit(&[id("q")]));
        assert!(!queues.admit(&[id("q")]));
    }

    #[test]
    fn a_new_command_queues_behind_the_waiter_of_another_node_until_that_misses_its_turn() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        let waited = Some(Duration::from_millis(1));
        let remote = QueueAnnouncement { node: NodeId(2), demand: Demand::List, waited };
        queues.on_announcement("q".into(), &remote.encode(), now);
        assert!(!queues.admit(&[id("q")]) && queues.admit(&[id("other")]));
        let waiter = join(&mut queues, "q", (now, 0));
        probe(&mut queues, 1, now);
        assert!(!has_turn(&waiter));
        probe(&mut queues, 1, now + GRACE);
        assert!(has_turn(&waiter));
        queues.end_turn(&id("q"), false, now + GRACE);
        queues.leave(&waiter);
        assert!(queues.admit(&[id("q")]));
    }

    #[test]
    fn a_write_during_a_probe_is_not_lost() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        let first = join(&mut queues, "q", (now, 0));
        let probing = queues.next_probe(now).unwrap();
        queues.leave(&first);
        let second = join(&mut queues, "q", (now, 1));
        queues.written(&"q".into());
        queues.probed(&probing, ProbeResult::Elements(0), now);
        probe(&mut queues, 1, now);
        assert!(has_turn(&second));
        queues.end_turn(&probing, false, now);
        queues.leave(&second);
        assert!(queues.is_empty() && queues.next_due().is_none());
    }

    #[test]
    fn attempts_that_keep_finding_nothing_do_not_spin() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        let waiter = join(&mut queues, "q", (now, 0));
        for _ in 0..FUTILE_MAX {
            assert_eq!(probe(&mut queues, 1, now), 1);
            assert!(has_turn(&waiter));
            queues.end_turn(&id("q"), true, now);
            queues.written(&"q".into());
        }
        assert_eq!(probe(&mut queues, 1, now), 0);
        assert_eq!(probe(&mut queues, 1, now + BACKOFF), 1);
    }

    #[test]
    fn only_repeated_failures_of_the_probe_reach_the_waiters() {
        let (mut queues, now) = (WaitQueues::default(), Instant::now());
        let waiter = join(&mut queues, "q", (now, 0));
        for failures in 1..=FAILURES_MAX {
            let now = now + failures * BACKOFF;
            let id = queues.next_probe(now).unwrap();
            queues.probed(&id, ProbeResult::Failed("NOGROUP".into()), now);
            assert_eq!(waiter.failure.borrow().is_some(), failures == FAILURES_MAX);
        }
    }

    #[test]
    fn a_queue_of_watchers_that_never_empties_renews_its_lease() {
        let (mut queues, start) = (WaitQueues::default(), Instant::now());
        let mut announcements = |now| {
            let watcher = BlockedClient::new((now, 0), vec![("e".into(), Demand::Change)]);
            queues.join(&watcher, |_| EntryId::FIRST);
            queues.messages(NodeId(1), 99, now).len()
        };
        assert_eq!(announcements(start), 1);
        assert_eq!(announcements(start + POLL_MAX / 2), 0);
        assert_eq!(announcements(start + POLL_MAX), 1);
    }

    /// Each job is pushed through node 0, which also probes first. A served worker blocks again.
    #[test]
    fn the_node_of_the_producer_does_not_starve_the_others() {
        let mut nodes: [WaitQueues; 3] = Default::default();
        let mut now = Instant::now();
        let exchange = |nodes: &mut [WaitQueues; 3], now| {
            for from in [0_u8, 1, 2, 0, 1] {
                for news in nodes[usize::from(from)].messages(NodeId(from.into()), 99, now) {
                    for to in (0..3).filter(|to| *to != usize::from(from)) {
                        match news.topic {
                            Topic::Awaited => {
                                nodes[to].on_announcement("q".into(), &news.body, now)
                            }
                            _ => nodes[to].wake(&"q".into()),
                        }
                    }
                }
            }
        };
        let mut workers = Vec::new();
        for node in [0, 0, 1, 2, 2] {
            now += Duration::from_millis(1);
            workers.push((node, join(&mut nodes[node], "q", (now, 0))));
        }
        let mut served = Vec::new();
        for _ in 0..10 {
            exchange(&mut nodes, now);
            nodes.iter_mut().for_each(|node| _ = probe(node, 0, now));
            now += Duration::from_millis(1);
            nodes[0].written(&"q".into());
            exchange(&mut nodes, now);
            let winner = (0..3).find_map(|node| {
                probe(&mut nodes[node], 1, now);
                workers.iter().position(|(_, waiter)| has_turn(waiter))
            });
            let (node, waiter) = &mut workers[winner.unwrap()];
            nodes[*node].end_turn(&id("q"), false, now);
            nodes[*node].leave(waiter);
            *waiter = join(&mut nodes[*node], "q", (now, 0));
            served.extend(winner);
        }
        assert_eq!(served, [0, 1, 2, 3, 4, 0, 1, 2, 3, 4]);
    }
}
