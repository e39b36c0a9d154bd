//! Step matching: finds the journal's row for a step that the function starts in a replay.
//!
//! A step claims a row with its name, kind, target and input, whatever its position. Only a *loose*
//! row can go to a step with another input: one that `Workflow::EDITED` names, or one of 0.7.0.

use super::{
    input::Input,
    step_record::{Matching, Place, StepRecord},
};
use std::collections::BTreeSet;

/// A step as the function starts it.
pub(super) struct Claimant<'a> {
    pub(super) name: &'a str,
    pub(super) input: &'a Input<'a>,
    /// The place of the result that was taken last.
    pub(super) after: Place,
    /// The number of the step whose result release 0.7.0 would have revealed last, or 0.
    pub(super) cause: u64,
    /// Whether the function holds no other step.
    pub(super) is_alone: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Same(usize),
    /// A loose row with another input.
    Changed(usize),
    New,
    /// The next loose row follows another result, and may be that of another branch.
    Ambiguous,
    /// An earlier step has claimed the row with this input, so a new one would repeat its effect.
    Displaced,
}

/// The rows that no step of this replay has claimed.
pub(super) struct Unclaimed {
    rows: BTreeSet<usize>,
    /// Finds the row of an unchanged function's step without a search.
    by_input: BTreeSet<(Place, u64, usize)>,
    /// The rows that have gone to a step with another input, in this replay or an earlier one.
    changed: Vec<usize>,
    edited: &'static [&'static str],
}

impl Unclaimed {
    pub(super) fn new(steps: &[StepRecord], edited: &'static [&'static str]) -> Unclaimed {
        let rows = || steps.iter().enumerate();
        let changed = rows().filter(|(_, step)| step.former_input.is_some());
        Unclaimed {
            rows: (0..steps.len()).collect(),
            by_input: rows().map(|(index, step)| (step.after, step.input.exact, index)).collect(),
            changed: changed.map(|(index, _)| index).collect(),
            edited,
        }
    }

    /// Whether the row may stay unclaimed.
    pub(super) fn is_loose(&self, step: &StepRecord) -> bool {
        step.matching != Matching::Strict || self.edited.contains(&step.name.as_str())
    }

    pub(super) fn contains(&self, index: usize) -> bool {
        self.rows.contains(&index)
    }

    pub(super) fn iter<'a>(
        &'a self,
        steps: &'a [StepRecord],
    ) -> impl Iterator<Item = (usize, &'a StepRecord)> {
        self.rows.iter().filter_map(|index| Some((*index, steps.get(*index)?)))
    }

    pub(super) fn claim(&mut self, steps: &[StepRecord], claimant: &Claimant<'_>) -> Claim {
        let claim = self.find(steps, claimant);
        if let Claim::Same(index) | Claim::Changed(index) = claim
            && let Some(step) = steps.get(index)
        {
            self.rows.remove(&index);
            self.by_input.remove(&(step.after, step.input.exact, index));
        }
        if let Claim::Changed(index) = claim {
            self.changed.push(index);
        }
        claim
    }

    fn find(&self, steps: &[StepRecord], claimant: &Claimant<'_>) -> Claim {
        let Claimant { name, input, after, cause, is_alone } = *claimant;
        let has_name = |index: &usize| steps.get(*index).is_some_and(|step| step.name == name);
        let same = self.by_input.range((after, input.exact, 0)..=(after, input.exact, usize::MAX));
        if let Some(index) = same.map(|(.., index)| *index).find(has_name) {
            return Claim::Same(index);
        }
        let first = |fits: &dyn Fn(&StepRecord) -> bool| {
            let found = self.iter(steps).find(|(_, step)| step.name == name && fits(step));
            found.map(|(index, _)| index)
        };
        let has_cause = |step: &StepRecord| match step.matching {
            Matching::Legacy { cause: stored } => stored == cause,
            Matching::Strict | Matching::Removed => step.after == after,
        };
        let has_input = |step: &StepRecord| input.matches(&step.input);
        if let Some(index) =
            first(&|step| has_cause(step) && has_input(step)).or_else(|| first(&has_input))
        {
            return Claim::Same(index);
        }
        let had_input = |index: &usize| {
            let former = steps.get(*index).and_then(|step| step.former_input.as_ref());
            has_name(index) && former.is_some_and(|former| input.matches(former))
        };
        if self.changed.iter().any(had_input) {
            return Claim::Displaced;
        }
        let may_change =
            |step: &StepRecord| step.matching != Matching::Removed && self.is_loose(step);
        let Some(next) = first(&may_change) else { return Claim::New };
        match first(&|step| may_change(step) && has_cause(step)) {
            Some(index) => Claim::Changed(index),
            None if is_alone => Claim::Changed(next),
            None => Claim::Ambiguous,
        }
    }
}
