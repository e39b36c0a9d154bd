//! Keyspace notifications: publishes the events of commands and of expired keys and fields.
//!
//! While notifications are enabled, a write runs as a transaction that tests its keys with `EXISTS`
//! before and after. The events follow from those results and the reply. The node that received the
//! command publishes them.
//!
//! Every replica of a key sees it expire, and only the first replica publishes the event.

use super::Executor;
use crate::resp::state::{
    Shared,
    notifications::{EventMask, Notifications},
};
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    commands::notifications::{KeyPresence, KeyspaceEvent},
    common::args,
    dispatch::table,
    frame::Frame,
    operation::Command,
    value::{Key, database::Database, field_expiry::Expiration},
};
use simpledynamo_protocol::message::Topic;
use std::rc::Rc;
use tokio::sync::broadcast::error::RecvError;

impl Shared {
    /// Whether commands publish keyspace events. That needs transactions, which older nodes lack.
    pub(crate) fn tracks_key_events(&self) -> bool {
        self.notifications.tracks_commands.get()
            && self.node.peers.all_support(simpledynamo_protocol::message::DataFormat::Collections)
    }

    /// Applies a new value of `notify-keyspace-events`.
    pub(crate) fn set_event_mask(self: &Rc<Shared>, mask: EventMask) {
        let Notifications { mask: current, tracks_commands, expiry } = &self.notifications;
        current.set(mask);
        // Eviction (`e`) and module (`d`) events never occur.
        tracks_commands.set(mask.has_any(b"g$lshzt"));
        if let Some(task) = expiry.take() {
            task.abort();
        }
        if mask.has_any(b"xhg") {
            let shared = Rc::clone(self);
            let task = tokio::task::spawn_local(async move { shared.publish_expirations().await });
            expiry.replace(Some(task));
        }
    }

    async fn publish_expirations(&self) {
        let mut expired = self.node.expired.subscribe();
        loop {
            match expired.recv().await {
                Ok((key, expiration)) => {
                    if self.ring().replicas_of_key(&key).first() == Some(&self.settings.me) {
                        self.publish_expiration(&key, expiration);
                    }
                }
                // The broadcast buffer has overflowed, and the oldest events are lost.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn publish_expiration(&self, key: &Key, expiration: Expiration) {
        let events: &[_] = match expiration {
            Expiration::Key => &[(b'x', "expired")],
            Expiration::Fields => &[(b'h', "hexpired")],
            Expiration::LastFields => &[(b'h', "hexpired"), (b'g', "del")],
        };
        events.iter().for_each(|(class, name)| self.publish_key_event(*class, name, key));
    }

    pub(crate) fn publish_key_event(&self, class: u8, name: &'static str, stored_key: &Key) {
        let (database, key) = Database::of(stored_key);
        let (name, key) = (name.into(), Bytes::copy_from_slice(key));
        self.publish_event(database, &KeyspaceEvent { class, name, key, database: None });
    }

    fn publish_event(&self, selected: Database, event: &KeyspaceEvent) {
        let KeyspaceEvent { class, name, key, database } = event;
        let database = database.unwrap_or(selected);
        let mask = self.notifications.mask();
        if !mask.has(*class) {
            return;
        }
        if mask.has(b'K') {
            let channel = [format!("__keyspace@{database}__:").as_bytes(), key].concat();
            self.publish(Topic::Channel, &channel, name.as_bytes());
        }
        if mask.has(b'E') {
            let channel = format!("__keyevent@{database}__:{name}");
            self.publish(Topic::Channel, channel.as_bytes(), key);
        }
    }

    /// Publishes the event of a plain `SET` or `DEL`. The reply alone determines the event.
    pub(crate) fn notify_simple(&self, key: &Key, command: &Command, reply: &Frame) {
        let (class, event) = match (command, reply) {
            (Command::Del, Frame::Int(1)) => (b'g', "del"),
            (Command::Set { .. }, Frame::Ok) => (b'$', "set"),
            _ => return,
        };
        self.publish_key_event(class, event, key);
    }
}

/// Returns the distinct keys of a write command. Returns none for a script, whose commands are not
/// visible to this node.
pub(crate) fn written_keys(args: &[Bytes]) -> Vec<Bytes> {
    let spec = args.first().and_then(|name| table::find(name));
    let spec = spec.filter(|spec| spec.has("write") && spec.group != "scripting");
    let mut keys = spec.map(|spec| spec.keys_of(args)).unwrap_or_default();
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl Executor {
    /// Executes a transaction with `EXISTS` tests around each write, and publishes its events.
    pub(crate) async fn exec_with_events(
        &self,
        watched: &[WatchedKey],
        commands: &[Vec<Bytes>],
    ) -> Frame {
        let mut all = Vec::new();
        for command in commands {
            let keys = written_keys(command);
            let tests = keys.iter().map(|key| vec![Bytes::from("EXISTS"), key.clone()]);
            all.extend(tests.clone());
            all.push(command.clone());
            all.extend(tests);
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
            let exists = |reply: Frame| reply == Frame::Int(1);
            let presence = keys.into_iter().zip(before.into_iter().zip(after));
            let presence = presence.map(|(key, (before, after))| KeyPresence {
                key,
                before: exists(before),
                after: exists(after),
            });
            for event in self.events_of(command, &reply, &presence.collect::<Vec<_>>()) {
                self.shared.publish_event(database, &event);
            }
            if let ([name, raw], Frame::Ok) = (&command[..], &reply)
                && args::is(name, "SELECT")
            {
                database = Database::parse(raw).unwrap_or(database);
            }
            replies.push(reply);
        }
        Frame::Array(replies)
    }

    /// Publishes the events of a command that has replaced its keys without `EXISTS` tests.
    pub(crate) fn notify_written(&self, args: &[Bytes], reply: &Frame) {
        if self.shared.tracks_key_events() {
            let existing = |key| KeyPresence { key, before: true, after: true };
            let presence: Vec<_> = written_keys(args).into_iter().map(existing).collect();
            self.events_of(args, reply, &presence)
                .iter()
                .for_each(|event| self.shared.publish_event(self.database, event));
        }
    }

    pub(crate) async fn execute_with_events(&self, args: &[Bytes]) -> Frame {
        match self.transact(&[], &[args.to_vec()]).await {
            Frame::Array(mut replies) => replies.pop().unwrap_or(Frame::Nil),
            other => other,
        }
    }

    fn events_of(&self, args: &[Bytes], reply: &Frame, keys: &[KeyPresence]) -> Vec<KeyspaceEvent> {
        let spec = args.first().and_then(|name| table::find(name));
        spec.map(|spec| spec.events(args, reply, keys, self.shared.clock.wall()))
            .unwrap_or_default()
    }
}
