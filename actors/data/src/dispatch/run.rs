//! Runs, participant side: `run|vote STEP` executes a batch's commands on one key, and votes.
//!
//! The step is a [`RunStep`] in postcard, and its reply a [`RunReply`] in a bulk string. Records
//! therefore keep their form, and a step within a step is never decoded.

use super::{
    apply, events, exec, operation::to_applied, script::ListingRequest, table, transaction,
};
use crate::{
    commands::{
        execution::{Execution, STEPS_INLINE},
        spec::{CommandHandler, CommandSpec, writer},
    },
    frame::Frame,
    operation::{Applied, Command, Context, Reply, TxnReply, TypedCommand},
    value::{
        Datum, Key, WallMillis,
        database::reserved_key,
        intent::{Intent, LockedKey, fingerprint},
        packed,
    },
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(super) const NAME: &str = "run|vote";
const MALFORMED: &str = "ERR the step of a transaction cannot be read";
/// The limit on the replies of one key, which its record stores for a retry.
const REPLY_BYTES_MAX: usize = 64 * 1024;
/// An intent may copy a value of this size whatever its share, so that any packed hash fits.
const VALUE_BYTES_MIN: usize = 32 * 1024;
/// The time for which the result of a [`Scope::Queued`] command must hold. No attempt takes longer.
pub const STABLE_MILLIS: WallMillis = 30_000;
const NANOS_PER_STEP: u64 = 5;

/// The step works on a register, and so never within an execution.
#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer(NAME, 2, |_, _| Err(MALFORMED.into())).keys(0, 0, 0)
        .about("transactions", "1.0.0", "Executes commands on a key, and votes."),
];

/// A key that never votes. The primary key of every run lists it, so that the votes are never a
/// commit.
#[must_use]
pub fn nonvoter() -> Key {
    reserved_key("nonvoter")
}

/// The share of a client's command that one key executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    Whole,
    /// One key of `MGET`, `EXISTS`, `MSET` or `DEL`.
    Part,
    /// One key's commands of a `MULTI` on several keys.
    Queued,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunCommand {
    pub command: Command,
    pub scope: Scope,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunStep {
    /// The key stores this with the commands' write, if they change it or if it is the primary key.
    pub intent: Intent,
    pub commands: Vec<RunCommand>,
    /// The key's share of the batch's bytes, which limits its replies and the value in its intent.
    pub reply_bytes_max: usize,
    /// See [`RunBudget::command_steps`].
    pub command_steps: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResult {
    pub reply: Reply,
    pub has_written: bool,
    /// The time from the execution to the first expiry that the command has met or set.
    pub valid_millis: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunReply {
    pub results: Vec<RunResult>,
    /// The fingerprint of a key that has not voted.
    pub unchanged: Option<u64>,
}

impl RunReply {
    #[must_use]
    pub fn of(reply: &Reply) -> Option<RunReply> {
        let Reply::Bulk(bytes) = reply else { return None };
        postcard::from_bytes(bytes).ok()
    }
}

impl RunStep {
    /// `wall` is the attempt's clock reading. It takes the place of the call's seed.
    #[must_use]
    pub fn command(&self, wall: WallMillis) -> Command {
        let encoded = postcard::to_vec(self).unwrap_or_default();
        Command::Call(TypedCommand::new(&[NAME.as_bytes(), encoded.as_slice()], wall))
    }

    #[must_use]
    pub fn of(command: &Command) -> Option<RunStep> {
        match command {
            Command::Call(call) if is_step(call) => {
                postcard::from_bytes(packed::nth(&call.args, 1)?).ok()
            }
            _ => None,
        }
    }

    fn vote(self, locked: &mut LockedKey, context: Context) -> Result<RunReply, TxnReply> {
        transaction::expire(locked, self.intent.txn, context)?;
        let version = locked.written;
        // A key repeats its stored vote, without the replies.
        if locked.txns().any(|txn| txn == self.intent.txn) {
            return Err(transaction::vote(locked, &self.intent, version));
        }
        if let Some(conflict) = locked.conflict(false) {
            return Err(transaction::busy(conflict));
        }
        let mut budget = RunBudget {
            steps: STEPS_INLINE,
            reply_bytes_max: self.reply_bytes_max,
            command_steps: self.command_steps,
        };
        let context = Context { version, ..context };
        let executed = budget.execute(&self.commands, Some(&locked.datum), context);
        let (results, write) = executed.ok_or(TxnReply::Standalone)?;
        if write.as_ref().is_some_and(|it| it.size() > self.reply_bytes_max.max(VALUE_BYTES_MIN)) {
            return Err(TxnReply::Standalone);
        }
        let is_primary = !self.intent.keys.is_empty();
        if write.is_none() && !is_primary {
            let unchanged = Some(fingerprint(Some(&locked.datum), version));
            return Ok(RunReply { results, unchanged });
        }
        match transaction::vote(locked, &Intent { write, ..self.intent }, version) {
            TxnReply::Yes { .. } => Ok(RunReply { results, unchanged: None }),
            refusal => Err(refusal),
        }
    }
}

#[inline]
pub(super) fn is_step(call: &TypedCommand) -> bool {
    packed::first(&call.args) == Some(NAME.as_bytes())
}

#[inline(never)]
pub(super) fn apply_step(command: &Command, current: Option<&Datum>, context: Context) -> Applied {
    let Some(step) = RunStep::of(command) else {
        return Applied { next: None, reply: Reply::Error(MALFORMED.to_owned()) };
    };
    let context = match command {
        Command::Call(call) => Context { wall: call.seed, ..context },
        _ => context,
    };
    let mut locked = LockedKey::new(current, context.version, context.wall);
    let version = locked.written;
    match step.vote(&mut locked, context) {
        Ok(reply) => Applied {
            next: (reply.unchanged.is_none() || locked.written != version)
                .then(|| locked.into_datum(context.version + 1)),
            reply: Reply::Bulk(postcard::to_vec(&reply).unwrap_or_default().into()),
        },
        Err(refusal) => Applied { next: None, reply: refusal.into() },
    }
}

/// The limits of commands that execute without a pause.
pub struct RunBudget {
    /// No command starts once earlier ones, of any key, have taken this many script steps.
    pub steps: u64,
    /// Each command's share of its batch's script steps. CPU time does not count toward it.
    pub command_steps: u64,
    /// The limit for each key.
    pub reply_bytes_max: usize,
}

impl RunBudget {
    /// Executes commands in order on a key's committed contents. Returns their results and the new
    /// contents, or `None` if a command needs an ordinary transaction.
    pub fn execute(
        &mut self,
        commands: &[RunCommand],
        current: Option<&Datum>,
        context: Context,
    ) -> Option<(Vec<RunResult>, Option<Datum>)> {
        // A hash with field expiries has a root, too.
        let is_unsupported = |datum: &Datum| datum.root().is_some() || datum.is_entity();
        if current.is_some_and(is_unsupported) {
            return None;
        }
        let mut write: Option<Datum> = None;
        let mut results = Vec::with_capacity(commands.len());
        let mut bytes_left = self.reply_bytes_max.min(REPLY_BYTES_MAX);
        for RunCommand { command, scope } in commands {
            let before = write.as_ref().or(current);
            let (applied, earliest_set) = self.apply(command, before, context)?;
            // The other keys of the transaction may read clocks of their own.
            if *scope == Scope::Queued {
                let later = Context { wall: context.wall.saturating_add(STABLE_MILLIS), ..context };
                if timeless(&self.apply(command, before, later)?.0) != timeless(&applied) {
                    return None;
                }
            }
            let Applied { next, reply } = applied;
            let is_refused = match &reply {
                Reply::Txn(_) => true,
                // A vote for a failed part would let the other parts commit.
                Reply::Error(text) => {
                    *scope != Scope::Whole
                        || ListingRequest::of(&Frame::Error(text.clone().into())).is_some()
                }
                _ => false,
            };
            if is_refused || next.as_ref().is_some_and(is_unsupported) {
                return None;
            }
            bytes_left = bytes_left.checked_sub(reply.size())?;
            let expiries = before.into_iter().chain(next.as_ref()).filter_map(Datum::next_expiry);
            let earliest = expiries.filter(|at| *at > context.wall).fold(earliest_set, u64::min);
            let valid_millis = earliest.saturating_sub(context.wall).min(STABLE_MILLIS);
            results.push(RunResult { reply, has_written: next.is_some(), valid_millis });
            write = next.or(write);
        }
        Some((results, write))
    }

    /// Also returns the earliest expiry of the contents within a script or a `MULTI`.
    fn apply(
        &mut self,
        command: &Command,
        current: Option<&Datum>,
        context: Context,
    ) -> Option<(Applied, WallMillis)> {
        let call = match command {
            _ if self.steps == 0 => return None,
            Command::Step(_) | Command::Rewrite => return None,
            Command::Call(call) if matches!(call.spec()?.run, CommandHandler::Function(_)) => call,
            _ => return Some((apply(command, current, context), WallMillis::MAX)),
        };
        let args = call.args()?;
        let keys = call.spec()?.keys_of(&args);
        let mut execution = Execution::new(context, call.seed);
        // A script's first use costs a further step for each byte of its text.
        execution.counted_steps = self.command_steps.saturating_add(command.size() as u64);
        execution.load(Key::from(&keys.first()?[..]), current.cloned(), context.version);
        let result = exec::note_work(&mut execution, &args).and_then(|_| {
            let reply = execution.execute(&args)?.into();
            Ok(Applied { next: execution.changes()?.pop().map(|(_, next)| next), reply })
        });
        let steps = execution.spent().saturating_add(execution.work_nanos as u64 / NANOS_PER_STEP);
        self.steps = self.steps.saturating_sub(steps);
        let applied = to_applied(result, current, context).ok()?;
        // `TIME` must be read after the keys, and a run reads the clock before them.
        (!execution.has_told_time).then_some((applied, execution.earliest_expiry))
    }
}

/// A result without the time of a deletion.
fn timeless(applied: &Applied) -> (&Reply, bool, Option<&Datum>) {
    let stored = applied.next.as_ref().filter(|datum| datum.value().is_some());
    (&applied.reply, applied.next.is_some(), stored)
}

/// The division of a call among its keys, which are named without their database.
pub enum Division {
    Whole(Bytes),
    /// The commands of a `MULTI` on several keys, each with its key.
    Queued(Vec<(Bytes, Vec<Bytes>)>),
}

/// Returns `None` if a command has several keys or none, or if keys are watched.
#[must_use]
pub fn divide(args: &[Bytes]) -> Option<Division> {
    let outer = table::find(args.first()?)?;
    let wrapped = events::inner(outer.name, args);
    let (spec, args) = wrapped.unwrap_or((outer, args));
    if spec.name != exec::EXEC {
        return only_key(spec, args).map(Division::Whole);
    }
    if args.get(1)? != "0" {
        return None;
    }
    let mut queued = Vec::new();
    let mut needs_clock = false;
    for command in exec::parts(args)?.1 {
        let spec = table::find(command.first()?)?;
        needs_clock |= may_read_clock(spec, &command);
        queued.push((only_key(spec, &command)?, command));
    }
    let first = queued.first()?.0.clone();
    if queued.iter().all(|(key, _)| *key == first) {
        return Some(Division::Whole(first));
    }
    // Events need their order across keys.
    (wrapped.is_none() && !needs_clock).then_some(Division::Queued(queued))
}

/// Predicts that a command's result depends on the time. Its key detects any further case, except
/// a script, which may give one result at two times and another between them.
fn may_read_clock(spec: &CommandSpec<CommandHandler>, args: &[Bytes]) -> bool {
    let is_relative =
        |arg: &Bytes| arg.eq_ignore_ascii_case(b"EX") || arg.eq_ignore_ascii_case(b"PX");
    match spec.name {
        "expire" | "pexpire" | "setex" | "psetex" | "ttl" | "pttl" | "hexpire" | "hpexpire"
        | "httl" | "hpttl" | "xreadgroup" | "xclaim" | "xautoclaim" => true,
        "set" => args.iter().skip(3).any(is_relative),
        "getex" | "hgetex" | "hsetex" => args.iter().skip(2).any(is_relative),
        "xadd" => args.iter().skip(2).any(|arg| arg == "*"),
        _ => spec.group == "scripting",
    }
}

fn only_key(spec: &CommandSpec<CommandHandler>, args: &[Bytes]) -> Option<Bytes> {
    let [key] = <[Bytes; 1]>::try_from(spec.keys_of(args)).ok()?;
    (!matches!(spec.group, "entity" | "transactions")).then_some(key)
}
