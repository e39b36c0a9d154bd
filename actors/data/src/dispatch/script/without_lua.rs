//! The replacement for `lua` in a build without that Cargo feature: every script is refused.

use crate::commands::execution::{CommandResult, Execution, Stop};
use bytes::Bytes;

const REFUSAL: &str = "ERR scripts are not available: a node was built without the Cargo feature \
                       `lua` of simpledynamo";

pub(super) fn check(_: &mut Execution, _: &Bytes) -> Result<(), Stop> {
    Err(REFUSAL.into())
}

pub(super) fn run(_: &mut Execution, _: &Bytes, _: (&[Bytes], &[Bytes]), _: bool) -> CommandResult {
    Err(REFUSAL.into())
}
