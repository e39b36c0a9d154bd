//! Message faults: link rules that drop, delay, duplicate or reorder messages, and triggers that
//! crash a node at a message.

use super::{Id, events::PayloadFilter, ms, planned_faults::Fired, rng::Rng};
use simpledynamo_protocol::{
    message::{Accept, Message, MessageKind},
    ring::NodeId,
};
use std::{ops::Range, time::Duration};

/// What a rule does with a matching message. Probabilities are per mille.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum LinkAction {
    /// Drops this many messages.
    DropFirst(u64),
    Drop(u64),
    /// Delays the message by a time from this range, in microseconds.
    Delay(Range<u64>),
    Duplicate(u64),
    Reorder(u64),
    /// Limits the link to this many bytes per second, whatever the rule's message type is.
    Bandwidth(u64),
}

/// A rule for one direction of a link.
#[derive(Clone, Debug)]
pub(super) struct LinkRule {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) tag: Option<u16>,
    pub(super) payload: Option<PayloadFilter>,
    pub(super) action: LinkAction,
    /// The id by which the rule is removed, or 0 if it is only removed with all others.
    pub(super) rule_id: u64,
    /// Is set when the rule applies to a message, whatever its probability.
    pub(super) fired: Option<Fired>,
}

/// The combined effect of all rules on one message.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delivery {
    pub(super) lost: bool,
    pub(super) late: u64,
    pub(super) twice: bool,
    pub(super) overtakes: bool,
}

/// Whether a fault for messages with `tag` applies. A conditional accept also counts as an `Accept`.
fn is_of_kind(message: &Message, tag: u16) -> bool {
    message.tag() == tag || (tag == Accept::TAG && message.proposal().is_some())
}

pub(super) fn message_name(tag: u16) -> &'static str {
    Message::TAGS.iter().find(|(of, _)| *of == tag).map_or("message", |(_, name)| name)
}

pub(super) fn delivery(
    rules: &mut [LinkRule],
    rng: &mut Rng,
    from: NodeId,
    to: NodeId,
    message: &Message,
) -> Delivery {
    let mut delivery = Delivery::default();
    for rule in rules.iter_mut().filter(|rule| (rule.from, rule.to) == (from, to)) {
        if rule.tag.is_some_and(|tag| !is_of_kind(message, tag))
            || rule.payload.as_ref().is_some_and(|filter| !filter.matches(message))
        {
            continue;
        }
        let reorders = matches!(rule.action, LinkAction::Duplicate(_) | LinkAction::Reorder(_));
        if !reorders || message.tolerates_reordering() {
            rule.fired.iter().for_each(Fired::set);
        }
        match &mut rule.action {
            LinkAction::DropFirst(0) => {}
            LinkAction::DropFirst(left) => {
                *left -= 1;
                delivery.lost = true;
            }
            LinkAction::Drop(chance) => delivery.lost |= rng.chance(*chance),
            LinkAction::Delay(range) => delivery.late += rng.within(range),
            LinkAction::Duplicate(chance) => {
                delivery.twice |= message.tolerates_reordering() && rng.chance(*chance)
            }
            LinkAction::Reorder(chance) => {
                delivery.overtakes |= message.tolerates_reordering() && rng.chance(*chance);
            }
            LinkAction::Bandwidth(_) => {}
        }
    }
    delivery
}

pub(super) fn may_drop(rules: &[LinkRule], from: NodeId, to: NodeId) -> bool {
    let mut of_link = rules.iter().filter(|rule| (rule.from, rule.to) == (from, to));
    of_link.any(|rule| matches!(rule.action, LinkAction::Drop(_) | LinkAction::DropFirst(1..)))
}

/// The bytes per second from `from` to `to`, if a rule limits them.
pub(super) fn bandwidth(rules: &[LinkRule], from: NodeId, to: NodeId) -> Option<u64> {
    let of_link = rules.iter().filter(|rule| (rule.from, rule.to) == (from, to));
    let limit = |rule: &LinkRule| match rule.action {
        LinkAction::Bandwidth(bytes) => Some(bytes.max(1)),
        _ => None,
    };
    of_link.filter_map(limit).min()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Sent,
    Received,
}

/// Builds a [`Trigger`]. [`super::World::crash_when`] passes it to its closure.
#[derive(Clone, Copy, Debug)]
pub struct When;

impl When {
    /// Triggers when a message of type `K` arrives. The node crashes before it handles the message.
    #[must_use]
    pub fn received<K: MessageKind>(&self) -> Trigger {
        Trigger { step: Step::Received, tag: K::TAG, at: None, peer: None, left: 1 }
    }

    /// Triggers when a node has sent a message of type `K`. The message still arrives.
    #[must_use]
    pub fn sent<K: MessageKind>(&self) -> Trigger {
        Trigger { step: Step::Sent, tag: K::TAG, at: None, peer: None, left: 1 }
    }
}

/// Selects the message at which a node crashes. A node's messages to itself never match.
#[derive(Clone, Copy, Debug)]
pub struct Trigger {
    step: Step,
    tag: u16,
    at: Option<NodeId>,
    peer: Option<NodeId>,
    left: u64,
}

impl Trigger {
    pub(super) fn of(step: Step, tag: u16, at: NodeId, nth: u64) -> Trigger {
        Trigger { step, tag, at: Some(at), peer: None, left: nth }
    }

    /// Matches only at this node, which is the one that crashes.
    #[must_use]
    pub fn at(mut self, node: impl Id) -> Trigger {
        self.at = Some(node.id());
        self
    }

    /// Matches only messages from or to this peer.
    #[must_use]
    pub fn with(mut self, peer: impl Id) -> Trigger {
        self.peer = Some(peer.id());
        self
    }

    /// Triggers at the `n`th matching message, counting from 1.
    #[must_use]
    pub fn nth(mut self, n: u64) -> Trigger {
        self.left = n;
        self
    }

    /// The report in case the trigger never fires.
    pub(super) fn describe_unfired(&self, nodes: &[NodeId]) -> String {
        if let Some(node) = self.at.iter().chain(&self.peer).find(|node| !nodes.contains(node)) {
            return format!("{node} is not a node of this cluster");
        }
        let verb = if self.step == Step::Sent { "sent" } else { "received" };
        let at = self.at.map(|node| format!(" at {node}")).unwrap_or_default();
        let peer = self.peer.map(|node| format!(" with the peer {node}")).unwrap_or_default();
        format!("{} number {} was not {verb}{at}{peer}", message_name(self.tag), self.left)
    }

    /// Counts a message, and returns whether the trigger fires.
    pub(super) fn fires(
        &mut self,
        step: Step,
        at: NodeId,
        peer: NodeId,
        message: &Message,
    ) -> bool {
        let concerned = self.step == step
            && is_of_kind(message, self.tag)
            && self.at.is_none_or(|node| node == at)
            && self.peer.is_none_or(|node| node == peer);
        if concerned {
            self.left = self.left.saturating_sub(1);
        }
        concerned && self.left == 0
    }
}

pub(super) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

pub(super) fn micros_of(range: &Range<Duration>) -> Range<u64> {
    micros(range.start)..micros(range.end)
}

/// The default latency of a link in microseconds, as within one data center.
pub(super) fn default_delay() -> Range<u64> {
    100..micros(ms(1))
}
