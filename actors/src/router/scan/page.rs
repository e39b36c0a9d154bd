//! Pages of keys: lists the [planned](simpledynamo_protocol::register::scan_plan) ranges
//! concurrently, and joins their listings in ring order.
//!
//! Each range has its own quorum or tail. A page ends at the first listing that is cut short, so it
//! has no gap.

use super::{MergedListing, Scan, members, repeated_after_move};
use crate::messages::{Page, ScanPage};
use actix::{AsyncContext, Context, Handler, ResponseFuture};
use simpledynamo_protocol::{
    message::{Listed, Reason},
    record::Key,
    register::scan_plan::{PagePart, PagePlan, RowSpacing},
    time::WallMillis,
};

impl Handler<ScanPage> for Scan {
    type Result = ResponseFuture<Result<Page, Reason>>;

    fn handle(&mut self, request: ScanPage, ctx: &mut Context<Self>) -> Self::Result {
        self.refresh_ring();
        let ScanPage { from, rows, .. } = request;
        let mut plan = self.spacing.get().plan(&self.ring, &request.scope, from, rows);
        let Some(first_part) = plan.parts.first_mut() else {
            return Box::pin(async { Ok(Page::default()) });
        };
        let from = first_part.from;
        let first = members::first_listed(&self.ring, from);
        first_part.from = first;
        let listings = self.list_all(&plan.parts, self.config.read_quorum);
        let routers = self.deps.routers.clone();
        let transactions = self.deps.transactions.clone();
        let wall = self.deps.node.clock.now().wall;
        let spacing = self.spacing.clone();
        let scan = ctx.address();
        repeated_after_move(ctx, request.clone(), async move {
            let joined = JoinedListings::of(&plan, listings, rows, wall).await?;
            if first < from && joined.next.is_some_and(|next| next <= from) {
                let rows = rows.max(1).checked_mul(16).ok_or(Reason::Overloaded)?;
                let larger = ScanPage { from, rows, ..request };
                return scan.send(larger).await.map_err(|_| Reason::NoQuorum)?;
            }
            let page = Page { keys: joined.keys, next: joined.next };
            let unread = joined.unread;
            let keys =
                members::client_keys(&routers, &transactions, page, unread, first..from, rows);
            let page = keys.await?;
            let width = plan.parts.iter().map(|part| part.width_before(page.next)).sum();
            spacing.set(RowSpacing::of(joined.rows.max(page.keys.len()), width));
            Ok(page)
        })
    }
}

/// The listings of consecutive parts of a page.
#[derive(Default)]
struct JoinedListings {
    keys: Vec<Key>,
    unread: Vec<members::UnreadRecord>,
    /// The number of rows, including tombstones.
    rows: usize,
    next: Option<u64>,
}

impl JoinedListings {
    /// Awaits the parts in order, until one is cut short or they have `rows` rows.
    async fn of(
        plan: &PagePlan,
        listings: Vec<impl Future<Output = Result<Vec<Listed>, Reason>>>,
        rows: u32,
        wall: WallMillis,
    ) -> Result<JoinedListings, Reason> {
        let mut joined = JoinedListings::default();
        for (index, (part, listings)) in plan.parts.iter().zip(listings).enumerate() {
            if index > 0 && joined.rows >= rows as usize {
                return Ok(JoinedListings { next: Some(part.from), ..joined });
            }
            match listings.await {
                Ok(listings) => joined.add(part, listings, wall),
                // Keeping the earlier ranges lets a scan advance while the ring keeps changing.
                Err(Reason::NotReplica) if index > 0 => joined.next = Some(part.from),
                Err(reason) => return Err(reason),
            }
            if joined.next.is_some() {
                return Ok(joined);
            }
        }
        Ok(JoinedListings { next: plan.next, ..joined })
    }

    fn add(&mut self, part: &PagePart, listings: Vec<Listed>, wall: WallMillis) {
        self.rows += listings.iter().map(|listed| listed.rows.len()).max().unwrap_or(0);
        let merged = MergedListing::of(listings, wall);
        self.keys.extend(merged.live.into_iter().map(|(key, _)| key));
        let unread = |register| members::UnreadRecord { register, segment_end: part.to };
        self.unread.extend(merged.needs_quorum_read.into_iter().map(unread));
        self.next = merged.next;
    }
}
