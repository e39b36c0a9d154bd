//! Test histories: built explicitly, or recorded from atomic registers under a random schedule.

use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    checker::history::{History, Operation, Outcome},
    command::{Command, Condition, Context, Expiry, Reply, apply},
    record::Datum,
};
use std::collections::BTreeMap;

pub fn set(value: &str) -> Command {
    set_if(value, Condition::Always)
}

pub fn set_if(value: &str, condition: Condition) -> Command {
    Command::Set { value: value.into(), condition, expiry: Expiry::Clear, get: false }
}

pub fn cas(old: &str, new: &str) -> Command {
    set_if(new, Condition::IfEquals(old.into()))
}

pub fn bulk(value: &str) -> Reply {
    Reply::Bulk(value.into())
}

pub fn replied(client: u32, times: (u64, u64), command: Command, reply: Reply) -> Operation {
    Operation {
        client,
        key: "x".into(),
        command,
        call: times.0,
        returned: Some(times.1),
        outcome: Outcome::Reply(reply),
    }
}

pub fn lost(client: u32, call: u64, command: Command) -> Operation {
    Operation { client, key: "x".into(), command, call, returned: None, outcome: Outcome::Unknown }
}

pub const CONTEXT: Context = Context::new(0, 1024 * 1024);

pub fn step(state: Option<&Datum>, command: &Command) -> (Option<Datum>, Reply) {
    let applied = apply(command, state, CONTEXT);
    (applied.next.or_else(|| state.cloned()), applied.reply)
}

pub struct Generator(pub u64);

impl Generator {
    pub fn below(&mut self, end: u64) -> u64 {
        splitmix::next(&mut self.0) % end
    }

    /// A random command. `tag` is the value that it writes, if any.
    pub fn command(&mut self, tag: u64) -> Command {
        match self.below(12) {
            0..=3 => Command::Get,
            4..=5 => set(&tag.to_string()),
            6..=7 => Command::IncrBy(1),
            8 => Command::Del,
            9 => set_if(&tag.to_string(), Condition::IfAbsent),
            10 => cas(&self.below(tag + 1).to_string(), &tag.to_string()),
            _ => Command::Append("7".into()),
        }
    }
}

pub struct Workload {
    pub seed: u64,
    pub clients: u64,
    pub keys: u64,
    pub operations: u64,
    /// Percentage of operations that their clients abandon.
    pub lost: u64,
    /// Whether every write has a different value.
    pub distinct: bool,
}

/// Generates a linearizable history by running the workload on atomic registers. At each tick, one
/// operation is called, takes effect or returns.
pub fn record(workload: &Workload) -> History {
    let mut rng = Generator(workload.seed);
    let mut registers: BTreeMap<u64, Datum> = BTreeMap::new();
    // For each client: the operation in flight, its key, and its reply once it has taken effect.
    let mut in_flight: BTreeMap<u64, (usize, u64, Option<Reply>)> = BTreeMap::new();
    let mut abandoned: Vec<(usize, u64)> = Vec::new();
    let mut history = History::default();
    let mut tick = 0;
    while (history.operations.len() as u64) < workload.operations || !in_flight.is_empty() {
        tick += 1;
        if !abandoned.is_empty() && rng.below(8) == 0 {
            let (op, key) = abandoned.swap_remove(rng.below(abandoned.len() as u64) as usize);
            // Half of the abandoned operations never take effect.
            if rng.below(2) == 0 {
                take_effect(&mut registers, key, &history.operations[op].command);
            }
            continue;
        }
        let client = rng.below(workload.clients);
        match in_flight.remove(&client) {
            None if (history.operations.len() as u64) < workload.operations => {
                let key = rng.below(workload.keys);
                let tag = if workload.distinct { tick } else { rng.below(3) };
                let mut operation = lost(client as u32, tick, rng.command(tag));
                operation.key = format!("k{key}").as_str().into();
                in_flight.insert(client, (history.operations.len(), key, None));
                history.operations.push(operation);
            }
            None => {}
            Some((op, key, None)) if rng.below(100) < workload.lost => abandoned.push((op, key)),
            Some((op, key, None)) => {
                let reply = take_effect(&mut registers, key, &history.operations[op].command);
                in_flight.insert(client, (op, key, Some(reply)));
            }
            Some((op, _, Some(reply))) => {
                history.operations[op].returned = Some(tick);
                history.operations[op].outcome = Outcome::Reply(reply);
            }
        }
    }
    history
}

fn take_effect(registers: &mut BTreeMap<u64, Datum>, key: u64, command: &Command) -> Reply {
    let (next, reply) = step(registers.get(&key), command);
    if let Some(next) = next {
        registers.insert(key, next);
    }
    reply
}

/// Reference checker: tries every permutation of one key's history, without pruning or caching.
pub fn is_linearizable_by_brute_force(history: &History) -> bool {
    let required: Vec<&Operation> = history.operations.iter().collect();
    permute(None, &required)
}

fn permute(state: Option<&Datum>, left: &[&Operation]) -> bool {
    if left.iter().all(|operation| !matches!(operation.outcome, Outcome::Reply(_))) {
        return true;
    }
    left.iter().enumerate().any(|(index, operation)| {
        let too_late = left.iter().any(|other| {
            matches!(other.outcome, Outcome::Reply(_))
                && other.returned.is_some_and(|end| end < operation.call)
        });
        let (next, reply) = step(state, &operation.command);
        let fits = match &operation.outcome {
            Outcome::Reply(observed) => *observed == reply,
            Outcome::NotApplied => false,
            Outcome::Unknown => true,
        };
        let mut rest = left.to_vec();
        rest.remove(index);
        fits && !too_late && permute(next.as_ref(), &rest)
    })
}
