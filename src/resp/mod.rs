//! The client front end: RESP2 and RESP3 on one port. Any node takes any key.
//!
//! The way of a `SET`, which is the way of most commands:
//!
//! ```text
//! client     reads bytes from the socket
//! parser     bytes → arguments
//! dispatch   finds the command by its name, checks the number of arguments and the user's rights
//! data       arguments → command; what SET's own arguments mean is in actors/data/src/families/strings.rs
//! execute    sends the command to the router, and makes a frame of the answer
//! pipeline   keeps the replies of a connection in order
//! output     frames → bytes for the socket
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | `parser` | bytes → arguments; checks every limit before it takes memory |
//! | `session` | what a connection has said about itself, and its line in `CLIENT LIST` |
//! | `call` | one command on its way: its connection, its arguments, its keys |
//! | `dispatch` | the table of commands: from a name to the function of that command |
//! | `data` | commands on keys: sends each to the coordinator of its key |
//! | `channels` | publish and subscribe, on this node and between nodes |
//! | `registers` | commands on several keys as a whole |
//! | `waiting` | blocking commands and their wait queues |
//! | `account` | what commands came to, by name |
//! | `monitor`, `slowlog`, `latency` | who watches, and what took long |
//! | `events` | keyspace notifications |
//! | `control` | what one client does to others |
//! | `permission` | whether a user may do what a command asks for |
//! | `denials` | what users were not allowed to do |
//! | `several`, `keys`, `scripts`, `connection`, `clients`, `transactions`, `introspect`, `acl`, `config`, `info`, `server`, `dynamo`, `dump` | one family of commands each |
//! | `sorting` | SORT that looks up more keys than a transaction may have |
//! | `pipeline` | many commands in flight, replies in order, one key's commands one after another |
//! | `output` | replies that wait to be sent, and the bound on their memory |
//! | `execute` | sends commands to the node, and puts its verdicts in words |
//! | `client` | one connection, from its first byte to its last |
//!
//! The parser is our own. Library codecs gather a whole frame before they look at it, believe the
//! declared length, and know no inline commands.
//!
//! Caveats. MGET, MSET, DEL of many keys, KEYS, SCAN and a long SORT act key by key and show no snapshot. A
//! client that does not read its replies is served until they take `Limits::client_output_bytes`.
//! After that its connection is not read until it reads. A single reply that is larger becomes an
//! error.

mod account;
mod acl;
mod call;
mod channels;
mod client;
mod clients;
mod config;
mod connection;
mod control;
mod data;
mod denials;
mod dispatch;
mod dump;
mod dynamo;
mod events;
mod execute;
mod info;
mod introspect;
mod keys;
mod latency;
mod monitor;
mod output;
mod parser;
mod permission;
mod pipeline;
mod registers;
mod scripts;
mod server;
mod session;
mod several;
mod slowlog;
mod socket;
mod sorting;
#[cfg(test)]
mod tests;
mod transactions;
mod waiting;

pub(crate) use info::resident_bytes;
pub(crate) use parser::{count as requests, fuzz};
pub(crate) use waiting::WATCHED_FOR;

use crate::{tls::TlsPort, users::Users};
use output::Room;
use session::{Ends, Session};
use simpledynamo_actors::{
    common::{clock::Clock, log_limit::LogLimiter},
    messages::{AskStatus, NodeHandle, Phase},
    settings::Limits,
    transaction::{Maker, Transactions},
};
use simpledynamo_data::{
    common::{args, glob, splitmix},
    entity::EntityTypes,
    frame,
    operation::Context,
};
use simpledynamo_protocol::{
    register::counts::KeyCounts,
    ring::{NodeId, Ring},
    time::WallMillis,
};
use socket::Socket;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
    os::fd::AsRawFd,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::Instant,
};

/// Commands of one connection that may be in flight at once: enough to fill the round trips of a
/// deep pipeline.
pub const WINDOW: usize = 128;

/// How long a stopping node waits for the commands in flight on a connection: longer than the
/// request deadline.
const STOP_GRACE: Duration = Duration::from_secs(3);

/// Pause after a failed accept, which is nearly always "too many open files".
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The version of Redis whose commands and replies are followed; clients decide by it what to send.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

/// What the front end must know of the cluster and of its bounds.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// Bounds on keys, values, connections and replies.
    pub limits: Limits,
    /// Who may come in, and what each may do.
    pub users: Users,
    /// Where keys live, for `DYNAMO WHERE`.
    pub ring: Ring,
    /// The node the front end belongs to.
    pub me: NodeId,
    /// Acknowledgements a write needs, for `WAIT`.
    pub write_quorum: usize,
    /// The types of entities that the node knows.
    pub entities: EntityTypes,
    /// How connections are encrypted; none: they are not.
    pub tls: Option<TlsPort>,
}

impl ClientSettings {
    /// What a command may know beside its arguments.
    fn context(&self) -> Context {
        Context { entities: self.entities, ..Context::new(wall_millis(), self.limits.value_bytes) }
    }

    /// The memory limit of each of these at a node: blocked commands, subscriptions, and messages
    /// that subscribers have not read. Bytes.
    fn registry_bytes(&self) -> usize {
        self.limits.client_output_bytes.saturating_mul(4)
    }
}

/// What all connections of one node share. One thread only.
struct Shared {
    node: NodeHandle,
    settings: ClientSettings,
    port: u16,
    started: Instant,
    /// Connections now, by id, as `CLIENT LIST` shows them.
    clients: RefCell<BTreeMap<u64, Session>>,
    accepted: Cell<u64>,
    turned_away: Cell<u64>,
    commands: Cell<u64>,
    /// Bytes of unfinished commands, all connections together.
    unfinished: Cell<usize>,
    /// Unsent replies of all connections together.
    output_room: Rc<Room>,
    /// When INFO last looked, the number of commands at that time, and the commands a second that
    /// it showed.
    pace: Cell<(Instant, u64, u64)>,
    /// The keys of the ring, as INFO counted them last.
    keys: Cell<KeyCounts>,
    /// Whether data commands are answered `-LOADING`.
    loading: Cell<bool>,
    /// State of the generator behind RANDOMKEY.
    dice: Cell<u64>,
    lines: Lines,
    scripts: scripts::Scripts,
    waiters: waiting::Waiters,
    transactions: Transactions,
    clock: Clock,
    /// Clients that wait until there is something.
    blocked: Cell<u64>,
    /// Settings of Redis that clients may change, and that change nothing here.
    settled: RefCell<BTreeMap<&'static str, String>>,
    channels: channels::Channels,
    pause: control::Pause,
    account: account::Account,
    slow_log: slowlog::SlowLog,
    latency: latency::LatencyMonitor,
    denials: denials::DenialLog,
    monitors: monitor::Monitors,
    notifications: events::Notifications,
    /// Connections let in at once.
    clients_max: Cell<usize>,
    /// What figures that only grow had when `CONFIG RESETSTAT` was said.
    figures_then: Cell<NetFigures>,
    /// The buffer that all connections read into. A connection keeps only the bytes that came for
    /// it.
    read_buffer: RefCell<Box<[u8]>>,
}

/// Figures of a node that only grow.
#[derive(Clone, Copy, Default)]
struct NetFigures {
    accepted: u64,
    turned_away: u64,
    commands: u64,
    bytes_in: u64,
    bytes_out: u64,
}

/// Log lines that anybody who reaches the port can cause, as often as he likes.
#[derive(Default)]
struct Lines {
    accept: LogLimiter,
    closed: LogLimiter,
    http: LogLimiter,
    password: LogLimiter,
}

impl Shared {
    /// Asks the node whether it is still starting. Once it has started, nobody asks again.
    async fn ask_phase(&self) {
        if let Ok(status) = self.node.status.send(AskStatus).await {
            self.loading.set(status.phase == Phase::Starting);
        }
    }

    /// Figures since the start of the node.
    fn figures(&self) -> NetFigures {
        NetFigures {
            accepted: self.accepted.get(),
            turned_away: self.turned_away.get(),
            commands: self.commands.get(),
            bytes_in: self.node.metrics.client_bytes_in.get(),
            bytes_out: self.node.metrics.client_bytes_out.get(),
        }
    }

    /// Figures since the last `CONFIG RESETSTAT`.
    fn recent_figures(&self) -> NetFigures {
        let (now, then) = (self.figures(), self.figures_then.get());
        NetFigures {
            accepted: now.accepted - then.accepted,
            turned_away: now.turned_away - then.turned_away,
            commands: now.commands - then.commands,
            bytes_in: now.bytes_in - then.bytes_in,
            bytes_out: now.bytes_out - then.bytes_out,
        }
    }

    fn reset_figures(&self) {
        self.figures_then.set(self.figures());
        self.account.reset();
    }

    /// Commands a second since INFO last looked, if that is at least a second ago; at first since
    /// the start.
    fn pace(&self) -> u64 {
        let (since, before, pace) = self.pace.get();
        let millis = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        if millis < 1_000 {
            return pace;
        }
        let now = self.commands.get();
        let pace = now.wrapping_sub(before).saturating_mul(1_000) / millis;
        self.pace.set((Instant::now(), now, pace));
        pace
    }

    /// A number that clients cannot steer.
    fn roll(&self) -> u64 {
        let mut state = self.dice.get();
        let number = splitmix::next(&mut state);
        self.dice.set(state);
        number
    }
}

/// Milliseconds since the Unix epoch.
fn wall_millis() -> WallMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn count(cell: &Cell<u64>) {
    cell.set(cell.get().wrapping_add(1));
}

/// Serves clients until `stop` holds true (or its sender is gone), then finishes the commands in
/// flight. Runs on a `LocalSet`, as every actix system is one.
///
/// # Errors
/// Only where the listener has no address; a failed accept is logged and tried again.
pub async fn serve(
    listener: TcpListener,
    node: NodeHandle,
    settings: ClientSettings,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let clock = Clock::system();
    let (me, execute) = (settings.me, node.execute.clone());
    let transactions = Transactions::new(me, execute, clock.clone(), Maker::Clients);
    let clients_max = settings.limits.clients;
    let backlog =
        channels::Backlog::new(settings.limits.client_output_bytes, settings.registry_bytes());
    let shared = Rc::new(Shared {
        node,
        output_room: Rc::new(Room::new(
            settings.limits.client_output_bytes,
            2 * settings.limits.value_bytes,
        )),
        pace: Cell::new((Instant::now(), 0, 0)),
        keys: Cell::default(),
        settings,
        port: listener.local_addr()?.port(),
        started: Instant::now(),
        clients: RefCell::default(),
        accepted: Cell::new(0),
        turned_away: Cell::new(0),
        commands: Cell::new(0),
        unfinished: Cell::new(0),
        loading: Cell::new(true),
        dice: Cell::new(wall_millis()),
        lines: Lines::default(),
        scripts: scripts::Scripts::default(),
        waiters: waiting::Waiters::default(),
        transactions,
        clock,
        blocked: Cell::new(0),
        settled: RefCell::default(),
        channels: channels::Channels::new(backlog),
        pause: control::Pause::default(),
        account: account::Account::default(),
        slow_log: slowlog::SlowLog::default(),
        latency: latency::LatencyMonitor::default(),
        denials: denials::DenialLog::default(),
        monitors: monitor::Monitors::default(),
        notifications: events::Notifications::default(),
        clients_max: Cell::new(clients_max),
        figures_then: Cell::default(),
        read_buffer: RefCell::new(vec![0; client::READ_BYTES].into_boxed_slice()),
    });
    let mut connections = JoinSet::new();
    let following = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move { shared.follow_users().await }
    });
    let listening = tokio::task::spawn_local({
        let shared = Rc::clone(&shared);
        async move { shared.listen().await }
    });
    let driving = tokio::task::spawn_local(waiting::drive(Rc::clone(&shared)));
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => admit(&shared, stream, peer, &mut connections),
                Err(error) => {
                    shared.lines.accept.warn(|| format!("accepting a client failed: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    listening.abort();
    following.abort();
    shared.clients.borrow().values().for_each(|session| session.inbox.stop());
    while connections.join_next().await.is_some() {}
    driving.abort();
    Ok(())
}

fn admit(
    shared: &Rc<Shared>,
    stream: TcpStream,
    peer: std::net::SocketAddr,
    connections: &mut JoinSet<()>,
) {
    if connections.len() >= shared.clients_max.get() {
        count(&shared.turned_away);
        shared.node.metrics.clients_turned_away.increment();
        if shared.settings.tls.is_none() {
            // Best effort, as nothing may wait for a client that is not let in.
            let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
        }
        return;
    }
    count(&shared.accepted);
    shared.node.metrics.clients_opened.increment();
    // Replies are gathered here, so the kernel must not wait for more.
    let _ = stream.set_nodelay(true);
    let local = stream.local_addr().unwrap_or(peer);
    let ends = Ends { peer, local, descriptor: stream.as_raw_fd() };
    let user = shared.settings.users.default_user();
    let inbox = channels::Inbox::new(shared.accepted.get(), Rc::clone(&shared.channels.backlog));
    let session = Session::new(shared.accepted.get(), ends, user, inbox);
    clients::publish(shared, &session);
    let client = client::Client::new(Rc::clone(shared), Socket::plain(stream), session);
    connections.spawn_local(client.run());
}
