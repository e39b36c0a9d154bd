//! Pub/sub commands: `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and their variants.

use super::{Action, Call, Failure, Frame, Spec, args, help_reply, owned, spec};
use crate::resp::{
    execute,
    state::{
        inbox::{Inbox, Subscription},
        pubsub::MATCH_STEPS_MAX,
    },
};
use bytes::Bytes;
use simpledynamo_data::common::glob;
use simpledynamo_protocol::message::Topic;
use std::collections::BTreeMap;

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
    spec::keyless("publish", 3, |call| publish(call, Topic::Channel)).about(
        GROUP,
        "2.0.0",
        "Publishes a message to a channel.",
    ),
    spec::keyless("spublish", 3, |call| publish(call, Topic::Shard)).about(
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
        "Returns this node's active channels.",
    ),
    spec::query("pubsub|numsub", -2, |call| counts(call, Subscription::Channel)).about(
        GROUP,
        "2.8.0",
        "Counts the subscribers of channels at this node.",
    ),
    spec::query("pubsub|numpat", 2, numpat).about(GROUP, "2.8.0", "Counts this node's patterns."),
    spec::query("pubsub|shardchannels", -2, |call| channels(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Returns this node's active shard channels.",
    ),
    spec::query("pubsub|shardnumsub", -2, |call| counts(call, Subscription::Shard)).about(
        GROUP,
        "7.0.0",
        "Counts the subscribers of shard channels at this node.",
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
            Frame::text(kind.push_names().0),
            Frame::bulk(&name),
            subscription_count(inbox, kind),
        ];
        replies.push(Frame::Push(parts));
    }
    Ok(Action::Reply(Frame::Several(replies)))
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
    let word = || Frame::text(kind.push_names().1);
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

fn publish(call: &mut Call<'_>, topic: Topic) -> Result<Action, Failure> {
    let [_, channel, body] = call.args else { return Err(call.wrong_arguments()) };
    if topic == Topic::Channel && !call.shared.pubsub.can_match(channel) {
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
    let (max, mut bytes) = (call.shared.settings.limits.client_output_bytes, 0);
    let subscribers = call.shared.pubsub.subscribers.borrow();
    let all =
        subscribers.range((kind, Bytes::new())..).take_while(|((other, _), _)| *other == kind);
    let mut names = Vec::new();
    for ((_, name), _) in all {
        if matcher.matches(name) {
            bytes += name.len();
            names.push(Frame::bulk(name));
        }
        if bytes > max {
            return Ok(Action::Reply(execute::too_long(max, "use a narrower pattern")));
        }
        if matcher.steps() > MATCH_STEPS_MAX {
            return Err("ERR matching the pattern takes too many steps: use a simpler one".into());
        }
    }
    Ok(Action::Reply(Frame::Array(names)))
}

fn counts(call: &mut Call<'_>, kind: Subscription) -> Result<Action, Failure> {
    let subscribers = call.shared.pubsub.subscribers.borrow();
    let count = |name: &Bytes| {
        let count = subscribers.get(&(kind, name.clone())).map_or(0, BTreeMap::len);
        [Frame::bulk(name), Frame::length(count)]
    };
    Ok(Action::Reply(Frame::Array(call.args.iter().skip(2).flat_map(count).collect())))
}

fn numpat(call: &mut Call<'_>) -> Result<Action, Failure> {
    Ok(Action::Reply(Frame::length(call.shared.pubsub.count(true))))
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
