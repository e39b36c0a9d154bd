//! Rows of key groups: a listing shows only a group's next expiry, and none of its members.

use super::digest::{GroupSize, RowSummary};
use super::sweep::Due;
use crate::message::Row;
use crate::record::{Key, Record};
use simpledynamo_data::value::intent::{LOCKED_ABSENT, LOCKED_PRESENT};
use simpledynamo_data::value::key_groups::is_group;
use std::collections::BTreeSet;

/// Whether only the record tells which client keys exist: a row shows no intent and no members.
#[must_use]
pub fn needs_record(row: &Row) -> bool {
    matches!(row.expires_at, Some(LOCKED_ABSENT | LOCKED_PRESENT)) || is_group(&row.key)
}

/// Whether a write changes the sweep's work. A swept group may have more members with that expiry.
#[inline]
pub fn changes_sweep(register: &Key, old: Option<Due>, new: Option<Due>) -> bool {
    old != new || (new.is_some() && is_group(register))
}

/// A busy group always has an expiry, which a listing shows in place of its commit markers.
pub(super) fn hides_commit_markers(register: &Key, due: Option<Due>) -> bool {
    matches!(due, Some(Due::Expiry(_))) && is_group(register)
}

/// Makes the summaries of a group's old and new record count its members, and updates its size.
#[inline]
pub(super) fn count_members(
    sizes: &mut BTreeSet<GroupSize>,
    register: &Key,
    records: [(Option<&Record>, &mut RowSummary); 2],
) {
    if is_group(register) {
        let [old, new] = records.map(|(record, row)| {
            let counts = record.and_then(|record| record.datum.intended().member_counts());
            (row.live, row.expiring_members) = counts.unwrap_or_default();
            row.counted = (row.live, None);
            GroupSize { bytes: row.paged_bytes, members: row.live, register: register.clone() }
        });
        sizes.remove(&old);
        sizes.extend((new.members > 0).then_some(new));
    }
}
