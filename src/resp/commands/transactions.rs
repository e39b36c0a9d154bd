//! Transaction commands: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! The connection queues the commands. `EXEC` combines them into one command, which takes effect
//! atomically and at most once. It replies nil if a watched key has changed.
//!
//! Server commands such as `INFO` and `CLIENT` use no key. They run in order after the commit.
//!
//! `WATCH` cannot fail in Redis, so programs ignore its reply. After a failed `WATCH`, `EXEC`
//! therefore executes nothing.

use super::{
    Action, Call, Executor, Failure, Frame, Outcome, Spec, args, data, owned, pubsub, spec,
};
use super::{nested::ServerCommands, script_lookup::ScriptLookup};
use crate::state::large_arguments::ArgumentMemory;
use crate::{
    execute::{KEYS_IN_FLIGHT, acl},
    state::{
        Session, Shared,
        transaction::{QueuedCommand, WatchSet},
    },
};
use bytes::Bytes;
use simpledynamo_data::value::intent;
use simpledynamo_data::{
    WatchedKey, dispatch::ROLLBACK_ON_ERROR, exec_arguments, shared_exec_arguments,
    value::database::Database,
};
use simpledynamo_protocol::transaction::limits::GROUP_BATCH_BYTES_MAX;
use std::{rc::Rc, time::Duration};

/// The reply to `EXEC` if a command was refused inside `MULTI`.
const DISCARDED: Failure =
    Failure::Borrowed("EXECABORT Transaction discarded because of previous errors.");
/// The reply to `EXEC` after a `WATCH` failure that a retry would not fix.
const UNGUARDED: Failure =
    Failure::Borrowed("EXECABORT Transaction discarded because WATCH was refused.");
/// The memory of a watched key besides its name.
const WATCHED_KEY_BYTES: usize = 128;
/// The memory of all watched keys, as a multiple of `limits.frame_bytes`.
const WATCHED_FRAMES_MAX: usize = 16;
/// The size of a transaction's commands, as a multiple of `limits.frame_bytes`. Beyond the first
/// frame, the memory that each argument takes besides its bytes counts too. An empty argument
/// counts as one byte, so that it fills that frame.
const QUEUED_FRAMES_MAX: usize = 32;

const GROUP: &str = "transactions";
const FLAGS: &[&str] = &["noscript", "loading", "stale", "fast"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::keyless("multi", 1, multi).flags(FLAGS).about(GROUP, "1.2.0", "Begins a transaction."),
    spec::keyless("exec", 1, exec).flags(FLAGS).about(GROUP, "1.2.0", "Executes the transaction."),
    spec::keyless("discard", 1, discard).flags(FLAGS).about(
        GROUP,
        "2.0.0",
        "Discards the transaction.",
    ),
    spec::keyless("watch", -2, watch).keys(1, -1, 1).flags(FLAGS).about(
        GROUP,
        "2.2.0",
        "Aborts the next EXEC if a key changes.",
    ),
    spec::keyless("unwatch", 1, unwatch).flags(FLAGS).about(GROUP, "2.2.0", "Unwatches all keys."),
];

/// Whether a command is executed immediately inside `MULTI`, instead of being queued.
pub(crate) fn is_immediate(name: &str) -> bool {
    matches!(name, "multi" | "exec" | "discard" | "reset" | "quit" | "watch")
}

/// Updates the transaction state after the parser has refused an oversized command.
pub(crate) fn refused_as_too_large(session: &Session, name: &Bytes) {
    session.refuse_command();
    if args::is(name, "WATCH") && !session.in_transaction() {
        session.transaction.watched.borrow().refused.set(true);
    }
}

/// Updates the transaction state after a refused command, and returns the error for the client.
pub(crate) fn refused(session: &Session, spec: &Spec, args: &[Bytes], failure: Failure) -> Failure {
    session.refuse_command();
    match (spec.name, session.in_transaction()) {
        // As in Redis, a refused `EXEC` ends the transaction.
        ("exec", true) => {
            session.activity.queued.set(None);
            session.transaction.clear();
            let reason = failure.strip_prefix("ERR ").unwrap_or(&failure);
            return format!("EXECABORT Transaction discarded because of: {reason}").into();
        }
        ("watch", false) if args.len() > 1 => {
            session.transaction.watched.borrow().refused.set(true)
        }
        _ => {}
    }
    failure
}

pub(crate) fn queue(call: &Call<'_>) -> Result<Frame, Failure> {
    let transaction = &call.session.transaction;
    if call.spec.has("no_multi") {
        return Err("ERR Command not allowed inside a transaction".into());
    }
    if call.spec.name.starts_with("dynamo|")
        || matches!(call.spec.name, "auth" | "hello" | "monitor" | "client|reply" | "swapdb")
    {
        let name = call.spec.name;
        return Err(format!("ERR '{name}' is not supported inside a transaction").into());
    }
    // As in Redis, a transaction that will abort keeps no commands.
    if !transaction.failed.get() {
        charge(call)?;
        let command = QueuedCommand { spec: call.spec, args: call.kept_args() };
        transaction.commands.borrow_mut().push(command);
    }
    Ok(Frame::Status("QUEUED".into()))
}

/// Counts a command toward the limits of its transaction and of the node.
fn charge(call: &Call<'_>) -> Result<(), Failure> {
    let transaction = &call.session.transaction;
    let args = call.args;
    let (before, frame) = (transaction.bytes.get(), call.shared.settings.limits.frame_bytes);
    let overhead = size_of_val(args);
    let ArgumentMemory { threshold, bytes_max, .. } = call.shared.large_arguments;
    let large: usize = args.iter().map(Bytes::len).filter(|length| *length > threshold).sum();
    transaction.large_bytes.update(|sum| sum + large);
    if transaction.large_bytes.get() > bytes_max.max(frame.saturating_mul(QUEUED_FRAMES_MAX)) {
        return Err(format!("ERR the large values of the transaction exceed {bytes_max} bytes (twice limits.value_bytes)").into());
    }
    let payload = args.iter().map(|arg| arg.len().max(1)).sum::<usize>() - large;
    let bytes = before + payload + if before > frame { overhead } else { 0 };
    let max = frame.saturating_mul(QUEUED_FRAMES_MAX);
    if bytes > max {
        return Err(format!(
            "ERR the commands of the transaction exceed {max} bytes ({QUEUED_FRAMES_MAX} times limits.frame_bytes)"
        )
        .into());
    }
    transaction.bytes.set(bytes);
    let memory = size_of::<QueuedCommand>() + payload + overhead;
    call.shared.transaction_budget.reserve(&mut transaction.reservation.borrow_mut(), memory)
}

fn multi(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.in_transaction() {
        return Err("ERR MULTI calls can not be nested".into());
    }
    call.session.activity.queued.set(Some(0));
    Ok(Action::Reply(Frame::Ok))
}

/// `DYNAMO MULTI`. The reply to its `EXEC` starts with an additional `OK`.
pub(super) fn multi_with_rollback(call: &mut Call<'_>) -> Result<Action, Failure> {
    let reply = multi(call)?;
    let marker = QueuedCommand { spec: call.spec, args: vec![ROLLBACK_ON_ERROR.into()] };
    call.session.transaction.commands.borrow_mut().push(marker);
    Ok(reply)
}

fn exec(call: &mut Call<'_>) -> Result<Action, Failure> {
    if call.session.activity.queued.take().is_none() {
        return Err("ERR EXEC without MULTI".into());
    }
    let transaction = Rc::clone(&call.session.transaction);
    let mut queued = transaction.commands.take();
    let scripts = ScriptLookup::new(call.shared).resolve_all(&mut queued);
    let specs: Vec<_> = queued.iter().map(|queued| queued.spec).collect();
    let mut commands = acl::recheck_at_exec(call, queued);
    let (failed, watched) = (transaction.failed.get(), transaction.watched.take());
    let reservation = transaction.reservation.take();
    let is_large = transaction.large_bytes.get() > 0
        || call.shared.transaction_budget.is_large(reservation.bytes());
    transaction.clear();
    let scripts = scripts?;
    let server_commands = ServerCommands::extract(call.session, &specs, &mut commands);
    if !failed && server_commands.is_none() {
        for text in &scripts {
            call.shared.scripts.cache_eval(text);
        }
    }
    let executor = Executor::of(call);
    let selected = commands.iter().rev().find_map(|command| selects(command));
    let publishes = commands.iter().any(|command| pubsub::channel_of(command).is_some());
    let changes_session = selected.is_some() || server_commands.is_some();
    // Only a task can keep the memory of a large transaction reserved while it executes.
    let is_plain = !failed && watched.is_unused() && !changes_session && !publishes && !is_large;
    if is_plain && !commands.is_empty() {
        return data::named(call, combine(call.shared, &[], &commands).into());
    }
    let activity = Rc::clone(&call.session.activity);
    activity.may_change.set(changes_session);
    if changes_session {
        call.shared
            .clients
            .borrow_mut()
            .entry(call.session.id)
            .and_modify(|it| it.clone_from(call.session));
    }
    // `EXEC` runs as a task, which waits for earlier commands: a pipelined `WATCH` may still be
    // reading its keys.
    Ok(Action::Task(Box::pin(async move {
        let _reservation = reservation;
        let mut reply = execute(&executor, &watched, &commands, failed).await?;
        if publishes {
            reply = pubsub::with_receivers(&executor.shared, &commands, reply).await;
        }
        if let Some(server_commands) = server_commands {
            reply = server_commands.run(&executor.shared, reply).await;
        }
        if let (Some(selected), Frame::Array(_)) = (selected, &reply) {
            activity.database.set(selected);
        }
        Ok(reply)
    })))
}

/// Combines a transaction's commands into one.
fn combine(shared: &Shared, watched: &[WatchedKey], commands: &[Vec<Bytes>]) -> Vec<Bytes> {
    let bytes: usize = commands.iter().flatten().map(Bytes::len).sum();
    if bytes > shared.settings.limits.frame_bytes.max(GROUP_BATCH_BYTES_MAX) {
        shared_exec_arguments(watched, commands)
    } else {
        exec_arguments(watched, commands)
    }
}

/// Returns the selected database if the command is a valid `SELECT`.
pub(super) fn selects(command: &[Bytes]) -> Option<Database> {
    match command {
        [name, raw] if args::is(name, "SELECT") => Database::parse(raw).ok(),
        _ => None,
    }
}

async fn execute(
    executor: &Executor,
    set: &WatchSet,
    commands: &[Vec<Bytes>],
    failed: bool,
) -> Outcome {
    let mut watched = set.keys.take();
    if failed {
        return Ok(Frame::Error(DISCARDED));
    }
    if set.refused.get() {
        return Ok(Frame::Error(UNGUARDED));
    }
    if set.unread.get() > 0 {
        return Ok(Frame::NilArray);
    }
    if commands.is_empty() && watched.is_empty() {
        return Ok(Frame::Array(Vec::new()));
    }
    // Abort after a long watch, because a change could go unnoticed: a deleted key's version
    // restarts once its tombstone is collected.
    let age = executor.shared.clock.now().steady.saturating_sub(set.since.get());
    let node = &executor.shared.node;
    if !watched.is_empty()
        && Duration::from_millis(age) > node.peers.tombstone_retention(node.tombstone_grace)
    {
        return Ok(Frame::NilArray);
    }
    for watched in &mut watched {
        watched.database = watched.database.filter(|database| *database != executor.database);
    }
    let has_tombstone = watched.iter().any(|it| intent::is_tombstone_fingerprint(it.version));
    let args = combine(&executor.shared, &watched, commands);
    executor.execute_with(args, |options| options.watches_tombstone = has_tombstone).await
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
    set.is_requested.set(true);
    let names = owned(call.args.get(1..).unwrap_or_default());
    let checked = names.iter().try_for_each(|name| call.key(name).map(drop));
    checked.inspect_err(|_| set.refused.set(true))?;
    set.unread.update(|count| count + 1);
    let executor = Executor::of(call);
    Ok(Action::Task(Box::pin(async move { set.add(&executor, names).await.map(|()| Frame::Ok) })))
}

impl WatchSet {
    /// Adds the keys that are not watched yet, with their current versions.
    async fn add(&self, executor: &Executor, mut names: Vec<Bytes>) -> Outcome<()> {
        names.retain(|name| self.requested.borrow_mut().insert((executor.database, name.clone())));
        let bytes: usize = names.iter().map(|name| name.len() + WATCHED_KEY_BYTES).sum();
        self.bytes.update(|sum| sum.saturating_add(bytes));
        let max = executor.shared.settings.limits.frame_bytes.saturating_mul(WATCHED_FRAMES_MAX);
        if self.bytes.get() > max {
            self.refused.set(true);
            self.drop_keys();
            return Err(format!("ERR a connection can watch at most {max} bytes of keys ({WATCHED_FRAMES_MAX} times limits.frame_bytes)").into());
        }
        // A retry may succeed, so the keys count as unread, and `EXEC` replies nil.
        let budget = &executor.shared.transaction_budget;
        let reserved = budget.reserve(&mut self.reservation.borrow_mut(), bytes);
        reserved.inspect_err(|_| self.drop_keys())?;
        if self.keys.borrow().is_empty() {
            self.since.set(executor.shared.clock.now().steady);
        }
        for names in names.chunks(KEYS_IN_FLIGHT) {
            let read = executor.read_for_watch(names).await?;
            self.keys.borrow_mut().extend(read);
        }
        self.unread.update(|count| count - 1);
        Ok(())
    }
}

fn unwatch(call: &mut Call<'_>) -> Result<Action, Failure> {
    call.session.transaction.watched.take();
    Ok(Action::Reply(Frame::Ok))
}
