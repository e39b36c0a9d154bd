//! Pub/sub registry: the subscribers of this node, and message delivery.
//!
//! The node that receives a `PUBLISH` broadcasts it, and each node delivers it to its own
//! subscribers. Delivery is at most once. All subscribers see one node's messages in the same
//! order, but messages from different nodes may interleave differently.
//!
//! Subscriptions, patterns and unread messages each have a per-node limit. If a channel name is too
//! long to match against a node's patterns, the message reaches no pattern subscriber there.

mod inbox;

pub(super) use inbox::{Backlog, Inbox};

use super::{
    Shared,
    args::{self, Failure},
    data::owned,
    dispatch::{self, Action, Call, Spec},
    execute,
    frame::Frame,
    glob,
};
use bytes::Bytes;
use inbox::SubscriptionCounts;
use simpledynamo_actors::messages::TellAll;
use simpledynamo_data::value::Value;
use simpledynamo_protocol::message::{News, Topic};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};
use tokio::sync::broadcast;

const GROUP: &str = "pubsub";
const FLAGS: &[&str] = &["pubsub", "noscript", "loading", "stale"];
/// The memory of a subscription in addition to its name, in bytes.
const SUBSCRIPTION_OVERHEAD: usize = 384;
/// The limit on the patterns of a node: about 37,000 patterns of 20 bytes.
const PATTERN_WEIGHT_MAX: usize = 1024 * 1024;
/// The limit on pattern matching steps per command. A channel name of 256 bytes never exceeds it.
const MATCH_STEPS_MAX: usize = 256 * PATTERN_WEIGHT_MAX;

pub(super) const COMMANDS: &[Spec] =
    &[
        Spec::plain("subscribe", -2, |call| subscribe(call, Subscription::Channel))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Subscribes to channels."),
        Spec::plain("psubscribe", -2, |call| subscribe(call, Subscription::Pattern))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Subscribes to channel patterns."),
        Spec::plain("ssubscribe", -2, |call| subscribe(call, Subscription::Shard))
            .flags(FLAGS)
            .about(GROUP, "7.0.0", "Subscribes to shard channels."),
        Spec::plain("unsubscribe", -1, |call| unsubscribe(call, Subscription::Channel))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Unsubscribes from channels."),
        Spec::plain("punsubscribe", -1, |call| unsubscribe(call, Subscription::Pattern))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Unsubscribes from patterns."),
        Spec::plain("sunsubscribe", -1, |call| unsubscribe(call, Subscription::Shard))
            .flags(FLAGS)
            .about(GROUP, "7.0.0", "Unsubscribes from shard channels."),
        Spec::plain("publish", 3, |call| publish(call, Topic::Channel)).about(
            GROUP,
            "2.0.0",
            "Publishes a message to a channel.",
        ),
        Spec::plain("spublish", 3, |call| publish(call, Topic::Shard)).about(
            GROUP,
            "7.0.0",
            "Publishes a message to a shard channel.",
        ),
        Spec::container("pubsub", SUBCOMMANDS).about(GROUP, "2.8.0", "Inspects subscriptions."),
    ];

const SUBCOMMANDS: &[Spec] = &[
    Spec::tells("pubsub|channels", -2, |call| channels(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Returns this node's active channels.",
    ),
    Spec::tells("pubsub|numsub", -2, |call| counts(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Counts the subscribers of channels at this node.",
    ),
    Spec::tells("pubsub|numpat", 2, numpat).about(
        GROUP,
        "2.8.0",
        "Counts this node's active patterns.",
    ),
    Spec::tells("pubsub|shardchannels", -2, |call| channels(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Returns this node's active shard channels.",
    ),
    Spec::tells("pubsub|shardnumsub", -2, |call| counts(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Counts the subscribers of shard channels at this node.",
    ),
    Spec::tells("pubsub|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subscription {
    Channel,
    Pattern,
    Shard,
}

impl Subscription {
    /// The first element of the pushes for subscribe, unsubscribe and message.
    fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Subscription::Channel => ("subscribe", "unsubscribe", "message"),
            Subscription::Pattern => ("psubscribe", "punsubscribe", "pmessage"),
            Subscription::Shard => ("ssubscribe", "sunsubscribe", "smessage"),
        }
    }
}

/// Subscribers by connection id.
type Inboxes = BTreeMap<u64, Rc<Inbox>>;

/// The subscribers of a node.
pub(super) struct Channels {
    listeners: RefCell<BTreeMap<(Subscription, Bytes), Inboxes>>,
    /// The number of names of each kind in `subscribers`.
    counts: SubscriptionCounts,
    /// The memory of all subscriptions.
    bytes: Cell<usize>,
    /// The sum of [`pattern_weight`] of all patterns.
    pattern_weight: Cell<usize>,
    pub(super) backlog: Rc<Backlog>,
}

/// The worst-case number of matching steps that a pattern needs per byte of a channel name.
fn pattern_weight(kind: Subscription, name: &[u8]) -> usize {
    if kind == Subscription::Pattern { name.len() + 8 } else { 0 }
}

impl Channels {
    pub(super) fn new(backlog: Rc<Backlog>) -> Channels {
        let (listeners, counts, bytes, pattern_weight) = Default::default();
        Channels { listeners, counts, bytes, pattern_weight, backlog }
    }

    /// Whether matching this channel against all patterns is within [`MATCH_STEPS_MAX`].
    fn can_match(&self, channel: &[u8]) -> bool {
        self.pattern_weight.get().saturating_mul(channel.len()) <= MATCH_STEPS_MAX
    }

    /// Delivers a message to this node's subscribers. Returns their number.
    fn deliver(&self, topic: Topic, channel: &[u8], body: &Value) -> u64 {
        let listeners = self.listeners.borrow();
        let kind = if topic == Topic::Shard { Subscription::Shard } else { Subscription::Channel };
        let mut told = 0;
        let mut send = |kind: Subscription, pattern: Option<&Bytes>, inboxes: &Inboxes| {
            let mut parts = vec![Frame::text(kind.words().2)];
            parts.extend(pattern.map(|pattern| Frame::bulk(pattern)));
            parts.extend([Frame::bulk(channel), Frame::Bulk(body.clone())]);
            // A message is not encoded for subscribers that are being disconnected.
            if inboxes.values().any(|inbox| !inbox.has_overflowed()) {
                let message = self.backlog.message(&Frame::Push(parts));
                inboxes.values().for_each(|inbox| inbox.put_shared(&message));
            }
            told += inboxes.len() as u64;
        };
        if let Some(inboxes) = listeners.get(&(kind, Bytes::copy_from_slice(channel))) {
            send(kind, None, inboxes);
        }
        if kind == Subscription::Channel && self.can_match(channel) {
            let from = (Subscription::Pattern, Bytes::new());
            let patterns =
                listeners.range(from..).take_while(|((kind, _), _)| *kind == Subscription::Pattern);
            for ((_, pattern), inboxes) in patterns {
                if glob::matches(pattern, channel, false) {
                    send(Subscription::Pattern, Some(pattern), inboxes);
                }
            }
        }
        told
    }

    /// Returns the number of channels, or of patterns, that have subscribers at this node.
    pub(super) fn count(&self, patterns: bool) -> usize {
        self.counts.of(if patterns { Subscription::Pattern } else { Subscription::Channel }).get()
    }

    /// Refuses subscriptions that would exceed `max` bytes or the limit on patterns.
    fn check_room(&self, kind: Subscription, names: &[Bytes], most: usize) -> Result<(), Failure> {
        let (mut bytes, mut weight) = (self.bytes.get(), self.pattern_weight.get());
        for name in names {
            bytes += SUBSCRIPTION_OVERHEAD + name.len();
            if kind == Subscription::Pattern {
                glob::check_length(name.len())?;
                if !self.listeners.borrow().contains_key(&(kind, name.clone())) {
                    weight += pattern_weight(kind, name);
                }
            }
        }
        if bytes > most {
            return Err(format!(
                "ERR the subscriptions of this node would exceed {most} bytes: subscribe at another node, or raise limits.client_output_bytes"
            )
            .into());
        }
        if weight > PATTERN_WEIGHT_MAX {
            return Err(format!(
                "ERR the patterns of this node would exceed {PATTERN_WEIGHT_MAX} bytes: subscribe to channels by name"
            )
            .into());
        }
        Ok(())
    }

    fn add(&self, id: u64, inbox: &Rc<Inbox>, kind: Subscription, name: &Bytes) {
        if !inbox.listens.borrow_mut().insert((kind, name.clone())) {
            return;
        }
        inbox.counts.of(kind).update(|count| count + 1);
        self.bytes.update(|bytes| bytes + SUBSCRIPTION_OVERHEAD + name.len());
        let mut listeners = self.listeners.borrow_mut();
        let inboxes = listeners.entry((kind, name.clone())).or_default();
        if inboxes.is_empty() {
            self.counts.of(kind).update(|count| count + 1);
            self.pattern_weight.update(|weight| weight + pattern_weight(kind, name));
        }
        inboxes.insert(id, Rc::clone(inbox));
    }

    fn remove(&self, id: u64, inbox: &Inbox, kind: Subscription, name: &Bytes) {
        let key = (kind, name.clone());
        if !inbox.listens.borrow_mut().remove(&key) {
            return;
        }
        inbox.counts.of(kind).update(|count| count - 1);
        self.bytes.update(|bytes| bytes - SUBSCRIPTION_OVERHEAD - name.len());
        let mut listeners = self.listeners.borrow_mut();
        let Some(inboxes) = listeners.get_mut(&key) else { return };
        inboxes.remove(&id);
        if inboxes.is_empty() {
            listeners.remove(&key);
            self.counts.of(kind).update(|count| count - 1);
            self.pattern_weight.update(|weight| weight - pattern_weight(kind, name));
        }
    }

    /// Ends all subscriptions of a connection.
    pub(super) fn leave(&self, id: u64, inbox: &Inbox) {
        let names = inbox.listens.borrow().clone();
        names.iter().for_each(|(kind, name)| self.remove(id, inbox, *kind, name));
    }
}

/// The count in a subscription reply. As in Redis, channels and patterns count together.
fn subscribed(inbox: &Inbox, kind: Subscription) -> Frame {
    let (channels, patterns, shards) = inbox.subscriptions();
    Frame::length(if kind == Subscription::Shard { shards } else { channels + patterns })
}

impl Shared {
    /// Publishes a message at all nodes. Returns the number of subscribers at this node.
    pub(super) fn publish(&self, topic: Topic, channel: &[u8], body: &[u8]) -> u64 {
        let body = Value::from(body);
        let told = self.channels.deliver(topic, channel, &body);
        self.node.tell_all.do_send(TellAll(News { topic, name: channel.into(), body }));
        told
    }

    /// Handles notifications from other nodes: published messages, and wake-ups for blocked
    /// clients. Runs until the node stops.
    pub(super) async fn listen(&self) {
        let mut news = self.node.news.subscribe();
        loop {
            match news.recv().await {
                Ok(News { topic: topic @ (Topic::Channel | Topic::Shard), name, body }) => {
                    self.channels.deliver(topic, &name, &body);
                }
                Ok(News { topic: Topic::Written, name, .. }) => self.waiters.wake(&name),
                Ok(News { topic: Topic::Awaited, name, body }) => self.waiters.heard(&name, &body),
                // The broadcast buffer has overflowed, and the oldest notifications are lost.
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }
}

fn subscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox, channels) = (call.session.id, &call.session.inbox, &call.shared.channels);
    let names = call.args.get(1..).unwrap_or_default();
    channels.check_room(kind, names, call.shared.settings.registry_bytes())?;
    let mut replies = Vec::new();
    for name in owned(names) {
        channels.add(id, inbox, kind, &name);
        let parts = vec![Frame::text(kind.words().0), Frame::bulk(&name), subscribed(inbox, kind)];
        replies.push(Frame::Push(parts));
    }
    Ok(Action::Reply(Frame::Several(replies)))
}

fn unsubscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox) = (call.session.id, &call.session.inbox);
    let mut names = call.args.get(1..).unwrap_or_default().to_vec();
    if names.is_empty() {
        let listens = inbox.listens.borrow();
        let of_kind = listens.range((kind, Bytes::new())..).take_while(|(other, _)| *other == kind);
        names = of_kind.map(|(_, name)| name.clone()).collect();
    }
    let word = || Frame::text(kind.words().1);
    // Flush pending messages first, because clients expect none after the confirmation.
    let mut replies = inbox.take();
    for name in &names {
        call.shared.channels.remove(id, inbox, kind, name);
        replies.push(Frame::Push(vec![word(), Frame::bulk(name), subscribed(inbox, kind)]));
    }
    if names.is_empty() {
        replies.push(Frame::Push(vec![word(), Frame::Nil, subscribed(inbox, kind)]));
    }
    Ok(Action::Reply(Frame::Several(replies)))
}

fn publish(call: &mut Call<'_>, topic: Topic) -> Result<Action, Failure> {
    let [_, channel, body] = call.args else { return Err(call.wrong_arguments()) };
    if topic == Topic::Channel && !call.shared.channels.can_match(channel) {
        let bytes = channel.len();
        return Err(format!(
            "ERR a channel name of {bytes} bytes is too long to match against the patterns of this node"
        )
        .into());
    }
    Ok(Action::Reply(Frame::count(call.shared.publish(topic, channel, body))))
}

fn channels(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let pattern = call.args.get(2).map_or(&b"*"[..], |pattern| pattern);
    glob::check_length(pattern.len())?;
    let mut matcher = glob::Matcher::new(pattern, false);
    let (most, mut bytes) = (call.shared.settings.limits.client_output_bytes, 0);
    let listeners = call.shared.channels.listeners.borrow();
    let all = listeners.range((kind, Bytes::new())..).take_while(|((other, _), _)| *other == kind);
    let mut names = Vec::new();
    for ((_, name), _) in all {
        if matcher.matches(name) {
            bytes += name.len();
            names.push(Frame::bulk(name));
        }
        if bytes > most {
            return Ok(Action::Reply(execute::too_long(most, "use a narrower pattern")));
        }
        if matcher.steps() > MATCH_STEPS_MAX {
            return Err("ERR matching the pattern takes too many steps: use a simpler one".into());
        }
    }
    Ok(Action::Reply(Frame::Array(names)))
}

fn counts(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let listeners = call.shared.channels.listeners.borrow();
    let count = |name: &Bytes| {
        let count = listeners.get(&(kind, name.clone())).map_or(0, BTreeMap::len);
        [Frame::bulk(name), Frame::length(count)]
    };
    Ok(Action::Reply(Frame::Array(call.args.iter().skip(2).flat_map(count).collect())))
}

fn numpat(call: &mut Call<'_>) -> Result<Action, Failure> {
    Ok(Action::Reply(Frame::length(call.shared.channels.count(true))))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "CHANNELS [<pattern>] | NUMPAT | NUMSUB [<channel> ...]",
        "SHARDCHANNELS [<pattern>] | SHARDNUMSUB [<shardchannel> ...]",
    ];
    dispatch::help("PUBSUB", &lines)
}

/// Whether a subscribed RESP2 connection may send this command. The replies of other commands would
/// be indistinguishable from messages.
pub(super) fn may_send(name: &str) -> bool {
    let subscriptions =
        ["subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe"];
    subscriptions.contains(&name) || matches!(name, "ping" | "quit" | "reset")
}

pub(super) fn refused(name: &str) -> Failure {
    format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )
    .into()
}

/// The reply to `PING` on a subscribed RESP2 connection.
pub(super) fn pong(args: &[Bytes]) -> Frame {
    let message =
        args.get(1).map_or_else(|| Frame::text(""), |message| Frame::text(args::text(message)));
    Frame::Array(vec![Frame::text("pong"), message])
}
