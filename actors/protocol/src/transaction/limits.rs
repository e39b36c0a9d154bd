//! The limits on the keys of a transaction.

use crate::outcome::{Refusal, RefusalCause};
use simpledynamo_data::value::Key;

/// The most keys of a batch of several transactions. A transaction with more keys is *large*.
pub const BATCH_KEYS_MAX: usize = 1_024;
/// The most keys of one transaction.
pub const KEYS_MAX: usize = 262_144;
/// The total length of a large transaction's keys, all of which the primary key's intent lists.
pub const NAME_BYTES_MAX: usize = 8 << 20;
/// The keys, and the length of their names, in one chunk of a command that is split.
const CHUNK_KEYS: usize = 65_536;
const CHUNK_NAME_BYTES: usize = 4 << 20;
/// A large transaction reads no further keys once it holds values of this many bytes.
pub(super) const VALUE_BYTES_MAX: usize = 256 << 20;
/// The size of a group batch's commands. A larger transaction uses two-phase commit.
pub const GROUP_BATCH_BYTES_MAX: usize = 512 * 1024;

pub const TOO_MANY_KEYS: Refusal =
    Refusal::new(RefusalCause::TooLarge, "ERR a transaction has 262144 keys at most");
const NAMES_TOO_LONG: Refusal = Refusal::new(
    RefusalCause::TooLarge,
    "ERR a transaction has 1024 keys at most if their names exceed 8 MiB",
);
pub(super) const VALUES_TOO_LONG: Refusal = Refusal::new(
    RefusalCause::TooLarge,
    "ERR a transaction has 1024 keys at most if their values exceed 256 MiB",
);
const _: () = assert!(
    BATCH_KEYS_MAX == 1_024
        && KEYS_MAX == 262_144
        && NAME_BYTES_MAX >> 20 == 8
        && VALUE_BYTES_MAX >> 20 == 256,
    "the error texts state the limits"
);

/// Checks the distinct keys of a transaction.
pub(super) fn check<'a>(keys: impl IntoIterator<Item = &'a Key>) -> Result<(), Refusal> {
    let sum = |(count, bytes), key: &Key| (count + 1, bytes + key.len());
    let (count, bytes) = keys.into_iter().fold((0, 0), sum);
    if count > KEYS_MAX {
        return Err(TOO_MANY_KEYS);
    }
    if count > BATCH_KEYS_MAX && bytes > NAME_BYTES_MAX { Err(NAMES_TOO_LONG) } else { Ok(()) }
}

/// Splits keys into consecutive chunks that each fit into a transaction.
pub fn chunks(mut keys: &[Key]) -> impl Iterator<Item = &[Key]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = keys.iter().take(CHUNK_KEYS).take_while(|key| {
            bytes += key.len();
            bytes <= CHUNK_NAME_BYTES
        });
        let length = fitting.count().max(1);
        keys.split_off(..length)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_as_long_as_the_limits_allow() {
        for (length, count, expected) in
            [(1, 0, &[][..]), (64, CHUNK_KEYS + 1, &[CHUNK_KEYS, 1]), (2_048, 3_000, &[2_048, 952])]
        {
            let keys = vec![Key::from(&vec![b'k'; length][..]); count];
            assert_eq!(chunks(&keys).map(<[Key]>::len).collect::<Vec<_>>(), expected);
            assert!(chunks(&keys).all(|chunk| check(chunk).is_ok()));
            assert_eq!(check(keys.iter().chain(&keys)).is_err(), expected.len() > 1);
        }
    }
}
