//! Transaction commands: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! The connection queues the commands. `EXEC` combines them into one command, which takes effect
//! atomically and at most once. It replies nil if a watched key has changed.
//!
//! `WATCH` cannot fail in Redis, so programs ignore its reply. After a failed `WATCH`, `EXEC`
//! therefore executes nothing.

use super::{
    args::Failure,
    data::{Executor, OLD_NODES, owned},
    dispatch::{Action, Call, Spec},
    execute::KEYS_IN_FLIGHT,
    frame::Frame,
    permission, scripts,
    session::Session,
};
use bytes::Bytes;
use simpledynamo_data::{WatchedKey, common::args, dispatch::table, value::database::Database};
use simpledynamo_protocol::{message::status::COLLECTIONS, time::WallMillis};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

/// The reply to `EXEC` if a command was refused inside `MULTI`.
const DISCARDED: Failure =
    Failure::Borrowed("EXECABORT Transaction discarded because of previous errors.");
/// The reply to `EXEC` after a `WATCH` failure that a retry would not fix.
const UNGUARDED: Failure =
    Failure::Borrowed("EXECABORT Transaction discarded because WATCH was refused.");
/// The limit on the keys that one connection watches.
const WATCHED_MAX: usize = 1_024;

const FLAGS: &[&str] = &["noscript", "loading", "stale", "fast"];

pub(super) const COMMANDS: &[Spec] = &[
    Spec::plain("multi", 1, multi).flags(FLAGS).about(
        "transactions",
        "1.2.0",
        "Begins a transaction.",
    ),
    Spec::plain("exec", 1, exec).flags(FLAGS).about(
        "transactions",
        "1.2.0",
        "Executes the transaction.",
    ),
    Spec::plain("discard", 1, discard).flags(FLAGS).about(
        "transactions",
        "2.0.0",
        "Discards the transaction.",
    ),
    Spec::plain("watch", -2, watch).keys(1, -1, 1).flags(FLAGS).about(
        "transactions",
        "2.2.0",
        "Aborts the next EXEC if a key changes.",
    ),
    Spec::plain("unwatch", 1, unwatch).flags(FLAGS).about(
        "transactions",
        "2.2.0",
        "Stops watching all keys.",
    ),
];

#[derive(Debug)]
pub(super) struct QueuedCommand {
    /// The spec of the command that the client sent.
    pub(super) spec: &'static Spec,
    /// The name and arguments to execute. `EVALSHA` has been rewritten as `EVAL`.
    pub(super) args: Vec<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    commands: RefCell<Vec<QueuedCommand>>,
    bytes: Cell<usize>,
    /// Whether a command was refused inside `MULTI`.
    failed: Cell<bool>,
    /// Replaced when the command that ends the watch is parsed. A `WATCH` or `EXEC` that is still
    /// in the pipeline keeps the set that it was parsed with.
    watched: RefCell<Rc<WatchSet>>,
}

/// The keys that guard one transaction.
#[derive(Debug, Default)]
struct WatchSet {
    keys: RefCell<Vec<WatchedKey>>,
    /// When the first key was read, on the node's monotonic clock.
    since: Cell<WallMillis>,
    /// A `WATCH` was refused because of its keys, their number, or the user's permissions.
    refused: Cell<bool>,
    /// A `WATCH` could not read its keys. They count as changed.
    unread: Cell<bool>,
}

impl Transaction {
    pub(super) fn clear(&self) {
        self.commands.take();
        self.bytes.set(0);
        self.failed.set(false);
        self.watched.take();
    }

    /// Whether the name of any queued command satisfies the predicate.
    pub(super) fn has(&self, is: impl Fn(&[u8]) -> bool) -> bool {
        let is = |queued: &QueuedCommand| queued.args.first().is_some_and(|name| is(name));
        self.commands.borrow().iter().any(is)
    }

    /// Visits the name and arguments of each queued command.
    pub(super) fn each(&self, mut show: impl FnMut(&Vec<Bytes>)) {
        self.commands.borrow().iter().for_each(|queued| show(&queued.args));
    }

    /// Makes the next `EXEC` abort.
    pub(super) fn fail(&self) {
        self.failed.set(true);
    }
}

/// Whether a command is executed immediately inside `MULTI`, instead of being queued.
pub(super) fn acts_at_once(name: &str) -> bool {
    matches!(name, "multi" | "exec" | "discard" | "reset" | "quit" | "watch")
}

/// Updates the transaction state after the parser has refused an oversized command.
pub(super) fn refused_as_too_large(session: &Session, name: &Bytes) {
    session.refuse_command();
    if args::is(name, "WATCH") && !session.in_transaction() {
        session.transaction.watched.borrow().refused.set(true);
    }
}

/// Updates the transaction state after a refused command, and returns the error for the client.
pub(super) fn refused(session: &Session, spec: &Spec, args: &[Bytes], failure: Failure) -> Failure {
    session.refuse_command();
    match (spec.name, session.in_transaction()) {
        // As in Redis, a refused `EXEC` ends the transaction.
        ("exec", true) => {
            session.activity.queued.set(None);
            session.transaction.clear();
            let why = failure.strip_prefix("ERR ").unwrap_or(&failure);
            return format!("EXECABORT Transaction discarded because of: {why}").into();
        }
        ("watch", false) if args.len() > 1 => {
            session.transaction.watched.borrow().refused.set(true)
        }
        _ => {}
    }
    failure
}

/// Queues a command for `EXEC`.
pub(super) fn queue(call: &Call<'_>) -> Result<Frame, Failure> {
    let transaction = &call.session.transaction;
    let args = match scripts::with_text(call)? {
        Some(args) => args,
        None => owned(call.args),
    };
    if args.first().and_then(|name| table::find(name)).is_none() {
        let name = call.spec.name;
        return Err(format!("ERR '{name}' is not supported inside a transaction").into());
    }
    let bytes = args.iter().map(Bytes::len).sum::<usize>() + transaction.bytes.get();
    let most = call.shared.settings.limits.frame_bytes;
    if bytes > most {
        return Err(format!(
            "ERR the commands of the transaction exceed {most} bytes (limits.frame_bytes)"
        )
        .into());
    }
    transaction.bytes.set(bytes);
    transaction.commands.borrow_mut().push(QueuedCommand { spec: call.spec, args });
    Ok(Frame::Status("QUEUED".into()))
}

fn multi(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.in_transaction() {
        return Err("ERR MULTI calls can not be nested".into());
    }
    call.session.activity.queued.set(Some(0));
    Ok(Action::Reply(Frame::Ok))
}

fn exec(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.activity.queued.take().is_none() {
        return Err("ERR EXEC without MULTI".into());
    }
    let transaction = Rc::clone(&call.session.transaction);
    let commands = permission::at_exec(call, transaction.commands.take());
    let (failed, watched) = (transaction.failed.get(), transaction.watched.take());
    transaction.clear();
    let hands = Executor::of(call);
    let selected = commands.iter().rev().find_map(|command| selects(command));
    let activity = Rc::clone(&call.session.activity);
    activity.selecting.set(selected.is_some());
    // A task, because a pipelined `WATCH` may still be reading its keys.
    Ok(Action::Task(Box::pin(async move {
        let reply = execute(&hands, &watched, &commands, failed).await;
        if let (Some(selected), Frame::Array(_)) = (selected, &reply) {
            activity.database.set(selected);
        }
        activity.selecting.set(false);
        reply
    })))
}

/// Returns the database if the command is a valid `SELECT`.
fn selects(command: &[Bytes]) -> Option<Database> {
    match command {
        [name, typed] if args::is(name, "SELECT") => Database::parse(typed).ok(),
        _ => None,
    }
}

async fn execute(hands: &Executor, set: &WatchSet, commands: &[Vec<Bytes>], failed: bool) -> Frame {
    let mut watched = set.keys.take();
    if failed {
        return Frame::Error(DISCARDED);
    }
    if set.refused.get() {
        return Frame::Error(UNGUARDED);
    }
    if set.unread.get() {
        return Frame::NilArray;
    }
    if commands.is_empty() && watched.is_empty() {
        return Frame::Array(Vec::new());
    }
    // After this long a tombstone may have been collected, which restarts the key's versions.
    let age = hands.shared.clock.now().steady.saturating_sub(set.since.get());
    if !watched.is_empty() && Duration::from_millis(age) > hands.shared.node.tombstone_grace / 2 {
        return Frame::NilArray;
    }
    for watched in &mut watched {
        watched.database = watched.database.filter(|database| *database != hands.database);
    }
    hands.transact(&watched, commands).await
}

fn discard(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.activity.queued.take().is_none() {
        return Err("ERR DISCARD without MULTI".into());
    }
    call.session.transaction.clear();
    Ok(Action::Reply(Frame::Ok))
}

fn watch(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.in_transaction() {
        return Err("ERR WATCH inside MULTI is not allowed".into());
    }
    let set = Rc::clone(&call.session.transaction.watched.borrow());
    let names = owned(call.args.get(1..).unwrap_or_default());
    let checked = names.iter().try_for_each(|name| call.key(name).map(drop));
    checked.inspect_err(|_| set.refused.set(true))?;
    let hands = Executor::of(call);
    Ok(Action::Task(Box::pin(async move {
        set.add(&hands, names).await.map_or_else(Frame::Error, |()| Frame::Ok)
    })))
}

impl WatchSet {
    /// Reads and adds the keys that are not watched yet.
    async fn add(&self, hands: &Executor, mut names: Vec<Bytes>) -> Result<(), Failure> {
        let database = Some(hands.database);
        names.sort_unstable();
        names.dedup();
        for known in self.keys.borrow().iter().filter(|known| known.database == database) {
            if let Ok(at) = names.binary_search(&known.key) {
                names.remove(at);
            }
        }
        let count = self.keys.borrow().len();
        if count + names.len() > WATCHED_MAX {
            self.refused.set(true);
            return Err(format!("ERR a connection can watch at most {WATCHED_MAX} keys").into());
        }
        if !hands.shared.node.peers.all_read(COLLECTIONS) {
            self.refused.set(true);
            return Err(OLD_NODES);
        }
        if count == 0 {
            self.since.set(hands.shared.clock.now().steady);
        }
        for names in names.chunks(KEYS_IN_FLIGHT) {
            let read = hands.read_for_watch(names).await;
            let read = read.inspect_err(|_| self.unread.set(true))?;
            self.keys.borrow_mut().extend(read);
        }
        Ok(())
    }
}

fn unwatch(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.session.transaction.watched.take();
    Ok(Action::Reply(Frame::Ok))
}
