//! Schema framing: finds the schema behind an encoded value. The runtime writes and reads it.

use bytes::Bytes;

/// Ends a value with a schema. Never occurs in UTF-8.
const MAGIC: [u8; 2] = *b"S\xff";

/// Returns the value and its encoded schema, if it has one. The lengths tell this from a value that
/// merely ends with another stored value, as an answer does.
#[must_use]
pub fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, schema_length) = bytes.strip_suffix(&MAGIC)?.split_last_chunk()?;
    let (rest, schema) =
        rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*schema_length) as usize)?);
    let (value, length) = rest.split_last_chunk()?;
    (value.len() == u32::from_le_bytes(*length) as usize).then_some((value, schema))
}

/// The inverse of [`split`]. `None` if a part has 4 GiB or more.
pub fn append_to(value: &mut Vec<u8>, schema: &[u8]) -> Option<()> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).ok().map(u32::to_le_bytes);
    for part in [&length(value)?[..], schema, &length(schema)?, &MAGIC] {
        value.extend_from_slice(part);
    }
    Some(())
}

/// Like [`append_to`], with a copy of the value.
pub(crate) fn join(value: &[u8], schema: &[u8]) -> Option<Vec<u8>> {
    let mut joined =
        Vec::with_capacity(value.len() + schema.len() + 2 * size_of::<u32>() + MAGIC.len());
    joined.extend_from_slice(value);
    append_to(&mut joined, schema).map(|()| joined)
}

pub(crate) fn strip(body: &Bytes) -> Bytes {
    body.slice(..split(body).map_or(body.len(), |(value, _)| value.len()))
}
