//! Run plans: divide a batch's commands among its keys, and assemble the keys' replies.

use super::{
    TxnBody, TxnRequest, TxnResult,
    batch::{BYTES_MAX, KEY_BYTES_MAX},
    limits::BATCH_KEYS_MAX,
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::STEPS_INLINE,
    dispatch::run::{self, Division, RunCommand, RunResult, Scope},
    exec_arguments,
    frame::Frame,
    operation::{Command, Condition, Context, Expiry, TypedCommand},
    value::{Key, database::is_client_key},
};
use std::{collections::BTreeMap, sync::Arc};

/// The limits on the commands of one key, which are one request.
const COMMANDS_MAX: usize = 256;
const COMMAND_BYTES_MAX: usize = 64 * 1024;
/// The script steps of a whole batch, which its coordinators execute without a pause.
const BATCH_STEPS: u64 = 8 * STEPS_INLINE;

#[derive(Default)]
pub(super) struct KeyPlan {
    pub(super) commands: Vec<RunCommand>,
    pub(super) may_write: bool,
    bytes: usize,
}

/// The way in which the replies of a request's keys become its reply.
enum Assembly {
    Last,
    Array,
    Sum,
    /// Each key replies with an array. The list has the index of the key for each element.
    Interleaved(Vec<usize>),
}

struct Parts {
    commands: Vec<(Key, Command)>,
    scope: Scope,
    assembly: Assembly,
}

pub(super) struct RunPlan {
    pub(super) keys: BTreeMap<Key, KeyPlan>,
    pub(super) context: Context,
    /// A request has one command for each entry of its list.
    requests: Vec<(Vec<Key>, Assembly)>,
}

impl RunPlan {
    /// Returns `None` if the requests need an ordinary transaction.
    pub(super) fn new(requests: &[Arc<TxnRequest>]) -> Option<RunPlan> {
        let context = requests.first()?.context;
        let mut plan = RunPlan { keys: BTreeMap::new(), context, requests: Vec::new() };
        for request in requests {
            if request.keys.len() > BATCH_KEYS_MAX {
                return None;
            }
            let Parts { commands, scope, assembly } = divide(request)?;
            let mut keys = Vec::with_capacity(commands.len());
            for (key, command) in commands {
                let planned = plan.keys.entry(key.clone()).or_default();
                planned.bytes += command.size();
                let fits = planned.commands.len() < COMMANDS_MAX
                    && planned.bytes <= COMMAND_BYTES_MAX
                    && command.size() <= context.value_bytes_max;
                if !fits || !is_client_key(&key) || request.groups.register_of(&key) != key {
                    return None;
                }
                planned.may_write |= !command.is_read();
                planned.commands.push(RunCommand { command, scope });
                keys.push(key);
            }
            plan.requests.push((keys, assembly));
        }
        let name_bytes: usize = plan.keys.keys().map(|key| key.len()).sum();
        let bytes: usize = plan.keys.values().map(|key| key.bytes).sum();
        (name_bytes <= KEY_BYTES_MAX && bytes <= BYTES_MAX).then_some(plan)
    }

    /// Each key's share of the limit on a batch's replies.
    pub(super) fn reply_bytes_max(&self) -> usize {
        BYTES_MAX / self.keys.len().max(1)
    }

    /// Each command's share of the limit on a batch's script steps.
    pub(super) fn command_steps(&self) -> u64 {
        BATCH_STEPS / self.requests.len().max(1) as u64
    }

    /// The results of the requests, given those of each key's commands. `None` if one is malformed.
    pub(super) fn assemble(
        &self,
        mut results: BTreeMap<Key, std::vec::IntoIter<RunResult>>,
    ) -> Option<Vec<TxnResult>> {
        let mut assembled = Vec::with_capacity(self.requests.len());
        for (keys, assembly) in &self.requests {
            let mut replies = Vec::with_capacity(keys.len());
            let mut written = Vec::new();
            for key in keys {
                let result = results.get_mut(key)?.next()?;
                written.extend(result.has_written.then(|| key.clone()));
                replies.push(Frame::from(result.reply));
            }
            let reply = assembly.reply(replies)?;
            assembled.push(TxnResult { reply, written, published: Vec::new() });
        }
        Some(assembled)
    }
}

/// Whether the requests can be divided among their keys, and so be part of a run.
#[must_use]
pub fn is_divisible(requests: &[Arc<TxnRequest>]) -> bool {
    RunPlan::new(requests).is_some()
}

impl Assembly {
    fn reply(&self, mut replies: Vec<Frame>) -> Option<Frame> {
        match self {
            Assembly::Last => replies.pop(),
            Assembly::Array => Some(Frame::Array(replies)),
            Assembly::Sum => {
                Some(Frame::length(replies.iter().filter(|it| **it == Frame::Int(1)).count()))
            }
            Assembly::Interleaved(order) => {
                let mut parts = Vec::with_capacity(replies.len());
                for reply in replies {
                    parts.push(reply.into_parts()?.into_iter());
                }
                let ordered = order.iter().map(|at| parts.get_mut(*at)?.next());
                ordered.collect::<Option<Vec<Frame>>>().map(Frame::Array)
            }
        }
    }
}

impl Parts {
    fn whole(key: Key, command: Command) -> Parts {
        Parts { commands: vec![(key, command)], scope: Scope::Whole, assembly: Assembly::Last }
    }

    fn of_each(commands: impl Iterator<Item = (Key, Command)>, assembly: Assembly) -> Parts {
        Parts { commands: commands.collect(), scope: Scope::Part, assembly }
    }
}

fn divide(request: &TxnRequest) -> Option<Parts> {
    let keys = request.keys.iter().cloned();
    Some(match &request.body {
        TxnBody::Args(args) => divide_call(request, args)?,
        TxnBody::Operation(key, command) => Parts::whole(key.clone(), command.clone()),
        TxnBody::SetAll(values) => {
            let sets = values.iter().map(|value| Command::Set {
                value: value.clone(),
                condition: Condition::Always,
                expiry: Expiry::Clear,
                get: false,
            });
            Parts::of_each(keys.zip(sets), Assembly::Last)
        }
        TxnBody::DeleteAll => Parts::of_each(keys.map(|key| (key, Command::Del)), Assembly::Array),
    })
}

fn divide_call(request: &TxnRequest, args: &[Bytes]) -> Option<Parts> {
    if args.iter().map(Bytes::len).sum::<usize>() > COMMAND_BYTES_MAX {
        return None;
    }
    let stored = |name: &Bytes| request.database.key(name);
    let call = |args: &[Bytes]| Command::Call(TypedCommand::new(args, request.seed));
    let (command, names) = args.split_first()?;
    if command.eq_ignore_ascii_case(b"MGET") {
        let reads = names.iter().map(|it| (stored(it), call(&[command.clone(), it.clone()])));
        return Some(Parts::of_each(reads, Assembly::Interleaved((0..names.len()).collect())));
    }
    if command.eq_ignore_ascii_case(b"EXISTS") {
        let reads = names.iter().map(|it| (stored(it), Command::Exists));
        return Some(Parts::of_each(reads, Assembly::Sum));
    }
    let queued = match run::divide(args)? {
        // A request with a further key has already been declined by its coordinator.
        Division::Whole(name) => {
            return (request.keys.len() == 1).then(|| Parts::whole(stored(&name), call(args)));
        }
        Division::Queued(queued) => queued,
    };
    let mut parts: Vec<(Bytes, Vec<Vec<Bytes>>)> = Vec::new();
    let mut order = Vec::with_capacity(queued.len());
    let mut indexes = BTreeMap::new();
    for (name, command) in queued {
        let at = *indexes.entry(name.clone()).or_insert(parts.len());
        if at == parts.len() {
            parts.push((name, Vec::new()));
        }
        parts.get_mut(at)?.1.push(command);
        order.push(at);
    }
    // With one seed, `SPOP` would make the same choice at each key.
    let commands = parts.iter().zip(0_u64..).map(|((name, commands), at)| {
        let part = TypedCommand::new(&exec_arguments(&[], commands), request.seed ^ at);
        (stored(name), Command::Call(part))
    });
    let assembly = Assembly::Interleaved(order);
    Some(Parts { commands: commands.collect(), scope: Scope::Queued, assembly })
}
