//! Packed flow records: the in-memory form, two cache lines each, filled in place.
//!
//! Cache misses dominate the cost of recording. So there is no larger intermediate form,
//! incarnations and strings are indexes into the [`Interner`], and the sequence number is implied
//! by the position in the buffer.

use super::{
    intern::{Interner, RecordRef},
    record::{Actor, Endpoint, Event, Record, ShortKey},
};
use simpledynamo_protocol::{
    record::{
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::NodeId,
};

/// In `round`, marks that `ballot_node` holds a peer. No record has both a ballot and a peer.
const HAS_PEER: u64 = u64::MAX;

#[derive(Clone, Copy)]
#[repr(align(64))]
pub(super) struct Packed {
    pub(super) mono: u64,
    pub(super) message: RecordRef,
    pub(super) cause: RecordRef,
    request: u64,
    round: u64,
    version: u64,
    ballot_node: NodeId,
    bytes: u32,
    queue: u32,
    handling: u32,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    attempt: u16,
    pub(super) event: Event,
    pub(super) keep: bool,
    kind: u8,
    reason: u8,
    pub(super) from_actor: Actor,
    pub(super) to_actor: Actor,
    pub(super) key: ShortKey,
}

const _: () = assert!(size_of::<Packed>() == 128, "two cache lines");

impl Packed {
    pub(super) const fn at(mono: u64) -> Packed {
        Packed {
            mono,
            message: RecordRef::NONE,
            cause: RecordRef::NONE,
            request: 0,
            round: 0,
            version: 0,
            ballot_node: NodeId(0),
            bytes: 0,
            queue: 0,
            handling: 0,
            from: NodeId(0),
            to: NodeId(0),
            attempt: 0,
            event: Event::Send,
            keep: false,
            kind: 0,
            reason: 0,
            from_actor: Actor::Client,
            to_actor: Actor::Client,
            key: ShortKey::NONE,
        }
    }

    /// `offset` is wall time minus monotonic time.
    pub(super) fn unpack(&self, seq: u64, interner: &Interner, offset: u64) -> Record {
        let peer = (self.round == HAS_PEER).then_some(self.ballot_node);
        let ballot = Ballot { round: self.round, node: self.ballot_node };
        Record {
            seq,
            mono: self.mono,
            wall: offset.wrapping_add(self.mono),
            event: self.event,
            keep: self.keep,
            message: interner.id(self.message),
            cause: interner.id(self.cause),
            request: interner.op(self.request),
            attempt: self.attempt.into(),
            from: Endpoint { node: self.from, actor: self.from_actor },
            to: Endpoint { node: self.to, actor: self.to_actor },
            kind: interner.text_at(self.kind),
            key: self.key,
            ballot: if peer.is_some() { Ballot::ZERO } else { ballot },
            peer,
            version: self.version,
            bytes: self.bytes,
            queue: self.queue,
            handling: self.handling,
            reason: interner.text_at(self.reason),
        }
    }

    pub(super) fn bloom_bits(&self) -> u128 {
        bloom_bits(self.request, &self.key)
    }

    /// The interned request id, or 0 for none.
    pub(super) fn request(&self) -> u64 {
        self.request
    }
}

/// Returns a 128-bit Bloom filter with one bit for the request and one for the key, if present.
pub(super) fn bloom_bits(request: u64, key: &ShortKey) -> u128 {
    let bit = |number: u64| 1 << (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 57);
    let request = if request == 0 { 0 } else { bit(request) };
    request | key.hint().map_or(0, bit)
}

/// A record that is being filled in. See [`Record`] for the fields. Unset fields stay empty.
pub struct Draft<'a> {
    pub(super) packed: &'a mut Packed,
    pub(super) interner: &'a mut Interner,
}

impl Draft<'_> {
    /// Copies all fields except the timestamp.
    pub(super) fn copy_from(&mut self, other: Packed) {
        *self.packed = Packed { mono: self.packed.mono, ..other };
    }

    pub fn event(&mut self, event: Event) {
        self.packed.event = event;
    }

    pub fn keep(&mut self, keep: bool) {
        self.packed.keep = keep;
    }

    pub fn cause(&mut self, cause: RecordRef) {
        self.packed.cause = cause;
    }

    pub(super) fn message(&mut self, message: RecordRef) {
        self.packed.message = message;
    }

    pub fn request(&mut self, op: OpId, attempt: u32) {
        self.packed.request = self.interner.request(op);
        self.packed.attempt = u16::try_from(attempt).unwrap_or(u16::MAX);
    }

    pub fn from(&mut self, node: NodeId, actor: Actor) {
        (self.packed.from, self.packed.from_actor) = (node, actor);
    }

    pub fn to(&mut self, node: NodeId, actor: Actor) {
        (self.packed.to, self.packed.to_actor) = (node, actor);
    }

    pub fn kind(&mut self, kind: &'static str) {
        self.packed.kind = self.interner.text(kind);
    }

    pub fn key(&mut self, key: &[u8]) {
        self.packed.key.set(key);
    }

    pub fn ballot(&mut self, Ballot { round, node }: Ballot) {
        (self.packed.round, self.packed.ballot_node) = (round, node);
    }

    pub fn peer(&mut self, node: NodeId) {
        self.ballot(Ballot { round: HAS_PEER, node });
    }

    pub fn stamp(&mut self, stamp: Stamp) {
        self.ballot(stamp.ballot);
        self.packed.version = stamp.version;
    }

    pub fn version(&mut self, version: u64) {
        self.packed.version = version;
    }

    /// Sets the frame size, or a count if the event is not a message.
    pub fn bytes(&mut self, bytes: u64) {
        self.packed.bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    }

    pub fn queue(&mut self, micros: u64) {
        self.packed.queue = u32::try_from(micros).unwrap_or(u32::MAX);
    }

    pub fn handling(&mut self, micros: u64) {
        self.packed.handling = u32::try_from(micros).unwrap_or(u32::MAX);
    }

    pub fn reason(&mut self, reason: &'static str) {
        self.packed.reason = self.interner.text(reason);
    }
}
