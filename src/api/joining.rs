//! The builder that starts a program's node or client.

use super::{
    Components, JoinError, Ring, Stopping, client,
    life_cycle::RunningProgram,
    node::{self, ApiSettings},
    own_tasks::TaskFunctions,
    registration_methods, user_code,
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
use simpledynamo_actors::{
    common::clock::Clock,
    entity::{
        EntityTypes,
        supervision::{DryRuns, Policy, SelfRestart},
    },
    messages::NodeHandle,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    path::{Path, PathBuf},
    process::Termination,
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
    components: Components,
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

/// The validated components and the tasks that a program adds to its node.
pub(crate) struct Registrations {
    pub(crate) entities: EntityTypes,
    components: Components,
    tasks: TaskFunctions,
}

impl Registrations {
    #[cfg(feature = "cli")]
    pub(crate) fn has_code(&self) -> bool {
        let Components { types, jobs, actors } = &self.components;
        !(types.is_empty() && jobs.is_empty() && actors.is_empty() && self.tasks.is_empty())
    }

    /// Starts the program's jobs, actors and tasks. Must be called on the node's thread.
    pub(crate) fn serve(
        self,
        node: &NodeHandle,
        cluster: &Cluster,
        me: NodeId,
    ) -> Result<RunningProgram, JoinError> {
        let Registrations { entities, components: Components { jobs, actors, .. }, tasks } = self;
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
            components: Components::new(),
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
        let Joining { paths, components, tasks, .. } = self;
        let mut entities = components.entity_types()?;
        if entities != EntityTypes::NONE {
            entities = entities.bounded();
        }
        components.jobs.check()?;
        components.actors.check()?;
        Policy {
            dry_runs: self.dry_runs.unwrap_or(default.dry_runs),
            self_restart: self.self_restart.unwrap_or(default.self_restart),
        }
        .install();
        Ok((paths, Registrations { entities, components, tasks }))
    }

    registration_methods!(#[must_use]);

    fn change(mut self, change: impl FnOnce(&mut Components)) -> Joining {
        change(&mut self.components);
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
        let thread = user_code::spawn(&format!("node {id}"), main)?;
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
        if !self.components.jobs.is_empty() {
            return Err(JoinError(
                "a client cannot run jobs: use `join` instead of `visit`".to_owned(),
            ));
        }
        if !self.components.actors.is_empty() {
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
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime =
            runtime.map_err(|error| JoinError(format!("cannot start a runtime: {error}")))?;
        let handle = runtime.handle().clone();
        let main = move || {
            LocalSet::new().block_on(&runtime, async move {
                tokio::select! {
                    _ = stopped.wait_for(|stop| *stop) => {}
                    () = client::serve_requests(cluster, incoming) => {}
                }
            });
        };
        let thread = user_code::spawn("client", main)?;
        Ok(Ring::new(requests, handle, None, producer).owning(thread, stop))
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
