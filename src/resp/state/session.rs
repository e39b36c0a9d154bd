//! Sessions: the state of one connection, and its `CLIENT LIST` line.

use super::{
    Spec,
    inbox::Inbox,
    topology::ClientMap,
    tracking::client::{ClientTracking, TrackingMode},
    transaction::Transaction,
    unblock::Unblocker,
};
use bytes::Bytes;
use simpledynamo_actors::transaction::BulkLoad;
use simpledynamo_config::{Address, users::User};
use simpledynamo_data::{common::args, frame::Protocol, value::database::Database};
use simpledynamo_protocol::overload::fair_share::Allowance;
use simpledynamo_protocol::{
    message::ClientFilter,
    record::{Key, dedup::OpId},
};
use std::{
    cell::{Cell, RefCell},
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

pub(crate) use simpledynamo_protocol::execution::pipeline::PipelineMode;

/// The mode set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replies {
    On,
    Off,
    /// Suppresses the reply to the next command.
    SkipNext,
    /// Suppresses the reply to the current command.
    Skip,
}

impl Replies {
    /// Advances the mode before each command.
    pub(crate) fn begin(&mut self) {
        if *self == Replies::SkipNext {
            *self = Replies::Skip;
        }
    }

    /// Called after each command. Returns whether to suppress its reply. The command itself may
    /// have changed the mode: `CLIENT REPLY ON` is answered even after `SKIP`.
    pub(crate) fn end(&mut self) -> bool {
        let silent = *self != Replies::On;
        if *self == Replies::Skip {
            *self = Replies::On;
        }
        silent
    }
}

/// The kind of port that has accepted a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Client,
    Cluster,
    Sentinel,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoints {
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(crate) descriptor: i32,
    pub(crate) port: Port,
}

impl Endpoints {
    /// The server's mode in `HELLO` and `INFO`.
    pub(crate) fn mode(&self) -> &'static str {
        match self.port {
            Port::Client => "standalone",
            Port::Cluster => "cluster",
            Port::Sentinel => "sentinel",
        }
    }

    pub(crate) fn is_cluster_port(&self) -> bool {
        self.port == Port::Cluster
    }

    pub(crate) fn client_host(&self) -> IpAddr {
        self.peer.ip().to_canonical()
    }
}

/// Whether a client still waits for its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Presence {
    Connected,
    /// The end of the input has been read, or the connection has failed. The commands still start.
    Disconnected,
    /// The connection has ended, or its client has given up. No waiting command starts.
    Left,
}

/// The part of a session that changes with every command. All clones of the session share it, so
/// `CLIENT LIST` always sees current values.
#[derive(Debug)]
pub(crate) struct Activity {
    pub(crate) last_input: Cell<Instant>,
    /// For how many ticks of the idle time-out the connection has waited for its client. `None`
    /// while it is not idle.
    pub(crate) idle_seconds: Cell<Option<i64>>,
    /// The name of the last command. Empty before the first.
    pub(crate) command: Cell<&'static str>,
    /// The previous command's spec, unless it has subcommands. Saves a lookup if the client repeats
    /// the command.
    pub(crate) cached_spec: Cell<Option<&'static Spec>>,
    pub(crate) database: Cell<Database>,
    /// The choice of `DYNAMO PIPELINE`. `None` follows the cluster's setting.
    pub(crate) pipelines: Cell<Option<PipelineMode>>,
    /// Whether a running `EXEC` may change the session. Later commands must wait for it.
    pub(crate) may_change: Cell<bool>,
    /// Whether the connection closes after the reply to the last command.
    pub(crate) is_killed: Cell<bool>,
    pub(crate) presence: Cell<Presence>,
    /// Until when the current pipeline waits through an outage, if it is patient.
    pub(crate) patient_until: Cell<Option<Instant>>,
    /// Whether the node closes the connection after its commands in flight.
    pub(crate) is_stopping: Cell<bool>,
    /// Since when the waiting commands have been held back for the catalog lease.
    pub(crate) unconfirmed_since: Cell<Option<Instant>>,
    /// Whether the client has sent `ROLE`, as Sentinel clients do.
    pub(crate) asked_role: Cell<bool>,
    /// On the Sentinel port, the master that the client knows.
    pub(crate) master: Cell<Option<Address>>,
    /// On the cluster port, the primaries that the client knows.
    pub(crate) slot_map: RefCell<ClientMap>,
    pub(crate) backup: Cell<super::backup::BackupRequest>,
    /// The number of commands queued since `MULTI`. `None` outside a transaction.
    pub(crate) queued: Cell<Option<u64>>,
    /// Bytes received and not yet executed.
    pub(crate) unread: Cell<usize>,
    /// The memory of the arguments that the start guards of unanswered commands keep.
    pub(crate) guarded_bytes: Cell<usize>,
    /// The bytes of unsent replies, and the number of their chunks.
    pub(crate) unsent: Cell<(usize, usize)>,
}

impl Activity {
    pub(crate) fn is_connected(&self) -> bool {
        self.presence.get() == Presence::Connected
    }

    pub(crate) fn has_left(&self) -> bool {
        self.presence.get() == Presence::Left
    }

    /// Whether the client prefers a closed connection to an error. See `connection::patience`.
    pub(crate) fn is_patient(&self) -> bool {
        self.patient_until.get().is_some() && self.is_connected()
    }

    /// Whether a command that an outage has refused should still wait.
    pub(crate) fn has_patience_left(&self) -> bool {
        self.is_connected() && self.patient_until.get().is_some_and(|until| Instant::now() < until)
    }
}

impl Default for Activity {
    fn default() -> Activity {
        Activity {
            last_input: Cell::new(Instant::now()),
            // A client may stall in its TLS handshake.
            idle_seconds: Cell::new(Some(0)),
            command: Cell::new(""),
            cached_spec: Cell::new(None),
            database: Cell::default(),
            pipelines: Cell::default(),
            may_change: Cell::default(),
            is_killed: Cell::default(),
            presence: Cell::new(Presence::Connected),
            patient_until: Cell::default(),
            is_stopping: Cell::default(),
            unconfirmed_since: Cell::default(),
            asked_role: Cell::default(),
            master: Cell::default(),
            slot_map: RefCell::default(),
            backup: Cell::default(),
            queued: Cell::new(None),
            unread: Cell::new(0),
            guarded_bytes: Cell::new(0),
            unsent: Cell::new((0, 0)),
        }
    }
}

/// The state of one connection. `Shared::clients` holds a clone, which shares the `Rc` fields.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    /// The client id, which is unique in the cluster.
    pub(crate) id: u64,
    pub(crate) endpoints: Endpoints,
    pub(crate) opened: Instant,
    /// `default` until the client authenticates.
    pub(crate) user: Arc<User>,
    /// Initially true if `default` needs no password.
    pub(crate) authenticated: bool,
    pub(crate) protocol: Protocol,
    /// The name set by `CLIENT SETNAME`, or empty.
    pub(crate) name: Bytes,
    pub(crate) lib_name: Bytes,
    pub(crate) lib_version: Bytes,
    /// `CLIENT NO-EVICT`. It is reported, but has no effect.
    pub(crate) no_evict: bool,
    /// `CLIENT NO-TOUCH`. It is reported, but has no effect, because keys have no access time.
    pub(crate) no_touch: bool,
    /// `CLIENT MAINT_NOTIFICATIONS`.
    pub(crate) wants_slot_moves: bool,
    pub(crate) replies: Replies,
    pub(crate) transaction: Rc<Transaction>,
    pub(crate) inbox: Rc<Inbox>,
    pub(crate) unblocker: Rc<Unblocker>,
    pub(crate) activity: Rc<Activity>,
    pub(crate) tracker: Rc<RequestTracker>,
    pub(crate) tracking: Rc<ClientTracking>,
    /// The `DYNAMO LOAD` in progress, with its key.
    pub(crate) load: Rc<RefCell<Option<(Key, BulkLoad)>>>,
}

impl Session {
    pub(crate) fn new(id: u64, endpoints: Endpoints, user: Arc<User>, mut inbox: Inbox) -> Session {
        inbox.port = endpoints.port;
        let tracker = Rc::<RequestTracker>::default();
        Session {
            id,
            endpoints,
            opened: Instant::now(),
            authenticated: user.rules().is_open(),
            user,
            protocol: Protocol::Resp2,
            name: Bytes::new(),
            lib_name: Bytes::new(),
            lib_version: Bytes::new(),
            no_evict: false,
            no_touch: false,
            wants_slot_moves: false,
            replies: Replies::On,
            transaction: Rc::default(),
            inbox: Rc::new(inbox),
            unblocker: Rc::default(),
            activity: Rc::default(),
            tracking: Rc::clone(&tracker.tracking),
            tracker,
            load: Rc::default(),
        }
    }

    /// Creates a session without a connection. No connection has its id, 0.
    pub(crate) fn internal(shared: &super::Shared, user: Arc<User>) -> Session {
        let at = shared.address;
        let endpoints = Endpoints { peer: at, local: at, descriptor: -1, port: Port::Client };
        Session::new(0, endpoints, user, Inbox::new(0, Rc::clone(&shared.pubsub.backlog)))
    }

    pub(crate) fn is_internal(&self) -> bool {
        self.id == 0
    }

    /// Implements `RESET` as Redis 7.2 does, which keeps the library name and version.
    pub(crate) fn reset(&mut self, user: Arc<User>) {
        self.tracker.keep.set(false);
        self.activity.queued.set(None);
        self.activity.database.set(Database::ZERO);
        self.activity.pipelines.set(None);
        self.transaction.clear();
        self.load.take();
        self.authenticated = user.rules().is_open();
        self.user = user;
        self.protocol = Protocol::Resp2;
        self.name = Bytes::new();
        self.no_evict = false;
        self.no_touch = false;
        self.wants_slot_moves = false;
        if self.replies == Replies::Off {
            self.replies = Replies::On;
        }
    }

    pub(crate) fn in_transaction(&self) -> bool {
        self.activity.queued.get().is_some()
    }

    /// Makes `EXEC` abort if a command is refused inside `MULTI`.
    pub(crate) fn refuse_command(&self) {
        if self.in_transaction() {
            self.transaction.fail();
        }
    }

    pub(crate) fn matches(&self, filter: &ClientFilter) -> bool {
        let ClientFilter { ids, peer, local, user, is_subscribed, age } = filter;
        ids.as_ref().is_none_or(|ids| ids.binary_search(&self.id).is_ok())
            && peer.as_ref().is_none_or(|peer| *peer == self.endpoints.peer.to_string())
            && local.as_ref().is_none_or(|local| *local == self.endpoints.local.to_string())
            && user.as_ref().is_none_or(|user| user[..] == self.user.name()[..])
            && is_subscribed.is_none_or(|wanted| wanted == self.inbox.is_subscribed())
            && age.is_none_or(|age| self.opened.elapsed().as_secs() >= age)
    }

    /// The reply to `CLIENT GETREDIR`: -1 without tracking, and 0 without redirection.
    pub(crate) fn redirect(&self) -> i64 {
        let id = self.tracking.options.get().map(|options| options.redirect.unwrap_or(0));
        id.and_then(|id| i64::try_from(id).ok()).unwrap_or(-1)
    }

    /// Formats the `CLIENT LIST` line, with the fields of Redis 7.2 in their order. Fields for
    /// absent features, such as buffer sizes, are constant.
    pub(crate) fn describe(&self) -> String {
        let Activity { last_input, command, database, queued, unread, unsent, .. } =
            &*self.activity;
        let (unread, (unsent, chunks)) = (unread.get(), unsent.get());
        let flags = [
            (self.inbox.is_monitor.get(), "O"),
            (self.inbox.is_subscribed(), "P"),
            (queued.get().is_some(), "x"),
            (self.unblocker.is_waiting(), "b"),
            (self.tracking.is_on(), "t"),
            (self.tracking.is_redirect_broken.get(), "R"),
            (self.tracking.options.get().is_some_and(|it| it.mode == TrackingMode::Broadcast), "B"),
            (self.no_evict, "e"),
            (self.no_touch, "T"),
        ];
        let flags: String = flags.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();
        let multi = queued.get().map_or_else(|| "-1".to_owned(), |queued| queued.to_string());
        let (channels, patterns, shards) = self.inbox.subscription_counts();
        let reserved = self.transaction.reserved_bytes();
        let seconds = |since: Instant| since.elapsed().as_secs();
        format!(
            "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={channels} psub={patterns} ssub={shards} \
             multi={multi} qbuf={unread} qbuf-free=0 argv-mem=0 multi-mem={reserved} rbs=0 rbp=0 obl=0 \
             oll={chunks} omem={unsent} tot-mem={} events={} cmd={} user={} redir={} resp={} \
             lib-name={} lib-ver={}",
            self.id,
            self.endpoints.peer,
            self.endpoints.local,
            self.endpoints.descriptor,
            args::text(&self.name),
            seconds(self.opened),
            seconds(last_input.get()),
            if flags.is_empty() { "N" } else { &flags },
            database.get(),
            unread + unsent + reserved,
            if unsent == 0 { "r" } else { "rw" },
            if command.get().is_empty() { "NULL" } else { command.get() },
            args::text(self.user.name()),
            self.redirect(),
            self.protocol.number(),
            args::text(&self.lib_name),
            args::text(&self.lib_version),
        )
    }
}

/// Tracing and timing state that a connection shares with its requests in flight.
#[derive(Debug, Default)]
pub(crate) struct RequestTracker {
    /// Whether the trace of every request is written to disk (`DYNAMO FLOW ON`).
    pub(crate) keep: Cell<bool>,
    /// The most recently completed command, for `DYNAMO LAST`.
    pub(crate) last: Cell<Option<OpId>>,
    /// How long the current command has been blocked.
    pub(crate) waited: Cell<Duration>,
    pub(crate) allowance: Cell<Allowance>,
    pub(crate) tracking: Rc<ClientTracking>,
}
