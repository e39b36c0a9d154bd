//! Members of key groups in a scan. They take the ring positions that follow their register's, in the
//! order of their scan positions, so a page can end within a group.

use super::{DOUBTFUL_CONCURRENCY, exists};
use crate::messages::{Page, Routers};
use crate::transaction::Transactions;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use simpledynamo_data::types::key_group::SCAN_POSITIONS;
use simpledynamo_data::value::{database::is_reserved, key_groups::is_group};
use simpledynamo_protocol::{
    message::Reason,
    record::Key,
    ring::{Position, Ring, map::SLOT_BITS_MAX},
};
use std::ops::Range;

/// The distance between two scan positions on the ring. A cursor drops 11 bits.
const STRIDE: u64 = 1 << 11;
const WINDOW: u64 = SCAN_POSITIONS as u64 * STRIDE;
/// The most members of one request, whose names must fit into a frame.
const ROWS_MAX: u32 = 512;
/// The most groups that are read at once, which bounds the memory of a page.
const GROUPS_MAX: usize = 16;

/// The first position of a register that may have keys at or after `from`.
pub(super) fn first_listed(ring: &Ring, from: u64) -> u64 {
    if ring.groups().is_empty() {
        return from;
    }
    let segment = ring.segments().into_iter().find(|(_, to, _)| *to >= from);
    from.saturating_sub(WINDOW).max(segment.map_or(from, |(first, ..)| first))
}

/// A record whose rows in the listings do not show which client keys it has.
pub(super) struct UnreadRecord {
    pub(super) register: Key,
    /// The last position of the register's segment.
    pub(super) segment_end: u64,
}

/// Adds the client keys of `unread` to a page. The page starts after the positions in `skipped`.
pub(super) async fn client_keys(
    routers: &Routers,
    transactions: &Transactions,
    Page { mut keys, mut next }: Page,
    unread: Vec<UnreadRecord>,
    skipped: Range<u64>,
    rows: u32,
) -> Result<Page, Reason> {
    let (mut groups, others): (Vec<_>, Vec<_>) =
        unread.into_iter().partition(|it| is_group(&it.register));
    let reads = stream::iter(others).map(|it| exists(routers, transactions, it.register));
    let mut reads = reads.buffer_unordered(DOUBTFUL_CONCURRENCY);
    while let Some(key) = reads.try_next().await? {
        keys.extend(key);
    }
    keys.retain(|key| !is_reserved(key));
    keys.sort_by_cached_key(|key| Position::of(key));
    if skipped.is_empty() && groups.is_empty() {
        return Ok(Page { keys, next });
    }
    let from = skipped.end;
    let mut found = Vec::from_iter(keys.into_iter().map(|key| (key.prefix(), key)));
    groups.sort_by_cached_key(|group| group.register.prefix());
    let mut members = 0;
    let mut listed_groups = 0_usize;
    while let Some(rest) = groups.get(listed_groups..)
        && let Some(start) = rest.first().map(|group| group.register.prefix())
        && next.is_none_or(|next| start < next)
    {
        let room = (rows as usize).saturating_sub(members);
        if room == 0 && start > from {
            next = Some(start);
            break;
        }
        // As many groups at once as are expected to fit, judging by the earlier ones.
        let count = (room * listed_groups / members.max(1)).clamp(1, GROUPS_MAX);
        let lists = rest.iter().take(count).map(|group| list(transactions, group, from, rows));
        for list in try_join_all(lists).await? {
            listed_groups += 1;
            members += list.found.len();
            found.extend(list.found);
            next = next.into_iter().chain(list.next).min();
        }
    }
    found.retain(|(position, _)| *position >= from && next.is_none_or(|next| *position < next));
    found.sort_by_key(|(position, _)| *position);
    Ok(Page { keys: found.into_iter().map(|(_, key)| key).collect(), next })
}

/// Some members of one group.
#[derive(Default)]
struct Members {
    /// The members, each with its ring position.
    found: Vec<(u64, Key)>,
    /// The ring position of the first member that is left.
    next: Option<u64>,
}

async fn list(
    transactions: &Transactions,
    UnreadRecord { register, segment_end }: &UnreadRecord,
    from: u64,
    rows: u32,
) -> Result<Members, Reason> {
    let start = register.prefix();
    // The members stay in their register's range, even if that is split during the scan.
    let last = (*segment_end).min(start | u64::MAX >> SLOT_BITS_MAX);
    let on_ring = |position: u32| start.saturating_add(u64::from(position) * STRIDE).min(last);
    let mut members = Members::default();
    let mut rest = (from <= last).then(|| from.saturating_sub(start).div_ceil(STRIDE) as u32);
    while let Some(position) = rest {
        let page = transactions.list_members(register, position, rows.min(ROWS_MAX)).await;
        let page = page.ok_or(Reason::NoQuorum)?;
        members.found.extend(page.keys.into_iter().map(|(position, key)| (on_ring(position), key)));
        rest = page.next;
        members.next = rest.take_if(|next| on_ring(*next) < last).map(on_ring);
    }
    Ok(members)
}
