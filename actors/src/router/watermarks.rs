//! Deduplication watermarks: tells all coordinators which of this router's operations have
//! finished, so that they can drop the stored results.

use super::Router;
use crate::broken::{Rule, is_broken};
use crate::{flow::Cause, settings::Replication};
use simpledynamo_protocol::{
    message::Finished, node::catalog_lease::FAREWELL_MILLIS, ring::NodeId,
    routing::entry_retention, time::Time,
};
use std::time::Duration;

/// The minimum time between two reports. An idle router sends none.
const REPORT_EVERY: Duration = Duration::from_millis(250);
/// With more peers than this, reports become rarer, so that a node sends no more of them per second.
const PEERS_PER_PERIOD: usize = 4;

impl Router {
    /// Sends this router's watermark, below which all its operations have finished, to all nodes.
    /// Does so only if a report is due and the watermark has moved.
    pub(super) fn report_finished(&mut self) {
        let (at, before) = self.reported;
        let periods = self.routing.ring().nodes().len().saturating_sub(1) / PEERS_PER_PERIOD;
        let interval =
            REPORT_EVERY.saturating_mul(u32::try_from(periods.max(1)).unwrap_or(u32::MAX));
        if self.settings.replication == Replication::Chain || self.now.mono.since(at) < interval {
            return;
        }
        let finished = self.routing.finished();
        if finished == before {
            return;
        }
        self.reported = (self.now.mono, finished);
        self.note_finished(self.me, finished);
        for to in self.routing.ring().nodes().filter(|node| *node != self.me) {
            self.deps.bridge.send(to, &finished.into(), Cause::NONE);
        }
    }

    /// Lets the coordinators drop the entries of operations whose requests have all expired.
    pub(super) fn rotate_watermarks(&mut self) {
        // An entry refuses the same late requests as a tombstone. A node also accepts a removed
        // peer's requests for a moment after it has learned of the removal.
        let period =
            entry_retention(self.settings.tombstone_grace) + Duration::from_millis(FAREWELL_MILLIS);
        let period = if is_broken(Rule::EntryOutlivesRequests) { Duration::ZERO } else { period };
        if self.now.mono.since(self.rotated_at) < period {
            return;
        }
        self.rotated_at = self.now.mono;
        let removed = self.current.removed_everywhere(self.me);
        self.pool.shared.watermarks.borrow_mut().rotate(removed.into_iter());
    }

    /// Resends the last report, which `node` may have lost in a reconnect or restart.
    pub(super) fn repeat_finished(&self, node: NodeId) {
        let (at, finished) = self.reported;
        if at != Time::default() {
            self.deps.bridge.send(node, &finished.into(), Cause::NONE);
        }
    }

    /// Applies the report of one of `node`'s routers.
    pub(super) fn note_finished(&self, node: NodeId, finished: Finished) {
        self.pool.shared.watermarks.borrow_mut().raise(node, finished);
    }
}
