//! Sends commands to the node's router, and puts its verdicts in words for the client.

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

/// Keys of one multi-key command in flight at once.
pub(super) const KEYS_IN_FLIGHT: usize = 64;

/// What a connection has asked to know about its requests.
#[derive(Debug, Default)]
pub(super) struct Mark {
    /// `DYNAMO FLOW ON`: their flow records are always written to the files.
    pub(super) keep: Cell<bool>,
    /// `DYNAMO LAST`: the request that ended last.
    pub(super) last: Cell<Option<OpId>>,
    /// How long the command under way has waited until there was something.
    pub(super) waited: Cell<Duration>,
}

/// The way of one connection to the node.
#[derive(Clone)]
pub(super) struct Asking {
    pub(super) node: NodeHandle,
    pub(super) mark: Rc<Mark>,
}

impl Asking {
    /// Sends one command to the router. The result comes through the receiver.
    pub(super) fn start(&self, key: Key, command: Command) -> oneshot::Receiver<Completed> {
        let (reply, end) = oneshot::channel();
        let keep = self.mark.keep.get();
        self.node.execute.do_send(Execute { key, command, keep, reply });
        end
    }

    /// Remembers which request ended.
    pub(super) fn ended(&self, completed: Option<&Completed>) {
        if let Some(Completed { op, .. }) = completed {
            self.mark.last.set(Some(*op));
        }
    }
}

/// The reply to a command that has ended. `None`: the node is stopping and has dropped the command.
pub(super) fn ended(completed: Option<Completed>, shape: Shape, read: bool) -> Frame {
    match errors::told(completed, read) {
        Ok(reply) => shape.of(reply.into()),
        Err(text) => Frame::Error(text),
    }
}

/// The error for a reply that would be larger than one may be.
pub(super) fn too_long(most: usize, mend: &str) -> Frame {
    Frame::error(format!("ERR the reply would be larger than {most} bytes: {mend}"))
}

/// The replies of commands on several keys, in the order of the commands. At most
/// [`KEYS_IN_FLIGHT`] run at a time.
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

/// Writes several keys, and returns the sum of the integers that they reply (`OK` counts as none),
/// or one error for all. If some were applied and another failed, the outcome of the whole is
/// unknown.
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

/// The error for a command whose step has failed with `text` after steps at some of `keys` may have taken effect.
pub(super) fn partly_applied(text: Failure, keys: &str) -> Failure {
    let op = match text.split(' ').take(2).collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => return text,
        ["NOQUORUM" | "BUSY", op] => op,
        _ => "-",
    };
    format!("UNKNOWN {op} the outcome is not known for all of {keys}, some were written: {text}")
        .into()
}
