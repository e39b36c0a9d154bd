//! Snapshot table: decides which holds a node grants, and how long it keeps their snapshots.
//!
//! A snapshot keeps memory and obsolete files, so it has a lease. Releasing one is always safe: its
//! reader continues with the other snapshots, or fails.

use crate::{message::CutId, node::headroom::Headroom, time::Time};
use std::{collections::BTreeMap, time::Duration};

/// A snapshot is released after this long without a read.
pub const SNAPSHOT_LEASE: Duration = Duration::from_secs(30);

/// The lease until `ResumeCommits` arrives. No backup knows the snapshot before that.
const UNCONFIRMED_LEASE: Duration = Duration::from_secs(1);

/// The shortest time from one hold to the next, so that holds cannot add up to a long pause.
pub const HOLD_INTERVAL: Duration = Duration::from_millis(200);

/// The most snapshots per node. Each may keep the memtables of its moment.
pub const SNAPSHOTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseCause {
    Abandoned,
    DiskSpace,
}

#[derive(Debug)]
struct Leased<S> {
    snapshot: S,
    until: Time,
    /// The most headroom that the disk has had since the snapshot was taken.
    headroom: Headroom,
}

#[derive(Debug)]
pub struct SnapshotTable<S> {
    snapshots: BTreeMap<CutId, Leased<S>>,
    /// The granted hold that has not been resumed.
    hold: Option<CutId>,
    next_hold: Time,
}

impl<S> Default for SnapshotTable<S> {
    fn default() -> SnapshotTable<S> {
        SnapshotTable { snapshots: BTreeMap::new(), hold: None, next_hold: Time::default() }
    }
}

impl<S> SnapshotTable<S> {
    /// Decides on a request for a hold. A granted hold replaces the previous one.
    pub fn grant(&mut self, now: Time, cut: CutId) -> bool {
        let is_granted = now >= self.next_hold && self.snapshots.len() < SNAPSHOTS_MAX;
        if is_granted {
            (self.hold, self.next_hold) = (Some(cut), now + HOLD_INTERVAL);
        }
        is_granted
    }

    /// Stores the snapshot of a hold that has begun. Returns it if the hold is no longer wanted.
    pub fn insert(&mut self, now: Time, cut: CutId, snapshot: S, headroom: Headroom) -> Option<S> {
        self.next_hold = now + HOLD_INTERVAL;
        if self.hold != Some(cut) {
            return Some(snapshot);
        }
        self.snapshots.insert(cut, Leased { snapshot, until: now + UNCONFIRMED_LEASE, headroom });
        None
    }

    /// Handles `ResumeCommits`. `end_hold` must let commits continue, and return whether they were
    /// held until then. Returns whether the snapshot belongs to the cut; if not, release it.
    pub fn resume(
        &mut self,
        now: Time,
        (cut, keep): (CutId, bool),
        end_hold: impl FnOnce() -> bool,
    ) -> bool {
        let was_holding = self.hold.take_if(|hold| *hold == cut).is_some() && end_hold();
        keep && was_holding && self.renew(now, cut).is_some()
    }

    /// Returns a snapshot for a read, which renews its lease.
    pub fn renew(&mut self, now: Time, cut: CutId) -> Option<&S> {
        let leased = self.snapshots.get_mut(&cut)?;
        leased.until = now + SNAPSHOT_LEASE;
        Some(&leased.snapshot)
    }

    pub fn release(&mut self, cut: CutId) -> Option<S> {
        self.snapshots.remove(&cut).map(|leased| leased.snapshot)
    }

    /// Releases the snapshots whose lease has ended, and those under which the disk has become
    /// nearly full or full. A disk that was nearly full before can therefore still be backed up.
    pub fn expire(&mut self, now: Time, headroom: Headroom) -> Vec<(CutId, S, ReleaseCause)> {
        let mut due = Vec::new();
        for (cut, leased) in &mut self.snapshots {
            leased.headroom = leased.headroom.min(headroom);
            if headroom.is_short() && headroom > leased.headroom {
                due.push((*cut, ReleaseCause::DiskSpace));
            } else if leased.until <= now {
                due.push((*cut, ReleaseCause::Abandoned));
            }
        }
        due.into_iter().filter_map(|(cut, cause)| Some((cut, self.release(cut)?, cause))).collect()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.snapshots.is_empty()
    }
}
