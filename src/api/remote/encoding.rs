//! Encoding of the messages and replies of remote actors: MessagePack with field names, so that two
//! versions of a program do not confuse the fields of a struct.

use super::Accepts;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{
    NamedFormat, Reencode, check_unchanged, read_message_pack_exactly,
};
use simpledynamo_protocol::record::{Key, Value};
use std::{cell::Cell, io, marker::PhantomData};

/// The largest message or reply. Every peer accepts a frame of this size.
const BYTES_MAX: usize = 512 << 10;
/// Deeper nesting could overflow the decoder's stack.
const DEPTH_MAX: usize = 128;
/// A decoder's error can quote the whole input.
const ERROR_CHARS_MAX: usize = 200;
/// MessagePack's encoding of `None` and `()`.
const NIL: u8 = 0xc0;

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

fn with_buffer<T>(fill: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    // An actor may send while its thread ends, when the buffer is gone.
    let mut buffer = BUFFER.try_with(Cell::take).unwrap_or_default();
    buffer.clear();
    let filled = fill(&mut buffer);
    let _ = BUFFER.try_with(|kept| kept.set(buffer));
    filled
}

struct BoundedWriter<'a>(&'a mut Vec<u8>);

impl io::Write for BoundedWriter<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > BYTES_MAX {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn target(actor: &[u8], message: &str) -> Key {
    with_buffer(|buffer| {
        buffer.extend_from_slice(actor);
        buffer.push(b'/');
        buffer.extend_from_slice(message.as_bytes());
        buffer.as_slice().into()
    })
}

/// The name of a message type, and its decoder.
pub(super) struct MessageType<M> {
    pub(super) name: &'static str,
    pub(super) read_back: ReadBack<M>,
}

impl<M> MessageType<M> {
    pub(super) fn of<A: Accepts<M>>() -> MessageType<M> {
        MessageType { name: A::MESSAGE, read_back: A::READ_BACK }
    }
}

pub(super) type ReadBack<T> = fn(&[u8]) -> Option<T>;

/// Decodes a message at its sender, which checks that it is unchanged.
#[must_use]
pub fn read_back<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    input.set_max_depth(DEPTH_MAX);
    T::deserialize(&mut input).ok()
}

/// The type of a reply, which need not implement `Deserialize` if no caller awaits it. The macro
/// `remote_actor!` selects the first trait whose bounds hold (autoref specialization).
#[derive(Debug)]
pub struct ReplyType<R>(pub PhantomData<R>);

#[doc(hidden)]
pub trait ReadViaDeserialize<R> {
    fn read_back(&self, bytes: &[u8]) -> Option<R>;
}

#[doc(hidden)]
pub trait ReadViaNothing<R> {
    fn read_back(&self, _: &[u8]) -> Option<R> {
        None
    }
}

impl<R: DeserializeOwned> ReadViaDeserialize<R> for &ReplyType<R> {
    fn read_back(&self, bytes: &[u8]) -> Option<R> {
        read_back(bytes)
    }
}

impl<R> ReadViaNothing<R> for ReplyType<R> {}

pub(super) fn encode<T: Serialize>(value: &T, read_back: ReadBack<T>) -> Result<Value, String> {
    let bytes = serialize(value)?;
    if bytes.contains(&NIL) {
        check_unchanged(value, NamedFormat::MessagePack, || read_back(&bytes))?;
    }
    Ok(bytes)
}

fn serialize(value: &impl Serialize) -> Result<Value, String> {
    with_buffer(|buffer| {
        let output = rmp_serde::Serializer::new(BoundedWriter(buffer));
        match value.serialize(&mut output.with_struct_map().with_human_readable()) {
            Ok(()) => Ok(buffer.as_slice().into()),
            Err(rmp_serde::encode::Error::InvalidValueWrite(_)) => {
                Err(format!("its encoding exceeds {} KiB", BYTES_MAX >> 10))
            }
            Err(error) => Err(shortened(&error)),
        }
    })
}

/// Fails if the type would drop a field that the value uses.
pub(super) fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    reencode: Reencode<T>,
) -> Result<T, String> {
    read_message_pack_exactly::<T, DEPTH_MAX>(bytes, reencode).map_err(|why| shortened(&why))
}

fn shortened(error: &dyn ToString) -> String {
    error.to_string().chars().take(ERROR_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use simpledynamo_actors::entity::reencode;

    proptest! {
        #[test]
        fn values_survive_and_truncated_ones_are_refused(value: (i64, Option<String>, Vec<u8>)) {
            let bytes = encode(&value, read_back).unwrap();
            prop_assert!(decode::<serde_json::Value>(&bytes[..bytes.len() - 1], reencode).is_err());
            prop_assert_eq!(decode(&bytes, reencode), Ok(value));
        }

        #[test]
        fn garbage_never_panics(bytes: Vec<u8>) {
            let _ = decode::<serde_json::Value>(&bytes, reencode);
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let why = decode::<serde_json::Value>(&vec![0x91; BYTES_MAX], reencode).unwrap_err();
        assert!(why.contains("depth"), "{why}");
    }
}
