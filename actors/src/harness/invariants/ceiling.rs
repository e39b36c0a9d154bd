//! Invariant: a replica promises no round above its ceiling, the upper bound on promised rounds
//! that it has stored on disk.

use crate::{harness::disk::SimDisk, storage::Store};
use simpledynamo_protocol::message::Message;

pub(super) fn check(message: &Message, disk: &SimDisk) -> Result<(), &'static str> {
    let Message::Promise(promise) = message else { return Ok(()) };
    let ceiling = disk.meta().map(|meta| meta.ceiling).unwrap_or(0);
    let within = promise.ballot.round <= ceiling;
    if within { Ok(()) } else { Err("no round is promised above the durable ceiling") }
}
