//! Encoding of messages and records, on the wire and on disk.
//!
//! The format is postcard's: integers are varints, and a struct is the sequence of its fields. The
//! types that every write needs are encoded by hand, because serde cannot pass through bytes that
//! are already encoded, such as those of a [`DedupTable`](crate::record::dedup::DedupTable). So
//! are digests, which are most of an idle node's bytes. All other types use serde.
//!
//! A type's `Serialize` defines its format. [`fuzz`] checks that this module agrees.

use crate::{
    codec::{Encoded, Sink},
    command::{Command, Reply},
    message::{
        Accept, AcceptIf, Accepted, Answer, Digests, Message, MessageKind, Outcome, Promise, Query,
        Request, RpcId, State, StoredRecord, chain::Forward,
    },
    record::{
        Datum, Record, RecordPages, WITH_PAGES,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::{NodeId, RangeId, chain_config::Config},
};
use postcard::ser_flavors::Flavor;
use serde::{Serialize, Serializer, de::DeserializeOwned};

/// Implements [`Encoded`] for structs. List all fields, in the order of their declaration.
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
    RpcId { incarnation, caller, n }
    Request { op, attempt, done_below, record, key, command, timeout_ms, expires }
    Answer { op, attempt, outcome }
    Promise { key, ballot, record }
    Accept { key, record }
    AcceptIf { key, base, record, expires }
    Accepted { key, stamp }
    Query { key, rpc, cached }
    State { key, rpc, stored }
    Forward { range, config, key, record, answers }
    Digests { rpc, range, buckets, votes, live }
}

impl Encoded for Record {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        self.stamp.put(out);
        if let Some(pages) = &self.pages {
            put_by_serde(&(WITH_PAGES, pages), out);
        }
        self.datum.put(out);
        self.dedup.put(out);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Record> {
        let stamp = Stamp::take(input)?;
        let pages = match input {
            [WITH_PAGES, ..] => Some(take_by_serde::<(u8, RecordPages)>(input)?.1.into()),
            _ => None,
        };
        Some(Record { stamp, datum: Encoded::take(input)?, dedup: Encoded::take(input)?, pages })
    }
}

/// Implements [`Encoded`] by hand for the listed enum variants, each given with its index and
/// fields, and with serde for everything else.
macro_rules! enums {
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

enums! {
    Datum { 0 Live { value: bytes, expires_at: at } }
    Reply { 0 Ok {} }
    Outcome { 0 Done { reply: result, recorded: is_recorded } }
    StoredRecord { 1 Same { 0: stamp } 2 Record { 0: record } }
    Command {}
    RangeId {}
    Config {}
    Vec<Answer> {}
}

macro_rules! bodies {
    ($($name:ident),+) => {
        impl Message {
            /// Appends the encoded body, without the tag.
            pub fn put_body(&self, out: &mut impl Sink) {
                match self {
                    $(Message::$name(body) => body.put(out),)+
                    other => put_by_serde(&Body(other), out),
                }
            }

            /// Decodes a message. Returns `None` for an unknown tag or an invalid body.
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

bodies!(Request, Answer, Promise, Accept, AcceptIf, Accepted, Query, State, Forward, Digests);

/// Serializes a message's body without its tag.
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
    let written = postcard::serialize_with_flavor(value, SinkFlavor(out));
    assert!(written.is_ok(), "a sink cannot fail, and every sequence has a known length");
}

struct SinkFlavor<'a, S>(&'a mut S);

impl<S: Sink> Flavor for SinkFlavor<'_, S> {
    type Output = ();
    type PushError = !;
    type FinalizeError = !;

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), !> {
        self.0.append(bytes);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), !> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<(), !> {
        Ok(())
    }
}

/// Fuzz target: decodes arbitrary bytes both by hand and with serde.
///
/// # Panics
/// If the two decode different messages, or encode them differently.
pub fn fuzz(tag: u16, body: &[u8]) {
    let by_serde = |message: &Message| postcard::to_vec(&Body(message)).ok();
    let (read, expected) = (Message::from_body(tag, body), body_by_serde(tag, body));
    // Compare the re-encoded bytes, because a deduplication table preserves overlong varints.
    assert_eq!(read.as_ref().map(by_serde), expected.as_ref().map(by_serde), "{tag} {body:?}");
    if let Some(message) = expected {
        let mut written = Vec::new();
        message.put_body(&mut written);
        assert_eq!(Some(written), by_serde(&message), "{message}");
    }
}
