//! Stale slot maps: which primaries the client of a cluster connection may not know.
//!
//! A client that has read the slot map during a node's absence never reads it again, because every
//! node serves every key. Closing its connections does not help: a pool replaces them silently.
//! Such a client is therefore redirected to the node, and its `SCAN` covers for that node meanwhile.

use simpledynamo_protocol::ring::NodeId;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// A client that has used this many hash slots of one primary has almost certainly used a slot of
/// each other primary, and was redirected if its map was stale.
const INFORMED_SLOTS: u32 = 32;
/// How long an informed client may still be scanning the primaries of its former map.
const SCAN_GRACE: Duration = Duration::from_mins(10);

/// Whether a client library may fail on a redirection to a node that its map has not listed. Lettuce
/// refuses it, and phpredis, which sends no name, can crash.
pub(crate) fn needs_listed_nodes(library: &[u8]) -> bool {
    library.is_empty() || library.starts_with(b"Lettuce") || library.starts_with(b"phpredis")
}

#[derive(Debug, Default)]
pub(crate) struct ClientMap {
    current: BTreeSet<NodeId>,
    /// The primaries that are in every map which the client may have read.
    known: BTreeSet<NodeId>,
    /// The nodes that the client's map has listed, including those that were down.
    pub(super) listed: BTreeSet<NodeId>,
    /// The primaries to which the client sends `SCAN`, at least.
    scanned: BTreeSet<NodeId>,
    /// The slots served since the primaries have changed, modulo 64, as bits.
    slots: u64,
    informed: Option<Instant>,
    has_redirected: bool,
}

impl ClientMap {
    pub(super) fn new(known: BTreeSet<NodeId>) -> ClientMap {
        ClientMap { current: known.clone(), scanned: known.clone(), known, ..ClientMap::default() }
    }

    pub(super) fn follow(&mut self, primaries: &BTreeSet<NodeId>) {
        if *primaries != self.current {
            self.known.retain(|node| primaries.contains(node));
            self.scanned.retain(|node| primaries.contains(node));
            self.current.clone_from(primaries);
            self.has_redirected &= self.may_be_stale();
            self.slots = 0;
            self.informed = None;
        }
    }

    pub(crate) fn may_be_stale(&self) -> bool {
        self.known.len() < self.current.len()
    }

    pub(super) fn has_unlisted_primary(&self) -> bool {
        !self.current.is_subset(&self.listed)
    }

    /// Decides on a command for another primary. Redirections never end, because a served command
    /// would overtake a redirected one on its key. They do not begin inside a transaction, which
    /// they would abort.
    pub(super) fn redirects_to(&mut self, primary: NodeId, in_transaction: bool) -> bool {
        let redirects = !self.known.contains(&primary) && (self.has_redirected || !in_transaction);
        self.has_redirected |= redirects;
        redirects
    }

    pub(super) fn served(&mut self, slot: u16, now: Instant) {
        self.slots |= 1 << (u32::from(slot) % u64::BITS);
        if self.slots.count_ones() >= INFORMED_SLOTS {
            self.informed.get_or_insert(now);
        }
    }

    /// The scope of `SCAN` shrinks only here, so that a scan under way misses no key.
    pub(crate) fn begin_scan(&mut self, now: Instant) {
        if self.informed.is_some_and(|since| now >= since + SCAN_GRACE) {
            self.scanned.clone_from(&self.current);
        }
    }

    pub(crate) fn scanned(&self) -> &BTreeSet<NodeId> {
        &self.scanned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u32) -> BTreeSet<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    fn restart_node_3(map: &mut ClientMap) {
        map.follow(&nodes(2));
        assert!(!map.may_be_stale());
        map.follow(&nodes(3));
        assert!(map.may_be_stale());
    }

    #[test]
    fn redirections_go_to_a_returned_primary_and_begin_outside_transactions() {
        let mut map = ClientMap::new(nodes(3));
        restart_node_3(&mut map);
        assert!(!map.redirects_to(NodeId(2), false));
        assert!(!map.redirects_to(NodeId(3), true));
        assert!(map.redirects_to(NodeId(3), false));
        assert!(map.redirects_to(NodeId(3), true));
        restart_node_3(&mut map);
        assert!(!map.redirects_to(NodeId(3), true));
    }

    #[test]
    fn scan_covers_for_a_returned_primary_until_long_after_the_client_is_informed() {
        let mut map = ClientMap::new(nodes(3));
        let now = Instant::now();
        for _ in 0..2 {
            restart_node_3(&mut map);
            (0..100).for_each(|_| map.served(7, now));
            map.begin_scan(now + SCAN_GRACE);
            assert_eq!(*map.scanned(), nodes(2), "one hot key proves nothing");
            (0..100).for_each(|slot| map.served(slot, now));
            map.begin_scan(now + SCAN_GRACE / 2);
            assert_eq!(*map.scanned(), nodes(2));
            map.begin_scan(now + SCAN_GRACE);
            assert_eq!(*map.scanned(), nodes(3));
        }
    }
}
