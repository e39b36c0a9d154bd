//! The types of keys, and their encodings, which sort like the values.

use simpledynamo_data::{
    types::tables::{
        KeyType,
        key::{BYTES, SIGNED, STRING, put_bytes, take_bytes},
    },
    value::Value,
};

/// The key of a [`Table`](super::Table): an integer of fixed width, a `String`, a `Vec<u8>`, or a
/// tuple of up to four keys. Rows are ordered like their keys in a `BTreeMap`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the key of a table",
    note = "use an integer of fixed width, `String`, `Vec<u8>`, or a tuple of them"
)]
pub trait TableKey: Ord + sealed::Encode + sealed::Decode {}

/// The encodings are stored, so other crates cannot add any.
pub(super) mod sealed {
    use super::KeyType;

    pub trait Encode {
        fn write(&self, to: &mut Vec<u8>);
    }

    pub trait Decode: Sized {
        fn describe(to: &mut KeyType);

        fn take(rest: &mut &[u8]) -> Option<Self>;
    }
}

use sealed::{Decode, Encode};

pub(super) fn key_type<K: Decode>() -> KeyType {
    let mut key_type = KeyType::default();
    K::describe(&mut key_type);
    key_type
}

pub(super) fn encode<K: Encode + ?Sized>(key: &K) -> Value {
    let mut bytes = Vec::new();
    key.write(&mut bytes);
    bytes.into()
}

pub(super) fn decode<K: Decode>(mut bytes: &[u8]) -> Option<K> {
    K::take(&mut bytes).filter(|_| bytes.is_empty())
}

macro_rules! integers {
    ($($integer:ty),+) => {$(
        impl TableKey for $integer {}

        impl Encode for $integer {
            fn write(&self, to: &mut Vec<u8>) {
                // The minimum is the sign bit, or 0.
                to.extend((self ^ Self::MIN).to_be_bytes());
            }
        }

        impl Decode for $integer {
            fn describe(to: &mut KeyType) {
                to.push(size_of::<Self>() as u8 | if Self::MIN == 0 { 0 } else { SIGNED });
            }

            fn take(rest: &mut &[u8]) -> Option<Self> {
                let bytes = rest.split_off(..size_of::<Self>())?.try_into().ok()?;
                Some(Self::from_be_bytes(bytes) ^ Self::MIN)
            }
        }
    )+};
}

integers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128);

macro_rules! byte_strings {
    ($($owned:ty: $code:ident),+) => {$(
        impl TableKey for $owned {}

        impl Encode for $owned {
            fn write(&self, to: &mut Vec<u8>) {
                put_bytes(self.as_ref(), to);
            }
        }

        impl Decode for $owned {
            fn describe(to: &mut KeyType) {
                to.push($code);
            }

            fn take(rest: &mut &[u8]) -> Option<Self> {
                take_bytes(rest)?.try_into().ok()
            }
        }
    )+};
}

byte_strings!(String: STRING, Vec<u8>: BYTES);

impl Encode for str {
    fn write(&self, to: &mut Vec<u8>) {
        put_bytes(self.as_bytes(), to);
    }
}

impl Encode for [u8] {
    fn write(&self, to: &mut Vec<u8>) {
        put_bytes(self, to);
    }
}

macro_rules! tuples {
    ($(($($part:ident $index:tt),+)),+) => {$(
        impl<$($part: TableKey),+> TableKey for ($($part,)+) {}

        impl<$($part: Encode),+> Encode for ($($part,)+) {
            fn write(&self, to: &mut Vec<u8>) {
                $(self.$index.write(to);)+
            }
        }

        impl<$($part: Decode),+> Decode for ($($part,)+) {
            fn describe(to: &mut KeyType) {
                $($part::describe(to);)+
            }

            fn take(rest: &mut &[u8]) -> Option<Self> {
                Some(($($part::take(rest)?,)+))
            }
        }
    )+};
}

tuples!((A 0, B 1), (A 0, B 1, C 2), (A 0, B 1, C 2, D 3));

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    /// Existing data directories contain these bytes.
    #[test]
    fn the_encoding_never_changes() {
        type Key = (i16, String, (u8, Vec<u8>));
        let key: Key = (-2, "a\0".to_owned(), (7, vec![0xff]));
        assert_eq!(&*encode(&key), b"\x7f\xfea\0\xff\0\x01\x07\xff\0\x01");
        assert_eq!(Some(key_type::<Key>()), KeyType::from_codes(b"\x22\x40\x01\x41"));
        assert_eq!(key_type::<Key>().to_string(), "(i16, String, u8, bytes)");
        assert_eq!(key_type::<Key>().show(&encode(&key)), r#"(-2, "a\0", 7, b"\xff")"#);
        assert_eq!(key_type::<i128>().show(&encode(&i128::MIN)), i128::MIN.to_string());
    }

    fn key() -> impl Strategy<Value = (Vec<u8>, i8, String, u128)> {
        let bytes = vec(prop_oneof![Just(0), Just(1), Just(0xff)], 0..3);
        (bytes, -2..2_i8, "[\\x00aé]{0,2}", any::<u128>())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn encodings_sort_like_their_keys(keys in vec(key(), 8)) {
            for (one, other) in keys.iter().flat_map(|one| keys.iter().map(move |it| (one, it))) {
                assert_eq!(encode(one).cmp(&encode(other)), one.cmp(other));
                assert_eq!(decode(&encode(one)), Some(one.clone()));
            }
        }

        #[test]
        fn any_bytes_are_one_key_or_none(bytes in vec(prop_oneof![0..2_u8, 0xfe..=0xff_u8], 0..9)) {
            type Key = (Vec<u8>, i8, String);
            assert!(decode::<Key>(&bytes).is_none_or(|key| *encode(&key) == bytes[..]));
            assert_eq!(
                key_type::<Key>().show(&bytes).starts_with('('),
                decode::<Key>(&bytes).is_some()
            );
        }
    }
}
