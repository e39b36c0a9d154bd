//! `MOVED` redirections, by which a cluster client learns of a primary that has returned or joined.

use super::{Failure, Spec};
use crate::state::{Session, Shared};
use bytes::Bytes;
use simpledynamo_data::{dispatch::table, value::placement::hash_slot};

/// Refuses a command whose first key belongs to a primary that the client's slot map may lack.
#[inline(never)]
pub(crate) fn check(
    shared: &Shared,
    session: &Session,
    spec: &Spec,
    args: &[Bytes],
) -> Result<(), Failure> {
    if !session.activity.slot_map.borrow().may_be_stale() {
        return Ok(());
    }
    let Some(slot) = first_slot(spec, args) else { return Ok(()) };
    match shared.topology.redirection(session, slot) {
        Some(to) => Err(format!("MOVED {slot} {}:{}", to.host, to.port).into()),
        None => Ok(()),
    }
}

fn first_slot(spec: &Spec, args: &[Bytes]) -> Option<u16> {
    if let Ok(first @ 1..) = usize::try_from(spec.keys.0) {
        return args.get(first).map(|key| hash_slot(key));
    }
    let is_script = matches!(spec.name, "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro");
    let data = table::find(if is_script { "eval" } else { spec.name }.as_bytes())?;
    data.keys_of(args).first().map(|key| hash_slot(key))
}
