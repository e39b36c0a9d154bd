//! Keyspace notifications: derives a write command's events from its arguments, its reply, and
//! whether its keys existed before and after it.
//!
//! Each command's specification has a [`Notify`] rule. In addition, each key that the command
//! removed gets a `del` event, and each key that it created a `new` event. A handler emits those
//! events itself that its reply does not show.

use super::execution::{CommandResult, Execution, Publication, Stop};
use super::spec::{CommandHandler, CommandSpec};
use crate::value::Datum;
use crate::{
    acl::CommandAccess,
    common::args,
    frame::Frame,
    value::{WallMillis, database::Database, packed},
};
use bytes::Bytes;
use std::{borrow::Cow, collections::BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceEvent {
    /// The letter of the event's class in `notify-keyspace-events`.
    pub class: u8,
    pub name: Cow<'static, str>,
    pub key: Bytes,
    /// `None` means the selected database.
    pub database: Option<Database>,
}

/// The class of an entry among the events that holds a pub/sub message instead.
const PUBLICATION: u8 = b'P';

impl From<Publication> for KeyspaceEvent {
    fn from(Publication { is_sharded, channel, message }: Publication) -> KeyspaceEvent {
        let name = if is_sharded { "spublish" } else { "publish" };
        let key = Bytes::from_owner(packed::pack(&[channel, message]));
        KeyspaceEvent { class: PUBLICATION, name: name.into(), key, database: None }
    }
}

impl KeyspaceEvent {
    /// Returns the pub/sub message, if this entry holds one.
    #[must_use]
    pub fn publication(&self) -> Option<Publication> {
        if self.class != PUBLICATION {
            return None;
        }
        let [channel, message] = packed::unpack_shared(self.key.clone())?.try_into().ok()?;
        Some(Publication { is_sharded: self.name == "spublish", channel, message })
    }

    fn new_key(key: Bytes, database: Option<Database>) -> KeyspaceEvent {
        KeyspaceEvent { class: b'n', name: "new".into(), key, database }
    }
}

/// Whether a key existed before and after a command.
#[derive(Clone, Debug)]
pub struct KeyPresence {
    pub key: Bytes,
    pub before: bool,
    pub after: bool,
}

/// The rule for which events a command emits. Unless a function decides, there is at most one
/// event, for the key in the first argument.
#[derive(Clone, Copy, Debug)]
pub enum Notify {
    /// Emits the command's name if the reply [shows a change](EventBuilder::changed).
    Default,
    /// Emits the command's name if the reply shows a change or the key exists afterwards.
    IfKeyExists,
    /// Emits this event if the reply shows a change.
    OnChange(&'static str),
    Always(&'static str),
    Never,
    /// Calls the function if the reply shows a change.
    OnChangeWith(fn(&mut EventBuilder<'_>)),
    Custom(fn(&mut EventBuilder<'_>)),
}

/// Collects the keyspace events of one successful command.
pub struct EventBuilder<'a> {
    pub(super) args: &'a [Bytes],
    pub(super) reply: &'a Frame,
    pub(super) keys: &'a [KeyPresence],
    /// The time just after the command, which tells a past expiry from a future one.
    pub(super) wall: WallMillis,
    /// The `notify-keyspace-events` class letter for the events that are emitted next.
    pub(super) class: u8,
    /// The database of the next events, if it is not the selected one.
    pub(super) database: Option<Database>,
    /// Whether removed keys get a `del` event.
    pub(super) reports_deletions: bool,
    events: Vec<KeyspaceEvent>,
}

impl EventBuilder<'_> {
    /// Emits an event for the key in the argument at `index`.
    pub(super) fn emit(&mut self, name: impl Into<Cow<'static, str>>, index: usize) {
        self.push(name.into(), self.args.get(index).cloned().unwrap_or_default());
    }

    /// Emits an event for the key that the reply names as its first element.
    pub(super) fn emit_popped(&mut self, name: &'static str) {
        match self.reply.clone().into_parts().as_deref() {
            Some([Frame::Bulk(key), ..]) => self.push(name.into(), Bytes::copy_from_slice(key)),
            Some([Frame::Text(key), ..]) => self.push(name.into(), key.to_string().into()),
            _ => {}
        }
    }

    /// Emits an event for the key after the last `STORE` or `STOREDIST`.
    pub(super) fn emit_stored(&mut self, name: &'static str) {
        let is_store = |arg: &Bytes| args::is(arg, "STORE") || args::is(arg, "STOREDIST");
        let options = self.args.get(2..).unwrap_or_default().array_windows();
        let store = options.rev().find(|[option, _]| is_store(option));
        // Only a command that stores its result replies with a count.
        if let (Some([_, key]), Frame::Int(_)) = (store, self.reply) {
            self.push(name.into(), key.clone());
        }
    }

    /// Emits `new` even if the key existed, for a command that in Redis first deletes its target.
    pub(super) fn emit_new(&mut self, index: usize) {
        let key = self.args.get(index).cloned().unwrap_or_default();
        self.events.push(KeyspaceEvent::new_key(key, self.database));
    }

    /// Emits the generic `expire` or `persist` event for the first key.
    pub(super) fn emit_generic(&mut self, name: &'static str) {
        self.class = b'g';
        self.emit(name, 1);
    }

    fn push(&mut self, name: Cow<'static, str>, key: Bytes) {
        self.events.push(KeyspaceEvent { class: self.class, name, key, database: self.database });
    }

    /// Whether any argument after the first key is `option`.
    pub(super) fn has(&self, option: &str) -> bool {
        self.args.iter().skip(2).any(|arg| args::is(arg, option))
    }

    /// Whether option `first` was chosen instead of `second`. The last occurrence decides, because
    /// an earlier one may be a key with that name.
    pub(super) fn chose(&self, first: &str, second: &str) -> bool {
        let choice = self.args.iter().rfind(|arg| args::is(arg, first) || args::is(arg, second));
        choice.is_some_and(|arg| args::is(arg, first))
    }

    pub(super) fn any_key_exists(&self) -> bool {
        self.keys.iter().any(|key| key.after)
    }

    /// Whether the reply indicates a change: anything but nil, an empty array or a count below 1.
    #[must_use]
    pub fn changed(&self) -> bool {
        match self.reply {
            Frame::Nil | Frame::NilArray => false,
            Frame::Int(count) => *count > 0,
            Frame::Array(parts) | Frame::Set(parts) => !parts.is_empty(),
            Frame::Pairs(pairs) => !pairs.is_empty(),
            Frame::Packed(packed) => !matches!(&packed[..], b"*0\r\n" | b"~0\r\n"),
            _ => true,
        }
    }
}

impl CommandSpec<CommandHandler> {
    /// Returns the events of a call, in order. `keys` are the distinct keys of a write command.
    #[must_use]
    pub fn events(
        &self,
        args: &[Bytes],
        reply: &Frame,
        keys: &[KeyPresence],
        wall: WallMillis,
    ) -> Vec<KeyspaceEvent> {
        if matches!(reply, Frame::Error(_)) || keys.is_empty() {
            return Vec::new();
        }
        let class = match self.group {
            "string" | "bitmap" | "hyperloglog" => b'$',
            "list" => b'l',
            "set" => b's',
            "hash" => b'h',
            "sorted-set" | "geo" => b'z',
            "stream" => b't',
            _ => b'g',
        };
        let (database, events) = (None, Vec::new());
        let mut call = EventBuilder {
            args,
            reply,
            keys,
            wall,
            class,
            database,
            reports_deletions: true,
            events,
        };
        match (self.notify, call.changed()) {
            (Notify::Default | Notify::IfKeyExists, true) => call.emit(self.name, 1),
            (Notify::IfKeyExists, _) if call.any_key_exists() => call.emit(self.name, 1),
            (Notify::OnChange(name), true) | (Notify::Always(name), _) => call.emit(name, 1),
            (Notify::OnChangeWith(emit), true) | (Notify::Custom(emit), _) => emit(&mut call),
            _ => {}
        }
        if call.reports_deletions {
            (call.class, call.database) = (b'g', None);
            for removed in keys.iter().filter(|key| key.before && !key.after) {
                call.push("del".into(), removed.key.clone());
            }
        }
        call.events
    }
}

impl Execution {
    /// Runs a write command, and adds its events to those of the execution.
    pub(crate) fn recording_events(
        &mut self,
        spec: &CommandSpec<CommandHandler>,
        args: &[Bytes],
        names: &[Bytes],
        run: impl FnOnce(&mut Execution) -> CommandResult,
    ) -> CommandResult {
        // Only the ACL rule knows the key of a `STORE` option.
        let mut access = CommandAccess::default();
        if spec.has("movablekeys") {
            (spec.adjust_access)(args, &mut access);
        }
        let names: Vec<_> =
            names.iter().cloned().chain(access.keys.into_iter().map(|(key, _)| key)).collect();
        let mut keys = Vec::new();
        for key in super::cost::distinct(&names) {
            keys.push(KeyPresence { key: key.clone(), before: self.exists(key)?, after: false });
        }
        let before = self.change_marker(spec.name, args)?;
        let first = self.events.as_ref().map_or(0, Vec::len);
        let reply = run(self)?;
        if before.is_none() || before != self.change_marker(spec.name, args)? {
            for key in &mut keys {
                key.after = self.exists(&key.key)?;
            }
            let mut events =
                self.events.as_mut().map(|all| all.split_off(first)).unwrap_or_default();
            events.extend(spec.events(args, &reply, &keys, self.wall()));
            let mut missing: BTreeSet<_> =
                keys.iter().filter(|it| !it.before).map(|it| &it.key).collect();
            for event in events {
                if missing.remove(&event.key) && event.class != b'n' {
                    self.add_event(KeyspaceEvent::new_key(event.key.clone(), event.database));
                }
                self.add_event(event);
            }
            for created in keys.iter().filter(|it| it.after && missing.contains(&it.key)) {
                self.emit(b'n', "new", &created.key);
            }
        }
        Ok(reply)
    }

    /// For a command whose reply does not show whether it changed its key: a value that then differs.
    fn change_marker(
        &mut self,
        name: &str,
        args: &[Bytes],
    ) -> Result<Option<(u64, Option<Datum>)>, Stop> {
        let Some(key) = args.get(1) else { return Ok(None) };
        let contents = match name {
            "set" | "getex" | "setrange" | "setbit" | "bitfield" => None,
            "hgetex" => self.get(key)?.map(|live| live.content.store(None)),
            _ => return Ok(None),
        };
        Ok(Some((self.updates(key)?, contents)))
    }

    /// Adds an event in the selected database, if the execution records events.
    pub(super) fn emit(&mut self, class: u8, name: &'static str, key: &Bytes) {
        if self.events.is_some() {
            self.add_event(KeyspaceEvent {
                class,
                name: name.into(),
                key: key.clone(),
                database: None,
            });
        }
    }

    fn add_event(&mut self, event: KeyspaceEvent) {
        let database = event.database.or(self.database().ok());
        if let Some(events) = &mut self.events {
            events.push(KeyspaceEvent { database, ..event });
        }
    }
}
