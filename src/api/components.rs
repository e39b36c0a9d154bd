//! The registry of a program's entity types, workflows, jobs and actors.

use super::{JobFunctions, JoinError, remote::ActorRegistry};
use simpledynamo_actors::entity::{Entity, EntityType, EntityTypes, workflow::RunCounts};

/// The entity types, workflows, jobs and actors of a program. A function that returns them serves
/// both [`Joining::register`](crate::Joining::register) and
/// [`Simulation::register`](crate::harness::Simulation::register).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Components {
    pub(crate) types: Vec<EntityType>,
    pub(crate) jobs: JobFunctions,
    pub(crate) actors: ActorRegistry,
}

/// Defines the registration methods of a builder that has a method like [`Components::change`].
/// They are inherent, because a program would have to import a trait.
macro_rules! registration_methods {
    ($(#[$attribute:meta])*) => {
        /// Registers an entity type.
        $(#[$attribute])*
        pub fn with<E: simpledynamo_actors::entity::Entity>(self) -> Self {
            self.change(|all| all.add_type(E::entity_type()))
        }

        /// Registers a [`Workflow`](crate::Workflow).
        $(#[$attribute])*
        pub fn workflow<W: simpledynamo_actors::entity::workflow::Workflow>(self) -> Self {
            self.with::<simpledynamo_actors::entity::workflow::Run<W>>().with::<simpledynamo_actors::entity::workflow::RunCounts>()
        }

        /// Registers all of `components`, which a program can share with its tests.
        $(#[$attribute])*
        pub fn register(self, components: $crate::api::Components) -> Self {
            self.change(|all| all.extend(components))
        }

        /// Registers the function of a [`Job`](crate::Job), in place of any earlier one.
        ///
        /// A job is retried, at any node that has registered it, until the function returns `Ok` or
        /// a [permanent](crate::JobError::permanent) error, or its
        /// [`RetryPolicy`](crate::RetryPolicy) ends it. The function shares a thread with others,
        /// and so must not block.
        $(#[$attribute])*
        pub fn worker<I, O, F, D>(self, job: simpledynamo_actors::entity::Job<I, O>, function: F) -> Self
        where
            I: serde::de::DeserializeOwned,
            O: serde::Serialize + serde::de::DeserializeOwned + 'static,
            F: Fn(I, $crate::api::JobCx) -> D + Send + 'static,
            D: Future<Output = Result<O, $crate::api::JobError>> + 'static,
        {
            let name = simpledynamo_data::entity::jobs::stored_name(job.name());
            self.change(|all| all.jobs.add(name, function))
        }

        /// Like [`worker`](Self::worker), for a function that computes or blocks. Each try has its
        /// own thread, and a node runs by default one for each core.
        ///
        /// Such a try cannot be dropped, so a long one should check
        /// [`JobCx::is_cancelled`](crate::JobCx::is_cancelled). A simulation calls it on its only thread.
        $(#[$attribute])*
        pub fn blocking_worker<I, O, F>(self, job: simpledynamo_actors::entity::Job<I, O>, function: F) -> Self
        where
            I: serde::de::DeserializeOwned,
            O: serde::Serialize + serde::de::DeserializeOwned,
            F: Fn(I, $crate::api::JobCx) -> Result<O, $crate::api::JobError> + Send + Sync + 'static,
        {
            let name = simpledynamo_data::entity::jobs::stored_name(job.name());
            self.change(|all| all.jobs.add_blocking(name, function))
        }

        /// Like [`worker`](Self::worker), for the jobs without an answer that
        /// [`Cx::job`](crate::Cx::job) starts. Any error is retried.
        $(#[$attribute])*
        pub fn job<J, F, D, E>(self, name: &str, function: F) -> Self
        where
            J: serde::de::DeserializeOwned,
            F: Fn(J, $crate::api::JobCx) -> D + Send + 'static,
            D: Future<Output = Result<(), E>> + 'static,
            E: std::fmt::Display,
        {
            simpledynamo_actors::entity::register_job::<J>(name);
            let function = move |input, cx| {
                futures::TryFutureExt::map_err(function(input, cx), |why| why.to_string().into())
            };
            self.change(|all| all.jobs.add(name.to_owned(), function))
        }

        /// Sets how the jobs named `name` are retried.
        $(#[$attribute])*
        pub fn retry(self, name: &str, policy: $crate::api::RetryPolicy) -> Self {
            self.change(|all| all.jobs.set_policy(name, policy))
        }

        /// Sets how many jobs named `name` a node runs at a time, by default 64, or one for each
        /// core if they [block](Self::blocking_worker).
        $(#[$attribute])*
        pub fn concurrency(self, name: &str, jobs: usize) -> Self {
            self.change(|all| all.jobs.set_concurrency(name, jobs))
        }

        /// Registers a [remote actor](crate::remote) under `name`. It runs on its own thread.
        ///
        /// `create` gets a handle to the cluster and the node's id. It is called when the node
        /// starts, and again after the actor has panicked or stopped.
        $(#[$attribute])*
        pub fn actor<A: $crate::api::remote::RemoteActor>(
            self,
            name: &str,
            create: impl Fn($crate::api::Ring, u32) -> A + Send + Sync + 'static,
        ) -> Self {
            self.change(|all| all.actors.add(name, create))
        }

        /// Registers a singleton: a [remote actor](crate::remote) that runs at one of the nodes
        /// that register `name`, and moves when that node dies.
        /// [`Ring::singleton`](crate::Ring::singleton) returns its address.
        ///
        /// `create` gets a handle to the cluster, the node's id and the instance's fencing token.
        /// Two instances can overlap, but once the newer one has started, no write through the
        /// handle of the older one takes effect. `docs/singletons.md` in the repository is the guide.
        $(#[$attribute])*
        pub fn singleton<A: $crate::api::remote::RemoteActor>(
            self,
            name: &str,
            create: impl Fn($crate::api::Ring, u32, u64) -> A + Send + Sync + 'static,
        ) -> Self {
            self.change(|all| all.actors.add_singleton(name, create))
        }
    };
}
pub(crate) use registration_methods;

impl Components {
    /// Creates an empty set.
    pub fn new() -> Components {
        Components::default()
    }

    registration_methods!();

    fn change(mut self, change: impl FnOnce(&mut Components)) -> Components {
        change(&mut self);
        self
    }

    /// All workflows share the type that counts their runs. Any other repeated name is an error of
    /// [`Components::entity_types`].
    pub(crate) fn add_type(&mut self, entity: EntityType) {
        if entity.name != RunCounts::NAME || self.types.iter().all(|it| it.name != entity.name) {
            self.types.push(entity);
        }
    }

    pub(crate) fn extend(&mut self, Components { types, jobs, actors }: Components) {
        types.into_iter().for_each(|entity| self.add_type(entity));
        self.jobs.extend(jobs);
        self.actors.extend(actors);
    }

    pub(crate) fn entity_types(&self) -> Result<EntityTypes, JoinError> {
        EntityTypes::new(self.types.iter().cloned()).map_err(JoinError)
    }
}
