//! Retries: a failed run goes on from its failed step.
//!
//! A retry takes back all that the function has done since it last started a step. Results that were
//! successes stay, and the other steps begin again.

use super::{
    Run, RunState, RunStatus, Workflow, WorkflowErrorKind,
    events::CancellationState,
    header::{Header, Ownership, Told},
    journal::Journal,
    messages::{Await, Retry},
    progress::Trigger,
    step_record::{Matching, Place, ReleaseKind, StepKind, StepRecord, StopReason},
};
use crate::entity::{Cx, Handle, Loaded};
use simpledynamo_data::entity::jobs;

impl<W: Workflow> Handle<Retry> for Run<W> {
    type Reply = bool;
    fn try_handle(&mut self, _: Retry, cx: &mut Cx<Self>) -> Loaded<bool> {
        if self.status() != RunStatus::Failed {
            self.vanish_if_empty(cx)?;
            return Ok(false);
        }
        let journal = Journal::load(Header::load(&self.state, cx), cx)?;
        match last_kept_place(&self.state, &journal, None) {
            Ok(place) => self.reopen(journal, place, cx),
            Err(why) => cx.refuse(format_args!("the run cannot be retried: {why}")),
        }
        Ok(true)
    }
}

impl<W: Workflow> Run<W> {
    /// Adds a step that is being retried as a waiter, and reopens the run if it can.
    pub(super) fn retry_for(&mut self, waiter: Await, cx: &mut Cx<Self>) -> Loaded<()> {
        if self.state.end.is_some() {
            let mut journal = Journal::load(Header::load(&self.state, cx), cx)?;
            let was_left = journal.header.ownership == Ownership::Abandoned
                && !journal.header.is_cancelled_directly;
            if (was_left || self.status() == RunStatus::Failed)
                && let Ok(place) = last_kept_place(&self.state, &journal, Some(&waiter))
            {
                if journal.header.ownership == Ownership::Abandoned {
                    journal.header.ownership = Ownership::Child;
                }
                self.state.waiters.push(waiter);
                self.reopen(journal, place, cx);
                return Ok(());
            }
        }
        self.add_waiter(waiter, cx)
    }

    fn reopen(&mut self, mut journal: Journal, kept: Place, cx: &mut Cx<Self>) {
        let header = &mut journal.header;
        header.retries += 1;
        header.told = Told::Nobody;
        header.is_cancelled_again = false;
        header.is_cancelled_directly = false;
        header.generation.is_ending = false;
        let Header { clock, retries, .. } = *header;
        for index in 0..journal.steps.len() {
            if !journal.steps.get(index).is_some_and(|step| is_undone(step, kept)) {
                continue;
            }
            journal.change(index, |step| {
                if let Some(error) = step.error()
                    && !step.is_released_as(ReleaseKind::Detached)
                {
                    step.has_run_before = error.may_have_run;
                    step.is_unsent = !step.kind.is_wait();
                    step.began = clock;
                    step.deadline = None;
                    step.end = None;
                    if step.kind == StepKind::Job {
                        step.target = jobs::key_of_retry(&step.target, retries);
                    }
                }
                if step.after > kept {
                    // Only a result that the retry takes back has led to this step.
                    step.matching = Matching::Removed;
                }
                step.meets_cancellation = false;
                step.stop = None;
                step.release = None;
                step.taken = None;
            });
        }
        self.state.end = None;
        self.state.cancellation = CancellationState::None;
        cx.cancel_end();
        cx.log("the run is retried");
        self.continue_run(self.execution(journal, cx), Trigger::Other, cx);
    }
}

/// Whether the function still held the step after it had taken the result at the place `kept`.
fn is_undone(step: &StepRecord, kept: Place) -> bool {
    step.matching == Matching::Strict
        && step.kind != StepKind::Send
        && step.taken.is_none_or(|taken| taken.place > kept)
        && step.release.is_none_or(|release| release.after > kept)
}

/// Whether the step was dropped before it could have an effect, as `buffered` does after an error.
fn is_void(step: &StepRecord) -> bool {
    step.is_stopped_as(StopReason::Dropped) && step.error().is_some_and(|error| !error.may_have_run)
}

/// Returns the place of the last result that a retry keeps, or why an ended run has no retry.
/// `retried` is the step of a parent that is being retried itself.
pub(super) fn last_kept_place(
    state: &RunState,
    journal: &Journal,
    retried: Option<&Await>,
) -> Result<Place, String> {
    let Some(Err(error)) = state.end.as_ref().map(|end| &end.result) else {
        return Err("it has not failed".to_owned());
    };
    if journal.header.generation.first_now.is_none() {
        return Err("it has no journal of this release".to_owned());
    }
    let taken = || journal.steps.iter().filter_map(|step| Some((step.taken?.place, step)));
    let same = taken().filter(|(_, step)| step.error() == Some(error)).max_by_key(|it| it.0);
    // The function may have put the error into its own words.
    let last = taken().max_by_key(|it| it.0).filter(|(_, step)| step.error().is_some());
    let last = last.filter(|_| error.kind != WorkflowErrorKind::Cancelled);
    let (failed, _) = same.or(last).ok_or("it has not returned the error of a step")?;
    let begun = || journal.steps.iter().filter(|step| !is_void(step));
    if let Some(later) = begun().find(|step| step.after >= failed) {
        return Err(format!("its step {:?} began after the error", later.name));
    }
    let kept = begun().map(|step| step.after).max().unwrap_or(0);
    for step in journal.steps.iter().filter(|step| is_undone(step, kept)) {
        let name = &step.name;
        if step.pending_stop().is_some() || step.is_given_up() {
            return Err(format!("its cancelled step {name:?} has not ended yet"));
        }
        if step.kind == StepKind::Ask && step.error().is_some_and(|error| error.may_have_run) {
            return Err(format!("its ask {name:?} may have been handled"));
        }
    }
    match &journal.header.told {
        Told::Nobody => Ok(kept),
        Told::One(waiter) if Some(waiter) == retried => Ok(kept),
        Told::One(Await { entity, step: Some(_), .. }) => {
            Err(format!("the run {entity} has got its error: retry that one"))
        }
        Told::One(_) | Told::Several => Err("a waiter has got its error".to_owned()),
    }
}
