//! Value scanner: a serializer that writes nothing, and finds the parts of a value that an encoding
//! cannot represent.

use super::{
    outline::Outlines,
    stack::{StackLimit, TOO_DEEP},
    verdicts::Question,
};
use serde::{Serialize, Serializer, ser};
use std::{
    any::type_name,
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt::Error,
};

/// An encoding that writes `Some(x)` as `x`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamedFormat {
    /// JSON also writes unit structs, infinite floats and NaN as `null`.
    Json,
    /// MessagePack has all floats.
    MessagePack,
}

/// Fails if `format` would change a value.
///
/// A custom `Deserialize` can restore `Some(None)` from a null. Such a value passes if `read_back`
/// returns it with all its parts.
///
/// # Errors
/// The text explains the change.
pub fn check_unchanged<T: Serialize>(
    value: &T,
    format: NamedFormat,
    read_back: impl FnOnce() -> Option<T>,
) -> Result<(), String> {
    let ambiguous = |value: &T| scan(value, Some(format)).map(|it| it.ambiguous_parts.get());
    let written = ambiguous(value)?;
    if written == 0 || read_back().is_some_and(|again| ambiguous(&again) == Ok(written)) {
        return Ok(());
    }
    Err(match format {
        NamedFormat::Json => {
            "JSON would turn a `Some(None)`, `Some(())`, NaN or infinite float in it into null; \
             use an enum instead"
        }
        NamedFormat::MessagePack => {
            "MessagePack would turn a `Some(None)` or `Some(())` in it into `None`; use an enum \
             instead"
        }
    }
    .to_owned())
}

/// The address and length of a name, which compare faster than its text.
pub(super) type NameAddress = (usize, usize);

#[inline]
pub(super) fn address(name: &str) -> NameAddress {
    (name.as_ptr().addr(), name.len())
}

pub(super) struct Scan {
    /// `None` for postcard.
    format: Option<NamedFormat>,
    stack: StackLimit,
    is_too_deep: Cell<bool>,
    /// Whether `skip_serializing_if` has left out a field, or a `Serialize` has failed.
    pub(super) is_incomplete: Cell<bool>,
    /// The most collections and structs that enclose each other.
    pub(super) depth: Cell<usize>,
    /// The options and floats that cannot be told from another value.
    ambiguous_parts: Cell<usize>,
    /// The names of the types and variants, each with that of its field, if they are wanted.
    names: Option<RefCell<BTreeSet<[NameAddress; 2]>>>,
    outlines: Option<Outlines>,
    zeros: Option<RefCell<Zeros>>,
    /// The parts so far that are not null, zero, false or empty.
    nonzero_parts: Cell<usize>,
}

/// Finds the fields that are null, zero, false or empty wherever they occur.
#[derive(Default)]
struct Zeros {
    /// The number of earlier names, or `None` if the field has had another value.
    fields: BTreeMap<String, Option<usize>>,
    /// The last name that was written as a string, as the key of a flattened field is.
    last_name: String,
}

impl Zeros {
    fn note(&mut self, name: &str, is_zero: bool) {
        let order = self.fields.len();
        match self.fields.get_mut(name) {
            Some(_) if is_zero => {}
            Some(order) => *order = None,
            None => drop(self.fields.insert(name.to_owned(), is_zero.then_some(order))),
        }
    }

    fn into_names(self) -> Vec<String> {
        let zeros = self.fields.into_iter().filter_map(|(name, order)| Some((order?, name)));
        BTreeMap::from_iter(zeros).into_values().collect()
    }
}

/// The summary of a value in MessagePack.
pub(super) struct NamedParts {
    /// The hash of the types, variants and tags, which decide how the value can be read.
    pub(super) shape: Question,
    /// The sum of the outlines.
    pub(super) outlines: u64,
    /// The fields that are null, zero, false or empty wherever they occur, in their order.
    pub(super) zero_fields: Vec<String>,
}

/// Fails only if the value nests too deeply.
pub(super) fn scan<T: Serialize + ?Sized>(
    value: &T,
    format: Option<NamedFormat>,
) -> Result<Scan, String> {
    Scan::new(format).of(value)
}

/// Adds the outlines of a value's parts to `outlines`.
pub(super) fn outlines<T: Serialize>(
    value: &T,
    format: NamedFormat,
    outlines: Outlines,
) -> Option<Outlines> {
    Scan { outlines: Some(outlines), ..Scan::new(Some(format)) }.of(value).ok()?.outlines
}

/// Returns `None` if MessagePack may change or refuse the value.
pub(super) fn parts_of_named<T: Serialize>(value: &T, depth_max: usize) -> Option<NamedParts> {
    let scan = Scan {
        names: Some(RefCell::default()),
        outlines: Some(Outlines::default()),
        zeros: Some(RefCell::default()),
        ..Scan::new(Some(NamedFormat::MessagePack))
    };
    let scan = scan.of(value).ok()?;
    if scan.ambiguous_parts.get() > 0 || scan.depth.get() > depth_max {
        return None;
    }
    Some(NamedParts {
        shape: Question::new((type_name::<T>(), scan.is_incomplete.get(), scan.names?.take())),
        outlines: scan.outlines?.sum.get(),
        zero_fields: scan.zeros?.take().into_names(),
    })
}

impl Scan {
    fn new(format: Option<NamedFormat>) -> Scan {
        Scan {
            format,
            stack: StackLimit::for_writing(),
            is_too_deep: Cell::new(false),
            is_incomplete: Cell::new(false),
            depth: Cell::new(0),
            ambiguous_parts: Cell::new(0),
            names: None,
            outlines: None,
            zeros: None,
            nonzero_parts: Cell::new(0),
        }
    }

    /// A copy of this function could have its names at other addresses.
    #[inline(never)]
    fn of<T: Serialize + ?Sized>(self, value: &T) -> Result<Scan, String> {
        if (Scanner { scan: &self, field: "", depth: 0, options: 0, is_name: false })
            .part(value)
            .is_err()
        {
            self.is_incomplete.set(true);
        }
        if self.is_too_deep.get() { Err(TOO_DEEP.to_owned()) } else { Ok(self) }
    }
}

#[derive(Clone, Copy)]
struct Scanner<'a> {
    scan: &'a Scan,
    /// The innermost named field.
    field: &'static str,
    depth: usize,
    /// The number of `Some`s that directly enclose this value.
    options: usize,
    /// Whether the value has the type `str`, as only a tag and the key of a flattened field do.
    is_name: bool,
}

type ScanResult<T = ()> = Result<T, Error>;

impl Scanner<'_> {
    #[inline]
    fn checked(self) -> ScanResult<Self> {
        if self.scan.stack.is_exceeded() {
            self.scan.is_too_deep.set(true);
            return Err(Error);
        }
        Ok(self)
    }

    #[inline]
    fn nested(self) -> ScanResult<Self> {
        let depth = self.depth + 1;
        self.scan.depth.set(self.scan.depth.get().max(depth));
        Scanner { depth, options: 0, ..self }.checked()
    }

    #[inline]
    fn with_name(self, name: &str) -> Self {
        if let Some(names) = &self.scan.names {
            names.borrow_mut().insert([self.field, name].map(address));
        }
        self
    }

    #[inline]
    fn part<T: Serialize + ?Sized>(self, value: &T) -> ScanResult {
        let is_name = type_name::<T>() == "str";
        let scanner = Scanner { is_name, ..self.with_name(type_name::<T>()) };
        match &self.scan.outlines {
            Some(outlines) => outlines.of_part(type_name::<T>(), || value.serialize(scanner)),
            None => value.serialize(scanner),
        }
    }

    /// Scans an element, or a field if it has a name.
    #[inline]
    fn member<T: Serialize + ?Sized>(self, name: Option<&str>, value: &T) -> ScanResult {
        let before = self.scan.nonzero_parts.get();
        self.part(value)?;
        if let (Some(zeros), Some(name)) = (&self.scan.zeros, name) {
            zeros.borrow_mut().note(name, self.scan.nonzero_parts.get() == before);
        }
        self.nonzero_if(true);
        Ok(())
    }

    #[inline]
    fn nonzero_if(self, is_nonzero: bool) -> Self {
        self.scan.nonzero_parts.update(|count| count + usize::from(is_nonzero));
        self
    }

    /// Adds a kind or a name to the outline of the current part.
    #[inline]
    fn outlined(self, name: &str) -> Self {
        if let Some(outlines) = &self.scan.outlines {
            outlines.note(name);
        }
        self
    }

    #[inline]
    fn float(self, kind: &str, is_finite: bool) {
        if self.outlined(kind).is_json() && !is_finite {
            self.add_ambiguous(self.options + 1);
        }
    }

    fn add_ambiguous(self, parts: usize) {
        self.scan.ambiguous_parts.update(|count| count + parts);
    }

    fn is_json(self) -> bool {
        self.scan.format == Some(NamedFormat::Json)
    }
}

macro_rules! leaves {
    ($($method:ident($leaf:ty)),+) => {
        $(fn $method(self, leaf: $leaf) -> ScanResult {
            self.outlined(stringify!($method)).nonzero_if(leaf != <$leaf>::default());
            Ok(())
        })+
    };
}

macro_rules! compounds {
    ($($method:ident($($argument:ty),*)),+) => {
        $(fn $method(self $(, _: $argument)*) -> ScanResult<Self> {
            self.outlined(stringify!($method)).nested()
        })+
    };
}

impl Serializer for Scanner<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_bool(bool), serialize_char(char),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128), serialize_bytes(&[u8])
    }

    compounds! {
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize)
    }

    fn serialize_str(self, text: &str) -> ScanResult {
        self.outlined("serialize_str").nonzero_if(!text.is_empty());
        if self.is_name
            && let Some(zeros) = &self.scan.zeros
        {
            self.with_name(text);
            text.clone_into(&mut zeros.borrow_mut().last_name);
        }
        Ok(())
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> ScanResult<Self> {
        self.outlined(name).nested()
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> ScanResult<Self> {
        // The contents of an adjacently tagged variant have its name.
        self.outlined(name).with_name(name).nested()
    }

    fn serialize_unit_variant(self, enum_name: &str, _: u32, _: &str) -> ScanResult {
        self.outlined(enum_name).nonzero_if(true);
        Ok(())
    }

    fn serialize_tuple_variant(
        self,
        enum_name: &str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> ScanResult<Self> {
        self.outlined(enum_name).with_name(name).nonzero_if(true).nested()
    }

    fn serialize_struct_variant(
        self,
        enum_name: &str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> ScanResult<Self> {
        self.outlined(enum_name).with_name(name).nonzero_if(true).nested()
    }

    fn serialize_f32(self, float: f32) -> ScanResult {
        self.nonzero_if(float.to_bits() != 0).float("f32", float.is_finite());
        Ok(())
    }

    fn serialize_f64(self, float: f64) -> ScanResult {
        self.nonzero_if(float.to_bits() != 0).float("f64", float.is_finite());
        Ok(())
    }

    fn serialize_none(self) -> ScanResult {
        self.outlined("option").add_ambiguous(self.options);
        Ok(())
    }

    fn serialize_unit(self) -> ScanResult {
        self.outlined("unit").add_ambiguous(self.options);
        Ok(())
    }

    fn serialize_unit_struct(self, name: &'static str) -> ScanResult {
        self.outlined(name);
        if self.is_json() { self.serialize_unit() } else { Ok(()) }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> ScanResult {
        Scanner { options: self.options + 1, ..self.outlined("option") }
            .checked()?
            .member(None, value)
    }

    fn serialize_newtype_struct<T>(self, name: &'static str, value: &T) -> ScanResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.outlined(name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        enum_name: &'static str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> ScanResult {
        // MessagePack's decoder counts no level here.
        Scanner { options: 0, ..self.outlined(enum_name) }
            .checked()?
            .with_name(name)
            .member(None, value)
    }

    fn is_human_readable(&self) -> bool {
        self.scan.format.is_some()
    }
}

/// Implements a trait for compound values, whose methods each scan one part. The flag tells whether
/// the names of fields belong to the outline.
macro_rules! scan_parts {
    ($name:ident, $is_outlined:literal: $($method:ident($($key:ident)?)),+ $(; $skip:ident)?) => {
        impl ser::$name for Scanner<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? part: &T) -> ScanResult {
                $(if $is_outlined { self.outlined($key); })?
                Scanner { $(field: $key,)? ..*self }.member(None$(.or(Some($key)))?, part)
            })+

            $(fn $skip(&mut self, name: &'static str) -> ScanResult {
                if $is_outlined { self.outlined(name); }
                self.scan.is_incomplete.set(true);
                Ok(())
            })?

            fn end(self) -> ScanResult {
                Ok(())
            }
        }
    };
}

scan_parts!(SerializeSeq, false: serialize_element());
scan_parts!(SerializeTuple, false: serialize_element());
scan_parts!(SerializeTupleStruct, false: serialize_field());
scan_parts!(SerializeTupleVariant, false: serialize_field());
scan_parts!(SerializeStruct, true: serialize_field(name); skip_field);
scan_parts!(SerializeStructVariant, false: serialize_field(name); skip_field);

impl ser::SerializeMap for Scanner<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> ScanResult {
        self.is_name = type_name::<T>() == "str";
        self.part(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> ScanResult {
        let name = match &self.scan.zeros {
            Some(zeros) if self.is_name => Some(std::mem::take(&mut zeros.borrow_mut().last_name)),
            _ => None,
        };
        self.member(name.as_deref(), value)
    }

    fn end(self) -> ScanResult {
        Ok(())
    }
}
