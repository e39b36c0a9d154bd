//! The order of a connection's commands, as far as they have not entered its pipeline.

use super::{
    Client, output::Output, parser::Request, pipeline, socket::ClientTransport, state::State,
};
use crate::commands::catalog::admission::changes_catalog;
use crate::{
    commands::transactions,
    state::{Action, session::PipelineMode},
};
use bytes::Bytes;
use simpledynamo_data::{common::args, dispatch::table, frame::Frame};
use simpledynamo_protocol::execution::pipeline::BEHIND_UNKNOWN;
use std::{future::poll_fn, io, rc::Rc, time::Duration};

/// A client that has sent less is not held back by flow control, so it has no more to send.
const WINDOW_BYTES_MIN: u64 = 16 * 1024;

/// How long, and how often, a connection waits for the rest of a pipeline that it must refuse.
const INPUT_PAUSE: Duration = Duration::from_millis(250);
const INPUT_PAUSES_MAX: usize = 8;

/// The server commands that act only through the pipeline, or only on their own connection.
const UNHELD: [&str; 10] = [
    "evalsha",
    "multi",
    "exec",
    "watch",
    "unwatch",
    "discard",
    "evalsha_ro",
    "fcall",
    "fcall_ro",
    "dynamo",
];

/// Offsets in the stream of a connection's input.
#[derive(Default)]
pub(super) struct InputPositions {
    pub(super) received: u64,
    /// The bounds of the last request.
    request: std::ops::Range<u64>,
    /// The requests that start before this offset were pipelined behind an unknown outcome.
    refused: u64,
}

impl InputPositions {
    pub(super) fn parsed_request(&mut self, unparsed_bytes: usize) {
        self.request = self.request.end..self.received - unparsed_bytes as u64;
    }
}

impl<S: ClientTransport> Client<S> {
    /// Whether a request must wait for an empty pipeline. A server command takes effect as soon as
    /// it is dispatched, and the mode cannot change under running commands.
    pub(super) fn must_hold(&mut self, request: &Request) -> bool {
        let mode = self.session.activity.pipelines.get().unwrap_or(self.shared.pipelines.get());
        if !self.commands.pipeline.has_unfinished() {
            self.commands.pipeline.mode = mode;
            return false;
        }
        let is_server_command = |name: &Bytes| match table::find(name) {
            Some(spec) => spec.name == "time",
            None => !UNHELD.iter().any(|it| args::is(name, it)),
        };
        mode != self.commands.pipeline.mode
            || (mode == PipelineMode::Ordered
                && !self.session.in_transaction()
                && matches!(request, Request::Command(args) if args.first().is_some_and(is_server_command)))
    }

    /// Refuses a command on keys or channels that was pipelined behind an unknown outcome. Commands
    /// such as `SELECT` and `MULTI` still run, because later ones rely on them.
    pub(super) fn refusal(&self, args: &[Bytes]) -> Option<Action> {
        if self.positions.request.start >= self.positions.refused {
            return None;
        }
        let spec = self.shared.table.look_up(args.first()?, args).ok()?;
        let is_refused = match spec.name {
            "exec" | "publish" | "spublish" => true,
            _ => spec.group != "connection" && (!spec.has("loading") || changes_catalog(spec)),
        };
        let error = || transactions::refused(&self.session, spec, args, BEHIND_UNKNOWN);
        is_refused.then(|| Action::Reply(Frame::Error(error())))
    }

    /// Reads all that the client has sent before it can know of an unknown outcome, and marks it as
    /// refused. If the input does not end, the connection closes after those refusals.
    pub(super) async fn refuse_pipelined_input(&mut self) -> io::Result<()> {
        for pauses in 0.. {
            let before = self.positions.received;
            let is_drained = self.read_available()?;
            if is_drained && self.positions.received - before < WINDOW_BYTES_MIN {
                break;
            }
            if !is_drained || pauses == INPUT_PAUSES_MAX {
                self.state.refuse_input();
                break;
            }
            tokio::time::sleep(INPUT_PAUSE).await;
        }
        self.positions.refused =
            if self.state == State::Open { self.positions.received } else { u64::MAX };
        self.commands.pipeline.has_unknown_outcome = false;
        Ok(())
    }

    /// Reads until the socket is empty. Returns false if the input buffer is full first.
    fn read_available(&mut self) -> io::Result<bool> {
        self.read_while(|it| {
            it.input.len() < it.request_limits.command_bytes && !it.is_over_shared_limit()
        })
    }

    /// Reads until the socket is empty. Returns false if `has_room` ends that first.
    pub(super) fn read_while(&mut self, has_room: fn(&mut Self) -> bool) -> io::Result<bool> {
        while has_room(self) {
            let before = self.positions.received;
            self.read(true)?;
            if self.positions.received == before {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Executes the commands that were received before the connection broke, as Redis would have,
    /// unless its client has left. A blocking command and the commands behind it are dropped.
    pub(super) async fn finish_without_replies(&mut self) {
        self.note_disconnect();
        self.session.activity.idle_seconds.set(None);
        self.output = Output::new(Rc::clone(&self.shared.output_budget));
        self.large_input = Default::default();
        while !self.commands.pipeline.has_unknown_outcome {
            // An error means that the kernel has no more input.
            let has_more = !self.state.is_closing()
                && self.read_available().is_ok_and(|is_drained| !is_drained);
            if !has_more {
                self.state.end_input();
            }
            self.commands_this_turn = 0;
            self.end_draining();
            self.take_commands();
            if std::mem::take(&mut self.blocking) {
                self.commands.cancel_last();
                self.state.close();
            }
            if !self.commands.pipeline.is_empty() {
                let mut discard = |outcome, state| {
                    pipeline::reply(&self.shared, &self.session, outcome, state);
                    true
                };
                poll_fn(|cx| self.commands.poll(cx, &mut discard)).await;
            } else if self.awaits_catalog() && !self.state.is_closing() {
                self.gate.progressed(&self.shared).await;
            } else {
                break;
            }
            tokio::task::yield_now().await;
        }
        self.state.close();
    }
}
