//! `SLOWLOG`: reads and resets the slow log.

use super::{
    Shared,
    account::{Ticket, shortened, without_secrets},
    args::{self, Failure},
    dispatch::{self, Action, Call, Spec},
    frame::Frame,
    wall_millis,
};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::Duration,
};

const GROUP: &str = "server";
const FLAGS: &[&str] = &["admin", "loading", "stale"];
/// The number of entries that `SLOWLOG GET` returns by default.
const SHOWN: usize = 10;
/// The maximum of `slowlog-max-len`. With the longest arguments, the log then takes 50 MB.
pub(super) const ENTRIES_MAX: i64 = 10_000;

pub(super) const COMMANDS: &[Spec] =
    &[Spec::container("slowlog", SUBCOMMANDS).about(GROUP, "2.2.12", "Manages the slow log.")];

const SUBCOMMANDS: &[Spec] = &[
    Spec::admin("slowlog|get", -2, get).flags(FLAGS).about(
        GROUP,
        "2.2.12",
        "Returns the newest entries.",
    ),
    Spec::admin("slowlog|len", 2, |call| {
        Ok(Action::Reply(Frame::length(call.shared.slow_log.entries.borrow().len())))
    })
    .flags(FLAGS)
    .about(GROUP, "2.2.12", "Returns the number of entries."),
    Spec::admin("slowlog|reset", 2, |call| {
        call.shared.slow_log.entries.take();
        Ok(Action::Reply(Frame::Ok))
    })
    .flags(FLAGS)
    .about(GROUP, "2.2.12", "Clears the log."),
    Spec::tells("slowlog|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

struct SlowEntry {
    id: u64,
    /// Unix time, in seconds.
    at: u64,
    took: Duration,
    args: Vec<Bytes>,
    peer: String,
    name: Bytes,
}

pub(super) struct SlowLog {
    /// Newest first.
    entries: RefCell<VecDeque<SlowEntry>>,
    ids: Cell<u64>,
    /// `slowlog-log-slower-than`, in microseconds. A negative value disables the log.
    pub(super) threshold: Cell<i64>,
    /// `slowlog-max-len`.
    pub(super) length: Cell<i64>,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog {
            entries: RefCell::default(),
            ids: Cell::new(0),
            threshold: Cell::new(10_000),
            length: Cell::new(128),
        }
    }
}

impl SlowLog {
    pub(super) fn is_on(&self) -> bool {
        self.threshold.get() >= 0 && self.length.get() > 0
    }

    /// Drops the oldest entries beyond `max_len`.
    pub(super) fn trim(&self) {
        self.entries.borrow_mut().truncate(usize::try_from(self.length.get()).unwrap_or(0));
    }

    /// Logs a finished command if it was slow.
    pub(super) fn ended(&self, shared: &Shared, ticket: Ticket, took: Duration) {
        let micros = i64::try_from(took.as_micros()).unwrap_or(i64::MAX);
        if !self.is_on() || micros < self.threshold.get() || ticket.args.is_empty() {
            return;
        }
        let clients = shared.clients.borrow();
        let client = clients.get(&ticket.client);
        let id = self.ids.get();
        self.ids.set(id + 1);
        self.entries.borrow_mut().push_front(SlowEntry {
            id,
            at: wall_millis() / 1_000,
            took,
            args: shortened(&without_secrets(ticket.spec, &ticket.args)),
            peer: client.map(|client| client.ends.peer.to_string()).unwrap_or_default(),
            name: client.map(|client| client.name.clone()).unwrap_or_default(),
        });
        self.trim();
    }
}

fn get(call: &mut Call<'_>) -> Result<Action, Failure> {
    let count = match call.args {
        [_, _] => Some(SHOWN),
        [_, _, count] => match args::integer(count) {
            Some(-1) => None,
            Some(count @ 0..) => usize::try_from(count).ok(),
            _ => return Err("ERR count should be greater than or equal to -1".into()),
        },
        _ => return Err(args::SYNTAX),
    };
    let entries = call.shared.slow_log.entries.borrow();
    let shown = entries.iter().take(count.unwrap_or(usize::MAX)).map(|entry| {
        Frame::Array(vec![
            Frame::count(entry.id),
            Frame::count(entry.at),
            Frame::count(u64::try_from(entry.took.as_micros()).unwrap_or(u64::MAX)),
            Frame::Array(entry.args.iter().map(|arg| Frame::bulk(arg)).collect()),
            Frame::text(entry.peer.clone()),
            Frame::bulk(&entry.name),
        ])
    });
    Ok(Action::Reply(Frame::Array(shown.collect())))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "GET [<count>]: the newest entries, 10 by default, -1 for all",
        "LEN | RESET",
        "each entry has an id, Unix time, microseconds, arguments, the client's address and name",
    ];
    dispatch::help("SLOWLOG", &lines)
}
