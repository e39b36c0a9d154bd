//! Pruning: shrinks a non-linearizable history by removing writes together with their dependents.
//!
//! Removing a write alone is unsound, because the reads that it explained would become wrong. But
//! let `F` be a set of operations such that every other operation is either blind (legal in any
//! state, always with the same result), or illegal in every state that `F` could produce. Then a
//! linearization of the whole history remains one without `F`: the last change before each
//! non-blind operation was not made by `F`, and by induction produced the same state. So if the
//! rest has no linearization, the whole has none. `F` is the closure of a few seed operations under
//! "could have observed".
//!
//! Caveat: an operation that is legal in almost any state, such as a failed condition or a length,
//! joins most closures. So pure operations are removed first, and the reply of a successful `DEL`
//! is dropped if the violation does not need it.

use super::{
    register::{ObservedOp, Register},
    search::{Model, Produces, Timed},
    shrink::{Item, SearchBudget},
};
use crate::command::{Command, Reply};

/// Limit on calls of [`could_observe`]. At the limit, the result so far is returned.
const COMPARISONS_MAX: usize = 10_000_000;

/// Removes groups of operations, with their observers, while `items` stay non-linearizable.
pub(super) fn prune(budget: &SearchBudget, items: Vec<Item>) -> Vec<Item> {
    let register = budget.register;
    let items = by_groups(items, |items, group| {
        let pure = |item: &Item| register.is_pure(&item.1.op);
        let rest = |(at, item): (usize, &Item)| (!group(at) || !pure(item)).then(|| item.clone());
        let rest: Vec<Item> = items.iter().enumerate().filter_map(rest).collect();
        (rest.len() < items.len() && budget.impossible(&rest)).then_some(rest)
    });
    let blinded: Vec<Item> = items.iter().map(drop_del_reply).collect();
    let items = if budget.impossible(&blinded) { blinded } else { items };
    let mut comparisons = 0;
    by_groups(items, |items, group| {
        if comparisons > COMPARISONS_MAX {
            return None;
        }
        let closure = closure(register, items, group, &mut comparisons);
        let rest = items.iter().zip(&closure).filter(|(_, inside)| !**inside);
        let rest: Vec<Item> = rest.map(|(item, _)| item.clone()).collect();
        budget.impossible(&rest).then_some(rest)
    })
}

/// Offers ever smaller groups of indices to `smaller`, which returns the remaining items if the
/// group can be removed.
fn by_groups(
    mut items: Vec<Item>,
    mut smaller: impl FnMut(&[Item], &dyn Fn(usize) -> bool) -> Option<Vec<Item>>,
) -> Vec<Item> {
    let mut size = items.len().div_ceil(2).max(1);
    loop {
        let mut at = 0;
        while at < items.len() {
            match smaller(&items, &|position| (at..at + size).contains(&position)) {
                Some(rest) => items = rest,
                None => at += size,
            }
        }
        if size == 1 {
            return items;
        }
        size = size.div_ceil(2);
    }
}

/// Drops the reply of a successful `DEL`, which makes the operation legal in every state.
fn drop_del_reply((index, op): &Item) -> Item {
    let mut op = op.clone();
    if let ObservedOp { command: Command::Del, reply: reply @ Some(Reply::Int(1)) } = &mut op.op {
        *reply = None;
    }
    (*index, op)
}

/// For each item, whether `seed` selects it, or it could have observed such an item, transitively.
fn closure(
    register: Register,
    items: &[Item],
    seed: impl Fn(usize) -> bool,
    comparisons: &mut usize,
) -> Vec<bool> {
    let mut inside: Vec<bool> = (0..items.len()).map(seed).collect();
    let mut fresh: Vec<&Item> =
        items.iter().zip(&inside).filter(|(_, inside)| **inside).map(|(item, _)| item).collect();
    while let Some((_, producer)) = fresh.pop() {
        let produces = register.produces(&producer.op);
        for (item, inside) in items.iter().zip(&mut inside).filter(|(_, inside)| !**inside) {
            *comparisons += 1;
            if could_observe(register, producer, &produces, &item.1) {
                *inside = true;
                fresh.push(item);
            }
        }
    }
    inside
}

/// Whether `op` could have observed a state that `producer` left.
fn could_observe(
    register: Register,
    producer: &Timed<ObservedOp>,
    produces: &Produces<<Register as Model>::State>,
    op: &Timed<ObservedOp>,
) -> bool {
    if register.is_blind(&op.op) {
        return false;
    }
    match produces {
        Produces::Nothing => false,
        Produces::One(state) => register.step(state, &op.op).is_some(),
        Produces::Some => {
            register.needs(&op.op).is_none_or(|state| register.may_produce(&producer.op, &state))
        }
    }
}
