//! What a connection has said about itself: who it is, which protocol, which replies it wants.

use super::{
    args, channels::Inbox, control::Unblocker, dispatch::Spec, execute::Mark, frame::Protocol,
    transactions::Transaction,
};
use crate::users::User;
use bytes::Bytes;
use simpledynamo_data::value::database::Database;
use std::{cell::Cell, net::SocketAddr, rc::Rc, sync::Arc};
use tokio::time::Instant;

/// Which replies a client wants (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replies {
    /// All.
    On,
    /// None.
    Off,
    /// Not the next command's.
    SkipNext,
    /// Not that of the command which is being executed.
    Skip,
}

impl Replies {
    /// A command begins: the one that was to be skipped is this one.
    pub(super) fn begin(&mut self) {
        if *self == Replies::SkipNext {
            *self = Replies::Skip;
        }
    }

    /// The command has been executed. Returns whether its reply is kept from the client, which the
    /// command itself may have changed: `CLIENT REPLY ON` is answered even where it was to be skipped.
    pub(super) fn end(&mut self) -> bool {
        let silent = *self != Replies::On;
        if *self == Replies::Skip {
            *self = Replies::On;
        }
        silent
    }
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) peer: SocketAddr,
    pub(super) local: SocketAddr,
    /// The descriptor of this side's socket.
    pub(super) descriptor: i32,
}

/// What a connection is doing, as `CLIENT LIST` of other connections shows it at any moment.
#[derive(Debug)]
pub(super) struct Activity {
    /// When bytes last came from the client.
    pub(super) heard: Cell<Instant>,
    /// The last command's name; empty before the first.
    pub(super) command: Cell<&'static str>,
    /// The command that was looked up last, if it has no subcommands: clients send the same ones again and again.
    pub(super) latest: Cell<Option<&'static Spec>>,
    /// The database that it has selected.
    pub(super) database: Cell<Database>,
    /// Whether a transaction is under way that selects another one: what follows has to wait.
    pub(super) selecting: Cell<bool>,
    /// Commands since MULTI; none outside a transaction.
    pub(super) queued: Cell<Option<u64>>,
    /// Bytes received and not yet executed.
    pub(super) unread: Cell<usize>,
    /// Bytes of replies that wait to be sent, and the pieces they lie in.
    pub(super) unsent: Cell<(usize, usize)>,
}

impl Default for Activity {
    fn default() -> Activity {
        Activity {
            heard: Cell::new(Instant::now()),
            command: Cell::new(""),
            latest: Cell::new(None),
            database: Cell::default(),
            selecting: Cell::default(),
            queued: Cell::new(None),
            unread: Cell::new(0),
            unsent: Cell::new((0, 0)),
        }
    }
}

/// The state of one connection.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// Counts connections of the node since its start, from 1.
    pub(super) id: u64,
    pub(super) ends: Ends,
    pub(super) opened: Instant,
    /// Who it is; `default` until it has said so.
    pub(super) user: Arc<User>,
    /// Always true where `default` needs no password.
    pub(super) authenticated: bool,
    pub(super) protocol: Protocol,
    /// `CLIENT SETNAME`; empty where none.
    pub(super) name: Bytes,
    /// `CLIENT SETINFO`.
    pub(super) lib_name: Bytes,
    /// `CLIENT SETINFO`.
    pub(super) lib_version: Bytes,
    /// `CLIENT NO-EVICT`; shown, without effect, as nobody is evicted.
    pub(super) no_evict: bool,
    /// `CLIENT NO-TOUCH`; shown, without effect, as no key has a last use.
    pub(super) no_touch: bool,
    pub(super) replies: Replies,
    /// Shared with the work of its own that asks for watched keys.
    pub(super) transaction: Rc<Transaction>,
    /// Shared with those who publish.
    pub(super) inbox: Rc<Inbox>,
    /// Shared with those who end its waiting.
    pub(super) unblocker: Rc<Unblocker>,
    /// Shared with what others see.
    pub(super) activity: Rc<Activity>,
    /// Shared with what is in flight.
    pub(super) mark: Rc<Mark>,
}

impl Session {
    /// A connection as it begins, with the user who it is until it says more.
    pub(super) fn new(id: u64, ends: Ends, user: Arc<User>, inbox: Inbox) -> Session {
        Session {
            id,
            ends,
            opened: Instant::now(),
            authenticated: user.rules().is_open(),
            user,
            protocol: Protocol::Resp2,
            name: Bytes::new(),
            lib_name: Bytes::new(),
            lib_version: Bytes::new(),
            no_evict: false,
            no_touch: false,
            replies: Replies::On,
            transaction: Rc::default(),
            inbox: Rc::new(inbox),
            unblocker: Rc::default(),
            activity: Rc::default(),
            mark: Rc::default(),
        }
    }

    /// `RESET`, as Redis 7.2 has it. What names the client's library stays: the same library still speaks.
    pub(super) fn reset(&mut self, user: Arc<User>) {
        self.mark.keep.set(false);
        self.activity.queued.set(None);
        self.activity.database.set(Database::ZERO);
        self.transaction.clear();
        self.authenticated = user.rules().is_open();
        self.user = user;
        self.protocol = Protocol::Resp2;
        self.name = Bytes::new();
        self.no_evict = false;
        self.no_touch = false;
        if self.replies == Replies::Off {
            self.replies = Replies::On;
        }
    }

    /// Whether MULTI was said and the transaction has not ended.
    pub(super) fn in_transaction(&self) -> bool {
        self.activity.queued.get().is_some()
    }

    /// Notes that a command was refused. Inside MULTI, EXEC then refuses the whole transaction.
    pub(super) fn refuse_command(&self) {
        if self.in_transaction() {
            self.transaction.fail();
        }
    }

    /// The line of `CLIENT LIST`: the fields of Redis 7.2 in its order. Those that count what a node does
    /// not have (tracking) say none.
    pub(super) fn describe(&self) -> String {
        let Activity { heard, command, database, queued, unread, unsent, .. } = &*self.activity;
        let (unread, (unsent, pieces)) = (unread.get(), unsent.get());
        let flags = [
            (self.inbox.monitors.get(), "O"),
            (self.inbox.is_listening(), "P"),
            (queued.get().is_some(), "x"),
            (self.unblocker.is_waiting(), "b"),
            (self.no_evict, "e"),
            (self.no_touch, "T"),
        ];
        let flags: String = flags.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();
        let multi = queued.get().map_or_else(|| "-1".to_owned(), |queued| queued.to_string());
        let (channels, patterns, shards) = self.inbox.subscriptions();
        let seconds = |since: Instant| since.elapsed().as_secs();
        format!(
            "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={channels} psub={patterns} ssub={shards} \
             multi={multi} qbuf={unread} qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 \
             oll={pieces} omem={unsent} tot-mem={} events={} cmd={} user={} redir=-1 resp={} \
             lib-name={} lib-ver={}",
            self.id,
            self.ends.peer,
            self.ends.local,
            self.ends.descriptor,
            args::text(&self.name),
            seconds(self.opened),
            seconds(heard.get()),
            if flags.is_empty() { "N" } else { &flags },
            database.get(),
            unread + unsent,
            if unsent == 0 { "r" } else { "rw" },
            if command.get().is_empty() { "NULL" } else { command.get() },
            args::text(self.user.name()),
            self.protocol.number(),
            args::text(&self.lib_name),
            args::text(&self.lib_version),
        )
    }
}
