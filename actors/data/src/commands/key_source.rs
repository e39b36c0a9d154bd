//! Key source: the keys that a transaction has read, which its execution loads on first use.
//!
//! A script may use keys that it has not declared. To restart it for each of n such keys would cost
//! n round trips and n² commands. The script therefore continues *speculatively*, on the guess that
//! the key does not exist. The caller then reads all guessed keys together, and must discard the
//! execution if a guess was wrong.

use crate::value::{Datum, Key};
use std::{collections::BTreeMap, sync::Arc};

/// The contents and the version of each key that a transaction has read.
pub type KeyReads = BTreeMap<Key, (Option<Datum>, u64)>;

/// A script may guess this many keys, and two more for each loaded key that is no guess. After a
/// wrong guess a script may request any number of useless keys, and each costs a read.
const GUESSES_MIN: usize = 8;
/// The longest key that is guessed, which bounds the memory of guesses.
const GUESSED_KEY_BYTES_MAX: usize = 1_024;

#[derive(Debug)]
pub struct KeySource {
    reads: Arc<KeyReads>,
    /// No key is guessed once the execution has this many.
    keys_max: usize,
    /// Only scripts speculate. Other commands request their missing keys together.
    pub(super) has_script: bool,
    pub(super) guessed: Vec<Key>,
}

impl KeySource {
    #[must_use]
    pub fn new(reads: Arc<KeyReads>, keys_max: usize) -> KeySource {
        KeySource { reads, keys_max, has_script: false, guessed: Vec::new() }
    }

    /// Returns the key with its contents and version, as read or as guessed. `loaded` is the number
    /// of keys that the execution has so far.
    pub(super) fn get(&mut self, key: &[u8], loaded: usize) -> Option<(Key, Option<Datum>, u64)> {
        if let Some((key, (datum, version))) = self.reads.get_key_value(key) {
            return Some((key.clone(), datum.clone(), *version));
        }
        let guesses_max = GUESSES_MIN + 2 * loaded.saturating_sub(self.guessed.len());
        let is_affordable = self.guessed.len() < guesses_max && key.len() <= GUESSED_KEY_BYTES_MAX;
        (self.has_script && loaded < self.keys_max && is_affordable).then(|| {
            self.guessed.push(key.into());
            (key.into(), None, 0)
        })
    }
}
