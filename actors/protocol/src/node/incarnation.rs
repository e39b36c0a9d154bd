//! Incarnations: unique ids for a node's starts, and detection of a rolled-back data directory.
//!
//! Each start of a node gets an *incarnation*, a number larger than that of every earlier start.
//! Operation ids and RPC ids contain it, so a repeated incarnation would make a new write look like
//! a duplicate.
//!
//! A data directory that was restored from a backup has forgotten later promises and
//! acknowledgments, and cannot detect that alone. So the directory records its own incarnations,
//! and each peer records the latest one it has seen, with that incarnation's last reported commit.
//! A peer sends this [`PeerRecollection`] when the node connects. An unknown incarnation, or a
//! commit beyond the directory's last, proves a rollback. The node must then catch up to vote.
//! In a changed ring, a node also inherits its peers' records of the other nodes.
//!
//! Caveats:
//! - A rollback goes unnoticed while no peer that saw the later incarnation is reachable.
//! - Commits are reported once per second, so a rollback by less than that may go unnoticed.
//! - A peer that has restarted, or has inherited its record, does not know the last commit.
//! - A brief start on an empty directory, as when a disk is not mounted, supersedes the real store.
//!   The node then needlessly copies data that it already has.

pub use crate::message::PeerIncarnations;
use serde::{Deserialize, Serialize};

/// The range of the random offset added to a new incarnation, in microseconds. No node restarts
/// faster than this.
const JITTER: u64 = 1 << 10;
/// The range of the random offset added to an incarnation after the clock was set back. The offset
/// keeps two starts from copies of one directory from getting the same incarnation.
const JITTER_SET_BACK: u64 = 1 << 30;
/// A clock that is fewer microseconds than this behind the last incarnation indicates a fast
/// restart, not a clock that was set back.
const SET_BACK_MIN: u64 = 1 << 20;
/// Limit on the incarnations that a directory records: a day's worth at one start per minute.
const INCARNATIONS_MAX: usize = 1_440;
/// Limit on the replaced stores remembered per peer. A container on an ephemeral disk has a new
/// store at each start.
const FORMER_MAX: usize = 64;

/// Returns the incarnation after `last`. `now` is the wall clock in microseconds; `salt` is random.
#[must_use]
pub fn next_incarnation(last: u64, now: u64, salt: u64) -> u64 {
    if now > last {
        now.saturating_add(salt % JITTER)
    } else {
        let jitter = if last - now < SET_BACK_MIN { JITTER } else { JITTER_SET_BACK };
        last.saturating_add(1 + salt % jitter)
    }
}

/// What a node remembers about the store of a node that connects to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecollection {
    /// The latest incarnation seen with this store, or 0 if none.
    pub incarnation: u64,
    /// The last commit that this incarnation reported, or 0 if unknown.
    pub commits: u64,
    /// Whether another store has replaced this one.
    pub replaced: bool,
}

/// The incarnations of one data directory, oldest first. The last is the current one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnations(Vec<u64>);

impl Incarnations {
    pub fn begin(&mut self, incarnation: u64) {
        self.0.push(incarnation);
        if self.0.len() > INCARNATIONS_MAX {
            self.0.remove(0);
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this directory is an older copy: a peer has seen a start or a commit that it lacks.
    /// `commits` is the store's last commit at the start of the current incarnation.
    #[must_use]
    pub fn is_rolled_back(&self, past: PeerRecollection, commits: u64) -> bool {
        let (Some(first), Some(current)) = (self.0.first(), self.0.last()) else { return false };
        if past.replaced {
            return true;
        }
        // Starts before the first recorded one prove no rollback: their data was lost or recopied.
        if past.incarnation < *first || past.incarnation == *current {
            return false;
        }
        !self.0.contains(&past.incarnation) || past.commits > commits
    }
}

impl PeerIncarnations {
    #[must_use]
    pub fn new(store: u64, incarnation: u64) -> PeerIncarnations {
        PeerIncarnations {
            store,
            incarnation,
            latest_store: store,
            latest_incarnation: incarnation,
            former: Vec::new(),
        }
    }

    pub fn observe(&mut self, store: u64, incarnation: u64) {
        if store == self.latest_store {
            self.latest_incarnation = self.latest_incarnation.max(incarnation);
        } else {
            self.former.retain(|former| *former != store);
            self.former.push(self.latest_store);
            if self.former.len() > FORMER_MAX {
                self.former.remove(0);
            }
            (self.latest_store, self.latest_incarnation) = (store, incarnation);
        }
        self.incarnation = self.incarnation.max(incarnation);
    }

    /// Adds another node's record of the same peer. The record with the later incarnation names the
    /// current store, and the replaced stores of both are kept.
    pub fn merge(&mut self, mut other: PeerIncarnations) {
        if other.incarnation > self.incarnation {
            std::mem::swap(self, &mut other);
        }
        other.former.retain(|store| *store != self.latest_store && !self.former.contains(store));
        other.former.truncate(FORMER_MAX.saturating_sub(self.former.len()));
        self.former.splice(..0, other.former);
    }

    /// Returns the peer's later incarnation that supersedes `incarnation` on `store`, if any. The
    /// superseded one runs on an older copy of the peer's directory.
    #[must_use]
    pub fn later_than(&self, store: u64, incarnation: u64) -> Option<u64> {
        if self.former.contains(&store) {
            return Some(self.incarnation);
        }
        (store == self.latest_store && self.latest_incarnation > incarnation)
            .then_some(self.latest_incarnation)
    }

    /// Returns what this node remembers of `store`, to send to the peer when it connects. `commits`
    /// is the last commit that the peer's latest incarnation reported.
    #[must_use]
    pub fn recollection(&self, store: u64, commits: u64) -> PeerRecollection {
        if self.former.contains(&store) {
            PeerRecollection { incarnation: self.incarnation, commits: 0, replaced: true }
        } else if store == self.latest_store {
            PeerRecollection { incarnation: self.latest_incarnation, commits, replaced: false }
        } else {
            PeerRecollection::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnations(ids: &[u64]) -> Incarnations {
        Incarnations(ids.to_vec())
    }

    fn recollection(incarnation: u64, commits: u64) -> PeerRecollection {
        PeerRecollection { incarnation, commits, replaced: false }
    }

    #[test]
    fn incarnations_grow_even_if_the_clock_was_set_back() {
        assert_eq!(next_incarnation(0, 0, 0), 1);
        assert_eq!(next_incarnation(7, 1_000, 3), 1_003);
        assert_eq!(next_incarnation(2_000, 1_000, 3), 2_004);
        assert_eq!(
            next_incarnation(2_000, 1_000, JITTER),
            2_001,
            "a fast start stays near the clock"
        );
        assert_ne!(
            next_incarnation(2 * SET_BACK_MIN, 1_000, JITTER),
            next_incarnation(2 * SET_BACK_MIN, 1_000, 0),
            "a clock that was set back"
        );
        assert_eq!(
            next_incarnation(0, 1_000, JITTER),
            1_000,
            "a node with an empty directory starts at the clock"
        );
    }

    #[test]
    fn a_directorys_own_incarnations_are_no_rollback() {
        let own = incarnations(&[10, 20, 30]);
        for known in [0, 9, 10, 20, 30] {
            assert!(!own.is_rolled_back(recollection(known, 5), 5), "{known}");
        }
        assert!(!own.is_rolled_back(recollection(30, 99), 5), "commits of the current incarnation");
    }

    #[test]
    fn a_later_incarnation_or_commit_reveals_a_rollback() {
        let copy = incarnations(&[10, 20, 31]);
        for later in [25, 30, 40] {
            assert!(copy.is_rolled_back(recollection(later, 0), 5), "{later}");
        }
        assert!(copy.is_rolled_back(recollection(20, 6), 5), "a copy made during that incarnation");
        assert!(
            copy.is_rolled_back(
                PeerRecollection { replaced: true, ..PeerRecollection::default() },
                5
            )
        );
    }

    #[test]
    fn incarnations_before_a_full_recopy_are_ignored() {
        let recopied = incarnations(&[50]);
        assert!(!recopied.is_rolled_back(recollection(40, 1_000), 5));
        assert!(!Incarnations::default().is_rolled_back(recollection(40, 1_000), 5));
    }

    #[test]
    fn recorded_incarnations_are_limited() {
        let mut own = Incarnations::default();
        for incarnation in 1..=INCARNATIONS_MAX as u64 + 5 {
            own.begin(incarnation);
        }
        assert_eq!((own.0.len(), own.0.first()), (INCARNATIONS_MAX, Some(&6)));
    }

    #[test]
    fn a_peers_latest_incarnation_supersedes_earlier_ones() {
        let mut peer = PeerIncarnations::new(1, 10);
        peer.observe(1, 20);
        assert_eq!((peer.later_than(1, 10), peer.later_than(1, 20)), (Some(20), None));
        assert_eq!(peer.recollection(1, 7), recollection(20, 7));
        assert_eq!(
            (peer.later_than(2, 5), peer.recollection(2, 7)),
            (None, PeerRecollection::default()),
            "a new store"
        );
    }

    #[test]
    fn merged_records_have_the_later_incarnation_and_all_replaced_stores() {
        let (mut older, newer) = (PeerIncarnations::new(1, 10), PeerIncarnations::new(2, 30));
        older.observe(2, 20);
        for (mut own, other) in [(older.clone(), newer.clone()), (newer, older)] {
            own.merge(other);
            assert_eq!(own.recollection(2, 0), recollection(30, 0));
            assert!(own.recollection(1, 0).replaced);
        }
    }

    #[test]
    fn a_replaced_store_counts_as_rolled_back() {
        let mut peer = PeerIncarnations::new(1, 10);
        peer.observe(2, 30);
        assert_eq!(peer.later_than(1, 40), Some(30));
        assert!(peer.recollection(1, 7).replaced);
        assert_eq!((peer.store, peer.latest_store, peer.later_than(2, 30)), (1, 2, None));
        // If the old store 1 is accepted again, store 2 becomes the replaced one.
        peer.observe(1, 50);
        assert_eq!((peer.former.as_slice(), peer.later_than(1, 50)), (&[2][..], None));
    }
}
