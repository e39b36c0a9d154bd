//! Cost limits for commands whose arguments multiply the stored data.
//!
//! Most commands cost at most the size of their arguments plus the size of their keys. A count or
//! a repeated argument can make the cost a product of the two. Such a command computes its cost
//! first, and is refused before it builds a reply or changes a key.
//!
//! The limits count bytes, not time, so all nodes reach the same decision.

use crate::{
    args::{self, Failure},
    run::{Run, Stop},
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The largest reply, unless values may be larger than a quarter of it. Bytes.
const REPLY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of an element of a reply beside its text: its type, its length and two line ends.
const ELEMENT_OVERHEAD: usize = 16;
/// Stored bytes that a command may read a second time because it repeats keys, unless values may be
/// larger than a quarter of it.
const REPEATED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The bytes that a reply may still grow by.
pub(super) struct ReplyBudget {
    left: usize,
    most: usize,
}

impl ReplyBudget {
    pub(super) fn new(run: &Run) -> ReplyBudget {
        let most = REPLY_BYTES_MAX.max(run.value_bytes_max().saturating_mul(4));
        ReplyBudget { left: most, most }
    }

    /// Counts an element with a text of so many bytes.
    pub(super) fn take(&mut self, bytes: usize) -> Result<(), Failure> {
        let (left, most) = (self.left.checked_sub(bytes + ELEMENT_OVERHEAD), self.most);
        self.left = left.ok_or_else(|| {
            format!("ERR the reply would be larger than {most} bytes: ask for fewer elements")
        })?;
        Ok(())
    }
}

/// Refuses a reply whose elements have these lengths if it would be too large.
pub(super) fn check_reply(
    run: &Run,
    lengths: impl IntoIterator<Item = usize>,
) -> Result<(), Failure> {
    let mut budget = ReplyBudget::new(run);
    lengths.into_iter().try_for_each(|bytes| budget.take(bytes))
}

/// Bytes of a key's value as it is stored.
pub(super) fn stored_bytes(run: &mut Run, key: &[u8]) -> Result<usize, Stop> {
    let stored = run.get(key)?.map(|live| live.content.store(None));
    Ok(stored.as_ref().and_then(|datum| datum.value()).map_or(0, |value| value.len()))
}

/// Refuses a command that processes the whole value of each key if it repeats large keys too often.
pub(super) fn check_repeats<'a>(
    run: &mut Run,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), Stop> {
    let mut counts: BTreeMap<&Bytes, usize> = BTreeMap::new();
    keys.into_iter().for_each(|key| *counts.entry(key).or_default() += 1);
    let most = REPEATED_BYTES_MAX.max(run.value_bytes_max().saturating_mul(4));
    let mut repeated: usize = 0;
    for (key, count) in counts.into_iter().filter(|(_, count)| *count > 1) {
        repeated = repeated.saturating_add(stored_bytes(run, key)?.saturating_mul(count - 1));
    }
    if repeated > most {
        return Err(format!(
            "ERR the command repeats keys with more than {most} bytes in all: name each key once"
        )
        .into());
    }
    Ok(())
}

/// The keys in their order, each once.
pub(super) fn distinct(keys: &[Bytes]) -> impl Iterator<Item = &Bytes> {
    let mut seen = BTreeSet::new();
    keys.iter().filter(move |key| seen.insert(*key))
}

/// Whether the reply to a command on one key can be many times larger than the key's value.
#[must_use]
pub fn may_amplify(name: &str, args: &[Bytes]) -> bool {
    let rest = args.get(2..).unwrap_or_default();
    match name {
        "srandmember" | "hrandfield" | "zrandmember" => {
            rest.first().is_some_and(|count| count.starts_with(b"-"))
        }
        "hmget" | "xclaim" => distinct(rest).count() < rest.len(),
        "sort" | "sort_ro" => rest.iter().any(|option| args::is(option, "GET")),
        _ => false,
    }
}
