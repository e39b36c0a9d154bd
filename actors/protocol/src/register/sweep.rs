//! Sweep: background deletion of expired values, and garbage collection of tombstones.
//!
//! The first node of a range's preference list pages through the range's rows.
//!
//! - An expired value is read through its coordinator, which writes the tombstone.
//! - A key with intents, commit markers or refusals is handed to transaction recovery.
//! - A tombstone older than the grace period is collected once **all** replicas hold exactly that
//!   tombstone, or have collected it. No replica can then bring the value back: each remembers the
//!   highest round that it has collected (its *absent floor*), and rejects older accepts.
//!
//! The other replicas collect a tombstone first. This node's row goes in a later pass, after theirs
//! are seen to be gone. Otherwise a tombstone left at one of them would never be found.
//!
//! A tombstone also holds the key's deduplication table, so it must outlive every request whose
//! result it records. The grace period cannot guarantee that, because it compares the wall clocks
//! of two nodes. So this node also *watches* the tombstone, by its monotonic clock, for as long as
//! such a request can still arrive. A restart resets the watch.
//!
//! The watch starts when all replicas are seen to hold the tombstone. A replica that missed the
//! deletion may have returned the old value in a promise just before. That round must end before
//! another replica can respond to its prepare with no record.
//!
//! No tombstone is collected while its range moves, because a new replica may have copied the value
//! before it. After the move the watch begins anew.
//!
//! Caveat: a tombstone dated in the future counts as old. Its age is unknown, and it should not
//! stay until the clocks catch up.

use crate::{
    message::{AskList, Collect, Listed, Message, Row, RpcId},
    record::{Key, ballot::Stamp},
    ring::{NodeId, RangeId, Ring, map::Range},
    time::{Now, Time},
};
use simpledynamo_data::value::intent::LOCKED_PRESENT;
use std::{collections::BTreeMap, time::Duration};

use super::catchup::{LIST_ROWS, RPC_TIMEOUT};

/// Pause between pages. The resulting 2,000 rows per second cost about 1 % of a core.
pub const PAGE_EVERY: Duration = Duration::from_millis(250);

pub const ROUND_EVERY: Duration = Duration::from_secs(10);

/// Limit on tombstones in their waiting period before collection (about 10 MB). Others start later.
const WATCHED_MAX: usize = 1 << 18;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send a message. `to` may be this node.
    Send { to: NodeId, message: Message },
    /// Read an expired key through its coordinator.
    Expire { key: Key },
    /// Recover the abandoned transactions at a key.
    Recover { key: Key },
}

#[derive(Clone, Debug)]
enum SweepStage {
    Idle,
    /// Listing a page of the local rows.
    ListingLocal {
        rpc: RpcId,
    },
    /// Listing the same page at all replicas, because it has old tombstones.
    ListingAll {
        rpc: RpcId,
        old: BTreeMap<Key, Stamp>,
        answers: BTreeMap<NodeId, Listed>,
        next: Option<u64>,
    },
}

/// The sweep of the ranges whose preference lists start with this node.
#[derive(Clone, Debug)]
pub struct Sweep {
    me: NodeId,
    ring: Ring,
    grace: Duration,
    watch: Duration,
    /// Old tombstones by key prefix, each with the time when it was first seen at all replicas.
    watched: BTreeMap<u64, (Stamp, Time)>,
    rpc: RpcId,
    /// Intervals of key prefixes that this pass has yet to list. The current one is last.
    intervals: Vec<(u64, u64, RangeId)>,
    stage: SweepStage,
    until: Time,
}

impl Sweep {
    /// `lifetime` is the longest [request lifetime](crate::routing::request_lifetime) of any node,
    /// and `rpc` is the first RPC id.
    #[must_use]
    pub fn new(
        me: NodeId,
        ring: Ring,
        (grace, lifetime): (Duration, Duration),
        rpc: RpcId,
    ) -> Sweep {
        Sweep {
            me,
            ring,
            grace,
            // A request may arrive for two lifetimes: one until its operation sends the last
            // request, and one more while that request is in transit.
            watch: lifetime * 2,
            watched: BTreeMap::new(),
            rpc,
            intervals: Vec::new(),
            stage: SweepStage::Idle,
            until: Time::default(),
        }
    }

    /// Switches to a newer ring map. The pass continues in the ranges that have not changed.
    pub fn adopt(&mut self, ring: Ring) {
        let old = std::mem::replace(&mut self.ring, ring);
        let is_unchanged = |id| {
            let range = self.ring.range(id);
            range.replicas.first() == Some(&self.me) && range.since == old.range(id).since
        };
        if self.intervals.last().is_some_and(|(.., range)| !is_unchanged(*range)) {
            self.stage = SweepStage::Idle;
        }
        self.intervals.retain(|(.., range)| is_unchanged(*range));
        for (from, to, _) in old.segments().into_iter().filter(|(.., it)| !is_unchanged(*it)) {
            while let Some((&at, _)) = self.watched.range(from..=to).next() {
                self.watched.remove(&at);
            }
        }
    }

    /// The entry of the range that is being listed.
    fn range(&self) -> Option<&Range> {
        self.intervals.last().map(|(.., range)| self.ring.range(*range))
    }

    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.until
    }

    /// Lists the next page when it is due. A page that timed out waits for the next pass.
    pub fn wake(&mut self, now: Now, out: &mut Vec<Step>) {
        if now.mono < self.until {
            return;
        }
        match self.stage {
            SweepStage::Idle => {}
            SweepStage::ListingLocal { .. } => {
                self.intervals.clear();
                return self.idle_for(now, ROUND_EVERY);
            }
            // A replica is silent. Continue, because expiry and recovery need only the local rows.
            SweepStage::ListingAll { next, .. } => return self.page_done(now, next),
        }
        if self.intervals.is_empty() {
            for range in self.ring.map().ranges.iter().rev() {
                if range.replicas.first() == Some(&self.me) {
                    let prefixes = self.ring.prefixes(range.id).into_iter().rev();
                    self.intervals.extend(prefixes.map(|(from, to)| (from, to, range.id)));
                }
            }
        }
        let Some((from, to, _)) = self.intervals.last().copied() else { return };
        let rpc = self.start_rpc(now);
        self.stage = SweepStage::ListingLocal { rpc };
        self.send_list(self.me, rpc, from, to, out);
    }

    pub fn message(&mut self, now: Now, from: NodeId, body: Listed, out: &mut Vec<Step>) {
        let replicas = self.range().map_or(0, |range| range.replicas.len());
        match &mut self.stage {
            SweepStage::ListingLocal { rpc } if *rpc == body.rpc && from == self.me => {
                self.on_local_listing(now, &body, out)
            }
            SweepStage::ListingAll { rpc, answers, .. } if *rpc == body.rpc => {
                answers.insert(from, body);
                if answers.len() == replicas {
                    self.collect(now, out);
                }
            }
            SweepStage::Idle | SweepStage::ListingLocal { .. } | SweepStage::ListingAll { .. } => {}
        }
    }

    fn on_local_listing(&mut self, now: Now, body: &Listed, out: &mut Vec<Step>) {
        out.extend(body.rows.iter().filter_map(|row| match row.expires_at? {
            ..=LOCKED_PRESENT => Some(Step::Recover { key: row.key.clone() }),
            at => (at <= now.wall).then(|| Step::Expire { key: row.key.clone() }),
        }));
        let Some((from, to, _)) = self.intervals.last().copied() else { return };
        let to = body.next.map_or(to, |next| next.saturating_sub(1));
        let old = self.due(now, (from, to), &body.rows);
        let stable = self.range().filter(|range| range.moving.is_none() && !old.is_empty());
        let Some(replicas) = stable.map(|range| range.replicas.clone()) else {
            return self.page_done(now, body.next);
        };
        let rpc = self.start_rpc(now);
        self.stage = SweepStage::ListingAll { rpc, old, answers: BTreeMap::new(), next: body.next };
        for node in replicas {
            self.send_list(node, rpc, from, to, out);
        }
    }

    /// Selects the page's old tombstones that must be checked at all replicas, because their
    /// waiting period (`watch`) can start or has ended. Forgets tombstones that no longer exist.
    fn due(&mut self, now: Now, (from, to): (u64, u64), rows: &[Row]) -> BTreeMap<Key, Stamp> {
        let grace = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        let is_old = |at: u64| at > now.wall || at.saturating_add(grace) < now.wall;
        let has_capacity = self.watched.len() < WATCHED_MAX;
        let previous: Vec<u64> = self.watched.range(from..=to).map(|(prefix, _)| *prefix).collect();
        let previous: BTreeMap<_, _> =
            previous.into_iter().filter_map(|prefix| self.watched.remove_entry(&prefix)).collect();
        let mut due = BTreeMap::new();
        for row in rows.iter().filter(|row| row.deleted_at.is_some_and(is_old)) {
            let prefix = row.key.prefix();
            let is_due = match previous.get(&prefix) {
                Some(&(stamp, since)) if stamp == row.stamp => {
                    self.watched.insert(prefix, (stamp, since));
                    now.mono.since(since) >= self.watch
                }
                _ => has_capacity,
            };
            if is_due {
                due.insert(row.key.clone(), row.stamp);
            }
        }
        due
    }

    fn collect(&mut self, now: Now, out: &mut Vec<Step>) {
        let SweepStage::ListingAll { old, answers, next, .. } =
            std::mem::replace(&mut self.stage, SweepStage::Idle)
        else {
            return;
        };
        let is_collectable = |listed: &Listed, key: &Key, stamp: Stamp| match listed
            .rows
            .iter()
            .find(|row| row.key == *key)
        {
            Some(row) => listed.votes && row.stamp == stamp && row.deleted_at.is_some(),
            None => listed.votes && stamp.ballot.round <= listed.absent_floor,
        };
        for (key, stamp) in old {
            let prefix = key.prefix();
            // Skip the key if a replica's page ended before it: that replica's row is unknown.
            if answers.values().any(|listed| listed.next.is_some_and(|next| next <= prefix)) {
                continue;
            }
            if !answers.values().all(|listed| is_collectable(listed, &key, stamp)) {
                self.watched.remove(&prefix);
                continue;
            }
            if self.watched.len() < WATCHED_MAX {
                self.watched.entry(prefix).or_insert((stamp, now.mono));
            }
            let watched = self.watched.get(&prefix).filter(|(watched, _)| *watched == stamp);
            if watched.is_none_or(|(_, since)| now.mono.since(*since) < self.watch) {
                continue;
            }
            // The local tombstone is collected last, in a later pass over the range. While it
            // exists, the sweep resends `Collect` to replicas that missed it.
            let holds = |listed: &Listed| listed.rows.iter().any(|row| row.key == key);
            let others = answers.iter().filter(|(from, _)| **from != self.me);
            let mut left: Vec<_> =
                others.filter(|(_, listed)| holds(listed)).map(|(from, _)| *from).collect();
            if left.is_empty() {
                left.push(self.me);
            }
            for to in left {
                let message = Collect { key: key.clone(), stamp }.into();
                out.push(Step::Send { to, message });
            }
        }
        self.page_done(now, next);
    }

    fn page_done(&mut self, now: Now, next: Option<u64>) {
        if let (Some(next), Some((from, ..))) = (next, self.intervals.last_mut()) {
            *from = next;
            return self.idle_for(now, PAGE_EVERY);
        }
        self.intervals.pop();
        // Small ranges take less than a page each, and must not delay the pass by a page's pause.
        let pause = if self.ring.is_split() { PAGE_EVERY / 5 } else { PAGE_EVERY };
        self.idle_for(now, if self.intervals.is_empty() { ROUND_EVERY } else { pause });
    }

    fn idle_for(&mut self, now: Now, pause: Duration) {
        self.stage = SweepStage::Idle;
        self.until = now.mono + pause;
    }

    fn start_rpc(&mut self, now: Now) -> RpcId {
        self.rpc.n += 1;
        self.until = now.mono + RPC_TIMEOUT;
        self.rpc
    }

    fn send_list(&self, to_node: NodeId, rpc: RpcId, from: u64, to: u64, out: &mut Vec<Step>) {
        let Some(range) = self.range().map(|range| range.id) else { return };
        let message = AskList { rpc, range, from, to, rows: LIST_ROWS }.into();
        out.push(Step::Send { to: to_node, message });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::intent::LOCKED_ABSENT;

    #[test]
    fn keys_with_transaction_state_are_handed_to_recovery() {
        let (me, key) = (NodeId(5554), Key::from("k"));
        let now = Now { wall: 1_000, ..Now::default() };
        for marker in [LOCKED_ABSENT, LOCKED_PRESENT] {
            let mut sweep =
                Sweep::new(me, Ring::new([me], 1), Default::default(), RpcId::default());
            let mut out = Vec::new();
            sweep.wake(now, &mut Vec::new());
            let (stamp, expires_at) = (Stamp::default(), Some(marker));
            let rows = vec![Row { key: key.clone(), stamp, expires_at, deleted_at: None }];
            let listed = Listed { rpc: sweep.rpc, rows, next: None, votes: true, absent_floor: 0 };
            sweep.message(now, me, listed, &mut out);
            assert_eq!(out, [Step::Recover { key: key.clone() }]);
        }
    }
}
