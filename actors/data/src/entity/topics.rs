//! Topics: totally ordered multicast.
//!
//! A topic is a stream. Its message at position N is the entry `0-N`, whose one field holds JSON.
//! Positions are consecutive, so a subscriber notices a gap.

use super::OutgoingMessage;
use crate::{
    operation::{Command, TypedCommand},
    types::registry::TOPIC_TYPE,
    value::{
        Key, Value,
        packed::{Packer, Unpacker},
    },
};
use bytes::Bytes;

/// `KEY RETENTION JSON`: see [`publish`].
pub(crate) const PUBLISH: &str = "entity|publish";
/// `KEY AFTER`: see [`messages`].
pub(crate) const MESSAGES: &str = "entity|messages";

#[must_use]
pub fn key(topic: &str, name: &str) -> Key {
    Key::from(format!("{TOPIC_TYPE}/{topic}/{name}").as_str())
}

#[must_use]
pub fn is_topic(key: &[u8]) -> bool {
    key.strip_prefix(TOPIC_TYPE.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

/// Builds the command that appends a message and keeps the last `retention`. It replies with the
/// message's position.
#[must_use]
pub fn publish(key: &[u8], retention: u64, json: &[u8]) -> Command {
    let retention = retention.to_string();
    Command::Call(TypedCommand::new(&[PUBLISH.as_bytes(), key, retention.as_bytes(), json], 0))
}

/// Builds the command that reads the [`TopicPage`] after a position.
#[must_use]
pub fn messages(key: &[u8], after: u64) -> Command {
    Command::Call(TypedCommand::new(&[MESSAGES.as_bytes(), key, after.to_string().as_bytes()], 0))
}

/// Builds a handler's publication. Its body is the retention, a space and the JSON.
#[must_use]
pub fn publication(key: &[u8], retention: u64, json: &str) -> OutgoingMessage {
    let (to, body) = (Bytes::copy_from_slice(key), format!("{retention} {json}").into());
    OutgoingMessage { to, message: "Publish".into(), body, ..OutgoingMessage::default() }
}

/// Splits the body of a [`publication`].
#[must_use]
pub fn retention_and_json(body: &Bytes) -> Option<(Bytes, Bytes)> {
    let space = body.iter().position(|byte| *byte == b' ')?;
    Some((body.slice(..space), body.slice(space + 1..)))
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct TopicPage {
    /// The position of the topic's last message, or 0.
    pub last: u64,
    /// Positions and JSON, in order.
    pub messages: Vec<(u64, Bytes)>,
}

impl TopicPage {
    pub(crate) fn pack(&self) -> Value {
        let mut to = Packer::default();
        to.number(self.last);
        to.number(self.messages.len() as u64);
        for (position, json) in &self.messages {
            to.number(*position);
            to.bytes(json);
        }
        to.into_value()
    }

    #[must_use]
    pub fn read(reply: &Value) -> Option<TopicPage> {
        TopicPage::read_from(Unpacker::new(reply))
    }

    pub(crate) fn read_from(mut from: Unpacker) -> Option<TopicPage> {
        let last = from.number()?;
        let messages = (0..from.number()?).map(|_| Some((from.number()?, from.bytes()?)));
        let messages = messages.collect::<Option<_>>()?;
        from.end(TopicPage { last, messages })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_page_is_refused_or_is_another_page() {
        let page = TopicPage { last: 300, messages: vec![(1, "a".into()), (200, "bc".into())] };
        let packed = page.pack();
        for (at, byte) in (0..packed.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut damaged = packed.to_vec();
            damaged[at] = byte;
            assert!(TopicPage::read(&damaged[..].into()).is_none_or(|it| *it.pack() == *damaged));
        }
        assert_eq!(TopicPage::read(&packed), Some(page));
    }
}
