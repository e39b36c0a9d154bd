//! Script buckets: the scripts of `SCRIPT LOAD`, partitioned by digest over a fixed set of keys.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

pub const BUCKETS: u8 = 64;
/// The size limit of a bucket with several scripts. All buckets together take 16 MiB.
const BUCKET_BYTES: usize = 256 * 1024;
/// What a script counts in addition to its text, which limits the number of scripts.
const ENTRY_BYTES: usize = 256;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptBucket {
    /// The catalog's `script_generation` at the last write. An older bucket counts as empty.
    generation: u64,
    /// Oldest first.
    scripts: VecDeque<Vec<u8>>,
}

/// The bucket of a script, from its digest in hex.
pub fn bucket_of(digest: &str) -> Option<u8> {
    u8::from_str_radix(digest.get(..2)?, 16).ok().map(|byte| byte % BUCKETS)
}

impl ScriptBucket {
    pub fn scripts(&self, generation: u64) -> impl Iterator<Item = &[u8]> {
        let is_current = self.generation >= generation;
        self.scripts.iter().filter(move |_| is_current).map(Vec::as_slice)
    }

    /// Adds a script, and evicts the oldest others until the bucket fits into `bytes_max`. Returns
    /// `false` if the bucket already had the script.
    pub fn add(&mut self, generation: u64, text: &[u8], bytes_max: usize) -> bool {
        if self.generation < generation {
            *self = ScriptBucket { generation, scripts: VecDeque::new() };
        }
        if self.scripts.iter().any(|script| script == text) {
            return false;
        }
        self.scripts.push_back(text.to_vec());
        let mut bytes: usize = self.scripts.iter().map(|it| it.len() + ENTRY_BYTES).sum();
        while bytes > BUCKET_BYTES.min(bytes_max) && self.scripts.len() > 1 {
            bytes -= self.scripts.pop_front().map_or(0, |it| it.len() + ENTRY_BYTES);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_bounded_and_a_flush_empties_it() {
        let mut bucket = ScriptBucket::default();
        for number in 0..=255 {
            bucket.add(0, &[number; 4096 - ENTRY_BYTES], usize::MAX);
        }
        let kept: Vec<u8> = bucket.scripts(0).map(|script| script[0]).collect();
        assert_eq!(kept, Vec::from_iter(192..=255));
        assert_eq!(bucket.scripts(1).count(), 0);
        bucket.add(1, b"new", usize::MAX);
        assert_eq!(Vec::from_iter(bucket.scripts(1)), [b"new"]);
    }
}
