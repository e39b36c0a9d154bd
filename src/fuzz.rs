//! Fuzz targets: the bodies of the targets in `fuzz/`. Property tests here also run them on stable
//! Rust.
//!
//! Each function accepts arbitrary bytes and panics if an invariant is broken: decoding never
//! panics, memory stays within its limits, the result does not depend on how the input is split,
//! and decoded values round-trip. This module is not a public interface.

use crate::{
    config::{Cluster, Environment},
    resp,
};
use bytes::BytesMut;
use simpledynamo_actors::{
    bridge::codec::{Decoded, Decoder, PLAIN_BYTES_MAX, encode_stamped, wrap_in_batch},
    storage,
};
use simpledynamo_data as data;
use std::path::Path;

/// The largest peer frame. It is small so that inputs reach the limit.
const FRAME_BYTES: usize = 64 * 1024;

/// Fuzzes the RESP parser. The first byte sets the size of the chunks that the rest arrives in.
pub fn client_frames(bytes: &[u8]) {
    let Some((step, input)) = bytes.split_first() else { return };
    resp::fuzz(usize::from(*step) + 1, input);
}

/// Parses and counts the RESP requests in `input`, for the microbenchmarks in `bench/`.
pub fn requests(input: &mut BytesMut) -> usize {
    resp::requests(input)
}

/// Fuzzes the peer codec: every decoded message must round-trip. Random bytes rarely have a valid
/// checksum, so they are also decoded as a bare tag and body, and as the body of a batch.
pub fn peer_frames(bytes: &[u8]) {
    if let Some((tag, body)) = bytes.split_first() {
        simpledynamo_protocol::message::encoding::fuzz((*tag).into(), body);
    }
    let mut batch = BytesMut::from(bytes);
    if bytes.len() < PLAIN_BYTES_MAX / 2 {
        wrap_in_batch(&mut batch);
    }
    [BytesMut::from(bytes), batch].into_iter().for_each(round_trip_frames);
}

fn round_trip_frames(mut input: BytesMut) {
    let decoder = Decoder::new(FRAME_BYTES);
    while let Ok(Some(decoded)) = decoder.decode(&mut input) {
        let (message, trace, epoch) = match &decoded {
            Decoded::Message(message) => (message, None, 0),
            Decoded::Traced(message, trace) => (message, Some(trace), 0),
            Decoded::Stamped(message, trace, epoch) => (message, trace.as_ref(), *epoch),
            Decoded::Unknown(_) => continue,
        };
        let mut frame = BytesMut::new();
        let size = encode_stamped(message, trace, epoch, &mut frame, FRAME_BYTES);
        assert_eq!(
            size,
            Ok(frame.len()),
            "{message} was decoded from a frame but does not fit into one"
        );
        assert_eq!(Decoder::new(FRAME_BYTES).decode(&mut frame), Ok(Some(decoded)));
    }
}

/// Fuzzes the stored record format. The input is one byte of key length, the key, and the value.
pub fn stored_records(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first() else { return };
    let (key, value) = rest.split_at(usize::from(*length).min(rest.len()));
    storage::fuzz(key, value);
}

/// Fuzzes the decoders of collections, pages, `DUMP` payloads, and replies from other nodes.
pub fn contents(bytes: &[u8]) {
    simpledynamo_data::entity::fuzz_dead_letter(bytes);
    data::types::fuzz(bytes);
    data::fuzz::pages(bytes);
    data::rdb::fuzz(bytes);
    data::frame::fuzz(bytes);
}

/// Fuzzes the data commands, one command per line.
pub fn commands(bytes: &[u8]) {
    data::fuzz::commands(bytes);
}

/// Fuzzes `cluster.toml`: parsing either fails with a message or yields a usable cluster.
pub fn cluster_toml(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match Cluster::parse(Path::new("cluster.toml"), text, &Environment::default()) {
        Err(error) => assert!(!error.to_string().is_empty()),
        Ok(cluster) => {
            assert!(!cluster.nodes.is_empty());
            let ring = cluster.ring();
            for node in &cluster.nodes {
                assert!((0.0..=1.0).contains(&ring.share(node.id)));
                // An unreachable peer address is a valid error here. It is reported at startup.
                let _ = cluster.settings(node.id, Path::new("data"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::Index};
    use simpledynamo_protocol::{
        message::{Message, Missed, Prepare},
        record::ballot::Ballot,
    };

    type Body = fn(&[u8]);

    /// Valid inputs. Mutating them reaches deeper code than random bytes do.
    fn seeds() -> Vec<(Body, Vec<u8>)> {
        let prepare = Prepare { key: "greeting".into(), ballot: Ballot::default() };
        let mut frames = BytesMut::new();
        for message in [Message::from(Missed {}), prepare.into()] {
            encode_stamped(&message, None, 0, &mut frames, FRAME_BYTES).unwrap();
        }
        let (key, value) = storage::fuzz_seed();
        let mut row = vec![u8::try_from(key.len()).unwrap()];
        row.extend(key);
        row.extend(value);
        vec![
            (client_frames, b"\x03*2\r\n$3\r\nGET\r\n$1\r\nk\r\nset a \"b\\x41\" 'c'\r\n".to_vec()),
            (peer_frames, frames.to_vec()),
            (stored_records, row),
            (contents, b"\x00\x02\x01a\x02bc".to_vec()),
            (commands, b"RPUSH a 1 2\nLMOVE a b LEFT RIGHT\nXADD c * f v\nZADD a 1 x".to_vec()),
            (cluster_toml, include_bytes!("../cluster.toml").to_vec()),
        ]
    }

    #[test]
    fn valid_inputs_pass() {
        seeds().into_iter().for_each(|(body, seed)| body(&seed));
    }

    proptest! {
        #[test]
        fn any_bytes_pass(bytes in vec(any::<u8>(), 0..400)) {
            seeds().into_iter().for_each(|(body, _)| body(&bytes));
        }

        #[test]
        fn mutated_inputs_pass(
            changes in vec((any::<Index>(), any::<u8>(), 0..3u8), 1..6),
        ) {
            for (body, mut seed) in seeds() {
                for (at, byte, how) in &changes {
                    let at = at.index(seed.len());
                    match how {
                        0 => seed[at] = *byte,
                        1 => seed.insert(at, *byte),
                        _ if seed.len() > 1 => {
                            seed.remove(at);
                        }
                        _ => {}
                    }
                }
                body(&seed);
            }
        }
    }
}
