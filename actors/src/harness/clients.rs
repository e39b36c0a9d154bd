//! Simulated clients and their workload. Each client runs one operation at a time, at a random
//! node, and records the outcome in the history.
//!
//! A client sends its operation directly to the node's router, as a front end does. It may pick a
//! paused or partitioned node. If the node crashes, the outcome is unknown.
//!
//! At a paused node, a client times out and continues at the other nodes. A late reply still enters
//! the history, so that the checker sees a stale answer of a node that has resumed.

use super::{WALL_START, collections, message_faults::micros_of, ms, node::SimNode, rng::Rng};
use crate::broken::{Rule, is_broken};
use crate::messages::{Completed, Execute, Verdict};
use simpledynamo_data::{
    common::splitmix,
    entity::{self, SpanId},
};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Condition, Expiry, Reply},
    record::{Key, Value},
    ring::NodeId,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};
use tokio::sync::oneshot;

/// The clients' workload: the weights of the operations, the number of keys, and the think time.
#[derive(Clone, Debug)]
pub struct Mix {
    keys: u64,
    own: bool,
    has_tags: bool,
    think: Range<Duration>,
    get: u64,
    set: u64,
    del: u64,
    incr: u64,
    cas: u64,
    append: u64,
    /// The share of writes that are padded (per mille), and the padding in bytes.
    large: (u64, usize),
    /// The share of operations that go to keys with expiry, per mille.
    expiring: u64,
    /// The share of operations that go to collections, per mille.
    collections: u64,
    /// A custom generator, which overrides the weights and keys above.
    asking: Option<Asking>,
}

/// Generates a client's next operation from the client's id, the operation's number, and an RNG.
pub type Asking = fn(u32, u64, &mut Rng) -> (Key, Command);

pub(super) fn expires(key: &Key) -> bool {
    key.starts_with(b"e")
}

impl Default for Mix {
    fn default() -> Mix {
        Mix {
            keys: 4,
            own: false,
            has_tags: false,
            think: ms(0)..ms(10),
            get: 40,
            set: 15,
            del: 10,
            incr: 20,
            cas: 10,
            append: 5,
            large: (0, 0),
            expiring: 0,
            collections: 0,
            asking: None,
        }
    }
}

impl Mix {
    /// Sets the number of keys. Half of them are counters.
    #[must_use]
    pub fn keys(mut self, keys: u64) -> Mix {
        self.keys = keys.max(1);
        self
    }

    /// Gives each client private keys. By default all clients share the keys.
    #[must_use]
    pub fn own_keys(mut self) -> Mix {
        self.own = true;
        self
    }

    /// Gives every third key the same `{tag}`. With slot placement, these keys share a hash slot.
    #[must_use]
    pub fn tagged(mut self) -> Mix {
        self.has_tags = true;
        self
    }

    /// Sets the think time between a client's operations.
    #[must_use]
    pub fn think(mut self, think: Range<Duration>) -> Mix {
        self.think = think;
        self
    }

    /// Sets the weights of reads and writes. The defaults are 40 and 60.
    #[must_use]
    pub fn reads_and_writes(self, reads: u64, writes: u64) -> Mix {
        let Mix { set, del, incr, cas, append, .. } = self;
        let sum = (set + del + incr + cas + append).max(1);
        let part = |weight: u64| (weight * writes).div_ceil(sum);
        Mix {
            get: reads,
            set: part(set),
            del: part(del),
            incr: part(incr),
            cas: part(cas),
            append: part(append),
            ..self
        }
    }

    /// Draws a think time.
    pub fn pause(&self, rng: &mut Rng) -> Duration {
        rng.span(&self.think)
    }

    /// Draws a key, and tells whether it is a counter (`n0`, `n2`, …) or text (`s1`, `s3`, …).
    fn any(&self, client: u32, rng: &mut Rng) -> (Key, bool) {
        let n = rng.below(self.keys);
        let counter = n.is_multiple_of(2);
        let kind = if counter { 'n' } else { 's' };
        let tag = if self.has_tags && n.is_multiple_of(3) { "{tag}" } else { "" };
        let name =
            if self.own { format!("{kind}{n}{tag}-{client}") } else { format!("{kind}{n}{tag}") };
        (Key::from(name.as_str()), counter)
    }

    /// Pads a share of the written values (`per_mille` / 1000) to about `bytes` bytes.
    #[must_use]
    pub fn large(mut self, per_mille: u64, bytes: usize) -> Mix {
        self.large = (per_mille, bytes);
        self
    }

    /// Sends `per_mille` of the operations to two additional keys whose values expire. The ordinary
    /// linearizability checker gives no verdict on these keys.
    #[must_use]
    pub fn expiring(mut self, per_mille: u64) -> Mix {
        self.expiring = per_mille;
        self
    }

    /// Sends `per_mille` of the operations to five additional keys: a list, a hash, a set, a sorted
    /// set and a stream.
    #[must_use]
    pub fn collections(mut self, per_mille: u64) -> Mix {
        self.collections = per_mille;
        self
    }

    /// Generates all operations with this function, for example messages to
    /// [entities](mod@crate::entity).
    #[must_use]
    pub fn asking(mut self, asking: Asking) -> Mix {
        self.asking = Some(asking);
        self
    }

    /// Draws a command for a key with expiry. `wall` is the Unix time in ms, without clock skew.
    fn expiring_command(fresh: &str, wall: u64, rng: &mut Rng) -> Command {
        let set = |expiry| Command::Set {
            value: fresh.into(),
            condition: Condition::Always,
            expiry,
            get: false,
        };
        match rng.below(8) {
            0..=2 => set(Expiry::At(wall + 10 + rng.below(400))),
            3 => set(Expiry::Clear),
            4 => Command::Append(fresh.into()),
            _ => Command::Get,
        }
    }

    fn command(&self, counter: bool, fresh: &str, seen: Option<&Value>, rng: &mut Rng) -> Command {
        let set = |condition| Command::Set {
            value: fresh.into(),
            condition,
            expiry: Expiry::Clear,
            get: false,
        };
        let weights = [self.get, self.set, self.del, self.incr, self.cas, self.append];
        let mut drawn = rng.below(weights.iter().sum());
        let kind = weights.iter().position(|weight| {
            let here = drawn < *weight;
            drawn = drawn.wrapping_sub(*weight);
            here
        });
        let half = rng.chance(500);
        match (kind, counter) {
            (Some(0), _) | (None, _) => {
                if half {
                    Command::Get
                } else {
                    Command::StrLen
                }
            }
            (Some(2), true) => Command::GetDel,
            (Some(_), true) => Command::IncrBy(if half { 1 } else { 3 }),
            (Some(1), false) => set(Condition::Always),
            (Some(2), false) => {
                if half {
                    Command::Del
                } else {
                    Command::GetDel
                }
            }
            (Some(3), false) => set(if half { Condition::IfAbsent } else { Condition::IfPresent }),
            (Some(4), false) => match seen {
                Some(seen) if half => set(Condition::IfEquals(seen.clone())),
                Some(seen) => Command::DelIfEq(seen.clone()),
                None => set(Condition::IfAbsent),
            },
            (Some(_), false) => Command::Append(fresh.into()),
        }
    }
}

/// How many of the values that it has read a client keeps for conditional writes.
const SEEN_MAX: usize = 50;

/// Generates one client's operations from a [`Mix`], on both backends. Every written value is
/// unique, and conditional writes use values that the client has read.
#[derive(Clone, Debug)]
pub struct Asker {
    /// The client's id, unique within a run.
    pub id: u32,
    count: u64,
    seen: VecDeque<(Key, Value)>,
}

impl Asker {
    /// Creates the generator of client `id`.
    #[must_use]
    pub fn new(id: u32) -> Asker {
        Asker { id, count: 0, seen: VecDeque::new() }
    }

    /// Draws the next operation. `wall` is the Unix time in milliseconds, without clock skew.
    pub fn next(&mut self, mix: &Mix, wall: u64, rng: &mut Rng) -> (Key, Command) {
        if let Some(asking) = mix.asking {
            self.count += 1;
            return asking(self.id, self.count, rng);
        }
        if rng.chance(mix.expiring) {
            let key = Key::from(if rng.chance(500) { "e0" } else { "e1" });
            let fresh = self.fresh();
            return (key, Mix::expiring_command(&fresh, wall, rng));
        }
        // Skips the RNG draw if there are no collections, so that existing seeds stay reproducible.
        if mix.collections > 0 && rng.chance(mix.collections) {
            let prefix = rng.pick(&collections::LETTERS).copied().unwrap_or('l');
            let key = Key::from(format!("{prefix}0").as_str());
            let command = self.command(&key, false, mix, rng);
            return (key, command);
        }
        let (key, counter) = mix.any(self.id, rng);
        let command = self.command(&key, counter, mix, rng);
        (key, command)
    }

    /// Draws a command for `key`, which is a [collection](collections), a counter or text.
    pub fn command(&mut self, key: &Key, counter: bool, mix: &Mix, rng: &mut Rng) -> Command {
        let mut fresh = self.fresh();
        if let Some(command) = collections::command(key, &fresh, rng) {
            return command;
        }
        if rng.chance(mix.large.0) {
            fresh.push_str(&"x".repeat(mix.large.1));
        }
        let seen = self.seen.iter().find(|(of, _)| of == key).map(|(_, value)| value);
        mix.command(counter, &fresh, seen, rng)
    }

    /// Returns a value that no client has written before.
    fn fresh(&mut self) -> String {
        self.count += 1;
        format!("{}.{}", self.id, self.count)
    }

    /// Remembers the value that an operation returned, for later conditional writes.
    pub fn saw(&mut self, key: &Key, outcome: &Outcome) {
        if let Outcome::Reply(Reply::Bulk(value)) = outcome {
            self.seen.push_front((key.clone(), value.clone()));
            self.seen.truncate(SEEN_MAX);
        }
    }
}

struct InFlight {
    node: NodeId,
    index: usize,
    end: oneshot::Receiver<Completed>,
}

struct Client {
    asker: Asker,
    in_flight: Option<InFlight>,
    /// When the client starts its next operation.
    next: u64,
    /// Whether the client sends only one pipelined request, outside the run's operation count.
    one_shot: bool,
    /// The nodes at which the client has timed out, and which are still paused.
    avoided: Vec<NodeId>,
}

const REFUSED_MAX: usize = 20;

#[derive(Default)]
pub(super) struct Clients {
    clients: Vec<Client>,
    /// The id of the first client. Ids are unique within a run.
    first: u32,
    left: u64,
    mix: Mix,
    /// The number of completed operations.
    pub(super) ended: u64,
    pub(super) operations: Vec<Operation>,
    /// Descriptions of the first operations that failed although their node was up.
    pub(super) refused: Vec<String>,
    /// The node that received each operation.
    pub(super) targets: Vec<NodeId>,
    /// The indexes of the operations whose client dropped its request.
    pub(super) dropped: BTreeSet<usize>,
    /// The state of the generator of span ids.
    messages: u64,
    /// Microseconds after which a client leaves a paused node. The swarm has none, because its pauses
    /// always end.
    pub(super) timeout: Option<u64>,
}

/// Gives a message to an entity its span id, as a front end does. Other commands stay as they are.
fn traced(generator: &mut u64, command: Command) -> Command {
    if entity::invocations(&command).is_empty() {
        return command;
    }
    entity::traced(command, SpanId::new(splitmix::next(generator), false))
}

impl Clients {
    /// Starts `count` clients, which run `operations` operations in total.
    pub(super) fn begin(&mut self, count: u32, mix: Mix, operations: u64, now: u64, rng: &mut Rng) {
        self.first += u32::try_from(self.clients.len()).unwrap_or(0);
        self.clients.clear();
        for number in 0..count {
            let next = now + rng.within(&micros_of(&mix.think));
            let asker = Asker::new(self.first + number);
            self.clients.push(Client {
                asker,
                in_flight: None,
                next,
                one_shot: false,
                avoided: Vec::new(),
            });
        }
        (self.left, self.mix) = (operations, mix);
    }

    pub(super) fn traced(&mut self, command: Command) -> Command {
        traced(&mut self.messages, command)
    }

    pub(super) fn stop(&mut self) {
        self.left = 0;
    }

    /// The nodes from which replies are outstanding.
    pub(super) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        self.clients.iter().filter_map(|client| Some(client.in_flight.as_ref()?.node))
    }

    fn timeout_of(&self, client: &Client, nodes: &BTreeMap<NodeId, SimNode>) -> Option<u64> {
        let timeout = self.timeout.filter(|_| !client.one_shot)?;
        let in_flight = client.in_flight.as_ref()?;
        let call = self.operations.get(in_flight.index)?.call;
        nodes.get(&in_flight.node)?.paused.then_some(call.saturating_add(timeout))
    }

    pub(super) fn next_timeout(&self, nodes: &BTreeMap<NodeId, SimNode>) -> Option<u64> {
        self.clients.iter().filter_map(|client| self.timeout_of(client, nodes)).min()
    }

    /// Frees a client whose time is up. A new client awaits the late reply.
    fn time_out(&mut self, number: usize, now: u64, nodes: &BTreeMap<NodeId, SimNode>) -> bool {
        let due = self.clients.get(number).and_then(|client| self.timeout_of(client, nodes));
        let client = self.clients.get_mut(number).filter(|_| due.is_some_and(|due| due <= now));
        let Some(client) = client else { return false };
        let in_flight = client.in_flight.take();
        client.avoided.extend(in_flight.as_ref().map(|it| it.node));
        self.ended += 1;
        self.add_one_shot(in_flight);
        true
    }

    /// Adds a client for one request, and returns its number.
    pub(super) fn add_client(&mut self) -> usize {
        self.add_one_shot(None)
    }

    fn add_one_shot(&mut self, in_flight: Option<InFlight>) -> usize {
        let number = self.clients.len();
        let asker = Asker::new(self.first + u32::try_from(number).unwrap_or(0));
        let avoided = Vec::new();
        self.clients.push(Client { asker, in_flight, next: u64::MAX, one_shot: true, avoided });
        number
    }

    /// Returns the time at which the next operation starts.
    pub(super) fn next_due(&self) -> Option<u64> {
        let waiting = self.clients.iter().filter(|client| client.in_flight.is_none());
        waiting.map(|client| client.next).min().filter(|_| self.left > 0)
    }

    /// Collects replies and starts the operations that are due. Returns whether anything happened.
    pub(super) fn step(
        &mut self,
        now: u64,
        nodes: &BTreeMap<NodeId, SimNode>,
        rng: &mut Rng,
    ) -> bool {
        let mut progressed = false;
        for number in 0..self.clients.len() {
            progressed |= self.finish(number, now, rng)
                | self.time_out(number, now, nodes)
                | self.start_next(number, now, nodes, rng);
        }
        progressed
    }

    fn finish(&mut self, number: usize, now: u64, rng: &mut Rng) -> bool {
        let Some(client) = self.clients.get_mut(number) else { return false };
        let Some(in_flight) = &mut client.in_flight else { return false };
        let outcome = match in_flight.end.try_recv() {
            // A transaction has locked the key. A front end would retry; this client moves on.
            Ok(Completed { verdict: Verdict::Reply(Reply::Txn(_)), .. }) => Outcome::NotApplied,
            Ok(Completed { verdict: Verdict::Reply(reply), .. }) => Outcome::Reply(reply),
            Ok(Completed { verdict: Verdict::NotApplied(_) | Verdict::DiskFull(_), .. }) => {
                Outcome::NotApplied
            }
            Ok(Completed { verdict: Verdict::Unknown, .. }) if is_broken(Rule::HonestUnknown) => {
                Outcome::NotApplied
            }
            Ok(Completed { verdict: Verdict::Unknown, .. }) => Outcome::Unknown,
            Err(oneshot::error::TryRecvError::Closed) => {
                // The node is shutting down, so this failure is not listed in `refused`.
                self.end(number, now, Outcome::Unknown, rng);
                return true;
            }
            Err(oneshot::error::TryRecvError::Empty) => return false,
        };
        self.record_refusal(number, &outcome);
        self.end(number, now, outcome, rng);
        true
    }

    fn record_refusal(&mut self, number: usize, outcome: &Outcome) {
        if matches!(outcome, Outcome::Reply(reply) if !matches!(reply, Reply::Error(_))) {
            return;
        }
        let in_flight = self.clients.get(number).and_then(|client| client.in_flight.as_ref());
        let Some(InFlight { node, index, .. }) = in_flight else { return };
        let Some(Operation { key, command, .. }) = self.operations.get(*index) else { return };
        if self.refused.len() < REFUSED_MAX {
            self.refused.push(format!("{node}: {command} of {key} → {outcome}"));
        }
    }

    fn end(&mut self, number: usize, now: u64, outcome: Outcome, rng: &mut Rng) {
        let think = rng.within(&micros_of(&self.mix.think));
        let Some(client) = self.clients.get_mut(number) else { return };
        let Some(in_flight) = client.in_flight.take() else { return };
        client.next = if client.one_shot { u64::MAX } else { now + think };
        self.ended += u64::from(!client.one_shot);
        let Some(operation) = self.operations.get_mut(in_flight.index) else { return };
        client.asker.saw(&operation.key, &outcome);
        operation.returned = Some(now);
        operation.outcome = outcome;
    }

    fn start_next(
        &mut self,
        number: usize,
        now: u64,
        nodes: &BTreeMap<NodeId, SimNode>,
        rng: &mut Rng,
    ) -> bool {
        let Some(client) = self.clients.get_mut(number) else { return false };
        if client.in_flight.is_some() || client.next > now || self.left == 0 {
            return false;
        }
        client.avoided.retain(|id| nodes.get(id).is_some_and(|node| node.paused));
        let is_usable =
            |node: &&SimNode| node.takes_clients() && !client.avoided.contains(&node.id());
        let up: Vec<&SimNode> = nodes.values().filter(is_usable).collect();
        let Some(node) = rng.pick(&up) else {
            client.next = now + 5_000;
            return false;
        };
        self.left -= 1;
        self.send(number, node, now, rng);
        true
    }

    /// Sends `count` requests to a node without waiting for their replies.
    pub(super) fn pipeline(&mut self, count: usize, node: &SimNode, now: u64, rng: &mut Rng) {
        for _ in 0..count {
            let number = self.add_client();
            self.send(number, node, now, rng);
        }
    }

    /// Makes a client that waits for `node` drop its request. Returns `false` if none waits.
    pub(super) fn vanish(&mut self, node: NodeId, now: u64, rng: &mut Rng) -> bool {
        let flights = self.clients.iter().map(|client| client.in_flight.as_ref());
        let waiting = flights.enumerate().find_map(|(number, in_flight)| {
            in_flight
                .filter(|in_flight| in_flight.node == node)
                .map(|in_flight| (number, in_flight.index))
        });
        let Some((number, index)) = waiting else { return false };
        self.dropped.insert(index);
        self.end(number, now, Outcome::Unknown, rng);
        true
    }

    fn send(&mut self, number: usize, node: &SimNode, now: u64, rng: &mut Rng) {
        let Some(client) = self.clients.get_mut(number).filter(|_| node.serves()) else { return };
        let (key, command) = client.asker.next(&self.mix, WALL_START + now / 1_000, rng);
        self.submit(number, node, key, command, now);
    }

    pub(super) fn submit(
        &mut self,
        number: usize,
        node: &SimNode,
        key: Key,
        command: Command,
        now: u64,
    ) {
        let Some(client) = self.clients.get_mut(number) else { return };
        let command = traced(&mut self.messages, command);
        let (reply, end) = oneshot::channel();
        node.execute(Execute { key: key.clone(), command: command.clone(), keep: false, reply });
        let (id, node) = (client.asker.id, node.id());
        let in_flight = InFlight { node, index: self.operations.len(), end };
        client.in_flight = Some(in_flight);
        self.targets.push(node);
        let outcome = Outcome::Unknown;
        self.operations.push(Operation {
            client: id,
            key,
            command,
            call: now,
            returned: None,
            outcome,
        });
    }

    /// Ends the operations at a crashed node with an unknown outcome.
    pub(super) fn abandon(&mut self, node: NodeId, now: u64, rng: &mut Rng) {
        for number in 0..self.clients.len() {
            let waits = self.clients.get(number).and_then(|client| client.in_flight.as_ref());
            if waits.is_some_and(|in_flight| in_flight.node == node) {
                self.end(number, now, Outcome::Unknown, rng);
            }
        }
    }
}
