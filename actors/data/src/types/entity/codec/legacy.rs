//! Readers of the earlier forms of an entity, which have their names and bodies in full.
//!
//! No migration at the start could replace them, because these bytes also arrive in backups, in
//! `RESTORE`, and from nodes of release 0.7.0.

use super::{Entry, StoredEntity, read_extension, read_lists};
use crate::types::{interner::STRINGS_MAX, packed::Unpacker};

/// Reads the form of data format 2, which has neither a marker nor an extension.
pub(super) fn read_plain(entity: &mut StoredEntity, from: &mut Unpacker) -> Option<Vec<Entry>> {
    let entries = read_lists(entity, from, Unpacker::bytes)?;
    // No release has stored as many, and their next encoding could not be read.
    (2 * (entity.outbox.len() + entries.len()) <= STRINGS_MAX).then_some(entries)
}

/// Reads the form of data format 5.
pub(super) fn read_extended(entity: &mut StoredEntity, from: &mut Unpacker) -> Option<Vec<Entry>> {
    let mut entries = read_plain(entity, from)?;
    read_extension(entity, &mut entries, from)?;
    Some(entries)
}
