//! Utilities: argument parsing, error codes and kinds, numbers, glob patterns, small byte strings
//! and an RNG.

pub mod args;
pub mod error_code;
pub mod failure;
pub mod glob;
mod legacy;
pub(crate) mod long_double;
pub mod number;
pub mod sentinel_channels;
pub mod short_bytes;
pub mod splitmix;
