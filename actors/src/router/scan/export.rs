//! Keys with what they hold, for backups: a page at a time, without a question for each key.
//!
//! The own replica reads the records. Then a write quorum of replicas lists the same keys. Where all listings show the
//! stamp of the own record, that record is the newest state that was chosen when they were made: the stamp names no
//! other content, and a later state would be in one of the listings. That is the rule by which a router answers a read
//! ([`routing`](simpledynamo_protocol::routing)), here for hundreds of keys at once.
//!
//! All other keys that may be there are doubtful: somebody is writing them, or a replica has missed something.

use super::{Merged, Scan};
use crate::messages::{AskChosen, ChosenPage, LocalPage};
use actix::{ActorFutureExt, Context, Handler, ResponseActFuture, WrapFuture};
use simpledynamo_protocol::{
    message::Reason,
    record::{Key, ballot::Stamp},
    ring::Position,
};
use std::collections::BTreeMap;

/// Records that are read at once. The node does nothing else meanwhile, for about a millisecond.
const RECORDS: u32 = 512;
/// Rows that a replica may list for them: it may have some that the own one lacks.
const LISTED: u32 = 2 * RECORDS;

impl Handler<AskChosen> for Scan {
    type Result = ResponseActFuture<Scan, Result<ChosenPage, Reason>>;

    fn handle(&mut self, ask: AskChosen, _: &mut Context<Self>) -> Self::Result {
        let segment = self.segment(ask.from).filter(|(from, ..)| *from <= ask.to);
        let Some((from, to, range)) = segment else {
            return Box::pin(std::future::ready(Ok(ChosenPage::default())).into_actor(self));
        };
        let to = to.min(ask.to);
        let own = self.ways.replica.send(LocalPage { from, rows: RECORDS });
        let page = own.into_actor(self).then(move |own, scan, _| {
            let own = own.unwrap_or_default();
            let to = own.next.map_or(to, |next| to.min(next.saturating_sub(1)));
            let listings = scan.list(range, scan.config.write_quorum, (from, to), LISTED);
            let wall = scan.ways.clock.now().wall;
            let page = async move {
                let merged = Merged::of(listings.await?, wall);
                let mut live: BTreeMap<Key, Stamp> = merged.live.into_iter().collect();
                let mut chosen = Vec::with_capacity(live.len());
                for (key, record) in own.rows {
                    if live.get(&key) == Some(&record.stamp) {
                        live.remove(&key);
                        chosen.push((key, record.datum));
                    }
                }
                let mut doubtful = merged.doubtful;
                doubtful.extend(live.into_keys());
                doubtful.sort_by_cached_key(|key| Position::of(key));
                let next = merged.next.or_else(|| to.checked_add(1));
                Ok(ChosenPage { chosen, doubtful, next: next.filter(|next| *next <= ask.to) })
            };
            page.into_actor(scan)
        });
        Box::pin(page)
    }
}
