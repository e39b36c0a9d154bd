//! Paused entities: an entity or job whose messages, timers and subscriptions wait for the end of a
//! restore. The pause is stored with it, so a node obeys it without being told, also after a restart.

use crate::types::StoredEntity;
use bytes::Bytes;

/// The key in database 0 that exists while a restore may have paused entities.
pub const RESTORE_KEY: &str = "@entities/restore";

/// `KEY`: see [`command`].
pub(crate) const RESUME: &str = "entity|resume";

/// Pauses an entity, unless it would then exceed `bytes_max`. Returns whether it is paused.
pub fn pause_within(entity: &mut StoredEntity, bytes_max: usize) -> bool {
    entity.is_paused = true;
    entity.is_paused = entity.size_above(bytes_max).is_none();
    entity.is_paused
}

/// Builds the command that resumes an entity or job. It replies 1 if the key was paused, or else 0.
#[must_use]
pub fn command(key: &[u8]) -> [Bytes; 2] {
    [RESUME.into(), Bytes::copy_from_slice(key)]
}
