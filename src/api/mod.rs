//! A program that is a node of its ring: it has entities of its own, and asks them from any thread.
//!
//! ```no_run
//! use serde::{Deserialize, Serialize};
//! use simpledynamo::{Cx, Handle, Ring, entity};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter(u64);
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//!
//! impl Handle<Add> for Counter {
//!     type Reply = u64;
//!     fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
//!         self.0 += n;
//!         self.0
//!     }
//! }
//!
//! entity!(Counter as "counter": Add);
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let ring = Ring::open("cluster.toml")?.with::<Counter>().join(5554)?;
//!     let visits = ring.get::<Counter>("page/home").ask(Add(1)).await?;
//!     println!("{visits}");
//!     Ok(())
//! }
//! ```
//!
//! The first messages wait for up to ten seconds until this node serves, and has heard every other node of a new ring.
//!
//! The node runs on threads of its own, with everything that `dynamo node` has: clients on its client port, the page on
//! its http port, its data in its directory. It stops in order when the last [`Ring`] is dropped.
//!
//! A program that keeps nothing of the ring [visits](Joining::visit) it in place of joining.

mod asker;
mod client;
mod jobs;
mod watch;

pub use watch::EntityWatch;

use self::{asker::KeyAsker, watch::Watching};
use crate::{
    config::ConfigError,
    local::{DATA_DIR, Place},
    server::{self, Broken, ServeError, Serving},
};
use log::{error, warn};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::{
    common::{clock::Clock, shards::Shards},
    entity::{self, Entity, EntityType, EntityTypes, Handle, Look, Takes, Unwritable},
    messages::{Execute, NodeHandle, errors},
    transaction::{Maker, Transactions},
};
use simpledynamo_data::{common::args::Failure, entity::OFF};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::status::ENTITIES,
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

/// How long a message waits until this node serves and has heard every other node of the ring once.
const COMPLETE_WITHIN: Duration = Duration::from_secs(10);
/// How often it is looked whether they have.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A ring that this program will join.
#[derive(Debug)]
pub struct Joining {
    place: Place,
    types: Vec<EntityType>,
    jobs: jobs::Functions,
}

/// Why a program cannot join its ring; `Display` has the mend.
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

/// Why there is no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failed {
    /// The message has changed nothing and never will; the text says why.
    NotHandled(String),
    /// The message may have been handled, or may yet be.
    Unknown,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failed::NotHandled(why) => write!(f, "not handled: {why}"),
            Failed::Unknown => f.write_str(
                "the outcome is not known: the message may have been handled or may yet be",
            ),
        }
    }
}

impl std::error::Error for Failed {}

impl From<Unwritable> for Failed {
    fn from(Unwritable(why): Unwritable) -> Failed {
        Failed::NotHandled(format!("the message cannot be written: {why}"))
    }
}

impl Joining {
    /// This program knows this type of entities.
    #[must_use]
    pub fn with<E: Entity>(mut self) -> Joining {
        self.types.push(E::entity_type());
        self
    }

    /// This program does jobs of this name, which handlers give with [`Cx::job`](crate::Cx::job). The function gets the job and
    /// its id, which is the same at each try. It is tried again, here or at another such node, until it returns `Ok`.
    ///
    /// Functions run on one thread of their own. A second function of the same name takes the place of the first.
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

    /// The node keeps its data in `dir/ID`, not in `data/ID`.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Joining {
        self.place.data_dir = dir.into();
        self
    }

    /// Starts node `id` on threads of its own, and returns once it listens. It serves as soon as enough of the others do.
    ///
    /// # Errors
    /// The configuration is wrong, two types have one name, or the node cannot start.
    pub fn join(self, id: u32) -> Result<Ring, JoinError> {
        let Joining { place, types, jobs } = self;
        let entities = EntityTypes::new(types).map_err(JoinError)?.bounded();
        let cluster = place.cluster()?.for_node(NodeId(id))?;
        let (tell, told) = std::sync::mpsc::channel();
        let (errands, to_run) = mpsc::unbounded_channel();
        let (stop, mut stopped) = signal::channel(false);
        let life = move || {
            let life = server::block_on(async move {
                let started = server::start(&cluster, NodeId(id), &place.data_dir, entities).await;
                let serving = match started {
                    Ok(serving) => serving,
                    // Err: nobody waits.
                    Err(error) => return drop(tell.send(Err(error.into()))),
                };
                let node = serving.node.clone();
                let (execute, serves) = (node.execute.clone(), Arc::new(AtomicBool::new(false)));
                let (clock, maker) = (Clock::system(), Maker::Program);
                let transactions =
                    Transactions::new(NodeId(id), execute.clone(), clock.clone(), maker);
                let value_bytes_max = cluster.limits.value_bytes;
                let asker = KeyAsker { transactions, clock, entities, value_bytes_max };
                if let Err(error) = jobs::start(jobs, asker.clone(), node.news.subscribe()) {
                    // Err: nobody waits.
                    return drop(tell.send(Err(error)));
                }
                tokio::task::spawn_local(run_errands(to_run, asker, node, serves.clone()));
                let own = OwnNode { execute, serves };
                if tell.send(Ok((own, runtime::Handle::current()))).is_ok() {
                    live(serving, &mut stopped).await;
                }
            });
            if let Err(broken) = life {
                log::error!("{broken}");
            }
        };
        let thread = thread::Builder::new().name(format!("node {id}")).spawn(life);
        let thread =
            thread.map_err(|error| JoinError(format!("no thread for the node: {error}")))?;
        let (own, runtime) =
            told.recv().map_err(|_| JoinError("the node ended while it started".to_owned()))??;
        let (own, thread) = (Some(own), Mutex::new(Some(thread)));
        Ok(Ring(Arc::new(Joined { own, errands, runtime, stop, thread })))
    }

    /// Asks the ring and keeps nothing of it: messages go to the client ports of its nodes, which know the types.
    ///
    /// # Errors
    /// The system gives no thread, or the program has functions for jobs: only nodes hear of jobs.
    pub fn visit(self) -> Result<Ring, JoinError> {
        if !self.jobs.is_empty() {
            return Err(JoinError("a guest does no jobs: join the ring as a node".to_owned()));
        }
        let cluster = self.place.cluster()?;
        let (errands, to_run) = mpsc::unbounded_channel();
        let (stop, mut stopped) = signal::channel(false);
        let no_thread = |error| JoinError(format!("no thread to ask the ring from: {error}"));
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(no_thread)?;
        let handle = runtime.handle().clone();
        let life = move || {
            LocalSet::new().block_on(&runtime, async move {
                tokio::select! {
                    _ = stopped.wait_for(|stop| *stop) => {}
                    () = client::run_errands(cluster, to_run) => {}
                }
            });
        };
        let thread = thread::Builder::new().name("guest".to_owned()).spawn(life);
        let thread = Mutex::new(Some(thread.map_err(no_thread)?));
        Ok(Ring(Arc::new(Joined { own: None, errands, runtime: handle, stop, thread })))
    }
}

/// Serves until the node is to stop, or ends by itself.
async fn live(mut serving: Serving, stopped: &mut signal::Receiver<bool>) {
    let broken = tokio::select! {
        _ = stopped.wait_for(|stop| *stop) => None,
        broken = serving.broken() => Some(broken),
    };
    match broken {
        None => serving.stop().await,
        Some(Broken::FrontEnd(why)) => {
            error!("{why}");
            serving.stop().await;
        }
        Some(Broken::Node(why)) => {
            error!("{why}; whatever is asked from here is not handled any more")
        }
    }
}

/// The ring, as a program sees it that is one of its nodes. Cheap to clone, for any thread.
#[derive(Clone)]
pub struct Ring(Arc<Joined>);

struct Joined {
    /// None: the program is a guest.
    own: Option<OwnNode>,
    errands: mpsc::UnboundedSender<ApiRequest>,
    /// Of the node, or of the guest: its timers serve whoever waits.
    runtime: runtime::Handle,
    stop: signal::Sender<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The node that the program is.
struct OwnNode {
    execute: Shards<actix::Recipient<Execute>>,
    /// Whether it has handled a message yet. Until then messages are errands, which wait for it.
    serves: Arc<AtomicBool>,
}

impl Ring {
    /// Reads the cluster's description. Where there is no `cluster.toml`, the built-in ring of five stands in for it.
    ///
    /// # Errors
    /// What is wrong with the file, and where.
    pub fn open(file: impl AsRef<Path>) -> Result<Joining, JoinError> {
        let place = Place { config: file.as_ref().to_owned(), data_dir: DATA_DIR.into() };
        place.cluster()?;
        Ok(Joining { place, types: Vec::new(), jobs: jobs::Functions::default() })
    }

    /// The entity of this name. It need not exist yet.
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

    /// Has a command executed, and reads its reply.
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
            Ok(Reply::Bulk(bytes)) => entity::reply(&bytes).map_err(|_| Failed::Unknown),
            // It was handled, by a node for which the reply has another form.
            Ok(Reply::Error(text)) => Err(Failed::NotHandled(text)),
            Ok(_) => Err(Failed::Unknown),
            Err(text) if text.starts_with("UNKNOWN") => Err(Failed::Unknown),
            Err(text) => Err(Failed::NotHandled(text.into_owned())),
        }
    }

    async fn answer(&self, key: Key, command: Command) -> Result<Reply, Failure> {
        let read = command.is_read();
        let own = self.0.own.as_ref().filter(|own| own.serves.load(Ordering::Relaxed));
        if let Some(own) = own {
            let (reply, end) = oneshot::channel();
            let execute =
                Execute { key: key.clone(), command: command.clone(), keep: false, reply };
            own.execute.do_send(execute);
            match errors::told(end.await.ok(), read)? {
                // Nothing was done: a transaction is at the entity.
                Reply::Word(_) => {}
                reply => return Ok(reply),
            }
        }
        let (reply, end) = oneshot::channel();
        // Err: the node has ended, and drops `reply`.
        let _ = self.0.errands.send(ApiRequest::Ask(Asked { key, command, reply }));
        end.await.unwrap_or_else(|_| errors::told(None, read))
    }
}

/// What the thread of the node does for the program; or that of a guest.
enum ApiRequest {
    Ask(Asked),
    /// Tells what this entity is like, until nobody watches any more.
    Watch(Key, Watching),
}

/// A command that is seen through whatever transactions are in its way.
struct Asked {
    key: Key,
    command: Command,
    reply: oneshot::Sender<Result<Reply, Failure>>,
}

/// Runs errands for as long as anybody may have one.
async fn run_errands(
    mut errands: mpsc::UnboundedReceiver<ApiRequest>,
    asker: KeyAsker,
    node: NodeHandle,
    serves: Arc<AtomicBool>,
) {
    while let Some(errand) = errands.recv().await {
        let (asker, peers, serves) = (asker.clone(), node.peers.clone(), serves.clone());
        let Asked { key, command, reply } = match errand {
            ApiRequest::Ask(asked) => asked,
            ApiRequest::Watch(key, watching) => {
                tokio::task::spawn_local(watch::watch(node.clone(), asker, key, watching));
                continue;
            }
        };
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let end = loop {
                let end = if peers.all_read(ENTITIES) {
                    asker.ask(&key, command.clone()).await
                } else {
                    Err(OFF.into())
                };
                // What was certainly not applied may be tried again.
                let is_over = match &end {
                    Ok(_) => true,
                    Err(text) => text.starts_with("UNKNOWN") || serves.load(Ordering::Relaxed),
                };
                if is_over || began.elapsed() > COMPLETE_WITHIN {
                    break end;
                }
                sleep(LOOK_EVERY).await;
            };
            serves.fetch_or(end.is_ok(), Ordering::Relaxed);
            // Err: nobody waits any more.
            let _ = reply.send(end);
        });
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        let thread = self.thread.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let own = |thread: &JoinHandle<()>| thread.thread().id() == thread::current().id();
        if let Some(thread) = thread.filter(|thread| !own(thread))
            && thread.join().is_err()
        {
            warn!("the node panicked");
        }
    }
}

/// One entity, wherever it is.
pub struct EntityRef<E> {
    ring: Ring,
    name: String,
    within: Option<Duration>,
    once: Option<String>,
    of: PhantomData<fn(E)>,
}

impl<E: Entity> EntityRef<E> {
    /// The next message has this id: the entity handles it once, however often it is sent within an hour, and gives the
    /// same reply each time. So a program that was told [`Failed::Unknown`], or that died, can ask again.
    #[must_use]
    pub fn once(mut self, id: impl Into<String>) -> EntityRef<E> {
        self.once = Some(id.into());
        self
    }

    /// Waits no longer than this, even where the ring's `deadline` is later.
    #[must_use]
    pub fn within(mut self, span: Duration) -> EntityRef<E> {
        self.within = Some(span);
        self
    }

    /// Has the entity handle a message, exactly once, and returns its reply.
    ///
    /// # Errors
    /// It was not handled, or nobody knows whether it was.
    pub async fn ask<M: Serialize>(&self, message: M) -> Result<<E as Handle<M>>::Reply, Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        let (key, command) = self.asked(&message)?;
        self.ring.execute(key, command, self.within).await
    }

    fn asked<M: Serialize>(&self, message: &M) -> Result<(Key, Command), Unwritable>
    where
        E: Handle<M> + Takes<M>,
    {
        match &self.once {
            None => entity::ask::<E, M>(&self.name, message),
            Some(id) => entity::ask_once::<E, M>(&self.name, message, id),
        }
    }

    /// Looks at the entity: a read of two nodes that no disk takes part in.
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
        let (watch, watching) = EntityWatch::new(self.ring.clone());
        let key = entity::key::<E>(&self.name);
        // Err: the node has ended, and drops `watching`.
        let _ = self.ring.0.errands.send(ApiRequest::Watch(key, watching));
        watch
    }

    /// Sends a message and waits for nothing. It is handled once, or not at all.
    ///
    /// # Errors
    /// The message cannot be written.
    pub fn tell<M: Serialize>(&self, message: M) -> Result<(), Failed>
    where
        E: Handle<M> + Takes<M>,
    {
        let (key, command) = self.asked(&message)?;
        let (reply, _) = oneshot::channel();
        let told = self.ring.0.errands.send(ApiRequest::Ask(Asked { key, command, reply }));
        told.map_err(|_| Failed::NotHandled("the node has ended".to_owned()))
    }
}
