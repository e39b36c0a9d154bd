//! Shrinking: reduces a non-linearizable history to a minimal counterexample.
//!
//! No step can introduce a violation, so the result still proves the original one.
//!
//! 1. **Cut** the history to its shortest non-linearizable prefix. Operations that were still in
//!    flight become optional.
//! 2. **Prune** groups of operations that the others cannot have observed (module `prune`).
//! 3. **Relax** unneeded operations by delta debugging (Zeller & Hildebrandt, TSE '02): pure ones
//!    are dropped, and the others become optional. The violation needs all that stay required.
//! 4. **Keep** only those optional operations without which a required one would look superfluous,
//!    such as the unacknowledged write that explains the first of two contradictory reads.
//!
//! Caveat: each search has a limit, and so does their number. An undecided reduction is not made,
//! so the result may not be minimal. Increments and appends with unknown outcomes are the hardest
//! case, because they could have produced almost any value.

use super::{
    draw, prune,
    register::{ObservedOp, Register},
    search::{End, Model, SearchResult, Timed, search},
    timed,
};
use crate::{checker::history::Operation, record::Key};
use std::{cell::Cell, fmt};

/// Limit on the steps of one search: a fraction of a second.
const STEPS_MAX: usize = 20_000;

/// Limit on the number of searches while shrinking: about ten seconds in total.
const SEARCHES_MAX: usize = 1_000;

/// Limit on the steps of a search of a prefix. Only about a dozen prefixes are searched.
const PREFIX_STEPS_MAX: usize = 1_000_000;

/// A minimal non-linearizable part of a key's history. Displays as a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub key: Key,
    /// The counterexample, sorted by call time.
    pub operations: Vec<Operation>,
    /// The number of operations on this key in the whole history.
    pub of: usize,
    /// The end of the shortest non-linearizable prefix, in microseconds.
    pub at: u64,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "key {:?}: no order explains these {} of its {} operations (the others do not \
             matter)",
            self.key,
            self.operations.len(),
            self.of
        )?;
        f.write_str(&draw::timeline(&self.operations))
    }
}

/// An operation prepared for the search, with its index among the key's operations.
pub(super) type Item = (usize, Timed<ObservedOp>);

/// Shrinks the operations of one key, which must not be linearizable.
pub(super) fn shrink(register: Register, operations: &[&Operation]) -> Violation {
    let items: Vec<Item> = operations
        .iter()
        .enumerate()
        .filter_map(|(index, operation)| Some((index, timed(operation)?)))
        .collect();
    let budget = SearchBudget { register, searches: Cell::new(0) };
    let (at, items) = shortest_prefix(&budget, &items);
    let items = prune::prune(&budget, items);
    let (required, optional) =
        items.into_iter().partition::<Vec<Item>, _>(|(_, op)| op.end != End::Optional);
    let (required, optional) = relax(&budget, required, optional);
    let optional = keep_explanatory(&budget, &required, optional);
    let mut shown: Vec<usize> = required.iter().chain(&optional).map(|(index, _)| *index).collect();
    shown.sort_by_key(|index| operations.get(*index).map(|operation| operation.call));
    let shown = shown.iter().filter_map(|index| operations.get(*index));
    Violation {
        key: operations.first().map_or_else(|| Key::from(""), |operation| operation.key.clone()),
        operations: shown.map(|operation| (*operation).clone()).collect(),
        of: operations.len(),
        at,
    }
}

pub(super) struct SearchBudget {
    pub(super) register: Register,
    searches: Cell<usize>,
}

impl SearchBudget {
    /// Whether a search proves that `items` are not linearizable.
    pub(super) fn impossible<'a>(&self, items: impl IntoIterator<Item = &'a Item>) -> bool {
        if self.searches.get() >= SEARCHES_MAX {
            return false;
        }
        self.searches.set(self.searches.get() + 1);
        let ops: Vec<_> = items.into_iter().map(|(_, op)| op.clone()).collect();
        search(&self.register, &ops, STEPS_MAX) == SearchResult::Impossible
    }

    /// Like [`Self::impossible`], but limited by `PREFIX_STEPS_MAX`, and exempt from
    /// `SEARCHES_MAX`.
    fn impossible_prefix(&self, items: &[Item]) -> bool {
        let ops: Vec<_> = items.iter().map(|(_, op)| op.clone()).collect();
        search(&self.register, &ops, PREFIX_STEPS_MAX) == SearchResult::Impossible
    }
}

/// Finds the shortest non-linearizable prefix, and returns its end time and items. Every longer
/// prefix is non-linearizable too, which allows a binary search.
fn shortest_prefix(budget: &SearchBudget, items: &[Item]) -> (u64, Vec<Item>) {
    let mut ends: Vec<u64> = items
        .iter()
        .filter_map(|(_, op)| match op.end {
            End::By(end) => Some(end),
            End::Optional => None,
        })
        .collect();
    ends.sort_unstable();
    ends.dedup();
    let first = ends
        .partition_point(|end| !budget.impossible_prefix(&prefix(budget.register, items, *end)));
    // If no prefix could be decided, fall back to the whole history.
    let end = ends.get(first).copied().unwrap_or(u64::MAX);
    (end, prefix(budget.register, items, end))
}

/// Returns the operations called up to time `end`. Those still in flight then become optional.
fn prefix(register: Register, items: &[Item], end: u64) -> Vec<Item> {
    let begun = items.iter().filter(|(_, op)| op.call <= end);
    begun
        .filter_map(|item| match item.1.end {
            // Keep the reply: if the operation took effect before `end`, it had this reply.
            End::By(by) if by > end => {
                let (index, op) = item;
                let open = Timed { op: op.op.clone(), call: op.call, end: End::Optional };
                (!register.is_pure(&op.op)).then_some((*index, open))
            }
            End::By(_) | End::Optional => Some(item.clone()),
        })
        .collect()
}

/// Converts an operation to one with an unknown outcome. Returns `None` if it is read-only.
fn optional(register: Register, (index, op): &Item) -> Option<Item> {
    let forgotten = register.forget_reply(&op.op)?;
    Some((*index, Timed { op: forgotten, call: op.call, end: End::Optional }))
}

/// Drops or makes optional the operations that the violation does not need (step 3). Returns the
/// required and the optional operations.
fn relax(
    budget: &SearchBudget,
    mut required: Vec<Item>,
    mut relaxed_ops: Vec<Item>,
) -> (Vec<Item>, Vec<Item>) {
    let register = budget.register;
    // Try to drop reads first: a write and a read are a clearer counterexample than two reads.
    required.sort_by_key(|(_, op)| !register.is_pure(&op.op));
    let mut group = required.len().div_ceil(2).max(1);
    loop {
        let (mut at, before) = (0, required.len());
        while at < required.len() {
            let end = (at + group).min(required.len());
            let (out, rest): (Vec<_>, Vec<_>) =
                required.iter().enumerate().partition(|(i, _)| (at..end).contains(i));
            let out: Vec<Item> =
                out.into_iter().filter_map(|(_, item)| optional(register, item)).collect();
            let rest: Vec<Item> = rest.into_iter().map(|(_, item)| item.clone()).collect();
            if budget.impossible(rest.iter().chain(&out).chain(&relaxed_ops)) {
                required = rest;
                relaxed_ops.extend(out);
            } else {
                at = end;
            }
        }
        // Relaxing one operation can make another unneeded, so repeat until nothing changes.
        if group == 1 && required.len() == before {
            return (required, relaxed_ops);
        }
        group = group.div_ceil(2);
    }
}

/// Keeps only those unknown-outcome operations that explain the counterexample: without them, one
/// of the `required` operations would look irrelevant to the violation (step 4).
fn keep_explanatory(
    budget: &SearchBudget,
    required: &[Item],
    mut relaxed_ops: Vec<Item>,
) -> Vec<Item> {
    let all_needed = |relaxed_ops: &[Item]| {
        (0..required.len()).all(|left_out| {
            let others = required.iter().enumerate().filter(|(i, _)| *i != left_out);
            let relaxed = required.get(left_out).and_then(|item| optional(budget.register, item));
            let ops = others.map(|(_, item)| item).chain(&relaxed).chain(relaxed_ops);
            !budget.impossible(ops)
        })
    };
    let mut group = relaxed_ops.len().max(1);
    loop {
        let mut at = 0;
        while at < relaxed_ops.len() {
            let end = (at + group).min(relaxed_ops.len());
            let mut rest = relaxed_ops.clone();
            rest.drain(at..end);
            if all_needed(&rest) {
                relaxed_ops = rest;
            } else {
                at = end;
            }
        }
        if group == 1 {
            return relaxed_ops;
        }
        group = group.div_ceil(2);
    }
}
