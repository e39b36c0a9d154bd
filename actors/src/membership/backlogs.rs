//! Backlogs: measures this node's background work, and throttles its writers by all nodes' reports.

use super::Membership;
use crate::{
    broken::{Rule, is_broken},
    flow::Cause,
    messages::Liveness,
};
use simpledynamo_protocol::{
    message::Backlog,
    overload::backlog::{BacklogKind, BacklogMonitor, Reading, WriteRate},
};
use std::sync::atomic::Ordering::Relaxed;

/// Expiry is behind once the first expired key has waited for this many seconds.
const EXPIRY_LAG_MAX: u64 = 2;
/// Page collection is behind once this many keys wait for their turn.
const GARBAGE_KEYS_MAX: u64 = 8_192;
/// Compaction is behind at this many tables in level 0. At twice as many, commits would stall.
const LEVEL_0_TABLES_MAX: u64 = 16;

#[derive(Default)]
pub(super) struct Backlogs {
    monitor: BacklogMonitor,
    rate: WriteRate,
    /// The sweep's failures until the last reading.
    sweep_failures: u64,
}

impl Backlogs {
    pub(super) fn report(&mut self, backlog: Backlog) {
        self.rate.report(backlog);
    }
}

impl Membership {
    /// Call it once a second.
    pub(super) fn throttle_writers(&mut self) {
        let readings = self.read_backlogs();
        if let Some(backlog) = self.backlogs.monitor.update(readings) {
            self.backlogs.report(backlog);
            for peer in self.peers() {
                self.deps.bridge.send(peer, &backlog.into(), Cause::NONE);
            }
        }
        let node = &self.deps.node;
        let limit = self.backlogs.rate.tick(node.clock.mono(), node.admission.status().written);
        let limit = limit.filter(|_| !is_broken(Rule::WritersThrottled));
        node.admission.throttle_writes(limit, self.backlogs.monitor.behind().collect());
    }

    fn read_backlogs(&mut self) -> [Reading; 4] {
        let (metrics, shared) = (&self.deps.node.metrics, &self.deps.shared);
        let failures = metrics.sweep_failures.get();
        let has_failed = std::mem::replace(&mut self.backlogs.sweep_failures, failures) < failures;
        let suspected = self.liveness.values().filter(|it| **it == Liveness::Suspected).count();
        let tolerated = self.settings.ring.replicas().saturating_sub(self.settings.write_quorum);
        let garbage_keys = self.deps.walks.schedule().backlog().1 as u64;
        let tables = self.deps.space.compaction_backlog();
        [
            Reading {
                kind: BacklogKind::Expiry,
                size: shared.expiring.load(Relaxed),
                is_behind: metrics.expiry_lag.get() >= EXPIRY_LAG_MAX && !has_failed,
            },
            Reading {
                kind: BacklogKind::Tombstones,
                size: shared.tombstones.load(Relaxed),
                // The collection of a tombstone needs all its replicas.
                is_behind: metrics.tombstone_lag.get() > self.settings.tombstone_grace.as_secs()
                    && suspected == 0,
            },
            Reading {
                kind: BacklogKind::Pages,
                size: garbage_keys,
                is_behind: garbage_keys >= GARBAGE_KEYS_MAX && suspected <= tolerated,
            },
            Reading {
                kind: BacklogKind::Compaction,
                size: tables,
                is_behind: tables >= LEVEL_0_TABLES_MAX,
            },
        ]
    }
}
