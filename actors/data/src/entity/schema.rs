//! Schema framing: finds the schema behind an encoded value. The runtime writes and reads it.

/// Ends a value with a schema. Never occurs in UTF-8.
pub const MAGIC: [u8; 2] = *b"S\xff";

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
