//! ACL log: denied commands and failed logins, for `ACL LOG`.

use super::{Shared, args, count, frame::Frame, session::Session, wall_millis};
use simpledynamo_data::acl::{self, Denial};
use simpledynamo_protocol::time::WallMillis;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

/// Equal denials at most this many milliseconds apart share one entry.
const TOGETHER: WallMillis = 60_000;
/// How many recent entries are searched for an equal denial.
const COMPARED: usize = 10;
/// The maximum of `acllog-max-len`. With the longest names, the log then takes 50 MB.
pub(super) const ENTRIES_MAX: i64 = 10_000;
/// The limit on the logged length of a key, channel or user name.
const NAME_CHARS_MAX: usize = 1_024;

/// Where a denied command was issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DenialContext {
    Command,
    Transaction,
    Script,
}

impl DenialContext {
    pub(super) fn of(session: &Session) -> DenialContext {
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
pub(super) enum DenialReason {
    Command(String),
    Key(String),
    Channel(String),
    /// A failed login, with the user name.
    Password(String),
}

impl DenialReason {
    pub(super) fn of(denial: &Denial, command: &str) -> DenialReason {
        match denial {
            Denial::Command | Denial::SortOption(_) => DenialReason::Command(command.to_owned()),
            Denial::Key(key) => DenialReason::Key(short(args::text(key))),
            Denial::Channel(channel) => DenialReason::Channel(short(args::text(channel))),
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

fn short(mut name: String) -> String {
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
pub(super) struct DenialFigures {
    pub(super) commands: Cell<u64>,
    pub(super) keys: Cell<u64>,
    pub(super) channels: Cell<u64>,
    pub(super) passwords: Cell<u64>,
}

pub(super) struct DenialLog {
    /// Newest first.
    entries: RefCell<VecDeque<DenialEntry>>,
    ids: Cell<u64>,
    /// `acllog-max-len`.
    pub(super) length: Cell<i64>,
    pub(super) figures: DenialFigures,
}

impl Default for DenialLog {
    fn default() -> DenialLog {
        DenialLog {
            entries: RefCell::default(),
            ids: Cell::new(0),
            length: Cell::new(128),
            figures: DenialFigures::default(),
        }
    }
}

impl DenialLog {
    /// Drops the oldest entries beyond `max_len`.
    pub(super) fn trim(&self) {
        self.entries.borrow_mut().truncate(usize::try_from(self.length.get()).unwrap_or(0));
    }

    pub(super) fn clear(&self) {
        self.entries.take();
    }

    pub(super) fn note(&self, session: &Session, context: DenialContext, reason: DenialReason) {
        let DenialFigures { commands, keys, channels, passwords } = &self.figures;
        count(match reason {
            DenialReason::Command(_) => commands,
            DenialReason::Key(_) => keys,
            DenialReason::Channel(_) => channels,
            DenialReason::Password(_) => passwords,
        });
        let user = match &reason {
            DenialReason::Password(user) => short(user.clone()),
            _ => args::text(session.user.name()),
        };
        let now = wall_millis();
        let mut entries = self.entries.borrow_mut();
        let same = |entry: &DenialEntry| {
            entry.reason == reason
                && entry.context == context
                && entry.user == user
                && now.abs_diff(entry.last) <= TOGETHER
        };
        let known = entries.iter().take(COMPARED).position(same);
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
    pub(super) fn show(&self, most: usize) -> Frame {
        let now = wall_millis();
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
        Frame::Array(self.entries.borrow().iter().take(most).map(shown).collect())
    }
}

impl Shared {
    /// Logs the denial if a script has failed on an ACL check. Only the error text is available,
    /// and it names a denied command, but not a key or a channel.
    pub(super) fn script_ended(&self, client: u64, reply: &Frame) {
        let Frame::Error(text) = reply else { return };
        let Some(why) = text.strip_prefix(acl::IN_SCRIPT) else { return };
        let clients = self.clients.borrow();
        let Some(session) = clients.get(&client) else { return };
        let reason = match why.split('\'').nth(1) {
            Some(command) => DenialReason::Command(command.to_owned()),
            None if why.contains("channel") => DenialReason::Channel(String::new()),
            None => DenialReason::Key(String::new()),
        };
        self.denials.note(session, DenialContext::Script, reason);
    }
}
