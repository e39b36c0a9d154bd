//! Entities in RDB format: the stored header as one string, and then the rows of its tables.
//!
//! The rows are auxiliary fields, which Redis skips in a file. Each has a few keys and values of the
//! tree, in the encoding of [`packed`](crate::value::packed). The header's directory tells how many
//! rows follow, and makes the entity malformed for a release without tables.

use super::{file::AUXILIARY, source::Source};
use crate::types::{
    KeyData, StoredEntity,
    packed::{Packer, Unpacker},
    tables::{StoredTables, TablesBuilder},
    tree::{Element, ScanOrder, TreeResult},
};
use bytes::Bytes;
use std::{mem, ops::ControlFlow, rc::Rc};

const ROWS_FIELD: &[u8] = b"dynamo-rows";
/// A field ends once its rows have this size.
const FIELD_BYTES: usize = 64 * 1024;

/// Appends the rows. `put_text` may drain `out`.
pub(super) fn write_rows(
    tables: &StoredTables,
    out: &mut Vec<u8>,
    mut put_text: impl FnMut(&mut Vec<u8>, &[u8]),
) -> TreeResult<()> {
    let tree = tables.tree();
    let mut field = Packer::default();
    let mut bytes = 0;
    tree.scan(0..tree.len(), ScanOrder::Ascending, |rank, element| {
        field.bytes(&element.key);
        field.bytes(&element.value);
        bytes += element.size();
        if bytes >= FIELD_BYTES || rank + 1 == tree.len() {
            out.push(AUXILIARY);
            put_text(out, ROWS_FIELD);
            put_text(out, &mem::take(&mut field).into_bytes());
            bytes = 0;
        }
        Ok(ControlFlow::Continue(()))
    })
}

/// Decodes a header, and takes its rows from `from`.
pub(super) fn read(header: &[u8], from: &mut Source) -> Option<KeyData> {
    // The copy does not keep the whole input in memory.
    let header = Unpacker::from(Bytes::copy_from_slice(header));
    let (mut entity, directory) = StoredEntity::read_header(header)?;
    if let Some(directory) = directory {
        let mut builder = TablesBuilder::new(&directory, &entity.idempotency_tables);
        while !builder.is_complete() {
            if from.byte()? != AUXILIARY || from.text()? != ROWS_FIELD {
                return None;
            }
            let mut field = Unpacker::from(from.text()?);
            let mut elements = Vec::new();
            while field.end(()).is_none() {
                from.charge(0)?;
                elements.push(Element { key: field.bytes()?, value: field.bytes()? });
            }
            builder.append(elements)?;
        }
        entity.tables =
            Some(StoredTables::open(directory, &entity.idempotency_tables, builder.finish())?);
    }
    Some(KeyData::Entity(Rc::new(entity)))
}

/// Splits an encoded entity into its header's string and the fields behind it.
pub(super) fn split(value: &[u8]) -> Option<(&[u8], &[u8])> {
    // A length has at most nine bytes.
    let start = value.get(..9).unwrap_or(value);
    let mut from = Source::new(Bytes::copy_from_slice(start));
    let length = usize::try_from(from.length()?).ok()?;
    value.split_at_checked(length.checked_add(start.len() - from.len())?)
}
