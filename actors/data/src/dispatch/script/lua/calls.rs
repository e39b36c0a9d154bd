//! `redis.call`: the commands of a script, with their checks and their cost.

use super::{
    budget::{Budget, Halt, VALUE_STEPS},
    errors::error_reply,
    values,
};
use crate::commands::{
    node_queries,
    subcommands::{self, SubcommandError},
};
use crate::{
    acl::{CommandAccess, ScriptUser},
    commands::{
        execution::{CommandResult, Execution, KEY_MEMORY_MAX, STEPS_INLINE, Stop},
        spec::{CommandHandler, CommandSpec},
        streams,
    },
    common::args::Failure,
    dispatch::table,
    frame::Frame,
};
use bytes::Bytes;
use mlua::{Lua, MultiValue, Value};

/// The base cost of a command in steps. Its arguments and its reply are charged separately.
const COMMAND_STEPS: u64 = 100;
/// Each argument of a write counts against the output limit with its length plus this many bytes.
const ARGUMENT_BYTES: usize = 16;
/// A script that has guessed a key may take this many times the steps that it took before the
/// guess. A wrong guess may have sent it into an endless loop.
const SPECULATION_FACTOR: u64 = 4;

const NO_COMMAND: &str = "ERR Please specify at least one argument for this redis lib call";
const UNKNOWN: &str = "ERR Unknown Redis command called from script";
const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";

/// The commands outside the command table that Redis does not allow in scripts.
const SERVER_COMMANDS: &str = "acl auth bgsave client config discard evalsha evalsha_ro exec fcall \
    fcall_ro function hello latency module monitor multi psubscribe punsubscribe quit reset role \
    save script ssubscribe subscribe sunsubscribe unsubscribe unwatch watch";

pub(super) struct Commands<'a> {
    exec: &'a mut Execution,
    budget: &'a Budget,
    read_only: bool,
    /// Why a command could not be executed.
    stop: Option<Stop>,
    has_guessed: bool,
}

impl<'a> Commands<'a> {
    pub(super) fn new(
        exec: &'a mut Execution,
        budget: &'a Budget,
        read_only: bool,
    ) -> Commands<'a> {
        exec.start_speculating();
        Commands { exec, budget, read_only, stop: None, has_guessed: false }
    }

    /// Executes a command and returns its reply, which may be an error. Fails if the script must
    /// end.
    pub(super) fn call(&mut self, lua: &Lua, input: MultiValue) -> mlua::Result<Frame> {
        self.budget.spend(COMMAND_STEPS)?;
        let checked =
            arguments(&input, self.budget)?.and_then(|args| Ok((self.check(&args)?, args)));
        let (spec, args) = match checked {
            Ok(checked) => checked,
            Err(text) => return Ok(Frame::Error(text)),
        };
        // A deletion keeps none of its arguments.
        if writes(spec)
            && !matches!(spec.name, "del" | "unlink")
            && !self.exec.count_output(args.iter().map(|arg| arg.len() + ARGUMENT_BYTES).sum())
        {
            return Err(self.budget.halt(Halt::Output));
        }
        let done = self.execute(spec, &args);
        self.exec.unload_absent_keys();
        if self.exec.may_renew && self.exec.is_renewal_due() {
            self.exec.spend(self.budget.cost());
            self.exec.renew_steps();
            self.budget.grant(self.exec.steps());
        }
        if !self.has_guessed && !self.exec.guessed_keys().is_empty() {
            self.has_guessed = true;
            let spent = self.exec.spent() + self.budget.cost();
            self.budget.shrink_to(STEPS_INLINE.max(SPECULATION_FACTOR * spent));
        }
        // A command's own work is not counted in steps, so check the CPU time after each one.
        let in_time = self.budget.poll();
        match done {
            Ok(reply) => {
                self.budget.allow_for(lua, || self.exec.data_in_use().max(reply.size()))?;
                self.within_limits(in_time, reply)
            }
            Err(Stop::Error(text)) if self.exec.check_aborted().is_ok() => {
                self.within_limits(in_time, Frame::Error(text))
            }
            Err(stop) => {
                self.stop = Some(stop);
                Err(self.budget.halt(Halt::Command))
            }
        }
    }

    fn execute(&mut self, spec: &CommandSpec<CommandHandler>, args: &[Bytes]) -> CommandResult {
        let done = self.exec.call(spec, args);
        if done.is_ok()
            && let ("publish" | "spublish", [_, channel, _]) = (spec.name, args)
        {
            return self.exec.ask_node(&[spec.name.into(), channel.clone()], Some(Frame::Int(0)));
        }
        // A command reports only its first missing key, so request all its keys in one fetch.
        if let Err(Stop::Fetch(_)) = done {
            self.exec.need(spec.keys_of(args).iter().map(|key| key.to_vec()))?;
        }
        done
    }

    fn within_limits(&self, in_time: mlua::Result<()>, reply: Frame) -> mlua::Result<Frame> {
        if self.exec.key_memory() > KEY_MEMORY_MAX {
            return Err(self.budget.halt(Halt::KeyMemory));
        }
        in_time.map(|()| reply)
    }

    /// Returns the `Stop` that invalidates the script's result, if a command raised one.
    pub(super) fn finish(self) -> Option<Stop> {
        self.stop
    }

    /// Looks up the command and checks that the script may call it.
    fn check(&self, args: &[Bytes]) -> Result<&'static CommandSpec<CommandHandler>, Failure> {
        let name = args.first().ok_or(NO_COMMAND)?;
        let spec = find(name).ok_or_else(|| {
            let is_known =
                SERVER_COMMANDS.split(' ').any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
            if is_known { NOT_ALLOWED } else { UNKNOWN }
        })?;
        if spec.has("noscript") {
            return Err(NOT_ALLOWED.into());
        }
        if spec.name.starts_with("xread") && streams::has_block_option(args) {
            let name = spec.name;
            return Err(format!(
                "ERR {name} command is not allowed with BLOCK option from scripts"
            )
            .into());
        }
        let subcommand = subcommands::check(spec.name, args);
        if subcommand == Err(SubcommandError::Unknown) {
            return Err(UNKNOWN.into());
        }
        if !spec.takes(args.len()) || subcommand.is_err() {
            return Err("ERR Wrong number of args calling Redis command from script".into());
        }
        if let Some(user) = self.exec.user() {
            user.check(&CommandAccess::of(spec, args))?;
        }
        if self.read_only && writes(spec) {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        Ok(spec)
    }
}

/// Whether a script's command counts as a write. As in Redis, `PFCOUNT` and publishing count too.
fn writes(spec: &CommandSpec<CommandHandler>) -> bool {
    spec.has("write") || matches!(spec.name, "pfcount" | "publish" | "spublish")
}

/// Looks up a command. Scripts may not call internal commands, whose names contain `|`, because
/// those skip the ACL checks.
fn find(name: &[u8]) -> Option<&'static CommandSpec<CommandHandler>> {
    let query = || {
        node_queries::COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
    };
    table::find(name).filter(|spec| !spec.name.contains('|')).or_else(query)
}

fn arguments(input: &MultiValue, budget: &Budget) -> mlua::Result<Result<Vec<Bytes>, Failure>> {
    const INVALID: &str = "ERR Lua redis lib command arguments must be strings or integers";
    // The arguments share one allocation.
    let (mut buffer, mut lengths) =
        (Vec::with_capacity(16 * input.len()), Vec::with_capacity(input.len()));
    for value in input {
        budget.spend(VALUE_STEPS)?;
        let start = buffer.len();
        match value {
            Value::String(text) => budget.append(&mut buffer, &text.as_bytes())?,
            Value::Integer(number) => {
                buffer.extend(values::format_argument(*number as f64).as_bytes())
            }
            Value::Number(number) => buffer.extend(values::format_argument(*number).as_bytes()),
            _ => return Ok(Err(INVALID.into())),
        }
        lengths.push(buffer.len() - start);
    }
    let mut buffer = Bytes::from(buffer);
    Ok(Ok(lengths.into_iter().map(|length| buffer.split_to(length)).collect()))
}

/// `redis.acl_check_cmd`: whether the script's user may call this command.
pub(super) fn may_call(
    user: Option<&ScriptUser>,
    input: &MultiValue,
    budget: &Budget,
) -> mlua::Result<bool> {
    const INVALID: &str = "ERR Invalid command passed to redis.acl_check_cmd()";
    let args = arguments(input, budget)?.map_err(error_reply)?;
    let name = args.first().ok_or_else(|| error_reply(NO_COMMAND))?;
    let spec = find(name).ok_or_else(|| error_reply(INVALID))?;
    Ok(user.is_none_or(|user| user.check(&CommandAccess::of(spec, &args)).is_ok()))
}
