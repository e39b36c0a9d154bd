//! Reference counts that let the search backtrack once a needed state is unreachable (its rule 5).
//! A state is *needed* if an operation with a known reply is legal only in that state. For each
//! such state, the remaining operations that need it and those that may produce it are counted.

#![expect(
    clippy::indexing_slicing,
    reason = "all indices come from the lengths of the indexed vectors"
)]

use super::search::{End, Model, Produces, Timed};
use std::collections::BTreeMap;

/// Limit on calls of [`Model::may_produce`] before a search. If more would be necessary, the search
/// does not prune by unreachable states.
const CHECKS_MAX: usize = 10_000_000;

pub(super) struct Needs {
    /// For each operation, the index of the only state in which it is legal, if there is one.
    needed_by_op: Vec<Option<usize>>,
    /// For each operation, the needed states that it may produce.
    produced_by_op: Vec<Vec<usize>>,
    /// For each state, the number of remaining operations that need it.
    consumers: Vec<usize>,
    /// For each state, the number of remaining operations that may produce it.
    producers: Vec<usize>,
}

/// Builds the counts for `ops`, and returns them with the index of each needed state.
pub(super) fn collect<M: Model>(
    model: &M,
    ops: &[Timed<M::Op>],
) -> (Needs, BTreeMap<M::State, usize>) {
    let mut indices: BTreeMap<M::State, usize> = BTreeMap::new();
    let mut needed_by_op = Vec::with_capacity(ops.len());
    for op in ops {
        let state = if op.end == End::Optional { None } else { model.needs(&op.op) };
        needed_by_op.push(state.map(|state| {
            let next = indices.len();
            *indices.entry(state).or_insert(next)
        }));
    }
    let mut needs = Needs {
        consumers: vec![0; indices.len()],
        producers: vec![0; indices.len()],
        produced_by_op: Vec::with_capacity(ops.len()),
        needed_by_op,
    };
    let produces: Vec<_> = ops.iter().map(|op| model.produces(&op.op)).collect();
    let unsure = produces.iter().filter(|produces| **produces == Produces::Some).count();
    let affordable = unsure.saturating_mul(indices.len()) <= CHECKS_MAX;
    for (op, produces) in ops.iter().zip(produces) {
        needs.produced_by_op.push(match produces {
            Produces::Nothing => Vec::new(),
            Produces::One(state) => indices.get(&state).copied().into_iter().collect(),
            Produces::Some if affordable => {
                let made = indices.iter().filter(|(state, _)| model.may_produce(&op.op, state));
                made.map(|(_, number)| *number).collect()
            }
            Produces::Some => Vec::new(),
        });
    }
    for op in 0..ops.len() {
        needs.put_back(op);
    }
    if !affordable {
        // Disable this pruning: an extra producer that is never taken keeps every state reachable.
        needs.producers.iter_mut().for_each(|producers| *producers += 1);
    }
    (needs, indices)
}

impl Needs {
    pub(super) fn take(&mut self, op: usize) {
        if let Some(state) = self.needed_by_op[op] {
            self.consumers[state] -= 1;
        }
        for state in &self.produced_by_op[op] {
            self.producers[*state] -= 1;
        }
    }

    pub(super) fn put_back(&mut self, op: usize) {
        if let Some(state) = self.needed_by_op[op] {
            self.consumers[state] += 1;
        }
        for state in &self.produced_by_op[op] {
            self.producers[*state] += 1;
        }
    }

    /// Whether a needed state became unreachable when `op` changed the state from `left` to `now`.
    /// Only `left`, and the states that `op` could have produced instead, need to be checked.
    pub(super) fn lost(&self, left: Option<usize>, op: usize, now: Option<usize>) -> bool {
        let mut states = self.produced_by_op[op].iter().copied().chain(left);
        states.any(|state| {
            Some(state) != now && self.consumers[state] > 0 && self.producers[state] == 0
        })
    }
}
