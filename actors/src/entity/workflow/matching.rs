//! Step matching: finds the journal's record for a step that the function starts in a replay.
//!
//! Steps are matched by name. An unchanged function starts those of one name in the same order and
//! after the same results, so the first unclaimed record is right. A deploy can change that order
//! between concurrent branches, and the cause and the input then tell their records apart.

use super::journal::StepRecord;
use std::collections::{BTreeMap, VecDeque};

/// The records that no step of this replay has claimed, by name.
pub(super) struct Unclaimed(BTreeMap<String, VecDeque<Candidate>>);

#[derive(Clone, Copy)]
struct Candidate {
    index: usize,
    cause: u64,
    digest: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Record(usize),
    New,
    /// The next record has another cause and another input, and may be that of another branch.
    Ambiguous,
}

impl Unclaimed {
    pub(super) fn new(steps: &[StepRecord]) -> Unclaimed {
        let mut by_name = BTreeMap::<String, VecDeque<Candidate>>::new();
        for (index, StepRecord { name, cause, digest, .. }) in steps.iter().enumerate() {
            let candidate = Candidate { index, cause: *cause, digest: *digest };
            match by_name.get_mut(name) {
                Some(candidates) => candidates.push_back(candidate),
                None => drop(by_name.insert(name.clone(), [candidate].into())),
            }
        }
        Unclaimed(by_name)
    }

    /// Claims the next record if it is the only one with this cause. That needs no digest.
    pub(super) fn claim_by_cause(&mut self, name: &str, cause: u64) -> Option<usize> {
        let candidates = self.0.get_mut(name)?;
        let has_cause = |position| candidates.get(position).is_some_and(|it| it.cause == cause);
        (has_cause(0) && !has_cause(1)).then(|| candidates.pop_front())?.map(|it| it.index)
    }

    /// `is_alone` tells whether the function awaits no other step.
    pub(super) fn claim(&mut self, name: &str, cause: u64, digest: u64, is_alone: bool) -> Claim {
        let Some(candidates) = self.0.get_mut(name).filter(|it| !it.is_empty()) else {
            return Claim::New;
        };
        let first = |fits: &dyn Fn(&Candidate) -> bool| candidates.iter().position(fits);
        let position = first(&|it| it.cause == cause && it.digest == digest)
            .or_else(|| first(&|it| it.cause == cause))
            .or_else(|| first(&|it| it.digest == digest))
            .or(is_alone.then_some(0));
        let claimed = position.and_then(|position| candidates.remove(position));
        claimed.map_or(Claim::Ambiguous, |it| Claim::Record(it.index))
    }
}
