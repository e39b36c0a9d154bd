//! The progress of a run: turns the end of a replay into rows, messages, a timer and a new state.

use super::{
    Run, RunCounts, RunStatus, StepKind, Workflow, WorkflowCx, WorkflowError, WorkflowErrorKind,
    counts::Recount,
    error::TEXT_CHARS_MAX,
    executor::{RunResult, execute},
    journal::{Journal, OPEN_STEPS_MAX, RECORD_BYTES_MAX, STEPS, StopReason},
    messages::{Await, Cancel, Replied, Resume, RunEnded, StepId},
    replay::{Cancellation, Launch, Mismatch, Replay, ReplayStart},
    run::{RunEnd, Stuck},
};
use crate::entity::{Cx, JobId, Takes, job::EncodedJobAnswer};
use bytes::Bytes;
use simpledynamo_data::entity::{DeliveryKind, OutgoingMessage, TAG_SEPARATOR};
use std::{cell::RefCell, mem::take, rc::Rc, time::Duration};

/// The run's only timer, apart from its end: the next deadline, or the next try while it is stuck.
const TIMER: &str = "resume";
/// A stuck run is replayed after this part of its time as such, within these bounds.
const STUCK_PAUSE_DIVISOR: u64 = 8;
const STUCK_PAUSES: (Duration, Duration) = (Duration::from_secs(5), Duration::from_mins(10));
/// About what the record needs for a message or an open job, besides its keys and its body.
const STORED_STEP_BYTES: usize = 128;

impl<W: Workflow> Run<W> {
    /// Begins a generation, whose journal is empty.
    pub(super) fn begin(&mut self, input: String, cx: &Cx<Self>) {
        let state = &mut self.state;
        state.input = Some(input);
        state.generation = cx.random() ^ state.generation.rotate_left(1) ^ cx.now;
        state.began = cx.now;
        state.first_version = W::VERSION;
        state.first_unseen = 0;
        if state.cancellation == Cancellation::Delivered {
            state.cancellation = Cancellation::None;
        }
    }

    /// Replays an open run. `signal` is the number of the signal that this message has brought.
    pub(super) fn continue_run(
        &mut self,
        mut journal: Journal,
        signal: Option<u64>,
        cx: &mut Cx<Self>,
    ) {
        if self.state.version > W::VERSION {
            let (version, own) = (self.state.version, W::VERSION);
            let lacked = "a higher version of its workflow";
            return cx.decline(lacked, format!("it needs {lacked}: {version}, and not {own}"));
        }
        // The message's own result commits whatever the function does.
        journal.store(cx);
        let context = self.context(journal, cx);
        let input = self.state.input.as_deref().unwrap_or_default();
        let end = execute::<W>(&context, input);
        let key = format!("{}/{}", W::NAME, cx.key);
        let replay = &mut *context.replay.borrow_mut();
        match end.and_then(|end| check_new_steps(replay, &key, input).map(|()| end)) {
            Ok(end) => self.commit(replay, end, cx),
            Err(mismatch) if signal.is_some() && mismatch.signal == signal => {
                cx.refuse(mismatch.cause);
            }
            Err(Mismatch { cause, .. }) => self.get_stuck(&cause, cx),
        }
    }

    fn context(&self, journal: Journal, cx: &Cx<Self>) -> WorkflowCx {
        let state = &self.state;
        let start = ReplayStart {
            began: state.began,
            first_unseen: state.first_unseen,
            cancellation: state.cancellation,
        };
        WorkflowCx {
            key: cx.key.clone(),
            first_version: state.first_version,
            generation: state.generation,
            is_shielded: false,
            replay: Rc::new(RefCell::new(Replay::new(journal, &start, cx.now))),
        }
    }

    fn commit(&mut self, replay: &mut Replay, end: Option<RunResult>, cx: &mut Cx<Self>) {
        let next_input = replay.next_input.take();
        if next_input.is_some() {
            for index in take(&mut replay.held).into_keys() {
                replay.stop(index, StopReason::Dropped);
            }
        }
        self.send_effects(replay, cx);
        self.state.version = W::VERSION;
        self.state.cancellation = replay.cancellation;
        self.state.first_unseen = replay.journal.last_order() + 1;
        if let Some(result) = end {
            replay.journal.store(cx);
            return self.finish(result, cx);
        }
        self.recount(false, None, cx);
        let deadlines = replay.deadlines();
        for (deadline, index) in deadlines.iter().copied() {
            if replay.journal.steps.get(index).is_some_and(|it| it.deadline != Some(deadline)) {
                replay.journal.change(index, |step| step.deadline = Some(deadline));
            }
        }
        replay.journal.store(cx);
        let mut next = deadlines.first().map(|(deadline, _)| *deadline);
        if let Some(input) = next_input {
            cx.table(STEPS).clear();
            self.begin(input, cx);
            // A function that restarts at once must not hold the thread.
            next = Some(cx.now);
        }
        match next {
            Some(at) => {
                cx.set_timer(TIMER, Duration::from_millis(at.saturating_sub(cx.now)), Resume)
            }
            None => cx.cancel_timer(TIMER),
        }
    }

    /// Starts the new steps, and cancels the stopped ones.
    fn send_effects(&self, replay: &mut Replay, cx: &mut Cx<Self>) {
        let journal = &mut replay.journal;
        for step in replay.stopped.iter().filter_map(|index| journal.steps.get(*index)) {
            match step.kind {
                StepKind::Job => cx.cancel_job(&JobId(step.target.clone())),
                _ => cx.send_to::<Self, _>(&step.target, &Cancel),
            }
        }
        for (index, Launch { name, body }) in take(&mut replay.launches) {
            let Some(step) = journal.steps.get(index) else { continue };
            let id = StepId { generation: self.state.generation, index };
            let (to, message) = (step.target.clone().into(), name.into());
            let outgoing = OutgoingMessage { to, message, body, ..OutgoingMessage::default() };
            match step.kind {
                StepKind::Job => {
                    let answer = <Self as Takes<EncodedJobAnswer>>::MESSAGE;
                    let job = cx.start_encoded_job(name, outgoing.body, answer);
                    journal.change(index, |step| step.target = job.0);
                }
                StepKind::Ask => {
                    let message = <Self as Takes<Replied>>::MESSAGE;
                    let answer = format!("{message}{}{}", char::from(TAG_SEPARATOR), id.tag());
                    let kind = DeliveryKind::Ask;
                    cx.push(OutgoingMessage { kind, answer: answer.into(), ..outgoing });
                }
                StepKind::Workflow => {
                    cx.push(outgoing);
                    let entity = format!("{}/{}", W::NAME, cx.key);
                    let message = <Self as Takes<RunEnded>>::MESSAGE.to_owned();
                    cx.send_to::<Self, _>(&step.target, &Await { entity, message, step: Some(id) });
                }
                StepKind::Send | StepKind::Sleep | StepKind::Signal => {
                    cx.push(outgoing);
                    journal.complete(index, cx.now, Ok(Bytes::new()));
                }
            }
        }
        take(&mut replay.lines).into_iter().for_each(|line| cx.log(line));
    }

    /// Ends a run without its function, which may be stuck.
    pub(super) fn terminate(&mut self, journal: Journal, cx: &mut Cx<Self>) {
        let context = self.context(journal, cx);
        let replay = &mut *context.replay.borrow_mut();
        (0..replay.journal.steps.len()).for_each(|index| replay.stop(index, StopReason::Cancelled));
        self.send_effects(replay, cx);
        replay.journal.store(cx);
        self.state.cancellation = Cancellation::Delivered;
        let error = WorkflowError::of_kind(WorkflowErrorKind::Cancelled, "the run was terminated");
        self.finish(Err(error), cx);
    }

    fn finish(&mut self, result: RunResult, cx: &mut Cx<Self>) {
        for waiter in take(&mut self.state.waiters) {
            Self::notify(waiter, result.clone(), cx);
        }
        self.state.end = Some(RunEnd { at: cx.now, result });
        self.recount(self.status() == RunStatus::Failed, None, cx);
        cx.cancel_timer(TIMER);
        cx.end_after(W::RETENTION);
    }

    pub(super) fn notify(waiter: Await, result: RunResult, cx: &mut Cx<Self>) {
        let ended = RunEnded { step: waiter.step, key: cx.key.clone(), result };
        let Some(body) = cx.encoded(crate::entity::body::<Self, _>(&ended)) else { return };
        let (to, message) = (waiter.entity.into(), waiter.message.into());
        cx.push(OutgoingMessage { to, message, body, ..OutgoingMessage::default() });
    }

    fn get_stuck(&mut self, cause: &str, cx: &mut Cx<Self>) {
        let cause = format!("{cause:.TEXT_CHARS_MAX$}");
        if self.stuck_cause() != Some(&cause) {
            cx.log(format_args!("the run is stuck: {cause}"));
        }
        let since = self.state.stuck.as_ref().map_or(cx.now, |stuck| stuck.since);
        let counted_until = RunCounts::counted_until(cx.now);
        self.recount(false, Some(Stuck { cause, since, counted_until }), cx);
        let pause = Duration::from_millis(cx.now.saturating_sub(since) / STUCK_PAUSE_DIVISOR);
        cx.set_timer(TIMER, pause.clamp(STUCK_PAUSES.0, STUCK_PAUSES.1), Resume);
    }

    /// Sets whether the run is stuck, and reports a change to the counts.
    fn recount(&mut self, has_failed: bool, stuck: Option<Stuck>, cx: &mut Cx<Self>) {
        let new = stuck.as_ref().map(|stuck| stuck.counted_until);
        let old = std::mem::replace(&mut self.state.stuck, stuck).map(|stuck| stuck.counted_until);
        if has_failed || old != new {
            let workflow = W::NAME.to_owned();
            cx.send::<RunCounts, _>(RunCounts::KEY, Recount { workflow, has_failed, old, new });
        }
    }
}

/// A handler that exceeded a limit of its entity would lose the result that has just arrived.
fn check_new_steps(replay: &Replay, key: &str, input: &str) -> Result<(), Mismatch> {
    let open = replay.journal.steps.iter().filter(|it| it.end.is_none() && !it.kind.is_wait());
    let (open, limit) = (open.count(), OPEN_STEPS_MAX);
    if open > limit {
        let advice = "start them in parts, for example with `buffered`";
        return Err(format!("{open} steps would be open, of at most {limit}: {advice}").into());
    }
    let mut bytes = input.len() + open * (key.len() + STORED_STEP_BYTES);
    bytes += replay.lines.iter().map(|line| line.len() + STORED_STEP_BYTES).sum::<usize>();
    for (index, launch) in &replay.launches {
        let Some(step) = replay.journal.steps.get(*index) else { continue };
        if step.kind == StepKind::Workflow && step.target == key {
            return Err(format!("the step {:?} would wait for this run itself", step.name).into());
        }
        bytes += launch.body.len() + 2 * step.target.len() + key.len() + STORED_STEP_BYTES;
    }
    if bytes > RECORD_BYTES_MAX {
        let what = "the input, the open steps and the inputs of the new ones";
        return Err(
            format!("{what} would take {bytes} bytes, of at most {RECORD_BYTES_MAX}").into()
        );
    }
    Ok(())
}
