//! Arguments read the way Redis reads them, and the error texts that come with them.

use bytes::Bytes;
use std::borrow::Cow;

pub use crate::common::number::integer;

/// An error text with its code, as the client gets it.
pub type Failure = Cow<'static, str>;

/// An option that is not one, twice there, or in bad company.
pub const SYNTAX: Failure = Cow::Borrowed("ERR syntax error");
/// A number that is none, or does not fit 64 bits.
pub const NOT_AN_INTEGER: Failure = Cow::Borrowed("ERR value is not an integer or out of range");

/// Too few or too many arguments.
pub fn wrong_arguments(command: &str) -> Failure {
    format!("ERR wrong number of arguments for '{command}' command").into()
}

/// A time to live that is not above zero, or does not fit.
pub fn invalid_expire(command: &str) -> Failure {
    format!("ERR invalid expire time in '{command}' command").into()
}

/// [`integer`] or the error.
///
/// # Errors
/// Where it is none.
pub fn need_integer(bytes: &[u8]) -> Result<i64, Failure> {
    integer(bytes).ok_or(NOT_AN_INTEGER)
}

/// Whether an argument is this word, in upper or lower case.
pub fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// An argument as text, for messages and names of things.
pub fn text(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).into_owned()
}
