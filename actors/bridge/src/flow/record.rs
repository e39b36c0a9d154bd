//! Flow record: one fixed-size event at a node.
//!
//! A record is `Copy` and points to no request data, so recording allocates nothing and pins no
//! buffers. [`super::json`] has its JSON form.
//!
//! Caveat: a key longer than [`KEY_BYTES`] is stored as its prefix, length and CRC-32. Keys that
//! agree in all three are indistinguishable.

use super::intern::RecordRef;
use serde::{Deserialize, Serialize};
pub use simpledynamo_protocol::message::Actor;
use simpledynamo_protocol::{
    names,
    record::{ballot::Ballot, dedup::OpId},
    ring::NodeId,
};
use std::{fmt, str::FromStr};

/// How many leading bytes of a key a record stores. Most keys are shorter.
pub const KEY_BYTES: usize = 40;

/// The id of a record. A message has the id of its send record. `Display`: `5554.17.203`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RecordId {
    pub node: NodeId,
    pub incarnation: u64,
    /// Starts at 1 in each incarnation. 0 means no record.
    pub seq: u64,
}

impl RecordId {
    pub const NONE: RecordId = RecordId { node: NodeId(0), incarnation: 0, seq: 0 };

    #[must_use]
    pub fn is_some(self) -> bool {
        self.seq != 0
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node, self.incarnation, self.seq)
    }
}

impl FromStr for RecordId {
    type Err = String;

    fn from_str(text: &str) -> Result<RecordId, String> {
        let (node, incarnation, seq) = three(text, '.')
            .ok_or_else(|| format!("\"{text}\" is not a record id such as 5554.17.203"))?;
        Ok(RecordId { node: NodeId(node), incarnation, seq })
    }
}

/// Parses a request id in the format of [`OpId`]'s `Display`.
pub fn request_id(text: &str) -> Result<OpId, String> {
    let (router, incarnation, seq) = three(text, '-').ok_or_else(|| {
        format!("\"{text}\" is not a request id such as 5554-17-203; DYNAMO LAST returns one")
    })?;
    Ok(OpId { router: NodeId(router), incarnation, seq })
}

fn three(text: &str, between: char) -> Option<(u32, u64, u64)> {
    let mut parts = text.split(between);
    let node = parts.next()?.parse().ok()?;
    let (incarnation, seq) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    parts.next().is_none().then_some((node, incarnation, seq))
}

names! {
    Event {
        /// A client's command was admitted, which starts a request. `queue` is its wait for
        /// admission.
        Command = "command",
        /// The client was answered. `handling` is the request's time since its admission.
        Reply = "reply",
        /// A message was sent to a peer or a local actor. `queue` and `handling` are the waiting
        /// and processing times of its cause.
        Send = "send",
        Receive = "receive",
        /// A message was dropped before it was written to the network.
        Drop = "drop",
        /// The router picked a coordinator other than the first of the key's replicas.
        Choose = "choose",
        /// A coordinator did not answer in time. `handling` is the time waited.
        TimeOut = "timeout",
        Retry = "retry",
        Suspect = "suspect",
        /// A suspected node answered again.
        Trust = "trust",
        /// A coordinator started a round. `type` is its kind.
        Round = "round",
        /// Another request joined a round.
        Join = "join",
        /// The round reached its quorum.
        Quorum = "quorum",
        /// A read found that the replicas disagree, and writes the newest state back.
        WriteBack = "write-back",
        /// The round and its ballot were abandoned.
        GiveUp = "give-up",
        /// A coordinator backs off after losing its ballot. `queue` is the duration.
        BackOff = "back-off",
        /// An anti-entropy pass finished. `bytes` counts the records copied.
        Level = "level",
        Start = "start",
        /// The node shut down cleanly.
        Stop = "stop",
        /// The node exited after a fatal error or a panic.
        Crash = "crash",
        /// Records were lost because the writer was too slow; `bytes` counts them.
        Lost = "lost",
        /// A further key of a command. The `command` record has the first.
        Key = "key",
        /// A command entered a batch. `bytes` counts the commands of that batch.
        Batch = "batch",
    }
}

/// An actor at a node: the sender or receiver in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// 0 if the record has no such endpoint.
    pub node: NodeId,
    pub actor: Actor,
}

impl Endpoint {
    pub const NONE: Endpoint = Endpoint { node: NodeId(0), actor: Actor::Client };
}

/// A key, truncated to a fixed size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ShortKey {
    length: u32,
    crc: u32,
    start: [u8; KEY_BYTES],
}

impl ShortKey {
    pub const NONE: ShortKey = ShortKey { length: 0, crc: 0, start: [0; KEY_BYTES] };

    #[must_use]
    pub fn of(key: &[u8]) -> ShortKey {
        let mut short = ShortKey::NONE;
        short.set(key);
        short
    }

    /// Stores `key` in place. `self` must be [`ShortKey::NONE`] before.
    pub(super) fn set(&mut self, key: &[u8]) {
        self.length = u32::try_from(key.len()).unwrap_or(u32::MAX);
        // Copy in words: most keys are short, and a `memcpy` call would cost more than the copy.
        let (words, last) = key.as_chunks::<8>();
        let (slots, _) = self.start.as_chunks_mut::<8>();
        for (slot, word) in slots.iter_mut().zip(words) {
            *slot = *word;
        }
        if let Some(slot) = slots.get_mut(words.len()) {
            for (to, from) in slot.iter_mut().zip(last) {
                *to = *from;
            }
        }
        if key.len() > KEY_BYTES {
            self.crc = crc32fast::hash(key);
        }
    }

    #[must_use]
    pub fn is_some(&self) -> bool {
        self.length > 0
    }

    /// A cheap hash of the key, or `None` if there is no key.
    pub(super) fn hint(&self) -> Option<u64> {
        let (words, _) = self.start.as_chunks::<8>();
        let mix = |sum: u64, word: &[u8; 8]| sum.rotate_left(13) ^ u64::from_le_bytes(*word);
        self.is_some().then(|| words.iter().fold(u64::from(self.crc), mix))
    }

    #[must_use]
    pub fn start(&self) -> &[u8] {
        let stored = usize::try_from(self.length).unwrap_or(usize::MAX).min(KEY_BYTES);
        self.start.get(..stored).unwrap_or_default()
    }

    /// The length and CRC-32 of the whole key, if it was truncated.
    #[must_use]
    pub fn cut(&self) -> Option<(u32, u32)> {
        (usize::try_from(self.length).unwrap_or(usize::MAX) > KEY_BYTES)
            .then_some((self.length, self.crc))
    }
}

/// Escapes all but printable ASCII. A truncated key is followed by `…`, its length and its CRC-32.
impl fmt::Display for ShortKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.start().escape_ascii())?;
        match self.cut() {
            Some((length, crc)) => write!(f, "…({length} B, crc {crc:08x})"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for ShortKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// Parses the output of `Display`.
impl FromStr for ShortKey {
    type Err = String;

    fn from_str(text: &str) -> Result<ShortKey, String> {
        let wrong = || format!("\"{text}\" is not a key in the format of flow records");
        let (start, cut) = match text.split_once('…') {
            None => (text, None),
            Some((start, rest)) => {
                let rest = rest.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
                let (length, crc) =
                    rest.and_then(|rest| rest.split_once(" B, crc ")).ok_or_else(wrong)?;
                let length = length.parse().map_err(|_| wrong())?;
                let crc = u32::from_str_radix(crc, 16).map_err(|_| wrong())?;
                (start, Some((length, crc)))
            }
        };
        let bytes = unescape(start).ok_or_else(wrong)?;
        let mut key = ShortKey::of(&bytes);
        if let Some((length, crc)) = cut {
            (key.length, key.crc) = (length, crc);
        }
        Ok(key)
    }
}

/// The inverse of [`u8::escape_ascii`].
fn unescape(text: &str) -> Option<Vec<u8>> {
    let (mut bytes, mut rest) = (Vec::new(), text.bytes());
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'\\' => match rest.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'x' => {
                    let digits = [rest.next()?, rest.next()?];
                    u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
                }
                plain => plain,
            },
            plain => plain,
        });
    }
    Some(bytes)
}

/// One event. Zeros and empty strings mean that a field is absent.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// Starts at 1 in each incarnation.
    pub seq: u64,
    /// Microseconds since the node started.
    pub mono: u64,
    /// Microseconds since the Unix epoch.
    pub wall: u64,
    pub event: Event,
    /// Always write this request's records to disk.
    pub keep: bool,
    /// The send record of the message that was sent, received or dropped.
    pub message: RecordId,
    /// The record that led to this one.
    pub cause: RecordId,
    /// The request's id, if this node knows it. Otherwise a reader finds it by following `cause`.
    pub request: OpId,
    pub attempt: u32,
    pub from: Endpoint,
    pub to: Endpoint,
    /// The type of the message, command or round.
    pub kind: &'static str,
    pub key: ShortKey,
    pub ballot: Ballot,
    pub version: u64,
    /// The node that an internal message is about.
    pub peer: Option<NodeId>,
    /// The frame size, or a count if the event is not a message.
    pub bytes: u32,
    /// Waiting time in microseconds.
    pub queue: u32,
    /// Processing time in microseconds.
    pub handling: u32,
    pub reason: &'static str,
}

impl Record {
    pub const BLANK: Record = Record {
        seq: 0,
        mono: 0,
        wall: 0,
        event: Event::Send,
        keep: false,
        message: RecordId::NONE,
        cause: RecordId::NONE,
        request: OpId { router: NodeId(0), incarnation: 0, seq: 0 },
        attempt: 0,
        from: Endpoint::NONE,
        to: Endpoint::NONE,
        kind: "",
        key: ShortKey::NONE,
        ballot: Ballot::ZERO,
        version: 0,
        peer: None,
        bytes: 0,
        queue: 0,
        handling: 0,
        reason: "",
    };
}

/// The trace context inside a node: the message or record that triggered the current work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cause {
    pub id: RecordRef,
    /// Whether the trace records that follow from this cause are always written to disk.
    pub keep: bool,
    /// The arrival time, in microseconds since the node's start.
    pub at: u64,
}

impl Cause {
    pub const NONE: Cause = Cause { id: RecordRef::NONE, keep: false, at: 0 };
}
