//! Schema reader: decodes postcard by its stored schema, and hands it to a type by names.
//!
//! No part of the value is reinterpreted, and only an unknown field with its default value is
//! dropped. serde itself checks the range of an integer.

use super::{
    DecodeError, StackLimit,
    error::Fault,
    schema::{Field, Kind, Schema, Shape},
};
use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, IgnoredAny, IntoDeserializer, MapAccess,
        SeqAccess, VariantAccess, Visitor,
        value::{BorrowedStrDeserializer, MapDeserializer, U32Deserializer},
    },
};
use std::{
    any::type_name,
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

/// A schema may be cyclic, and its values may be empty, so their depth and number are limited.
pub(super) const DEPTH_MAX: usize = 256;
const VALUES_PER_BYTE_MAX: usize = 64;

thread_local! {
    /// The paths of the structs and enums whose fields were read while a field was omitted.
    pub(super) static STRUCTS_READ: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) };
    static HAS_FOUND_ALIAS: Cell<bool> = const { Cell::new(false) };
}

/// No field has this position. An omitted field with it names the variant whose enum is probed.
const PROBE: usize = usize::MAX - 1;

/// Whether the enum of the stored `variant`, or a struct before it, has more names than parts. An
/// empty name probes all structs. `read_without` decodes the value without a field.
pub(super) fn finds_alias(variant: &str, read_without: impl FnOnce(usize, &str)) -> bool {
    HAS_FOUND_ALIAS.set(false);
    read_without(PROBE, variant);
    HAS_FOUND_ALIAS.get()
}

type Decoded<T> = Result<T, DecodeError>;

/// Decodes a value as if the field `omitted` were not stored.
pub(super) fn read<T: DeserializeOwned>(
    value: &[u8],
    schema: &[u8],
    omitted: Option<Field<'_>>,
    stack: StackLimit,
) -> Decoded<T> {
    let schema = Schema::parse(schema).ok_or_else(malformed)?;
    let mut input = Input { omitted, stack, ..Input::new(value, &schema) };
    let value = T::deserialize(input.reader()?).map_err(|why| why.in_postcard(""))?;
    if input.rest.is_empty() { Ok(value) } else { Err(malformed()) }
}

/// Decodes a value without its type.
pub(super) fn read_with<S>(value: &[u8], schema: &[u8], seed: S) -> Decoded<()>
where
    S: for<'de> DeserializeSeed<'de, Value = ()>,
{
    let schema = Schema::parse(schema).ok_or_else(malformed)?;
    seed.deserialize(Input::new(value, &schema).reader()?)
}

#[cold]
fn malformed() -> DecodeError {
    DecodeError::new("the value does not match its schema")
}

struct Input<'de> {
    shapes: &'de [Shape<'de>],
    defaults: &'de [Field<'de>],
    omitted: Option<Field<'de>>,
    rest: &'de [u8],
    budget: usize,
    stack: StackLimit,
}

impl<'de> Input<'de> {
    fn new(value: &'de [u8], schema: &'de Schema<'de>) -> Input<'de> {
        let budget = (value.len() + schema.encoded_bytes).saturating_mul(VALUES_PER_BYTE_MAX);
        let Schema { shapes, defaults, .. } = schema;
        Input { shapes, defaults, omitted: None, rest: value, budget, stack: StackLimit::NONE }
    }

    fn reader(&mut self) -> Decoded<Reader<'_, 'de>> {
        let shape = self.shapes.first().ok_or_else(malformed)?;
        Ok(Reader { input: self, shape, name: "", depth: 0 })
    }
}

struct Reader<'a, 'de> {
    input: &'a mut Input<'de>,
    shape: &'de Shape<'de>,
    /// The name of the field or variant.
    name: &'de str,
    depth: usize,
}

impl<'a, 'de> Reader<'a, 'de> {
    fn take<T: Deserialize<'de>>(&mut self) -> Decoded<T> {
        let (value, rest) = postcard::take_from_bytes(self.input.rest).map_err(|_| malformed())?;
        self.input.rest = rest;
        Ok(value)
    }

    #[inline]
    fn into_part(self, index: usize) -> Decoded<Self> {
        let has_room = self.depth < DEPTH_MAX && !self.input.stack.is_exceeded();
        let part = self.shape.part(index).filter(|_| has_room).ok_or_else(malformed)?;
        let shape = self.input.shapes.get(part.shape).ok_or_else(malformed)?;
        self.input.budget = self.input.budget.checked_sub(1).ok_or_else(malformed)?;
        Ok(Reader { input: self.input, shape, name: part.name, depth: self.depth + 1 })
    }

    #[inline]
    fn part(&mut self, index: usize) -> Decoded<Reader<'_, 'de>> {
        Reader { input: &mut *self.input, shape: self.shape, name: self.name, depth: self.depth }
            .into_part(index)
    }

    fn skip(mut self) -> Decoded<()> {
        let kind = self.shape.kind;
        match kind {
            Kind::Option | Kind::Seq | Kind::Map => {
                // The tag of an option is also its length.
                let length: usize = self.take()?;
                for _ in 0..length {
                    self.part(0)?.skip()?;
                    if kind == Kind::Map {
                        self.part(1)?.skip()?;
                    }
                }
                Ok(())
            }
            Kind::Tuple | Kind::Struct => {
                (0..self.shape.parts.len()).try_for_each(|index| self.part(index)?.skip())
            }
            Kind::Enum => {
                let index = self.take()?;
                self.into_part(index)?.skip()
            }
            _ => self.visit(IgnoredAny).map(drop),
        }
    }

    fn read_part<S: DeserializeSeed<'de>>(&mut self, index: usize, seed: S) -> Decoded<S::Value> {
        let part = self.part(index)?;
        let name = part.name;
        seed.deserialize(part)
            .map_err(|why| if name.is_empty() { why } else { why.in_postcard(name) })
    }

    /// Lets `visit` read the elements, entries or fields. It must read all of them.
    fn visit_parts<T>(
        mut self,
        visit: impl FnOnce(&mut Parts<'a, 'de>) -> Decoded<T>,
    ) -> Decoded<T> {
        let has_length = matches!(self.shape.kind, Kind::Seq | Kind::Map);
        let length = if has_length { self.take()? } else { self.shape.parts.len() };
        let mut parts = Parts { reader: self, next: 0, length, known: None };
        let value = visit(&mut parts)?;
        if parts.next < length {
            return Err(DecodeError::unknown("element", &parts.next.to_string()));
        }
        Ok(value)
    }

    #[cold]
    fn mismatch(&self, wanted: &str) -> DecodeError {
        let stored = format!("{:?}", self.shape.kind).to_lowercase();
        let fault = if self.shape.kind == Kind::Option { Fault::Option } else { Fault::Other };
        DecodeError {
            fault,
            ..DecodeError::new(format!("the stored {stored} cannot become {wanted}"))
        }
    }

    /// Hands the value to `visitor` as its stored kind.
    fn visit<V: Visitor<'de>>(mut self, visitor: V) -> Decoded<V::Value> {
        match self.shape.kind {
            Kind::Unit => visitor.visit_unit(),
            Kind::Bool => visitor.visit_bool(self.take()?),
            Kind::U8 => visitor.visit_u8(self.take()?),
            Kind::U16 => visitor.visit_u16(self.take()?),
            Kind::U32 => visitor.visit_u32(self.take()?),
            Kind::U64 => visitor.visit_u64(self.take()?),
            Kind::U128 => visitor.visit_u128(self.take()?),
            Kind::I8 => visitor.visit_i8(self.take()?),
            Kind::I16 => visitor.visit_i16(self.take()?),
            Kind::I32 => visitor.visit_i32(self.take()?),
            Kind::I64 => visitor.visit_i64(self.take()?),
            Kind::I128 => visitor.visit_i128(self.take()?),
            Kind::F32 => visitor.visit_f32(self.take()?),
            Kind::F64 => visitor.visit_f64(self.take()?),
            Kind::Char => visitor.visit_char(self.take()?),
            Kind::Str => visitor.visit_borrowed_str(self.take()?),
            Kind::Bytes => visitor.visit_borrowed_bytes(self.take()?),
            Kind::Option => {
                if self.take()? {
                    visitor.visit_some(self.into_part(0)?)
                } else {
                    visitor.visit_none()
                }
            }
            Kind::Seq | Kind::Tuple => self.visit_parts(|parts| visitor.visit_seq(parts)),
            Kind::Map | Kind::Struct => self.visit_parts(|parts| visitor.visit_map(parts)),
            Kind::Enum => visitor.visit_enum(self),
        }
    }

    /// Reads an integer of up to 64 bits. serde's visitors for these take no wider type.
    fn narrow_integer<V: Visitor<'de>>(mut self, visitor: V) -> Decoded<V::Value> {
        let number: Option<i128> = match self.shape.kind {
            Kind::U128 => self.take::<u128>()?.try_into().ok(),
            Kind::I128 => Some(self.take()?),
            _ => return self.visit(visitor),
        };
        match number.map(|number| (u64::try_from(number), i64::try_from(number))) {
            Some((Ok(number), _)) => visitor.visit_u64(number),
            Some((_, Ok(number))) => visitor.visit_i64(number),
            _ => Err(DecodeError::too_wide(&visitor)),
        }
    }
}

/// Completes the error of a struct whose `stored` fields are not the type's `fields`.
#[cold]
fn struct_error(why: DecodeError, stored: &Shape<'_>, fields: &[&str]) -> DecodeError {
    let has_moved = (stored.parts.iter())
        .any(|it| fields.contains(&it.name) && fields.get(it.index) != Some(&it.name));
    let would_misread = why.would_misread || has_moved;
    let why = match (&why.fault, stored.parts.iter().find(|it| !fields.contains(&it.name))) {
        // The dropped field may be the missing one under a new name.
        (Fault::MissingField(_), Some(dropped)) => DecodeError::unknown("field", dropped.name),
        (Fault::MissingField(name), None) => DecodeError::new(format!(
            "the field `{name}` is not stored, so it needs #[serde(default)]"
        )),
        _ => why,
    };
    DecodeError { would_misread, ..why }
}

macro_rules! narrow_integers {
    ($($method:ident),+) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
            self.narrow_integer(visitor)
        })+
    };
}

macro_rules! stored_kinds {
    ($($method:ident($($argument:ty),*)),+) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* visitor: V) -> Decoded<V::Value> {
            self.visit(visitor)
        })+
    };
}

impl<'de> Deserializer<'de> for Reader<'_, 'de> {
    type Error = DecodeError;

    /// Presents an enum as JSON does, because serde cannot buffer one.
    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Decoded<V::Value> {
        if self.shape.kind != Kind::Enum {
            return self.visit(visitor);
        }
        let index = self.take()?;
        let variant = self.into_part(index)?;
        if variant.shape.kind == Kind::Unit {
            return visitor.visit_borrowed_str(variant.name);
        }
        visitor.visit_map(MapDeserializer::new(std::iter::once((variant.name, variant))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        if self.input.omitted.is_some() {
            STRUCTS_READ.with_borrow_mut(|types| types.insert(type_name::<V::Value>()));
            HAS_FOUND_ALIAS.set(HAS_FOUND_ALIAS.get() || fields.len() > self.shape.parts.len());
        }
        let is_complete = self.input.omitted.is_none_or(|(at, name)| fields.get(at) != Some(&name));
        match self.shape.kind {
            Kind::Struct
                if is_complete && self.shape.parts.iter().map(|part| &part.name).eq(fields) =>
            {
                self.visit_parts(|parts| visitor.visit_seq(parts))
            }
            Kind::Struct | Kind::Unit => {
                let stored = self.shape;
                let value = self.visit_parts(|parts| {
                    parts.known = Some(fields);
                    visitor.visit_map(parts)
                });
                value.map_err(|why| struct_error(why, stored, fields))
            }
            _ => Err(self.mismatch("a struct")),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        let is_probed = |name| self.shape.parts.iter().any(|variant| variant.name == name);
        if !self.input.omitted.is_some_and(|(at, name)| at == PROBE && is_probed(name)) {
            return self.visit(visitor);
        }
        // The names include the aliases, so the last index is an invalid value if there is one.
        let last = U32Deserializer::<DecodeError>::new(names.len().saturating_sub(1) as u32);
        let has_alias = visitor.visit_enum(last).is_err_and(|why| why.would_misread);
        HAS_FOUND_ALIAS.set(HAS_FOUND_ALIAS.get() || has_alias);
        Err(malformed())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.shape.kind {
            Kind::Option => self.visit(visitor),
            _ if self.depth < DEPTH_MAX => {
                visitor.visit_some(Reader { depth: self.depth + 1, ..self })
            }
            _ => Err(malformed()),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Decoded<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    // serde would round any number to a float.
    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        if self.shape.kind == Kind::F32 {
            self.visit(visitor)
        } else {
            Err(self.mismatch("an f32"))
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        if matches!(self.shape.kind, Kind::F32 | Kind::F64) {
            self.visit(visitor)
        } else {
            Err(self.mismatch("an f64"))
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        if self.shape.kind != Kind::Struct {
            return self.visit(visitor);
        }
        self.visit_parts(|parts| {
            parts.known = Some(&[]);
            match parts.next_field()? {
                Some(name) => Err(DecodeError::unknown("field", name)),
                None => visitor.visit_unit(),
            }
        })
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Decoded<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Decoded<V::Value> {
        Err(DecodeError::unknown("field", self.name))
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    narrow_integers! {
        deserialize_u8, deserialize_u16, deserialize_u32, deserialize_u64, deserialize_i8,
        deserialize_i16, deserialize_i32, deserialize_i64
    }

    stored_kinds! {
        deserialize_bool(), deserialize_u128(), deserialize_i128(), deserialize_char(),
        deserialize_str(), deserialize_string(), deserialize_bytes(), deserialize_byte_buf(),
        deserialize_seq(), deserialize_tuple(usize), deserialize_tuple_struct(&'static str, usize),
        deserialize_map(), deserialize_identifier()
    }
}

impl<'de> IntoDeserializer<'de, DecodeError> for Reader<'_, 'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct Parts<'a, 'de> {
    reader: Reader<'a, 'de>,
    next: usize,
    length: usize,
    /// The fields of the type, if it names them.
    known: Option<&'static [&'static str]>,
}

impl<'de> Parts<'_, 'de> {
    /// Advances to the next field that the type must read, and returns its name.
    fn next_field(&mut self) -> Decoded<Option<&'de str>> {
        while self.next < self.length {
            let name = self.reader.shape.part(self.next).ok_or_else(malformed)?.name;
            let field = (self.next, name);
            let is_dropped = self.reader.input.defaults.binary_search(&field).is_ok()
                && self.known.is_some_and(|known| !known.contains(&name));
            if !is_dropped && self.reader.input.omitted != Some(field) {
                return Ok(Some(name));
            }
            self.reader.part(self.next)?.skip()?;
            self.next += 1;
        }
        Ok(None)
    }
}

impl<'de> SeqAccess<'de> for Parts<'_, 'de> {
    type Error = DecodeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        if self.next == self.length {
            return Ok(None);
        }
        let index = if self.reader.shape.kind == Kind::Seq { 0 } else { self.next };
        self.next += 1;
        self.reader.read_part(index, seed).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some((self.length - self.next).min(self.reader.input.rest.len()))
    }
}

impl<'de> MapAccess<'de> for Parts<'_, 'de> {
    type Error = DecodeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        if self.next == self.length {
            return Ok(None);
        } else if self.reader.shape.kind == Kind::Map {
            return self.reader.read_part(0, seed).map(Some);
        }
        let Some(name) = self.next_field()? else { return Ok(None) };
        seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<S::Value> {
        let index = if self.reader.shape.kind == Kind::Map { 1 } else { self.next };
        self.next += 1;
        self.reader.read_part(index, seed)
    }
}

impl<'de> EnumAccess<'de> for Reader<'_, 'de> {
    type Error = DecodeError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Decoded<(S::Value, Self)> {
        let index = self.take()?;
        let variant = self.into_part(index)?;
        seed.deserialize(BorrowedStrDeserializer::new(variant.name)).map(|name| (name, variant))
    }
}

impl<'de> VariantAccess<'de> for Reader<'_, 'de> {
    type Error = DecodeError;

    fn unit_variant(self) -> Decoded<()> {
        <()>::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Decoded<S::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Decoded<V::Value> {
        self.visit(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.deserialize_struct("", fields, visitor)
    }
}
