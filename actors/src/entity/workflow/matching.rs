//! Step matching: finds the journal's record for a step that the function starts in a replay.
//!
//! Steps are matched by name. An unchanged function starts those of one name in the same order and
//! after the same results, so the first unclaimed record is right. A deploy can change that order,
//! and the input and the cause then tell the records apart.

use super::journal::StepRecord;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The records that no step of this replay has claimed, by name.
pub(super) struct Unclaimed(BTreeMap<String, Candidates>);

#[derive(Default)]
struct Candidates {
    records: VecDeque<Candidate>,
    /// The digests of the records that steps with other inputs have claimed.
    reassigned: BTreeSet<u64>,
}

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
    /// An earlier step has claimed the record with this input, so a new one would repeat its effect.
    Displaced,
}

impl Unclaimed {
    pub(super) fn new(steps: &[StepRecord]) -> Unclaimed {
        let mut by_name = BTreeMap::<String, Candidates>::new();
        for (index, StepRecord { name, cause, digest, .. }) in steps.iter().enumerate() {
            let candidate = Candidate { index, cause: *cause, digest: *digest };
            by_name.entry(name.clone()).or_default().records.push_back(candidate);
        }
        Unclaimed(by_name)
    }

    /// `is_alone` tells whether the function awaits no other step.
    pub(super) fn claim(&mut self, name: &str, cause: u64, digest: u64, is_alone: bool) -> Claim {
        let Some(Candidates { records, reassigned }) = self.0.get_mut(name) else {
            return Claim::New;
        };
        let first = |fits: &dyn Fn(&Candidate) -> bool| records.iter().position(fits);
        let same_input = first(&|it| it.digest == digest && it.cause == cause)
            .or_else(|| first(&|it| it.digest == digest));
        if same_input.is_none() && reassigned.contains(&digest) {
            return Claim::Displaced;
        }
        if records.is_empty() {
            return Claim::New;
        }
        let position =
            same_input.or_else(|| first(&|it| it.cause == cause)).or(is_alone.then_some(0));
        let Some(claimed) = position.and_then(|position| records.remove(position)) else {
            return Claim::Ambiguous;
        };
        reassigned.extend(same_input.is_none().then_some(claimed.digest));
        Claim::Record(claimed.index)
    }
}
