//! JSON encoding of flow records, one per line.
//!
//! The encoder is handwritten because it can run for every message, and serde costs three times as
//! much. Empty fields are omitted. The format's version is 1. Fields may be added, but are never
//! renamed or redefined:
//!
//! | field | meaning |
//! |---|---|
//! | `v` | version of the format |
//! | `wall`, `mono` | microseconds since the Unix epoch, and since the node's start |
//! | `node`, `incarnation`, `seq` | the record's id; `seq` starts at 1 in each incarnation |
//! | `event` | [`super::Event`] |
//! | `message`, `cause` | record ids: the send of this message, and the record's cause |
//! | `request`, `attempt` | the request's id, if the node knows it |
//! | `from`, `to` | `node/actor` |
//! | `type`, `key`, `ballot`, `version` | of the message or round; `version` counts writes |
//! | `bytes`, `queue`, `handling` | frame size; microseconds of waiting and of processing |
//! | `peer` | the node that an internal message is about |
//! | `reason` | the command, outcome or reason |

use super::record::{Endpoint, Record, RecordId};
use core::fmt::NumBuffer;
use simpledynamo_protocol::record::{ballot::Ballot, dedup::OpId};

pub const VERSION: u32 = 1;

pub(super) fn write(record: &Record, node: u32, incarnation: u64, out: &mut Vec<u8>) {
    let mut line = JsonLine { out };
    line.out.extend_from_slice(b"{\"v\":1");
    line.number(",\"wall\":", record.wall);
    line.number(",\"mono\":", record.mono);
    line.number(",\"node\":", node.into());
    line.number(",\"incarnation\":", incarnation);
    line.number(",\"seq\":", record.seq);
    line.word(",\"event\":\"", record.event.name());
    line.id(",\"message\":\"", record.message);
    line.id(",\"cause\":\"", record.cause);
    line.request(record.request, record.attempt);
    line.endpoint(",\"from\":\"", record.from);
    line.endpoint(",\"to\":\"", record.to);
    line.word(",\"type\":\"", record.kind);
    if record.key.is_some() {
        line.key(record);
    }
    line.ballot(record.ballot);
    line.some(",\"peer\":", record.peer.map_or(0, |peer| peer.0.into()));
    line.some(",\"version\":", record.version);
    line.some(",\"bytes\":", record.bytes.into());
    line.some(",\"queue\":", record.queue.into());
    line.some(",\"handling\":", record.handling.into());
    line.word(",\"reason\":\"", record.reason);
    line.out.extend_from_slice(b"}\n");
}

struct JsonLine<'a> {
    out: &'a mut Vec<u8>,
}

impl JsonLine<'_> {
    fn digits(&mut self, number: u64) {
        self.out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
    }

    fn number(&mut self, name: &str, number: u64) {
        self.out.extend_from_slice(name.as_bytes());
        self.digits(number);
    }

    fn some(&mut self, name: &str, number: u64) {
        if number != 0 {
            self.number(name, number);
        }
    }

    /// Writes a string field without escaping, because `word` is always a literal of the program.
    fn word(&mut self, name: &str, word: &str) {
        if !word.is_empty() {
            self.out.extend_from_slice(name.as_bytes());
            self.out.extend_from_slice(word.as_bytes());
            self.out.push(b'"');
        }
    }

    fn three(&mut self, node: u32, incarnation: u64, seq: u64, between: u8) {
        self.digits(node.into());
        self.out.push(between);
        self.digits(incarnation);
        self.out.push(between);
        self.digits(seq);
        self.out.push(b'"');
    }

    fn id(&mut self, name: &str, id: RecordId) {
        if id.is_some() {
            self.out.extend_from_slice(name.as_bytes());
            self.three(id.node.0, id.incarnation, id.seq, b'.');
        }
    }

    fn request(&mut self, op: OpId, attempt: u32) {
        if op.seq != 0 {
            self.out.extend_from_slice(b",\"request\":\"");
            self.three(op.router.0, op.incarnation, op.seq, b'-');
            self.some(",\"attempt\":", attempt.into());
        }
    }

    fn endpoint(&mut self, name: &str, endpoint: Endpoint) {
        if endpoint.node.0 != 0 {
            self.out.extend_from_slice(name.as_bytes());
            self.digits(endpoint.node.0.into());
            self.out.push(b'/');
            self.out.extend_from_slice(endpoint.actor.name().as_bytes());
            self.out.push(b'"');
        }
    }

    fn ballot(&mut self, ballot: Ballot) {
        if ballot != Ballot::ZERO {
            self.out.extend_from_slice(b",\"ballot\":\"");
            self.digits(ballot.round);
            if ballot.node.0 == u32::MAX {
                self.out.extend_from_slice(b".max\"");
            } else {
                self.out.push(b'.');
                self.digits(ballot.node.0.into());
                self.out.push(b'"');
            }
        }
    }

    /// Writes the key as its `Display` would, escaped once more for JSON.
    fn key(&mut self, record: &Record) {
        self.out.extend_from_slice(b",\"key\":\"");
        let start = record.key.start();
        if start.iter().all(|byte| matches!(byte, b' '..=b'~') && !b"\"'\\".contains(byte)) {
            self.out.extend_from_slice(start);
        } else {
            for byte in start.escape_ascii() {
                if matches!(byte, b'"' | b'\\') {
                    self.out.push(b'\\');
                }
                self.out.push(byte);
            }
        }
        if let Some((length, crc)) = record.key.cut() {
            self.out.extend_from_slice(format!("…({length} B, crc {crc:08x})").as_bytes());
        }
        self.out.push(b'"');
    }
}
