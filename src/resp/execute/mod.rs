//! Command execution: sends data commands to the node's router, and converts the results to
//! replies.

use super::{args::Failure, data::Executor, frame::Frame};
use futures::{StreamExt, stream};
pub(super) use simpledynamo_actors::messages::errors::{
    STOPPING, check_key, check_length, not_applied,
};
use simpledynamo_actors::messages::{Completed, Execute, NodeHandle, errors};
pub(super) use simpledynamo_data::dispatch::table::Shape;
use simpledynamo_protocol::{
    command::Command,
    record::{Key, dedup::OpId},
};
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::sync::oneshot;

/// How many keys of one multi-key command are in flight at a time.
pub(super) const KEYS_IN_FLIGHT: usize = 64;

/// Tracing and timing state that a connection shares with its requests in flight.
#[derive(Debug, Default)]
pub(super) struct Mark {
    /// `DYNAMO FLOW ON`: the flow records of every request are written to disk.
    pub(super) keep: Cell<bool>,
    /// `DYNAMO LAST`: the most recently completed request.
    pub(super) last: Cell<Option<OpId>>,
    /// How long the current command has been blocked.
    pub(super) waited: Cell<Duration>,
}

/// A connection's handle to the node's router.
#[derive(Clone)]
pub(super) struct Asking {
    pub(super) node: NodeHandle,
    pub(super) mark: Rc<Mark>,
}

impl Asking {
    /// Sends one command to the router, and returns the receiver of its result.
    pub(super) fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
        let (reply, end) = oneshot::channel();
        let keep = self.mark.keep.get();
        self.node.execute.do_send(Execute { key, command, keep, reply });
        end
    }

    /// Remembers a completed request for `DYNAMO LAST`.
    pub(super) fn ended(&self, completed: Option<&Completed>) {
        if let Some(Completed { op, .. }) = completed {
            self.mark.last.set(Some(*op));
        }
    }
}

/// Converts a request's result to a reply. `None` means that a stopping node has dropped the
/// request.
pub(super) fn ended(completed: Option<Completed>, shape: Shape, read: bool) -> Frame {
    match errors::told(completed, read) {
        Ok(reply) => shape.of(reply.into()),
        Err(text) => Frame::Error(text),
    }
}

/// The error for a reply that would exceed `max` bytes.
pub(super) fn too_long(most: usize, mend: &str) -> Frame {
    Frame::error(format!("ERR the reply would be larger than {most} bytes: {mend}"))
}

/// Executes single-key commands concurrently, at most [`KEYS_IN_FLIGHT`] at a time, and yields
/// their replies in order.
pub(super) fn each(
    hands: &Executor,
    commands: Vec<(Key, Command)>,
) -> impl futures::Stream<Item = Frame> {
    let hands = hands.clone();
    stream::iter(commands)
        .map(move |(key, command)| {
            let hands = hands.clone();
            async move { hands.ask(key, command, Shape::Plain).await }
        })
        .buffered(KEYS_IN_FLIGHT)
}

/// Executes single-key writes, and returns the sum of their integer replies or the first error. If
/// some writes may have been applied and another failed, the error is `UNKNOWN`.
pub(super) async fn write_each(
    hands: Executor,
    commands: Vec<(Key, Command)>,
) -> Result<i64, Failure> {
    let keys = commands.len();
    let mut ends = std::pin::pin!(each(&hands, commands));
    let (mut sum, mut applied, mut failed) = (0, false, None);
    while let Some(end) = ends.next().await {
        match end {
            Frame::Error(text) => {
                applied |= text.starts_with("UNKNOWN");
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

/// Converts the error of one step to `UNKNOWN`, because other steps may have changed some of
/// `keys`.
pub(super) fn partly_applied(text: Failure, keys: &str) -> Failure {
    let op = match text.split(' ').take(2).collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => return text,
        ["NOQUORUM" | "BUSY", op] => op,
        _ => "-",
    };
    format!("UNKNOWN {op} the outcome is not known for all of {keys}, some were written: {text}")
        .into()
}
