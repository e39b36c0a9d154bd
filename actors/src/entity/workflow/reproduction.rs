//! Reproduction: the part of a replay that repeats the journal, and finds the first difference.

use super::{
    events::{Offer, OfferedEvent},
    replay::{Phase, Replay},
    step_record::{Matching, StepKind, StepRecord},
};
use crate::broken::{Rule, is_broken};
use std::{collections::VecDeque, task::Waker};

const GUARD_CURE: &str = "spare older runs the edit with `cx.first_version`";
const EDITED_CURE: &str = "raise `VERSION` and list that name in `EDITED`";
const ORDER_CURE: &str = "if the code is unchanged, it must not depend on the order of a `HashMap`, \
                          on the system's time or on random numbers";

pub(super) struct Reproduction {
    /// The steps whose results have yet to be taken again, by their places.
    results: VecDeque<usize>,
    /// The first thing that the function has done, and that the journal lacks.
    difference: Option<Difference>,
}

struct Difference {
    /// Continues a sentence whose subject is the function.
    action: String,
    /// The name and the kind of a new step.
    step: Option<(String, StepKind)>,
}

impl Reproduction {
    pub(super) fn new(steps: &[StepRecord]) -> Reproduction {
        let places = steps.iter().enumerate();
        let places = places.filter_map(|(index, step)| Some((step.taken?.place, index)));
        let mut places = Vec::from_iter(places);
        places.sort_unstable();
        Reproduction {
            results: places.into_iter().map(|(_, index)| index).collect(),
            difference: None,
        }
    }

    /// The step whose result has the next place.
    pub(super) fn next(&self) -> Option<usize> {
        self.results.front().copied()
    }

    pub(super) fn note_taken(&mut self, index: usize) {
        let position = self.results.iter().position(|it| *it == index);
        position.map(|position| self.results.remove(position));
    }
}

impl Replay {
    /// Notes an action for which the journal has no row. Only a removed step can excuse it.
    pub(super) fn note_difference(&mut self, action: impl FnOnce() -> String) {
        if let Phase::Repeating(Reproduction { difference, .. }) = &mut self.phase {
            difference.get_or_insert_with(|| Difference { action: action(), step: None });
        }
    }

    pub(super) fn note_new_step(&mut self, name: &str, kind: StepKind) {
        if let Phase::Repeating(Reproduction { difference, .. }) = &mut self.phase {
            difference.get_or_insert_with(|| Difference {
                action: format!("starts the {} {name:?}", kind.name()),
                step: Some((name.to_owned(), kind)),
            });
        }
    }

    /// Fails the replay because the function does `action`.
    pub(super) fn differ(&mut self, action: String) {
        self.fail(format!("the function {action}: {GUARD_CURE}; {ORDER_CURE}"));
    }

    /// Offers the next result that an earlier replay has taken. A loose one may be left out.
    pub(super) fn repeat_next(&mut self) -> Option<Waker> {
        let Phase::Repeating(Reproduction { results, .. }) = &self.phase else { return None };
        for index in results.iter().copied() {
            if let Some(waker) = self.held.get_mut(&index).and_then(|held| held.waker.take()) {
                self.offer = Some(Offer { index, event: OfferedEvent::Result });
                return Some(waker);
            }
            if self.journal.steps.get(index).is_none_or(|step| !self.unclaimed.is_loose(step)) {
                break;
            }
        }
        self.check_reproduction();
        None
    }

    /// Ends the reproduction. The function must have done all that the journal has, and no more.
    pub(super) fn check_reproduction(&mut self) {
        let Phase::Repeating(reproduction) = &self.phase else { return };
        if !is_broken(Rule::JournalReproduced)
            && let Some(cause) = self.first_difference(reproduction)
        {
            return self.fail(cause);
        }
        let unclaimed = self.unclaimed.iter(&self.journal.steps);
        let removed = unclaimed.filter(|(_, step)| step.matching == Matching::Strict);
        for index in Vec::from_iter(removed.map(|(index, _)| index)) {
            self.journal.change(index, |step| step.matching = Matching::Removed);
        }
    }

    fn first_difference(&self, reproduction: &Reproduction) -> Option<String> {
        let unclaimed = || self.unclaimed.iter(&self.journal.steps).map(|(_, step)| step);
        // The function was waiting for such a step, and now goes on without it.
        let is_excused = unclaimed().any(|step| {
            let was_held = step.taken.is_none() && step.release.is_none();
            let is_new = step.matching == Matching::Strict && self.unclaimed.is_loose(step);
            is_new && was_held && step.kind != StepKind::Send
        });
        let missing = unclaimed().find(|step| !self.unclaimed.is_loose(step));
        let difference = reproduction.difference.as_ref();
        match (difference, missing) {
            (Some(difference), Some(missing)) => return Some(self.replaced(difference, missing)),
            (Some(Difference { action, .. }), None) if !is_excused => {
                let what = format!("the function {action}, which the journal does not have here");
                return Some(format!("{what}: {GUARD_CURE}; {ORDER_CURE}"));
            }
            _ => {}
        }
        let results = reproduction.results.iter().filter(|it| !self.unclaimed.contains(**it));
        let mut results = results.filter_map(|index| self.step(*index));
        let result = results.find(|step| !self.unclaimed.is_loose(step));
        // A step that follows an untaken result is missing only for that reason.
        let is_earlier = |missing: &&StepRecord| {
            result.and_then(|it| it.taken).is_none_or(|taken| missing.after < taken.place)
        };
        if let Some(StepRecord { name, kind, .. }) = missing.filter(is_earlier) {
            let what = format!("the function does not start the {} {name:?}", kind.name());
            return Some(format!(
                "{what} of the journal: if it was removed, {EDITED_CURE}; {ORDER_CURE}"
            ));
        }
        let kept = self.held_steps().find_map(|(_, _, step)| Some((step, step.release?)));
        let action = match (result, kept) {
            (Some(step), _) => format!("does not await the step {:?} in its turn", step.name),
            (None, Some((step, release))) => {
                format!("keeps the step {:?}, which the journal {}", step.name, release.kind.verb())
            }
            (None, None) => return None,
        };
        Some(format!("the function {action}: {GUARD_CURE}; {ORDER_CURE}"))
    }

    /// Describes a difference in whose place the journal has a step.
    fn replaced(&self, Difference { action, step }: &Difference, missing: &StepRecord) -> String {
        let unclaimed = self.unclaimed.iter(&self.journal.steps).map(|(_, step)| step);
        let mut namesakes =
            unclaimed.filter(|it| step.as_ref().is_some_and(|new| new.0 == it.name));
        match (step, namesakes.next()) {
            (Some((name, kind)), Some(stored)) if *kind == stored.kind => format!(
                "the step {name:?} has another input or target than in the journal: if a deploy has \
                 changed it, {EDITED_CURE}; {ORDER_CURE}"
            ),
            (Some((name, kind)), Some(stored)) => other_kind(name, *kind, stored.kind),
            _ => format!(
                "the function {action} where the journal has the {} {:?}: {GUARD_CURE}, or if \
                 that step was only removed, {EDITED_CURE}; {ORDER_CURE}",
                missing.kind.name(),
                missing.name
            ),
        }
    }

    /// Reveals the earliest result of a held step, whether or not the function awaits it.
    pub(super) fn reveal_next(&mut self) -> Option<Waker> {
        let Phase::Migrating { first_unseen, .. } = self.phase else { return None };
        loop {
            let ended = self.held_steps().filter(|(_, held, _)| !held.is_revealed);
            let ended = ended.filter(|(.., step)| self.may_offer(step));
            let arrivals =
                ended.filter_map(|(index, _, it)| Some((index, it.end.as_ref()?.arrival)));
            let (index, arrival) = arrivals.min_by_key(|(_, arrival)| arrival.number)?;
            self.now = self.now.max(arrival.at);
            self.cause = index as u64 + 1;
            self.phase =
                Phase::Migrating { first_unseen, is_beyond: arrival.number >= first_unseen };
            let held = self.held.get_mut(&index)?;
            held.is_revealed = true;
            if let Some(waker) = held.waker.take() {
                self.offer = Some(Offer { index, event: OfferedEvent::Result });
                return Some(waker);
            }
        }
    }
}

pub(super) fn other_kind(name: &str, kind: StepKind, stored: StepKind) -> String {
    let (kind, stored) = (kind.name(), stored.name());
    format!(
        "the step {name:?} is of the kind {kind}, but the journal has the kind {stored}: {GUARD_CURE}"
    )
}
