//! Pub/sub commands: `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and their variants.

use super::{Action, Call, Failure, Frame, Spec, args, dynamo::task, help_reply, owned, spec};
use crate::state::{
    Shared,
    inbox::{Inbox, Subscription, push_names},
    peer_queries::{QUERY_BYTES, ROW_OVERHEAD},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use simpledynamo_data::common::sentinel_channels;
use simpledynamo_data::{common::glob, value::Value};
use simpledynamo_protocol::message::ClientQuery;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// How many channels of a transaction are counted at a time.
const COUNTS_IN_FLIGHT: usize = 64;

const GROUP: &str = "pubsub";
const FLAGS: &[&str] = &["pubsub", "noscript", "loading", "stale"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::keyless("subscribe", -2, |call| subscribe(call, Subscription::Channel))
        .flags(FLAGS)
        .about(GROUP, "2.0.0", "Subscribes to channels."),
    spec::keyless("psubscribe", -2, |call| subscribe(call, Subscription::Pattern))
        .flags(FLAGS)
        .about(GROUP, "2.0.0", "Subscribes to channel patterns."),
    spec::keyless("ssubscribe", -2, |call| subscribe(call, Subscription::Shard))
        .flags(FLAGS)
        .about(GROUP, "7.0.0", "Subscribes to shard channels."),
    spec::keyless("unsubscribe", -1, |call| unsubscribe(call, Subscription::Channel))
        .flags(FLAGS)
        .about(GROUP, "2.0.0", "Unsubscribes from channels."),
    spec::keyless("punsubscribe", -1, |call| unsubscribe(call, Subscription::Pattern))
        .flags(FLAGS)
        .about(GROUP, "2.0.0", "Unsubscribes from patterns."),
    spec::keyless("sunsubscribe", -1, |call| unsubscribe(call, Subscription::Shard))
        .flags(FLAGS)
        .about(GROUP, "7.0.0", "Unsubscribes from shard channels."),
    spec::keyless("publish", 3, |call| publish(call, false)).about(
        GROUP,
        "2.0.0",
        "Publishes a message to a channel.",
    ),
    spec::keyless("spublish", 3, |call| publish(call, true)).about(
        GROUP,
        "7.0.0",
        "Publishes a message to a shard channel.",
    ),
    spec::container("pubsub", SUBCOMMANDS).about(GROUP, "2.8.0", "Inspects subscriptions."),
];

const SUBCOMMANDS: &[Spec] = &[
    spec::query("pubsub|channels", -2, |call| channels(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Returns the active channels.",
    ),
    spec::query("pubsub|numsub", -2, |call| counts(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Counts the subscribers of channels.",
    ),
    spec::query("pubsub|numpat", 2, numpat).about(GROUP, "2.8.0", "Counts the distinct patterns."),
    spec::query("pubsub|shardchannels", -2, |call| channels(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Returns the active shard channels.",
    ),
    spec::query("pubsub|shardnumsub", -2, |call| counts(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Counts the subscribers of shard channels.",
    ),
    spec::query("pubsub|help", 2, help).about(GROUP, "6.2.0", "Lists the subcommands."),
];

fn subscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox, channels) = (call.session.id, &call.session.inbox, &call.shared.pubsub);
    let names = call.args.get(1..).unwrap_or_default();
    channels.check_limits(kind, names, call.shared.settings.registry_bytes())?;
    let mut replies = Vec::new();
    for name in owned(names) {
        channels.add(id, inbox, kind, &name);
        let parts = vec![
            Frame::text(push_names(kind).0),
            Frame::bulk(&name),
            subscription_count(inbox, kind),
        ];
        replies.push(Frame::Push(parts));
    }
    let reply = Frame::Several(replies);
    Ok(match call.shared.filter_acknowledged() {
        Some(wait) => Action::query(wait.map(|()| reply)),
        None => Action::Reply(reply),
    })
}

fn unsubscribe(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let (id, inbox) = (call.session.id, &call.session.inbox);
    let mut names = call.args.get(1..).unwrap_or_default().to_vec();
    if names.is_empty() {
        let subscriptions = inbox.subscriptions.borrow();
        let of_kind =
            subscriptions.range((kind, Bytes::new())..).take_while(|(other, _)| *other == kind);
        names = of_kind.map(|(_, name)| name.clone()).collect();
    }
    let word = || Frame::text(push_names(kind).1);
    // Flush pending messages first, because clients expect none after the confirmation.
    let mut replies = inbox.take();
    for name in &names {
        call.shared.pubsub.remove(id, inbox, kind, name);
        replies.push(Frame::Push(vec![word(), Frame::bulk(name), subscription_count(inbox, kind)]));
    }
    if names.is_empty() {
        replies.push(Frame::Push(vec![word(), Frame::Nil, subscription_count(inbox, kind)]));
    }
    Ok(Action::Reply(Frame::Several(replies)))
}

/// Returns the count for a subscription reply. As in Redis, channels and patterns count together.
fn subscription_count(inbox: &Inbox, kind: Subscription) -> Frame {
    let (channels, patterns, shards) = inbox.subscription_counts();
    Frame::length(if kind == Subscription::Shard { shards } else { channels + patterns })
}

fn publish(call: &mut Call<'_>, is_sharded: bool) -> Result<Action, Failure> {
    let [_, channel, body] = call.args else { return Err(call.wrong_arguments()) };
    if !is_sharded && sentinel_channels::is_reserved(channel) {
        return Err(sentinel_channels::REFUSAL.into());
    }
    if !is_sharded && !call.shared.pubsub.can_match(channel) {
        let bytes = channel.len();
        return Err(format!(
            "ERR a channel name of {bytes} bytes is too long to match against the patterns of this node"
        )
        .into());
    }
    simpledynamo_data::commands::check_message(body, call.context())?;
    let (shared, bytes) = (Rc::clone(call.shared), channel.len() + body.len());
    let (channel, body) = (Value::from(&channel[..]), Value::from(&body[..]));
    let start = move || {
        shared.publish_and_count(is_sharded, channel, Some(body)).map(Frame::count).boxed_local()
    };
    Ok(Action::Publish { bytes, start: Box::new(start) })
}

/// If the command publishes, returns whether its channel is a shard channel, and the channel.
pub(super) fn channel_of(command: &[Bytes]) -> Option<(bool, &Bytes)> {
    let [name, channel, _] = command else { return None };
    let is_sharded = args::is(name, "SPUBLISH");
    (is_sharded || args::is(name, "PUBLISH")).then_some((is_sharded, channel))
}

/// Fills the numbers of receivers into the reply to `EXEC`. They are unknown until the commit.
pub(super) async fn with_receivers(
    shared: &Shared,
    commands: &[Vec<Bytes>],
    reply: Frame,
) -> Frame {
    let Some(mut replies) = reply.clone().into_parts() else { return reply };
    let count = |(command, reply): (&Vec<Bytes>, &Frame)| {
        let (is_sharded, channel) = channel_of(command).filter(|_| *reply == Frame::Int(0))?;
        Some((is_sharded, Value::from(&channel[..])))
    };
    let channels: Vec<_> = commands.iter().zip(&replies).map(count).collect();
    let counts = stream::iter(BTreeSet::from_iter(channels.iter().flatten())).map(|key| {
        shared.publish_and_count(key.0, key.1.clone(), None).map(move |count| (key, count))
    });
    let counts: BTreeMap<_, _> = counts.buffered(COUNTS_IN_FLIGHT).collect().await;
    for (reply, channel) in replies.iter_mut().zip(&channels) {
        if let Some(count) = channel.as_ref().and_then(|channel| counts.get(channel)) {
            *reply = Frame::count(*count);
        }
    }
    Frame::Array(replies)
}

/// Returns the names that have subscribers and match the pattern. `reply` gets them.
fn subscribed(
    call: &Call<'_>,
    kind: Subscription,
    pattern: Option<Value>,
    max: usize,
    reply: fn(BTreeSet<Value>) -> Frame,
) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    let peers = shared.topology.peers_to_list(call.session);
    let too_long =
        move || format!("ERR the reply would be larger than {max} bytes: use a narrower pattern");
    let local = shared.pubsub.list(kind, pattern.as_deref(), None, max);
    local.error.or_else(|| local.has_more.then(too_long)).map_or(Ok(()), Err)?;
    let (mut names, mut bytes) = (BTreeSet::new(), 0);
    let mut add = move |names: &mut BTreeSet<Value>, name: Value| {
        let size = name.len() + ROW_OVERHEAD;
        bytes += if names.insert(name) { size } else { 0 };
        if bytes > max { Err(too_long()) } else { Ok(()) }
    };
    local.rows.into_iter().try_for_each(|(name, _)| add(&mut names, name))?;
    Ok(task(async move {
        let query = |last: Option<(Value, u64)>| {
            let (pattern, after) = (pattern.clone(), last.map(|(name, _)| name));
            ClientQuery::ListSubscribed { kind, pattern, after }
        };
        shared.list_at_peers(peers, query, |(name, _)| add(&mut names, name)).await?;
        Ok(reply(names))
    }))
}

fn channels(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let pattern = call.args.get(2).map(|pattern| Value::from(&pattern[..]));
    glob::check_length(pattern.as_ref().map_or(0, |pattern| pattern.len()))?;
    let max = call.shared.settings.limits.client_output_bytes;
    subscribed(call, kind, pattern, max, |names| {
        Frame::Array(names.into_iter().map(Frame::Bulk).collect())
    })
}

/// The limit on each node's patterns bounds the memory.
fn numpat(call: &mut Call<'_>) -> Result<Action, Failure> {
    subscribed(call, Subscription::Pattern, None, usize::MAX, |names| Frame::length(names.len()))
}

fn counts(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let shared = Rc::clone(call.shared);
    let names: Vec<_> = call.args.iter().skip(2).map(|name| Value::from(&name[..])).collect();
    let local = names.iter().map(|name| (name.clone(), shared.pubsub.subscribers_of(kind, name)));
    let mut counts: BTreeMap<_, _> = local.collect();
    let peers = shared.topology.peers_to_list(call.session);
    Ok(task(async move {
        let (distinct, mut bytes): (Vec<_>, _) = (counts.keys().cloned().collect(), 0);
        let chunks = distinct.split_inclusive(|name| {
            bytes = if bytes >= QUERY_BYTES { 0 } else { bytes } + name.len() + ROW_OVERHEAD;
            bytes >= QUERY_BYTES
        });
        for chunk in chunks {
            let query = ClientQuery::CountSubscribers { kind, names: chunk.to_vec() };
            let results = shared.ask_peers(peers.clone(), query).await;
            for (name, more) in results.into_iter().flat_map(|result| result.rows) {
                counts.entry(name).and_modify(|count| *count = count.saturating_add(more));
            }
        }
        let pair = |name: Value| {
            let count = counts.get(&name).copied().unwrap_or(0);
            [Frame::Bulk(name), Frame::count(count)]
        };
        Ok(Frame::Array(names.into_iter().flat_map(pair).collect()))
    }))
}

fn help(_: &mut Call<'_>) -> Result<Action, Failure> {
    let lines = [
        "CHANNELS [<pattern>] | NUMPAT | NUMSUB [<channel> ...]",
        "SHARDCHANNELS [<pattern>] | SHARDNUMSUB [<shardchannel> ...]",
    ];
    help_reply("PUBSUB", &lines)
}

/// Whether a subscribed RESP2 connection may send this command. The replies of other commands would
/// be indistinguishable from messages.
pub(crate) fn is_allowed_while_subscribed(name: &str) -> bool {
    let subscriptions =
        ["subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe"];
    subscriptions.contains(&name) || matches!(name, "ping" | "quit" | "reset")
}

/// Whether a subscriber can get messages because of this command. They must follow its reply.
pub(crate) fn may_add_messages(name: &str) -> bool {
    matches!(name, "subscribe" | "psubscribe" | "ssubscribe" | "publish" | "spublish" | "exec")
}

pub(crate) fn subscribed_error(name: &str) -> Failure {
    format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )
    .into()
}

/// Returns the reply to `PING` on a subscribed RESP2 connection.
pub(super) fn pong(args: &[Bytes]) -> Frame {
    let message =
        args.get(1).map_or_else(|| Frame::text(""), |message| Frame::text(args::text(message)));
    Frame::Array(vec![Frame::text("pong"), message])
}
