//! Schemas: the types and names that postcard leaves out.
//!
//! A stored value is followed by its length, its schema, the schema's length, and a magic number. The
//! lengths are little-endian `u32`s. A schema is a list of [`Shape`]s in postcard, of which the first
//! describes the value. A sorted list of the [`Field`]s that have their default values may follow,
//! which release 0.4.0 ignores. A [field digest](simpledynamo_data::entity::field_digest) may follow
//! that.
//!
//! MessagePack has its own names, so its schema has only the shape [`NAMED`], and its fields have
//! the position 0. Release 0.7.0 reads neither, and writes no shape.

use serde::{Deserialize, Serialize};
use simpledynamo_data::entity::schema::append_to;
pub(super) use simpledynamo_data::entity::schema::split;

/// A type of serde's data model. A newtype has the kind of its contents. The index is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Unit,
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I8,
    I16,
    I32,
    I64,
    I128,
    F32,
    F64,
    Char,
    Str,
    Bytes,
    Option,
    Seq,
    Map,
    Tuple,
    Struct,
    Enum,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Shape<'a> {
    pub(super) kind: Kind,
    /// The fields, the variants that occur, the element, or the key and the value.
    #[serde(borrow)]
    pub(super) parts: Vec<Part<'a>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Part<'a> {
    /// The position of a field, or the index of a variant.
    pub(super) index: usize,
    pub(super) name: &'a str,
    /// The position of the part's shape in the schema.
    pub(super) shape: usize,
}

impl<'a> Shape<'a> {
    #[inline]
    pub(super) fn part(&self, index: usize) -> Option<Part<'a>> {
        let has_index = |part: &&Part<'_>| part.index == index;
        self.parts
            .get(index)
            .filter(has_index)
            .or_else(|| self.parts.iter().find(has_index))
            .copied()
    }
}

/// Marks MessagePack whose writer reads all of its fields. A field that a reader drops is then one
/// that an edit of the type has added or removed.
const NAMED: &[Shape<'_>] = &[Shape { kind: Kind::Map, parts: Vec::new() }];

/// A position and a name. It stands for each such field of any struct in the value, because the
/// position of a shape can depend on the order of a hash map.
pub(super) type Field<'a> = (usize, &'a str);

pub(super) struct Schema<'a> {
    pub(super) shapes: Vec<Shape<'a>>,
    pub(super) defaults: Vec<Field<'a>>,
    pub(super) encoded_bytes: usize,
}

impl<'a> Schema<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Schema<'a>> {
        let (shapes, rest) = postcard::take_from_bytes(bytes).ok()?;
        let defaults =
            if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).ok()? };
        Some(Schema { shapes, defaults, encoded_bytes: bytes.len() })
    }
}

pub(super) fn append(
    value: &mut Vec<u8>,
    shapes: &[Shape<'_>],
    defaults: &[Field<'_>],
) -> Option<()> {
    let mut schema = postcard::to_vec(shapes).ok()?;
    if !defaults.is_empty() {
        schema.extend(postcard::to_vec(defaults).ok()?);
    }
    append_to(value, &schema)
}

/// Returns a value in MessagePack with its schema.
pub(super) fn named(value: &[u8], defaults: &[Field<'_>]) -> Option<Vec<u8>> {
    let mut bytes = value.to_vec();
    append(&mut bytes, NAMED, defaults).map(|()| bytes)
}
