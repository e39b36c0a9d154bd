//! Tests of the codec with split frames, flipped bits, limits and garbage.

use super::{
    super::codec::{
        ANNOUNCEMENT_BYTES, BATCH, CodecError, Decoded, Decoder, HEADER_BYTES, PLAIN_BYTES_MAX,
        encode, encode_without_checksum, wrap_in_batch,
    },
    golden::examples,
};
use bytes::{BufMut, BytesMut};
use proptest::{collection::vec, prelude::*, sample::Index};
use simpledynamo_protocol::message::{Message, Missed, Prepare};

const LIMIT: usize = 2 * 1024 * 1024;

/// Decodes all complete frames, up to the first error.
fn drain(bytes: &mut BytesMut, limit: usize) -> (Vec<Decoded>, Option<CodecError>) {
    let (decoder, mut all) = (Decoder::new(limit), Vec::new());
    loop {
        match decoder.decode(bytes) {
            Ok(Some(decoded)) => all.push(decoded),
            Ok(None) => return (all, None),
            Err(error) => return (all, Some(error)),
        }
    }
}

fn stream(messages: &[Message]) -> BytesMut {
    let mut bytes = BytesMut::new();
    for message in messages {
        encode(message, None, &mut bytes, LIMIT).unwrap();
    }
    bytes
}

fn expected(messages: &[Message]) -> Vec<Decoded> {
    messages.iter().cloned().map(Decoded::Message).collect()
}

/// Builds a frame with a valid checksum, independently of the encoder.
fn frame(tag: u16, body: &[u8]) -> BytesMut {
    let length = u32::try_from(body.len() + HEADER_BYTES - 4).unwrap();
    let mut crc = crc32fast::Hasher::new();
    crc.update(&length.to_le_bytes());
    crc.update(&tag.to_le_bytes());
    crc.update(body);
    let mut bytes = BytesMut::new();
    bytes.put_u32_le(length);
    bytes.put_u16_le(tag);
    bytes.put_u32_le(crc.finalize());
    bytes.put_slice(body);
    bytes
}

#[test]
fn every_flipped_bit_of_every_message_is_an_error_or_incomplete() {
    for message in examples() {
        let whole = stream(std::slice::from_ref(&message));
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let (decoded, error) = drain(&mut flipped, LIMIT);
            assert_eq!(decoded, [], "{message} with bit {bit} flipped");
            assert!(error.is_some() || bit < 32, "only a longer length may wait for more");
        }
    }
}

fn without_checksums(messages: &[Message]) -> BytesMut {
    let mut bytes = BytesMut::new();
    for message in messages {
        encode_without_checksum(message, None, 0, &mut bytes, LIMIT).unwrap();
    }
    bytes
}

fn batch(messages: &[Message]) -> BytesMut {
    let mut bytes = without_checksums(messages);
    wrap_in_batch(&mut bytes);
    bytes
}

#[test]
fn a_batch_is_one_frame_and_yields_its_messages_once_it_is_complete() {
    let (all, whole) = (examples(), batch(&examples()));
    assert_eq!(whole, frame(BATCH, &without_checksums(&all)));
    assert_eq!(drain(&mut BytesMut::from(&whole[..whole.len() - 1]), LIMIT), (vec![], None));
    let mut bytes = BytesMut::from(&[&whole[..], &stream(&all), &whole].concat()[..]);
    assert_eq!(drain(&mut bytes, LIMIT), (expected(&[&all[..]; 3].concat()), None));
}

#[test]
fn a_batch_with_a_flipped_bit_yields_no_message() {
    let whole = batch(&examples()[..3]);
    for bit in 0..whole.len() * 8 {
        let mut flipped = whole.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(drain(&mut flipped, LIMIT).0, [], "bit {bit}");
    }
}

#[test]
fn a_frame_cannot_reach_beyond_its_batch() {
    let inner = without_checksums(&examples()[..1]);
    for cut in 1..inner.len() {
        let mut bytes = frame(BATCH, &inner[..cut]);
        bytes.put_slice(&inner[cut..]);
        assert_eq!(drain(&mut bytes, LIMIT), (vec![], Some(CodecError::Batch)), "{cut}");
    }
    assert_eq!(drain(&mut frame(BATCH, &[0; 20]), LIMIT), (vec![], Some(CodecError::Batch)));
    assert_eq!(drain(&mut frame(BATCH, &[]), LIMIT), (vec![Decoded::Unknown(BATCH)], None));
}

#[test]
fn frames_that_are_too_large_for_a_batch_are_sent_singly() {
    for bytes in [PLAIN_BYTES_MAX / 2, PLAIN_BYTES_MAX] {
        let large =
            Message::from(Prepare { key: vec![7; bytes].into(), ballot: Default::default() });
        let both = [large.clone(), large];
        assert!(batch(&both) == stream(&both));
    }
}

#[test]
fn frame_above_the_limit_is_refused_on_both_sides() {
    let message = Message::from(Prepare { key: vec![7; 1000].into(), ballot: Default::default() });
    let mut out = BytesMut::from(&b"before"[..]);
    let size = encode(&message, None, &mut out, LIMIT).unwrap();
    assert_eq!(out.len(), 6 + size);

    let mut out = BytesMut::from(&b"before"[..]);
    for limit in [0, 1, HEADER_BYTES - 1, HEADER_BYTES, size - 1] {
        let refused = encode(&message, None, &mut out, limit);
        assert_eq!(refused, Err(CodecError::TooLarge { bytes: 0, limit }));
        assert_eq!(out, b"before"[..], "the buffer is unchanged");
    }
    assert_eq!(encode(&message, None, &mut out, size), Ok(size));

    let mut bytes = stream(&[message]);
    let too_large = CodecError::TooLarge { bytes: size, limit: size - 1 };
    assert_eq!(drain(&mut bytes.clone(), size - 1), (vec![], Some(too_large)));
    assert_eq!(drain(&mut bytes, size).0.len(), 1);
}

#[test]
fn declared_length_takes_no_memory() {
    for length in [u32::MAX, 3_000_000_000, 2 * 1024 * 1024 - 3] {
        let mut bytes = BytesMut::from(&length.to_le_bytes()[..]);
        let capacity = bytes.capacity();
        let bytes_declared = length as usize + 4;
        let too_large = CodecError::TooLarge { bytes: bytes_declared, limit: LIMIT };
        assert_eq!(Decoder::new(LIMIT).decode(&mut bytes), Err(too_large), "with four bytes only");
        assert_eq!(bytes.capacity(), capacity);
    }
    let mut bytes = BytesMut::from(&(2 * 1024 * 1024u32 - 4).to_le_bytes()[..]);
    let capacity = bytes.capacity();
    assert_eq!(Decoder::new(LIMIT).decode(&mut bytes), Ok(None), "just within the limit");
    assert_eq!(bytes.capacity(), capacity);
}

#[test]
fn large_frame_is_announced_and_passes_any_limit() {
    let message =
        |bytes| Message::from(Prepare { key: vec![7; bytes].into(), ballot: Default::default() });
    let (plain, large) = (message(PLAIN_BYTES_MAX - 100), message(PLAIN_BYTES_MAX + 1));
    let mut bytes = BytesMut::new();
    encode(&plain, None, &mut bytes, 2 * LIMIT).unwrap();
    let before = bytes.len();
    assert!(before < PLAIN_BYTES_MAX, "not announced");
    let size = encode(&large, None, &mut bytes, 2 * LIMIT).unwrap();
    assert_eq!(bytes.len(), before + size);
    encode(&Missed {}.into(), None, &mut bytes, LIMIT).unwrap();

    let (decoded, error) = drain(&mut bytes.clone(), PLAIN_BYTES_MAX);
    assert_eq!((decoded, error), (expected(&[plain, large, Missed {}.into()]), None));

    // A large frame is preceded by a small frame that announces it. A flipped bit in that
    // announcement or in the large frame's length is an error. Only a flip in the announcement's
    // own length may leave the decoder waiting.
    let alone = bytes.split_off(before);
    for bit in 0..8 * (ANNOUNCEMENT_BYTES + 4) {
        let mut flipped = alone.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let (decoded, error) = drain(&mut flipped, PLAIN_BYTES_MAX);
        assert!(decoded.is_empty() && error.is_some() || bit < 32, "bit {bit}");
    }
    let mut unannounced = BytesMut::from(&alone[ANNOUNCEMENT_BYTES..]);
    assert!(matches!(
        drain(&mut unannounced, PLAIN_BYTES_MAX),
        (_, Some(CodecError::TooLarge { .. }))
    ));
    for arrived in [0, 3, ANNOUNCEMENT_BYTES, ANNOUNCEMENT_BYTES + 3, size - 1] {
        assert_eq!(drain(&mut BytesMut::from(&alone[..arrived]), LIMIT), (vec![], None));
    }
}

#[test]
fn lengths_below_the_header_are_errors() {
    for length in 0..6u32 {
        let mut bytes = BytesMut::from(&length.to_le_bytes()[..]);
        let error = Decoder::new(LIMIT).decode(&mut bytes);
        assert_eq!(error, Err(CodecError::TooShort(length as usize)));
    }
}

#[test]
fn unknown_tags_are_skipped_and_reported() {
    let known = Message::from(Missed {});
    let mut bytes = stream(std::slice::from_ref(&known));
    bytes.extend(frame(9_999, b"whatever a later version says"));
    bytes.extend(frame(0, b""));
    bytes.extend(stream(std::slice::from_ref(&known)));
    let (decoded, error) = drain(&mut bytes, LIMIT);
    let known = Decoded::Message(known);
    assert_eq!(decoded, [known.clone(), Decoded::Unknown(9_999), Decoded::Unknown(0), known]);
    assert_eq!(error, None);
}

/// A body of unexpected length may come from a newer version, so the connection stays usable.
#[test]
fn body_that_is_too_short_or_too_long_is_skipped() {
    for message in examples() {
        let bytes = stream(std::slice::from_ref(&message));
        let body = &bytes[HEADER_BYTES..];
        let longer = [body, &[0]].concat();
        let shorter = body.len().checked_sub(1).map(|length| body[..length].to_vec());
        for body in [Some(longer), shorter].into_iter().flatten() {
            let mut received = frame(message.tag(), &body);
            received.extend(stream(std::slice::from_ref(&message)));
            let (decoded, error) = drain(&mut received, LIMIT);
            let then = Decoded::Message(message.clone());
            assert_eq!((decoded, error), (vec![Decoded::Unknown(message.tag()), then], None));
        }
    }
}

fn some_messages() -> impl Strategy<Value = Vec<Message>> {
    let prepare = vec(any::<u8>(), 0..300)
        .prop_map(|key| Prepare { key: key.into(), ballot: Default::default() }.into());
    let example = any::<Index>().prop_map(|index| index.get(&examples()).clone());
    vec(prop_oneof![prepare, example], 1..12)
}

proptest! {
    #[test]
    fn any_split_decodes_the_same(messages in some_messages(), cuts in vec(any::<Index>(), 0..20)) {
        let whole = stream(&messages);
        let mut cuts: Vec<_> = cuts.iter().map(|cut| cut.index(whole.len())).collect();
        cuts.sort_unstable();
        cuts.push(whole.len());
        let (mut received, mut decoded, mut from) = (BytesMut::new(), Vec::new(), 0);
        for to in cuts {
            received.extend_from_slice(&whole[from..to]);
            from = to;
            let (more, error) = drain(&mut received, LIMIT);
            prop_assert_eq!(error, None);
            decoded.extend(more);
        }
        prop_assert_eq!(decoded, expected(&messages));
        prop_assert!(received.is_empty());
    }

    #[test]
    fn decoding_stops_at_a_flipped_bit(
        messages in some_messages(),
        flip in any::<Index>(),
    ) {
        let mut bytes = stream(&messages);
        let bit = flip.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        let (decoded, _) = drain(&mut bytes, LIMIT);
        prop_assert!(decoded.len() < messages.len());
        prop_assert_eq!(&decoded[..], &expected(&messages)[..decoded.len()]);
    }

    #[test]
    fn garbage_never_panics(garbage in vec(any::<u8>(), 0..200)) {
        drain(&mut BytesMut::from(&garbage[..]), LIMIT);
    }

    #[test]
    fn garbage_with_a_valid_checksum_never_panics(tag in 0u16..30, body in vec(any::<u8>(), 0..200)) {
        let (decoded, _) = drain(&mut frame(tag, &body), LIMIT);
        prop_assert!(decoded.len() <= 1);
    }
}
