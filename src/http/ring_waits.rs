//! The metric `dynamo_ring_waits`: the causes that block the running change of the ring.
//!
//! Finding them takes a poll of all nodes. Only the keepers poll, only during a change, and only
//! once in [`MAX_AGE`], however often they are scraped.

use super::{HttpState, RESPONSE_TIMEOUT};
use simpledynamo_actors::messages::AskRingProgress;
use simpledynamo_protocol::ring::{Ring, map};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

const MAX_AGE: Duration = Duration::from_secs(10);

/// The time and the result of the last poll.
#[derive(Clone, Default)]
pub(super) struct CachedWaits(Arc<Mutex<Option<(Instant, usize)>>>);

impl CachedWaits {
    pub(super) async fn count(&self, state: &HttpState, ring: &Ring) -> usize {
        let mut last = self.0.lock().await;
        if ring.map().is_at_rest() || !ring.locate(&map::key()).is_voter(state.settings.me) {
            *last = None;
        } else if last.is_none_or(|(at, _)| at.elapsed() >= MAX_AGE) {
            let progress = timeout(RESPONSE_TIMEOUT, state.node.progress.send(AskRingProgress));
            let waits = progress.await.into_iter().flatten().flat_map(|progress| progress.waits);
            *last = Some((Instant::now(), waits.filter(|wait| wait.is_blocked).count()));
        }
        last.map_or(0, |(_, count)| count)
    }
}
