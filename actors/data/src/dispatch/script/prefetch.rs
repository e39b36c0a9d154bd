//! Key prefetching for scripts that use undeclared keys.
//!
//! A script restarts after each fetch, so finding n keys one at a time costs n² commands. Once a
//! script has many keys, it continues speculatively at a missing key, as if the key did not exist,
//! and the keys that it requests next are fetched together. The result of a speculative execution
//! is always discarded.
//!
//! A wrong guess adds an unnecessary key to the transaction, so guessing stops when such keys
//! accumulate. A chain of keys, each named by the value of the previous one, still takes one
//! restart per key.

use crate::{commands::execution::Execution, value::Key};

/// Keys are guessed only after this many are loaded, so small scripts never lock an unneeded key.
const KEYS_MIN: usize = 24;
/// The key limit of a transaction.
const KEYS_MAX: usize = 1_024;
/// The most guessed keys per fetch. Wrong guesses count toward the transaction's key limit.
const GUESSES_MAX: usize = 96;
/// Guessed keys are no longer fetched once more than this many loaded keys are unused.
const UNUSED_MAX: usize = 32;
/// The longest key that is guessed. Even a wrong guess must be a valid key.
const KEY_BYTES_MAX: usize = 1_024;

/// The keys that an execution lacks.
pub(super) struct Prefetch {
    /// Keys that the script certainly needs.
    missing: Vec<Key>,
    /// Keys that the script requested while speculating.
    guessed: Vec<Key>,
    /// The number of guesses to fetch.
    batch: usize,
}

impl Prefetch {
    /// Lets the script continue as if the `missing` keys did not exist, to learn which keys it
    /// needs next. Returns `missing` as the error if the script should instead end at once.
    pub(super) fn start(exec: &mut Execution, missing: Vec<Key>) -> Result<Prefetch, Vec<Key>> {
        let loaded = exec.key_count();
        if loaded < KEYS_MIN || exec.database().is_err() {
            return Err(missing);
        }
        // All guessed keys may be unneeded, so fetch no more of them than there are loaded keys,
        // and at most half as many as the transaction's key limit still allows.
        let batch =
            loaded.min(GUESSES_MAX).min(KEYS_MAX.saturating_sub(loaded + missing.len()) / 2);
        assume_absent(exec, &missing);
        Ok(Prefetch { missing, guessed: Vec::new(), batch })
    }

    /// Notes further missing keys as probably needed, and treats them as absent. Returns false if
    /// the script should end.
    pub(super) fn guess(&mut self, exec: &mut Execution, keys: Vec<Key>) -> bool {
        let is_valid = |key: &Key| (1..=KEY_BYTES_MAX).contains(&key.len());
        if exec.key_count() > 2 * KEYS_MAX || !keys.iter().all(is_valid) {
            return false;
        }
        assume_absent(exec, &keys);
        self.guessed.extend(keys);
        true
    }

    /// Returns the keys to fetch.
    pub(super) fn finish(mut self, exec: &Execution) -> Vec<Key> {
        if exec.unused_key_count() <= UNUSED_MAX {
            self.missing.extend(self.guessed.into_iter().take(self.batch));
        }
        self.missing
    }
}

fn assume_absent(exec: &mut Execution, keys: &[Key]) {
    for key in keys {
        exec.load(key.clone(), None, 0);
    }
}
