//! ACL log: denied commands and failed logins, for `ACL LOG`.

use super::{Session, Shared, increment};
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::{
    acl::{Denial, IN_SCRIPT},
    common::args,
    frame::Frame,
};
use simpledynamo_protocol::time::WallMillis;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

/// Equal denials at most this many milliseconds apart share one entry.
const MERGE_WINDOW: WallMillis = 60_000;
/// How many recent entries are searched for an equal denial.
const MERGE_DEPTH: usize = 10;
/// The maximum of `acllog-max-len`. With the longest names, the log then takes 50 MB.
pub(crate) const ENTRIES_MAX: i64 = 10_000;
/// The limit on the logged length of a key, channel or user name.
const NAME_CHARS_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DenialContext {
    Command,
    Transaction,
    Script,
}

impl DenialContext {
    pub(crate) fn of(session: &Session) -> DenialContext {
        if session.in_transaction() { DenialContext::Transaction } else { DenialContext::Command }
    }

    fn name(self) -> &'static str {
        match self {
            DenialContext::Command => "toplevel",
            DenialContext::Transaction => "multi",
            DenialContext::Script => "lua",
        }
    }
}

/// What was denied, with the name of the command, key or channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DenialReason {
    Command(String),
    Key(String),
    Channel(String),
    /// A failed login, with the user name.
    Password(String),
}

impl DenialReason {
    pub(crate) fn of(denial: &Denial, command: &str) -> DenialReason {
        match denial {
            Denial::Command | Denial::SortOption(_) => DenialReason::Command(command.to_owned()),
            Denial::Key(key) => DenialReason::Key(truncate_name(args::text(key))),
            Denial::Channel(channel) => DenialReason::Channel(truncate_name(args::text(channel))),
        }
    }

    fn names(&self) -> (&'static str, &str) {
        match self {
            DenialReason::Command(name) => ("command", name),
            DenialReason::Key(name) => ("key", name),
            DenialReason::Channel(name) => ("channel", name),
            DenialReason::Password(_) => ("auth", "AUTH"),
        }
    }
}

fn truncate_name(mut name: String) -> String {
    if let Some((at, _)) = name.char_indices().nth(NAME_CHARS_MAX) {
        name.truncate(at);
    }
    name
}

struct DenialEntry {
    id: u64,
    count: u64,
    reason: DenialReason,
    context: DenialContext,
    user: String,
    /// The connection's `CLIENT LIST` line.
    client: String,
    first: WallMillis,
    last: WallMillis,
}

/// The number of denials per reason, for `INFO`.
#[derive(Default)]
pub(crate) struct DenialCounters {
    pub(crate) commands: Cell<u64>,
    pub(crate) keys: Cell<u64>,
    pub(crate) channels: Cell<u64>,
    pub(crate) passwords: Cell<u64>,
}

pub(crate) struct DenialLog {
    /// Newest first.
    entries: RefCell<VecDeque<DenialEntry>>,
    ids: Cell<u64>,
    /// The setting `acllog-max-len`.
    pub(crate) max_len: Cell<i64>,
    pub(crate) counters: DenialCounters,
}

impl Default for DenialLog {
    fn default() -> DenialLog {
        DenialLog {
            entries: RefCell::default(),
            ids: Cell::new(0),
            max_len: Cell::new(128),
            counters: DenialCounters::default(),
        }
    }
}

impl DenialLog {
    pub(crate) fn trim(&self) {
        self.entries.borrow_mut().truncate(usize::try_from(self.max_len.get()).unwrap_or(0));
    }

    pub(crate) fn clear(&self) {
        self.entries.take();
    }

    pub(crate) fn record(
        &self,
        clock: &Clock,
        session: &Session,
        context: DenialContext,
        reason: DenialReason,
    ) {
        let DenialCounters { commands, keys, channels, passwords } = &self.counters;
        increment(match reason {
            DenialReason::Command(_) => commands,
            DenialReason::Key(_) => keys,
            DenialReason::Channel(_) => channels,
            DenialReason::Password(_) => passwords,
        });
        let user = match &reason {
            DenialReason::Password(user) => truncate_name(user.clone()),
            _ => args::text(session.user.name()),
        };
        let now = clock.wall();
        let mut entries = self.entries.borrow_mut();
        let same = |entry: &DenialEntry| {
            entry.reason == reason
                && entry.context == context
                && entry.user == user
                && now.abs_diff(entry.last) <= MERGE_WINDOW
        };
        let known = entries.iter().take(MERGE_DEPTH).position(same);
        let entry = match known.and_then(|at| entries.remove(at)) {
            Some(entry) => DenialEntry {
                count: entry.count + 1,
                last: now,
                client: session.describe(),
                ..entry
            },
            None => {
                let (id, client) = (self.ids.get(), session.describe());
                self.ids.set(id + 1);
                DenialEntry { id, count: 1, reason, context, user, client, first: now, last: now }
            }
        };
        entries.push_front(entry);
        drop(entries);
        self.trim();
    }

    /// Returns the newest `max` entries as the reply of `ACL LOG`.
    pub(crate) fn show(&self, clock: &Clock, max: usize) -> Frame {
        let now = clock.wall();
        let shown = |entry: &DenialEntry| {
            let (reason, object) = entry.reason.names();
            let age = now.saturating_sub(entry.last) as f64 / 1_000.0;
            Frame::map([
                ("count", Frame::count(entry.count)),
                ("reason", Frame::text(reason)),
                ("context", Frame::text(entry.context.name())),
                ("object", Frame::text(object.to_owned())),
                ("username", Frame::text(entry.user.clone())),
                ("age-seconds", Frame::Double(age)),
                ("client-info", Frame::text(entry.client.clone())),
                ("entry-id", Frame::count(entry.id)),
                ("timestamp-created", Frame::count(entry.first)),
                ("timestamp-last-updated", Frame::count(entry.last)),
            ])
        };
        Frame::Array(self.entries.borrow().iter().take(max).map(shown).collect())
    }
}

impl Shared {
    /// Logs the denial if a script has failed on an ACL check. The only source is the error text,
    /// which names a denied command, but not a denied key or channel.
    pub(crate) fn record_script_denial(&self, client: u64, reply: &Frame) {
        let Frame::Error(text) = reply else { return };
        let Some(detail) = text.strip_prefix(IN_SCRIPT) else { return };
        let clients = self.clients.borrow();
        let Some(session) = clients.get(&client) else { return };
        let reason = match detail.split('\'').nth(1) {
            Some(command) => DenialReason::Command(command.to_owned()),
            None if detail.contains("channel") => DenialReason::Channel(String::new()),
            None => DenialReason::Key(String::new()),
        };
        self.denials.record(&self.clock, session, DenialContext::Script, reason);
    }
}
