//! Data commands: the handler for the commands of the data package's table.

use super::{Action, Call, Failure, blocking, sort};
use bytes::Bytes;
use simpledynamo_data::{
    commands::spec::{CommandHandler, CommandSpec},
    dispatch::table,
};
use std::borrow::Cow;

pub(crate) fn call(
    call: &mut Call<'_>,
    spec: &'static CommandSpec<CommandHandler>,
) -> Result<Action, Failure> {
    if matches!(spec.run, CommandHandler::Function(_)) {
        if spec.has("blocking") {
            return blocking::wait(call);
        }
        if let Some(action) = sort::sort(call) {
            return Ok(action);
        }
    }
    call.data(spec, call.args.into())
}

/// Returns the action for the data command that `args` name.
pub(super) fn named(call: &Call<'_>, args: Cow<'_, [Bytes]>) -> Result<Action, Failure> {
    call.data(args.first().and_then(|name| table::find(name)).ok_or("ERR unknown command")?, args)
}
