//! Write throttling: writers slow down while background work falls behind them.
//!
//! A node whose backlog is overdue notes its size at that moment. While the backlog is larger than
//! that, the node tells all nodes once a second, because any of them may admit the writes. Each
//! node then adjusts its write rate, like FoundationDB's Ratekeeper but without a central actor.
//!
//! The size decides, not the delay: a million keys that expire at once are overdue for minutes, but
//! their number falls, so no writer waits for them.

use crate::{message::Backlog, names, time::Time};
use std::{collections::BTreeMap, time::Duration};

/// The lowest limit, in keys per second and node, so that writes never stop.
pub const WRITE_RATE_MIN: u32 = 50;

names! {
    /// The background work that can fall behind.
    BacklogKind {
        Expiry = "expiry",
        Tombstones = "tombstone collection",
        Pages = "page collection",
        Compaction = "compaction",
    }
}

/// One measurement of a backlog.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub kind: BacklogKind,
    /// The stored items that this work will have to remove, in any unit.
    pub size: u64,
    /// Whether the work is overdue for lack of capacity. An outage must not slow the writers too.
    pub is_behind: bool,
}

/// The sizes of a backlog when it fell behind, and at the last reading.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    first: u64,
    last: u64,
}

/// The backlogs of one node.
#[derive(Clone, Debug, Default)]
pub struct BacklogMonitor(BTreeMap<BacklogKind, Sizes>);

impl BacklogMonitor {
    /// Returns the report for all nodes, if a backlog is larger than when it fell behind.
    pub fn update(&mut self, readings: impl IntoIterator<Item = Reading>) -> Option<Backlog> {
        let mut report = None;
        for Reading { kind, size, is_behind } in readings {
            if !is_behind {
                self.0.remove(&kind);
                continue;
            }
            let sizes = self.0.entry(kind).or_insert(Sizes { first: size, last: size });
            let last = std::mem::replace(&mut sizes.last, size);
            if size > sizes.first {
                report.get_or_insert(Backlog { is_growing: false }).is_growing |= size > last;
            }
        }
        report
    }

    pub fn behind(&self) -> impl Iterator<Item = BacklogKind> {
        self.0.keys().copied()
    }
}

/// The limit on one node's writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteRate {
    limit: Option<u32>,
    /// The gravest report since the last tick.
    report: Option<Backlog>,
    /// The time of the last tick, and the keys that had been written by then.
    last: (Time, u64),
}

impl WriteRate {
    pub fn report(&mut self, backlog: Backlog) {
        self.report.get_or_insert(backlog).is_growing |= backlog.is_growing;
    }

    /// Returns the limit in keys per second. Call it once a second, with the keys written so far.
    pub fn tick(&mut self, now: Time, written: u64) -> Option<u32> {
        let (then, before) = std::mem::replace(&mut self.last, (now, written));
        let elapsed = now.since(then).max(Duration::from_millis(1));
        let rate = (written.saturating_sub(before) as f64 / elapsed.as_secs_f64()) as u32;
        self.limit = match (self.report.take(), self.limit) {
            (Some(Backlog { is_growing: true }), limit) => {
                let current = limit.map_or(rate, |limit| limit.min(rate));
                Some((current / 5 * 4).max(WRITE_RATE_MIN))
            }
            (Some(Backlog { is_growing: false }), limit) => {
                limit.map(|it| it.saturating_add(it / 50))
            }
            // The limit ends once the writers no longer come near it.
            (None, limit) => limit.filter(|it| it / 2 <= rate).map(|it| it.saturating_add(it / 8)),
        };
        self.limit
    }
}
