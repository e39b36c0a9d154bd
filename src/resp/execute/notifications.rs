//! Keyspace notifications: publishes the events of commands and of expired keys.
//!
//! While notifications are enabled, a write runs as a transaction that tests its keys with `EXISTS`
//! before and after. The events follow from those results and the reply. The node that received the
//! command publishes them.
//!
//! Every replica of a key sees it expire, and only the first replica publishes the event.

use super::{Shared, args, data::Executor, frame::Frame};
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    dispatch::table,
    operation::Command,
    value::{Key, database::Database},
};
use simpledynamo_protocol::message::Topic;
use std::{
    borrow::Cow,
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::{sync::broadcast::error::RecvError, task::JoinHandle};

/// The flags of `notify-keyspace-events`: the two channel types, then the event classes.
const LETTERS: &[u8] = b"KEg$lshzxetd";
/// The bits of `K` (keyspace channels) and `E` (keyevent channels).
const CHANNELS: u16 = 0b11;
/// The classes that `A` stands for.
const ALL: u16 = (1 << LETTERS.len()) - 1 - CHANNELS;

/// A value of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted(u16);

impl Wanted {
    /// Returns `None` if a flag is not supported.
    pub(super) fn parse(typed: &[u8]) -> Option<Wanted> {
        let bits = |letter: &u8| if *letter == b'A' { Some(ALL) } else { Wanted::bit(*letter) };
        typed.iter().try_fold(0, |all, letter| Some(all | bits(letter)?)).map(Wanted)
    }

    fn bit(letter: u8) -> Option<u16> {
        LETTERS.iter().position(|known| *known == letter).map(|at| 1 << at)
    }

    fn has(self, letter: u8) -> bool {
        Wanted::bit(letter).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Whether events of any of these classes are published on some channel.
    fn has_any(self, classes: &[u8]) -> bool {
        self.0 & CHANNELS != 0 && classes.iter().any(|class| self.has(*class))
    }

    /// Formats the mask for `CONFIG GET`.
    pub(super) fn letters(self) -> String {
        let all = self.0 & ALL == ALL;
        let classes = LETTERS.iter().skip(2).filter(|letter| !all && self.has(**letter));
        let channels = LETTERS.iter().take(2).filter(|letter| self.has(**letter));
        let letters = classes.chain(channels).map(|letter| char::from(*letter));
        all.then_some('A').into_iter().chain(letters).collect()
    }
}

#[derive(Default)]
pub(super) struct Notifications {
    wanted: Cell<Wanted>,
    /// Whether `mask` includes events of commands. Cached, because every command checks it.
    watches: Cell<bool>,
    expiry: RefCell<Option<JoinHandle<()>>>,
}

impl Notifications {
    pub(super) fn wanted(&self) -> Wanted {
        self.wanted.get()
    }
}

/// A class of events, an event's name and its key.
type Event = (u8, Cow<'static, str>, Bytes);

impl Shared {
    /// Whether commands must report their events. This needs transactions, which older nodes lack.
    pub(super) fn watches_commands(&self) -> bool {
        self.notifications.watches.get()
            && self.node.peers.all_read(simpledynamo_protocol::message::status::COLLECTIONS)
    }

    /// Applies a new `notify-keyspace-events`.
    pub(super) fn notify(self: &Rc<Shared>, wanted: Wanted) {
        let Notifications { wanted: now, watches, expiry } = &self.notifications;
        now.set(wanted);
        // Eviction (`e`) and module (`d`) events never occur.
        watches.set(wanted.has_any(b"g$lshzt"));
        if let Some(task) = expiry.take() {
            task.abort();
        }
        if wanted.has_any(b"x") {
            let shared = Rc::clone(self);
            expiry.replace(Some(tokio::task::spawn_local(
                async move { shared.tell_expired().await },
            )));
        }
    }

    async fn tell_expired(&self) {
        let mut expired = self.node.expired.subscribe();
        loop {
            match expired.recv().await {
                Ok(key) => {
                    let ring = &self.settings.ring;
                    let keeps = ring.preference_list(ring.range_of(&key));
                    if keeps.first() == Some(&self.settings.me) {
                        let (database, key) = Database::of(&key);
                        self.tell(database, &(b'x', "expired".into(), Bytes::copy_from_slice(key)));
                    }
                }
                // The broadcast buffer has overflowed, and the oldest events are lost.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn tell(&self, database: Database, (class, event, key): &Event) {
        let wanted = self.notifications.wanted();
        if !wanted.has(*class) {
            return;
        }
        if wanted.has(b'K') {
            let channel = [format!("__keyspace@{database}__:").as_bytes(), key].concat();
            self.publish(Topic::Channel, &channel, event.as_bytes());
        }
        if wanted.has(b'E') {
            self.publish(
                Topic::Channel,
                format!("__keyevent@{database}__:{event}").as_bytes(),
                key,
            );
        }
    }

    /// Publishes the event of a plain `SET` or `DEL`, which its reply alone determines.
    pub(super) fn tell_simple(&self, key: &Key, command: &Command, reply: &Frame) {
        let (class, event) = match (command, reply) {
            (Command::Del, Frame::Int(1)) => (b'g', "del"),
            (Command::Set { .. }, Frame::Ok) => (b'$', "set"),
            _ => return,
        };
        let (database, key) = Database::of(key);
        self.tell(database, &(class, event.into(), Bytes::copy_from_slice(key)));
    }
}

/// A key of a command, and whether it was there before and after.
#[derive(Clone, Debug)]
struct Looked {
    key: Bytes,
    before: bool,
    after: bool,
}

/// Returns the distinct keys of a write command. Scripts have none here, because their commands are
/// not visible to this node.
pub(super) fn written_keys(args: &[Bytes]) -> Vec<Bytes> {
    let spec = args.first().and_then(|name| table::find(name));
    let spec = spec.filter(|spec| spec.has("write") && spec.group != "scripting");
    let mut keys = spec.map(|spec| spec.keys_of(args)).unwrap_or_default();
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl Executor {
    /// Executes commands atomically unless a watched key has changed, and publishes their keyspace
    /// notifications. Every `EXEC` passes through here.
    pub(super) async fn transact(&self, watched: &[WatchedKey], commands: &[Vec<Bytes>]) -> Frame {
        if !self.shared.watches_commands() {
            return self.exec(watched, commands).await;
        }
        let mut all = Vec::new();
        for command in commands {
            let keys = written_keys(command);
            let looks = keys.iter().map(|key| vec![Bytes::from("EXISTS"), key.clone()]);
            all.extend(looks.clone());
            all.push(command.clone());
            all.extend(looks);
        }
        let reply = self.exec(watched, &all).await;
        if !matches!(reply, Frame::Array(_) | Frame::Packed(_)) {
            return reply;
        }
        let Some(parts) = reply.into_parts() else {
            return Frame::error(
                "UNKNOWN - the outcome is not known: a node sent an unreadable reply",
            );
        };
        let mut parts = parts.into_iter();
        let mut replies = Vec::new();
        let mut database = self.database;
        for command in commands {
            let keys = written_keys(command);
            let before: Vec<_> = parts.by_ref().take(keys.len()).collect();
            let reply = parts.next().unwrap_or(Frame::Nil);
            let after = parts.by_ref().take(keys.len());
            let is_there = |look: Frame| look == Frame::Int(1);
            let looked = keys.into_iter().zip(before.into_iter().zip(after));
            let looked = looked.map(|(key, (before, after))| Looked {
                key,
                before: is_there(before),
                after: is_there(after),
            });
            for event in events_of(command, &reply, &looked.collect::<Vec<_>>()) {
                let elsewhere = ["move_to", "copy_to"].contains(&&*event.1);
                let target = elsewhere.then(|| target(command)).flatten();
                self.shared.tell(target.unwrap_or(database), &event);
            }
            if let ([name, typed], Frame::Ok) = (&command[..], &reply)
                && args::is(name, "SELECT")
            {
                database = Database::parse(typed).unwrap_or(database);
            }
            replies.push(reply);
        }
        Frame::Array(replies)
    }

    /// Publishes the events of a `SORT` that was executed key by key.
    pub(super) fn tell_sorted(&self, args: &[Bytes], reply: &Frame) {
        if self.shared.watches_commands() {
            let stays = |key| Looked { key, before: true, after: true };
            let looked: Vec<_> = written_keys(args).into_iter().map(stays).collect();
            events_of(args, reply, &looked)
                .iter()
                .for_each(|event| self.shared.tell(self.database, event));
        }
    }

    /// Executes one write command and publishes its events.
    pub(super) async fn execute_told(&self, args: &[Bytes]) -> Frame {
        match self.transact(&[], &[args.to_vec()]).await {
            Frame::Array(mut replies) => replies.pop().unwrap_or(Frame::Nil),
            other => other,
        }
    }
}

/// What a command did to its keys, in order.
fn events_of(args: &[Bytes], reply: &Frame, looked: &[Looked]) -> Vec<Event> {
    let Some(spec) = args.first().and_then(|name| table::find(name)) else { return Vec::new() };
    if matches!(reply, Frame::Error(_)) || looked.is_empty() {
        return Vec::new();
    }
    let class = match spec.group {
        "string" | "bitmap" | "hyperloglog" => b'$',
        "list" => b'l',
        "set" => b's',
        "hash" => b'h',
        "sorted-set" | "geo" => b'z',
        "stream" => b't',
        _ => b'g',
    };
    let mut events: Vec<Event> = Vec::new();
    let mut tell_as = |class, event: &'static str, at: usize| {
        let key = args.get(at).cloned().unwrap_or_default();
        events.push((class, event.into(), key));
    };
    // Options follow the key; those of SET follow the value.
    let options = if spec.name == "set" { 3 } else { 2 };
    let has = |word: &str| args.iter().skip(options).any(|arg| args::is(arg, word));
    let expires = || ["EX", "PX", "EXAT", "PXAT"].into_iter().any(has);
    // Most commands reply 0 or nothing where they did nothing.
    let nothing = match reply {
        Frame::Nil | Frame::NilArray => true,
        Frame::Int(count) => *count <= 0,
        Frame::Array(parts) | Frame::Set(parts) => parts.is_empty(),
        Frame::Packed(packed) => matches!(&packed[..], b"*0\r\n" | b"~0\r\n"),
        _ => false,
    };
    let end = |word: &Bytes, left, right| if args::is(word, "LEFT") { left } else { right };
    let is_there = looked.iter().any(|looked| looked.after);
    match spec.name {
        "set" => {
            if set_took_place(args, reply, looked, has) {
                tell_as(class, "set", 1);
                if expires() {
                    tell_as(b'g', "expire", 1);
                }
            }
        }
        "setex" | "psetex" => {
            tell_as(class, "set", 1);
            tell_as(b'g', "expire", 1);
        }
        "getset" => tell_as(class, "set", 1),
        "setnx" if !nothing => tell_as(class, "set", 1),
        "mset" | "msetnx" if !nothing => {
            (1..args.len()).step_by(2).for_each(|at| tell_as(class, "set", at));
        }
        "getex" if !nothing && is_there && expires() => {
            tell_as(b'g', "expire", 1);
        }
        "getex" if !nothing && has("PERSIST") => {
            tell_as(b'g', "persist", 1);
        }
        // What they delete is told below.
        "getex" | "getdel" | "delifeq" | "del" | "unlink" => {}
        "incr" | "decr" | "incrby" | "decrby" => tell_as(class, "incrby", 1),
        "incrbyfloat" | "append" | "setrange" | "setbit" | "hincrby" | "hincrbyfloat"
            if is_there =>
        {
            tell_as(class, spec.name, 1);
        }
        "bitfield" if has("SET") || has("INCRBY") => tell_as(class, "setbit", 1),
        "bitop" if !nothing => tell_as(class, "set", 2),
        "pfadd" | "pfmerge" if !nothing => tell_as(class, "pfadd", 1),
        "hset" | "hmset" => tell_as(class, "hset", 1),
        "hsetnx" if !nothing => tell_as(class, "hset", 1),
        "lpushx" if !nothing => tell_as(class, "lpush", 1),
        "rpushx" if !nothing => tell_as(class, "rpush", 1),
        // A score may have changed although no element is new.
        "zadd" | "geoadd" if !has("NX") || !nothing => tell_as(class, "zadd", 1),
        "zincrby" => tell_as(class, "zincr", 1),
        _ if nothing => {}
        "expire" | "pexpire" | "expireat" | "pexpireat" if is_there => tell_as(class, "expire", 1),
        "rpoplpush" | "brpoplpush" => {
            tell_as(class, "rpop", 1);
            tell_as(class, "lpush", 2);
        }
        "lmove" | "blmove" => {
            if let [_, _, _, from, to, ..] = args {
                tell_as(class, end(from, "lpop", "rpop"), 1);
                tell_as(class, end(to, "lpush", "rpush"), 2);
            }
        }
        "smove" => {
            tell_as(class, "srem", 1);
            tell_as(class, "sadd", 2);
        }
        "move" => {
            tell_as(class, "move_from", 1);
            tell_as(class, "move_to", 1);
            return events;
        }
        "rename" | "renamenx" => {
            tell_as(class, "rename_from", 1);
            tell_as(class, "rename_to", 2);
            return events;
        }
        "copy" => tell_as(class, "copy_to", 2),
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => {
            events.extend(
                popped(reply).map(|key| (class, spec.name.trim_start_matches('b').into(), key)),
            );
        }
        "lmpop" | "blmpop" | "zmpop" | "bzmpop" => {
            let event = match class {
                b'l' if has("LEFT") => "lpop",
                b'l' => "rpop",
                _ if has("MIN") => "zpopmin",
                _ => "zpopmax",
            };
            events.extend(popped(reply).map(|key| (class, event.into(), key)));
        }
        "sort" | "georadius" | "georadiusbymember" => {
            let is_store = |arg: &Bytes| args::is(arg, "STORE") || args::is(arg, "STOREDIST");
            if let Some(at) = args.iter().rposition(is_store) {
                match spec.name {
                    // Its result is a list.
                    "sort" => tell_as(b'l', "sortstore", at + 1),
                    _ => tell_as(class, "georadiusstore", at + 1),
                }
            }
        }
        "xgroup" => {
            let name = args.get(1).map(|name| args::text(name).to_lowercase()).unwrap_or_default();
            let key = args.get(2).cloned().unwrap_or_default();
            events.push((class, format!("xgroup-{name}").into(), key));
        }
        // They change who reads a stream, not what is in it.
        "xreadgroup" | "xack" | "xclaim" | "xautoclaim" => {}
        "bitfield" | "expire" | "pexpire" | "expireat" | "pexpireat" => {}
        name => tell_as(class, name, 1),
    }
    let gone = looked.iter().filter(|looked| looked.before && !looked.after);
    events.extend(gone.map(|looked| (b'g', "del".into(), looked.key.clone())));
    events
}

/// Returns the destination database of `MOVE` or `COPY`.
fn target(args: &[Bytes]) -> Option<Database> {
    let typed = match args {
        [name, _, typed] if args::is(name, "MOVE") => typed,
        _ => args.get(args.iter().rposition(|arg| args::is(arg, "DB"))? + 1)?,
    };
    Database::parse(typed).ok()
}

/// Whether a SET has set anything: with GET its reply is the old value in any case.
fn set_took_place(
    args: &[Bytes],
    reply: &Frame,
    looked: &[Looked],
    has: impl Fn(&str) -> bool,
) -> bool {
    if !has("GET") {
        return *reply == Frame::Ok;
    }
    let before = looked.first().is_some_and(|looked| looked.before);
    let expected =
        args.iter().position(|arg| args::is(arg, "IFEQ")).and_then(|at| args.get(at + 1));
    match expected {
        Some(expected) => matches!(reply, Frame::Bulk(old) if old[..] == expected[..]),
        None => !(has("NX") && before || has("XX") && !before),
    }
}

/// The key that a reply names first.
fn popped(reply: &Frame) -> Option<Bytes> {
    match reply.clone().into_parts()?.into_iter().next()? {
        Frame::Bulk(key) => Some(Bytes::copy_from_slice(&key)),
        Frame::Text(key) => Some(Bytes::copy_from_slice(key.as_bytes())),
        _ => None,
    }
}
