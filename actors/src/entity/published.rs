//! The message with which a subscribed entity receives a publication.

use super::{TopicGap, encoding::nested_error, topic::decode_publication};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned, ser};

/// A message of a topic to which an entity has [subscribed](super::Cx::subscribe).
///
/// [`entity!`](crate::entity!) lists it under an alias: `type Line = Published<String>;`.
// The runtime writes the fields in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "M: Serialize", deserialize = "M: Serialize + DeserializeOwned"))]
pub struct Published<M> {
    /// The next message, or the gap that takes its place.
    #[serde(serialize_with = "write_message", deserialize_with = "read_message")]
    pub message: Result<M, TopicGap>,
    /// The topic's type, as given to [`Topic::new`](super::Topic::new).
    pub topic: String,
    /// The topic's name.
    pub name: String,
    /// The message's position. For a gap, the position after which the subscription continues.
    pub position: u64,
}

/// The binary form embeds the topic's JSON.
fn write_message<M: Serialize, S: Serializer>(
    message: &Result<M, TopicGap>,
    output: S,
) -> Result<S::Ok, S::Error> {
    if output.is_human_readable() {
        return message.serialize(output);
    }
    let json: Result<Vec<u8>, TopicGap> = match message {
        Ok(message) => Ok(serde_json::to_vec(message).map_err(<S::Error as ser::Error>::custom)?),
        Err(gap) => Err(*gap),
    };
    json.serialize(output)
}

fn read_message<'de, M: Serialize + DeserializeOwned, D: Deserializer<'de>>(
    input: D,
) -> Result<Result<M, TopicGap>, D::Error> {
    if input.is_human_readable() {
        return <Result<M, TopicGap>>::deserialize(input);
    }
    match <Result<Vec<u8>, TopicGap>>::deserialize(input)? {
        Ok(json) => decode_publication(&json).map(Ok).map_err(nested_error),
        Err(gap) => Ok(Err(gap)),
    }
}
