//! Key-by-key execution: runs single-key commands concurrently, without atomicity.

use super::Executor;
use futures::{StreamExt, stream};
use simpledynamo_data::common::error_code::{ErrorCode, may_have_applied};
use simpledynamo_data::{
    commands::spec::ReplyShape, common::args::Failure, frame::Frame, operation::Command, value::Key,
};

pub(crate) const KEYS_IN_FLIGHT: usize = 64;

/// Executes single-key commands concurrently, at most [`KEYS_IN_FLIGHT`] at a time, and yields
/// their replies in order.
pub(crate) fn each(
    executor: &Executor,
    commands: Vec<(Key, Command)>,
) -> impl futures::Stream<Item = Frame> {
    let executor = executor.clone();
    stream::iter(commands)
        .map(move |(key, command)| {
            let executor = executor.clone();
            async move { executor.execute_on_key(key, command, ReplyShape::Plain).await }
        })
        .buffered(KEYS_IN_FLIGHT)
}

/// Executes single-key writes, and returns the sum of their integer replies or the first error. If
/// some writes may have been applied and another failed, the error is `UNKNOWN`.
pub(crate) async fn write_each(
    executor: Executor,
    commands: Vec<(Key, Command)>,
    has_events: bool,
) -> Result<i64, Failure> {
    let mut notified = has_events.then(|| commands.clone()).into_iter().flatten();
    let keys = commands.len();
    let mut replies = std::pin::pin!(each(&executor, commands));
    let (mut sum, mut applied, mut failed) = (0, false, None);
    while let Some(reply) = replies.next().await {
        if let Some((key, command)) = notified.next() {
            executor.shared.notify_simple(&key, &command, &reply);
        }
        match reply {
            Frame::Error(text) => {
                applied |= may_have_applied(&text);
                failed.get_or_insert(text);
            }
            Frame::Int(number) => {
                sum += number;
                applied = true;
            }
            _ => applied = true,
        }
    }
    match failed {
        None => Ok(sum),
        Some(text) if applied => Err(partly_applied(text, &format!("the {keys} keys"))),
        Some(text) => Err(text),
    }
}

/// Converts the error of one write to `UNKNOWN`, because the command's other writes may have been
/// applied. `keys` describes the keys in the message.
pub(crate) fn partly_applied(text: Failure, keys: &str) -> Failure {
    let op = match ErrorCode::of(&text) {
        Some(code) if code.may_have_applied() => return text,
        Some(ErrorCode::NoQuorum | ErrorCode::Busy) => text.split(' ').nth(1).unwrap_or("-"),
        _ => "-",
    };
    format!("UNKNOWN {op} the outcome is not known for all of {keys}, some were written: {text}")
        .into()
}
