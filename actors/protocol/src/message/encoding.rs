//! The bytes of messages and records, between nodes and on disk.
//!
//! The format is postcard's: numbers have seven bits a byte, and a struct is its fields in a row. What every write needs is
//! written and read here directly, because serde has no way to pass on bytes that are encoded already, as those of
//! [`DedupTable`](crate::record::dedup::DedupTable) are. Everything else goes through serde.
//!
//! Caveat: the derived `Serialize` of a type defines its bytes. [`fuzz`] holds this module to that.

use crate::{
    codec::{Encoded, Sink},
    command::{Command, Reply},
    message::{
        Accept, Accepted, Answer, Ask, Held, Kind, Message, Outcome, Promise, Query, Request,
        State, chain::Forward,
    },
    record::{
        Datum, Record,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::{NodeId, RangeId, chain_config::Config},
};
use postcard::ser_flavors::Flavor;
use serde::{Serialize, Serializer, de::DeserializeOwned};

/// All fields, in the order of their declaration.
macro_rules! structs {
    ($($name:ident { $($field:tt),+ })+) => {$(
        impl Encoded for $name {
            #[inline]
            fn put(&self, out: &mut impl Sink) {
                $(self.$field.put(out);)+
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<$name> {
                Some($name { $($field: Encoded::take(input)?),+ })
            }
        }
    )+};
}

structs! {
    NodeId { 0 }
    Ballot { round, node }
    Stamp { ballot, version }
    OpId { router, incarnation, seq }
    Ask { incarnation, asker, n }
    Record { stamp, datum, recent }
    Request { op, attempt, done_below, record, key, command, patience, expires }
    Answer { op, attempt, outcome }
    Promise { key, ballot, record }
    Accept { key, record }
    Accepted { key, stamp }
    Query { key, ask, have }
    State { key, ask, held }
    Forward { range, config, key, record, answers }
}

/// Through serde, but for the variants that are named with their number and their fields.
macro_rules! others {
    ($($name:ty { $($number:literal $variant:ident { $($field:tt: $value:ident),* })* })+) => {$(
        impl Encoded for $name {
            #[inline]
            fn put(&self, out: &mut impl Sink) {
                $(if let Self::$variant { $($field: $value),* } = self {
                    out.append(&[$number]);
                    $($value.put(out);)*
                    return;
                })*
                put_by_serde(self, out);
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<$name> {
                $(if let [$number, rest @ ..] = *input {
                    *input = rest;
                    return Some(Self::$variant { $($field: Encoded::take(input)?),* });
                })*
                take_by_serde(input)
            }
        }
    )+};
}

others! {
    Datum { 0 Live { value: bytes, expires_at: at } }
    Reply { 0 Ok {} }
    Outcome { 0 Done { reply: result, recorded: is_recorded } }
    Held { 1 Same { 0: stamp } 2 Record { 0: record } }
    Command {}
    RangeId {}
    Config {}
    Vec<Answer> {}
}

macro_rules! bodies {
    ($($name:ident),+) => {
        impl Message {
            /// Appends the body, without the tag.
            pub fn put_body(&self, out: &mut impl Sink) {
                match self {
                    $(Message::$name(body) => body.put(out),)+
                    other => put_by_serde(&Body(other), out),
                }
            }

            /// The message with this tag and this very body. `None`: this version knows no such message.
            #[must_use]
            #[inline]
            pub fn from_body(tag: u16, mut body: &[u8]) -> Option<Message> {
                match tag {
                    $($name::TAG => $name::take(&mut body).filter(|_| body.is_empty()).map(Message::$name),)+
                    _ => body_by_serde(tag, body),
                }
            }
        }
    };
}

bodies!(Request, Answer, Promise, Accept, Accepted, Query, State, Forward);

/// A message's body alone, for a serializer.
struct Body<'a>(&'a Message);

impl Serialize for Body<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize_body(serializer)
    }
}

#[inline(never)]
fn body_by_serde(tag: u16, body: &[u8]) -> Option<Message> {
    let mut body = postcard::Deserializer::from_bytes(body);
    let message = Message::deserialize_body(tag, &mut body).ok()??;
    body.finalize().ok()?.is_empty().then_some(message)
}

#[inline(never)]
fn take_by_serde<T: DeserializeOwned>(input: &mut &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(input).ok()?;
    *input = rest;
    Some(value)
}

#[inline(never)]
fn put_by_serde(value: &impl Serialize, out: &mut impl Sink) {
    let written = postcard::serialize_with_flavor(value, Appending(out));
    assert!(written.is_ok(), "a sink takes everything, and every sequence knows its length");
}

/// A sink as postcard wants it.
struct Appending<'a, S>(&'a mut S);

impl<S: Sink> Flavor for Appending<'_, S> {
    type Output = ();

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.append(bytes);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Reads any bytes as a body, here and through serde. The body of a fuzz target.
///
/// # Panics
/// Where the two read different messages, or write different bytes.
pub fn fuzz(tag: u16, body: &[u8]) {
    let by_serde = |message: &Message| postcard::to_allocvec(&Body(message)).ok();
    let (read, expected) = (Message::from_body(tag, body), body_by_serde(tag, body));
    // Not the messages themselves: results keep a number that was written with more bytes than it needs.
    assert_eq!(read.as_ref().map(by_serde), expected.as_ref().map(by_serde), "{tag} {body:?}");
    if let Some(message) = expected {
        let mut written = Vec::new();
        message.put_body(&mut written);
        assert_eq!(Some(written), by_serde(&message), "{message}");
    }
}
