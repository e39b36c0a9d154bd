//! Schema tracer: a serializer that notes the types and names in a value.
//!
//! The elements of a collection share a shape, and so do the levels of a recursive type. A schema
//! therefore does not grow with its value.

use super::{
    StackLimit,
    reader::DEPTH_MAX,
    schema::{Field, Kind, Part, Shape},
};
use serde::{Serialize, Serializer, ser};
use std::{any::type_name, collections::BTreeMap, fmt::Error, hash::Hash};

#[derive(Default)]
pub(super) struct Trace {
    pub(super) shapes: Vec<Shape<'static>>,
    /// The sorted fields that postcard encodes as zeros wherever they occur.
    pub(super) zero_fields: Vec<Field<'static>>,
    /// The paths of the Rust types that the value consists of.
    pub(super) types: Vec<&'static str>,
}

impl Trace {
    /// The shapes in an order that is independent of the order of the value's elements.
    pub(super) fn canonical(&self) -> impl Hash + use<> {
        let mut order = vec![0];
        let mut canonical = Vec::with_capacity(self.shapes.len());
        let mut positions = BTreeMap::from([(0, 0)]);
        while let Some(shape) = order.get(canonical.len()).and_then(|at| self.shapes.get(*at)) {
            let mut parts =
                Vec::from_iter(shape.parts.iter().map(|it| (it.index, it.name, it.shape)));
            parts.sort_unstable();
            for (_, _, shape) in &mut parts {
                *shape = *positions.entry(*shape).or_insert_with(|| {
                    order.push(*shape);
                    order.len() - 1
                });
            }
            canonical.push((shape.kind as u8, parts));
        }
        canonical
    }
}

/// Returns `None` if a value skips a field or nests too deeply, or if values at one place have
/// different shapes, which no derived type does.
pub(super) fn trace<T: Serialize + ?Sized>(value: &T) -> Option<Trace> {
    let nodes = vec![Node::new(type_name::<T>(), None)];
    let mut state =
        TraceState { nodes, types: Vec::new(), nonzero_parts: 0, stack: StackLimit::for_writing() };
    value.serialize(Tracer { state: &mut state, at: 0, next: 0, depth: 0 }).ok()?;
    let mut fields: BTreeMap<Field<'static>, bool> = BTreeMap::new();
    let mut shapes = Vec::with_capacity(state.nodes.len());
    for Node { shape, is_zero, rust_type, .. } in state.nodes {
        state.types.push(rust_type);
        let shape = shape?;
        for (part, is_zero) in
            shape.parts.iter().zip(is_zero).filter(|_| shape.kind == Kind::Struct)
        {
            *fields.entry((part.index, part.name)).or_insert(true) &= is_zero;
        }
        shapes.push(shape);
    }
    fields.retain(|_, is_zero| *is_zero);
    Some(Trace { shapes, zero_fields: fields.into_keys().collect(), types: state.types })
}

struct TraceState {
    nodes: Vec<Node>,
    /// The contents of newtypes, which have no nodes.
    types: Vec<&'static str>,
    /// The leaves, lengths and tags so far whose encoding has a byte other than zero.
    nonzero_parts: usize,
    stack: StackLimit,
}

struct Node {
    shape: Option<Shape<'static>>,
    /// Empty for the fields of a variant.
    rust_type: &'static str,
    parent: Option<usize>,
    /// For each field, whether it has had only zeros.
    is_zero: Vec<bool>,
}

impl Node {
    fn new(rust_type: &'static str, parent: Option<usize>) -> Node {
        Node { shape: None, rust_type, parent, is_zero: Vec::new() }
    }
}

struct Tracer<'a> {
    state: &'a mut TraceState,
    at: usize,
    /// The position of the next field.
    next: usize,
    depth: usize,
}

type Traced<T = ()> = Result<T, Error>;

impl Tracer<'_> {
    #[inline]
    fn begin(self, kind: Kind, is_zero: bool) -> Traced<Self> {
        self.state.nonzero_parts += usize::from(!is_zero);
        let shape = &mut self.state.nodes.get_mut(self.at).ok_or(Error)?.shape;
        let is_same = shape.get_or_insert_with(|| Shape { kind, parts: Vec::new() }).kind == kind;
        if is_same { Ok(self) } else { Err(Error) }
    }

    #[inline]
    fn leaf(self, kind: Kind, is_zero: bool) -> Traced {
        self.begin(kind, is_zero).map(drop)
    }

    #[inline]
    fn shape(&mut self) -> Traced<&mut Shape<'static>> {
        self.state.nodes.get_mut(self.at).and_then(|node| node.shape.as_mut()).ok_or(Error)
    }

    /// Returns the node of a part.
    #[inline]
    fn part(&mut self, index: usize, name: &'static str, rust_type: &'static str) -> Traced<usize> {
        match self.shape()?.part(index) {
            Some(part) if std::ptr::eq(part.name, name) || part.name == name => Ok(part.shape),
            Some(_) => Err(Error),
            None => self.add_part(index, name, rust_type),
        }
    }

    fn add_part(
        &mut self,
        index: usize,
        name: &'static str,
        rust_type: &'static str,
    ) -> Traced<usize> {
        // All of serde's wrappers for `serialize_with` in one type have the same name.
        let is_unique = !rust_type.is_empty() && !rust_type.contains("__SerializeWith");
        let ancestor = std::iter::successors(Some(self.at), |at| self.state.nodes.get(*at)?.parent)
            .find(|at| {
                is_unique && self.state.nodes.get(*at).is_some_and(|it| it.rust_type == rust_type)
            });
        let shape = ancestor.unwrap_or_else(|| {
            self.state.nodes.push(Node::new(rust_type, Some(self.at)));
            self.state.nodes.len() - 1
        });
        self.shape()?.parts.push(Part { index, name, shape });
        Ok(shape)
    }

    fn value<T: Serialize + ?Sized>(
        &mut self,
        index: usize,
        name: &'static str,
        value: &T,
    ) -> Traced {
        let at = self.part(index, name, type_name::<T>())?;
        // No reader would follow the schema that far.
        if self.depth > DEPTH_MAX || self.state.stack.is_exceeded() {
            return Err(Error);
        }
        value.serialize(Tracer { state: self.state, at, next: 0, depth: self.depth + 1 })
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Traced {
        let before = self.state.nonzero_parts;
        self.value(self.next, name, value)?;
        let is_zero = &mut self.state.nodes.get_mut(self.at).ok_or(Error)?.is_zero;
        if is_zero.len() <= self.next {
            is_zero.resize(self.next + 1, true);
        }
        *is_zero.get_mut(self.next).ok_or(Error)? &= self.state.nonzero_parts == before;
        self.next += 1;
        Ok(())
    }

    fn variant(self, index: u32, name: &'static str, kind: Kind) -> Traced<Self> {
        let mut tracer = self.begin(Kind::Enum, index == 0)?;
        tracer.at = tracer.part(index as usize, name, "")?;
        tracer.begin(kind, true)
    }
}

macro_rules! integers {
    ($($method:ident($integer:ty): $kind:ident),+) => {
        $(#[inline]
        fn $method(self, number: $integer) -> Traced {
            self.leaf(Kind::$kind, number == 0)
        })+
    };
}

impl Serializer for Tracer<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers! {
        serialize_u8(u8): U8, serialize_u16(u16): U16, serialize_u32(u32): U32,
        serialize_u64(u64): U64, serialize_u128(u128): U128, serialize_i8(i8): I8,
        serialize_i16(i16): I16, serialize_i32(i32): I32, serialize_i64(i64): I64,
        serialize_i128(i128): I128
    }

    fn serialize_f32(self, float: f32) -> Traced {
        self.leaf(Kind::F32, float.to_bits() == 0)
    }

    fn serialize_f64(self, float: f64) -> Traced {
        self.leaf(Kind::F64, float.to_bits() == 0)
    }

    fn serialize_bool(self, flag: bool) -> Traced {
        self.leaf(Kind::Bool, !flag)
    }

    fn serialize_char(self, _: char) -> Traced {
        self.leaf(Kind::Char, false)
    }

    fn serialize_str(self, text: &str) -> Traced {
        self.leaf(Kind::Str, text.is_empty())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Traced {
        self.leaf(Kind::Bytes, bytes.is_empty())
    }

    fn serialize_none(self) -> Traced {
        self.leaf(Kind::Option, true)
    }

    fn serialize_unit(self) -> Traced {
        self.leaf(Kind::Unit, true)
    }

    fn serialize_unit_struct(self, _: &str) -> Traced {
        self.serialize_unit()
    }

    fn serialize_seq(self, length: Option<usize>) -> Traced<Self> {
        self.begin(Kind::Seq, length.ok_or(Error)? == 0)
    }

    fn serialize_map(self, length: Option<usize>) -> Traced<Self> {
        self.begin(Kind::Map, length.ok_or(Error)? == 0)
    }

    fn serialize_tuple(self, _: usize) -> Traced<Self> {
        self.begin(Kind::Tuple, true)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Traced<Self> {
        self.begin(Kind::Tuple, true)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Traced<Self> {
        self.begin(Kind::Struct, true)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Traced {
        self.begin(Kind::Option, false)?.value(0, "", value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Traced {
        if self.state.nodes.get(self.at).is_some_and(|node| node.shape.is_none()) {
            self.state.types.push(type_name::<T>());
        }
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, name: &'static str) -> Traced {
        self.variant(index, name, Kind::Unit).map(drop)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Traced {
        self.begin(Kind::Enum, index == 0)?.value(index as usize, name, value)
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Traced<Self> {
        self.variant(index, name, Kind::Tuple)
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Traced<Self> {
        self.variant(index, name, Kind::Struct)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements a trait for compound values, whose methods each trace one part.
macro_rules! trace_parts {
    ($name:ident: $($method:ident($($key:ident)?) => $trace:ident($($argument:expr),+)),+ $(; $skip:ident)?) => {
        impl ser::$name for Tracer<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? part: &T) -> Traced {
                self.$trace($($argument,)+ part)
            })+

            $(fn $skip(&mut self, _: &'static str) -> Traced {
                Err(Error)
            })?

            fn end(self) -> Traced {
                Ok(())
            }
        }
    };
}

trace_parts!(SerializeSeq: serialize_element() => value(0, ""));
trace_parts!(SerializeMap: serialize_key() => value(0, ""), serialize_value() => value(1, ""));
trace_parts!(SerializeTuple: serialize_element() => field(""));
trace_parts!(SerializeTupleStruct: serialize_field() => field(""));
trace_parts!(SerializeTupleVariant: serialize_field() => field(""));
trace_parts!(SerializeStruct: serialize_field(name) => field(name); skip_field);
trace_parts!(SerializeStructVariant: serialize_field(name) => field(name); skip_field);
