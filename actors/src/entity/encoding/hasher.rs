//! Field hasher: a serializer that computes the [`FieldDigest`] of a message.
//!
//! A field's hash is a sum over its leaves, each mixed with the path that leads to it. No compatible
//! edit changes it: names take the place of positions, `Some(x)` is `x`, and an integer has no width.
//! Digests are stored, so the hashes must never change.

use super::{
    DecodeWithout, StackLimit, adapter, defaults, reader, schema::Field, verdicts::Question,
};
use serde::{Serialize, Serializer, ser};
use simpledynamo_data::{common::splitmix::nth as mix, entity::field_digest::FieldDigest};
use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
    fmt::Error,
};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the digest of a message whose encoding is `bytes`.
pub(super) fn digest<T: Serialize>(
    message: &T,
    bytes: &[u8],
    decode: DecodeWithout<T>,
) -> Option<FieldDigest> {
    let mut hashes = Hashes::of(message, Vec::new())?;
    let fields = BTreeSet::from_iter(hashes.fields.values().filter_map(|it| it.field));
    let shape =
        Question::new(("digest", decode as usize, type_name::<T>(), &fields, &hashes.variants));
    let without =
        |(position, name): Field<'_>| Hashes::of(&decode(bytes, position, name)?, Vec::new());
    let has_nonzero_default = |field: &Field<'static>| {
        // The field may also vanish, because its default is skipped.
        let differs_from_zero = |it: Hashes| it.uses(*field) || !it.writes(*field);
        Question::new((shape, field)).answer(|| without(*field).is_some_and(differs_from_zero))
    };
    // A new field is usually the last one.
    let tries_max = defaults::tries_max(bytes.len());
    let tried = fields.iter().rev().copied().take(tries_max).filter(|it| hashes.writes(*it));
    let is_default = |field| without(field).is_some_and(|it| it.sums().eq(hashes.sums()));
    let defaults = Vec::from_iter(tried.filter(has_nonzero_default).map(|it| (it, is_default(it))));
    if !defaults.is_empty() {
        hashes = Hashes::of(message, defaults)?;
    }
    let mut digest = FieldDigest::default();
    digest.has_list = hashes.has_list;
    digest.has_set = hashes.has_set;
    digest.has_aliases = shape.answer(|| {
        let mut variants = hashes.variants.iter().chain(&[""]);
        variants
            .any(|variant| reader::finds_alias(variant, |at, name| drop(decode(bytes, at, name))))
    });
    // A zero counts as unused unless its field's default is known, and must not match a skipped value.
    let has_known_default = |(position, name): Field<'static>| {
        let can_omit = || adapter::can_omit(|| drop(decode(bytes, position, name)));
        fields.len() <= tries_max && Question::new((shape, "omitted", name)).answer(can_omit)
    };
    for (name, FieldHash { field, hash, is_written }) in hashes.fields {
        if is_written || !field.is_some_and(has_known_default) {
            digest.add(name, hash.sum, hash.is_used);
        }
    }
    Some(digest)
}

#[derive(Clone, Copy, Default)]
struct Hash {
    sum: u64,
    is_used: bool,
}

impl Hash {
    fn add(&mut self, other: Hash) {
        self.sum = self.sum.wrapping_add(other.sum);
        self.is_used |= other.is_used;
    }
}

#[derive(Default)]
struct FieldHash {
    /// `None` unless a struct names the field.
    field: Option<Field<'static>>,
    hash: Hash,
    /// False if `skip_serializing_if` has skipped every occurrence.
    is_written: bool,
}

struct Hashes {
    /// By the hash of the field's name and of the enclosing name. Their number does not grow with
    /// the message, also if its type is recursive.
    fields: BTreeMap<u64, FieldHash>,
    variants: BTreeSet<&'static str>,
    has_list: bool,
    has_set: bool,
    /// The fields whose default is not zero, and whether they have it. Any other field is unused if
    /// it is zero.
    defaults: Vec<(Field<'static>, bool)>,
    stack: StackLimit,
}

impl Hashes {
    fn of<T: Serialize>(value: &T, defaults: Vec<(Field<'static>, bool)>) -> Option<Hashes> {
        let mut all = Hashes {
            fields: BTreeMap::new(),
            variants: BTreeSet::new(),
            has_list: false,
            has_set: false,
            defaults,
            stack: StackLimit::for_writing(),
        };
        let root = value.serialize(Hasher::new(&mut all, Place::default())).ok()?;
        let hash = Hash { is_used: true, ..root };
        all.fields.insert(0, FieldHash { field: None, hash, is_written: true });
        Some(all)
    }

    fn uses(&self, field: Field<'_>) -> bool {
        self.fields.values().any(|it| it.field == Some(field) && it.hash.is_used)
    }

    fn writes(&self, field: Field<'_>) -> bool {
        self.fields.values().any(|it| it.field == Some(field) && it.is_written)
    }

    fn sums(&self) -> impl Iterator<Item = (u64, u64)> {
        self.fields.iter().map(|(name, it)| (*name, it.hash.sum))
    }
}

#[derive(Clone, Copy, Default)]
struct Place {
    /// The hash of the names, positions and keys that lead to the value.
    path: u64,
    /// The hash of the innermost field or variant.
    name: u64,
    /// Whether the value is in a map's key or a set's element. Each of these has a single hash.
    is_in_key: bool,
    /// Whether an enclosing field has its default.
    is_default: bool,
}

impl Place {
    fn step(self, step: u64) -> Place {
        Place { path: mix(self.path, step), ..self }
    }

    fn named(self, name: u64) -> Place {
        Place { name, ..self.step(name) }
    }

    fn leaf(self, kind: Leaf, value: u64, is_used: bool) -> Hash {
        Hash { sum: mix(mix(self.path, kind as u64), value), is_used }
    }
}

/// The number is part of the hashes.
#[derive(Clone, Copy)]
enum Leaf {
    None = 1,
    Bool,
    Positive,
    Negative,
    Float,
    Text,
    Bytes,
    Variant,
    Length,
    Member,
}

struct Hasher<'a> {
    all: &'a mut Hashes,
    place: Place,
    /// The leaves so far that belong to no inner field.
    hash: Hash,
    /// The position of the next element or field.
    next: usize,
    /// The hash of the last key of a map, and whether that names a flattened field.
    key: (u64, bool),
}

type Hashed<T = Hash> = Result<T, Error>;

impl<'a> Hasher<'a> {
    fn new(all: &'a mut Hashes, place: Place) -> Hasher<'a> {
        Hasher { all, place, hash: Hash::default(), next: 0, key: (0, false) }
    }

    fn part<T: Serialize + ?Sized>(&mut self, place: Place, value: &T) -> Hashed {
        if self.all.stack.is_exceeded() {
            return Err(Error);
        }
        value.serialize(Hasher::new(self.all, place))
    }

    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed<()> {
        let hash = self.part(self.place.step(self.next as u64), value)?;
        self.hash.add(hash);
        self.next += 1;
        Ok(())
    }

    fn key<T: Serialize + ?Sized>(&mut self, key: &T) -> Hashed<u64> {
        Ok(self.part(Place { is_in_key: true, ..Place::default() }, key)?.sum)
    }

    fn member(&mut self, key: u64) {
        self.hash.add(self.place.leaf(Leaf::Member, key, true));
    }

    fn field<T: Serialize + ?Sized>(
        &mut self,
        name: u64,
        text: Option<&'static str>,
        value: Option<&T>,
    ) -> Hashed<()> {
        let field = text.map(|text| (self.next, text));
        self.next += 1;
        let has_default = self.all.defaults.iter().find(|it| Some(it.0) == field).map(|it| it.1);
        let is_default = self.place.is_default || has_default == Some(true);
        let place = Place { is_default, ..self.place.named(name) };
        let mut hash = match value {
            Some(value) => self.part(place, value)?,
            None => place.leaf(Leaf::None, 0, false),
        };
        // A flattened variant without contents has only its name and its place.
        if self.key.1 && hash.sum == 0 {
            hash.add(place.leaf(Leaf::Variant, name, type_name::<T>() == "()"));
        }
        hash.is_used = !is_default && (hash.is_used || has_default == Some(false));
        let entry = self.all.fields.entry(mix(self.place.name, name)).or_default();
        entry.is_written |= value.is_some();
        if !self.place.is_in_key {
            entry.field = entry.field.or(field);
            entry.hash.add(hash);
            self.hash.is_used |= hash.is_used;
        } else if hash.is_used {
            self.hash.add(hash);
        }
        Ok(())
    }

    fn named_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Hashed<()> {
        self.field(xxh3_64(name.as_bytes()), Some(name), Some(value))
    }

    fn skipped_field(&mut self, name: &'static str) -> Hashed<()> {
        self.field::<()>(xxh3_64(name.as_bytes()), Some(name), None)
    }

    fn numbered_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed<()> {
        self.field(mix(0, self.next as u64 + 1), None, Some(value))
    }

    fn variant(mut self, index: u32, name: &'static str) -> Hasher<'a> {
        self.all.variants.insert(name);
        let name = xxh3_64(name.as_bytes());
        // A key's hash leaves out unused fields, and must not depend on the order of variants.
        self.hash = self.place.leaf(Leaf::Variant, name, index != 0 || self.place.is_in_key);
        self.place = self.place.named(name);
        self
    }

    fn integer(self, kind: Leaf, size: u128) -> Hash {
        self.place.leaf(kind, xxh3_64(&size.to_le_bytes()), size != 0)
    }
}

/// Whether an iterator has the arbitrary order of a hash table or a heap.
fn is_unordered<I>() -> bool {
    let path = type_name::<I>().split('<').next().unwrap_or_default();
    path.contains("hash") || path.contains("heap")
}

macro_rules! widened {
    ($wide:ident: $($method:ident($narrow:ty)),+) => {
        $(fn $method(self, number: $narrow) -> Hashed {
            self.$wide(number.into())
        })+
    };
}

macro_rules! compounds {
    ($($method:ident($($argument:ty),*)),+) => {
        $(fn $method(self $(, _: $argument)*) -> Hashed<Self> { Ok(self) })+
    };
}

impl Serializer for Hasher<'_> {
    type Ok = Hash;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    widened! {
        serialize_i128: serialize_u8(u8), serialize_u16(u16), serialize_u32(u32),
        serialize_u64(u64), serialize_i8(i8), serialize_i16(i16), serialize_i32(i32),
        serialize_i64(i64)
    }
    widened!(serialize_f64: serialize_f32(f32));
    compounds! {
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(&'static str, usize), serialize_struct(&'static str, usize)
    }

    fn serialize_u128(self, number: u128) -> Hashed {
        Ok(self.integer(Leaf::Positive, number))
    }

    fn serialize_i128(self, number: i128) -> Hashed {
        let kind = if number < 0 { Leaf::Negative } else { Leaf::Positive };
        Ok(self.integer(kind, number.unsigned_abs()))
    }

    fn serialize_f64(self, float: f64) -> Hashed {
        Ok(self.place.leaf(Leaf::Float, float.to_bits(), float.to_bits() != 0))
    }

    fn serialize_bool(self, flag: bool) -> Hashed {
        Ok(self.place.leaf(Leaf::Bool, flag.into(), flag))
    }

    fn serialize_char(self, letter: char) -> Hashed {
        self.serialize_str(letter.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, text: &str) -> Hashed {
        Ok(self.place.leaf(Leaf::Text, xxh3_64(text.as_bytes()), !text.is_empty()))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Hashed {
        Ok(self.place.leaf(Leaf::Bytes, xxh3_64(bytes), !bytes.is_empty()))
    }

    fn serialize_none(self) -> Hashed {
        Ok(self.place.leaf(Leaf::None, 0, false))
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Hashed {
        let hash = self.part(self.place, value)?;
        // `Some(None)` must differ from `None`.
        let is_nested_none = hash.sum == self.place.leaf(Leaf::None, 0, false).sum;
        Ok(if is_nested_none {
            self.place.leaf(Leaf::None, 1, true)
        } else {
            Hash { is_used: true, ..hash }
        })
    }

    fn serialize_unit(self) -> Hashed {
        Ok(Hash::default())
    }

    fn serialize_unit_struct(self, _: &str) -> Hashed {
        self.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Hashed {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, name: &'static str) -> Hashed {
        Ok(self.variant(index, name).hash)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Hashed {
        let mut variant = self.variant(index, name);
        let contents = variant.part(variant.place, value)?;
        variant.hash.add(contents);
        Ok(variant.hash)
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Hashed<Self> {
        Ok(self.variant(index, name))
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Hashed<Self> {
        Ok(self.variant(index, name))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(mut self, elements: I) -> Hashed {
        let is_set = is_unordered::<I::IntoIter>();
        for element in elements {
            if is_set {
                let key = self.key(&element)?;
                self.member(key);
                self.all.has_set = true;
            } else {
                self.element(&element)?;
            }
        }
        ser::SerializeSeq::end(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl ser::SerializeSeq for Hasher<'_> {
    type Ok = Hash;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Hashed<()> {
        self.element(element)
    }

    fn end(mut self) -> Hashed {
        self.all.has_list |= self.next > 1;
        self.hash.add(self.place.leaf(Leaf::Length, self.next as u64, self.next > 0));
        Ok(self.hash)
    }
}

impl ser::SerializeMap for Hasher<'_> {
    type Ok = Hash;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Hashed<()> {
        // A struct with `flatten` is written as a map. Only its fields have keys of the type `str`.
        self.key = (self.key(key)?, type_name::<T>() == "str");
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed<()> {
        let (key, is_field) = self.key;
        if is_field {
            return self.field(key, None, Some(value));
        }
        self.member(key);
        let hash = self.part(self.place.step(key), value)?;
        self.hash.add(hash);
        Ok(())
    }

    fn end(self) -> Hashed {
        Ok(self.hash)
    }
}

/// Implements a trait for compound values, whose method hashes one part.
macro_rules! hash_parts {
    ($name:ident: $method:ident($($key:ident)?) => $hash:ident $(; $skip:ident)?) => {
        impl ser::$name for Hasher<'_> {
            type Ok = Hash;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? part: &T) -> Hashed<()> {
                self.$hash($($key,)? part)
            }

            $(fn $skip(&mut self, name: &'static str) -> Hashed<()> {
                self.skipped_field(name)
            })?

            fn end(self) -> Hashed {
                Ok(self.hash)
            }
        }
    };
}

hash_parts!(SerializeTuple: serialize_element() => element);
hash_parts!(SerializeTupleStruct: serialize_field() => numbered_field);
hash_parts!(SerializeTupleVariant: serialize_field() => numbered_field);
hash_parts!(SerializeStruct: serialize_field(name) => named_field; skip_field);
hash_parts!(SerializeStructVariant: serialize_field(name) => named_field; skip_field);
