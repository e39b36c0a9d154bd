//! The handlers of a run: each records its message, and then continues the run.

use super::{
    DescribeRun, Run, RunDescription, StepKind, Workflow, WorkflowError, WorkflowErrorKind,
    journal::{
        JSON_BYTES_MAX, Journal, SIGNALS, SIGNALS_BYTES_MAX, SIGNALS_MAX, WaitingSignal, to_json,
    },
    messages::{Await, Cancel, Replied, Resume, RunEnded, SendSignal, Start, StepId, Terminate},
    replay::Cancellation,
};
use crate::entity::{Cx, Handle, JobAnswer, Loaded, Look, job::EncodedJobAnswer};
use bytes::Bytes;
use serde::de::IgnoredAny;
use simpledynamo_data::{entity::Refusal, types::tables::is_valid_name};

/// The most entities and runs that wait for one run.
const WAITERS_MAX: usize = 1_000;

impl<W: Workflow> Handle<Start<W::Input>> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, Start(input): Start<W::Input>, cx: &mut Cx<Self>) -> Loaded<bool> {
        if self.state.input.is_some() {
            return Ok(false);
        }
        let journal = Journal::load(cx)?;
        match to_json(&input) {
            Ok(input) => {
                cx.cancel_end();
                self.begin(input, cx);
                self.continue_run(journal, None, cx);
            }
            Err(why) => cx.refuse(format_args!("the input cannot be stored: {why}")),
        }
        Ok(true)
    }
}

impl<W: Workflow> Handle<SendSignal> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, signal: SendSignal, cx: &mut Cx<Self>) -> Loaded<bool> {
        if self.state.end.is_some() {
            return Ok(false);
        }
        let mut journal = Journal::load(cx)?;
        if let Err(why) = check_signal(&signal, &journal) {
            cx.refuse(why);
            return Ok(false);
        }
        let number = journal.signals.last().map_or(1, |(last, _)| last + 1);
        let signal = WaitingSignal { name: signal.name, json: signal.json };
        cx.table(SIGNALS).put(number, signal.clone());
        journal.signals.push((number, signal));
        if self.state.is_open() {
            self.continue_run(journal, Some(number), cx);
        } else {
            cx.end_after(W::RETENTION);
        }
        Ok(true)
    }
}

fn check_signal(SendSignal { name, json }: &SendSignal, journal: &Journal) -> Result<(), String> {
    if !is_valid_name(name) {
        return Err("a signal's name has 1 to 64 ASCII letters, digits, _, - or .".to_owned());
    }
    if json.len() > JSON_BYTES_MAX {
        return Err(format!("the signal has {} bytes, of at most {JSON_BYTES_MAX}", json.len()));
    }
    serde_json::from_str::<IgnoredAny>(json)
        .map_err(|why| format!("the signal is no JSON: {why}"))?;
    let waiting: usize = journal.signals.iter().map(|(_, signal)| signal.json.len()).sum();
    if journal.signals.len() >= SIGNALS_MAX || waiting + json.len() > SIGNALS_BYTES_MAX {
        let mebibytes = SIGNALS_BYTES_MAX >> 20;
        return Err(format!(
            "at most {SIGNALS_MAX} signals and {mebibytes} MiB can wait for a run"
        ));
    }
    Ok(())
}

impl<W: Workflow> Handle<Cancel> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Cancel, cx: &mut Cx<Self>) -> Loaded<bool> {
        if self.state.is_open() {
            self.state.cancellation = match self.state.cancellation {
                Cancellation::None | Cancellation::Requested => Cancellation::Requested,
                Cancellation::Delivered | Cancellation::Repeated => Cancellation::Repeated,
            };
        }
        self.try_handle(Resume, cx)
    }
}

impl<W: Workflow> Handle<Resume> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Resume, cx: &mut Cx<Self>) -> Loaded<bool> {
        let is_open = self.state.is_open();
        if is_open {
            self.continue_run(Journal::load(cx)?, None, cx);
        }
        self.vanish_if_empty(cx)?;
        Ok(is_open)
    }
}

impl<W: Workflow> Handle<Terminate> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Terminate, cx: &mut Cx<Self>) -> Loaded<bool> {
        let is_open = self.state.is_open();
        if is_open {
            self.terminate(Journal::load(cx)?, cx);
        }
        self.vanish_if_empty(cx)?;
        Ok(is_open)
    }
}

impl<W: Workflow> Handle<Await> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, waiter: Await, cx: &mut Cx<Self>) -> Loaded<()> {
        let failure = |why: &str| Err(WorkflowError::new(format!("{}/{} {why}", W::NAME, cx.key)));
        let result = match &self.state.end {
            Some(end) => end.result.clone(),
            None if self.state.input.is_none() => failure("has not started, or has expired"),
            None if self.state.waiters.len() >= WAITERS_MAX => failure("has too many waiters"),
            None => {
                self.state.waiters.push(waiter);
                return Ok(());
            }
        };
        Self::notify(waiter, result, cx);
        self.vanish_if_empty(cx)
    }
}

impl<W: Workflow> Handle<EncodedJobAnswer> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, answer: EncodedJobAnswer, cx: &mut Cx<Self>) -> Loaded<()> {
        let JobAnswer { id, result } = answer.0;
        let journal = Journal::load(cx)?;
        let index =
            journal.steps.iter().rposition(|it| it.kind == StepKind::Job && it.target == id.0);
        let result = result.map(Bytes::from).map_err(|failure| WorkflowError::of_job(id, &failure));
        self.take_result(journal, index, result, cx)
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
        self.take_result(Journal::load(cx)?, index, result, cx)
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
        self.take_result(Journal::load(cx)?, self.index_of(ended.step), result, cx)
    }
}

impl<W: Workflow> Look<DescribeRun> for Run<W> {
    type Reply = RunDescription;
    fn try_look(&self, request: DescribeRun, cx: &Cx<Self>) -> Loaded<RunDescription> {
        Ok(RunDescription::new(&self.state, Journal::load(cx)?, request, cx.now))
    }
}

impl<W: Workflow> Run<W> {
    fn index_of(&self, step: Option<StepId>) -> Option<usize> {
        step.filter(|step| step.generation == self.state.generation).map(|step| step.index)
    }

    /// `index` is `None` for the result of an earlier generation.
    fn take_result(
        &mut self,
        mut journal: Journal,
        index: Option<usize>,
        result: Result<Bytes, WorkflowError>,
        cx: &mut Cx<Self>,
    ) -> Loaded<()> {
        let Some(index) = index else { return self.vanish_if_empty(cx) };
        journal.complete(index, cx.now, result);
        if self.state.is_open() {
            self.continue_run(journal, None, cx);
        } else {
            journal.store(cx);
        }
        Ok(())
    }

    /// A message for a run that does not exist must not create it.
    fn vanish_if_empty(&self, cx: &mut Cx<Self>) -> Loaded<()> {
        if self.state.input.is_none() && cx.table(SIGNALS).is_empty()? {
            cx.end();
        }
        Ok(())
    }
}
