//! Deserializer adapter: reads MessagePack or JSON, and gives the type [`DecodeError`]'s constructors.
//!
//! The errors of these formats are only texts, in which serde's faults and a program's own errors
//! look alike.

use super::{
    NAMED_DEPTH_MAX, NamedFormat,
    error::{DecodeError, Fault},
    probe::Probe,
    stack::{StackLimit, TOO_DEEP},
    survey::{Request, Survey},
};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess,
    SeqAccess, VariantAccess, Visitor, value::BorrowedStrDeserializer,
};
use std::{
    any::type_name,
    borrow::Cow,
    cell::{Cell, RefCell},
    fmt,
};

type Decoded<T> = Result<T, DecodeError>;

/// Decodes MessagePack as if no struct had the field `omitted`. Also returns the first field that the
/// type has ignored.
pub(super) fn read_message_pack<'de, T: DeserializeOwned>(
    bytes: &'de [u8],
    omitted: &'de str,
    stack: StackLimit,
) -> Decoded<(T, Option<&'de str>)> {
    let notes = Notes { omitted, stack: Some(stack), ..Notes::new(NamedFormat::MessagePack) };
    match (from_message_pack::<T, NAMED_DEPTH_MAX>(bytes, &notes), notes.ignored.get()) {
        (Ok(value), ignored) => Ok((value, ignored)),
        // The ignored field may be the missing one under a new name.
        (Err(_), Some(field)) => Err(DecodeError::unknown("field", field)),
        (Err(why), None) => Err(why.in_message_pack("")),
    }
}

/// Decodes a format. The notes must be for that format.
pub(super) type Read<T> = for<'de> fn(&'de [u8], &Notes<'de>) -> Decoded<T>;

pub(super) fn from_message_pack<'de, T: DeserializeOwned, const DEPTH_MAX: usize>(
    bytes: &'de [u8],
    notes: &Notes<'de>,
) -> Decoded<T> {
    let mut input = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    input.set_max_depth(DEPTH_MAX);
    T::deserialize(Place { notes, field: "" }.adapt(&mut input))
}

thread_local!(static HAS_OMITTED_FIELD: Cell<bool> = const { Cell::new(false) });

/// Whether `decode` reads a struct that has the field which it omits. Omission does not reach the
/// contents of a tagged or untagged enum, because serde buffers them.
pub(super) fn can_omit(decode: impl FnOnce()) -> bool {
    HAS_OMITTED_FIELD.set(false);
    decode();
    HAS_OMITTED_FIELD.get()
}

/// Decodes JSON, and drops the fields that the type lacks.
pub(in crate::entity) fn read_json<T: DeserializeOwned>(json: &[u8]) -> Decoded<T> {
    from_json(json, &Notes::new(NamedFormat::Json))
}

/// Any client can write JSON, so only an unknown name suggests another program.
pub(super) fn from_json<'de, T: DeserializeOwned>(
    json: &'de [u8],
    notes: &Notes<'de>,
) -> Decoded<T> {
    let mut input = serde_json::Deserializer::from_slice(json);
    let value = T::deserialize(Place { notes, field: "" }.adapt(&mut input));
    let value = value.map_err(|why| match why.fault {
        Fault::NeedsOtherProgram(_) | Fault::MissingField(_) => why,
        _ => DecodeError::new(why),
    })?;
    input.end().map_err(DecodeError::new)?;
    Ok(value)
}

#[derive(Default)]
pub(super) struct Notes<'de> {
    is_message_pack: bool,
    omitted: &'de str,
    /// MessagePack's own limit counts no enums and options.
    stack: Option<StackLimit>,
    /// The fault of the error that is passing through the format.
    fault: Cell<Fault>,
    last_string: Cell<&'de str>,
    /// The first field that the type has ignored. In JSON, its name is empty.
    ignored: Cell<Option<&'de str>>,
    has_buffered: Cell<bool>,
    survey: Option<RefCell<Survey<'de>>>,
}

impl<'de> Notes<'de> {
    pub(super) fn new(format: NamedFormat) -> Notes<'de> {
        Notes { is_message_pack: format == NamedFormat::MessagePack, ..Notes::default() }
    }

    pub(super) fn with_survey(self, survey: Survey<'de>) -> Notes<'de> {
        Notes { survey: Some(RefCell::new(survey)), ..self }
    }

    pub(super) fn into_survey(self) -> Survey<'de> {
        self.survey.unwrap_or_default().into_inner()
    }

    pub(super) fn has_ignored(&self) -> bool {
        self.ignored.get().is_some()
    }

    /// Whether the type has made a [`Request::Buffered`].
    pub(super) fn has_buffered(&self) -> bool {
        self.has_buffered.get()
    }

    /// Calls `note` if there is a survey.
    #[inline]
    fn survey<R: Default>(&self, note: impl FnOnce(&mut Survey<'de>) -> R) -> R {
        self.survey.as_ref().map_or_else(R::default, |survey| note(&mut survey.borrow_mut()))
    }

    fn note_number(&self, bits: u64) {
        self.survey(|survey| survey.note_number(bits));
    }

    fn note_bytes(&self, bytes: &[u8]) {
        self.survey(|survey| survey.note_bytes(bytes));
    }

    fn note_string(&self, text: &str) {
        self.survey(|survey| survey.note_string(Cow::Owned(text.to_owned())));
    }

    fn note_borrowed_string(&self, text: &'de str) {
        self.last_string.set(text);
        self.survey(|survey| survey.note_string(Cow::Borrowed(text)));
    }

    /// Returns whether a probe replaces the value.
    fn note_buffering(&self) -> bool {
        self.has_buffered.set(true);
        self.survey(|survey| {
            survey.note_request(Request::Buffered);
            survey.is_at_probe()
        })
    }

    fn note_struct(&self, fields: &[&str]) {
        if !self.omitted.is_empty() && fields.contains(&self.omitted) {
            HAS_OMITTED_FIELD.set(true);
        }
    }
}

#[derive(Clone, Copy)]
struct Place<'a, 'de> {
    notes: &'a Notes<'de>,
    /// The innermost field of a struct. It is never a map's key, which is a user's data.
    field: &'de str,
}

impl<'a, 'de> Place<'a, 'de> {
    fn adapt<T>(self, inner: T) -> Adapter<'a, 'de, T> {
        self.wanting(Wanted::Other, inner)
    }

    fn wanting<T>(self, wanted: Wanted, inner: T) -> Adapter<'a, 'de, T> {
        let wanted = if self.notes.is_message_pack { wanted } else { Wanted::Other };
        Adapter { inner, place: self, wanted }
    }

    #[cold]
    fn format_error<E: Error>(self, why: &DecodeError) -> E {
        self.notes.fault.set(why.fault.clone());
        E::custom(why)
    }

    #[cold]
    fn typed_error(self, why: &dyn fmt::Display) -> DecodeError {
        DecodeError { fault: self.notes.fault.take(), ..DecodeError::new(why) }
    }
}

/// The kind of value that the type has asked MessagePack for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Struct,
    Unit,
    /// An integer of up to 64 bits.
    Integer,
    Other,
}

/// Wraps a format's deserializer and accessors, and a type's visitors and seeds.
struct Adapter<'a, 'de, T> {
    inner: T,
    place: Place<'a, 'de>,
    wanted: Wanted,
}

macro_rules! forward_requests {
    ($wanted:ident: $($method:ident($($name:ident: $type:ty),*)),+) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Decoded<V::Value> {
            let visitor = self.place.wanting(Wanted::$wanted, visitor);
            self.inner.$method($($name,)* visitor).map_err(|why| self.place.typed_error(&why))
        })+
    };
}

/// MessagePack stores an integer of 128 bits as bytes, which only `deserialize_any` passes on.
macro_rules! narrow_integers {
    ($($method:ident),+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
            let visitor = self.place.wanting(Wanted::Integer, visitor);
            let value = if self.place.notes.is_message_pack {
                self.inner.deserialize_any(visitor)
            } else {
                self.inner.$method(visitor)
            };
            value.map_err(|why| self.place.typed_error(&why))
        })+
    };
}

/// MessagePack's decoder fails at a null here without asking the visitor.
macro_rules! wide_integers {
    ($($method:ident($integer:ty) => $visit:ident),+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
            if !self.place.notes.is_message_pack {
                let value = self.inner.$method(self.place.adapt(visitor));
                return value.map_err(|why| self.place.typed_error(&why));
            }
            let number = <Option<$integer> as serde::Deserialize>::deserialize(self.inner);
            match number.map_err(DecodeError::new)? {
                Some(number) => visitor.$visit(number),
                None => visitor.visit_unit(),
            }
        })+
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Adapter<'_, 'de, D> {
    type Error = DecodeError;

    forward_requests! {
        Other: deserialize_bool(), deserialize_f32(), deserialize_f64(),
        deserialize_char(), deserialize_str(), deserialize_string(), deserialize_bytes(),
        deserialize_byte_buf(), deserialize_option(), deserialize_seq(), deserialize_map(),
        deserialize_identifier(), deserialize_tuple(length: usize),
        deserialize_newtype_struct(name: &'static str),
        deserialize_tuple_struct(name: &'static str, length: usize),
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
    forward_requests!(Unit: deserialize_unit(), deserialize_unit_struct(name: &'static str));

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let keeps_all = type_name::<V::Value>() == type_name::<serde_json::Value>();
        if !keeps_all && self.place.notes.note_buffering() {
            self.inner.deserialize_ignored_any(IgnoredAny).map_err(DecodeError::new)?;
            return Probe::NEW.deserialize_any(visitor);
        }
        let value = self.inner.deserialize_any(self.place.adapt(visitor));
        value.map_err(|why| self.place.typed_error(&why))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.place.notes.note_struct(fields);
        let visitor = self.place.wanting(Wanted::Struct, visitor);
        self.inner
            .deserialize_struct(name, fields, visitor)
            .map_err(|why| self.place.typed_error(&why))
    }

    narrow_integers! {
        deserialize_u8, deserialize_u16, deserialize_u32, deserialize_u64, deserialize_i8,
        deserialize_i16, deserialize_i32, deserialize_i64
    }
    wide_integers!(deserialize_u128(u128) => visit_u128, deserialize_i128(i128) => visit_i128);

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let Place { notes, field } = self.place;
        notes.ignored.set(notes.ignored.get().or(Some(field)));
        if notes.survey.is_none() {
            return self.inner.deserialize_ignored_any(visitor).map_err(DecodeError::new);
        }
        notes.survey(|survey| survey.note_request(Request::Ignored));
        self.inner.deserialize_any(self.place.adapt(visitor)).map_err(DecodeError::new)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! forward_leaves {
    ($($method:ident($($name:ident: $type:ty => $note:ident($noted:expr))?)),+) => {
        $(fn $method<E: Error>(self $(, $name: $type)?) -> Result<V::Value, E> {
            $(self.place.notes.$note($noted);)?
            self.inner.$method($($name)?).map_err(|why| self.place.format_error(&why))
        })+
    };
}

macro_rules! forward_contents {
    ($($method:ident($access:ident)),+) => {
        $(fn $method<A: $access<'de>>(self, contents: A) -> Result<V::Value, A::Error> {
            if self.place.notes.stack.is_some_and(StackLimit::is_exceeded) {
                return Err(A::Error::custom(TOO_DEEP));
            }
            let value = self.inner.$method(self.place.adapt(contents));
            value.map_err(|why| self.place.format_error(&why))
        })+
    };
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Adapter<'_, 'de, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    forward_leaves! {
        visit_none(), visit_unit(),
        visit_bool(flag: bool => note_number(flag.into())),
        visit_char(letter: char => note_number(letter.into())),
        visit_u8(number: u8 => note_number(number.into())),
        visit_u16(number: u16 => note_number(number.into())),
        visit_u32(number: u32 => note_number(number.into())),
        visit_u64(number: u64 => note_number(number)),
        visit_u128(number: u128 => note_number((number != 0).into())),
        visit_i8(number: i8 => note_number(number.cast_unsigned().into())),
        visit_i16(number: i16 => note_number(number.cast_unsigned().into())),
        visit_i32(number: i32 => note_number(number.cast_unsigned().into())),
        visit_i64(number: i64 => note_number(number.cast_unsigned())),
        visit_i128(number: i128 => note_number((number != 0).into())),
        visit_f32(number: f32 => note_number(number.to_bits().into())),
        visit_f64(number: f64 => note_number(number.to_bits())),
        visit_str(text: &str => note_string(text)),
        visit_string(text: String => note_string(&text)),
        visit_borrowed_str(text: &'de str => note_borrowed_string(text)),
        visit_bytes(bytes: &[u8] => note_bytes(bytes)),
        visit_byte_buf(bytes: Vec<u8> => note_bytes(&bytes))
    }
    forward_contents! {
        visit_some(Deserializer), visit_newtype_struct(Deserializer), visit_enum(EnumAccess)
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<V::Value, E> {
        self.place.notes.note_bytes(bytes);
        let value = match <[u8; 16]>::try_from(bytes) {
            // The bytes do not tell whether the number is signed.
            Ok(wide) if self.wanted == Wanted::Integer => u64::try_from(u128::from_be_bytes(wide))
                .map_err(|_| DecodeError::too_wide(&self.inner))
                .and_then(|number| self.inner.visit_u64(number)),
            _ => self.inner.visit_borrowed_bytes(bytes),
        };
        value.map_err(|why| self.place.format_error(&why))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        let length = elements.size_hint().unwrap_or(0);
        let mut elements = self.place.adapt(elements);
        let value = self.inner.visit_seq(&mut elements);
        let value = value.and_then(|value| match elements.inner.size_hint() {
            None | Some(0) => Ok(value),
            Some(left) => Err(DecodeError::unknown("element", &(length - left).to_string())),
        });
        value.map_err(|why| self.place.format_error(&why))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        let mut entries = self.place.wanting(self.wanted, entries);
        let value = match self.wanted {
            Wanted::Unit => entries.next_key::<&str>().and_then(|field| match field {
                Some(field) => Err(DecodeError::unknown("field", field)),
                None => self.inner.visit_unit(),
            }),
            _ => self.inner.visit_map(entries),
        };
        value.map_err(|why| self.place.format_error(&why))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Adapter<'_, 'de, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<S::Value, D::Error> {
        let value = self.inner.deserialize(self.place.adapt(input));
        value.map_err(|why| self.place.format_error(&why))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Adapter<'_, 'de, A> {
    type Error = DecodeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        let notes = self.place.notes;
        let list = notes.survey(Survey::begin_element);
        let element = self.inner.next_element_seed(self.place.adapt(seed));
        notes.survey(|survey| survey.end_element(list, !matches!(element, Ok(None))));
        element.map_err(|why| self.place.typed_error(&why))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Adapter<'_, 'de, A> {
    type Error = DecodeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<Option<S::Value>> {
        let omitted = self.place.notes.omitted;
        if self.wanted == Wanted::Struct && !omitted.is_empty() {
            while let Some(field) = self.inner.next_key().map_err(DecodeError::new)? {
                if field != omitted {
                    return seed.deserialize(BorrowedStrDeserializer::new(field)).map(Some);
                }
                self.inner.next_value::<IgnoredAny>().map_err(DecodeError::new)?;
            }
            return Ok(None);
        }
        self.place.notes.last_string.take();
        let contents = self.place.notes.survey(Survey::begin_key);
        let key = self.inner.next_key_seed(self.place.adapt(seed));
        if matches!(key, Ok(None)) {
            self.place.notes.survey(|survey| survey.end_map(contents));
        }
        if self.wanted == Wanted::Struct {
            self.place.field = self.place.notes.last_string.get();
        }
        key.map_err(|why| self.place.typed_error(&why))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Decoded<S::Value> {
        let map = self.place.notes.survey(Survey::begin_entry);
        let value = self.inner.next_value_seed(self.place.adapt(seed));
        self.place.notes.survey(|survey| survey.end_entry(map));
        value.map_err(|why| {
            let why = self.place.typed_error(&why);
            if self.wanted == Wanted::Struct { why.in_message_pack(self.place.field) } else { why }
        })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Adapter<'a, 'de, A> {
    type Error = DecodeError;
    type Variant = Adapter<'a, 'de, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Decoded<(S::Value, Self::Variant)> {
        match self.inner.variant_seed(self.place.adapt(seed)) {
            Ok((name, variant)) => Ok((name, self.place.adapt(variant))),
            Err(why) => Err(self.place.typed_error(&why)),
        }
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Adapter<'_, 'de, A> {
    type Error = DecodeError;

    fn unit_variant(self) -> Decoded<()> {
        let notes = self.place.notes;
        self.inner.unit_variant().map_err(|why| match notes.is_message_pack {
            true => DecodeError::unknown("fields of the variant", notes.last_string.get()),
            false => DecodeError::new(why),
        })
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Decoded<S::Value> {
        let value = self.inner.newtype_variant_seed(self.place.adapt(seed));
        value.map_err(|why| self.place.typed_error(&why))
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Decoded<V::Value> {
        let value = self.inner.tuple_variant(length, self.place.adapt(visitor));
        value.map_err(|why| self.place.typed_error(&why))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.place.notes.note_struct(fields);
        let value = self.inner.struct_variant(fields, self.place.wanting(Wanted::Struct, visitor));
        value.map_err(|why| self.place.typed_error(&why))
    }
}
