//! Function libraries in RDB format: in files, and in the payload of `FUNCTION DUMP`.

use super::{CHECKSUM, file::FUNCTION, put_text, source::Source, with_footer};
use bytes::Bytes;

/// Appends a library to a file or payload.
pub fn put_library(out: &mut Vec<u8>, code: &[u8]) {
    out.push(FUNCTION);
    put_text(out, code);
}

/// Encodes libraries as `FUNCTION DUMP` does.
pub fn dump_libraries<'a>(codes: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    codes.for_each(|code| put_library(&mut out, code));
    with_footer(out)
}

/// Decodes a payload of `FUNCTION DUMP`, with memory proportional to `value_bytes`.
///
/// # Errors
/// Redis's error text for a damaged payload.
pub fn restore_libraries(payload: &Bytes, value_bytes: usize) -> Result<Vec<Bytes>, &'static str> {
    const DAMAGED: &str = "ERR DUMP payload version or checksum are wrong";
    let (rest, sum) = payload.split_last_chunk::<8>().ok_or(DAMAGED)?;
    let (body, _version) = rest.split_last_chunk::<2>().ok_or(DAMAGED)?;
    if ![0, CHECKSUM.checksum(rest)].contains(&u64::from_le_bytes(*sum)) {
        return Err(DAMAGED);
    }
    let mut from = Source::for_value(payload.slice(..body.len()), value_bytes);
    let mut codes = Vec::new();
    while let Some(opcode) = from.byte() {
        if opcode != FUNCTION {
            return Err("ERR given type is not a function");
        }
        codes.push(from.element().ok_or("ERR can not read data: it is damaged or too large")?);
    }
    Ok(codes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn libraries_round_trip(codes: Vec<Vec<u8>>) {
            let payload = dump_libraries(codes.iter().map(Vec::as_slice));
            prop_assert_eq!(restore_libraries(&payload.into(), 1 << 20).unwrap(), codes);
        }

        #[test]
        fn any_payload_is_decoded_or_refused(body: Vec<u8>) {
            let _ = restore_libraries(&with_footer([&[FUNCTION], &body[..]].concat()).into(), 64);
        }
    }
}
