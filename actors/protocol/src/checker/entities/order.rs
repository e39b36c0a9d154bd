//! Linearization search for one entity, over the recorded runs of its handlers.
//!
//! The search is depth-first and visits no configuration twice, like the one for registers.
//! It differs in two ways. A message has several possible transitions, one for each recorded run,
//! and takes at most one. And the runs that change the state must be taken in the order in which
//! they ran, because each has read the result of the one before.
//!
//! A run sees only a part of its entity's tables. The search therefore keeps all rows in a map, and
//! takes a run only if that map gives the same answers to its queries.

#![expect(
    clippy::indexing_slicing,
    reason = "all indices come from the lengths of the indexed vectors"
)]

use crate::checker::entity_trace::{EntityState, HandlerRun};
use bytes::Bytes;
use simpledynamo_data::{entity::SpanId, types::tables::MemoryTables, value::WallMillis};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// How long an entity remembers an idempotency id, in milliseconds.
const IDEMPOTENCY_MILLIS: WallMillis = 3_600_000;

/// Something that happened to the entity, or may have.
#[derive(Clone, Debug)]
pub(super) struct EntityOp {
    pub(super) call: u64,
    /// The time by which the operation has taken effect. `None` if it is optional.
    pub(super) end: Option<u64>,
    pub(super) action: EntityAction,
    /// The index of the client's operation in the history.
    pub(super) operation: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) enum EntityAction {
    Message {
        /// The runs for this message that agree with `reply`.
        runs: Vec<usize>,
        /// The reply that the caller got.
        reply: Option<Bytes>,
        /// The idempotency id, if another message has it too.
        once: Option<Bytes>,
    },
    /// A message that has left its sender's outbox, and for which no handler has run.
    Vanished(SpanId),
    Delete,
    /// Reads the whole state, as the replicas hold it at the end or as an atomic call finds it.
    /// The tables are compared if they are known.
    Stored(EntityState, Option<MemoryTables>),
}

/// One step of a linearization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrderStep {
    Run {
        op: usize,
        run: usize,
    },
    /// The operation changed nothing and ran no handler.
    Read {
        op: usize,
    },
    Delete {
        op: usize,
    },
    Expire {
        at: WallMillis,
    },
}

pub(super) enum OrderResult {
    Found(Vec<OrderStep>),
    Impossible(DeadEnd),
    GaveUp,
}

/// The longest order that the search has found.
#[derive(Default)]
pub(super) struct DeadEnd {
    pub(super) steps: Vec<OrderStep>,
    pub(super) state: EntityState,
    pub(super) tables: MemoryTables,
    /// The required operation that ends first among those that remain.
    pub(super) blocked: usize,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct OrderConfig {
    /// All required operations before this position in `OrderSearch::required` are taken.
    floor: usize,
    /// The other operations that are taken, as far as they could be taken again.
    taken: BTreeSet<usize>,
    state: EntityState,
    /// The last run that changed the state.
    last: Option<usize>,
    ends_at: Option<WallMillis>,
    /// For each idempotency id, the run that handled it, and whether the entity has ended since.
    ids: Rc<BTreeMap<Bytes, (usize, bool)>>,
    /// Last, because it is the most expensive to compare.
    tables: MemoryTables,
}

struct OrderSearch<'a> {
    ops: &'a [EntityOp],
    runs: &'a [HandlerRun],
    /// Sorted by call time.
    required: Vec<usize>,
    optional: Vec<usize>,
}

/// Searches for an order of `ops`. `budget` is the number of configurations that may be visited.
pub(super) fn search(ops: &[EntityOp], runs: &[HandlerRun], budget: &mut usize) -> OrderResult {
    let (mut required, optional): (Vec<_>, _) =
        (0..ops.len()).partition(|op| ops[*op].end.is_some());
    required.sort_by_key(|op| ops[*op].call);
    let search = OrderSearch { ops, runs, required, optional };
    // The search tree: each step with the index of the step before it.
    let mut tree: Vec<(OrderStep, Option<usize>)> = Vec::new();
    let path = |tree: &[(OrderStep, Option<usize>)], leaf: Option<usize>| {
        let nodes = std::iter::successors(leaf, |node| tree[*node].1);
        let mut steps: Vec<_> = nodes.map(|node| tree[node].0).collect();
        steps.reverse();
        steps
    };
    let mut visited = BTreeSet::new();
    let mut stack = vec![(OrderConfig::default(), None, 0)];
    let mut deepest = (0, None, DeadEnd::default());
    while let Some((config, node, depth)) = stack.pop() {
        let open = search.open(&config);
        let Some(blocked) = open.iter().copied().min_by_key(|op| ops[*op].end) else {
            return OrderResult::Found(path(&tree, node));
        };
        let Some(left) = budget.checked_sub(1) else { return OrderResult::GaveUp };
        *budget = left;
        if open.iter().any(|op| search.is_overtaken(&config, *op)) {
            continue;
        }
        if depth >= deepest.0 {
            let state = config.state.clone();
            let tables = config.tables.clone();
            deepest = (depth, node, DeadEnd { steps: Vec::new(), state, tables, blocked });
        }
        for step in search.steps(&config, &open, blocked).into_iter().rev() {
            let next = search.after(&config, step);
            if visited.insert(next.clone()) {
                tree.push((step, node));
                let is_progress = !matches!(step, OrderStep::Expire { .. });
                stack.push((next, Some(tree.len() - 1), depth + usize::from(is_progress)));
            }
        }
    }
    OrderResult::Impossible(DeadEnd { steps: path(&tree, deepest.1), ..deepest.2 })
}

impl OrderSearch<'_> {
    /// Returns the required operations that may come next in real time.
    fn open(&self, config: &OrderConfig) -> Vec<usize> {
        let (mut open, mut horizon) = (Vec::new(), u64::MAX);
        for op in self.required[config.floor..].iter().filter(|op| !config.taken.contains(op)) {
            if self.ops[*op].call > horizon {
                break;
            }
            horizon = horizon.min(self.ops[*op].end.unwrap_or(u64::MAX));
            open.push(*op);
        }
        open
    }

    /// Returns the possible next steps, the earliest run first.
    fn steps(&self, config: &OrderConfig, open: &[usize], first_to_end: usize) -> Vec<OrderStep> {
        let mut steps = Vec::new();
        for op in open {
            let own = self.steps_of(config, *op);
            // An operation that cannot change the state is taken as soon as it is legal.
            if let Some(step) = own.first().filter(|_| self.is_pure(*op)) {
                return vec![*step];
            }
            steps.extend(own);
        }
        let horizon = self.ops[first_to_end].end.unwrap_or(u64::MAX);
        for op in &self.optional {
            if self.ops[*op].call <= horizon && !config.taken.contains(op) && !self.is_pure(*op) {
                let own = self.steps_of(config, *op).into_iter();
                steps.extend(own.filter(|step| match step {
                    OrderStep::Run { run, .. } => self.has_effect(*op, *run),
                    OrderStep::Delete { .. } => config.state.is_some(),
                    OrderStep::Read { .. } | OrderStep::Expire { .. } => false,
                }));
            }
        }
        steps.extend(config.ends_at.map(|at| OrderStep::Expire { at }));
        steps.sort_by_key(|step| match step {
            OrderStep::Read { .. } => 0,
            OrderStep::Run { run, .. } => *run,
            OrderStep::Delete { .. } | OrderStep::Expire { .. } => usize::MAX,
        });
        steps
    }

    fn steps_of(&self, config: &OrderConfig, op: usize) -> Vec<OrderStep> {
        let (runs, reply, once) = match &self.ops[op].action {
            EntityAction::Message { runs, reply, once } => (runs, reply, once),
            EntityAction::Vanished(_) => return Vec::new(),
            EntityAction::Delete => return vec![OrderStep::Delete { op }],
            EntityAction::Stored(state, tables) => {
                let is_equal =
                    *state == config.state && tables.as_ref().is_none_or(|it| *it == config.tables);
                return Vec::from_iter(is_equal.then_some(OrderStep::Read { op }));
            }
        };
        let first = once.as_ref().and_then(|id| config.ids.get(id));
        let first = first.map(|(run, has_ended)| (&self.runs[*run], *has_ended));
        let is_legal = |index: &usize| {
            let run = &self.runs[*index];
            let is_repetition = first.is_some_and(|(first, has_ended)| {
                !has_ended && run.reply.is_ok() && run.now < first.now + IDEMPOTENCY_MILLIS
            });
            run.before == config.state
                && (!run.changes_state() || Some(*index) > config.last)
                && !is_repetition
                && config.tables.agrees(run.loaded.as_deref())
        };
        let repeats = first.is_some_and(|(first, _)| first.reply.as_ref().ok() == reply.as_ref());
        let handled = runs.iter().copied().filter(is_legal).map(|run| OrderStep::Run { op, run });
        handled.chain(repeats.then_some(OrderStep::Read { op })).collect()
    }

    /// Whether a later run has been taken than all runs of this message, which then has no place.
    fn is_overtaken(&self, config: &OrderConfig, op: usize) -> bool {
        let EntityAction::Message { runs, once: None, .. } = &self.ops[op].action else {
            return false;
        };
        let is_past = |run: &usize| Some(*run) < config.last && self.runs[*run].changes_state();
        !runs.is_empty() && runs.iter().all(is_past)
    }

    fn has_effect(&self, op: usize, run: usize) -> bool {
        let has_id = matches!(self.ops[op].action, EntityAction::Message { once: Some(_), .. });
        self.runs[run].changes_state() || (has_id && self.runs[run].reply.is_ok())
    }

    fn is_pure(&self, op: usize) -> bool {
        match &self.ops[op].action {
            EntityAction::Message { runs, .. } => !runs.iter().any(|run| self.has_effect(op, *run)),
            EntityAction::Delete => false,
            EntityAction::Vanished(_) | EntityAction::Stored(..) => true,
        }
    }

    fn after(&self, config: &OrderConfig, step: OrderStep) -> OrderConfig {
        let mut next = config.clone();
        match step {
            OrderStep::Run { op, run: index } => {
                let run = &self.runs[index];
                next.taken.insert(op);
                if run.changes_state() {
                    (next.state, next.last) = (run.after.clone(), Some(index));
                    next.ends_at = run.ends_at.or(next.ends_at);
                    run.change_tables(&mut next.tables);
                }
                if let EntityAction::Message { once: Some(id), .. } = &self.ops[op].action
                    && run.reply.is_ok()
                {
                    Rc::make_mut(&mut next.ids).insert(id.clone(), (index, false));
                }
            }
            OrderStep::Read { op } => drop(next.taken.insert(op)),
            OrderStep::Delete { op } => {
                next.taken.insert(op);
                next.state = None;
            }
            OrderStep::Expire { .. } => next.state = None,
        }
        if next.state.is_none() {
            next.ends_at = None;
            next.tables = MemoryTables::default();
            Rc::make_mut(&mut next.ids).values_mut().for_each(|(_, has_ended)| *has_ended = true);
        }
        while self.required.get(next.floor).is_some_and(|op| next.taken.remove(op)) {
            next.floor += 1;
        }
        // Forgetting the optional messages that cannot be taken again merges configurations.
        let last = next.last;
        next.taken.retain(|op| match &self.ops[*op] {
            EntityOp {
                end: None, action: EntityAction::Message { runs, once: None, .. }, ..
            } => runs.last().copied() > last,
            _ => true,
        });
        next
    }
}
