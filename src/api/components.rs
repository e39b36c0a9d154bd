//! Components: the entity types, jobs and workflows of a program, for its nodes and its tests.

use super::{JobCx, JobError, JobFunctions, RetryPolicy};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{
    Entity, EntityType, Job,
    workflow::{Run, RunCounts, Workflow},
};
use std::fmt;

/// The entity types, jobs and workflows of a program. A function that returns them serves both
/// [`Joining::register`](crate::Joining::register) and
/// [`Simulation::register`](crate::harness::Simulation::register).
///
/// Each method is that of [`Joining`](crate::Joining) with the same name.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Components {
    pub(crate) types: Vec<EntityType>,
    pub(crate) jobs: JobFunctions,
}

impl Components {
    /// Creates an empty set.
    pub fn new() -> Components {
        Components::default()
    }

    /// Adds an entity type.
    pub fn with<E: Entity>(mut self) -> Components {
        self.types.push(E::entity_type());
        self
    }

    /// Adds a workflow.
    pub fn workflow<W: Workflow>(mut self) -> Components {
        add_types(&mut self.types, [Run::<W>::entity_type(), RunCounts::entity_type()]);
        self
    }

    /// Adds the function of a typed job.
    pub fn worker<I, O, F, D>(mut self, job: Job<I, O>, function: F) -> Components
    where
        I: DeserializeOwned,
        O: Serialize + DeserializeOwned + 'static,
        F: Fn(I, JobCx) -> D + Send + 'static,
        D: Future<Output = Result<O, JobError>> + 'static,
    {
        self.jobs.add_typed(job, function);
        self
    }

    /// Adds the function of an untyped job.
    pub fn job<J, F, D, E>(mut self, name: &str, function: F) -> Components
    where
        J: DeserializeOwned,
        F: Fn(J, JobCx) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        self.jobs.add(name, function);
        self
    }

    /// Sets how the jobs named `name` are retried.
    pub fn retry(mut self, name: &str, policy: RetryPolicy) -> Components {
        self.jobs.set_policy(name, policy);
        self
    }

    /// Sets how many jobs named `name` each node runs at a time.
    pub fn concurrency(mut self, name: &str, jobs: usize) -> Components {
        self.jobs.set_concurrency(name, jobs);
        self
    }
}

/// Appends entity types. All workflows share the one that counts their runs.
pub(crate) fn add_types(types: &mut Vec<EntityType>, more: impl IntoIterator<Item = EntityType>) {
    for entity in more {
        if entity.name != RunCounts::NAME || types.iter().all(|it| it.name != entity.name) {
            types.push(entity);
        }
    }
}
