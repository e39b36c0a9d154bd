//! The part of the keyspace that `KEYS`, `SCAN` and `DBSIZE` cover.
//!
//! On the client port that is every key. Cluster clients combine the answers of all primaries, so
//! on the cluster port a node covers only the ranges that it leads.

use super::{Call, Failure, keyspace};
use crate::state::Shared;
use simpledynamo_actors::messages::{CountKeys, Page, ScanPage, errors};
use simpledynamo_protocol::{
    register::counts::KeyCounts,
    ring::{NodeId, RangeId, Ring},
};
use std::{collections::BTreeSet, rc::Rc};
use tokio::time::Instant;

pub(super) struct KeyScope {
    shared: Rc<Shared>,
    /// The map to which `ranges` belong.
    ring: Ring,
    /// `None` stands for all ranges.
    ranges: Option<Vec<RangeId>>,
}

impl KeyScope {
    pub(super) fn of(call: &Call<'_>) -> impl Future<Output = KeyScope> + use<> {
        KeyScope::among(call, None)
    }

    /// `SCAN` may repeat keys, so it also covers for the primaries that its client may not know.
    pub(super) fn of_scan(call: &Call<'_>, from: u64) -> impl Future<Output = KeyScope> + use<> {
        let mut map = call.session.activity.slot_map.borrow_mut();
        if from == 0 {
            map.begin_scan(Instant::now());
        }
        KeyScope::among(call, Some(map.scanned().clone()))
    }

    fn among(
        call: &Call<'_>,
        asked: Option<BTreeSet<NodeId>>,
    ) -> impl Future<Output = KeyScope> + use<> {
        let (shared, is_partial) =
            (Rc::clone(call.shared), call.session.endpoints.is_cluster_port());
        async move {
            if is_partial {
                shared.topology.probe_peers().await;
            }
            let ring = shared.ring();
            let ranges = is_partial.then(|| shared.topology.led_ranges(&ring, asked.as_ref()));
            KeyScope { ranges, ring, shared }
        }
    }

    /// Lists up to `rows` keys of the scope, starting at the ring position `from`.
    pub(super) async fn page(&self, from: u64, rows: u32) -> Result<Page, Failure> {
        let node = &self.shared.node;
        let Some(ranges) = &self.ranges else { return keyspace::page(node, from, rows).await };
        let segments = self.ring.segments().into_iter().filter(|(.., it)| ranges.contains(it));
        let scope = segments.map(|(first, last, _)| first..=last).collect();
        match node.scan.send(ScanPage { from, rows, scope }).await {
            Ok(page) => page.map_err(|reason| errors::not_applied(None, reason)),
            Err(_) => Err(errors::STOPPING),
        }
    }

    /// Whether a range begins at `position`.
    pub(super) fn begins_range(&self, position: u64) -> bool {
        self.ring.segments().iter().any(|(begins, ..)| *begins == position)
    }

    pub(super) async fn count(self) -> Result<KeyCounts, Failure> {
        let request = CountKeys { ranges: self.ranges, verify: true };
        match self.shared.node.count.send(request).await {
            Ok(counts) => counts.map_err(|reason| errors::not_applied(None, reason)),
            Err(_) => Err(errors::STOPPING),
        }
    }
}
