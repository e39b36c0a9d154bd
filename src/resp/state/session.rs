//! Sessions: the state of one connection, and its `CLIENT LIST` line.

use super::{
    args, channels::Inbox, control::Unblocker, dispatch::Spec, execute::Mark, frame::Protocol,
    transactions::Transaction,
};
use crate::users::User;
use bytes::Bytes;
use simpledynamo_data::value::database::Database;
use std::{cell::Cell, net::SocketAddr, rc::Rc, sync::Arc};
use tokio::time::Instant;

/// The mode set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replies {
    On,
    Off,
    /// Suppresses the reply to the next command.
    SkipNext,
    /// Suppresses the reply to the current command.
    Skip,
}

impl Replies {
    /// Called before each command.
    pub(super) fn begin(&mut self) {
        if *self == Replies::SkipNext {
            *self = Replies::Skip;
        }
    }

    /// Called after each command. Returns whether to suppress its reply. The command itself may
    /// have changed the mode: `CLIENT REPLY ON` is answered even after `SKIP`.
    pub(super) fn end(&mut self) -> bool {
        let silent = *self != Replies::On;
        if *self == Replies::Skip {
            *self = Replies::On;
        }
        silent
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) peer: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) descriptor: i32,
}

/// The part of a session that changes with every command. All clones of the session share it, so
/// `CLIENT LIST` always sees current values.
#[derive(Debug)]
pub(super) struct Activity {
    pub(super) heard: Cell<Instant>,
    /// The name of the last command. Empty before the first.
    pub(super) command: Cell<&'static str>,
    /// A lookup cache: the previous command, if it has no subcommands. Clients often repeat a
    /// command.
    pub(super) latest: Cell<Option<&'static Spec>>,
    pub(super) database: Cell<Database>,
    /// Whether an `EXEC` that contains `SELECT` is running. Later commands must wait for it.
    pub(super) selecting: Cell<bool>,
    /// The number of commands queued since `MULTI`. `None` outside a transaction.
    pub(super) queued: Cell<Option<u64>>,
    /// Bytes received and not yet executed.
    pub(super) unread: Cell<usize>,
    /// The bytes of unsent replies, and the number of their chunks.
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

/// The state of one connection. `Shared::clients` holds a clone, which shares the `Rc` fields.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// Counts from 1 at each start of the node.
    pub(super) id: u64,
    pub(super) ends: Ends,
    pub(super) opened: Instant,
    /// `default` until the client authenticates.
    pub(super) user: Arc<User>,
    /// Initially true if `default` needs no password.
    pub(super) authenticated: bool,
    pub(super) protocol: Protocol,
    /// `CLIENT SETNAME`. Empty if unset.
    pub(super) name: Bytes,
    pub(super) lib_name: Bytes,
    pub(super) lib_version: Bytes,
    /// `CLIENT NO-EVICT`. It is reported, but has no effect.
    pub(super) no_evict: bool,
    /// `CLIENT NO-TOUCH`. It is reported, but has no effect, because keys have no access time.
    pub(super) no_touch: bool,
    pub(super) replies: Replies,
    pub(super) transaction: Rc<Transaction>,
    pub(super) inbox: Rc<Inbox>,
    pub(super) unblocker: Rc<Unblocker>,
    pub(super) activity: Rc<Activity>,
    pub(super) mark: Rc<Mark>,
}

impl Session {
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

    /// Implements `RESET` as Redis 7.2 does, which keeps the library name and version.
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

    /// Whether the connection is between `MULTI` and `EXEC`.
    pub(super) fn in_transaction(&self) -> bool {
        self.activity.queued.get().is_some()
    }

    /// Records that a command was refused. Inside `MULTI`, this makes `EXEC` abort.
    pub(super) fn refuse_command(&self) {
        if self.in_transaction() {
            self.transaction.fail();
        }
    }

    /// Formats the `CLIENT LIST` line, with the fields of Redis 7.2 in their order. Fields for
    /// absent features, such as tracking, are constant.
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
