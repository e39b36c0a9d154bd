//! Linearizability checker for entities, whose model is the recorded runs of their handlers.
//!
//! An entity's replies depend on more than its clients' messages: on other entities, timers, jobs
//! and the clock. The checker therefore does not run the handlers as a model. It searches
//! for an order of all messages in which each takes effect at most once, through one of
//! its recorded runs, and each run starts from the state that the previous one has left.
//!
//! A lost message leaves a required run without a place in that order. A doubled message leaves a
//! state that no order reaches. Determinism is checked separately.

mod determinism;
mod explain;
mod messages;
mod order;

pub use explain::{describe_operation, describe_run, describe_state};
pub(super) use messages::is_for_entities;

use self::{
    messages::{Choices, EntityMessages},
    order::{OrderResult, OrderStep},
};
use super::{
    entity_trace::{EntityState, EntityTrace},
    history::{History, Outcome},
};
use crate::{command::Reply, record::Key};
use simpledynamo_data::{
    entity::{self, DeliveryKind},
    types::tables::MemoryTables,
};
use std::collections::{BTreeMap, BTreeSet};

/// Limit on the configurations that all searches of one history visit: a few seconds.
const CONFIGURATIONS_MAX: usize = 2_000_000;

/// Why the entities of a history did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntityFinding {
    /// The entity is not linearizable. The text explains why.
    Wrong(Key, String),
    /// A handler of the entity is not deterministic. The text shows two of its results.
    Nondeterministic(Key, String),
    /// The search reached its limit.
    Undecided(Key),
}

/// One step of a serial order of all entities' messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SerialStep {
    /// Microseconds since the start of the history.
    pub at: u64,
    pub key: Key,
    /// The state after the step.
    pub state: EntityState,
    pub tables: MemoryTables,
    /// The index of the handler's run in the trace. `None` if the entity was deleted or expired.
    pub run: Option<usize>,
    /// False if the next step belongs to the same atomic call.
    pub is_complete: bool,
}

type Orders = BTreeMap<Key, Vec<OrderStep>>;

/// Returns a serial order of the messages that took effect. The states after each complete step
/// are a consistent cut.
///
/// # Errors
/// No order exists, a handler is not deterministic, or the search gave up.
pub fn serialize(history: &History, trace: &EntityTrace) -> Result<Vec<SerialStep>, EntityFinding> {
    determinism::check(history.entities, &trace.runs)?;
    let mut budget = CONFIGURATIONS_MAX;
    let (messages, orders) = solve(history, trace, &mut Choices::default(), &mut budget)?;
    Ok(merge(&messages, &orders, trace))
}

/// Orders each entity's messages. An atomic call with an unknown outcome must take effect at all of
/// its entities or at none. If the orders disagree on one, both `choices` are tried.
fn solve(
    history: &History,
    trace: &EntityTrace,
    choices: &mut Choices,
    budget: &mut usize,
) -> Result<(EntityMessages, Orders), EntityFinding> {
    let messages = EntityMessages::collect(history, trace, choices);
    let mut orders = Orders::new();
    for (key, ops) in &messages.by_entity {
        match order::search(ops, &trace.runs, budget) {
            OrderResult::Found(steps) => drop(orders.insert(key.clone(), steps)),
            OrderResult::GaveUp => return Err(EntityFinding::Undecided(key.clone())),
            OrderResult::Impossible(dead_end) => {
                let repeated = messages.repeated.get(key).map_or(&[][..], Vec::as_slice);
                // Choices in ascending order give each combination once.
                let chosen = ops.iter().filter_map(|op| op.operation);
                let last = chosen.filter(|it| choices.stale_attempts.contains_key(it)).max();
                for operation in repeated.iter().filter(|it| Some(**it) >= last) {
                    let mut other = choices.clone();
                    *other.stale_attempts.entry(*operation).or_default() += 1;
                    match solve(history, trace, &mut other, budget) {
                        Err(EntityFinding::Wrong(wrong, _)) if wrong == *key => {}
                        result => return result,
                    }
                }
                let text = explain::dead_end(history, trace, key, ops, &dead_end);
                return Err(EntityFinding::Wrong(key.clone(), text));
            }
        }
    }
    let taken = orders.values().flatten().filter_map(|step| match step {
        OrderStep::Run { run, .. } => Some(*run),
        OrderStep::Read { .. } | OrderStep::Delete { .. } | OrderStep::Expire { .. } => None,
    });
    let taken: BTreeSet<usize> = taken.collect();
    let torn = messages.atomic.iter().find(|(_, runs)| {
        let count = runs.iter().filter(|run| taken.contains(run)).count();
        count > 0 && count < runs.len()
    });
    let Some((&operation, _)) = torn else { return Ok((messages, orders)) };
    choices.effects.insert(operation, true);
    let result = solve(history, trace, choices, budget).or_else(|finding| match finding {
        EntityFinding::Wrong(..) => {
            choices.effects.insert(operation, false);
            solve(history, trace, choices, budget)
        }
        EntityFinding::Nondeterministic(..) | EntityFinding::Undecided(_) => Err(finding),
    });
    choices.effects.remove(&operation);
    result
}

/// Merges the entities' orders by the time of the runs. That order respects causes, because a
/// message is delivered only after its sender's run has committed.
fn merge(messages: &EntityMessages, orders: &Orders, trace: &EntityTrace) -> Vec<SerialStep> {
    let mut merged = Vec::new();
    for (key, steps) in orders {
        let ops = messages.by_entity.get(key).map_or(&[][..], Vec::as_slice);
        // The position and the wall clock of the last change.
        let (mut last, mut last_now) = ((0, 0), 0);
        let mut own: Vec<((u64, usize), SerialStep)> = Vec::new();
        for step in steps {
            let (position, index) = match *step {
                OrderStep::Read { .. } => continue,
                OrderStep::Run { run: index, .. } => {
                    let Some(run) = trace.runs.get(index) else { continue };
                    if run.changes_state() {
                        (last, last_now) = ((run.at, index), run.now);
                    }
                    ((run.at, index), Some(index))
                }
                OrderStep::Delete { op } => {
                    (last.max((ops.get(op).map_or(0, |op| op.call), 0)), None)
                }
                OrderStep::Expire { at } => {
                    let after = at.saturating_sub(last_now).saturating_mul(1_000);
                    (last.max((last.0.saturating_add(after), 0)), None)
                }
            };
            last = if index.is_none() { position } else { last };
            let step = SerialStep {
                at: position.0,
                key: key.clone(),
                state: None,
                tables: MemoryTables::default(),
                run: index,
                is_complete: true,
            };
            own.push((position, step));
        }
        // The clocks differ, so an expiry may seem to follow the next run.
        let mut next = (trace.end, usize::MAX);
        for (position, step) in own.iter_mut().rev() {
            let run = step.run.and_then(|run| trace.runs.get(run));
            if run.is_none_or(|run| run.changes_state()) {
                next = next.min(*position);
                (*position, step.at) = (next, next.0);
            }
        }
        merged.extend(own);
    }
    merged.sort_by_key(|(position, _)| *position);
    let mut states: BTreeMap<Key, (EntityState, MemoryTables)> = BTreeMap::new();
    let mut steps: Vec<_> = merged.into_iter().map(|(_, step)| step).collect();
    let all_but_last = messages.atomic.values().flat_map(|runs| runs.iter().rev().skip(1));
    let unfinished: BTreeSet<usize> = all_but_last.copied().collect();
    let mut is_inside_call = false;
    for step in &mut steps {
        let (state, tables) = states.entry(step.key.clone()).or_default();
        match step.run.and_then(|run| trace.runs.get(run)) {
            Some(run) if run.changes_state() => {
                state.clone_from(&run.after);
                run.change_tables(tables);
            }
            Some(_) => {}
            None => (*state, *tables) = Default::default(),
        }
        step.state.clone_from(state);
        step.tables.clone_from(tables);
        let continues = |run| unfinished.contains(&run);
        is_inside_call = step.run.map_or(is_inside_call, continues);
        step.is_complete = !is_inside_call;
    }
    steps
}

/// Explains why the history proves nothing about its entities: clients have sent asks, or only
/// looks, and none was handled.
#[must_use]
pub fn emptiness(history: &History) -> Option<String> {
    let of_kind = |kind: DeliveryKind| {
        let sent = history.operations.iter().filter(move |operation| {
            entity::invocations(&operation.command)
                .iter()
                .any(|it| it.kind == kind && it.message != entity::producer::CANCEL)
        });
        Some(sent.collect::<Vec<_>>()).filter(|sent| !sent.is_empty())
    };
    let sent = of_kind(DeliveryKind::Ask).or_else(|| of_kind(DeliveryKind::Look))?;
    let mut outcomes = sent.iter().map(|operation| &operation.outcome);
    if outcomes.any(|it| matches!(it, Outcome::Reply(reply) if !matches!(reply, Reply::Error(_)))) {
        return None;
    }
    let refused = sent.iter().find(|operation| matches!(operation.outcome, Outcome::Reply(_)));
    let example = refused.or(sent.first())?;
    let is_known = |(name, _)| history.entities.find(name).is_some();
    let is_unregistered = !entity::names(&example.key).is_some_and(is_known);
    let hint = if is_unregistered { "\nIs its type registered with the nodes?" } else { "" };
    let (count, example) = (sent.len(), describe_operation(history.entities, example));
    Some(format!(
        "none of {count} messages to entities was handled, for example:\n  {example}{hint}"
    ))
}
