//! Members of key groups in a scan. They take the ring positions that follow their register's, in the
//! order of their scan positions, so a page can end within a group.

use crate::{messages::Page, transaction::Transactions};
use simpledynamo_data::types::key_group::SCAN_POSITIONS;
use simpledynamo_protocol::{
    message::Reason,
    record::Key,
    ring::{Ring, map::SLOT_BITS_MAX},
};

/// The distance between two scan positions on the ring. A cursor drops 11 bits.
const STRIDE: u64 = 1 << 11;
const WINDOW: u64 = SCAN_POSITIONS as u64 * STRIDE;
/// The most members of one request, whose names must fit into a frame.
const ROWS_MAX: u32 = 512;

/// The first position of a register that may have keys at or after `from`.
pub(super) fn first_listed(ring: &Ring, from: u64) -> u64 {
    if ring.groups().is_empty() {
        return from;
    }
    let segment = ring.segments().into_iter().find(|(_, to, _)| *to >= from);
    from.saturating_sub(WINDOW).max(segment.map_or(from, |(first, ..)| first))
}

/// Adds the members of `groups` to a page of the segment that ends at `to`, and drops the keys before `from`.
pub(super) async fn add(
    transactions: &Transactions,
    Page { keys, mut next }: Page,
    mut groups: Vec<Key>,
    (from, to): (u64, u64),
    rows: u32,
) -> Result<Page, Reason> {
    let mut found = Vec::from_iter(keys.into_iter().map(|key| (key.prefix(), key)));
    let mut end_at = |position: u64| next = Some(next.map_or(position, |next| next.min(position)));
    let mut members = 0;
    groups.sort_by_cached_key(Key::prefix);
    for register in groups {
        let start = register.prefix();
        if members >= rows as usize && start > from {
            end_at(start);
            break;
        }
        // The members stay in their register's range, even if that is split during the scan.
        let last = to.min(start | u64::MAX >> SLOT_BITS_MAX);
        let on_ring = |position: u32| start.saturating_add(u64::from(position) * STRIDE).min(last);
        let mut rest = (from <= last).then(|| from.saturating_sub(start).div_ceil(STRIDE) as u32);
        while let Some(position) = rest {
            let page = transactions
                .list_members(&register, position, rows.min(ROWS_MAX))
                .await
                .ok_or(Reason::NoQuorum)?;
            members += page.keys.len();
            found.extend(page.keys.into_iter().map(|(position, key)| (on_ring(position), key)));
            rest = page.next;
            rest.take_if(|next| on_ring(*next) < last)
                .map(on_ring)
                .into_iter()
                .for_each(&mut end_at);
        }
    }
    found.retain(|(position, _)| *position >= from && next.is_none_or(|next| *position < next));
    found.sort_by_key(|(position, _)| *position);
    Ok(Page { keys: found.into_iter().map(|(_, key)| key).collect(), next })
}
