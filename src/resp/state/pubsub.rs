//! Pub/sub registry: the subscribers of this node, and message delivery.
//!
//! The node that receives a `PUBLISH` sends it to all peers, or in a large ring to those whose
//! filters match. Each delivers it to its own subscribers and answers with their number. Delivery
//! is at most once. All subscribers see one node's messages in the same order, but messages from
//! different nodes may interleave differently.
//!
//! Subscriptions, patterns and unread messages each have a per-node limit. If a channel name is too
//! long to match against a node's patterns, the message reaches no pattern subscriber there.

use super::{
    Shared,
    inbox::{Backlog, Inbox, Subscription, SubscriptionCounts, push_names},
    peer_queries::page_of,
    session::Port,
    topology::Topology,
};
use bytes::Bytes;
use simpledynamo_actors::messages::SendToPeers;
use simpledynamo_data::{
    common::{args::Failure, glob},
    frame::Frame,
    value::Value,
};
use simpledynamo_protocol::{
    clients::subscriptions::SubscriptionLog,
    message::{ClientQuery, News, QueryResult, Topic},
};
use std::{
    cell::{Cell, LazyCell, RefCell},
    collections::BTreeMap,
    ops::Bound,
    rc::Rc,
};

/// The memory of a subscription in addition to its name, in bytes.
const SUBSCRIPTION_OVERHEAD: usize = 384;
/// The limit on the total `pattern_weight` of a node: about 37,000 patterns of 20 bytes.
const PATTERN_WEIGHT_MAX: usize = 1024 * 1024;
/// The limit on pattern matching steps per command. A channel name of 256 bytes never exceeds it.
const MATCH_STEPS_MAX: usize = 256 * PATTERN_WEIGHT_MAX;

/// Subscribers by connection id.
type Inboxes = BTreeMap<u64, Rc<Inbox>>;

pub(crate) struct PubSub {
    subscribers: RefCell<BTreeMap<(Subscription, Bytes), Inboxes>>,
    /// The number of distinct channels, patterns and shard channels in `subscribers`.
    counts: SubscriptionCounts,
    /// The memory of all subscriptions, in bytes.
    bytes: Cell<usize>,
    /// The sum of [`pattern_weight`] of all patterns.
    pattern_weight: Cell<usize>,
    pub(super) log: RefCell<SubscriptionLog>,
    pub(crate) backlog: Rc<Backlog>,
}

/// Returns the worst-case number of matching steps of a pattern per byte of a channel name.
fn pattern_weight(kind: Subscription, name: &[u8]) -> usize {
    if kind == Subscription::Pattern { name.len() + 8 } else { 0 }
}

/// Returns the key of a keyspace notification, or `None` for another message.
fn key_of_event<'a>(channel: &'a [u8], body: Option<&'a Value>) -> Option<&'a [u8]> {
    if channel.starts_with(b"__keyevent@") {
        return body.map(|key| &key[..]);
    }
    channel.strip_prefix(b"__keyspace@")?.splitn(2, |byte| *byte == b':').nth(1)
}

impl PubSub {
    pub(crate) fn new(backlog: Rc<Backlog>) -> PubSub {
        let (subscribers, counts, bytes, pattern_weight, log) = Default::default();
        PubSub { subscribers, counts, bytes, pattern_weight, log, backlog }
    }

    /// Whether matching this channel against all patterns is within [`MATCH_STEPS_MAX`].
    pub(crate) fn can_match(&self, channel: &[u8]) -> bool {
        self.pattern_weight.get().saturating_mul(channel.len()) <= MATCH_STEPS_MAX
    }

    /// Delivers a message to this node's subscribers, if it has a body. Returns their number.
    pub(super) fn deliver(
        &self,
        topology: &Topology,
        is_sharded: bool,
        channel: &[u8],
        body: Option<&Value>,
    ) -> u64 {
        let subscribers = self.subscribers.borrow();
        let kind = if is_sharded { Subscription::Shard } else { Subscription::Channel };
        let mut receivers = 0;
        // Cluster clients subscribe to keyspace events at every primary.
        let is_for_cluster = LazyCell::new(|| {
            is_sharded || key_of_event(channel, body).is_none_or(|key| topology.is_primary_of(key))
        });
        let mut send = |kind: Subscription, pattern: Option<&Bytes>, inboxes: &Inboxes| {
            let inboxes = inboxes.values().filter(|inbox| match inbox.port {
                Port::Client => true,
                Port::Cluster => *is_for_cluster,
                Port::Sentinel => false,
            });
            // A message is not encoded for subscribers that are being disconnected.
            if let Some(body) = body
                && inboxes.clone().any(|inbox| !inbox.has_overflowed())
            {
                let mut parts = vec![Frame::text(push_names(kind).2)];
                parts.extend(pattern.map(|pattern| Frame::bulk(pattern)));
                parts.extend([Frame::bulk(channel), Frame::Bulk(body.clone())]);
                let message = self.backlog.message(&Frame::Push(parts));
                inboxes.clone().for_each(|inbox| inbox.put_shared(&message));
            }
            receivers += inboxes.count() as u64;
        };
        if let Some(inboxes) = subscribers.get(&(kind, Bytes::copy_from_slice(channel))) {
            send(kind, None, inboxes);
        }
        if kind == Subscription::Channel && self.can_match(channel) {
            let from = (Subscription::Pattern, Bytes::new());
            let patterns = subscribers
                .range(from..)
                .take_while(|((kind, _), _)| *kind == Subscription::Pattern);
            for ((_, pattern), inboxes) in patterns {
                if glob::matches(pattern, channel, false) {
                    send(Subscription::Pattern, Some(pattern), inboxes);
                }
            }
        }
        receivers
    }

    pub(crate) fn subscribers_of(&self, kind: Subscription, name: &[u8]) -> u64 {
        let key = (kind, Bytes::copy_from_slice(name));
        self.subscribers.borrow().get(&key).map_or(0, |inboxes| inboxes.len() as u64)
    }

    /// Returns the subscribed names that follow `after` and match `pattern`, up to `max` bytes.
    pub(crate) fn list(
        &self,
        kind: Subscription,
        pattern: Option<&[u8]>,
        after: Option<&[u8]>,
        max: usize,
    ) -> QueryResult {
        let from = match after {
            Some(name) => Bound::Excluded((kind, Bytes::copy_from_slice(name))),
            None => Bound::Included((kind, Bytes::new())),
        };
        let subscribers = self.subscribers.borrow();
        let all = subscribers.range((from, Bound::Unbounded)).take_while(|(key, _)| key.0 == kind);
        let mut matcher = glob::Matcher::new(pattern.unwrap_or(b"*"), false);
        let matched = all.map_while(|((_, name), inboxes)| {
            let is_affordable = matcher.steps() <= MATCH_STEPS_MAX;
            is_affordable
                .then(|| matcher.matches(name).then(|| (name[..].into(), inboxes.len() as u64)))
        });
        let page = page_of(matched.flatten(), max);
        if matcher.steps() > MATCH_STEPS_MAX {
            let error = "ERR matching the pattern takes too many steps: use a simpler one";
            return QueryResult { error: Some(error.to_owned()), ..QueryResult::default() };
        }
        page
    }

    /// Returns the number of names of this kind that have subscribers at this node.
    pub(crate) fn count(&self, kind: Subscription) -> usize {
        self.counts.of(kind).get()
    }

    /// Refuses subscriptions that would exceed `max` bytes or the limit on patterns.
    pub(crate) fn check_limits(
        &self,
        kind: Subscription,
        names: &[Bytes],
        max: usize,
    ) -> Result<(), Failure> {
        let (mut bytes, mut weight) = (self.bytes.get(), self.pattern_weight.get());
        for name in names {
            bytes += SUBSCRIPTION_OVERHEAD + name.len();
            if kind == Subscription::Pattern {
                glob::check_length(name.len())?;
                if !self.subscribers.borrow().contains_key(&(kind, name.clone())) {
                    weight += pattern_weight(kind, name);
                }
            }
        }
        if bytes > max {
            return Err(format!(
                "ERR the subscriptions of this node would exceed {max} bytes: subscribe at another node, or raise limits.client_output_bytes"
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

    pub(crate) fn add(&self, id: u64, inbox: &Rc<Inbox>, kind: Subscription, name: &Bytes) {
        if !inbox.subscriptions.borrow_mut().insert((kind, name.clone())) {
            return;
        }
        inbox.counts.of(kind).update(|count| count + 1);
        self.bytes.update(|bytes| bytes + SUBSCRIPTION_OVERHEAD + name.len());
        let mut subscribers = self.subscribers.borrow_mut();
        let inboxes = subscribers.entry((kind, name.clone())).or_default();
        if inboxes.is_empty() {
            self.counts.of(kind).update(|count| count + 1);
            self.pattern_weight.update(|weight| weight + pattern_weight(kind, name));
            self.log.borrow_mut().add((kind != Subscription::Pattern).then_some(name));
        }
        inboxes.insert(id, Rc::clone(inbox));
    }

    pub(crate) fn remove(&self, id: u64, inbox: &Inbox, kind: Subscription, name: &Bytes) {
        let key = (kind, name.clone());
        if !inbox.subscriptions.borrow_mut().remove(&key) {
            return;
        }
        inbox.counts.of(kind).update(|count| count - 1);
        self.bytes.update(|bytes| bytes - SUBSCRIPTION_OVERHEAD - name.len());
        let mut subscribers = self.subscribers.borrow_mut();
        let Some(inboxes) = subscribers.get_mut(&key) else { return };
        inboxes.remove(&id);
        if inboxes.is_empty() {
            subscribers.remove(&key);
            self.counts.of(kind).update(|count| count - 1);
            self.pattern_weight.update(|weight| weight - pattern_weight(kind, name));
        }
    }

    pub(super) fn compact_log(&self) {
        let subscribers = self.subscribers.borrow();
        let names = subscribers.keys().map(|(_, name)| &name[..]);
        self.log.borrow_mut().compact(
            self.count(Subscription::Pattern) > 0,
            subscribers.len(),
            names,
        );
    }

    /// Ends all subscriptions of a connection.
    pub(crate) fn leave(&self, id: u64, inbox: &Inbox) {
        let names = inbox.subscriptions.borrow().clone();
        names.iter().for_each(|(kind, name)| self.remove(id, inbox, *kind, name));
    }
}

impl Shared {
    /// Publishes a message in the cluster, without counting its receivers.
    pub(crate) fn publish(&self, topic: Topic, channel: &[u8], body: &[u8]) {
        let body = Value::from(body);
        self.pubsub.deliver(&self.topology, topic == Topic::Shard, channel, Some(&body));
        let peers = self.peers_for_channel(channel);
        let news = News { topic, name: channel.into(), body };
        self.node.clients.send.do_send(SendToPeers(peers, news.into()));
    }

    /// Publishes a message in the cluster now, if it has a body. The future returns the number of
    /// receivers at the nodes that answer.
    pub(crate) fn publish_and_count(
        &self,
        is_sharded: bool,
        channel: Value,
        body: Option<Value>,
    ) -> impl Future<Output = u64> + use<> {
        let local = self.pubsub.deliver(&self.topology, is_sharded, &channel, body.as_ref());
        let (responsive, others) = self.split_by_response(self.peers_for_channel(&channel));
        if let Some(body) = body.clone().filter(|_| !others.is_empty()) {
            // Every version reads `News`.
            let topic = if is_sharded { Topic::Shard } else { Topic::Channel };
            let news = News { topic, name: channel.clone(), body };
            self.node.clients.send.do_send(SendToPeers(others, news.into()));
        }
        let query = ClientQuery::Publish { is_sharded, channel, body };
        let remote = self.count_at_peers(responsive, query);
        async move { remote.await.saturating_add(local) }
    }
}
