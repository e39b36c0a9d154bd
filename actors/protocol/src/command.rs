//! Commands and replies, and `apply`, which executes a command on one key.

pub use simpledynamo_data::{dispatch::apply, operation::*};
