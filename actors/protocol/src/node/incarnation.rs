//! The lives of a node: names that do not repeat, and how an older copy of a data directory is found out.
//!
//! Each start of a node begins a *life*. Its name, the *incarnation*, is larger than that of every earlier life. The
//! names of operations and questions are made of it, so a name that repeats would let a new write pass for an old one.
//!
//! A data directory that comes back from a backup has forgotten what the node promised and acknowledged since. The
//! directory cannot know that by itself. So a directory remembers the names of its own lives, and each peer remembers
//! the latest life that it met, with the last commit that this life told of. When a node dials a peer, the peer says
//! first what it remembers: the [`Past`]. A life that the directory does not remember came after the copy was made.
//! A commit above the directory's last one was made after the copy, too. In both cases the node must copy before it
//! votes.
//!
//! Caveats. Peers that met the later life must be there to say so: while none of them answers, an older copy passes.
//! The last commit is told once a second, so a copy that lacks less than that may pass. A peer that was itself started
//! since remembers the life, but not its last commit. A store that was started for a moment on an empty directory, as
//! where a disk was not mounted, replaces the true one: the node then copies what it already has.

use serde::{Deserialize, Serialize};

/// The random part of a name that follows the clock, microseconds: less than any node takes to start again.
const SPREAD: u64 = 1 << 10;
/// The random part where the clock was set back by more than `STEP`. Two lives that begin from copies of one directory
/// get different names by it.
const SPREAD_SET_BACK: u64 = 1 << 30;
/// A clock that is behind the last name by less than this, microseconds, was not set back: the node started again fast.
const STEP: u64 = 1 << 20;
/// Own lives that a directory remembers: with a start a minute those of a day.
const LIVES_MAX: usize = 1_440;
/// Replaced stores of a peer that are remembered; a container on a temporary disk brings a new one with each start.
const FORMER_MAX: usize = 64;

/// The name of the life after `last`. `now` is the clock's time, microseconds; `salt` is random.
#[must_use]
pub fn next_name(last: u64, now: u64, salt: u64) -> u64 {
    if now > last {
        now.saturating_add(salt % SPREAD)
    } else {
        let spread = if last - now < STEP { SPREAD } else { SPREAD_SET_BACK };
        last.saturating_add(1 + salt % spread)
    }
}

/// What a node remembers of the one that dials it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Past {
    /// The latest life of this store that it met; 0 where it met none.
    pub incarnation: u64,
    /// The last commit that this life told of; 0 where that is not remembered.
    pub commits: u64,
    /// Another store has taken this one's place since.
    pub replaced: bool,
}

/// The lives of one data directory, in order, the present one last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnations(Vec<u64>);

impl Incarnations {
    /// A life begins.
    pub fn begin(&mut self, incarnation: u64) {
        self.0.push(incarnation);
        if self.0.len() > LIVES_MAX {
            self.0.remove(0);
        }
    }

    /// Whether nothing is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a peer remembers something that this directory has forgotten. `commits` is the store's last commit when
    /// the present life began.
    #[must_use]
    pub fn have_forgotten(&self, past: Past, commits: u64) -> bool {
        let (Some(first), Some(present)) = (self.0.first(), self.0.last()) else { return false };
        if past.replaced {
            return true;
        }
        // What was before the first remembered life was lost or copied anew since.
        if past.incarnation < *first || past.incarnation == *present {
            return false;
        }
        !self.0.contains(&past.incarnation) || past.commits > commits
    }
}

/// The lives of a peer, as this node remembers them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIncarnations {
    /// The store under which the peer was first met.
    pub store: u64,
    /// The largest incarnation of the peer, under any store.
    pub incarnation: u64,
    /// The store under which it was met last.
    pub latest: u64,
    /// The latest life of that store.
    pub life: u64,
    /// Stores that others have taken the place of.
    pub former: Vec<u64>,
}

impl PeerIncarnations {
    /// A peer that is met for the first time.
    #[must_use]
    pub fn new(store: u64, incarnation: u64) -> PeerIncarnations {
        PeerIncarnations {
            store,
            incarnation,
            latest: store,
            life: incarnation,
            former: Vec::new(),
        }
    }

    /// The peer was met in this life.
    pub fn meet(&mut self, store: u64, incarnation: u64) {
        if store == self.latest {
            self.life = self.life.max(incarnation);
        } else {
            self.former.retain(|former| *former != store);
            self.former.push(self.latest);
            if self.former.len() > FORMER_MAX {
                self.former.remove(0);
            }
            (self.latest, self.life) = (store, incarnation);
        }
        self.incarnation = self.incarnation.max(incarnation);
    }

    /// The incarnation of a later life, where one has been met: then the one that is asked about comes from an older
    /// copy of the peer's directory.
    #[must_use]
    pub fn later_than(&self, store: u64, incarnation: u64) -> Option<u64> {
        if self.former.contains(&store) {
            return Some(self.incarnation);
        }
        (store == self.latest && self.life > incarnation).then_some(self.life)
    }

    /// What the peer is told when it dials under this store. `commits` is what its latest life told of.
    #[must_use]
    pub fn past(&self, store: u64, commits: u64) -> Past {
        if self.former.contains(&store) {
            Past { incarnation: self.incarnation, commits: 0, replaced: true }
        } else if store == self.latest {
            Past { incarnation: self.life, commits, replaced: false }
        } else {
            Past::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lives(names: &[u64]) -> Incarnations {
        Incarnations(names.to_vec())
    }

    fn met(incarnation: u64, commits: u64) -> Past {
        Past { incarnation, commits, replaced: false }
    }

    #[test]
    fn names_grow_even_where_the_clock_was_set_back() {
        assert_eq!(next_name(0, 0, 0), 1);
        assert_eq!(next_name(7, 1_000, 3), 1_003);
        assert_eq!(next_name(2_000, 1_000, 3), 2_004);
        assert_eq!(next_name(2_000, 1_000, SPREAD), 2_001, "a fast start stays near the clock");
        assert_ne!(
            next_name(2 * STEP, 1_000, SPREAD),
            next_name(2 * STEP, 1_000, 0),
            "a clock that was set back"
        );
        assert_eq!(
            next_name(0, 1_000, SPREAD),
            1_000,
            "an emptied node is not behind its last life"
        );
    }

    #[test]
    fn a_directory_knows_its_own_lives() {
        let own = lives(&[10, 20, 30]);
        for known in [0, 9, 10, 20, 30] {
            assert!(!own.have_forgotten(met(known, 5), 5), "{known}");
        }
        assert!(!own.have_forgotten(met(30, 99), 5), "what the present life committed itself");
    }

    #[test]
    fn a_life_or_a_commit_after_the_copy_gives_it_away() {
        let copy = lives(&[10, 20, 31]);
        for later in [25, 30, 40] {
            assert!(copy.have_forgotten(met(later, 0), 5), "{later}");
        }
        assert!(copy.have_forgotten(met(20, 6), 5), "a copy made while that life went on");
        assert!(copy.have_forgotten(Past { replaced: true, ..Past::default() }, 5));
    }

    #[test]
    fn what_was_lost_and_copied_anew_does_not_count() {
        let anew = lives(&[50]);
        assert!(!anew.have_forgotten(met(40, 1_000), 5));
        assert!(!Incarnations::default().have_forgotten(met(40, 1_000), 5));
    }

    #[test]
    fn only_so_many_lives_are_remembered() {
        let mut own = Incarnations::default();
        for life in 1..=LIVES_MAX as u64 + 5 {
            own.begin(life);
        }
        assert_eq!((own.0.len(), own.0.first()), (LIVES_MAX, Some(&6)));
    }

    #[test]
    fn a_peer_is_known_by_its_latest_life() {
        let mut peer = PeerIncarnations::new(1, 10);
        peer.meet(1, 20);
        assert_eq!((peer.later_than(1, 10), peer.later_than(1, 20)), (Some(20), None));
        assert_eq!(peer.past(1, 7), met(20, 7));
        assert_eq!(
            (peer.later_than(2, 5), peer.past(2, 7)),
            (None, Past::default()),
            "a new store"
        );
    }

    #[test]
    fn a_store_that_was_replaced_does_not_come_back() {
        let mut peer = PeerIncarnations::new(1, 10);
        peer.meet(2, 30);
        assert_eq!(peer.later_than(1, 40), Some(30));
        assert!(peer.past(1, 7).replaced);
        assert_eq!((peer.store, peer.latest, peer.later_than(2, 30)), (1, 2, None));
        // Even if somebody lets it in.
        peer.meet(1, 50);
        assert_eq!((peer.former.as_slice(), peer.later_than(1, 50)), (&[2][..], None));
    }
}
