//! Data commands: routes the commands of the data package's table.
//!
//! A single-key command goes to the key's coordinator. A multi-key command is a transaction, and a
//! keyless command is executed locally.

use super::{Action, Call, Executor, Failure, blocking, dynamo::task, owned, sort};
use crate::resp::execute::notifications::written_keys;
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
    if let ("restore", [_, key, _, payload, ..]) = (spec.name, call.args)
        && payload.len() > call.shared.settings.limits.value_bytes
        && call.shared.node.peers.all_support(DataFormat::Pages)
    {
        return execute_here(call, key);
    }
    if call.shared.tracks_key_events() && !spec.has("blocking") {
        let keys = written_keys(call.args);
        keys.iter().try_for_each(|key| call.key(key).map(drop))?;
        if !keys.is_empty() {
            return Ok(as_task(call));
        }
    }
    if let CommandHandler::Native(parse, shape) = spec.run {
        let key = call.args.get(1).ok_or_else(|| call.wrong_arguments())?;
        return call.single(key, parse(call.args, call.context())?, shape);
    }
    if spec.has("blocking") {
        return blocking::wait(call);
    }
    if !call.shared.fits_frame(call.args)
        && call.shared.node.peers.all_support(DataFormat::Pages)
        && let [key] = &distinct(spec, call.args)[..]
    {
        return execute_here(call, key);
    }
    on_one_key(call, call.args).unwrap_or_else(|| {
        Ok(call.on_several_keys(&owned(call.args)).unwrap_or_else(|| as_task(call)))
    })
}

/// Executes a command as a transaction, because its arguments may not fit into a message to the
/// key's coordinator.
fn execute_here(call: &Call<'_>, key: &[u8]) -> Result<Action, Failure> {
    let (executor, args, key) = (Executor::of(call), owned(call.args), call.new_key(key)?);
    Ok(task(async move {
        let reply = executor.execute_atomically(&args, vec![key]).await?;
        executor.notify_written(&args, &reply);
        Ok(reply)
    }))
}

fn as_task(call: &Call<'_>) -> Action {
    let (executor, args) = (Executor::of(call), owned(call.args));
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
