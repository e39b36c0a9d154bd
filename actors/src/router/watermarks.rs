//! Tells the coordinators of all nodes how far this router has finished its operations, so that they drop the results.

use super::Router;
use crate::{flow::Cause, settings::Replication};
use simpledynamo_protocol::{message::Finished, ring::NodeId, time::Time};
use std::time::Duration;

/// The least time between two reports. A router without operations makes none.
const REPORT_EVERY: Duration = Duration::from_millis(250);

impl Router {
    /// Reports what was finished since the last report, if it is time.
    pub(super) fn report_finished(&mut self) {
        let (at, before) = self.reported;
        if self.settings.replication == Replication::Chain || self.now.mono.since(at) < REPORT_EVERY
        {
            return;
        }
        let finished = self.routing.finished();
        if finished == before {
            return;
        }
        self.reported = (self.now.mono, finished);
        self.note_finished(self.me, finished);
        for to in self.settings.ring.nodes().filter(|node| *node != self.me) {
            self.ways.bridge.send(to, &finished.into(), Cause::NONE);
        }
    }

    /// Repeats the last report, if there was one: `node` may have lost it with a connection or a life.
    pub(super) fn repeat_finished(&self, node: NodeId) {
        let (at, finished) = self.reported;
        if at != Time::default() {
            self.ways.bridge.send(node, &finished.into(), Cause::NONE);
        }
    }

    /// A router of `node` has reported.
    pub(super) fn note_finished(&self, node: NodeId, finished: Finished) {
        self.roster.office.watermarks.borrow_mut().raise(node, finished);
    }
}
