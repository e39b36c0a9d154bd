//! SUBSCRIBE, PUBLISH and their kin, and what other nodes tell of keys that somebody waits for.
//!
//! A message goes from the node that took it to all others, and each node gives it to its own subscribers. So it
//! arrives at most once, and all subscribers see the messages of one node in one order; those of different nodes may
//! come in different orders.
//!
//! What a subscriber does not read waits for it, up to `Limits::client_output_bytes`. Beyond that the connection is
//! closed, as in Redis.

use super::{
    Shared,
    args::{self, Failure},
    data::owned,
    dispatch::{self, Action, Call, Spec},
    frame::Frame,
    glob,
};
use bytes::Bytes;
use simpledynamo_actors::messages::TellAll;
use simpledynamo_data::datum::Value;
use simpledynamo_protocol::message::{News, Topic};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
};
use tokio::sync::broadcast;

const GROUP: &str = "pubsub";
const FLAGS: &[&str] = &["pubsub", "noscript", "loading", "stale"];

pub(super) const COMMANDS: &[Spec] =
    &[
        Spec::plain("subscribe", -2, |call| subscribe(call, Subscription::Channel))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Listens to channels."),
        Spec::plain("psubscribe", -2, |call| subscribe(call, Subscription::Pattern))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Listens to all channels that match patterns."),
        Spec::plain("ssubscribe", -2, |call| subscribe(call, Subscription::Shard))
            .flags(FLAGS)
            .about(GROUP, "7.0.0", "Listens to shard channels."),
        Spec::plain("unsubscribe", -1, |call| unsubscribe(call, Subscription::Channel))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Listens to channels no longer."),
        Spec::plain("punsubscribe", -1, |call| unsubscribe(call, Subscription::Pattern))
            .flags(FLAGS)
            .about(GROUP, "2.0.0", "Listens to patterns no longer."),
        Spec::plain("sunsubscribe", -1, |call| unsubscribe(call, Subscription::Shard))
            .flags(FLAGS)
            .about(GROUP, "7.0.0", "Listens to shard channels no longer."),
        Spec::plain("publish", 3, |call| publish(call, Topic::Channel)).about(
            GROUP,
            "2.0.0",
            "Sends a message to all who listen to a channel.",
        ),
        Spec::plain("spublish", 3, |call| publish(call, Topic::Shard)).about(
            GROUP,
            "7.0.0",
            "Sends a message to all who listen to a shard channel.",
        ),
        Spec::container("pubsub", SUBCOMMANDS).about(GROUP, "2.8.0", "Describes who listens here."),
    ];

const SUBCOMMANDS: &[Spec] = &[
    Spec::tells("pubsub|channels", -2, |call| channels(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Returns the channels that have listeners at this node.",
    ),
    Spec::tells("pubsub|numsub", -2, |call| counts(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Counts the listeners of channels at this node.",
    ),
    Spec::tells("pubsub|numpat", 2, numpat).about(
        GROUP,
        "2.8.0",
        "Counts the patterns that have listeners at this node.",
    ),
    Spec::tells("pubsub|shardchannels", -2, |call| channels(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Returns the shard channels that have listeners at this node.",
    ),
    Spec::tells("pubsub|shardnumsub", -2, |call| counts(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Counts the listeners of shard channels at this node.",
    ),
    Spec::tells("pubsub|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

/// What a connection listens to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subscription {
    Channel,
    Pattern,
    Shard,
}

impl Subscription {
    /// The first word of what a subscriber is told.
    fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Subscription::Channel => ("subscribe", "unsubscribe", "message"),
            Subscription::Pattern => ("psubscribe", "punsubscribe", "pmessage"),
            Subscription::Shard => ("ssubscribe", "sunsubscribe", "smessage"),
        }
    }
}

/// Wakes the task of a connection. It is looked at with every request, for which `tokio::sync::Notify`, made for many
/// threads, takes too long.
#[derive(Debug, Default)]
struct Bell {
    has_rung: Cell<bool>,
    /// The task that waits: there is one.
    waker: RefCell<Option<Waker>>,
}

impl Bell {
    fn ring(&self) {
        self.has_rung.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Ready once it has rung since the last time.
    async fn rung(&self) {
        poll_fn(|cx| {
            if self.has_rung.take() {
                return Poll::Ready(());
            }
            let mut waker = self.waker.borrow_mut();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

/// What a connection listens to, and what others have for it.
#[derive(Debug)]
pub(super) struct Inbox {
    waiting: RefCell<VecDeque<Frame>>,
    /// Bytes that the client has not been sent, and the most that may wait for it.
    bytes: Cell<usize>,
    bytes_max: usize,
    came: Bell,
    end: Bell,
    /// Whether the connection is to end because the node stops.
    stops: Cell<bool>,
    pub(super) listens: RefCell<BTreeSet<(Subscription, Bytes)>>,
    /// Whether it is shown what others send, by `MONITOR`.
    pub(super) monitors: Cell<bool>,
}

impl Inbox {
    /// Of a connection for which so many bytes may wait.
    pub(super) fn new(bytes_max: usize) -> Inbox {
        Inbox {
            waiting: RefCell::default(),
            bytes: Cell::new(0),
            bytes_max,
            came: Bell::default(),
            end: Bell::default(),
            stops: Cell::new(false),
            listens: RefCell::default(),
            monitors: Cell::new(false),
        }
    }

    /// The connection is to end.
    pub(super) fn end(&self) {
        self.end.ring();
    }

    /// The node stops: the connection is to end once it has the replies that it waits for.
    pub(super) fn stop(&self) {
        self.stops.set(true);
        self.end.ring();
    }

    /// Ready once the connection is to end; whether because the node stops.
    pub(super) async fn ended(&self) -> bool {
        self.end.rung().await;
        self.stops.get()
    }

    /// Ready once there is something.
    pub(super) async fn next(&self) -> Frame {
        loop {
            let first = self.waiting.borrow_mut().pop_front();
            if let Some(frame) = first {
                self.bytes.set(self.bytes.get().saturating_sub(size(&frame)));
                return frame;
            }
            self.came.rung().await;
        }
    }

    /// Everything that waits for the client.
    pub(super) fn take(&self) -> Vec<Frame> {
        self.bytes.set(0);
        self.waiting.take().into()
    }

    /// Whether there is anything to listen to.
    pub(super) fn is_listening(&self) -> bool {
        !self.listens.borrow().is_empty()
    }

    /// To how many channels, patterns and shard channels.
    pub(super) fn subscriptions(&self) -> (usize, usize, usize) {
        let listens = self.listens.borrow();
        let count = |wanted| listens.iter().filter(|(kind, _)| *kind == wanted).count();
        (count(Subscription::Channel), count(Subscription::Pattern), count(Subscription::Shard))
    }

    /// Something for the client to be told. One that reads too slowly loses its connection.
    pub(super) fn put(&self, frame: Frame) {
        let bytes = self.bytes.get() + size(&frame);
        if bytes > self.bytes_max {
            return self.end();
        }
        self.bytes.set(bytes);
        self.waiting.borrow_mut().push_back(frame);
        self.came.ring();
    }

    fn count(&self, kind: Subscription) -> Frame {
        let listens = self.listens.borrow();
        let same =
            |other: Subscription| (other == Subscription::Shard) == (kind == Subscription::Shard);
        Frame::length(listens.iter().filter(|(other, _)| same(*other)).count())
    }
}

fn size(frame: &Frame) -> usize {
    let parts = match frame {
        Frame::Push(parts) => parts,
        Frame::Status(line) => return line.len(),
        _ => return 0,
    };
    parts.iter().map(|part| if let Frame::Bulk(value) = part { value.len() } else { 16 }).sum()
}

/// Subscribers by the number of their connection.
type Inboxes = BTreeMap<u64, Rc<Inbox>>;

/// The subscribers of a node.
#[derive(Default)]
pub(super) struct Channels {
    listeners: RefCell<BTreeMap<(Subscription, Bytes), Inboxes>>,
}

impl Channels {
    /// Gives a message to those who listen here. Returns to how many.
    fn deliver(&self, topic: Topic, channel: &[u8], body: &Value) -> u64 {
        let listeners = self.listeners.borrow();
        let kind = if topic == Topic::Shard { Subscription::Shard } else { Subscription::Channel };
        let mut told = 0;
        let name = Bytes::copy_from_slice(channel);
        for inbox in listeners.get(&(kind, name)).into_iter().flat_map(BTreeMap::values) {
            let parts =
                vec![Frame::text(kind.words().2), Frame::bulk(channel), Frame::Bulk(body.clone())];
            inbox.put(Frame::Push(parts));
            told += 1;
        }
        if kind == Subscription::Channel {
            let from = (Subscription::Pattern, Bytes::new());
            let patterns =
                listeners.range(from..).take_while(|((kind, _), _)| *kind == Subscription::Pattern);
            for ((_, pattern), inboxes) in patterns {
                if !glob::matches(pattern, channel, false) {
                    continue;
                }
                for inbox in inboxes.values() {
                    inbox.put(Frame::Push(vec![
                        Frame::text(Subscription::Pattern.words().2),
                        Frame::bulk(pattern),
                        Frame::bulk(channel),
                        Frame::Bulk(body.clone()),
                    ]));
                    told += 1;
                }
            }
        }
        told
    }

    /// The channels, or the patterns, that have listeners here.
    pub(super) fn count(&self, patterns: bool) -> usize {
        let wanted = if patterns { Subscription::Pattern } else { Subscription::Channel };
        self.listeners.borrow().keys().filter(|(kind, _)| *kind == wanted).count()
    }

    /// A connection has ended.
    pub(super) fn leave(&self, id: u64, inbox: &Inbox) {
        let mut listeners = self.listeners.borrow_mut();
        for name in inbox.listens.take() {
            if let Some(inboxes) = listeners.get_mut(&name) {
                inboxes.remove(&id);
                if inboxes.is_empty() {
                    listeners.remove(&name);
                }
            }
        }
    }
}

impl Shared {
    /// Publishes a message. Returns how many listen at this node.
    pub(super) fn publish(&self, topic: Topic, channel: &[u8], body: &[u8]) -> u64 {
        let body = Value::from(body);
        let told = self.channels.deliver(topic, channel, &body);
        self.node.tell_all.do_send(TellAll(News { topic, name: channel.into(), body }));
        told
    }

    /// Takes in what other nodes tell, until the node stops.
    pub(super) async fn listen(&self) {
        let mut news = self.node.news.subscribe();
        loop {
            match news.recv().await {
                Ok(News { topic: topic @ (Topic::Channel | Topic::Shard), name, body }) => {
                    self.channels.deliver(topic, &name, &body);
                }
                Ok(News { topic: Topic::Written, name, .. }) => self.waiters.wake(&name),
                Ok(News { topic: Topic::Awaited, name, body }) => self.waiters.heard(&name, &body),
                // More came at once than is kept: the eldest are gone.
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }
}

fn subscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox) = (call.session.id, &call.session.inbox);
    let mut replies = Vec::new();
    for name in owned(call.args.get(1..).unwrap_or_default()) {
        let mut listeners = call.shared.channels.listeners.borrow_mut();
        listeners.entry((kind, name.clone())).or_default().insert(id, Rc::clone(inbox));
        inbox.listens.borrow_mut().insert((kind, name.clone()));
        let parts = vec![Frame::text(kind.words().0), Frame::bulk(&name), inbox.count(kind)];
        replies.push(Frame::Push(parts));
    }
    Ok(Action::Reply(Frame::Several(replies)))
}

fn unsubscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox) = (call.session.id, &call.session.inbox);
    let mut names = owned(call.args.get(1..).unwrap_or_default());
    if names.is_empty() {
        let listens = inbox.listens.borrow();
        names = listens
            .iter()
            .filter(|(other, _)| *other == kind)
            .map(|(_, name)| name.clone())
            .collect();
    }
    let word = || Frame::text(kind.words().1);
    // What came before goes out before: nobody expects it afterwards.
    let mut replies = inbox.take();
    for name in &names {
        let key = (kind, name.clone());
        let mut listeners = call.shared.channels.listeners.borrow_mut();
        if let Some(inboxes) = listeners.get_mut(&key) {
            inboxes.remove(&id);
            if inboxes.is_empty() {
                listeners.remove(&key);
            }
        }
        inbox.listens.borrow_mut().remove(&key);
        replies.push(Frame::Push(vec![word(), Frame::bulk(name), inbox.count(kind)]));
    }
    if names.is_empty() {
        replies.push(Frame::Push(vec![word(), Frame::Nil, inbox.count(kind)]));
    }
    Ok(Action::Reply(Frame::Several(replies)))
}

fn publish(call: &mut Call<'_>, topic: Topic) -> Result<Action, Failure> {
    let [_, channel, body] = call.args else { return Err(call.wrong_arguments()) };
    Ok(Action::Reply(Frame::count(call.shared.publish(topic, channel, body))))
}

fn channels(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let pattern = call.args.get(2);
    let listeners = call.shared.channels.listeners.borrow();
    let names = listeners.keys().filter(|(other, _)| *other == kind).map(|(_, name)| name);
    let fits = |name: &&Bytes| pattern.is_none_or(|pattern| glob::matches(pattern, name, false));
    Ok(Action::Reply(Frame::Array(names.filter(fits).map(|name| Frame::bulk(name)).collect())))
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
    let listeners = call.shared.channels.listeners.borrow();
    let patterns = listeners.keys().filter(|(kind, _)| *kind == Subscription::Pattern);
    Ok(Action::Reply(Frame::length(patterns.count())))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "CHANNELS [<pattern>] | NUMPAT | NUMSUB [<channel> ...]",
        "SHARDCHANNELS [<pattern>] | SHARDNUMSUB [<shardchannel> ...]",
    ];
    dispatch::help("PUBSUB", &lines)
}

/// Whether a connection that listens in RESP2 may send this command; its replies could not be told from messages.
pub(super) fn may_send(name: &str) -> bool {
    let subscriptions =
        ["subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe"];
    subscriptions.contains(&name) || matches!(name, "ping" | "quit" | "reset")
}

/// The error for any other command.
pub(super) fn refused(name: &str) -> Failure {
    format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )
    .into()
}

/// PING of a connection that listens in RESP2.
pub(super) fn pong(args: &[Bytes]) -> Frame {
    let message =
        args.get(1).map_or_else(|| Frame::text(""), |message| Frame::text(args::text(message)));
    Frame::Array(vec![Frame::text("pong"), message])
}
