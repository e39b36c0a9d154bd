//! Simulated clients. Each runs operations in sequence through random nodes and records the
//! history.

use super::{
    chaos::Chaos,
    invariants::Violation,
    rng::Rng,
    world::{Event, WALL_START, World},
};
use simpledynamo_protocol::{
    checker::{
        self, expiring,
        history::{History, Operation, Outcome},
        register::Register,
    },
    command::{Command, Condition, Expiry, Reply},
    record::{Key, Value, dedup::OpId},
    ring::NodeId,
    routing::Verdict,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Search limit of the linearizability checker. A key with many unknown writes can exceed it (about
/// one in 100,000), and is then covered only by the invariants.
const CONFIGURATIONS_MAX: usize = 500_000;

#[derive(Clone, Debug)]
struct Client {
    left: u32,
    /// The operation in flight: its node, its id and its index in the history.
    at: Option<(NodeId, OpId, usize)>,
    done: u32,
    seen: BTreeMap<Key, Value>,
    /// The operations that this client runs in the final check, after the faults have ended.
    script: VecDeque<(NodeId, Key, Command)>,
}

pub struct Clients {
    clients: Vec<Client>,
    keys: Vec<Key>,
    time_to_live: u64,
    skew: u64,
    operations: Vec<Operation>,
    /// Operations from this index on must succeed.
    must_succeed_from: Option<usize>,
    /// Operations whose node crashed before it replied.
    abandoned: BTreeSet<usize>,
}

impl Clients {
    pub fn new(chaos: &Chaos, keys: Vec<Key>) -> Clients {
        let client = Client {
            left: chaos.operations,
            at: None,
            done: 0,
            seen: BTreeMap::new(),
            script: VecDeque::new(),
        };
        Clients {
            clients: vec![client; chaos.clients as usize],
            keys,
            time_to_live: chaos.time_to_live,
            skew: chaos.skew,
            operations: Vec::new(),
            must_succeed_from: chaos.single.then_some(0),
            abandoned: BTreeSet::new(),
        }
    }

    pub fn count(&self) -> u32 {
        self.clients.len() as u32
    }

    pub fn done(&self) -> bool {
        self.clients.iter().all(|client| client.at.is_none() && client.left == 0)
    }

    /// Distributes the final check among the clients: a write and a read of each key at each node.
    pub fn plan_final_check(&mut self, keys: &[Key], nodes: Vec<NodeId>) {
        self.must_succeed_from = self.must_succeed_from.or(Some(self.operations.len()));
        let count = self.clients.len();
        let all = keys.iter().flat_map(|key| nodes.iter().map(move |node| (*node, key.clone())));
        for (index, (node, key)) in all.enumerate() {
            let write = if key == self.keys[0] {
                Command::IncrBy(1)
            } else {
                Command::Append(Value::from("."))
            };
            let client = &mut self.clients[index % count];
            client.script.push_back((node, key.clone(), write));
            client.script.push_back((node, key, Command::Get));
            client.left += 2;
        }
    }

    /// Picks the client's next operation, and the node to send it to.
    fn next(
        &mut self,
        client: u32,
        now: u64,
        up: &[NodeId],
        rng: &mut Rng,
    ) -> Option<(NodeId, Key, Command)> {
        let Client { left, at, script, done, seen, .. } = &mut self.clients[client as usize];
        if *left == 0 || at.is_some() {
            return None;
        }
        if let Some(next) = script.pop_front() {
            *left -= 1;
            return Some(next);
        }
        if up.is_empty() {
            return None;
        }
        *left -= 1;
        *done += 1;
        let node = *rng.pick(up);
        let key = rng.pick(&self.keys[..if self.time_to_live > 0 { 4 } else { 3 }]).clone();
        let fresh = Value::from(format!("{client}-{done}").as_str());
        let set = |condition, expiry| Command::Set {
            value: fresh.clone(),
            condition,
            expiry,
            get: false,
        };
        let command = if key == self.keys[0] {
            if rng.chance(700) { Command::IncrBy(1) } else { Command::Get }
        } else if key == self.keys[3] && rng.chance(400) {
            let at = WALL_START + now / 1000 + rng.below(self.time_to_live);
            set(Condition::Always, Expiry::At(at))
        } else {
            match rng.below(10) {
                0..4 => Command::Get,
                4 => set(Condition::Always, Expiry::Clear),
                5 => set(Condition::IfAbsent, Expiry::Clear),
                6 => {
                    let old = seen.get(&key).cloned().unwrap_or_else(|| fresh.clone());
                    set(Condition::IfEquals(old), Expiry::Clear)
                }
                7 => rng.pick(&[Command::Del, Command::GetDel]).clone(),
                8 => Command::Append(Value::from(format!("+{client}-{done}").as_str())),
                _ => set(Condition::IfPresent, Expiry::Keep),
            }
        };
        Some((node, key, command))
    }

    fn call(&mut self, client: u32, now: u64, node: NodeId, op: OpId, key: Key, command: Command) {
        let outcome = Outcome::Unknown;
        self.clients[client as usize].at = Some((node, op, self.operations.len()));
        self.operations.push(Operation {
            client,
            key,
            command,
            call: now,
            returned: None,
            outcome,
        });
    }

    /// Adds an operation's outcome to the history, and returns the client that issued it.
    pub fn finish(&mut self, now: u64, node: NodeId, op: OpId, verdict: Verdict) -> Option<u32> {
        let client = self
            .clients
            .iter()
            .position(|client| client.at.is_some_and(|(at, of, _)| (at, of) == (node, op)))?;
        let (_, _, index) = self.clients[client].at.take()?;
        let operation = &mut self.operations[index];
        operation.returned = Some(now);
        operation.outcome = match verdict {
            Verdict::Reply(reply) => Outcome::Reply(reply),
            Verdict::NotApplied(_) | Verdict::DiskFull(_) => Outcome::NotApplied,
            Verdict::Unknown => Outcome::Unknown,
        };
        if let Outcome::Reply(Reply::Bulk(value)) = &operation.outcome {
            self.clients[client].seen.insert(operation.key.clone(), value.clone());
        }
        Some(client as u32)
    }

    /// Ends the operations at a crashed node with unknown outcomes, and returns their clients.
    pub fn abandon(&mut self, now: u64, node: NodeId) -> Vec<u32> {
        let mut left = Vec::new();
        for (number, client) in self.clients.iter_mut().enumerate() {
            if client.at.is_some_and(|(at, _, _)| at == node) {
                let (_, _, index) = client.at.take().expect("checked above");
                self.operations[index].returned = Some(now);
                self.abandoned.insert(index);
                left.push(number as u32);
            }
        }
        left
    }

    pub fn history(&self) -> History {
        self.operations.iter().cloned().collect()
    }

    /// Checks that every key is linearizable, and that the operations required to succeed did.
    /// Returns the number of undecided keys.
    pub fn check(&self) -> Result<usize, Violation> {
        let must_succeed_from = self.must_succeed_from.unwrap_or(self.operations.len());
        for (index, operation) in self.operations.iter().enumerate().skip(must_succeed_from) {
            let replied = matches!(operation.outcome, Outcome::Reply(_));
            if !replied && !self.abandoned.contains(&index) {
                return Err(Violation { rule: "success", text: format!("{operation:?}") });
            }
        }
        let timed: BTreeSet<&Key> =
            self.operations.iter().filter(|o| expires(&o.command)).map(|o| &o.key).collect();
        let plain = self.operations.iter().filter(|o| !timed.contains(&o.key)).cloned().collect();
        let register = Register {
            value_bytes_max: checker::VALUE_BYTES_MAX,
            entities: simpledynamo_data::entity::EntityTypes::NONE,
        };
        let report = checker::check_with(register, &plain, CONFIGURATIONS_MAX);
        if !report.wrong.is_empty() || !report.unchecked.is_empty() {
            return Err(Violation { rule: "linearizability", text: report.to_string() });
        }
        for key in timed {
            let of_key = self.operations.iter().filter(|o| o.key == *key);
            let wall = |at: u64| WALL_START + at / 1000;
            let shown = |at: u64| (wall(at), wall(at) + self.skew);
            if expiring::is_linearizable(of_key, shown) == Some(false) {
                let text = self
                    .operations
                    .iter()
                    .filter(|o| o.key == *key)
                    .map(|o| format!("{o:?}\n"))
                    .collect();
                return Err(Violation { rule: "linearizability", text });
            }
        }
        Ok(report.undecided.len())
    }
}

fn expires(command: &Command) -> bool {
    matches!(command, Command::Set { expiry: Expiry::At(_), .. })
}

impl World {
    pub(super) fn client(&mut self, client: u32) -> Result<(), Violation> {
        let up: Vec<_> = self.nodes.values().filter(|node| node.up).map(|node| node.id).collect();
        let Some((node, key, command)) = self.clients.next(client, self.now, &up, &mut self.rng)
        else {
            if up.is_empty() {
                self.after(5_000, Event::Client(client));
            }
            return Ok(());
        };
        if self.paused.contains_key(&node) {
            // The connection is open, but the node does not read from it. Try again later.
            self.clients.put_back(client);
            self.after(7_000, Event::Client(client));
            return Ok(());
        }
        let (of, submitted) = (key.clone(), command.clone());
        let op = self.with(node, |node, cx| node.submit(&of, submitted, cx))?;
        self.clients.call(client, self.now, node, op, key, command);
        Ok(())
    }
}

impl Clients {
    fn put_back(&mut self, client: u32) {
        self.clients[client as usize].left += 1;
    }
}
