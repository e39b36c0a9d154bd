//! Snapshots: the typed states of all entities, topics and remote actors at a consistent cut.

use super::observations::{ActorView, Change, Observation};
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{
    self, Entity, EntityTypes, Topic,
    testing::Tables,
    workflow::{Run, RunState, RunStatus, Workflow, is_workflow},
};
use simpledynamo_data::entity::{EntitySnapshot, names};
use simpledynamo_protocol::{
    checker::{
        entities::{SerialStep, describe_state},
        entity_trace::VersionedState,
    },
    record::Key,
};
use std::{collections::BTreeMap, fmt};

/// The most messages of one topic that a report shows.
const MESSAGES_SHOWN: usize = 10;
/// The most characters of one message or view in a report.
const CHARS_MAX: usize = 200;

/// The states and tables of all entities at one instant. An atomic call has changed all of its entities or
/// none, and a message has been handled only if its sender's change is included. The topics and
/// the observed remote actors are part of the same cut.
#[derive(Clone)]
pub struct Entities {
    types: EntityTypes,
    states: BTreeMap<Key, VersionedState>,
    tables: BTreeMap<Key, Tables>,
    /// The last state of each run that has expired, which a simulation reaches by skipping time.
    expired_runs: BTreeMap<Key, VersionedState>,
    /// Positions and JSON.
    topics: BTreeMap<Key, Vec<(u64, Bytes)>>,
    /// By name and node.
    actors: BTreeMap<String, BTreeMap<u32, ActorView>>,
}

impl Entities {
    pub(super) fn after(types: EntityTypes, steps: &[SerialStep]) -> Entities {
        let mut entities = Entities {
            types,
            states: BTreeMap::new(),
            tables: BTreeMap::new(),
            expired_runs: BTreeMap::new(),
            topics: BTreeMap::new(),
            actors: BTreeMap::new(),
        };
        for step in steps {
            entities.apply(step);
        }
        entities
    }

    /// Returns whether the step has changed a state or a row.
    pub(super) fn apply(&mut self, SerialStep { key, state, tables, .. }: &SerialStep) -> bool {
        let before = match state {
            Some(state) => self.states.insert(key.clone(), state.clone()),
            None => self.states.remove(key),
        };
        if let (None, Some(last), true) = (state, &before, self.is_run(key)) {
            self.expired_runs.insert(key.clone(), last.clone());
        }
        let old_tables = self.tables.insert(key.clone(), Tables(tables.clone()));
        before != *state || old_tables.unwrap_or_default().0 != *tables
    }

    fn is_run(&self, key: &Key) -> bool {
        names(key).and_then(|(name, _)| self.types.find(name)).is_some_and(is_workflow)
    }

    /// The key and the cause of a run that is stuck.
    pub(super) fn stuck_run(&self) -> Option<String> {
        self.states.iter().filter(|(key, _)| self.is_run(key)).find_map(|(key, state)| {
            Some(format!("{key}: {}", entity::decode::<RunState>(state).ok()?.stuck_cause()?))
        })
    }

    pub(super) fn states(&self) -> &BTreeMap<Key, VersionedState> {
        &self.states
    }

    /// Lets conditions ask for an actor before its first start.
    pub(super) fn declare_actors(&mut self, observations: &[Observation]) {
        for observation in observations {
            if let Change::Actor { name, .. } = &observation.change {
                self.actors.entry(name.clone()).or_default();
            }
        }
    }

    pub(super) fn observe(&mut self, change: Change) {
        match change {
            Change::Topic { key, position, json } => {
                self.topics.entry(key).or_default().push((position, json));
            }
            Change::Actor { name, node, view } => {
                let instances = self.actors.entry(name).or_default();
                instances.remove(&node);
                instances.extend(view.map(|view| (node, view)));
            }
        }
    }

    /// Lists the topics and the remote actors. Each line starts with a line break.
    pub(super) fn describe_observed(&self) -> String {
        let mut lines = Vec::new();
        for (key, messages) in &self.topics {
            for (position, json) in messages.iter().rev().take(MESSAGES_SHOWN).rev() {
                let json = String::from_utf8_lossy(json);
                lines.push(format!("\n  {key} at {position}  {json:.CHARS_MAX$}"));
            }
        }
        for (name, instances) in &self.actors {
            for (node, view) in instances {
                let (Ok(text) | Err(text)) = view;
                lines.push(format!("\n  {node}/{name}  {text:.CHARS_MAX$}"));
            }
        }
        lines.concat()
    }

    /// Returns an entity's state, which is the default if the entity does not exist.
    ///
    /// # Panics
    /// If the type is not registered, or the state is not an `E`.
    #[must_use]
    pub fn get<E: Entity>(&self, name: &str) -> E {
        self.assert_registered::<E>();
        self.states.get(&entity::key::<E>(name)).map_or_else(E::default, decode)
    }

    /// Returns an entity's tables, which are empty if the entity does not exist.
    ///
    /// # Panics
    /// If the type is not registered.
    #[must_use]
    pub fn tables<E: Entity>(&self, name: &str) -> Tables {
        self.assert_registered::<E>();
        self.tables.get(&entity::key::<E>(name)).cloned().unwrap_or_default()
    }

    /// Returns the existing entities of a type by name.
    ///
    /// # Panics
    /// If the type is not registered, or a state is not an `E`.
    #[must_use]
    pub fn all<E: Entity>(&self) -> BTreeMap<String, E> {
        self.assert_registered::<E>();
        let of_type = self.states.iter().filter_map(|(key, state)| {
            let (_, name) = names(key).filter(|(type_name, _)| *type_name == E::NAME)?;
            Some((name.to_owned(), decode(state)))
        });
        of_type.collect()
    }

    /// Returns the started runs of a workflow by key, also those whose retention has passed.
    ///
    /// # Panics
    /// If the workflow is not registered.
    #[must_use]
    pub fn runs<W: Workflow>(&self) -> BTreeMap<String, Run<W>> {
        self.assert_registered::<Run<W>>();
        let runs = self.expired_runs.iter().chain(&self.states).filter_map(|(key, state)| {
            let (_, name) = names(key).filter(|(workflow, _)| *workflow == W::NAME)?;
            Some((name.to_owned(), decode::<Run<W>>(state)))
        });
        runs.filter(|(_, run)| run.status() != RunStatus::NotStarted).collect()
    }

    /// Returns a topic's messages in their order. The first has position 1.
    ///
    /// # Panics
    /// If a message is not an `M`, or the run has exceeded the topic's retention.
    #[must_use]
    pub fn topic<M: Serialize + DeserializeOwned>(&self, topic: Topic<M>, name: &str) -> Vec<M> {
        let key = topic.key(name);
        let messages = self.topics.get(&key).into_iter().flatten().zip(1_u64..);
        let decoded = messages.map(|((position, json), expected)| {
            assert!(
                *position == expected,
                "{key} has dropped message {expected}: raise its retention"
            );
            serde_json::from_slice::<M>(json).unwrap_or_else(|why| {
                panic!("message {position} of {key} cannot be decoded: {why}")
            })
        });
        decoded.collect()
    }

    /// Returns the [view](super::Simulation::observe) of each running remote actor with this name,
    /// by node. An actor at a paused node counts as running.
    ///
    /// # Panics
    /// If no observed actor has this name, or a view is not a `V`.
    #[must_use]
    pub fn actors<V: DeserializeOwned>(&self, name: &str) -> BTreeMap<u32, V> {
        let Some(instances) = self.actors.get(name) else {
            panic!("no actor {name:?} was observed: see `Simulation::observe`")
        };
        let decoded = instances.iter().map(|(node, view)| {
            let view = view
                .clone()
                .and_then(|json| serde_json::from_str::<V>(&json).map_err(|why| why.to_string()));
            (*node, view.unwrap_or_else(|why| panic!("the view of {node}/{name}: {why}")))
        });
        decoded.collect()
    }

    /// An invariant over an unregistered type would always hold.
    fn assert_registered<E: Entity>(&self) {
        let name = E::NAME;
        assert!(self.types.find(name).is_some(), "the entity type \"{name}\" is not registered");
    }
}

fn decode<E: Entity>(state: &VersionedState) -> E {
    let snapshot =
        EntitySnapshot { version: 0, type_version: state.version, state: state.bytes.clone() };
    entity::state(&snapshot).unwrap_or_else(|why| panic!("{why}"))
}

/// One line for each entity, with its state as JSON and the sizes of its tables.
impl fmt::Debug for Entities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.states.keys().map(|key| key.len()).max().unwrap_or(0);
        self.states.iter().try_for_each(|(key, state)| {
            let state = describe_state(self.types, key, &Some(state.clone()));
            let tables = self.tables.get(key).filter(|it| **it != Tables::default());
            let tables = tables.map(|it| format!("  rows: {it:?}")).unwrap_or_default();
            writeln!(f, "  {:width$}  {state}{tables}", key.to_string())
        })
    }
}
