//! Snapshots: the typed states of all entities at a consistent cut.

use bytes::Bytes;
use simpledynamo_actors::entity::{self, Entity, EntityTypes};
use simpledynamo_data::entity::{EntitySnapshot, names};
use simpledynamo_protocol::{
    checker::entities::{SerialStep, describe_state},
    record::Key,
};
use std::{collections::BTreeMap, fmt};

/// The states of all entities at one instant. An atomic call has changed all of its entities or
/// none, and a message has been handled only if its sender's change is included.
#[derive(Clone)]
pub struct Entities {
    types: EntityTypes,
    states: BTreeMap<Key, Bytes>,
}

impl Entities {
    pub(super) fn after(types: EntityTypes, steps: &[SerialStep]) -> Entities {
        let mut entities = Entities { types, states: BTreeMap::new() };
        for step in steps {
            entities.apply(step);
        }
        entities
    }

    /// Returns whether the step has changed a state.
    pub(super) fn apply(&mut self, SerialStep { key, state, .. }: &SerialStep) -> bool {
        let before = match state {
            Some(state) => self.states.insert(key.clone(), state.clone()),
            None => self.states.remove(key),
        };
        before != *state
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

    /// An invariant over an unregistered type would always hold.
    fn assert_registered<E: Entity>(&self) {
        let name = E::NAME;
        assert!(self.types.find(name).is_some(), "the entity type \"{name}\" is not registered");
    }
}

fn decode<E: Entity>(state: &Bytes) -> E {
    let snapshot = EntitySnapshot {
        version: 0,
        type_version: E::VERSION,
        state: state.clone(),
        spans: Default::default(),
    };
    entity::state(&snapshot).unwrap_or_else(|why| panic!("{why}"))
}

/// One line for each entity, with its state as JSON.
impl fmt::Debug for Entities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.states.keys().map(|key| key.len()).max().unwrap_or(0);
        self.states.iter().try_for_each(|(key, state)| {
            let state = describe_state(self.types, key, &Some(state.clone()));
            writeln!(f, "  {:width$}  {state}", key.to_string())
        })
    }
}
