//! A serializer that writes nothing, and fails at a field that `skip_serializing_if` leaves out.

use serde::{Serialize, Serializer, ser};
use std::fmt::Error;

pub(super) fn any_in<T: Serialize + ?Sized>(value: &T) -> bool {
    value.serialize(FieldScanner).is_err()
}

struct FieldScanner;

type ScanResult = Result<(), Error>;

/// Defines methods that ignore their arguments and return `$result`.
macro_rules! ignore {
    ($result:ty, $value:expr; $($method:ident($($argument:ty),*)),+) => {
        $(fn $method(self $(, _: $argument)*) -> Result<$result, Error> { Ok($value) })+
    };
}

impl Serializer for FieldScanner {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore! { (), ();
        serialize_bool(bool), serialize_char(char), serialize_f32(f32), serialize_f64(f64),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(&'static str),
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    ignore! { Self, FieldScanner;
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(&'static str, usize), serialize_struct(&'static str, usize),
        serialize_tuple_variant(&'static str, u32, &'static str, usize),
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> ScanResult {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> ScanResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> ScanResult {
        value.serialize(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements a trait for compound values, whose methods each scan one part.
macro_rules! scan_parts {
    ($name:ident: $($method:ident($($key:ty)?)),+ $(; $skip:ident)?) => {
        impl ser::$name for FieldScanner {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? part: &T) -> ScanResult {
                part.serialize(FieldScanner)
            })+

            $(fn $skip(&mut self, _: &'static str) -> ScanResult {
                Err(Error)
            })?

            fn end(self) -> ScanResult {
                Ok(())
            }
        }
    };
}

scan_parts!(SerializeSeq: serialize_element());
scan_parts!(SerializeTuple: serialize_element());
scan_parts!(SerializeTupleStruct: serialize_field());
scan_parts!(SerializeTupleVariant: serialize_field());
scan_parts!(SerializeMap: serialize_key(), serialize_value());
scan_parts!(SerializeStruct: serialize_field(&'static str); skip_field);
scan_parts!(SerializeStructVariant: serialize_field(&'static str); skip_field);
