//! Groups: pipelined commands on one key, sent as one `exec|all` with `group` in place of the
//! number of watched keys.
//!
//! Unlike a transaction, a group must be indistinguishable from its commands run one by one. If it
//! cannot be, it fails without effect, and the client's node sends the commands separately.

use super::{EXEC, budget::TransactionBudget};
use crate::{
    commands::{
        cost::searched_bytes,
        execution::{CommandResult, Execution},
    },
    dispatch::table,
    frame::Frame,
    types::packed,
};
use bytes::Bytes;

const MARKER: &str = "group";
const REFUSED: &str = "ERR the commands of this group must be sent separately";
/// The limit on a group's replies. The key's deduplication table stores them for a retry, and must
/// also have space for the results of other clients.
const REPLY_BYTES_MAX: usize = 32 * 1024;
/// The estimated growth of a collection, in bytes per byte of arguments.
const GROWTH_PER_BYTE: usize = 4;

/// Packs commands that all have the same single key into one command.
#[must_use]
pub fn arguments(commands: &[Vec<Bytes>]) -> Vec<Bytes> {
    let commands = commands.iter().map(|command| Bytes::from_owner(packed::pack(command)));
    [EXEC.into(), MARKER.into()].into_iter().chain(commands).collect()
}

pub(super) fn is_key_batch(args: &[Bytes]) -> bool {
    args.get(1).is_some_and(|marker| marker == MARKER)
}

pub(super) fn execute(exec: &mut Execution, commands: &[Vec<Bytes>]) -> CommandResult {
    let spec = |command: &[Bytes]| table::find(command.first()?);
    let key =
        commands.first().and_then(|first| spec(first)?.keys_of(first).pop()).ok_or(REFUSED)?;
    // A collection's size is checked only at the end, when a later command may have reduced it.
    let bytes: usize = commands.iter().flatten().map(|arg| arg.len() + 1).sum();
    if searched_bytes(exec, &key)? + GROWTH_PER_BYTE * bytes > exec.value_bytes_max() {
        return Err(REFUSED.into());
    }
    let mut budget = TransactionBudget::new(exec);
    let (mut replies, mut reply_bytes) = (Vec::with_capacity(commands.len()), 0);
    for command in commands {
        let reply = budget.execute(exec, command)?;
        let is_write = spec(command).is_none_or(|spec| spec.has("write"));
        reply_bytes += reply.size();
        // A failed write may have made a part of its change, which cannot be undone separately.
        if reply_bytes > REPLY_BYTES_MAX || (is_write && matches!(reply, Frame::Error(_))) {
            return Err(REFUSED.into());
        }
        if is_write {
            exec.mark_changed_keys()?;
        }
        replies.push(reply);
    }
    Ok(Frame::Array(replies))
}
