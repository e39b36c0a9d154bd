//! The node's lifecycle: startup, signals and shutdown.
//!
//! Startup order: the pid file (so that two processes never share a store), the client and HTTP
//! listeners (so that a port conflict is found before the store opens), the node, its front ends.
//! SIGTERM and SIGINT stop the node's program and then these in reverse order, and a second signal
//! exits immediately. SIGHUP reloads the configuration (`reload.rs`). A node inside a user's program
//! (`start`) handles only SIGHUP.
//!
//! For a full disk and other errors that a restart fixes ([`ServeError`]), `dynamo node` restarts
//! itself.
//!
//! A client that connects during startup waits in the listen backlog for a few milliseconds, and
//! may then get `-LOADING`.

pub(crate) mod last_run;
mod map_lookup;
pub(crate) mod process_record;
pub(crate) mod reload;
pub(crate) mod startup;
pub(crate) mod systemd;

use last_run::RunBy;
use map_lookup::MapLookup;
use reload::Reload;
use startup::Startup;

use crate::{
    common::{
        logger, permissions,
        pidfile::{ClaimError, PidFile},
        plural::plural,
    },
    config::{Address, Cluster, ConfigError, Node, cookie, node_dir, size},
    http,
    resp::{self, ClientSettings, FailoverSettings},
    tls::{self, TlsPorts},
    users::Users,
};
use simpledynamo_actors::{
    bridge::net::{self, Tcp},
    common::{
        open_files::{self, FileBudget},
        threads,
    },
    entity::{EntityTypes, is_handling},
    flow::Reader,
    messages::{AskStatus, NodeHandle},
    node::{self, StartError, Stopper},
    platform,
    settings::Settings,
    storage::START_BYTES,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    fmt, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::{JoinError, JoinSet},
};

/// Ends the log line that counts the lost tells of a stop.
pub(crate) const LOST_TELLS: &str =
    "may be lost: the node has ended before the cluster handled them";

/// Why a node could not start or ended abnormally.
#[derive(Debug)]
pub enum ServeError {
    Config(ConfigError),
    DiskFull {
        what: String,
        /// Free bytes that the node needs to start.
        bytes: u64,
    },
    /// A restart fixes the cause, which has already been logged.
    NeedsRestart(String),
    /// The node has been removed from the ring.
    Removed {
        id: NodeId,
        /// The node's directory, if it has one.
        dir: Option<PathBuf>,
    },
    Other(String),
}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServeError::Config(error) => error.fmt(f),
            ServeError::NeedsRestart(why) => write!(f, "{why}: start the node again"),
            ServeError::Removed { id, dir } => {
                write!(f, "node {id} was removed from the ring, and an id is never reused")?;
                let Some(dir) = dir.as_deref().map(Path::display) else { return Ok(()) };
                write!(
                    f,
                    "; {dir} can be deleted. If a loss was accepted without this node, first save \
                     its keys with `dynamo backup FILE --from {dir}`"
                )
            }
            ServeError::DiskFull { what, .. } | ServeError::Other(what) => what.fmt(f),
        }
    }
}

impl std::error::Error for ServeError {}

impl From<ConfigError> for ServeError {
    fn from(error: ConfigError) -> ServeError {
        ServeError::Config(error)
    }
}

pub struct RunningNode {
    pub node: NodeHandle,
    id: NodeId,
    dir: PathBuf,
    stopper: Stopper,
    front_ends: JoinSet<io::Result<()>>,
    is_stopping: watch::Sender<bool>,
    /// Ends the front ends.
    stop: watch::Sender<bool>,
    /// The tasks that keep the configuration and the ring map current.
    tasks: JoinSet<()>,
    _pid_file: PidFile,
}

/// The part of a running node that failed.
pub enum NodeFault {
    /// The node itself. It can no longer store anything.
    Node(ServeError),
    /// A front end. The node can still shut down cleanly.
    FrontEnd(ServeError),
    /// The node has been removed from the ring, and shuts down cleanly.
    Removed,
}

/// Starts a node inside a user's program, with its data and its log in its directory. Must be
/// called inside an actix `System`, on a thread that serves only this node.
pub(crate) async fn start(
    startup: &Startup,
    entities: EntityTypes,
) -> Result<RunningNode, ServeError> {
    let Startup { cluster, id, data_dir, .. } = startup;
    logger::init_embedded(cluster.level, *id, &node_dir(data_dir, *id).join("log"));
    raise_file_limit(true);
    start_node(startup, entities, RunBy::Join).await
}

async fn start_node(
    startup: &Startup,
    entities: EntityTypes,
    by: RunBy,
) -> Result<RunningNode, ServeError> {
    let (cluster, id, data_dir) = (&startup.cluster, startup.id, &startup.data_dir);
    // Registered early, so that a SIGHUP during startup is handled afterwards.
    let hangup = signal(SignalKind::hangup()).map_err(cannot_handle_signals)?;
    let me = *cluster.node(id)?;
    let users = cluster.users()?;
    // The catalog may have other users.
    users.confirm_until(tokio::time::Instant::now());
    let mut settings = Settings { entities, ..startup.settings()? };
    settings.limits.clients = fit_clients(settings.limits.clients)?;
    if settings.memory.is_reduced() {
        platform::disable_huge_pages();
        platform::allocator::map_large_blocks();
    }
    let dir = node_dir(data_dir, id);
    let pid_file = claim(id, &dir)?;
    if let Err(error) = permissions::make_private(&dir) {
        log::warn!("other users of this host may be able to read {}: {error}", dir.display());
    }
    let clients = bind(me.client, "client", id)?;
    let optional_ports = resp::OptionalPorts {
        cluster: me.cluster.map(|it| bind(it, "cluster", id)).transpose()?,
        sentinel: me.sentinel.map(|it| bind(it, "sentinel", id)).transpose()?,
    };
    let http_listener = bind(me.http, "http", id)?;

    let acceptors = cluster.tls.as_ref().map(TlsPorts::load).transpose();
    let acceptors = acceptors.map_err(ServeError::Other)?;
    let started = match (&acceptors, me.tls) {
        (Some(TlsPorts { peers, .. }), Some(dialer)) => {
            node::start(tls::peer_network(peers, dialer), settings.clone()).await
        }
        _ => node::start(Tcp, settings.clone()).await,
    };
    let (client_tls, http_tls) = acceptors.map(|it| (it.clients, it.http)).unzip();
    let (handle, stopper) = started.map_err(|error| cannot_start(id, &error))?;
    last_run::record(&dir, entities, by);
    if let Err(error) = renew_cookie(&dir, me.client, &users) {
        log::warn!("cannot write the authentication cookie in {}: {error}", dir.display());
    }
    let is_stopping = watch::Sender::new(false);
    let (stop, stopped) = watch::channel(false);
    let (nodes, nodes_rx) = watch::channel(cluster.nodes.clone());
    let announced = watch::Sender::new(cluster.announced_nodes());
    let http_settings = http::HttpSettings {
        me: id,
        dir: dir.clone(),
        quorums: cluster.into(),
        commands: resp::InternalClient::default(),
        nodes: nodes_rx,
        users: users.clone(),
        entities,
        tls: http_tls,
        start_settings: cluster.start_settings(),
        is_stopping: is_stopping.subscribe(),
    };
    if settings.workers > 0 {
        log::info!("keys are spread over {}", plural(handle.execute.count(), "worker"));
    }
    if let Some(limit) = settings.memory.limit {
        let cache = size(settings.limits.cache_bytes);
        log::info!("the memory limit is {}MiB, and cache_bytes is {cache}", limit >> 20);
    }
    abort_on_panic(handle.flow.clone());
    let client_settings = ClientSettings {
        limits: settings.limits,
        users: users.clone(),
        dir: dir.clone(),
        replicas: settings.ring.replicas(),
        me: id,
        write_quorum: settings.write_quorum,
        failover: FailoverSettings {
            name: cluster.name.clone(),
            own: cluster.announced_node(&me),
            nodes: announced.subscribe(),
        },
        patient_libraries: cluster.patient_libraries.clone(),
        patient_keys: cluster.patient_keys.clone(),
        hello_as_redis: cluster.hello_as_redis,
        entities,
        tls: client_tls,
        internal: http_settings.commands.clone(),
    };
    let mut front_ends = JoinSet::new();
    let http_deps = http::HttpDeps::from(&handle);
    front_ends.spawn_local(resp::serve(
        clients,
        optional_ports,
        handle.clone(),
        client_settings,
        stopped.clone(),
    ));
    front_ends.spawn_local(http::serve(http_listener, http_deps, http_settings, stopped));
    let mut tasks = JoinSet::new();
    let (cluster, bridge) = (watch::Sender::new(cluster.clone()), stopper.bridge());
    let lookup = MapLookup {
        me: id,
        cluster: cluster.subscribe(),
        seeds: startup.seeds.clone(),
        node: handle.clone(),
        adopt: stopper.adopt_ring(),
        dir: dir.clone(),
        fatal: stopper.fatal(),
    };
    tasks.spawn_local(lookup.run());
    let maps = handle.ring.current.subscribe();
    tasks.spawn_local(
        Reload { cluster, me: id, dir: dir.clone(), bridge, nodes, announced, users }
            .run(hangup, maps),
    );
    let Node { client, peer, http, .. } = me;
    let mut more = me.cluster.map(|it| format!(", cluster clients on {it}")).unwrap_or_default();
    more.extend(me.sentinel.map(|it| format!(", Sentinel clients on {it}")));
    log::info!("node {id} is up: clients on {client}, peers on {peer}, http on {http}{more}");
    let mut running = RunningNode {
        node: handle,
        id,
        dir,
        stopper,
        front_ends,
        is_stopping,
        stop,
        tasks,
        _pid_file: pid_file,
    };
    if startup.is_new() || startup.has_moved() {
        let status = running.node.status.send(AskStatus).await;
        let store = status.map_err(|error| other("the node has ended", &error))?.store;
        if startup.has_moved() {
            let ring = running.node.ring.current.clone();
            running.tasks.spawn_local(startup.clone().announce_address(store, ring));
        } else if let Err(error) = startup.join(store).await {
            running.stop().await;
            return Err(error);
        }
    }
    Ok(running)
}

impl RunningNode {
    /// Waits until the node or a front end fails.
    pub async fn broken(&mut self) -> NodeFault {
        let why = tokio::select! {
            why = self.stopper.failed() => why,
            Some(early) = self.front_ends.join_next() => return NodeFault::FrontEnd(ended_early(early)),
        };
        if self.node.ring.current.get().map().removed.contains(&self.id) {
            return NodeFault::Removed;
        }
        // Skip the clean shutdown: it would mark all data as durable, but the store has just
        // failed.
        let full = free_bytes(&self.dir).is_some_and(|free| free < START_BYTES);
        if self.stopper.may_start_again() && !full {
            return NodeFault::Node(ServeError::NeedsRestart(why));
        }
        self.node.flow.crash("the node ended itself");
        let what = format!("node {} stopped: {why}", self.id);
        NodeFault::Node(if full {
            ServeError::DiskFull { what, bytes: START_BYTES }
        } else {
            ServeError::Other(what)
        })
    }

    /// Makes the readiness probes fail. The node goes on serving.
    pub(crate) fn begin_stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Shuts down cleanly: first the front ends, then the node.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.front_ends.join_next().await.is_some() {}
        self.stopper.stop().await;
    }
}

/// Runs a node's main future in an actix `System` on this thread. Fails if the future panics.
///
/// `main` is spawned as a task, because actix polls the future given to `System::block_on` on every
/// turn of the event loop, which would cost about 1 % of the node's time.
pub fn block_on<T: 'static>(main: impl Future<Output = T> + 'static) -> Result<T, String> {
    let main = actix::System::new().block_on(async { actix::spawn(main).await });
    main.map_err(|broken| format!("the node panicked: {broken}"))
}

/// The jobs, actors and tasks that a user's program runs at a node.
pub(crate) trait NodeProgram {
    /// Waits until the program cannot go on, and returns the reason.
    async fn failure(&self) -> String;
    /// Finishes the program's work, while the node still serves.
    async fn stop(&self, stop_timeout: Duration);
    /// The number of accepted tells that the stop has lost, or that still wait.
    fn lost_tells(&self) -> usize;
}

/// Runs a node until SIGTERM or SIGINT, or until it is removed. Must be called inside an actix
/// `System`. `start_program` is called once the node is up.
pub(crate) async fn run<P: NodeProgram>(
    startup: &Startup,
    entities: EntityTypes,
    start_program: impl FnOnce(&NodeHandle) -> Result<P, ServeError>,
) -> Result<(), ServeError> {
    let mut signals = Signals::new().map_err(cannot_handle_signals)?;
    platform::signals::defer_termination();
    let mut tasks = JoinSet::new();
    let running = tokio::select! {
        started = start_node(startup, entities, RunBy::Subcommand) => started?,
        () = signals.next() => return Ok(()),
    };
    let program = match start_program(&running.node) {
        Ok(program) => program,
        Err(error) => {
            running.stop().await;
            return Err(error);
        }
    };
    tasks.spawn_local(systemd::ready(running.node.status.clone()));
    let end = serve(running, &program, &startup.cluster, &mut signals).await;
    let lost = program.lost_tells();
    if lost == 0 {
        return end;
    }
    let what = format!("{} {LOST_TELLS}", plural(lost, "accepted tell"));
    log::error!("{what}");
    end.and(Err(ServeError::Other(what)))
}

async fn serve(
    mut running: RunningNode,
    program: &impl NodeProgram,
    cluster: &Cluster,
    signals: &mut Signals,
) -> Result<(), ServeError> {
    let end = tokio::select! {
        () = signals.next() => Ok(()),
        why = program.failure() => {
            log::error!("{why}, so the node stops");
            Err(ServeError::Other(why))
        }
        broken = running.broken() => match broken {
            NodeFault::Node(error) => return Err(error),
            NodeFault::FrontEnd(error) => Err(error),
            NodeFault::Removed => Ok(()),
        },
    };
    running.begin_stop();
    log::info!("stopping");
    systemd::stopping(cluster.stop_time());
    let stop = async move {
        program.stop(cluster.stop_timeout).await;
        running.stop().await;
    };
    tokio::select! {
        () = stop => log::info!("stopped"),
        () = signals.next() => log::warn!("second signal received: stopping immediately"),
    }
    end
}

fn renew_cookie(dir: &Path, client: Address, users: &Users) -> io::Result<()> {
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    cookie::renew(dir, client, users, random)
}

fn cannot_handle_signals(error: io::Error) -> ServeError {
    other("cannot install signal handlers", &error)
}

fn cannot_start(id: NodeId, error: &StartError) -> ServeError {
    let what = format!("node {id} cannot start: {error}");
    let bytes = match error {
        StartError::Store(error) => error.space_needed(),
        StartError::Io(_) => None,
    };
    match bytes {
        Some(bytes) => ServeError::DiskFull { what, bytes },
        None => ServeError::Other(what),
    }
}

/// Bytes available to this user on the file system of `dir`; `None` if unknown.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    Some(platform::disk_space(dir).ok()?.free)
}

/// Must run before the store opens, because it sizes itself by the limit. `has_code` tells whether
/// the process runs a program's own code beside the node.
pub(crate) fn raise_file_limit(has_code: bool) {
    if let Err(error) = open_files::raise_limit(has_code) {
        log::warn!("cannot raise the open file limit: {error}");
    }
}

/// Returns how many of `clients` connections fit within the open file limit.
fn fit_clients(clients: usize) -> Result<usize, ServeError> {
    let needed = FileBudget::needed(clients);
    let Some(files) = open_files::allowed() else { return Ok(clients) };
    let left = FileBudget::of(files).map_err(|minimum| {
        let what = format!("the system allows this process {files} open files");
        ServeError::Other(format!("{what}, a node needs {minimum}: raise `ulimit -Hn`"))
    })?;
    if left.clients < clients {
        log::warn!(
            "at most {} clients are accepted, not {clients}: the system allows this process \
             {files} open files and {clients} clients need {needed}; raise `ulimit -Hn` or lower \
             limits.clients",
            left.clients
        );
    }
    Ok(clients.min(left.clients))
}

/// Aborts the process on a panic in a node thread, after saving the recent request traces. actix
/// would stop only the panicking actor and leave half a node running.
fn abort_on_panic(flow: Reader) {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        if threads::is_node_thread() && !is_handling() {
            // The panic message has gone to standard error, which an embedded node does not log.
            if log::sink().is_some() {
                log::error!("{panic}");
            }
            flow.crash("a panic");
            std::process::abort();
        }
    }));
}

fn ended_early(how: Result<io::Result<()>, JoinError>) -> ServeError {
    match how {
        Ok(Ok(())) => ServeError::Other("a front end ended unexpectedly".to_owned()),
        Ok(Err(error)) => other("a front end ended", &error),
        Err(error) => other("a front end panicked", &error),
    }
}

fn other(what: &str, error: &dyn fmt::Display) -> ServeError {
    ServeError::Other(format!("{what}: {error}"))
}

fn claim(id: NodeId, dir: &Path) -> Result<PidFile, ServeError> {
    std::fs::create_dir_all(dir).map_err(|error| {
        let what = "choose a writable directory with --data-dir DIR";
        ServeError::Other(format!("cannot create {}: {error}: {what}", dir.display()))
    })?;
    let path = dir.join("pid");
    PidFile::claim(&path).map_err(|claimed| match claimed {
        ClaimError::HeldBy(pid) => {
            let pid = pid.map_or_else(String::new, |pid| format!(" (pid {pid})"));
            ServeError::Other(format!(
                "node {id} is already running in {}{pid}: stop that one first, or choose another \
                 directory with --data-dir DIR",
                dir.display()
            ))
        }
        ClaimError::Io(error) => {
            let what = format!("cannot claim {}: {error}", path.display());
            match error.kind() {
                io::ErrorKind::StorageFull => ServeError::DiskFull { what, bytes: START_BYTES },
                _ => ServeError::Other(what),
            }
        }
    })
}

fn bind(address: Address, purpose: &str, id: NodeId) -> Result<TcpListener, ServeError> {
    let address = net::bind_address(address);
    net::listen(address)
        .map_err(|error| ServeError::Other(cannot_bind(address, purpose, id, &error)))
}

#[must_use]
pub fn cannot_bind(address: SocketAddr, purpose: &str, id: NodeId, error: &io::Error) -> String {
    let whose = format!("the {purpose} address {address} of node {id}");
    match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "{whose} is in use by another process: stop that process (`ss -ltnp 'sport = :{}'` \
             names it) or give the node another port in the configuration",
            address.port()
        ),
        io::ErrorKind::AddrNotAvailable => format!(
            "{whose} does not belong to this host: start that node on its own host, with `dynamo \
             node {id}`"
        ),
        io::ErrorKind::PermissionDenied => {
            format!(
                "cannot listen on {whose}: ports below 1024 need privileges, choose a higher one"
            )
        }
        _ => format!("cannot listen on {whose}: {error}"),
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::SockRef;

    #[actix::test]
    async fn accepted_sockets_use_tcp_keepalive() {
        let listener = net::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let client = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
        let (client, accepted) = tokio::join!(client, listener.accept());
        let (accepted, _) = accepted.unwrap();
        let socket = SockRef::from(&accepted);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(300));
        drop(client);
    }
}
