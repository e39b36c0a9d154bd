//! Linearizability check for a key whose values expire.
//!
//! A history does not record the coordinator's clock. So the model's state is the set of all
//! possible contents, and each operation is tried at every time that its coordinator's clock may
//! have shown between call and return, including skew.
//!
//! Caveat: a set of contents defeats the search's pruning rules, so this scales only to a few
//! hundred operations per key. [`super::check`] reports such keys as unchecked.

use super::{
    VALUE_BYTES_MAX,
    search::{End, Model, Produces, SearchResult, Timed, search},
};
use crate::{
    checker::history::{Operation, Outcome},
    command::{Command, Context, Expiry, Reply, apply},
    record::{Datum, Value},
    time::WallMillis,
};
use std::collections::BTreeSet;

const LIMIT: usize = 1_000_000;

#[derive(PartialEq)]
struct ClockedOp {
    command: Command,
    reply: Option<Reply>,
    /// The earliest and latest wall-clock time at which the operation may have run, in ms.
    from: u64,
    to: u64,
}

type Contents = Option<(Value, Option<u64>)>;

struct Expiring;

impl Model for Expiring {
    type Op = ClockedOp;
    type State = BTreeSet<Contents>;

    fn initial(&self) -> Self::State {
        BTreeSet::from([None])
    }

    fn step(&self, state: &Self::State, op: &ClockedOp) -> Option<Self::State> {
        let mut next = BTreeSet::new();
        for contents in state {
            let old_expiry = contents.as_ref().and_then(|(_, at)| *at);
            let new_expiry = match op.command {
                Command::Set { expiry: Expiry::At(at), .. } => Some(at),
                _ => None,
            };
            // Only whether an expiry has passed matters, so try one time on each side of it.
            let edges = [old_expiry, new_expiry].into_iter().flatten().flat_map(|at| [at - 1, at]);
            let walls = edges.chain([op.from, op.to]).filter(|at| (op.from..=op.to).contains(at));
            next.extend(walls.filter_map(|wall| contents_after(contents, op, wall)));
        }
        (!next.is_empty()).then_some(next)
    }

    // These conservative answers disable the search's pruning rules.

    fn is_pure(&self, _: &ClockedOp) -> bool {
        false
    }

    fn needs(&self, _: &ClockedOp) -> Option<Self::State> {
        None
    }

    fn is_blind(&self, _: &ClockedOp) -> bool {
        false
    }

    fn produces(&self, _: &ClockedOp) -> Produces<Self::State> {
        Produces::Some
    }

    fn may_produce(&self, _: &ClockedOp, _: &Self::State) -> bool {
        true
    }
}

fn contents_after(contents: &Contents, op: &ClockedOp, wall: u64) -> Option<Contents> {
    let datum = contents
        .as_ref()
        .map(|(value, expires_at)| Datum::Live { value: value.clone(), expires_at: *expires_at });
    let context = Context::new(wall, VALUE_BYTES_MAX);
    let applied = apply(&op.command, datum.as_ref(), context);
    if op.reply.as_ref().is_some_and(|reply| *reply != applied.reply) {
        return None;
    }
    Some(match applied.next {
        Some(Datum::Live { value, expires_at }) => Some((value, expires_at)),
        // These histories contain no collections or transactions.
        Some(
            Datum::Tombstone { .. } | Datum::Packed { .. } | Datum::Locked(_) | Datum::Paged { .. },
        ) => None,
        None => contents.clone(),
    })
}

/// Whether the operations of one key are linearizable, or `None` if the search reached its limit.
/// `wall_range` maps a time of the history to the earliest and latest time that any node's wall
/// clock may have shown then.
pub fn is_linearizable<'a>(
    operations: impl Iterator<Item = &'a Operation>,
    wall_range: impl Fn(u64) -> (WallMillis, WallMillis),
) -> Option<bool> {
    let timed: Vec<_> = operations
        .filter_map(|operation| {
            let (reply, end) = match &operation.outcome {
                Outcome::NotApplied => return None,
                Outcome::Unknown if operation.command.is_read() => return None,
                Outcome::Unknown => (None, End::Optional),
                Outcome::Reply(reply) => (Some(reply.clone()), End::By(operation.returned?)),
            };
            let to = match end {
                End::By(at) => wall_range(at).1,
                End::Optional => WallMillis::MAX,
            };
            let command = operation.command.clone();
            let op = ClockedOp { command, reply, from: wall_range(operation.call).0, to };
            Some(Timed { op, call: operation.call, end })
        })
        .collect();
    match search(&Expiring, &timed, LIMIT) {
        SearchResult::Order(_) => Some(true),
        SearchResult::Impossible => Some(false),
        SearchResult::GaveUp => None,
    }
}
