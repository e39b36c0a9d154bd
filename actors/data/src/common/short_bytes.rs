//! Immutable bytes with a small-string optimization.
//!
//! Most keys are short. Storing them inline avoids an allocation when decoding, a reference count
//! when cloning, and a cache miss when comparing.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
    sync::Arc,
};

/// The inline capacity. It makes the type three words long, one more than `Arc<[u8]>`.
const SHORT_MAX: usize = 22;

/// Stores up to 22 bytes inline, and longer strings behind a reference count.
#[derive(Clone)]
pub struct ShortBytes(Repr);

#[derive(Clone)]
enum Repr {
    /// Padded with zeros after `len` bytes.
    Short { len: u8, bytes: [u8; SHORT_MAX] },
    /// A string of more than [`SHORT_MAX`] bytes.
    Long(Arc<[u8]>),
}

impl Deref for ShortBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Short { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or(bytes),
            Repr::Long(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for ShortBytes {
    fn from(from: &[u8]) -> ShortBytes {
        let mut bytes = [0; SHORT_MAX];
        ShortBytes(match (bytes.get_mut(..from.len()), u8::try_from(from.len())) {
            (Some(to), Ok(len)) => {
                to.copy_from_slice(from);
                Repr::Short { len, bytes }
            }
            _ => Repr::Long(from.into()),
        })
    }
}

impl From<Vec<u8>> for ShortBytes {
    fn from(from: Vec<u8>) -> ShortBytes {
        from.as_slice().into()
    }
}

impl fmt::Debug for ShortBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

impl PartialEq for ShortBytes {
    fn eq(&self, other: &ShortBytes) -> bool {
        match (&self.0, &other.0) {
            // A fixed-size comparison compiles to a few instructions instead of a call.
            (Repr::Short { len: l, bytes: left }, Repr::Short { len: r, bytes: right }) => {
                l == r && left == right
            }
            (Repr::Long(left), Repr::Long(right)) => left == right,
            _ => false,
        }
    }
}

impl Eq for ShortBytes {}

impl PartialOrd for ShortBytes {
    fn partial_cmp(&self, other: &ShortBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ShortBytes {
    fn cmp(&self, other: &ShortBytes) -> Ordering {
        match (&self.0, &other.0) {
            // Both are padded with zeros, so the length only breaks ties.
            (Repr::Short { len: l, bytes: left }, Repr::Short { len: r, bytes: right }) => {
                (numbers(left), l).cmp(&(numbers(right), r))
            }
            _ => (**self).cmp(&**other),
        }
    }
}

/// Converts the bytes to two overlapping big-endian integers, which compare as the bytes do.
fn numbers(bytes: &[u8; SHORT_MAX]) -> (u128, u64) {
    let first = bytes.first_chunk().copied().map_or(0, u128::from_be_bytes);
    (first, bytes.last_chunk().copied().map_or(0, u64::from_be_bytes))
}

/// Hashes like a slice, so that maps can be queried with slices.
impl Hash for ShortBytes {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::hash::{BuildHasher, RandomState};

    /// Byte strings around the inline capacity, with many zeros and repeated bytes.
    fn some() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3_u8, 0..2 * SHORT_MAX)
    }

    proptest! {
        #[test]
        fn comparison_and_hash_match_those_of_a_slice(left in some(), right in some()) {
            let (short, other) = (ShortBytes::from(left.clone()), ShortBytes::from(&*right));
            prop_assert_eq!(&*short, &*left);
            prop_assert_eq!(&*short.clone(), &*left);
            prop_assert_eq!(short == other, left == right);
            prop_assert!(short == ShortBytes::from(&*left));
            prop_assert_eq!(short.cmp(&other), left.cmp(&right));
            let hasher = RandomState::new();
            prop_assert_eq!(hasher.hash_one(&short), hasher.hash_one(&*left));
        }
    }

    #[test]
    fn padding_is_not_part_of_the_value() {
        assert!(ShortBytes::from(&b"a"[..]) != ShortBytes::from(&b"a\0"[..]));
    }

    #[test]
    fn strings_with_a_common_prefix_sort_correctly() {
        for common in 0..=SHORT_MAX {
            let ending = |end: &[u8]| ShortBytes::from([&vec![7; common], end].concat());
            let all = [ending(b""), ending(b"\0"), ending(b"\0\xff"), ending(b"\x01")];
            assert!(all.is_sorted_by(|one, next| one < next), "after {common} bytes");
        }
    }

    #[test]
    fn the_type_is_three_words_long() {
        assert_eq!(size_of::<ShortBytes>(), 3 * size_of::<usize>());
    }
}
