//! The command that ends the [pause](crate::entity::pause) of a restored entity or job.

use super::{
    arity_error,
    handling::{load, store},
};
use crate::{
    commands::execution::{CommandResult, Execution},
    entity::pause,
    frame::Frame,
    types::entity::StoredEntity,
    value::CollectionType,
};
use bytes::Bytes;
use std::rc::Rc;

pub(super) fn resume(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    if exec.get(key)?.and_then(|live| live.content.kind()) != Some(CollectionType::Entity) {
        return Ok(Frame::Int(0));
    }
    let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
    if !pause::resume(&mut entity) {
        return Ok(Frame::Int(0));
    }
    // `store` keeps the pause of the stored entity, and sets the expiry of an ended one.
    exec.write::<StoredEntity, _>(key, pause::resume)?;
    store(exec, key, entity)?;
    Ok(Frame::Int(1))
}
