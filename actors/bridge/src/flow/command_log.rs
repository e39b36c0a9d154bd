//! Command log: the flow records of client commands that are not one request to a router.
//!
//! Such a command has its own id, a `command` and a `reply` record, and a `batch` record for each
//! batch that it enters. The first record of a batch is the cause of the batch's other records, and
//! of the `command` record of each step.

use super::{
    Actor, Draft, Event, RecordRef, Recorder, recorder::Common, ring_buffer::RecordBuffer,
};
use simpledynamo_protocol::{
    record::{Key, dedup::OpId},
    ring::NodeId,
};
use smallvec::SmallVec;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, ThreadId},
};

/// A router needs six years at a million requests per second to reach this sequence number. It
/// fits the 48 bits of a packed record.
const FIRST_SEQ: u64 = 200_000_000_000_001;
/// The most recorded keys of a command. Further keys would evict other requests from memory.
const KEYS_MAX: usize = 16;

/// The trace context of a client command. The default stands for no command.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandTrace {
    id: OpId,
    record: RecordRef,
    /// Microseconds since the node's start.
    began: u64,
    keep: bool,
    /// Unlike `keep`, sampling does not extend to the batch: most large batches would be written.
    is_written: bool,
}

impl CommandTrace {
    /// Continues a router's request, which has its own `command` and `reply` records.
    #[must_use]
    pub fn of_request(op: OpId, keep: bool) -> CommandTrace {
        CommandTrace { id: op, keep, ..CommandTrace::default() }
    }

    #[must_use]
    pub fn id(&self) -> OpId {
        self.id
    }
}

/// The trace context of the steps that some commands share. The default stands for no batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchTrace {
    pub record: RecordRef,
    /// Whether the records of the steps are always written to disk.
    pub keep: bool,
}

/// Assigns command ids and records commands, from any thread. The default records nothing.
#[derive(Clone, Default)]
pub struct CommandLog(Arc<Inner>);

#[derive(Default)]
struct Inner {
    node: NodeId,
    incarnation: u64,
    commands: AtomicU64,
    /// The recorder's state, and the thread toward which its lock is biased.
    recorder: Option<(Common, ThreadId)>,
}

impl fmt::Debug for CommandLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandLog").finish_non_exhaustive()
    }
}

impl CommandLog {
    /// A node must have only one log, because each log counts its own ids.
    #[must_use]
    pub fn new(node: NodeId, incarnation: u64, recorder: &Recorder) -> CommandLog {
        let recorder = Some((recorder.common().clone(), thread::current().id()));
        CommandLog(Arc::new(Inner { node, incarnation, commands: AtomicU64::new(0), recorder }))
    }

    #[must_use]
    pub fn begin(&self, name: &'static str, keys: &[Key], keep: bool) -> CommandTrace {
        let seq = FIRST_SEQ + self.0.commands.fetch_add(1, Ordering::Relaxed);
        let id = OpId { router: self.0.node, incarnation: self.0.incarnation, seq };
        let mut trace = CommandTrace::of_request(id, keep);
        self.with_buffer(|buffer, common, now| {
            trace.began = now;
            trace.is_written = keep || common.all || seq.is_multiple_of(common.one_in);
            let mut add_key = |event, key: Option<&Key>| {
                add(buffer, now, trace.is_written, |record| {
                    record.event(event);
                    record.request(id, 0);
                    record.from(id.router, Actor::Client);
                    record.to(id.router, Actor::Router);
                    record.kind(name);
                    if let Some(key) = key {
                        record.key(key);
                    }
                })
            };
            let first = add_key(Event::Command, keys.first());
            for key in keys.iter().take(KEYS_MAX).skip(1) {
                add_key(Event::Key, Some(key));
            }
            trace.record = first;
        });
        trace
    }

    /// Records the reply. A slow or failed command is written to disk with its steps.
    pub fn end(&self, trace: CommandTrace, error: Option<&'static str>) {
        if !trace.record.is_some() {
            return;
        }
        self.with_buffer(|buffer, common, now| {
            let took = now.saturating_sub(trace.began);
            add(buffer, now, trace.is_written, |record| {
                record.event(Event::Reply);
                record.request(trace.id, 0);
                record.from(trace.id.router, Actor::Router);
                record.to(trace.id.router, Actor::Client);
                record.cause(trace.record);
                record.reason(error.unwrap_or("done"));
                record.handling(took);
            });
            let is_notable = error.is_some() || took >= common.slow;
            if is_notable && !common.all && !trace.keep && buffer.may_keep(now) {
                buffer.keep_command(trace.id, trace.began);
            }
        });
    }

    /// Records that `commands` share the steps that are submitted with the result.
    #[must_use]
    pub fn batch(&self, commands: impl Iterator<Item = CommandTrace>) -> BatchTrace {
        let commands: SmallVec<CommandTrace, 4> = commands.filter(|it| it.id.seq != 0).collect();
        let keep = commands.iter().any(|command| command.keep);
        let mut first = None;
        self.with_buffer(|buffer, common, now| {
            for command in &commands {
                let is_written = command.keep || command.is_written || common.all;
                let added = add(buffer, now, is_written, |record| {
                    record.event(Event::Batch);
                    record.request(command.id, 0);
                    record.cause(first.unwrap_or(RecordRef::NONE));
                    record.bytes(commands.len() as u64);
                });
                first = first.or(Some(added));
            }
        });
        BatchTrace { record: first.unwrap_or(RecordRef::NONE), keep }
    }

    /// Calls `write` with the current time, unless flow records are off.
    fn with_buffer(&self, write: impl FnOnce(&mut RecordBuffer, &Common, u64)) {
        let Some((common, owner)) = &self.0.recorder else { return };
        let Some(shared) = &common.shared else { return };
        // Another thread has no router tick that would release the lock.
        if !shared.buffer.is_shared() && thread::current().id() != *owner {
            shared.buffer.share();
        }
        let now = common.clock.mono().0;
        let mut buffer = shared.buffer.take();
        write(&mut buffer, common, now);
        shared.buffer.keep(buffer);
    }
}

fn add(
    buffer: &mut RecordBuffer,
    now: u64,
    is_written: bool,
    fill: impl FnOnce(&mut Draft<'_>),
) -> RecordRef {
    let seq = buffer.open(now);
    if let Some(mut draft) = buffer.draft() {
        fill(&mut draft);
    }
    buffer.close(is_written);
    RecordRef::own(seq)
}
