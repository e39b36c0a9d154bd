//! The library interface for entities: [`Ring`], [`EntityRef`], jobs and watches.

mod client;
mod executor;
mod jobs;
mod watch;

pub use watch::EntityWatch;

use self::{executor::KeyExecutor, watch::WatchSender};
use crate::{
    config::ConfigError,
    local::{ClusterPaths, DATA_DIR},
    server::{self, NodeFault, RunningNode, ServeError},
};
use log::{error, warn};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::{
    common::{clock::Clock, shards::Shards},
    entity::{self, Entity, EntityType, EntityTypes, Handle, Look, Takes, Unwritable},
    messages::{Execute, NodeHandle, errors},
    transaction::{Initiator, Transactions},
};
use simpledynamo_data::{common::args::Failure, entity::DISABLED};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::status::FORMAT_ENTITIES,
    record::Key,
    ring::NodeId,
};
use std::{
    fmt,
    marker::PhantomData,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{
    runtime,
    sync::{mpsc, oneshot, watch as signal},
    task::LocalSet,
    time::{Instant, sleep, timeout},
};

/// How long the first messages wait until this node serves and has heard from every other node.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between attempts to send a message during startup.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A builder for a [`Ring`], returned by [`Ring::open`].
///
/// Register entity types with [`with`](Self::with), then call [`join`](Self::join) to run a node,
/// or [`visit`](Self::visit) to connect as a client.
#[derive(Debug)]
pub struct Joining {
    paths: ClusterPaths,
    types: Vec<EntityType>,
    jobs: jobs::JobFunctions,
}

/// The error of opening, joining or visiting a cluster. Its text says how to fix the problem.
#[derive(Debug)]
pub struct JoinError(String);

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for JoinError {}

impl From<ConfigError> for JoinError {
    fn from(error: ConfigError) -> JoinError {
        JoinError(error.to_string())
    }
}

impl From<ServeError> for JoinError {
    fn from(error: ServeError) -> JoinError {
        JoinError(error.to_string())
    }
}

/// Why a message got no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failed {
    /// The message had no effect and never will. The text gives the reason.
    NotHandled(String),
    /// The message may have been handled, or may still be. See [`EntityRef::once`] for safe
    /// retries.
    Unknown,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failed::NotHandled(why) => write!(f, "not handled: {why}"),
            Failed::Unknown => f.write_str(
                "the outcome is unknown: the message may have been handled, or may still be",
            ),
        }
    }
}

impl std::error::Error for Failed {}

impl From<Unwritable> for Failed {
    fn from(Unwritable(why): Unwritable) -> Failed {
        Failed::NotHandled(format!("the message cannot be serialized: {why}"))
    }
}

impl Joining {
    /// Registers an entity type.
    #[must_use]
    pub fn with<E: Entity>(mut self) -> Joining {
        self.types.push(E::entity_type());
        self
    }

    /// Registers the function that runs jobs named `name`, which handlers create with
    /// [`Cx::job`](crate::Cx::job).
    ///
    /// The function receives the job and an id that stays the same across retries. A job is
    /// retried, at any node that has registered its name, until the function returns `Ok`.
    ///
    /// All job functions share one dedicated thread. Registering a name again replaces its
    /// function.
    #[must_use]
    pub fn jobs<J, F, D, E>(mut self, name: &str, function: F) -> Joining
    where
        J: DeserializeOwned,
        F: Fn(J, String) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        self.jobs.add(name, function);
        self
    }

    /// Stores the node's data in `dir/ID` instead of `data/ID`.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Joining {
        self.paths.data_dir = dir.into();
        self
    }

    /// Starts node `id` on background threads, and returns once it is listening.
    ///
    /// The node is the same as that of `dynamo node`: it also serves Redis clients and the web
    /// page. It shuts down cleanly when the last [`Ring`] is dropped. The first messages wait up to
    /// ten seconds until the node serves and, in a new cluster, has heard from every other node.
    ///
    /// # Errors
    /// The configuration is invalid, two entity types have the same name, or the node cannot start.
    pub fn join(self, id: u32) -> Result<Ring, JoinError> {
        let Joining { paths, types, jobs } = self;
        let entities = EntityTypes::new(types).map_err(JoinError)?.bounded();
        let cluster = paths.cluster()?.for_node(NodeId(id))?;
        let (started_tx, started_rx) = std::sync::mpsc::channel();
        let (requests, incoming) = mpsc::unbounded_channel();
        let (stop, mut stopped) = signal::channel(false);
        let main = move || {
            let main = server::block_on(async move {
                let started = server::start(&cluster, NodeId(id), &paths.data_dir, entities).await;
                let running = match started {
                    Ok(running) => running,
                    // The caller may have stopped waiting.
                    Err(error) => return drop(started_tx.send(Err(error.into()))),
                };
                let node = running.node.clone();
                let (execute, has_served) =
                    (node.execute.clone(), Arc::new(AtomicBool::new(false)));
                let (clock, initiator) = (Clock::system(), Initiator::Program);
                let transactions = Transactions::new(
                    NodeId(id),
                    node.transactions.clone(),
                    clock.clone(),
                    initiator,
                );
                let value_bytes_max = cluster.limits.value_bytes;
                let executor = KeyExecutor { transactions, clock, entities, value_bytes_max };
                if let Err(error) =
                    jobs::start(jobs, executor.clone(), node.notifications.subscribe())
                {
                    return drop(started_tx.send(Err(error)));
                }
                tokio::task::spawn_local(serve_requests(
                    incoming,
                    executor,
                    node,
                    has_served.clone(),
                ));
                let embedded = EmbeddedNode { execute, has_served };
                if started_tx.send(Ok((embedded, runtime::Handle::current()))).is_ok() {
                    serve(running, &mut stopped).await;
                }
            });
            if let Err(broken) = main {
                log::error!("{broken}");
            }
        };
        let thread = thread::Builder::new().name(format!("node {id}")).spawn(main);
        let thread = thread
            .map_err(|error| JoinError(format!("cannot start the node's thread: {error}")))?;
        let (embedded, runtime) = started_rx
            .recv()
            .map_err(|_| JoinError("the node ended during startup".to_owned()))??;
        let (embedded, thread) = (Some(embedded), Mutex::new(Some(thread)));
        Ok(Ring(Arc::new(RingShared { embedded, requests, runtime, stop, thread })))
    }

    /// Connects as a client that stores no data. Messages go to the client ports of the nodes,
    /// which must have registered the entity types.
    ///
    /// # Errors
    /// The configuration is invalid, a thread cannot be started, or job functions were registered.
    /// Only nodes can run jobs.
    pub fn visit(self) -> Result<Ring, JoinError> {
        if !self.jobs.is_empty() {
            return Err(JoinError(
                "a client cannot run jobs: use `join` instead of `visit`".to_owned(),
            ));
        }
        let cluster = self.paths.cluster()?;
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
        let thread = Mutex::new(Some(thread.map_err(no_thread)?));
        Ok(Ring(Arc::new(RingShared { embedded: None, requests, runtime: handle, stop, thread })))
    }
}

/// Serves until the node is stopped or fails.
async fn serve(mut running: RunningNode, stopped: &mut signal::Receiver<bool>) {
    let broken = tokio::select! {
        _ = stopped.wait_for(|stop| *stop) => None,
        broken = running.broken() => Some(broken),
    };
    match broken {
        None => running.stop().await,
        Some(NodeFault::FrontEnd(why)) => {
            error!("{why}");
            running.stop().await;
        }
        Some(NodeFault::Node(why)) => {
            error!("{why}; this program's messages are no longer handled")
        }
    }
}

/// A handle to the cluster, for a program that is one of its nodes or a client.
///
/// It is cheap to clone and can be used from any thread. See the [crate documentation](crate) for
/// an example.
#[derive(Clone)]
pub struct Ring(Arc<RingShared>);

struct RingShared {
    /// `None` in client mode.
    embedded: Option<EmbeddedNode>,
    requests: mpsc::UnboundedSender<ApiRequest>,
    /// The background thread's runtime. It provides the timers, so callers need no Tokio runtime.
    runtime: runtime::Handle,
    stop: signal::Sender<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The node that runs inside this program.
struct EmbeddedNode {
    execute: Shards<actix::Recipient<Execute>>,
    /// Whether any message has succeeded yet. Until then, `serve_requests` retries failed ones.
    has_served: Arc<AtomicBool>,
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
        Ok(Joining { paths, types: Vec::new(), jobs: jobs::JobFunctions::default() })
    }

    /// Returns a reference to the entity with this name. The entity need not exist yet.
    #[must_use]
    pub fn get<E: Entity>(&self, name: impl Into<String>) -> EntityRef<E> {
        EntityRef {
            ring: self.clone(),
            name: name.into(),
            within: None,
            once: None,
            of: PhantomData,
        }
    }

    async fn execute<R: DeserializeOwned>(
        &self,
        key: Key,
        command: Command,
        within: Option<Duration>,
    ) -> Result<R, Failed> {
        let read = command.is_read();
        let answer = self.answer(key, command);
        let answer = match within {
            None => answer.await,
            Some(span) => {
                let answer = {
                    let _timers = self.0.runtime.enter();
                    timeout(span, answer)
                };
                let late = if read { "no answer in time" } else { "UNKNOWN - no answer in time" };
                answer.await.unwrap_or_else(|_| Err(late.into()))
            }
        };
        match answer {
            // An undecodable reply comes from a node that handled the message with another reply
            // type.
            Ok(Reply::Bulk(bytes)) => entity::reply(&bytes).map_err(|_| Failed::Unknown),
            Ok(Reply::Error(text)) => Err(Failed::NotHandled(text)),
            Ok(_) => Err(Failed::Unknown),
            Err(text) if text.starts_with("UNKNOWN") => Err(Failed::Unknown),
            Err(text) => Err(Failed::NotHandled(text.into_owned())),
        }
    }

    async fn answer(&self, key: Key, command: Command) -> Result<Reply, Failure> {
        let read = command.is_read();
        let embedded =
            self.0.embedded.as_ref().filter(|embedded| embedded.has_served.load(Ordering::Relaxed));
        if let Some(embedded) = embedded {
            let (reply, end) = oneshot::channel();
            let execute =
                Execute { key: key.clone(), command: command.clone(), keep: false, reply };
            embedded.execute.do_send(execute);
            match errors::into_reply(end.await.ok(), read)? {
                // A transaction has locked the entity, and nothing was applied. The command is
                // resent below, through the queue that waits for such locks.
                Reply::Txn(_) => {}
                reply => return Ok(reply),
            }
        }
        let (reply, end) = oneshot::channel();
        // If the node has stopped, `reply` is dropped, which is handled below.
        let _ = self.0.requests.send(ApiRequest::Command(CommandRequest { key, command, reply }));
        end.await.unwrap_or_else(|_| errors::into_reply(None, read))
    }
}

enum ApiRequest {
    Command(CommandRequest),
    /// Asks for the entity's states until the watch is dropped.
    Watch(Key, WatchSender),
}

/// A command to execute after any transactions that lock its key.
struct CommandRequest {
    key: Key,
    command: Command,
    reply: oneshot::Sender<Result<Reply, Failure>>,
}

/// Serves requests until all senders are dropped.
async fn serve_requests(
    mut requests: mpsc::UnboundedReceiver<ApiRequest>,
    executor: KeyExecutor,
    node: NodeHandle,
    has_served: Arc<AtomicBool>,
) {
    while let Some(request) = requests.recv().await {
        let (executor, peers, has_served) =
            (executor.clone(), node.peers.clone(), has_served.clone());
        let CommandRequest { key, command, reply } = match request {
            ApiRequest::Command(request) => request,
            ApiRequest::Watch(key, sender) => {
                tokio::task::spawn_local(watch::watch(node.clone(), executor, key, sender));
                continue;
            }
        };
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let end = loop {
                let end = if peers.all_support(FORMAT_ENTITIES) {
                    executor.execute(&key, command.clone()).await
                } else {
                    Err(DISABLED.into())
                };
                // Only a command that was certainly not applied may be retried.
                let is_over = match &end {
                    Ok(_) => true,
                    Err(text) => text.starts_with("UNKNOWN") || has_served.load(Ordering::Relaxed),
                };
                if is_over || began.elapsed() > STARTUP_TIMEOUT {
                    break end;
                }
                sleep(STARTUP_RETRY_DELAY).await;
            };
            has_served.fetch_or(end.is_ok(), Ordering::Relaxed);
            // The caller may have stopped waiting.
            let _ = reply.send(end);
        });
    }
}

impl Drop for RingShared {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        let thread = self.thread.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let is_current = |thread: &JoinHandle<()>| thread.thread().id() == thread::current().id();
        if let Some(thread) = thread.filter(|thread| !is_current(thread))
            && thread.join().is_err()
        {
            warn!("the node panicked");
        }
    }
}

/// A reference to one entity, returned by [`Ring::get`]. It works from any node or client.
pub struct EntityRef<E> {
    ring: Ring,
    name: String,
    within: Option<Duration>,
    once: Option<String>,
    of: PhantomData<fn(E)>,
}

impl<E: Entity> EntityRef<E> {
    /// Sets an idempotency id for messages sent through this reference.
    ///
    /// Within an hour, the entity handles a message with this id only once and repeats its reply. A
    /// program can therefore retry safely after [`Failed::Unknown`] or after a crash.
    #[must_use]
    pub fn once(mut self, id: impl Into<String>) -> EntityRef<E> {
        self.once = Some(id.into());
        self
    }

    /// Limits how long a call waits, even if the cluster's `deadline` is longer.
    #[must_use]
    pub fn within(mut self, span: Duration) -> EntityRef<E> {
        self.within = Some(span);
        self
    }

    /// Sends a message and returns the handler's reply. On success the message was handled exactly
    /// once.
    ///
    /// # Errors
    /// The message was not handled, or its outcome is unknown.
    pub async fn ask<M: Serialize>(&self, message: M) -> Result<<E as Handle<M>>::Reply, Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        let (key, command) = self.to_command(&message)?;
        self.ring.execute(key, command, self.within).await
    }

    fn to_command<M: Serialize>(&self, message: &M) -> Result<(Key, Command), Unwritable>
    where
        E: Handle<M> + Takes<M>,
    {
        match &self.once {
            None => entity::ask::<E, M>(&self.name, message),
            Some(id) => entity::ask_once::<E, M>(&self.name, message, id),
        }
    }

    /// Sends a read-only message. This is a quorum read and writes nothing to disk.
    ///
    /// # Errors
    /// No quorum answered in time.
    pub async fn look<M: Serialize>(&self, message: M) -> Result<<E as Look<M>>::Reply, Failed>
    where
        E: Look<M> + Takes<M>,
    {
        let (key, command) = entity::look::<E, M>(&self.name, &message)?;
        self.ring.execute(key, command, self.within).await
    }

    /// Watches the entity, which need not exist yet. See [`EntityWatch::changed`].
    #[must_use]
    pub fn watch(&self) -> EntityWatch<E> {
        let (watch, sender) = EntityWatch::new(self.ring.clone());
        let key = entity::key::<E>(&self.name);
        // If the node has stopped, the sender is dropped and `changed` reports it.
        let _ = self.ring.0.requests.send(ApiRequest::Watch(key, sender));
        watch
    }

    /// Sends a message without waiting for the reply. It is handled at most once.
    ///
    /// # Errors
    /// The message cannot be serialized, or the node has stopped.
    pub fn tell<M: Serialize>(&self, message: M) -> Result<(), Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        let (key, command) = self.to_command(&message)?;
        let (reply, _) = oneshot::channel();
        let sent =
            self.ring.0.requests.send(ApiRequest::Command(CommandRequest { key, command, reply }));
        sent.map_err(|_| Failed::NotHandled("the node has ended".to_owned()))
    }
}
