//! Ordered pipelines: the single-key commands of a connection take effect in the order of sending.
//!
//! Only one operation is in flight. It has the oldest command alone, the next commands on its key,
//! or a [batch](super::batch) of commands on several keys. After an unknown outcome that operation may
//! still take effect, so the commands behind it are refused.

use super::{
    DeferredCommand, KeyAccess, KeyOperation, Pipeline, Slot, SlotState, batch, memory_of,
};
use crate::resp::state::session::PipelineMode;
use futures::{FutureExt, future::LocalBoxFuture};
use simpledynamo_data::{
    common::{args::Failure, error_code::may_have_applied},
    frame::Frame,
    operation::Command,
};
use std::{
    collections::VecDeque,
    task::{Context, Poll},
};
use tokio::{sync::oneshot, time::Instant};

pub(crate) const BEHIND_UNKNOWN: Failure = Failure::Borrowed(
    "NOQUORUM - not applied: the outcome of an earlier command of this pipeline is unknown",
);

/// This many consecutive commands on one key go to its coordinator, instead of starting a batch.
const SAME_KEY_MIN: usize = 8;

/// The length limit of a connection's first batch. It then follows the length of the last batch,
/// because a batch reads the keys even of the commands that turn out not to fit.
const FIRST_BATCH_MAX: usize = 32;

#[derive(Default)]
pub(super) struct OrderedCommands {
    /// The number of slots in the state `Ordered`.
    pub(super) count: usize,
    batch: Option<RunningBatch>,
    last_length: usize,
    /// Ends when the last batch has unlocked its keys.
    unlocked: Option<oneshot::Receiver<()>>,
    has_unknown_outcome: bool,
    /// See [`batch::select`].
    pub(super) counted: Option<std::rc::Rc<()>>,
}

struct RunningBatch {
    replies: LocalBoxFuture<'static, Vec<Frame>>,
    length: usize,
    since: Instant,
}

/// Whether a reply reports an unknown outcome. An operation id follows the code, unlike in an error
/// of a script such as `UNKNOWN job`.
pub(super) fn is_unknown(reply: &Frame) -> bool {
    let is_id =
        |word: &str| word.contains('-') && word.bytes().all(|it| it == b'-' || it.is_ascii_digit());
    matches!(reply, Frame::Error(text) if may_have_applied(text) && text.split(' ').nth(1).is_some_and(is_id))
}

/// Only immediate replies can be among these commands: other commands are deferred, or defer them.
fn waiting(slots: &VecDeque<Slot>) -> impl Iterator<Item = (&Command, &KeyOperation)> {
    slots.iter().filter_map(|slot| match &slot.state {
        SlotState::Ordered { command, op } => Some((command, op)),
        _ => None,
    })
}

fn waiting_mut(slots: &mut VecDeque<Slot>) -> impl Iterator<Item = &mut Slot> {
    slots.iter_mut().filter(|slot| matches!(slot.state, SlotState::Ordered { .. }))
}

impl Pipeline {
    pub(super) fn is_ordered(&self) -> bool {
        self.mode == PipelineMode::Ordered
    }

    /// Whether the connection must refuse its buffered commands, and then call [`Pipeline::resume`].
    pub(in crate::resp::connection) fn has_unknown_outcome(&self) -> bool {
        self.ordered.has_unknown_outcome
    }

    pub(in crate::resp::connection) fn resume(&mut self) {
        self.ordered.has_unknown_outcome = false;
    }

    /// Starts or polls the operation of the oldest command. Returns `Some` after any progress.
    pub(super) fn poll_ordered(&mut self, cx: &mut Context<'_>) -> Option<()> {
        if let Some(batch) = &mut self.ordered.batch {
            let Poll::Ready(replies) = batch.replies.poll_unpin(cx) else { return None };
            return self.ordered.batch.take().map(|batch| self.finish_batch(&batch, replies));
        }
        let commands = || waiting(&self.slots);
        // The locks of the connection's own batch are no sign of contention.
        self.ordered.unlocked.take_if(|unlocked| unlocked.poll_unpin(cx).is_ready());
        let transactions = &self.executor.shared.transactions;
        if self.ordered.unlocked.is_some()
            && commands().any(|(_, op)| transactions.is_queued(&op.key))
        {
            return None;
        }
        let key = &commands().next()?.1.key;
        let on_key = commands().take_while(|(_, op)| op.key == *key).count();
        if on_key < SAME_KEY_MIN.min(self.ordered.count) {
            let commands = commands().take(FIRST_BATCH_MAX.max(2 * self.ordered.last_length));
            if let Some(members) =
                batch::select(&self.executor, commands, &mut self.ordered.counted)
            {
                let replies = batch::start(&self.executor, &members, &mut self.ordered.unlocked);
                self.ordered.batch =
                    Some(RunningBatch { replies, length: members.len(), since: Instant::now() });
                return Some(());
            }
        }
        self.start_on_one_key(on_key, cx)
    }

    /// Starts the oldest `count` commands, which have the same key.
    fn start_on_one_key(&mut self, count: usize, cx: &mut Context<'_>) -> Option<()> {
        let take =
            |slot: &mut Slot| match std::mem::replace(&mut slot.state, SlotState::Done(Frame::Nil))
            {
                SlotState::Ordered { command, op } => Some((command, op)),
                _ => None,
            };
        self.ordered.count -= count;
        if count == 1 {
            let (command, op) = take(self.slots.front_mut()?)?;
            self.slots.front_mut()?.state = self.start_on_key(command, op);
            return Some(());
        }
        let key = waiting(&self.slots).next()?.1.key.clone();
        for slot in waiting_mut(&mut self.slots).take(count) {
            let (command, op) = take(slot)?;
            slot.state = SlotState::Queued { command, op: KeyOperation { was_queued: true, ..op } };
        }
        self.queued += count;
        self.keys.insert(key.clone(), KeyAccess { running: 0, queued: count });
        self.ready.push(key);
        self.poll_queued(cx);
        Some(())
    }

    fn finish_batch(&mut self, batch: &RunningBatch, replies: Vec<Frame>) {
        let shared = &self.executor.shared;
        let took = batch.since.elapsed();
        let has_unknown_outcome = replies.iter().any(is_unknown);
        self.ordered.last_length = replies.len();
        self.ordered.count -= replies.len();
        let mut replies = replies.into_iter();
        for slot in waiting_mut(&mut self.slots).take(batch.length) {
            let SlotState::Ordered { command, op } = &mut slot.state else { continue };
            let Some(frame) = replies.next().map(|frame| op.shape.of(frame)) else {
                if self.ordered.last_length == 0 {
                    op.may_batch = false;
                    shared.transactions.note_conflict(std::slice::from_ref(&op.key));
                }
                continue;
            };
            self.bytes -= op.size;
            shared.stats.record_lookup(command, &frame);
            if let Some(record) = slot.record.take() {
                shared.record_call(record, took, &frame);
            }
            slot.state = SlotState::Done(frame);
        }
        if has_unknown_outcome {
            self.refuse_unstarted();
        }
    }

    /// Refuses the commands behind an unknown outcome. In an ordered pipeline, none has started.
    pub(super) fn refuse_unstarted(&mut self) {
        if !self.is_ordered() {
            return;
        }
        for slot in &mut self.slots {
            self.bytes -= match &slot.state {
                SlotState::Ordered { op, .. } => op.size,
                SlotState::Queued { op, .. } => {
                    self.queued -= 1;
                    op.size
                }
                SlotState::Transaction(command) => memory_of(command),
                _ => continue,
            };
            slot.state = SlotState::Done(Frame::Error(BEHIND_UNKNOWN));
        }
        if let Some(DeferredCommand { protocol, silent, .. }) = self.deferred.take() {
            let state = SlotState::Done(Frame::Error(BEHIND_UNKNOWN));
            self.slots.push_back(Slot { state, protocol, silent, record: None });
        }
        self.keys.clear();
        self.ready.clear();
        self.transactions = 0;
        self.ordered.count = 0;
        self.ordered.has_unknown_outcome = true;
    }
}
