//! The command that checks a fencing token, and then writes to entities or a topic.

use super::{COMMANDS, idempotency};
use crate::{
    commands::{
        arity_error,
        execution::{CommandResult, Execution},
        spec::CommandHandler,
    },
    common::args::SYNTAX,
    entity::{
        SpanId,
        fencing::{FENCED, OUTDATED},
        invocation, producer,
    },
    frame::Frame,
};
use bytes::Bytes;

pub(super) fn fenced(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, token, inner @ ..] = args else { return Err(arity_error(args).into()) };
    let name = inner.first().ok_or(SYNTAX)?;
    let spec = COMMANDS.iter().find(|spec| name == spec.name && spec.name != FENCED);
    let Some(CommandHandler::Function(run)) = spec.map(|spec| spec.run) else {
        return Err(SYNTAX.into());
    };
    if exec.text(key)?.is_some_and(|valid| valid[..] == token[..]) {
        return run(exec, inner);
    }
    // An earlier try may have taken effect while the token was valid. "Not applied" would be false.
    let (messages, id) = invocation::parse(inner, SpanId::NONE);
    if let (Some(first), Some(id)) = (messages.first(), id) {
        if first.message == producer::CANCEL {
            return idempotency::cancel(exec, &first.key, id);
        }
        if let Some(reply) = idempotency::earlier_reply(exec, &first.key, id, &messages)? {
            return Ok(Frame::bulk(&reply));
        }
    }
    Err(OUTDATED.into())
}
