//! Interning: replaces node incarnations and static strings in flow records with small indexes.
//!
//! Caveats. Sequence numbers are stored modulo 2⁴⁸. Beyond [`INCARNATIONS_MAX`] the oldest
//! incarnation is evicted, and its records that are still in memory show a wrong id. That takes
//! very many restarts, or a peer that invents incarnations. The strings are the program's own, and
//! all fit.

use super::{WireCause, record::RecordId};
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};

/// Enough for several incarnations of each node of a large cluster.
const INCARNATIONS_MAX: usize = 1 << 10;
/// The most interned strings, which are the names of messages, commands and reasons.
const TEXTS_MAX: usize = 1 << 8;
/// Slots in the direct-mapped lookup caches, which nearly always hit.
const HINTS: usize = 64;
/// The mask of the sequence number.
const NUMBER: u64 = (1 << NUMBER_BITS) - 1;
const NUMBER_BITS: u32 = 48;
/// The index of this node's current incarnation.
const OWN: u64 = 1;

/// A node-local, eight-byte reference to a record of any node: an interned incarnation and a
/// sequence number. Other nodes are sent a [`RecordId`] instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordRef(u64);

impl RecordRef {
    pub const NONE: RecordRef = RecordRef(0);

    /// Refers to a record of this node's current incarnation.
    pub(super) const fn own(seq: u64) -> RecordRef {
        RecordRef(OWN << NUMBER_BITS | seq & NUMBER)
    }

    #[must_use]
    pub fn is_some(self) -> bool {
        self.0 & NUMBER != 0
    }
}

pub(super) struct Interner {
    incarnation_hints: [u16; HINTS],
    text_hints: [u8; HINTS],
    incarnations: Vec<(NodeId, u64)>,
    /// The next index to evict once the table is full.
    oldest: usize,
    texts: Vec<&'static str>,
}

impl Interner {
    pub(super) fn new(node: NodeId, incarnation: u64) -> Interner {
        Interner {
            incarnation_hints: [0; HINTS],
            text_hints: [0; HINTS],
            // Index 0 means "none" in both tables.
            incarnations: vec![(NodeId(0), 0), (node, incarnation)],
            oldest: 2,
            texts: vec![""],
        }
    }

    fn origin(&mut self, node: NodeId, incarnation: u64) -> u64 {
        let origin = (node, incarnation);
        let slot = slot(u64::from(node.0) ^ incarnation.rotate_left(32));
        let hint = self.incarnation_hints.get(slot).map_or(0, |hint| usize::from(*hint));
        if self.incarnations.get(hint) == Some(&origin) {
            return hint as u64;
        }
        self.find_incarnation(origin, slot)
    }

    #[cold]
    fn find_incarnation(&mut self, origin: (NodeId, u64), slot: usize) -> u64 {
        let at = self.incarnations.iter().position(|other| *other == origin);
        let at = at.unwrap_or_else(|| self.add_incarnation(origin));
        if let (Some(hint), Ok(at)) = (self.incarnation_hints.get_mut(slot), u16::try_from(at)) {
            *hint = at;
        }
        at as u64
    }

    fn add_incarnation(&mut self, origin: (NodeId, u64)) -> usize {
        if self.incarnations.len() < INCARNATIONS_MAX {
            self.incarnations.push(origin);
            return self.incarnations.len() - 1;
        }
        let at = self.oldest;
        self.oldest = if at + 1 < INCARNATIONS_MAX { at + 1 } else { 2 };
        if let Some(gone) = self.incarnations.get_mut(at) {
            *gone = origin;
        }
        at
    }

    pub(super) fn text(&mut self, text: &'static str) -> u8 {
        if text.is_empty() {
            return 0;
        }
        let slot = slot(text.as_ptr().addr() as u64);
        let hint = self.text_hints.get(slot).copied().unwrap_or_default();
        let hinted = self.texts.get(usize::from(hint));
        if hinted.is_some_and(|other| std::ptr::eq(*other, text)) {
            return hint;
        }
        self.find_text(text, slot)
    }

    #[cold]
    fn find_text(&mut self, text: &'static str, slot: usize) -> u8 {
        // Strings are compared by address, so equal strings may get two indexes.
        let at = self.texts.iter().position(|other| std::ptr::eq(*other, text));
        let at = at.unwrap_or_else(|| {
            if self.texts.len() < TEXTS_MAX {
                self.texts.push(text);
            }
            self.texts.len() - 1
        });
        let at = u8::try_from(at).unwrap_or(u8::MAX);
        if let Some(hint) = self.text_hints.get_mut(slot) {
            *hint = at;
        }
        at
    }

    pub(super) fn text_at(&self, at: u8) -> &'static str {
        self.texts.get(usize::from(at)).copied().unwrap_or_default()
    }

    fn pack(&mut self, node: NodeId, incarnation: u64, number: u64) -> u64 {
        if number == 0 {
            return 0;
        }
        self.origin(node, incarnation) << NUMBER_BITS | number & NUMBER
    }

    fn unpack(&self, packed: u64) -> (NodeId, u64, u64) {
        let origin = usize::try_from(packed >> NUMBER_BITS).unwrap_or(usize::MAX);
        let (node, incarnation) = self.incarnations.get(origin).copied().unwrap_or((NodeId(0), 0));
        (node, incarnation, packed & NUMBER)
    }

    pub(super) fn name(&mut self, id: RecordId) -> RecordRef {
        RecordRef(self.pack(id.node, id.incarnation, id.seq))
    }

    pub(super) fn id(&self, name: RecordRef) -> RecordId {
        let (node, incarnation, seq) = self.unpack(name.0);
        RecordId { node, incarnation, seq }
    }

    pub(super) fn to_wire(&self, name: RecordRef) -> WireCause {
        match name {
            RecordRef::NONE => WireCause::Nothing,
            RecordRef(own) if own >> NUMBER_BITS == OWN => WireCause::Own(own & NUMBER),
            other => WireCause::Other(self.id(other)),
        }
    }

    /// Packs a request id into eight bytes.
    pub(super) fn request(&mut self, request: OpId) -> u64 {
        self.pack(request.router, request.incarnation, request.seq)
    }

    /// The inverse of [`Interner::request`].
    pub(super) fn op(&self, request: u64) -> OpId {
        let (router, incarnation, seq) = self.unpack(request);
        OpId { router, incarnation, seq }
    }
}

/// The cache slot for a number, by Fibonacci hashing.
fn slot(number: u64) -> usize {
    let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    usize::try_from(mixed >> (u64::BITS - HINTS.ilog2())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invented_incarnations_evict_only_the_oldest() {
        let own = (NodeId(5554), 7);
        let mut interner = Interner::new(own.0, own.1);
        let op = |number| OpId { router: NodeId(5556), incarnation: number, seq: 1 };
        for number in 1..100_000 {
            interner.request(op(number));
        }
        assert_eq!(interner.incarnations.len(), INCARNATIONS_MAX);
        let packed = interner.request(op(100_000));
        assert_eq!(interner.op(packed), op(100_000));
        assert_eq!(interner.unpack(0), (NodeId(0), 0, 0), "index 0 is never evicted");
        let id = RecordId { node: own.0, incarnation: own.1, seq: 3 };
        assert_eq!(interner.id(RecordRef::own(3)), id, "the local incarnation is never evicted");
    }

    #[test]
    fn record_refs_round_trip() {
        let mut interner = Interner::new(NodeId(5554), 7);
        let own = RecordId { node: NodeId(5554), incarnation: 7, seq: 3 };
        assert_eq!(interner.name(own), RecordRef::own(3));
        assert_eq!(interner.to_wire(RecordRef::own(3)), WireCause::Own(3));
        let elsewhere = RecordId { node: NodeId(5556), incarnation: 7, seq: 3 };
        let name = interner.name(elsewhere);
        assert_eq!(
            (interner.id(name), interner.to_wire(name)),
            (elsewhere, WireCause::Other(elsewhere))
        );
        assert_eq!(interner.name(RecordId::NONE), RecordRef::NONE);
        assert_eq!(interner.to_wire(RecordRef::NONE), WireCause::Nothing);
    }

    #[test]
    fn strings_round_trip_despite_cache_collisions() {
        let mut interner = Interner::new(NodeId(5554), 7);
        let texts: Vec<&'static str> = (0..200).map(|at| &*at.to_string().leak()).collect();
        let indexes: Vec<u8> = texts.iter().map(|text| interner.text(text)).collect();
        for (text, index) in texts.iter().zip(indexes) {
            assert_eq!((interner.text_at(index), interner.text(text)), (*text, index));
        }
    }
}
