//! Key source: the keys that a transaction has read, which its execution loads on first use.
//!
//! A script may use keys that it has not declared. To restart it for each of n such keys would cost
//! n round trips and n² commands. The script therefore continues *speculatively*, on the guess that
//! the key does not exist. The caller then reads all guessed keys together, and must discard the
//! execution if a guess was wrong.
//!
//! A queue deletes several keys per job that were never written. A large script *unloads* such keys
//! without a record after each command, and the source keeps only their names.

use crate::value::{Datum, Key, intent::fingerprint};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The contents and the version of each key that a transaction has read.
pub type KeyReads = BTreeMap<Key, (Option<Datum>, u64)>;

/// A script may guess this many keys, and two more for each loaded key that is no guess. After a
/// wrong guess a script may request any number of useless keys, and each costs a read.
const GUESSES_MIN: usize = 8;
/// The longest key that is guessed, which bounds the memory of guesses.
const GUESSED_KEY_BYTES_MAX: usize = 1_024;
/// The most unloaded keys for each key with a record. A loop over absent keys does no work, and so
/// must reach the limit on loaded keys.
const UNLOADED_PER_RECORD: usize = 7;
/// The total length of the unloaded keys.
const UNLOADED_BYTES_MAX: usize = 64 << 20;

/// This bit marks the version of a key that an earlier transaction of the batch has written. No
/// stored key has such a fingerprint, so `WATCH` sees the change.
const UNCOMMITTED: u64 = 1 << 61;
/// The bits of such a version that hold the writer's position in its batch.
pub const POSITION_BITS: u32 = 10;

/// The version of a key that was read at `version`, and then written by the transaction at
/// `position` in its batch. Entities derive the ids of jobs from versions, so none may recur.
#[must_use]
pub fn uncommitted_version(version: u64, position: usize) -> u64 {
    debug_assert!(position < 1 << POSITION_BITS);
    UNCOMMITTED | (version << POSITION_BITS | position as u64) & (UNCOMMITTED - 1)
}

#[derive(Debug)]
pub struct KeySource {
    reads: Arc<KeyReads>,
    /// No key is guessed once the execution has this many.
    keys_max: usize,
    /// Only scripts speculate. Other commands request their missing keys together.
    pub(super) has_script: bool,
    pub(super) guessed: Vec<Key>,
    /// Keys are unloaded once the execution has this many.
    unload_from: usize,
    /// The keys without a record that the current command has loaded.
    pub(super) unloadable: Vec<Key>,
    pub(super) unloaded: BTreeSet<Key>,
    unloaded_bytes: usize,
    /// The number of loaded keys that have a record.
    records: usize,
}

impl KeySource {
    #[must_use]
    pub fn new(reads: Arc<KeyReads>, keys_max: usize) -> KeySource {
        KeySource {
            reads,
            keys_max,
            has_script: false,
            guessed: Vec::new(),
            unload_from: usize::MAX,
            unloadable: Vec::new(),
            unloaded: BTreeSet::new(),
            unloaded_bytes: 0,
            records: 0,
        }
    }

    /// Lets scripts unload absent keys once the execution has `keys` keys.
    #[must_use]
    pub fn unloading_from(self, keys: usize) -> KeySource {
        KeySource { unload_from: keys, ..self }
    }

    /// Returns the key with its contents and fingerprint, as read or as guessed. `loaded` is the
    /// number of keys that the execution has so far.
    pub(super) fn get(&mut self, key: &[u8], loaded: usize) -> Option<(Key, Option<Datum>, u64)> {
        let (key, (datum, mut version)) = match self.reads.get_key_value(key) {
            Some((key, read)) => (key.clone(), read.clone()),
            None => (self.guess(key, loaded)?, (None, 0)),
        };
        if version & UNCOMMITTED == 0 {
            version = fingerprint(datum.as_ref(), version);
        }
        if datum.is_some() {
            self.records += 1;
        } else if loaded >= self.unload_from {
            self.unloadable.push(key.clone());
        }
        Some((key, datum, version))
    }

    fn guess(&mut self, key: &[u8], loaded: usize) -> Option<Key> {
        let known = (loaded + self.unloaded.len()).saturating_sub(self.guessed.len());
        let is_affordable =
            self.guessed.len() < GUESSES_MIN + 2 * known && key.len() <= GUESSED_KEY_BYTES_MAX;
        (self.has_script && loaded < self.keys_max && is_affordable).then(|| {
            let key = Key::from(key);
            self.guessed.push(key.clone());
            key
        })
    }

    /// Notes that a key is unloaded. Returns false if the limits do not allow that.
    pub(super) fn unload(&mut self, key: &Key) -> bool {
        let has_room = self.unloaded.len() < UNLOADED_PER_RECORD * self.records.max(1)
            && self.unloaded_bytes + key.len() <= UNLOADED_BYTES_MAX;
        if has_room {
            self.unloaded_bytes += key.len();
            self.unloaded.insert(key.clone());
        }
        has_room
    }

    /// Returns the key if it was unloaded.
    pub(super) fn reload(&mut self, key: &[u8]) -> Option<Key> {
        let key = self.unloaded.take(key)?;
        self.unloaded_bytes -= key.len();
        self.unloadable.push(key.clone());
        Some(key)
    }
}
