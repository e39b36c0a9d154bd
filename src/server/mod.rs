//! One node, from start to signal.
//!
//! In this order: the directory and its pid file (so two processes never share a store), the client
//! and http listeners (so a port in use is found at once, before the store is opened), the node, its
//! front ends. SIGTERM and SIGINT end it in the opposite order; a second signal ends it at once. SIGHUP ends nothing
//! (`reload.rs`).
//!
//! A full disk and what a new start mends are errors of their own ([`ServeError`]): the command line begins again.
//!
//! Caveat: a client that connects while the node starts waits in the listener's queue for the few
//! milliseconds until the front end is there, and then may be answered `-LOADING`.

pub(crate) mod notify;
pub(crate) mod reload;

use reload::Reload;

use crate::{
    common::{
        permissions,
        pidfile::{Claimed, PidFile},
    },
    config::{Cluster, ConfigError, Node, node_dir},
    http,
    resp::{self, ClientSettings},
    tls::{EncryptedNet, TlsPorts},
    users::Users,
};
use nix::sys::{
    resource::{Resource, getrlimit, setrlimit},
    statvfs::statvfs,
};
use simpledynamo_actors::{
    bridge::net::{self, Tcp},
    common::{
        open_files::{self, Shares},
        threads,
    },
    entity::{EntityTypes, is_handling},
    flow::Reader,
    messages::NodeHandle,
    node::{self, StartError, Stopper},
    settings::Settings,
    storage::START_BYTES,
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    fmt, io,
    net::SocketAddr,
    path::{Path, PathBuf},
};
use tokio::{
    net::{TcpListener, TcpSocket},
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::{JoinError, JoinSet},
};

/// Why a node could not be started or did not end well.
#[derive(Debug)]
pub enum ServeError {
    /// The configuration.
    Config(ConfigError),
    /// The disk is full.
    NoRoom {
        /// What is wrong.
        what: String,
        /// So many bytes must be free before the node can start.
        bytes: u64,
    },
    /// The node ended for a reason that a new start mends; the log has said it.
    StartAgain(String),
    /// Anything else: what is wrong, and the mend.
    Other(String),
}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServeError::Config(error) => error.fmt(f),
            ServeError::StartAgain(why) => write!(f, "{why}: start the node again"),
            ServeError::NoRoom { what, .. } | ServeError::Other(what) => what.fmt(f),
        }
    }
}

impl std::error::Error for ServeError {}

impl From<ConfigError> for ServeError {
    fn from(error: ConfigError) -> ServeError {
        ServeError::Config(error)
    }
}

/// A node that serves, until it is stopped.
pub struct Serving {
    /// What its front ends ask of it.
    pub node: NodeHandle,
    id: NodeId,
    dir: PathBuf,
    stopper: Stopper,
    fronts: JoinSet<io::Result<()>>,
    stop: watch::Sender<bool>,
    nodes: watch::Sender<Vec<Node>>,
    users: Users,
    _pid_file: PidFile,
}

/// Why a node ends although nobody asked it to.
pub enum Broken {
    /// The node itself: nothing more can be kept.
    Node(ServeError),
    /// A front end. The node can still be stopped in order.
    FrontEnd(ServeError),
}

/// Starts node `id` in `data_dir/ID`. To be called inside an actix `System`.
///
/// # Errors
/// It could not be started; the message has the mend.
pub async fn start(
    cluster: &Cluster,
    id: NodeId,
    data_dir: &Path,
    entities: EntityTypes,
) -> Result<Serving, ServeError> {
    let me = *cluster.node(id)?;
    let users = cluster.users()?;
    let mut settings = Settings { entities, ..cluster.settings(id, data_dir)? };
    settings.limits.clients = admit(settings.limits.clients)?;
    let dir = node_dir(data_dir, id);
    let pid_file = claim(id, &dir)?;
    if let Err(error) = permissions::close(&dir) {
        log::warn!("other users of this machine may read {}: {error}", dir.display());
    }
    let clients = bind(me.client.listened(), "client", id)?;
    let pages = bind(me.http.listened(), "http", id)?;

    let acceptors = cluster.tls.as_ref().map(TlsPorts::load).transpose();
    let acceptors = acceptors.map_err(ServeError::Other)?;
    let started = match (&acceptors, me.tls) {
        (Some(TlsPorts { peers, .. }), Some(dialer)) => {
            node::start(EncryptedNet { acceptor: peers.clone(), dialer }, settings.clone()).await
        }
        _ => node::start(Tcp, settings.clone()).await,
    };
    let (of_clients, of_http) = acceptors.map(|it| (it.clients, it.http)).unzip();
    let (handle, stopper) = started.map_err(|error| cannot_start(id, &error))?;
    let (stop, stopped) = watch::channel(false);
    let (nodes, known) = watch::channel(cluster.nodes.clone());
    let pages_settings = http::HttpSettings {
        me: id,
        dir: dir.clone(),
        ring: settings.ring.clone(),
        nodes: known,
        users: users.clone(),
        entities,
        tls: of_http,
    };
    if settings.workers > 0 {
        log::info!("keys are spread over {} workers", handle.execute.count());
    }
    end_on_panic(handle.flow.clone());
    let client_settings = ClientSettings {
        limits: settings.limits,
        users: users.clone(),
        ring: settings.ring,
        me: id,
        write_quorum: settings.write_quorum,
        entities,
        tls: of_clients,
    };
    let mut fronts = JoinSet::new();
    let asked = http::Asked::from(&handle);
    fronts.spawn_local(resp::serve(clients, handle.clone(), client_settings, stopped.clone()));
    fronts.spawn_local(http::serve(pages, asked, pages_settings, stopped));
    let Node { client, peer, http, .. } = me;
    log::info!("node {id} is up: clients on {client}, peers on {peer}, http on {http}");
    Ok(Serving { node: handle, id, dir, stopper, fronts, stop, nodes, users, _pid_file: pid_file })
}

impl Serving {
    /// Waits until the node ends by itself.
    pub async fn broken(&mut self) -> Broken {
        let why = tokio::select! {
            why = self.stopper.failed() => why,
            Some(early) = self.fronts.join_next() => return Broken::FrontEnd(ended_early(early)),
        };
        // No orderly stop: it would note that all was kept, and the store has just said otherwise.
        let full = free_bytes(&self.dir).is_some_and(|free| free < START_BYTES);
        if self.stopper.may_start_again() && !full {
            return Broken::Node(ServeError::StartAgain(why));
        }
        self.node.flow.crash("the node ended itself");
        let what = format!("node {} ended: {why}", self.id);
        Broken::Node(if full {
            ServeError::NoRoom { what, bytes: START_BYTES }
        } else {
            ServeError::Other(what)
        })
    }

    /// What takes in a configuration that has changed since `cluster` was read.
    fn reload(&self, cluster: Cluster) -> Reload {
        let (bridge, nodes) = (self.stopper.bridge(), self.nodes.clone());
        Reload { cluster, me: self.id, bridge, nodes, users: self.users.clone() }
    }

    /// Ends in order: clients first, then the node.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.fronts.join_next().await.is_some() {}
        self.stopper.stop().await;
    }
}

/// Runs the life of a node on this thread, in an actix `System`. The system looks at what it was given to block on at every
/// turn of its loop, a hundredth of all work; at a task it looks when there is something.
///
/// # Errors
/// It panicked.
pub fn block_on<T: 'static>(life: impl Future<Output = T> + 'static) -> Result<T, String> {
    let life = actix::System::new().block_on(async { actix::spawn(life).await });
    life.map_err(|broken| format!("the node broke: {broken}"))
}

/// Runs node `id` in `data_dir/ID` until SIGTERM or SIGINT. To be called inside an actix `System`.
///
/// # Errors
/// It could not be started, or an end of it failed; the message has the mend.
pub async fn run(cluster: &Cluster, id: NodeId, data_dir: &Path) -> Result<(), ServeError> {
    let cannot_listen = |error| other("cannot listen to signals", &error);
    let mut signals = Signals::new().map_err(cannot_listen)?;
    // One that comes while the node starts is answered when it has.
    let hangup = signal(SignalKind::hangup()).map_err(cannot_listen)?;
    let mut tasks = JoinSet::new();
    let mut serving = tokio::select! {
        started = start(cluster, id, data_dir, EntityTypes::NONE) => started?,
        () = signals.next() => return Ok(()),
    };
    tasks.spawn_local(serving.reload(cluster.clone()).at_each(hangup));
    tasks.spawn_local(notify::ready(serving.node.status.clone()));
    let end = tokio::select! {
        () = signals.next() => Ok(()),
        broken = serving.broken() => match broken {
            Broken::Node(error) => return Err(error),
            Broken::FrontEnd(error) => Err(error),
        },
    };
    log::info!("stopping");
    notify::stopping();
    tokio::select! {
        () = serving.stop() => log::info!("stopped"),
        () = signals.next() => log::warn!("a second signal: stopping at once"),
    }
    end
}

fn cannot_start(id: NodeId, error: &StartError) -> ServeError {
    let what = format!("node {id} cannot start: {error}");
    let bytes = match error {
        StartError::Store(error) => error.room_needed(),
        StartError::Io(_) => None,
    };
    match bytes {
        Some(bytes) => ServeError::NoRoom { what, bytes },
        None => ServeError::Other(what),
    }
}

/// Bytes that this user may still write to the disk of `dir`; none where nobody knows.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = statvfs(dir).ok()?;
    Some(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Lets this process open as many files as so many clients need, and returns how many clients may be
/// connected: fewer where the system does not allow so many files. Before the store is opened, which
/// takes its share.
fn admit(clients: usize) -> Result<usize, ServeError> {
    let needed = Shares::needed(clients);
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(now, most)| {
        let to = (needed as u64).min(most).max(now);
        setrlimit(Resource::RLIMIT_NOFILE, to, most)
    });
    if let Err(error) = raised {
        log::warn!("cannot raise the number of open files: {error}");
    }
    let Some(files) = open_files::allowed() else { return Ok(clients) };
    let left = Shares::of(files).map_err(|least| {
        let what = format!("the system allows this process {files} open files");
        ServeError::Other(format!("{what}, a node needs {least}: raise `ulimit -Hn`"))
    })?;
    if left.clients < clients {
        log::warn!(
            "at most {} clients are let in, not {clients}: the system allows this process {files} open \
             files and {clients} clients need {needed}; raise `ulimit -Hn` or lower limits.clients",
            left.clients
        );
    }
    Ok(clients.min(left.clients))
}

/// Has a panic on a thread of the node end the process: actix would let an actor die alone, and half a node live on. What
/// is remembered of recent requests is written down first.
fn end_on_panic(flow: Reader) {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        if threads::is_nodes_thread() && !is_handling() {
            flow.crash("a panic");
            std::process::abort();
        }
    }));
}

/// A front end has ended although nobody asked it to: half a node must not live on.
fn ended_early(how: Result<io::Result<()>, JoinError>) -> ServeError {
    match how {
        Ok(Ok(())) => ServeError::Other("a front end ended by itself".to_owned()),
        Ok(Err(error)) => other("a front end ended", &error),
        Err(error) => other("a front end broke", &error),
    }
}

fn other(what: &str, error: &dyn fmt::Display) -> ServeError {
    ServeError::Other(format!("{what}: {error}"))
}

fn claim(id: NodeId, dir: &Path) -> Result<PidFile, ServeError> {
    std::fs::create_dir_all(dir).map_err(|error| {
        let what = "choose a directory that can be written with --data-dir DIR";
        ServeError::Other(format!("cannot create {}: {error}: {what}", dir.display()))
    })?;
    let path = dir.join("pid");
    PidFile::claim(&path).map_err(|claimed| match claimed {
        Claimed::By(pid) => {
            let pid = pid.map_or_else(String::new, |pid| format!(" (pid {pid})"));
            ServeError::Other(format!(
                "node {id} is already running in {}{pid}: stop that one first, or choose another \
                 directory with --data-dir DIR",
                dir.display()
            ))
        }
        Claimed::Io(error) => {
            let what = format!("cannot claim {}: {error}", path.display());
            match error.kind() {
                io::ErrorKind::StorageFull => ServeError::NoRoom { what, bytes: START_BYTES },
                _ => ServeError::Other(what),
            }
        }
    })
}

fn bind(address: SocketAddr, purpose: &str, id: NodeId) -> Result<TcpListener, ServeError> {
    listen(address).map_err(|error| ServeError::Other(cannot_bind(address, purpose, id, &error)))
}

/// Connections that may wait to be accepted; the kernel takes no more than `net.core.somaxconn`. With
/// the 128 of `TcpListener::bind` a burst of some hundred clients loses first packets, and those who
/// sent them wait for a second before they try again.
const BACKLOG: u32 = 4_096;

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    net::keep_alive(&socket)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// What to tell when a node's address cannot be listened on.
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
            "{whose} is not one of this machine: start that node where it is, with `dynamo node \
             {id}`"
        ),
        io::ErrorKind::PermissionDenied => {
            format!(
                "{whose} may not be listened on: ports below 1024 need privileges, choose a higher one"
            )
        }
        _ => format!("{whose} cannot be listened on: {error}"),
    }
}

/// SIGTERM and SIGINT.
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

    /// Waits for either.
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
    use std::time::Duration;

    #[actix::test]
    async fn what_is_accepted_finds_out_whether_the_other_end_vanished() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let client = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
        let (client, accepted) = tokio::join!(client, listener.accept());
        let (accepted, _) = accepted.unwrap();
        let socket = SockRef::from(&accepted);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(300));
        drop(client);
    }
}
