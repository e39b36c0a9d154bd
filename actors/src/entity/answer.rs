//! Answers: the reply to an entity's ask, delivered to that entity as a message.

use super::{
    Handle,
    encoding::{decode_nested, reencode},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser::SerializeStruct};
use simpledynamo_data::entity::{FailureKind, Refusal};

/// The message that answers [`Cx::ask`](super::Cx::ask) of the message `M` to an entity of type `E`.
///
/// [`entity!`](crate::entity!) lists it under an alias: `type Reserved = Answer<Stock, Reserve>;`.
pub struct Answer<E: Handle<M>, M> {
    /// The name of the entity that was asked.
    pub from: String,
    /// The message that it was sent.
    pub message: M,
    /// Its reply, or the reason why the message was not handled and never will be.
    pub reply: Result<E::Reply, String>,
}

impl<E: Handle<M>, M> Answer<E, M> {
    /// The answer that follows if the entity `from` calls `cx.refuse(why)`, for unit tests.
    #[must_use]
    pub fn refused(from: &str, message: M, why: &str) -> Answer<E, M> {
        let refusal = Refusal::at(format_args!("{}/{from}", E::NAME), FailureKind::Refused, why);
        Answer { from: from.to_owned(), message, reply: Err(refusal.to_string()) }
    }

    /// Why the message was not handled. `None` if it was.
    #[must_use]
    pub fn failure_kind(&self) -> Option<FailureKind> {
        Some(Refusal::parse(self.reply.as_ref().err()?).kind)
    }

    /// The text that the handler has given to [`Cx::refuse`](super::Cx::refuse), or its beginning if
    /// the whole error exceeds 1,000 characters. `None` for a reply, and for any other failure.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        Refusal::parse(self.reply.as_ref().err()?).handlers_text()
    }
}

/// The runtime assembles an answer from the encoded message and the encoded reply.
impl<'de, E: Handle<M>, M: Serialize + de::DeserializeOwned> Deserialize<'de> for Answer<E, M> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Answer<E, M>, D::Error> {
        let (from, message, reply) =
            <(String, Vec<u8>, Result<Vec<u8>, String>)>::deserialize(input)?;
        let message = decode_nested::<_, D::Error>(&message, reencode)?;
        let reply = match reply {
            Ok(reply) => Ok(decode_nested::<_, D::Error>(&reply, reencode)?),
            Err(why) => Err(why),
        };
        Ok(Answer { from, message, reply })
    }
}

/// For display only. An answer cannot be sent, because this form does not decode.
impl<E: Handle<M>, M: Serialize> Serialize for Answer<E, M> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        if !output.is_human_readable() {
            return Err(serde::ser::Error::custom("only the runtime sends an answer"));
        }
        let mut fields = output.serialize_struct("Answer", 3)?;
        fields.serialize_field("from", &self.from)?;
        fields.serialize_field("message", &self.message)?;
        fields.serialize_field("reply", &self.reply)?;
        fields.end()
    }
}
