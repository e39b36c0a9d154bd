//! Bulk export for backups: reads keys with their values a page at a time, without one read per
//! key.
//!
//! The local replica reads the records, and then a write quorum lists the same keys. If all
//! listings show the local record's stamp, that record was the newest chosen state: a stamp
//! identifies one value, and a newer state would appear in a listing. A router's quorum read uses
//! the same rule ([`routing`](simpledynamo_protocol::routing)).
//!
//! All other keys that may exist need a quorum read: a write is in flight, or a replica is behind.

use super::{MergedListing, Scan, repeated_after_move};
use crate::messages::{ExportKeys, ExportPage, LocalPage};
use actix::{ActorFutureExt, Context, Handler, ResponseActFuture, ResponseFuture, WrapFuture};
use simpledynamo_data::value::database::is_reserved;
use simpledynamo_protocol::{
    message::Reason,
    record::{Key, ballot::Stamp},
    register::scan_plan::PagePart,
    ring::Position,
};
use std::collections::BTreeMap;

/// Records per page. Reading them blocks the node's thread for about a millisecond.
const RECORDS: u32 = 512;
/// Rows per listing: more than a page, because other replicas may have rows that this one lacks.
const LISTED: u32 = 2 * RECORDS;

impl Handler<ExportKeys> for Scan {
    type Result = ResponseActFuture<Scan, Result<ExportPage, Reason>>;

    fn handle(&mut self, request: ExportKeys, _: &mut Context<Self>) -> Self::Result {
        let own = self.deps.replica.send(LocalPage { from: request.from, rows: RECORDS });
        let page = own.into_actor(self).then(move |own, scan, ctx| {
            scan.refresh_ring();
            let segment = scan.segment(request.from).filter(|(from, ..)| *from <= request.to);
            let Some((from, to, range)) = segment else {
                let empty: ResponseFuture<_> = Box::pin(async { Ok(ExportPage::default()) });
                return empty.into_actor(scan);
            };
            let (own, to) = (own.unwrap_or_default(), to.min(request.to));
            let to = own.next.map_or(to, |next| to.min(next.saturating_sub(1)));
            let listings =
                scan.list(PagePart { range, from, to, rows: LISTED }, scan.config.write_quorum);
            let wall = scan.deps.node.clock.now().wall;
            let page = async move {
                let merged = MergedListing::of(listings.await?, wall);
                let mut live: BTreeMap<Key, Stamp> = merged.live.into_iter().collect();
                let mut chosen = Vec::with_capacity(live.len());
                for (key, record) in own.rows {
                    if live.get(&key) == Some(&record.stamp) {
                        live.remove(&key);
                        chosen.push((key, record.datum));
                    }
                }
                let mut needs_quorum_read = merged.needs_quorum_read;
                needs_quorum_read.extend(live.into_keys());
                needs_quorum_read.retain(|key| !is_reserved(key));
                chosen.retain(|(key, _)| !is_reserved(key));
                needs_quorum_read.sort_by_cached_key(|key| Position::of(key));
                let next = merged.next.or_else(|| to.checked_add(1));
                Ok(ExportPage {
                    chosen,
                    needs_quorum_read,
                    next: next.filter(|next| *next <= request.to),
                })
            };
            repeated_after_move(ctx, request, page).into_actor(scan)
        });
        Box::pin(page)
    }
}
