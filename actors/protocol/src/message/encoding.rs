//! The bytes of messages and records, between nodes and on disk.
//!
//! The format is postcard's: numbers have seven bits a byte, and a struct is its fields in a row. What every write needs is
//! written and read here directly, because serde has no way to pass on bytes that are encoded already, as those of
//! [`DedupTable`](crate::record::dedup::DedupTable) are. Everything else goes through serde.
//!
//! Caveat: the derived `Serialize` of a type defines its bytes. [`fuzz`] holds this module to that.

use crate::{
    command::{Command, Reply},
    message::{
        Accept, Accepted, Answer, Ask, Held, Kind, Message, Outcome, Promise, Query, Request,
        State, chain::Forward,
    },
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::{NodeId, RangeId, chain_config::Config},
};
use postcard::ser_flavors::Flavor;
use serde::{Serialize, Serializer, de::DeserializeOwned};

/// Where bytes are written.
pub trait Sink {
    /// Appends the bytes.
    fn append(&mut self, bytes: &[u8]);

    /// Appends the first `count` of the bytes. Copying all eight and taking some back is quicker than a call.
    fn append_first(&mut self, bytes: [u8; 8], count: usize);
}

impl Sink for Vec<u8> {
    #[inline]
    fn append(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn append_first(&mut self, bytes: [u8; 8], count: usize) {
        let end = self.len() + count;
        self.extend_from_slice(&bytes);
        self.truncate(end);
    }
}

/// What has bytes.
pub trait Encoded: Sized {
    /// Appends its bytes.
    fn put(&self, out: &mut impl Sink);

    /// Takes it off the front of `input`. `None`: the bytes are no such thing, and `input` is of no further use.
    fn take(input: &mut &[u8]) -> Option<Self>;
}

/// The bit of each byte of a number that says that another byte follows.
const MORE: u64 = 0x8080_8080_8080_8080;

impl Encoded for u64 {
    #[inline(always)]
    fn put(&self, out: &mut impl Sink) {
        let [low, high, ..] = self.to_le_bytes();
        match *self {
            ..0x80 => out.append(&[low]),
            0x80..0x4000 => out.append(&[low | 0x80, high << 1 | low >> 7]),
            _ => put_long(*self, out),
        }
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<u64> {
        take_number::<64>(input)
    }
}

/// Appends a number of more than two bytes.
#[inline(never)]
fn put_long(number: u64, out: &mut impl Sink) {
    // The lower 56 bits move apart: into halves, quarters and bytes.
    let word = number & 0x0fff_ffff | (number & 0x00ff_ffff_f000_0000) << 4;
    let word = word & 0x0000_3fff_0000_3fff | (word & 0x0fff_c000_0fff_c000) << 2;
    let word = word & 0x007f_007f_007f_007f | (word & 0x3f80_3f80_3f80_3f80) << 1;
    let [.., highest] = number.to_le_bytes();
    if highest > 0 {
        out.append(&(word | MORE).to_le_bytes());
        return out.append_first([highest, 1, 0, 0, 0, 0, 0, 0], 1 + usize::from(highest >> 7));
    }
    let last = (word | 1).ilog2() / 8;
    let more = MORE & ((1 << (8 * last)) - 1);
    out.append_first((word | more).to_le_bytes(), last as usize + 1);
}

/// Takes a number of up to `BITS` bits.
#[inline]
fn take_number<const BITS: u32>(input: &mut &[u8]) -> Option<u64> {
    let (mut rest, mut number) = (*input, 0);
    for place in 0..BITS.div_ceil(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * place);
        if byte < 0x80 {
            *input = rest;
            return (place < BITS / 7 || byte >> (BITS % 7) == 0).then_some(number);
        }
    }
    None
}

impl Encoded for u32 {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        u64::from(*self).put(out);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<u32> {
        take_number::<32>(input)?.try_into().ok()
    }
}

impl Encoded for bool {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        out.append(&[u8::from(*self)]);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<bool> {
        input.split_off_first().filter(|byte| **byte < 2).map(|byte| *byte == 1)
    }
}

impl<T: Encoded> Encoded for Option<T> {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        self.is_some().put(out);
        if let Some(some) = self {
            some.put(out);
        }
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Option<T>> {
        if bool::take(input)? { T::take(input).map(Some) } else { Some(None) }
    }
}

/// A length, and so many bytes.
macro_rules! byte_strings {
    ($($name:ident),+) => {$(
        impl Encoded for $name {
            fn put(&self, out: &mut impl Sink) {
                (self.len() as u64).put(out);
                out.append(self);
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<$name> {
                let length = usize::try_from(u64::take(input)?).ok()?;
                input.split_off(..length).map($name::from)
            }
        }
    )+};
}

byte_strings!(Key, Value);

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

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::common::splitmix;

    #[test]
    fn numbers_of_every_length_are_postcards() {
        let edges = (0..64).flat_map(|bit| [1 << bit, u64::MAX >> bit, (1 << bit) - 1]);
        for number in edges.chain((0..6_400).map(|n| splitmix::nth(7, n) >> (n % 64))) {
            let mut bytes = Vec::new();
            number.put(&mut bytes);
            assert_eq!(bytes, postcard::to_allocvec(&number).unwrap());
            assert_eq!(u64::take(&mut &bytes[..]), Some(number));
            assert_eq!(u32::take(&mut &bytes[..]), u32::try_from(number).ok());
            assert_eq!(u64::take(&mut &bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(u64::take(&mut &[&[0xff; 9][..], &[2]].concat()[..]), None, "65 bits");
    }
}
