//! The server's side of a pipeline: actions go in, and replies come out with their statistics.

use crate::state::{Action, Session, Shared, command_stats::CallRecord};
use futures::FutureExt;
use simpledynamo_actors::execution::{CommandState, Connection};
use simpledynamo_data::frame::{Frame, Protocol};
use simpledynamo_protocol::{
    execution::pipeline::Work,
    outcome::{CommandError, Outcome},
};

pub(super) struct ReplyOptions {
    /// `None` if `CLIENT REPLY` suppresses the reply.
    pub(super) protocol: Option<Protocol>,
    /// `None` if the command is not counted in the statistics, or has been counted already.
    pub(super) record: Option<CallRecord>,
}

#[inline(always)]
pub(super) fn push(commands: &mut Connection<ReplyOptions>, action: Action, options: ReplyOptions) {
    match action {
        Action::Reply(frame) | Action::Close(frame) => commands.push(frame.into(), options),
        Action::Disconnect => {}
        Action::Data(command) => commands.push(Work::Data(command), options),
        Action::Publish { bytes, start } => {
            commands.push_task(
                Work::Message,
                bytes,
                Box::new(|| start().map(Ok).boxed_local()),
                options,
            );
        }
        Action::Task(work) | Action::Wait(work) => {
            commands.push_task(Work::Task, 0, Box::new(|| work), options)
        }
    }
}

/// Counts a command that has ended, and returns its reply unless that is suppressed.
#[inline(always)]
pub(super) fn reply(
    shared: &Shared,
    session: &Session,
    outcome: Outcome,
    CommandState { tag, took, .. }: CommandState<ReplyOptions>,
) -> Option<(Frame, Protocol)> {
    let frame = outcome.unwrap_or_else(CommandError::into_frame);
    if let Some(record) = tag.record {
        shared.record_call(record, took.saturating_sub(session.tracker.waited.take()), &frame);
    }
    if let Frame::Error(text) = &frame {
        shared.stats.record_error(text);
    }
    Some((frame, tag.protocol?))
}
