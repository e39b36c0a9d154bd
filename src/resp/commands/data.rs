//! Data commands: routes the commands of the data package's table.
//!
//! A single-key command goes to the key's coordinator. A multi-key command is a transaction, and a
//! keyless command is executed locally.

use super::{Action, Call, Executor, Failure, blocking, owned, sort};
use bytes::Bytes;
use simpledynamo_data::{
    commands::spec::{CommandHandler, CommandSpec, ReplyShape},
    dispatch::table,
    operation::{self, Command},
};
use simpledynamo_protocol::message::DataFormat;

/// Handles every data command. `spec` is the command's entry in the data package's table.
pub(crate) fn call(
    call: &mut Call<'_>,
    spec: &CommandSpec<CommandHandler>,
) -> Result<Action, Failure> {
    if let Some(action) = sort::sort(call) {
        return Ok(action);
    }
    let is_large =
        !call.shared.fits_frame(call.args) && call.shared.node.peers.all_support(DataFormat::Pages);
    if (is_large || (call.shared.tracks_key_events() && spec.has("write"))) && !spec.has("blocking")
    {
        let check = if spec.needs_space() { Call::new_key } else { Call::key };
        spec.keys_of(call.args).iter().try_for_each(|key| check(call, key).map(drop))?;
        return Ok(as_task(call));
    }
    if let CommandHandler::Native(parse, shape) = spec.run {
        let key = call.args.get(1).ok_or_else(|| call.wrong_arguments())?;
        let command = call.shared.native_command(spec.name, parse, call.args)?;
        return call.single(key, command, shape);
    }
    if spec.has("blocking") {
        return blocking::wait(call);
    }
    on_one_key(call, call.args).unwrap_or_else(|| {
        Ok(call.on_several_keys(&owned(call.args)).unwrap_or_else(|| as_task(call)))
    })
}

pub(super) fn as_task(call: &Call<'_>) -> Action {
    let (executor, args) = (Executor::of(call), call.kept_args());
    Action::Task(Box::pin(async move { executor.execute(&args).await }))
}

/// Returns a pipelinable action if the command has exactly one distinct key.
pub(super) fn on_one_key(call: &Call<'_>, args: &[Bytes]) -> Option<Result<Action, Failure>> {
    let spec = args.first().and_then(|name| table::find(name))?;
    let [key] = &distinct(spec, args)[..] else { return None };
    call.shared.node.peers.all_support(DataFormat::Collections).then(|| {
        let typed = operation::TypedCommand::new(args, call.shared.random());
        call.single(key, Command::Call(typed), ReplyShape::Plain)
    })
}

fn distinct(spec: &CommandSpec<CommandHandler>, args: &[Bytes]) -> Vec<Bytes> {
    let mut keys = spec.keys_of(args);
    keys.sort_unstable();
    keys.dedup();
    keys
}
