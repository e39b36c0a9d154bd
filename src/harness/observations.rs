//! Observations: the changes of topics and remote actors, placed among the steps of entities.
//!
//! A topic's order is the stored one. A message joins the cut as early as causality allows: after
//! its publication, and after the message before it. It thus precedes all that its readers do.

use bytes::Bytes;
use serde::Serialize;
use simpledynamo_data::entity::topics;
use simpledynamo_protocol::{
    checker::{
        entities::SerialStep,
        entity_trace::HandlerRun,
        history::{History, Operation, Outcome},
    },
    command::{Command, Reply},
    record::Key,
};
use std::{
    any::{Any, type_name},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// JSON, or the reason why there is none.
pub(super) type ActorView = Result<String, String>;

/// Returns `None` for an actor of another type.
type ViewFunction = Arc<dyn Fn(&dyn Any) -> Option<ActorView> + Send + Sync>;

/// A name has two functions if the versions of the program use different types for it.
#[derive(Clone, Default)]
pub(super) struct ActorViews(Vec<(String, ViewFunction)>);

impl ActorViews {
    pub(super) fn add<A: Any, V: Serialize>(
        &mut self,
        name: &str,
        view: impl Fn(&A) -> V + Send + Sync + 'static,
    ) {
        let function: ViewFunction = Arc::new(move |actor: &dyn Any| {
            let json = serde_json::to_string(&view(actor.downcast_ref::<A>()?));
            Some(json.map_err(|why| format!("{} is not JSON: {why}", type_name::<V>())))
        });
        self.0.push((name.to_owned(), function));
    }

    pub(super) fn extend(&mut self, other: ActorViews) {
        self.0.extend(other.0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(known, _)| known == name)
    }

    pub(super) fn of(&self, name: &str, actor: &dyn Any) -> ActorView {
        let mut functions = self.0.iter().filter(|(known, _)| known == name);
        let view = functions.find_map(|(_, function)| function(actor));
        view.unwrap_or_else(|| Err("`Simulation::observe` names another type".to_owned()))
    }
}

#[derive(Clone)]
pub(super) struct Observation {
    /// In microseconds. It precedes the entities' steps of the same instant, which it may cause.
    pub(super) at: u64,
    pub(super) change: Change,
}

#[derive(Clone)]
pub(super) enum Change {
    Topic {
        key: Key,
        position: u64,
        json: Bytes,
    },
    /// An actor that has ended has no view.
    Actor {
        name: String,
        node: u32,
        view: Option<ActorView>,
    },
}

pub(super) struct Observations {
    pub(super) actors: Vec<Observation>,
    pub(super) topics: BTreeMap<Key, Vec<(u64, Bytes)>>,
    /// Includes the direct publications, which a [`History`] lacks.
    pub(super) operations: Vec<Operation>,
}

impl Observations {
    pub(super) fn in_order(self, history: &History, steps: &[SerialStep]) -> Vec<Observation> {
        let Observations { actors: mut all, topics, operations } = self;
        let runs = effective_runs(history, steps);
        for (key, messages) in topics {
            let mut times = publication_times(&key, &runs, &operations);
            let mut at = 0_u64;
            for (position, json) in messages {
                let published = times.get_mut(&json).and_then(Vec::pop);
                at = at.max(published.unwrap_or(0));
                all.push(Observation {
                    at,
                    change: Change::Topic { key: key.clone(), position, json },
                });
            }
        }
        all.sort_by_key(|observation| observation.at);
        all
    }
}

/// Returns one run for each message. The checker's order may omit a run that changes no state.
fn effective_runs<'a>(history: &'a History, steps: &[SerialStep]) -> Vec<&'a HandlerRun> {
    let Some(trace) = history.trace.as_deref() else { return Vec::new() };
    let mut runs = Vec::from_iter(steps.iter().filter_map(|step| trace.runs.get(step.run?)));
    let mut spans = BTreeSet::from_iter(runs.iter().map(|run| run.span));
    let stateless = trace.runs.iter().filter(|run| run.reply.is_ok() && !run.changes_state());
    runs.extend(stateless.filter(|run| spans.insert(run.span)));
    runs
}

/// Returns the times at which each JSON text was published to a topic, the earliest last.
fn publication_times(
    key: &Key,
    runs: &[&HandlerRun],
    operations: &[Operation],
) -> BTreeMap<Bytes, Vec<u64>> {
    let mut times: BTreeMap<Bytes, Vec<u64>> = BTreeMap::new();
    for run in runs {
        for message in run.caused.iter().filter(|message| message.to == *key) {
            let (_, json) = topics::retention_and_json(&message.body).unwrap_or_default();
            times.entry(json).or_default().push(run.at + 1);
        }
    }
    for operation in operations.iter().filter(|operation| operation.key == *key) {
        if matches!(operation.outcome, Outcome::Unknown | Outcome::Reply(Reply::Int(_)))
            && let Command::Call(call) = &operation.command
            && let Some([_, _, _, .., json]) = call.args().as_deref()
        {
            times.entry(json.clone()).or_default().push(operation.call);
        }
    }
    times.values_mut().for_each(|times| times.sort_unstable_by(|a, b| b.cmp(a)));
    times
}
