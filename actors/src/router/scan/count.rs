//! Key counts: adds up the counters of each range's read quorum.
//!
//! If two counters differ, one replica lacks a write or a deletion, and only a listing can tell
//! which. Without a listing, the larger count stands.

use super::{Scan, repeated_after_move};
use crate::messages::{CountKeys, Page, ScanPage};
use actix::{Addr, AsyncContext, Context, Handler, ResponseFuture};
use simpledynamo_data::value::database::Database;
use simpledynamo_protocol::{
    message::{AskDigests, Message, Reason},
    register::counts::{self, KeyCounts},
    ring::{RangeId, Ring},
};
use std::ops::RangeInclusive;
use tokio::time::{Instant, timeout_at};

/// The most keys that one count lists. Under steady writes some counters always differ.
const LISTED_KEYS_MAX: u64 = 16 * 1024;
const PAGE_ROWS: u32 = 1024;

impl Handler<CountKeys> for Scan {
    type Result = ResponseFuture<Result<KeyCounts, Reason>>;

    fn handle(&mut self, request: CountKeys, ctx: &mut Context<Self>) -> Self::Result {
        let counts = self.count(&request, ctx.address());
        repeated_after_move(ctx, request, counts)
    }
}

impl Scan {
    fn count(
        &mut self,
        CountKeys { ranges, verify }: &CountKeys,
        scan: Addr<Scan>,
    ) -> impl Future<Output = Result<KeyCounts, Reason>> + use<> {
        self.refresh_ring();
        let (needed, before) = (self.config.read_quorum, self.queries.last());
        let delays = self.resend_delays();
        let queries: Vec<_> = (self.ring.ranges())
            .filter(|range| ranges.as_ref().is_none_or(|ranges| ranges.contains(range)))
            .map(|range| {
                (
                    range,
                    self.open_query(range, needed, delays, |rpc| AskDigests { rpc, range }.into()),
                )
            })
            .collect();
        self.send_opened_after(before);
        let ends = Instant::now() + self.config.deadline;
        let keys_left = if *verify { LISTED_KEYS_MAX } else { 0 };
        let mut recount = Recount { scan, ring: self.ring.clone(), keys_left, ends };
        async move {
            let mut all = KeyCounts::default();
            for (range, query) in queries {
                let answers = query.await.map_err(|_| Reason::NoQuorum)??;
                let mut reports = answers.iter().filter_map(|answer| match answer {
                    Message::Digests(it) => Some(counts::decode_counts(it.live, &it.buckets)),
                    _ => None,
                });
                let mut merged = counts::merge_replicas(reports.clone());
                if reports.any(|report| report.map(|it| it.live) != merged.map(|it| it.live)) {
                    merged = recount.range(range, merged).await.unwrap_or(merged);
                }
                all = counts::add_counts(&all, &merged);
            }
            Ok(all)
        }
    }
}

struct Recount {
    scan: Addr<Scan>,
    ring: Ring,
    keys_left: u64,
    ends: Instant,
}

impl Recount {
    /// Counts the live keys of a range by listing them. `None` if that fails or costs too much.
    async fn range(&mut self, range: RangeId, estimate: KeyCounts) -> Option<KeyCounts> {
        self.keys_left = self.keys_left.checked_sub(estimate.iter().map(|it| it.live).sum())?;
        let mut listed = estimate.map(|count| counts::KeyCount { live: 0, ..count });
        for (first, last, _) in self.ring.segments().into_iter().filter(|(.., it)| *it == range) {
            let mut position = Some(first);
            while let Some(from) = position {
                if Instant::now() >= self.ends {
                    return None;
                }
                let scope = vec![RangeInclusive::new(first, last)];
                let page = self.scan.send(ScanPage { from, rows: PAGE_ROWS, scope });
                let Ok(Ok(Ok(Page { keys, next }))) = timeout_at(self.ends, page).await else {
                    return None;
                };
                position = next;
                if position.is_some() {
                    let tombstones = u64::from(PAGE_ROWS).saturating_sub(keys.len() as u64);
                    self.keys_left = self.keys_left.checked_sub(tombstones)?;
                }
                for key in &keys {
                    if let Some(count) = listed.get_mut(Database::of(key).0.number()) {
                        count.live += 1;
                    }
                }
            }
        }
        Some(listed)
    }
}
