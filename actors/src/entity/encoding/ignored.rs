//! Ignored fields: the declaration that a type deliberately reads a subset of a value.

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor},
    ser::SerializeMap,
};
use std::{cell::RefCell, collections::BTreeSet, fmt};

/// Declares that a struct or a variant ignores the fields that it lacks. Without it, a node declines
/// a value that uses such a field.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # use simpledynamo_actors::entity::IgnoredFields;
/// #[derive(Serialize, Deserialize)]
/// struct Sale {
///     cents: u64,
///     #[serde(flatten)]
///     rest: IgnoredFields,
/// }
/// ```
///
/// The fields are discarded, so a state or a row loses them when it is stored again. The types of
/// the struct's own fields need their own declarations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IgnoredFields;

impl Serialize for IgnoredFields {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_map(Some(0))?.end()
    }
}

impl<'de> Deserialize<'de> for IgnoredFields {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<IgnoredFields, D::Error> {
        input.deserialize_map(Discarder).map(|()| IgnoredFields)
    }
}

thread_local! {
    /// `None` unless [`discarded_strings`] is running.
    static DISCARDED: RefCell<Option<BTreeSet<usize>>> = const { RefCell::new(None) };
}

/// Also returns the addresses of the strings in the input that an [`IgnoredFields`] has discarded.
/// The fields with these names need no probe.
pub(super) fn discarded_strings<R>(decode: impl FnOnce() -> R) -> (R, BTreeSet<usize>) {
    /// Also restores the outer set after a panic of the type.
    struct Restore(Option<BTreeSet<usize>>);

    impl Drop for Restore {
        fn drop(&mut self) {
            DISCARDED.set(self.0.take());
        }
    }

    let _outer = Restore(DISCARDED.replace(Some(BTreeSet::new())));
    let result = decode();
    (result, DISCARDED.take().unwrap_or_default())
}

/// Unlike serde's `IgnoredAny`, it visits every part of a value, and so refuses a
/// [probe](super::probe).
struct Discarder;

impl<'de> DeserializeSeed<'de> for Discarder {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

macro_rules! discard_leaves {
    ($($method:ident($($type:ty)?)),+) => {
        $(fn $method<E: Error>(self $(, _: $type)?) -> Result<(), E> {
            Ok(())
        })+
    };
}

impl<'de> Visitor<'de> for Discarder {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("fields to ignore")
    }

    discard_leaves! {
        visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str),
        visit_bytes(&[u8]), visit_unit(), visit_none()
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<(), E> {
        DISCARDED.with_borrow_mut(|discarded| {
            if let Some(discarded) = discarded {
                discarded.insert(text.as_ptr().addr());
            }
        });
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        self.deserialize(input)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while elements.next_element_seed(Discarder)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_entry_seed(Discarder, Discarder)?.is_some() {}
        Ok(())
    }
}
