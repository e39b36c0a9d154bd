//! An operator's requests: the progress of the ring, and its changes.

use super::{RingService, RingState};
use crate::messages::{AskRingProgress, ChangeRing, RingError, RingPlan};
use actix::{Context, Handler, ResponseFuture};
use simpledynamo_protocol::ring::{
    Ring,
    change::{self, RingChange},
    driver::{SILENCE_MAX, wait_for_next_map},
    map::{RingMap, RingNode},
    progress::RingProgress,
    report::RingReports,
};
use std::{rc::Rc, time::Duration};
use tokio::time::Instant;

/// How long a request waits for the nodes' reports.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a status request may take. Its callers wait for at least 2 s.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_700);
/// How often a request is planned anew because the driver has decided another map meanwhile.
const CONFLICTS_MAX: usize = 100;

impl RingState {
    async fn progress(&self) -> RingProgress {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let reports = self.poll(POLL_TIMEOUT).await;
        let ring = self.deps.node.ring.get();
        let mut progress =
            RingProgress::of(ring.map(), &ring, &reports, self.deps.node.clock.now().wall);
        if let Some(wait) = wait_for_next_map(&ring, &reports)
            && !self.has_successor_within(&ring, deadline - Instant::now()).await
        {
            progress.waits.insert(0, wait);
            progress.seconds_left = None;
        }
        progress
    }

    pub(super) async fn change(&self, request: ChangeRing) -> Result<RingPlan, RingError> {
        let ChangeRing { change, is_dry_run } = request;
        self.read_register().await?;
        let reports = self.poll(POLL_TIMEOUT).await;
        let change = match change {
            RingChange::Join(node) if self.has_moved(&node, &reports)? => {
                RingChange::Readdress(node.id, node.addresses)
            }
            change => change,
        };
        for _ in 0..CONFLICTS_MAX {
            let (ring, now) = (self.deps.node.ring.get(), self.deps.node.clock.now().wall);
            let next = change::apply_with_slots(&ring, &change, &reports, now, self.deps.slot_bits)
                .map_err(RingError::Refused)?;
            let progress =
                RingProgress::of(next.as_ref().unwrap_or(ring.map()), &ring, &reports, now);
            let plan = RingPlan { has_effect: next.is_some(), progress };
            let Some(mut next) = next else { return Ok(plan) };
            if ring.epoch() == 0 {
                self.complete_first_map(&mut next, &change);
            }
            let next = Ring::of(next).map_err(|why| RingError::Refused(why.to_owned()))?;
            if is_dry_run || self.propose(&ring, next).await? {
                return Ok(plan);
            }
        }
        Err(RingError::Unavailable("the ring changes too often; try again".to_owned()))
    }

    /// Whether a joining node is a member with a new address: it has that member's store, and the
    /// member is silent. The joining node may run on a copy of the member's directory, so one missed
    /// poll does not suffice.
    fn has_moved(&self, joiner: &RingNode, reports: &RingReports) -> Result<bool, RingError> {
        let (ring, id) = (self.deps.node.ring.get(), joiner.id);
        let is_elsewhere = |known: &&RingNode| known.addresses.peer != joiner.addresses.peer;
        let Some(known) = ring.node(id).filter(is_elsewhere) else { return Ok(false) };
        let store = self.identity().peer(id).map_or(known.store, |peer| peer.latest_store);
        let is_member = ring.epoch() > 0 && joiner.store != 0 && joiner.store == store;
        match reports.silent.get(&id).filter(|_| is_member) {
            Some(silence) if *silence < SILENCE_MAX => Err(RingError::Unavailable(format!(
                "node {id} has answered at its old address within the last {} s",
                SILENCE_MAX.as_secs()
            ))),
            silence => Ok(silence.is_some()),
        }
    }

    /// Adds what the configuration does not say: the data format, and the founders' stores.
    fn complete_first_map(&self, map: &mut RingMap, change: &RingChange) {
        let identity = self.identity();
        // Each node enables the map's format, and a peer may be older than this node.
        map.data_format = self.deps.peers.enabled_format();
        for node in &mut map.nodes {
            if node.id == identity.node() {
                node.store = identity.store();
            } else if !matches!(change, RingChange::Join(joiner) if joiner.id == node.id) {
                node.store = identity.peer(node.id).map_or(0, |peer| peer.latest_store);
            }
        }
    }
}

impl Handler<ChangeRing> for RingService {
    type Result = ResponseFuture<Result<RingPlan, RingError>>;

    fn handle(&mut self, request: ChangeRing, _: &mut Context<Self>) -> Self::Result {
        let state = Rc::clone(&self.0);
        Box::pin(async move { state.change(request).await })
    }
}

impl Handler<AskRingProgress> for RingService {
    type Result = ResponseFuture<RingProgress>;

    fn handle(&mut self, _: AskRingProgress, _: &mut Context<Self>) -> Self::Result {
        let state = Rc::clone(&self.0);
        Box::pin(async move { state.progress().await })
    }
}
