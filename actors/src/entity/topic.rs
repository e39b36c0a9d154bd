//! Topic declarations: the message type and the retention of a family of topics.

use super::{
    Unwritable,
    encoding::{DecodeError, checked_json, read_json, read_json_exactly},
    message_types::{MessageTarget, RustType, declare_type},
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::{entity::topics, value::Key};
use std::marker::PhantomData;

/// A type of topics: durable, totally ordered multicast of messages of type `M`. Like an entity, a
/// single topic has a type and a name.
///
/// ```
/// # use simpledynamo_actors::entity::Topic;
/// const CHAT: Topic<String> = Topic::new("chat").retain(1_000);
/// ```
#[derive(Debug)]
pub struct Topic<M> {
    type_name: &'static str,
    retention: u64,
    message: PhantomData<fn(M) -> M>,
}

impl<M> Clone for Topic<M> {
    fn clone(&self) -> Topic<M> {
        *self
    }
}

impl<M> Copy for Topic<M> {}

impl<M: Serialize + DeserializeOwned> Topic<M> {
    /// Declares topics that keep their last 100,000 messages.
    #[must_use]
    pub const fn new(type_name: &'static str) -> Topic<M> {
        Topic { type_name, retention: 100_000, message: PhantomData }
    }

    /// Sets how many messages each topic keeps. A publication deletes older ones.
    ///
    /// # Panics
    /// If `messages` is 0.
    #[must_use]
    pub const fn retain(self, messages: u64) -> Topic<M> {
        assert!(messages > 0, "a topic must retain at least one message");
        Topic { retention: messages, ..self }
    }

    /// The number of messages that each topic keeps.
    #[must_use]
    pub const fn retention(self) -> u64 {
        self.retention
    }

    /// The key of the Redis stream that stores the topic `name`.
    #[must_use]
    pub fn key(self, name: &str) -> Key {
        topics::key(self.type_name, name)
    }

    #[doc(hidden)]
    pub fn encode(self, message: &M) -> Result<String, Unwritable> {
        declare_type(
            || MessageTarget::of_key(&self.key(""), b""),
            RustType::without_decoder::<M>(),
        );
        let mut json = checked_json(message).map_err(Unwritable)?;
        if json.contains('{') {
            json.push(EXACT_MARK.into());
        }
        Ok(json)
    }
}

/// Ends the JSON of a program's message that has fields. Release 0.7.0 has stored messages without
/// it, whose readers may ignore fields.
const EXACT_MARK: u8 = b' ';

/// Decodes a message of a topic, unless the type would drop a field that its publisher uses.
pub(super) fn decode_publication<M: Serialize + DeserializeOwned>(
    json: &[u8],
) -> Result<M, DecodeError> {
    if json.ends_with(&[EXACT_MARK]) { read_json_exactly(json) } else { read_json(json) }
}
