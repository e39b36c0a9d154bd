//! Verdict cache: the results of checks that depend only on a type and on the shape of its value.
//!
//! Each check is a pass over the whole value. A verdict never changes an encoding, so the bytes
//! of a value do not depend on earlier values.

use parking_lot::RwLock;
use std::{collections::BTreeMap, hash::Hash};
use xxhash_rust::xxh3::Xxh3Default;

/// The cache is emptied at this size. A type has a shape for each set of variants that occurs.
const ENTRIES_MAX: usize = 16 * 1024;

/// Nobody waits for this lock, because a sandbox may have inherited it in the locked state.
static VERDICTS: RwLock<BTreeMap<Question, bool>> = RwLock::new(BTreeMap::new());

/// The hash of all that determines a verdict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Question(u128);

impl Question {
    pub(super) fn new(parts: impl Hash) -> Question {
        let mut hasher = Xxh3Default::new();
        parts.hash(&mut hasher);
        Question(hasher.digest128())
    }

    pub(super) fn verdict(self) -> Option<bool> {
        VERDICTS.try_read()?.get(&self).copied()
    }

    /// Returns the stored verdict, or else stores that of `check`.
    pub(super) fn answer(self, check: impl FnOnce() -> bool) -> bool {
        self.verdict().unwrap_or_else(|| self.decide(check()))
    }

    /// Stores a verdict, and returns it.
    pub(super) fn decide(self, verdict: bool) -> bool {
        if let Some(mut verdicts) = VERDICTS.try_write() {
            if verdicts.len() >= ENTRIES_MAX {
                verdicts.clear();
            }
            verdicts.insert(self, verdict);
        }
        verdict
    }
}
