//! The driver's task: polls the nodes, and proposes the [next map](driver::decide).
//!
//! Every node runs the task, but only the first keeper that is alive drives. Safety does not depend
//! on there being one driver.

use super::{RingState, poll::LIVE_WITHIN};
use crate::{
    common::{log_limit::LogLimiter, peer_status::PeerStatus},
    messages::{ChangeRing, LocalGet, RingError},
    settings::address::Address,
};
use simpledynamo_protocol::ring::{
    NodeId, Ring,
    change::RingChange,
    driver::{self, Wait},
    map::{self, RingNode},
};
use std::{rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// The pause between two maps, for each node of the ring. Every node stores every map.
const PAUSE_PER_NODE: Duration = Duration::from_millis(8);
/// The pause while all ranges wait for a node or an operator.
const BLOCKED_PAUSE: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_millis(300);
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);

impl RingState {
    /// Waits at most `limit` for a map after `ring`. Returns whether there is one.
    pub(super) async fn has_successor_within(&self, ring: &Ring, limit: Duration) -> bool {
        let mut maps = self.deps.node.ring.subscribe();
        timeout(limit, maps.wait_for(|it| it.epoch() > ring.epoch())).await.is_ok()
    }

    /// Runs until the node stops.
    pub(super) async fn drive(self: Rc<Self>) {
        let (mut maps, waits) = (self.deps.node.ring.subscribe(), LogLimiter::default());
        let mut has_announced = false;
        loop {
            let ring = maps.borrow_and_update().clone();
            if !ring.map().is_at_rest() && self.is_driver(&ring) {
                if let Err(error) = self.step(&ring, &waits).await {
                    log::debug!("the next ring map was not decided: {error:?}");
                }
                sleep(PAUSE_PER_NODE * u32::try_from(ring.nodes().len()).unwrap_or(1)).await;
            } else if timeout(IDLE_CHECK_EVERY, maps.changed()).await.is_err() {
                self.find_unannounced_map(&ring).await;
                if ring.epoch() > 0 && !has_announced {
                    has_announced = self.announce_addresses(&ring).await;
                }
            }
        }
    }

    fn is_driver(&self, ring: &Ring) -> bool {
        let me = self.deps.settings.me;
        let is_alive = |node: &&NodeId| {
            let is_serving = |it: PeerStatus| it.status.ready && it.heard.elapsed() < LIVE_WITHIN;
            **node == me || self.deps.peers.of(**node).is_some_and(is_serving)
        };
        ring.replicas_of_key(&map::key()).iter().find(is_alive) == Some(&me)
    }

    async fn step(&self, ring: &Ring, waits: &LogLimiter) -> Result<(), RingError> {
        let reports = self.poll(POLL_TIMEOUT).await;
        #[cfg(feature = "broken-rules")]
        let reports = crate::broken::ring::for_driver(reports, ring);
        let decision = driver::decide(ring.map(), &reports);
        let Some(next) = decision.next else {
            // A node that has just started has heard no peer yet.
            let is_notable = |wait: &&Wait| wait.is_blocked && reports.votes(self.deps.settings.me);
            if let Some(wait) = decision.waits.iter().find(is_notable) {
                waits.info(|| format!("the ring change waits: {}", wait.reason));
            }
            if decision.waits.iter().all(|wait| wait.is_blocked) {
                self.has_successor_within(ring, BLOCKED_PAUSE).await;
            }
            return Ok(());
        };
        let next = Ring::of(next).map_err(|why| RingError::Refused(why.to_owned()))?;
        self.propose(ring, next).await.map(drop)
    }

    /// Reads the register if this keeper has voted for a newer map, whose proposer may have died.
    async fn find_unannounced_map(&self, ring: &Ring) {
        let key = map::key();
        if !ring.locate(&key).is_voter(self.deps.settings.me) {
            return;
        }
        let record = self.deps.replica.send(LocalGet { key }).await.ok().flatten();
        if record.and_then(|it| Ring::epoch_of(it.datum.value()?)) > Some(ring.epoch()) {
            // `Err`: the next check tries again.
            let _ = self.read_register().await;
        }
    }

    /// Proposes this node's configured addresses if the map has others. Also replaces a peer's
    /// wildcard address, which came from that peer's own file. Returns false to be called again.
    async fn announce_addresses(&self, ring: &Ring) -> bool {
        let is_wildcard = |node: &RingNode| {
            Address::read(&node.addresses.peer).is_none_or(|address| address.is_unspecified())
        };
        for configured in self.deps.settings.nodes.iter().filter(|node| !is_wildcard(node)) {
            let is_outdated = |known: &RingNode| {
                let has_moved =
                    known.id == self.deps.settings.me && known.addresses != configured.addresses;
                has_moved || is_wildcard(known)
            };
            if !ring.node(configured.id).is_some_and(is_outdated) {
                continue;
            }
            let change = RingChange::Readdress(configured.id, configured.addresses.clone());
            match self.change(ChangeRing { change, is_dry_run: false }).await {
                Ok(_) => {}
                Err(RingError::Refused(why)) => {
                    log::warn!("the ring map keeps an old address: {why}")
                }
                Err(_) => return false,
            }
        }
        true
    }
}
