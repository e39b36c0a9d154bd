//! The handlers of a run's events: each records its message, and then continues the run.

use super::{
    DescribeRun, Run, RunDescription, StepKind, Workflow, WorkflowError, WorkflowErrorKind,
    events::Cancellation,
    header::Header,
    journal::{JSON_BYTES_MAX, Journal, SIGNALS, SIGNALS_BYTES_MAX, SIGNALS_MAX},
    legacy,
    messages::{Cancel, ReadProgress, Replied, Resume, RunEnded, SendSignal, StepId, Terminate},
    progress::{TIMER, Trigger},
    step_record::{StepRecord, Tries},
};
use crate::entity::{
    Cx, Handle, JobAnswer, JobFailureKind, Loaded, Look, context::millis, job::EncodedJobAnswer,
};
use bytes::Bytes;
use serde::de::IgnoredAny;
use simpledynamo_data::{entity::Refusal, types::tables::is_valid_name};
use std::{any::TypeId, time::Duration};

/// Signals wait for a run's start at least this long after the last one.
const EARLY_SIGNAL_TIME_MIN: Duration = Duration::from_hours(7 * 24);
/// The time that the timer has for the log line about their expiry.
const EXPIRY_TIME: Duration = Duration::from_hours(1);

impl<W: Workflow> Handle<SendSignal> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, signal: SendSignal, cx: &mut Cx<Self>) -> Loaded<bool> {
        if self.has_expired(cx) {
            // The signal is for the key's next run.
            cx.postpone("the key's last output stays readable for a minute".to_owned());
        }
        if self.state.end.is_some() {
            return Ok(false);
        }
        if let Err(why) = check_signal(&signal) {
            cx.refuse(why);
            return Ok(false);
        }
        let run = self.load(cx)?;
        let mut replay = run.execution.replay();
        let journal = &mut replay.journal;
        let has_room = journal.signals.len() < SIGNALS_MAX
            && journal.signal_bytes() + signal.json.len() <= SIGNALS_BYTES_MAX;
        let mut waits = journal.steps.iter().filter(|step| step.kind == StepKind::Signal);
        if !has_room && !waits.any(|step| step.end.is_none() && step.target == signal.name) {
            Self::postpone_signal(cx);
            drop(replay);
            run.keep(TypeId::of::<W>(), &cx.key);
            return Ok(false);
        }
        let number = journal.add_signal(signal.name, signal.json, W::VERSION);
        if self.state.is_open() {
            drop(replay);
            self.continue_run(run, Trigger::Signal { number, has_room }, cx);
        } else {
            journal.store(cx);
            // The timer comes first, unless release 0.7.0 handles it, which ignores it.
            cx.end_after(Self::early_signal_time().saturating_add(EXPIRY_TIME));
            cx.set_timer(TIMER, Self::early_signal_time(), Resume);
        }
        Ok(true)
    }
}

fn check_signal(SendSignal { name, json }: &SendSignal) -> Result<(), String> {
    if !is_valid_name(name) {
        return Err("a signal's name has 1 to 64 ASCII letters, digits, _, - or .".to_owned());
    }
    if json.len() > JSON_BYTES_MAX {
        return Err(format!("the signal has {} bytes, of at most {JSON_BYTES_MAX}", json.len()));
    }
    let parsed = serde_json::from_str::<IgnoredAny>(json);
    parsed.map(drop).map_err(|why| format!("the signal is no JSON: {why}"))
}

impl<W: Workflow> Handle<Cancel> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Cancel, cx: &mut Cx<Self>) -> Loaded<bool> {
        if !self.state.is_open() {
            return self.vanish_if_empty(cx).map(|()| false);
        }
        let run = self.load(cx)?;
        let mut replay = run.execution.replay();
        let header = &mut replay.journal.header;
        let mut cancellation = Cancellation::of(self.state.cancellation, header.is_cancelled_again);
        cancellation.request();
        // No retry of a parent may take this cancellation back.
        header.is_cancelled_directly = true;
        (self.state.cancellation, header.is_cancelled_again) = cancellation.stored();
        drop(replay);
        self.continue_run(run, Trigger::Other, cx);
        Ok(true)
    }
}

impl<W: Workflow> Handle<Resume> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Resume, cx: &mut Cx<Self>) -> Loaded<bool> {
        let is_open = self.state.is_open();
        if is_open {
            self.continue_run(self.load(cx)?, Trigger::Timer, cx);
        } else if self.state.input.is_none() {
            Self::expire_early_signals(cx)?;
        }
        Ok(is_open)
    }
}

impl<W: Workflow> Handle<Terminate> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Terminate, cx: &mut Cx<Self>) -> Loaded<bool> {
        if !self.state.is_open() {
            return self.vanish_if_empty(cx).map(|()| false);
        }
        self.terminate(&self.load(cx)?, cx);
        Ok(true)
    }
}

/// The answer to a step.
struct StepAnswer {
    result: Result<Bytes, WorkflowError>,
    tries: Option<Tries>,
}

impl<W: Workflow> Handle<EncodedJobAnswer> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, answer: EncodedJobAnswer, cx: &mut Cx<Self>) -> Loaded<()> {
        let JobAnswer { id, result } = answer.0;
        let tries = result.as_ref().err().map(|failure| {
            // The error of any other failure has this text.
            let is_cancelled = failure.kind == JobFailureKind::Cancelled;
            let last_error = if is_cancelled { failure.reason.clone() } else { String::new() };
            Tries { count: failure.tries, last_error }
        });
        let result = result.map(Bytes::from).map_err(|it| WorkflowError::of_job(id.clone(), &it));
        let find = |journal: &Journal| {
            journal.steps.iter().rposition(|it| it.kind == StepKind::Job && it.target == id.0)
        };
        self.store_answer(find, StepAnswer { result, tries }, cx)
    }
}

impl<W: Workflow> Handle<Replied> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, Replied { tag, reply, .. }: Replied, cx: &mut Cx<Self>) -> Loaded<()> {
        let result = reply.map_err(|why| match Refusal::parse(&why).handlers_text() {
            Some(own) => WorkflowError::of_kind(WorkflowErrorKind::Refused, own),
            None => WorkflowError::new(why),
        });
        let index = self.index_of(StepId::of_tag(&tag));
        self.store_answer(|_| index, StepAnswer { result, tries: None }, cx)
    }
}

impl<W: Workflow> Handle<RunEnded> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, ended: RunEnded, cx: &mut Cx<Self>) -> Loaded<()> {
        let result = ended.result.map(Bytes::from);
        let result = result.map_err(|error| {
            let is_stopped = error.kind == WorkflowErrorKind::Cancelled;
            let reason = if is_stopped { String::new() } else { error.to_string() };
            WorkflowError { may_have_run: true, ..WorkflowError::of_kind(error.kind, &reason) }
        });
        let index = self.index_of(ended.step);
        self.store_answer(|_| index, StepAnswer { result, tries: None }, cx)
    }
}

impl<W: Workflow> Look<DescribeRun> for Run<W> {
    type Reply = RunDescription;
    fn try_look(&self, request: DescribeRun, cx: &Cx<Self>) -> Loaded<RunDescription> {
        let journal = Journal::load(Header::load(&self.state, cx), cx)?;
        Ok(RunDescription::new(&self.state, journal, request, cx.now))
    }
}

impl<W: Workflow> Look<ReadProgress> for Run<W> {
    type Reply = Option<String>;
    fn try_look(&self, _: ReadProgress, cx: &Cx<Self>) -> Loaded<Option<String>> {
        Ok(Header::load(&self.state, cx)?.progress)
    }
}

impl<W: Workflow> Run<W> {
    fn index_of(&self, step: Option<StepId>) -> Option<usize> {
        step.filter(|step| step.generation == self.state.generation).map(|step| step.index)
    }

    /// `find` returns `None` for the answer to a step of an earlier generation.
    fn store_answer(
        &mut self,
        find: impl FnOnce(&Journal) -> Option<usize>,
        StepAnswer { result, tries }: StepAnswer,
        cx: &mut Cx<Self>,
    ) -> Loaded<()> {
        if self.state.input.is_none() {
            return self.vanish_if_empty(cx);
        }
        let run = self.load(cx)?;
        let mut replay = run.execution.replay();
        let is_awaited = |step: &StepRecord| step.is_in_flight() || step.is_given_up();
        let index = find(&replay.journal).filter(|it| replay.step(*it).is_some_and(is_awaited));
        let Some(index) = index else {
            drop(replay);
            run.keep(TypeId::of::<W>(), &cx.key);
            return Ok(());
        };
        replay.complete(index, result);
        replay.journal.change(index, |step| {
            if let Some(end) = &mut step.end {
                end.tries = tries;
            }
            if let Some(stop) = &mut step.stop {
                stop.is_given_up = false;
            }
        });
        if self.state.is_open() {
            drop(replay);
            self.continue_run(run, Trigger::Other, cx);
        } else {
            replay.journal.store(cx);
        }
        Ok(())
    }

    pub(super) fn postpone_signal(cx: &mut Cx<Self>) {
        let mebibytes = SIGNALS_BYTES_MAX >> 20;
        cx.postpone(format!(
            "at most {SIGNALS_MAX} signals and {mebibytes} MiB can wait for a run"
        ));
    }

    fn early_signal_time() -> Duration {
        W::RETENTION.max(EARLY_SIGNAL_TIME_MIN)
    }

    /// Ends a run that has not started, unless it has a recent signal.
    fn expire_early_signals(cx: &mut Cx<Self>) -> Loaded<()> {
        let signals = cx.table(SIGNALS);
        let Some((_, last)) = signals.range_rev(.., 1)?.pop() else {
            cx.end();
            return Ok(());
        };
        let expiry = last.at.saturating_add(millis(Self::early_signal_time()));
        if last.at == legacy::SIGNAL_TIME {
            // Release 0.7.0 has scheduled the entity's end.
        } else if cx.now < expiry {
            cx.set_timer(TIMER, Duration::from_millis(expiry - cx.now), Resume);
        } else {
            let count = signals.len()?;
            cx.log(format_args!("the run was never started, and its signals expire: {count}"));
            cx.end();
        }
        Ok(())
    }

    /// A message for a run that does not exist must not create it.
    pub(super) fn vanish_if_empty(&self, cx: &mut Cx<Self>) -> Loaded<()> {
        if self.state.input.is_none() && cx.table(SIGNALS).is_empty()? {
            cx.end();
        }
        Ok(())
    }
}
