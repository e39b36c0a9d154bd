//! The progress of a run: turns the end of a replay into rows, messages, a timer and a new state.

use super::{
    Run, RunCounts, RunStatus, Workflow, WorkflowError, WorkflowErrorKind,
    cache::{self, CachedRun},
    counts::Recount,
    dispatch::Dispatched,
    error::TEXT_CHARS_MAX,
    events::{Cancellation, CancellationState},
    executor::{Ending, Execution, RunResult, call},
    header::{Generation, Header, Ownership},
    journal::{Journal, STEPS},
    messages::Resume,
    replay::{Mismatch, Replay, ReplayStart},
    run::{RunEnd, Stuck},
    step_record::{ReleaseKind, StepKind, StopReason},
};
use crate::entity::{Cx, Loaded};
use simpledynamo_data::entity::Room;
use simpledynamo_protocol::time::WallMillis;
use std::{any::TypeId, mem::take, time::Duration};

/// The run's only timer, apart from its end: the next deadline, or the next try of something.
pub(super) const TIMER: &str = "resume";
/// A stuck run is replayed after this part of its time as such, within these bounds.
const STUCK_PAUSE_DIVISOR: u64 = 8;
const STUCK_PAUSES: (WallMillis, WallMillis) = (5_000, 600_000);
/// The least pause after a hang or a crash, which costs a node far more than a mismatch.
const FAILURE_PAUSE: WallMillis = 60_000;
/// The same for a run whose steps wait for room in its outbox.
const FULL_PAUSE_DIVISOR: u64 = 4;
const FULL_PAUSES: (WallMillis, WallMillis) = (20, 10_000);
/// How long nodes decline a run's timer for a program that they lack, before the run is stuck.
const PASS_ON_TIME: WallMillis = 30_000;
/// An output stays readable for this long, so that a waiting caller gets it whatever the retention.
const OUTPUT_TIME_MIN: Duration = Duration::from_mins(1);

/// The kind of message that continues a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// It brings nothing, so it can wait for another node.
    Timer,
    /// It has brought the signal with this number. Without room, the function must take it at once.
    Signal {
        number: u64,
        has_room: bool,
    },
    Other,
}

impl<W: Workflow> Run<W> {
    /// Begins a generation, whose journal is empty.
    pub(super) fn begin(&mut self, input: String, id: u64, header: &mut Header) {
        let state = &mut self.state;
        state.input = Some(input);
        state.generation = id;
        state.began = header.clock;
        state.first_version = W::VERSION;
        state.first_unseen = 0;
        if state.cancellation == CancellationState::Delivered {
            state.cancellation = CancellationState::None;
        }
        header.generation = Generation { id, input_version: W::VERSION, ..Generation::default() };
    }

    /// Returns the cached execution of an open run, or else a new one.
    pub(super) fn load(&self, cx: &Cx<Self>) -> Loaded<CachedRun> {
        let header = Header::load(&self.state, cx);
        if cx.is_dry_run_incomplete() || !cache::contains(TypeId::of::<W>(), &cx.key) {
            return Ok(self.execution(Journal::load(header, cx)?, cx));
        }
        let header = header?;
        let Some(run) = cache::take(TypeId::of::<W>(), &cx.key, header.token) else {
            return Ok(self.execution(Journal::load(Ok(header), cx)?, cx));
        };
        run.execution.replay().journal.header = header;
        Ok(run)
    }

    pub(super) fn execution(&self, journal: Journal, cx: &Cx<Self>) -> CachedRun {
        let state = &self.state;
        // A journal without a committed replay has nothing of an older version.
        let first_version = if state.first_unseen == 0 { W::VERSION } else { state.first_version };
        let start = ReplayStart {
            run: format!("{}/{}", W::NAME, cx.key),
            version: W::VERSION,
            edited: if first_version < W::VERSION { W::EDITED } else { &[] },
            began: state.began,
            first_unseen: state.first_unseen,
        };
        CachedRun::new(Execution::new(Replay::new(journal, start), cx.key.clone(), first_version))
    }

    /// Stores the event that the caller has added to the journal, and runs the function.
    pub(super) fn continue_run(&mut self, mut run: CachedRun, trigger: Trigger, cx: &mut Cx<Self>) {
        let signal = match trigger {
            Trigger::Signal { number, .. } => Some(number),
            Trigger::Timer | Trigger::Other => None,
        };
        let mut replay = run.execution.replay();
        // The event commits whatever the function does.
        replay.journal.store(cx);
        let header = replay.journal.header.clone();
        let is_last_program =
            header.passed_on_at.is_some_and(|at| header.clock >= at + PASS_ON_TIME);
        replay.cancellation = Cancellation::of(self.state.cancellation, header.is_cancelled_again);
        replay.events.begin_message(signal, is_last_program);
        drop(replay);

        let end = self.replay(&mut run.execution, cx);
        if let Trigger::Signal { number, has_room: false } = trigger
            && (end.is_err() || run.execution.replay().journal.signals.contains_key(&number))
        {
            return Self::postpone_signal(cx);
        }
        match end {
            Ok(dispatched) => self.commit(run, dispatched, cx),
            Err(Mismatch { cause, lacked, signal: Some(bad) }) if signal == Some(bad) => {
                match lacked {
                    Some(lacked) => cx.decline(&lacked, cause),
                    None => cx.refuse(cause),
                }
            }
            Err(Mismatch { cause, lacked: Some(lacked), .. }) if !is_last_program => {
                if trigger == Trigger::Timer && header.passed_on_at.is_some() {
                    return cx.decline(&lacked, cause);
                }
                Header { passed_on_at: header.passed_on_at.or(Some(header.clock)), ..header }
                    .store(cx);
                cx.set_timer(TIMER, Duration::ZERO, Resume);
            }
            Err(Mismatch { cause, .. }) => self.get_stuck(header, &cause, cx),
        }
    }

    fn replay(&self, execution: &mut Execution, cx: &Cx<Self>) -> Result<Dispatched, Mismatch> {
        if let Some(failure) = cx.failure() {
            return Err(format!("its replay has failed: {failure}").into());
        }
        if self.state.version > W::VERSION {
            let (version, own) = (self.state.version, W::VERSION);
            let lacked = "a higher version of its workflow";
            let cure = "to roll back, give the older function the higher `VERSION`";
            let cause = format!("it needs {lacked}: {version}, and not {own}; {cure}");
            return Err(Mismatch { cause, lacked: Some(lacked.to_owned()), signal: None });
        }
        let input = self.state.input.as_deref().unwrap_or_default();
        execution.run(call::<W>, input)?;
        let room = self.room_for_steps(execution, cx);
        execution.replay().dispatch(room)
    }

    /// The room beside all else that this message adds to the record.
    fn room_for_steps(&self, execution: &Execution, cx: &Cx<Self>) -> Room {
        let replay = execution.replay();
        let mut bytes: usize = replay.lines.iter().map(|it| it.len() + Room::ENTRY_BYTES).sum();
        if self.state.first_unseen == 0 && self.state.version == 0 {
            bytes += self.state.input.as_ref().map_or(0, String::len);
        }
        bytes += match execution.ending() {
            None => 0,
            Some(Ending::Restart) => replay.next_input.as_ref().map_or(0, String::len),
            Some(Ending::Return(result)) => {
                let waiters = self.state.waiters.iter();
                let answers = waiters.map(|it| it.entity.len() + cx.key.len() + Room::ENTRY_BYTES);
                // The state has the output, and the answers share another copy.
                2 * result.as_ref().map_or(0, String::len) + answers.sum::<usize>()
            }
        };
        let room = cx.room();
        let entries = room.entries.saturating_sub(replay.lines.len());
        Room { bytes: room.bytes.saturating_sub(bytes), entries, ..room }
    }

    fn commit(&mut self, run: CachedRun, dispatched: Dispatched, cx: &mut Cx<Self>) {
        let mut guard = run.execution.replay();
        let replay = &mut *guard;
        let Dispatched { messages, sent_steps, is_full } = dispatched;
        let ending = run.execution.ending();
        let has_outbox = cx.room().outbox > 0 || sent_steps > 0;
        let is_draining =
            has_outbox && ending.as_ref().is_some_and(|it| self.must_drain(it, replay));
        let is_full = is_full || is_draining;
        messages.into_iter().for_each(|message| cx.push(message));
        take(&mut replay.lines).into_iter().for_each(|line| cx.log(line));
        let may_end = !is_draining && ending.as_ref().is_some_and(|it| self.may_end(it, replay));
        let header = &mut replay.journal.header;
        self.state.first_version = run.execution.first_version();
        self.state.version = W::VERSION;
        self.state.first_unseen = replay.last_place + 1;
        (self.state.cancellation, header.is_cancelled_again) = replay.cancellation.stored();
        header.generation.first_now = Some(replay.first_now);
        header.generation.is_ending = ending.is_some();
        header.passed_on_at = None;
        let full_since = header.full_since.filter(|_| sent_steps == 0).unwrap_or(header.clock);
        header.full_since = is_full.then_some(full_since);

        let next = match ending {
            Some(Ending::Return(result)) if may_end => {
                return self.finish(result.clone(), &mut replay.journal, cx);
            }
            Some(Ending::Restart) if may_end => {
                let input = replay.next_input.take().unwrap_or_default();
                self.begin(input, self.state.next_generation(), header);
                // A function that restarts at once must not hold the thread.
                Some(cx.now)
            }
            _ => {
                let retry = is_full.then(|| {
                    let pause = (header.clock - full_since) / FULL_PAUSE_DIVISOR;
                    cx.now + pause.clamp(FULL_PAUSES.0, FULL_PAUSES.1)
                });
                replay.next_deadline().into_iter().chain(retry).min()
            }
        };
        replay.journal.store(cx);
        self.recount(false, None, cx);
        match next {
            Some(at) => Self::resume_after(at.saturating_sub(cx.now), cx),
            None => cx.cancel_timer(TIMER),
        }
        drop(guard);
        if may_end {
            cx.table(STEPS).clear();
        } else {
            run.keep(TypeId::of::<W>(), &cx.key);
        }
    }

    /// The next generation and a parent may compensate, so they also wait for the stopped steps.
    fn may_end(&self, ending: &Ending<'_>, replay: &Replay) -> bool {
        let has_successor = matches!(ending, Ending::Restart) || self.has_parent();
        let has_stopped = || replay.journal.steps.iter().any(|it| it.pending_stop().is_some());
        replay.unsent().next().is_none() && !(has_successor && has_stopped())
    }

    /// A parent compensates for a child that has failed or was left, so that child's answer must not
    /// overtake its messages to entities.
    fn must_drain(&self, ending: &Ending<'_>, replay: &Replay) -> bool {
        let is_undone = matches!(ending, Ending::Return(Err(_)))
            || replay.journal.header.ownership == Ownership::Abandoned;
        let has_sent = || replay.journal.steps.iter().any(|step| step.kind == StepKind::Send);
        is_undone && self.has_parent() && has_sent()
    }

    fn has_parent(&self) -> bool {
        self.state.waiters.iter().any(|waiter| waiter.step.is_some())
    }

    fn resume_after(millis: u64, cx: &mut Cx<Self>) {
        cx.set_timer(TIMER, Duration::from_millis(millis), Resume);
    }

    /// Ends a run without its function, which may be stuck. Its unsent steps are never sent.
    pub(super) fn terminate(&mut self, run: &CachedRun, cx: &mut Cx<Self>) {
        let replay = &mut *run.execution.replay();
        for index in 0..replay.journal.steps.len() {
            let Some(step) = replay.step(index) else { continue };
            if step.is_unsent {
                replay.abandon(index, false);
            } else if !step.is_released_as(ReleaseKind::Detached) {
                replay.stop(index, StopReason::Cancelled);
            }
        }
        match replay.stop_messages() {
            Ok(messages) => messages.into_iter().for_each(|message| cx.push(message)),
            Err(Mismatch { cause, .. }) => return cx.refuse(cause),
        }
        replay.journal.header.is_cancelled_directly = true;
        self.state.cancellation = CancellationState::Delivered;
        let error = WorkflowError::of_kind(WorkflowErrorKind::Cancelled, "the run was terminated");
        self.finish(Err(error), &mut replay.journal, cx);
    }

    fn finish(&mut self, result: RunResult, journal: &mut Journal, cx: &mut Cx<Self>) {
        for waiter in take(&mut self.state.waiters) {
            Self::tell_end(waiter, result.clone(), &mut journal.header, cx);
        }
        journal.store(cx);
        self.state.end = Some(RunEnd { at: cx.now, result });
        self.recount(self.status() == RunStatus::Failed, None, cx);
        cx.cancel_timer(TIMER);
        cx.end_after(W::RETENTION.max(OUTPUT_TIME_MIN));
    }

    fn get_stuck(&mut self, mut header: Header, cause: &str, cx: &mut Cx<Self>) {
        let cause = format!("{cause:.TEXT_CHARS_MAX$}");
        if self.stuck_cause() != Some(&cause) {
            cx.log(format_args!("the run is stuck: {cause}"));
        }
        let since = self.state.stuck.as_ref().map_or(cx.now, |stuck| stuck.since);
        let counted_until = RunCounts::counted_until(cx.now);
        self.recount(false, Some(Stuck { cause, since, counted_until }), cx);
        self.release_leaver(&mut header, cx);
        Header { passed_on_at: None, ..header }.store(cx);
        let least = if cx.failure().is_some() { FAILURE_PAUSE } else { STUCK_PAUSES.0 };
        let pause = cx.now.saturating_sub(since) / STUCK_PAUSE_DIVISOR;
        Self::resume_after(pause.clamp(least, STUCK_PAUSES.1), cx);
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
