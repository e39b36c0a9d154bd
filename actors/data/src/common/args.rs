//! Argument parsing, with Redis's rules and error texts.

use bytes::Bytes;
use std::borrow::Cow;

pub use crate::common::number::integer;

/// An error text for the client, starting with its code.
pub type Failure = Cow<'static, str>;

/// The error for an unknown, repeated or conflicting option.
pub const SYNTAX: Failure = Cow::Borrowed("ERR syntax error");
pub const NOT_AN_INTEGER: Failure = Cow::Borrowed("ERR value is not an integer or out of range");

pub fn wrong_arguments(command: &str) -> Failure {
    format!("ERR wrong number of arguments for '{command}' command").into()
}

/// Builds the error for an expiry that is not positive or overflows.
pub fn invalid_expire(command: &str) -> Failure {
    format!("ERR invalid expire time in '{command}' command").into()
}

pub fn need_integer(bytes: &[u8]) -> Result<i64, Failure> {
    integer(bytes).ok_or(NOT_AN_INTEGER)
}

/// Whether an argument equals `word`, ignoring case.
pub fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

pub fn text(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).into_owned()
}
