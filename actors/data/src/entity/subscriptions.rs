//! Subscriptions of entities to topics: their cursors, and the command that advances them.

use super::{BACKOFF, SpanId, Subscription, topics::TopicPage};
pub use crate::types::entity::may_subscribe as may_be_in_encoded;
use crate::{
    types::StoredEntity,
    value::{Datum, Key, packed::Packer},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// `KEY TOPIC CURSOR PAGE [FORCE]`: see [`consume`].
pub(crate) const CONSUME: &str = "entity|consume";

/// A break in the sequence of a topic's messages.
// Dead letters store the index of the variant, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TopicGap {
    /// The topic no longer has these messages. The subscription continues after them.
    Missed {
        /// The position of the first missed message.
        first: u64,
        /// The position of the last one.
        last: u64,
    },
    /// The topic ends before the subscriber's position, because it was deleted or restored from a
    /// backup. The subscription starts again at the beginning.
    Reset {
        /// The subscriber's position.
        position: u64,
        /// The topic's last position.
        last: u64,
    },
}

impl fmt::Display for TopicGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missed { first, last } => {
                write!(f, "the topic no longer has the messages {first} to {last}")
            }
            Self::Reset { position, last } => {
                write!(f, "the topic ends at {last}, before position {position}")
            }
        }
    }
}

impl std::error::Error for TopicGap {}

/// The progress of a subscription. Every try of a message changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The position of the last message that was handled, missed or made a dead letter.
    pub position: u64,
    /// The span of the next message. Unlike a position, it recurs in no later subscription.
    pub span: SpanId,
    /// The failed tries of the next message.
    pub failures: u64,
}

impl Cursor {
    pub(crate) fn of(Subscription { position, delivery, .. }: &Subscription) -> Cursor {
        Cursor { position: *position, span: delivery.span, failures: delivery.failures }
    }

    /// The pause before the next try.
    #[must_use]
    pub fn backoff(self) -> Duration {
        let index = usize::try_from(self.failures).ok().and_then(|it| it.checked_sub(1));
        Duration::from_millis(index.and_then(|it| BACKOFF.get(it).copied()).unwrap_or(0))
    }

    pub(crate) fn pack(self) -> Bytes {
        [self.position, self.span.0, self.failures].map(u64::to_le_bytes).concat().into()
    }
}

/// Like [`may_be_in_encoded`], for the committed contents of any key.
#[must_use]
pub fn may_be_in(stored: &Datum) -> bool {
    stored.entity_header().is_some_and(|header| may_be_in_encoded(header))
}

fn possible_subscriber(stored: &Datum) -> Option<StoredEntity> {
    may_be_in(stored).then(|| StoredEntity::without_tables(stored))?
}

/// The topics that a stored entity is ready to consume.
#[must_use]
pub fn of(stored: &Datum) -> Vec<(Key, Cursor)> {
    let entity = possible_subscriber(stored).filter(|it| !it.is_paused).unwrap_or_default();
    entity.subscriptions.iter().map(|it| (Key::from(&it.topic[..]), Cursor::of(it))).collect()
}

/// The name of the message as which a stored entity gets a topic.
#[must_use]
pub fn message_name(stored: &Datum, topic: &[u8]) -> Option<Bytes> {
    Some(possible_subscriber(stored)?.subscription(topic)?.message.clone())
}

/// Builds the transaction in which an entity handles a packed [`TopicPage`], if its subscription is
/// still at `cursor`. It replies like [`deliver`](super::deliver).
///
/// The read of the page must begin after that of the cursor. An older page could end before the
/// position, which would look like a deletion of the topic.
#[must_use]
pub fn consume(key: &[u8], topic: &[u8], cursor: Cursor, page: Bytes) -> Vec<Bytes> {
    let key = Bytes::copy_from_slice(key);
    vec![CONSUME.into(), key, Bytes::copy_from_slice(topic), cursor.pack(), page]
}

/// The input of one call of a subscriber's handler.
pub(crate) struct TopicEvent {
    /// The subscription's position afterwards.
    pub(crate) position: u64,
    pub(crate) json: Result<Bytes, TopicGap>,
}

impl TopicEvent {
    /// The messages and gaps of the page that follows `position`.
    pub(crate) fn all(page: TopicPage, mut position: u64) -> Vec<TopicEvent> {
        let missed = |after: u64, last: u64| {
            let gap = (last > after).then(|| TopicGap::Missed { first: after + 1, last })?;
            Some(TopicEvent { position: last, json: Err(gap) })
        };
        if page.last < position {
            let gap = TopicGap::Reset { position, last: page.last };
            return vec![TopicEvent { position: 0, json: Err(gap) }];
        }
        if page.messages.is_empty() {
            return Vec::from_iter(missed(position, page.last));
        }
        let mut events = Vec::with_capacity(page.messages.len());
        for (next, json) in page.messages {
            events.extend(missed(position, next.saturating_sub(1)));
            events.push(TopicEvent { position: next, json: Ok(json) });
            position = next;
        }
        events
    }

    /// The body of `Published`, in postcard. It ends with a number, so no publisher can make it end
    /// like a schema.
    pub(crate) fn body(&self, topic: &[u8]) -> Bytes {
        let mut body = Packer::default();
        body.number(self.json.is_err().into());
        match self.json {
            Ok(ref json) => body.bytes(json),
            Err(TopicGap::Missed { first, last }) => {
                [0, first, last].into_iter().for_each(|it| body.number(it));
            }
            Err(TopicGap::Reset { position, last }) => {
                [1, position, last].into_iter().for_each(|it| body.number(it));
            }
        }
        topic.splitn(3, |byte| *byte == b'/').skip(1).for_each(|name| body.bytes(name));
        body.number(self.position);
        body.into_bytes()
    }
}

/// The entities of one type that are behind the topics of one type.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct SubscriberLag {
    pub entity: String,
    pub topic: String,
    pub subscribers: u64,
    /// The most messages by which one of them is behind.
    pub messages: u64,
    /// For how long `messages` has been at least [`SubscriberLag::FAR`].
    pub far_seconds: u64,
}

impl SubscriberLag {
    pub const FAR: u64 = 100;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Dead letters contain these bytes.
    #[test]
    fn stored_forms_never_change() {
        let body = |json| TopicEvent { position: 5, json }.body(b"@topic/t/a/b").to_vec();
        assert_eq!(body(Ok("7".into())), b"\0\x017\x01t\x03a/b\x05");
        assert!(body(Err(TopicGap::Missed { first: 4, last: 5 })).starts_with(&[1, 0, 4, 5]));
        assert!(body(Err(TopicGap::Reset { position: 4, last: 2 })).starts_with(&[1, 1, 4, 2]));
    }
}
