//! The builder that starts a program's node or client.

use super::{
    Components, JobCx, JobError, JoinError, RetryPolicy, Ring, Stopping, add_types, client,
    jobs::JobFunctions,
    life_cycle::RunningProgram,
    node::{self, ApiSettings},
    own_tasks::TaskFunctions,
    remote::{ActorRegistry, RemoteActor},
};
use crate::{
    config::{Cluster, Login, Secret},
    local::{ClusterPaths, DATA_DIR},
    server::{
        self, NodeFault, NodeProgram, RunningNode,
        startup::{JoinOptions, Startup},
    },
};
use log::error;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::{
    common::clock::Clock,
    entity::{
        Entity, EntityType, EntityTypes, Job,
        supervision::{DryRuns, Policy, STACK_BYTES, SelfRestart},
        workflow::Workflow,
    },
    messages::NodeHandle,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    fmt,
    path::{Path, PathBuf},
    process::Termination,
    thread,
};
use tokio::{
    runtime,
    sync::{mpsc, watch as signal},
    task::LocalSet,
};

/// A builder for a [`Ring`], returned by [`Ring::open`] and by `program`.
///
/// Register entity types with [`with`](Self::with), then call [`join`](Self::join) to run a node,
/// or [`visit`](Self::visit) to connect as a client. With the feature `cli`, `main` runs the
/// subcommand on the command line instead.
#[derive(Debug)]
pub struct Joining {
    paths: ClusterPaths,
    types: Vec<EntityType>,
    jobs: JobFunctions,
    actors: ActorRegistry,
    tasks: TaskFunctions,
    dry_runs: Option<DryRuns>,
    self_restart: Option<SelfRestart>,
    is_new_node: bool,
    login: Option<Login>,
}

impl Ring {
    /// Reads the cluster's configuration file. If `file` is `cluster.toml` and does not exist, the
    /// built-in five-node configuration is used.
    ///
    /// # Errors
    /// The file cannot be read or is invalid. The error gives the line and column.
    pub fn open(file: impl AsRef<Path>) -> Result<Joining, JoinError> {
        let paths = ClusterPaths { config: file.as_ref().to_owned(), data_dir: DATA_DIR.into() };
        paths.cluster()?;
        Ok(Joining::new(paths))
    }
}

/// The validated entity types and job functions that a program adds to its node.
pub(crate) struct Registrations {
    pub(crate) entities: EntityTypes,
    jobs: JobFunctions,
    actors: ActorRegistry,
    tasks: TaskFunctions,
}

impl Registrations {
    #[cfg(feature = "cli")]
    pub(crate) fn has_code(&self) -> bool {
        let Registrations { entities, jobs, actors, tasks } = self;
        *entities != EntityTypes::NONE
            || !(jobs.is_empty() && actors.is_empty() && tasks.is_empty())
    }

    /// Starts the program's jobs, actors and tasks. Must be called on the node's thread.
    pub(crate) fn serve(
        self,
        node: &NodeHandle,
        cluster: &Cluster,
        me: NodeId,
    ) -> Result<RunningProgram, JoinError> {
        let Registrations { entities, jobs, actors, tasks } = self;
        let (clock, value_bytes_max) = (Clock::system(), cluster.limits.inline_bytes());
        let settings = ApiSettings {
            me,
            clock,
            entities,
            value_bytes_max,
            memory: cluster.memory,
            has_job_thread: true,
            recorder: None,
        };
        let mut program = node::serve(node.clone(), settings, jobs, actors)?;
        program.has_code |= !tasks.is_empty();
        program.tasks = Some(tasks.start(&program.ring, me.0)?);
        Ok(program)
    }
}

impl Joining {
    pub(crate) fn new(paths: ClusterPaths) -> Joining {
        Joining {
            paths,
            types: Vec::new(),
            jobs: JobFunctions::default(),
            actors: ActorRegistry::default(),
            tasks: TaskFunctions::default(),
            dry_runs: None,
            self_restart: None,
            is_new_node: false,
            login: None,
        }
    }

    /// Also installs the supervision policy, for which `default` has the unset parts.
    pub(crate) fn validate(
        self,
        default: Policy,
    ) -> Result<(ClusterPaths, Registrations), JoinError> {
        let Joining { paths, types, jobs, actors, tasks, .. } = self;
        let entities = if types.is_empty() {
            EntityTypes::NONE
        } else {
            EntityTypes::new(types).map_err(JoinError)?.bounded()
        };
        jobs.check()?;
        actors.check()?;
        Policy {
            dry_runs: self.dry_runs.unwrap_or(default.dry_runs),
            self_restart: self.self_restart.unwrap_or(default.self_restart),
        }
        .install();
        Ok((paths, Registrations { entities, jobs, actors, tasks }))
    }

    /// Registers an entity type.
    #[must_use]
    pub fn with<E: Entity>(mut self) -> Joining {
        self.types.push(E::entity_type());
        self
    }

    /// Registers a [`Workflow`].
    #[must_use]
    pub fn workflow<W: Workflow>(self) -> Joining {
        self.register(Components::new().workflow::<W>())
    }

    /// Registers entity types, jobs and workflows that the program shares with its tests.
    #[must_use]
    pub fn register(mut self, components: Components) -> Joining {
        add_types(&mut self.types, components.types);
        self.jobs.extend(components.jobs);
        self
    }

    /// Registers the function of a typed [`Job`].
    ///
    /// A job is retried, at any node that has registered it, until the function returns `Ok` or a
    /// [permanent](JobError::permanent) error, or its [`RetryPolicy`] ends it. All job functions
    /// share one dedicated thread.
    #[must_use]
    pub fn worker<I, O, F, D>(mut self, job: Job<I, O>, function: F) -> Joining
    where
        I: DeserializeOwned,
        O: Serialize + DeserializeOwned + 'static,
        F: Fn(I, JobCx) -> D + Send + 'static,
        D: Future<Output = Result<O, JobError>> + 'static,
    {
        self.jobs.add_typed(job, function);
        self
    }

    /// Registers the function that runs untyped jobs named `name`, which handlers create with
    /// [`Cx::job`](crate::Cx::job).
    ///
    /// A job is retried, at any node that has registered its name, until the function returns `Ok`
    /// or its [`RetryPolicy`] makes it a dead letter.
    ///
    /// All job functions share one dedicated thread. Registering a name again replaces its
    /// function.
    #[must_use]
    pub fn job<J, F, D, E>(mut self, name: &str, function: F) -> Joining
    where
        J: DeserializeOwned,
        F: Fn(J, JobCx) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        self.jobs.add(name, function);
        self
    }

    /// Like [`job`](Self::job), for a function that needs only the job's [id](JobCx::id).
    #[must_use]
    pub fn jobs<J, F, D, E>(self, name: &str, function: F) -> Joining
    where
        J: DeserializeOwned,
        F: Fn(J, String) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        self.job(name, move |job, cx: JobCx| function(job, cx.id))
    }

    /// Sets how this node retries the jobs named `name`.
    #[must_use]
    pub fn retry(mut self, name: &str, policy: RetryPolicy) -> Joining {
        self.jobs.set_policy(name, policy);
        self
    }

    /// Sets how many jobs named `name` this node runs at a time, by default 64. Each name has its
    /// own limit.
    #[must_use]
    pub fn concurrency(mut self, name: &str, jobs: usize) -> Joining {
        self.jobs.set_concurrency(name, jobs);
        self
    }

    /// Runs a task of the program, such as a web server, beside its node. `docs/services.md` in the
    /// repository is the guide.
    ///
    /// `task` gets a handle to the cluster, the node's id, and a future that completes when the node
    /// begins to stop. It has its own thread and Tokio runtime, and returns what `main` may return.
    /// If it fails or panics before a stop, the node stops.
    ///
    /// The subcommand `node` waits up to `stop_timeout` for the task. Dropping the [`Ring`] of
    /// [`join`](Self::join) does not wait for it.
    #[must_use]
    pub fn serve<F, D>(mut self, task: F) -> Joining
    where
        F: FnOnce(Ring, u32, Stopping) -> D + Send + 'static,
        D: Future<Output: Termination> + 'static,
    {
        self.tasks.add(task);
        self
    }

    /// Registers a [remote actor](crate::remote) under `name`. It runs on its own thread.
    ///
    /// `create` gets a handle to the cluster and the node's id. It is called when the node starts,
    /// and again after the actor has panicked or stopped.
    #[must_use]
    pub fn actor<A: RemoteActor>(
        mut self,
        name: &str,
        create: impl Fn(Ring, u32) -> A + Send + Sync + 'static,
    ) -> Joining {
        self.actors.add(name, create);
        self
    }

    /// Registers a singleton: a [remote actor](crate::remote) that runs at one of the nodes that
    /// register `name`, and moves when that node dies. [`Ring::singleton`] returns its address.
    ///
    /// `create` gets a handle to the cluster, the node's id and the instance's fencing token. Two
    /// instances can overlap, but once the newer one has started, no write through the handle of
    /// the older one takes effect. `docs/singletons.md` in the repository is the guide.
    #[must_use]
    pub fn singleton<A: RemoteActor>(
        mut self,
        name: &str,
        create: impl Fn(Ring, u32, u64) -> A + Send + Sync + 'static,
    ) -> Joining {
        self.actors.add_singleton(name, create);
        self
    }

    /// Sets which messages are first tried in a fork of the process. The default is
    /// [`DryRuns::Suspect`] with [`join`](Self::join), and [`DryRuns::Sampled`] with `main`. The
    /// setting of the last node that joins applies to the whole process.
    #[must_use]
    pub fn dry_runs(mut self, dry_runs: DryRuns) -> Joining {
        self.dry_runs = Some(dry_runs);
        self
    }

    /// Sets when the process executes itself again. The default is [`SelfRestart::UnlessWaiting`]
    /// with [`join`](Self::join), and [`SelfRestart::Always`] with `main`. The setting of the last
    /// node that joins applies to the whole process.
    #[must_use]
    pub fn self_restart(mut self, self_restart: SelfRestart) -> Joining {
        self.self_restart = Some(self_restart);
        self
    }

    /// Stores the node's data in `dir/ID` instead of `data/ID`.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Joining {
        self.paths.data_dir = dir.into();
        self
    }

    /// Lets [`join`](Self::join) enter its node into the ring of a running cluster, unless it is in
    /// that ring already, as `dynamo node ID --join` does.
    ///
    /// The configuration file needs a `[[node]]` table for the new node, and one for a running
    /// node. The new node stores no keys until `dynamo ring add ID`.
    #[must_use]
    pub fn new_node(mut self) -> Joining {
        self.is_new_node = true;
        self
    }

    /// Makes [`visit`](Self::visit) log in as an ACL user, and not with the cluster's password. The
    /// rules `+dynamo +scan -@dangerous` allow entities, and no administration.
    #[must_use]
    pub fn user(mut self, name: &str, password: &str) -> Joining {
        self.login = Some(Login { user: name.to_owned(), password: Secret(password.to_owned()) });
        self
    }

    /// Starts node `id` on background threads, and returns once it is listening.
    ///
    /// The node is the same as that of `dynamo node`: it also serves Redis clients and the web
    /// page. It shuts down cleanly when the last [`Ring`] is dropped. The first messages wait up to
    /// ten seconds until the node serves and, in a new cluster, has heard from every other node.
    ///
    /// The node logs to `log` in its directory, and to the program's logger if there is one. SIGHUP
    /// then reloads the configuration instead of ending the program.
    ///
    /// # Errors
    /// The configuration is invalid, two entity types have the same name, or the node cannot start.
    pub fn join(self, id: u32) -> Result<Ring, JoinError> {
        let join = self.is_new_node.then(JoinOptions::default);
        let (paths, registrations) = self.validate(Policy::EMBEDDED)?;
        let (me, entities) = (NodeId(id), registrations.entities);
        let cluster = paths.cluster()?;
        let (started_tx, started_rx) = std::sync::mpsc::channel();
        let (stop, mut stopped) = signal::channel(false);
        let main = move || {
            let main = server::block_on(async move {
                let start = async {
                    let startup = Startup::plan(&cluster, me, &paths.data_dir, join.as_ref());
                    server::start(&startup.await?, entities).await
                };
                let running = match start.await {
                    Ok(running) => running,
                    // The caller may have stopped waiting.
                    Err(error) => return drop(started_tx.send(Err(error.into()))),
                };
                match registrations.serve(&running.node, &cluster, me) {
                    Ok(program) if started_tx.send(Ok(program.ring.clone())).is_ok() => {
                        serve(running, &program, &mut stopped).await;
                    }
                    Ok(_) => {}
                    Err(error) => drop(started_tx.send(Err(error))),
                }
            });
            if let Err(broken) = main {
                error!("{broken}");
            }
        };
        let thread = thread::Builder::new().name(format!("node {id}")).stack_size(STACK_BYTES);
        let thread = thread
            .spawn(main)
            .map_err(|error| JoinError(format!("cannot start the node's thread: {error}")))?;
        let ring = started_rx
            .recv()
            .map_err(|_| JoinError("the node ended during startup".to_owned()))??;
        Ok(ring.owning(thread, stop))
    }

    /// Connects as a client that stores no data. Messages go to the client ports of the nodes,
    /// which must have registered the entity types.
    ///
    /// # Errors
    /// The configuration is invalid, a thread cannot be started, or job functions were registered.
    /// Only nodes can run jobs and remote actors.
    pub fn visit(self) -> Result<Ring, JoinError> {
        if !self.jobs.is_empty() {
            return Err(JoinError(
                "a client cannot run jobs: use `join` instead of `visit`".to_owned(),
            ));
        }
        if !self.actors.is_empty() {
            return Err(JoinError(
                "a client cannot run remote actors: use `join` instead of `visit`".to_owned(),
            ));
        }
        if !self.tasks.is_empty() {
            return Err(JoinError(
                "a client has no node beside which `serve` could run: spawn the task yourself"
                    .to_owned(),
            ));
        }
        let mut cluster = self.paths.cluster()?;
        cluster.login = self.login;
        let producer = super::retries::random_producer()?;
        let (requests, incoming) = mpsc::unbounded_channel();
        let (stop, mut stopped) = signal::channel(false);
        let no_thread = |error| JoinError(format!("cannot start the client thread: {error}"));
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(no_thread)?;
        let handle = runtime.handle().clone();
        let main = move || {
            LocalSet::new().block_on(&runtime, async move {
                tokio::select! {
                    _ = stopped.wait_for(|stop| *stop) => {}
                    () = client::serve_requests(cluster, incoming) => {}
                }
            });
        };
        let thread = thread::Builder::new().name("client".to_owned()).spawn(main);
        Ok(Ring::new(requests, handle, None, producer).owning(thread.map_err(no_thread)?, stop))
    }
}

/// Serves until the node is stopped or fails.
async fn serve(
    mut running: RunningNode,
    program: &RunningProgram,
    stopped: &mut signal::Receiver<bool>,
) {
    let broken = tokio::select! {
        _ = stopped.wait_for(|stop| *stop) => None,
        broken = running.broken() => Some(broken),
        why = program.failure() => {
            error!("{why}, so the node stops");
            None
        }
    };
    running.begin_stop();
    if !matches!(broken, Some(NodeFault::Node(_))) {
        program.stop_at_once().await;
    }
    match broken {
        None | Some(NodeFault::Removed) => running.stop().await,
        Some(NodeFault::FrontEnd(why)) => {
            error!("{why}");
            running.stop().await;
        }
        Some(NodeFault::Node(why)) => {
            error!("{why}; this program's messages are no longer handled")
        }
    }
}
