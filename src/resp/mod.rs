//! The Redis protocol server: RESP2 and RESP3 on one port. Any node accepts any key.
//!
//! Each module imports only the modules below it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `connection` | socket, parser, pipeline and output buffer of each client |
//! | `dispatch` | looks up, authorizes and routes a command |
//! | `commands` | the command table, and one file of handlers per command group |
//! | `execute` | sends commands to the router; keyspace notifications; ACL checks |
//! | `state` | the state of the node and of each session, and the handler interface |
//!
//! A `SET`, like most commands, takes this path:
//!
//! ```text
//! connection::parser    bytes → arguments
//! dispatch              finds the command, checks its arity and the user's permissions
//! commands::data        arguments → Command, parsed by the data package
//! connection::pipeline  sends the Command to the router, and keeps the replies in order
//! connection::output    reply frames → bytes
//! ```
//!
//! `MGET`, `MSET`, multi-key `DEL`, `KEYS`, `SCAN` and a large `SORT` work key by key, and are not
//! atomic.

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

/// How many commands of one connection may be in flight. This is enough to hide the round trips of
/// a deep pipeline.
pub const WINDOW: usize = 128;

/// How long a stopping node waits for a connection's commands in flight. This is longer than the
/// request deadline.
const STOP_GRACE: Duration = Duration::from_secs(3);

/// The pause after a failed accept, which nearly always means "too many open files".
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The Redis version whose commands and replies this server implements. Clients enable features by
/// it.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

/// The configuration of the Redis protocol server.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// Limits on keys, values, connections and replies.
    pub limits: Limits,
    /// The ACL users.
    pub users: Users,
    /// The hash ring, for `DYNAMO WHERE`.
    pub ring: Ring,
    /// This node's id.
    pub me: NodeId,
    /// The size of a write quorum, for `WAIT`.
    pub write_quorum: usize,
    /// The registered entity types.
    pub entities: EntityTypes,
    /// The TLS configuration. `None` means plaintext.
    pub tls: Option<TlsPort>,
}

impl ClientSettings {
    /// Returns the context for executing a command now.
    fn context(&self) -> Context {
        Context { entities: self.entities, ..Context::new(wall_millis(), self.limits.value_bytes) }
    }

    /// The per-node memory limit that applies separately to blocked commands, to subscriptions, and
    /// to unread pub/sub messages.
    fn registry_bytes(&self) -> usize {
        self.limits.client_output_bytes.saturating_mul(4)
    }
}

/// The state that all connections of a node share. They all run on one thread.
struct Shared {
    node: NodeHandle,
    settings: ClientSettings,
    port: u16,
    started: Instant,
    /// The open connections, by id.
    clients: RefCell<BTreeMap<u64, Session>>,
    accepted: Cell<u64>,
    turned_away: Cell<u64>,
    commands: Cell<u64>,
    /// The bytes of partially received commands of all connections.
    unfinished: Cell<usize>,
    output_room: Rc<Room>,
    /// The last sample for `instantaneous_ops_per_sec`: its time, the command count, and the rate.
    pace: Cell<(Instant, u64, u64)>,
    /// The cluster's key counts, as last fetched by `INFO`.
    keys: Cell<KeyCounts>,
    /// Whether data commands are refused with `-LOADING`.
    loading: Cell<bool>,
    dice: Cell<u64>,
    lines: Lines,
    scripts: scripts::Scripts,
    waiters: waiting::Waiters,
    transactions: Transactions,
    clock: Clock,
    /// The number of blocked clients.
    blocked: Cell<u64>,
    /// The values that clients have given to Redis settings that have no effect here.
    settled: RefCell<BTreeMap<&'static str, String>>,
    channels: channels::Channels,
    pause: control::Pause,
    account: account::Account,
    slow_log: slowlog::SlowLog,
    latency: latency::LatencyMonitor,
    denials: denials::DenialLog,
    monitors: monitor::Monitors,
    notifications: events::Notifications,
    /// `maxclients`.
    clients_max: Cell<usize>,
    /// The totals at the last `CONFIG RESETSTAT`.
    figures_then: Cell<NetFigures>,
    /// All connections read into this buffer, and copy out only the bytes received.
    read_buffer: RefCell<Box<[u8]>>,
}

/// Monotonic counters over all connections.
#[derive(Clone, Copy, Default)]
struct NetFigures {
    accepted: u64,
    turned_away: u64,
    commands: u64,
    bytes_in: u64,
    bytes_out: u64,
}

/// Rate limits for the log lines that any client can trigger at will.
#[derive(Default)]
struct Lines {
    accept: LogLimiter,
    closed: LogLimiter,
    http: LogLimiter,
    password: LogLimiter,
}

impl Shared {
    /// Updates `loading` from the node's status. Called only until the node has started.
    async fn ask_phase(&self) {
        if let Ok(status) = self.node.status.send(AskStatus).await {
            self.loading.set(status.phase == Phase::Starting);
        }
    }

    fn figures(&self) -> NetFigures {
        NetFigures {
            accepted: self.accepted.get(),
            turned_away: self.turned_away.get(),
            commands: self.commands.get(),
            bytes_in: self.node.metrics.client_bytes_in.get(),
            bytes_out: self.node.metrics.client_bytes_out.get(),
        }
    }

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

    /// Returns the command rate since the previous sample, or since startup. A sample is reused for
    /// one second.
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

    /// Returns a pseudorandom number that clients cannot control.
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

/// Serves clients until `stop` becomes true or its sender is dropped, and then finishes the
/// commands in flight. Must run on a `LocalSet`, which every actix system provides.
///
/// # Errors
/// If the listener has no local address. A failed accept is logged and retried.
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
                    shared.lines.accept.warn(|| format!("cannot accept a client: {error}"));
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
            // Best effort: the accept loop must not wait for a rejected client.
            let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
        }
        return;
    }
    count(&shared.accepted);
    shared.node.metrics.clients_opened.increment();
    // The output buffer already batches replies, so Nagle's algorithm would only add delay.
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
