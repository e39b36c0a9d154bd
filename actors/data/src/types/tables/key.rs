//! Row keys: an encoding whose bytes sort like the keys.
//!
//! A key is a sequence of parts, and its table's [`KeyType`] lists their types. An integer is
//! big-endian, with the sign bit inverted. In a string or byte string, a zero becomes `00 ff`, and
//! `00 01` ends it. No encoding is thus a prefix of another, and tuples sort part by part.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The code of a string in a key type. An unsigned integer has its width in bytes.
pub const STRING: u8 = 0x40;
/// The code of a byte string.
pub const BYTES: u8 = 0x41;
/// Marks the width of a signed integer.
pub const SIGNED: u8 = 0x20;

const ESCAPED_ZERO: [u8; 2] = [0, 0xff];
const END: [u8; 2] = [0, 1];

/// The code of each part of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyType(Vec<u8>);

impl KeyType {
    /// `None` if there is no code, or an unknown one.
    #[must_use]
    pub fn from_codes(codes: &[u8]) -> Option<KeyType> {
        let is_known = |code: &u8| {
            matches!(*code, STRING | BYTES) || matches!(code & !SIGNED, 1 | 2 | 4 | 8 | 16)
        };
        (!codes.is_empty() && codes.iter().all(is_known)).then(|| KeyType(codes.to_vec()))
    }

    pub fn push(&mut self, code: u8) {
        self.0.push(code);
    }

    pub(super) fn codes(&self) -> &[u8] {
        &self.0
    }

    /// Formats a key like a Rust literal, or as its bytes if it is malformed.
    #[must_use]
    pub fn show(&self, key: &[u8]) -> String {
        let mut rest = key;
        let parts = self.0.iter().map(|code| show_part(*code, &mut rest)).collect::<Option<_>>();
        parts.filter(|_| rest.is_empty()).map_or_else(|| key.escape_ascii().to_string(), tuple)
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |code: &u8| match *code {
            STRING => "String".to_owned(),
            BYTES => "bytes".to_owned(),
            code if code & SIGNED == 0 => format!("u{}", 8 * u32::from(code)),
            code => format!("i{}", 8 * u32::from(code & !SIGNED)),
        };
        f.write_str(&tuple(self.0.iter().map(name).collect()))
    }
}

fn tuple(parts: Vec<String>) -> String {
    if parts.len() == 1 { parts.concat() } else { format!("({})", parts.join(", ")) }
}

fn show_part(code: u8, rest: &mut &[u8]) -> Option<String> {
    Some(match code {
        STRING => format!("{:?}", String::from_utf8(take_bytes(rest)?).ok()?),
        BYTES => format!("b\"{}\"", take_bytes(rest)?.escape_ascii()),
        _ => {
            let bytes = rest.split_off(..usize::from(code & !SIGNED))?;
            let number = bytes.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
            let sign_bit =
                1_u128.checked_shl(u32::try_from(8 * bytes.len()).ok()?.checked_sub(1)?)?;
            match code & SIGNED {
                0 => number.to_string(),
                _ => number.wrapping_sub(sign_bit).cast_signed().to_string(),
            }
        }
    })
}

/// Appends a string or a byte string.
pub fn put_bytes(bytes: &[u8], to: &mut Vec<u8>) {
    for byte in bytes {
        if *byte == 0 { to.extend(ESCAPED_ZERO) } else { to.push(*byte) }
    }
    to.extend(END);
}

/// The inverse of [`put_bytes`].
pub fn take_bytes(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        bytes.extend(rest.split_off(..memchr::memchr(0, rest)?)?);
        match rest.split_off(..2)? {
            marker if marker == END => return Some(bytes),
            marker if marker == ESCAPED_ZERO => bytes.push(0),
            _ => return None,
        }
    }
}
