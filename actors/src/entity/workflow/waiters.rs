//! Waiters: the entities and steps that get a run's output. A child ends with its last waiter.

use super::{
    Run, Workflow, WorkflowError, WorkflowErrorKind,
    dispatch::outgoing,
    events::CancellationState,
    executor::RunResult,
    header::{Header, Ownership, Told},
    messages::{self, Await, Leave, Replied, RunEnded},
    progress::Trigger,
    replay::Mismatch,
};
use crate::{
    broken::{Rule, is_broken},
    entity::{Cx, Handle, Loaded},
};
use simpledynamo_data::entity::{FailureKind, OutgoingMessage, Refusal};

/// The most entities and runs that wait for one run.
const WAITERS_MAX: usize = 1_000;

impl<W: Workflow> Handle<Await> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, waiter: Await, cx: &mut Cx<Self>) -> Loaded<()> {
        self.add_waiter(waiter, cx)
    }
}

impl<W: Workflow> Handle<Leave> for Run<W> {
    type Reply = ();
    fn try_handle(&mut self, Leave { waiter, is_owner }: Leave, cx: &mut Cx<Self>) -> Loaded<()> {
        let Some(position) = self.state.waiters.iter().position(|it| *it == waiter) else {
            // Any earlier answer arrives first. Without one, the run was deleted.
            Self::answer_leaver(waiter, cx);
            return self.vanish_if_empty(cx);
        };
        let mut header = Header::load(&self.state, cx)?;
        if is_owner && header.ownership == Ownership::Independent {
            header.ownership = Ownership::Child;
        }
        let is_shared = self.state.waiters.len() > 1 && !is_broken(Rule::ChildHasOwners);
        if header.ownership != Ownership::Child || is_shared {
            self.state.waiters.remove(position);
            Self::answer_leaver(waiter, cx);
            header.store(cx);
            return Ok(());
        }
        let run = self.load(cx)?;
        run.execution.replay().journal.header.ownership = Ownership::Abandoned;
        // A further cancellation would fail the waits of the run's compensation.
        if self.state.cancellation == CancellationState::None {
            self.state.cancellation = CancellationState::Requested;
        }
        self.continue_run(run, Trigger::Other, cx);
        Ok(())
    }
}

impl<W: Workflow> Run<W> {
    pub(super) fn add_waiter(&mut self, waiter: Await, cx: &mut Cx<Self>) -> Loaded<()> {
        let why = match &self.state.end {
            Some(end) => {
                let mut header = Header::load(&self.state, cx)?;
                Self::tell_end(waiter, end.result.clone(), &mut header, cx);
                header.store(cx);
                return Ok(());
            }
            None if self.state.input.is_none() => "has not started, or has expired",
            None if self.state.waiters.len() >= WAITERS_MAX => "has too many waiters",
            // A retried step has the same number.
            None if waiter.step.is_some() && self.state.waiters.contains(&waiter) => return Ok(()),
            None => {
                self.state.waiters.push(waiter);
                return Ok(());
            }
        };
        let error = WorkflowError::new(format!("{}/{} {why}", W::NAME, cx.key));
        Self::answer(waiter, Err(error), cx);
        self.vanish_if_empty(cx)
    }

    pub(super) fn tell_end(
        waiter: Await,
        result: RunResult,
        header: &mut Header,
        cx: &mut Cx<Self>,
    ) {
        header.told = match &header.told {
            Told::Nobody => Told::One(waiter.clone()),
            Told::One(earlier) if *earlier == waiter => Told::One(waiter.clone()),
            Told::One(_) | Told::Several => Told::Several,
        };
        Self::answer(waiter, result, cx);
    }

    /// A stuck run will not end soon, so the step that has left it gets its answer now.
    pub(super) fn release_leaver(&mut self, header: &mut Header, cx: &mut Cx<Self>) {
        if header.ownership == Ownership::Abandoned && !self.state.waiters.is_empty() {
            Self::answer_leaver(self.state.waiters.remove(0), cx);
            header.ownership = Ownership::Child;
        }
    }

    fn answer_leaver(waiter: Await, cx: &mut Cx<Self>) {
        Self::answer(waiter, Err(WorkflowError::of_kind(WorkflowErrorKind::Cancelled, "")), cx);
    }

    /// Answers a waiter whose start had no effect. A step gets a refusal, like that of an ask.
    pub(super) fn turn_away(waiter: Await, why: &str, cx: &mut Cx<Self>) {
        let run = format!("{}/{}", W::NAME, cx.key);
        let why = format!("{run} is not started: {why}");
        let Some(step) = waiter.step else {
            let error = WorkflowError::of_kind(WorkflowErrorKind::Refused, &why);
            return Self::answer(waiter, Err(error), cx);
        };
        let reply = Err(Refusal::at(run, FailureKind::Refused, why).shortened());
        let replied = Replied { from: cx.key.clone(), tag: step.tag(), reply };
        Self::post(outgoing(&waiter.entity, messages::REPLIED, &replied), cx);
    }

    fn answer(waiter: Await, result: RunResult, cx: &mut Cx<Self>) {
        let ended = RunEnded { step: waiter.step, key: cx.key.clone(), result };
        Self::post(outgoing(&waiter.entity, &waiter.message, &ended), cx);
    }

    fn post(message: Result<OutgoingMessage, Mismatch>, cx: &mut Cx<Self>) {
        match message {
            Ok(message) => cx.push(message),
            Err(Mismatch { cause, .. }) => cx.refuse(cause),
        }
    }
}
