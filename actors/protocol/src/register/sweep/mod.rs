//! Sweep: background deletion of expired values, and garbage collection of tombstones.
//!
//! The first node of a range's preference list takes the keys that are due from its [`SweepIndex`].
//!
//! - An expired value is read through its coordinator, which writes the tombstone. The other
//!   replicas do the same for a value that stays for seconds, because the first one may be down.
//! - A key with intents, commit markers or refusals is handed to transaction recovery.
//! - A tombstone older than the grace period is collected once **all** replicas hold exactly that
//!   tombstone, or have collected it. No replica can then bring the value back: each remembers the
//!   highest round that it has collected (its *absent floor*), and rejects older accepts.
//!
//! The other replicas collect a tombstone first. This node's row goes in a later check, after theirs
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
//! A new first replica may have collected a tombstone that others still hold. With quorums, its
//! anti-entropy rewrites such a *leftover*. Chains have none, so their later replicas check their
//! old tombstones after a change of the range, and collect the leftovers by the same rules.
//!
//! Caveat: a tombstone dated in the future counts as old. Its age is unknown, and it should not
//! stay until the clocks catch up.

mod checks;
mod index;
mod refill;

pub use index::{Due, SweepIndex};

use crate::{
    message::{Collect, Listed, Message, Row, RpcId},
    record::{Key, ballot::Stamp},
    ring::{NodeId, RangeId, Ring, map::Range},
    time::{Now, Time, WallMillis},
};
use checks::{Check, Checks, Stage};
use refill::Refill;
use std::{collections::BTreeMap, time::Duration};

/// How often transactions are recovered, and failed work is repeated.
pub const ROUND_EVERY: Duration = Duration::from_secs(10);
/// Checks are due at multiples of this many microseconds, so that their keys share a message.
const BATCH_MICROS: u64 = 1_000_000;
/// The most reads of expired keys in flight.
const EXPIRING_MAX: usize = 128;
/// The most tombstones, and keys with transaction state, that one wake-up takes from the index.
const TOMBSTONES_MAX: usize = 4_096;
const RECOVERIES_MAX: usize = 128;
/// A refill begins this many milliseconds before the first missing key is due.
const REFILL_AHEAD: WallMillis = 60_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send a message. `to` may be this node.
    Send { to: NodeId, message: Message },
    /// Read an expired key through its coordinator, and then call [`Sweep::expired`].
    Expire { key: Key },
    /// Recover the abandoned transactions at a key.
    Recover { key: Key },
}

/// The sweep of the ranges of which this node is a replica.
#[derive(Clone, Debug)]
pub struct Sweep {
    me: NodeId,
    ring: Ring,
    grace: WallMillis,
    watch: Duration,
    collects_leftovers: bool,
    rpc: RpcId,
    checks: Checks,
    refill: Refill,
    /// Lists the ranges of other first replicas, which must not delay the node's own.
    takeover_refill: Refill,
    expiring: usize,
    next_recovery: Time,
    next_refill: Time,
    next_takeover_refill: Time,
}

/// The first time after `at` at which checks are due.
fn batch_after(at: Time) -> Time {
    Time((at.0 / BATCH_MICROS + 1) * BATCH_MICROS)
}

impl Sweep {
    /// `lifetime` is the longest [request lifetime](crate::routing::request_lifetime) of any node,
    /// and `rpc` is the first RPC id. The index must have the rows of this node's ranges in `ring`.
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
            grace: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX),
            // A request may arrive for two lifetimes: one until its operation sends the last
            // request, and one more while that request is in transit.
            watch: lifetime * 2,
            collects_leftovers: false,
            rpc,
            checks: Checks::default(),
            refill: Refill::default(),
            takeover_refill: Refill::default(),
            expiring: 0,
            next_recovery: Time::default(),
            next_refill: Time::default(),
            next_takeover_refill: Time::default(),
        }
    }

    /// Lets this node collect the tombstones that a new first replica lacks. Chains need that.
    #[must_use]
    pub fn collecting_leftovers(self, collects_leftovers: bool) -> Sweep {
        Sweep { collects_leftovers, ..self }
    }

    /// Switches to a newer ring map. In the ranges that have changed, all work begins anew.
    pub fn adopt(&mut self, ring: Ring) {
        let old = std::mem::replace(&mut self.ring, ring);
        let state = |it: &Range| (it.replicas.first().copied(), it.since, it.moving.is_some());
        let is_unchanged = |id| state(self.ring.range(id)) == state(old.range(id));
        self.checks.retain(is_unchanged);
        self.refill.retain(is_unchanged);
        self.takeover_refill.retain(is_unchanged);
        let changed = own_ranges(&self.ring, self.me).filter(|it| !is_unchanged(it.0));
        for (range, rank) in Vec::from_iter(changed) {
            self.list_again(range, rank);
        }
    }

    fn list_again(&mut self, range: RangeId, rank: usize) {
        let refill = if rank == 0 { &mut self.refill } else { &mut self.takeover_refill };
        refill.add(&self.ring, range, rank, true);
    }

    /// For how many milliseconds the first expiry and the first tombstone in the index have been due.
    #[must_use]
    pub fn lag(&self, now: Now, index: &SweepIndex) -> (u64, u64) {
        (index.expiries.lag(now.wall), index.tombstones.lag(now.wall.saturating_sub(self.grace)))
    }

    /// Starts the work that is due. Call it many times a second.
    pub fn wake(&mut self, now: Now, index: &mut SweepIndex, out: &mut Vec<Step>) {
        self.expire(now, index, out);
        self.recover(now, index, out);
        self.take_tombstones(now, index);
        self.checks.advance(now.mono, (self.me, &self.ring), &mut self.rpc, out);
        self.begin_refills(now, index);
        for refill in [&mut self.refill, &mut self.takeover_refill] {
            self.rpc.n += 1;
            out.extend(refill.wake(now.mono, self.me, self.rpc));
        }
    }

    fn begin_refills(&mut self, now: Now, index: &mut SweepIndex) {
        let end = now.wall.saturating_add(REFILL_AHEAD);
        if self.refill.is_idle()
            && now.mono >= self.next_refill
            && (index.expiries.begin_refill(end)
                | index.tombstones.begin_refill(end.saturating_sub(self.grace))
                | index.transactions.begin_refill(end))
        {
            self.next_refill = now.mono + ROUND_EVERY;
            for (range, rank) in own_ranges(&self.ring, self.me).filter(|it| it.1 == 0) {
                self.refill.add(&self.ring, range, rank, false);
            }
        }
        if self.takeover_refill.is_idle()
            && now.mono >= self.next_takeover_refill
            && index.takeovers.begin_refill(end)
        {
            self.next_takeover_refill = now.mono + ROUND_EVERY;
            for (range, rank) in own_ranges(&self.ring, self.me).filter(|it| it.1 > 0) {
                self.takeover_refill.add(&self.ring, range, rank, false);
            }
        }
    }

    /// Ends a [`Step::Expire`]. After a failure, further ones wait for the next wake-up.
    pub fn expired(
        &mut self,
        now: Now,
        is_deleted: bool,
        index: &mut SweepIndex,
        out: &mut Vec<Step>,
    ) {
        self.expiring = self.expiring.saturating_sub(1);
        if is_deleted && self.expiring <= EXPIRING_MAX / 2 {
            self.expire(now, index, out);
        }
    }

    pub fn message(
        &mut self,
        now: Now,
        from: NodeId,
        listed: Listed,
        index: &mut SweepIndex,
        out: &mut Vec<Step>,
    ) {
        let young = self.young(now);
        let may_be_leftover = |deleted_at| self.collects_leftovers && !young.contains(&deleted_at);
        self.refill.message(&listed, may_be_leftover, index);
        self.takeover_refill.message(&listed, may_be_leftover, index);
        if let Some(check) = self.checks.message(from, listed) {
            self.decide(now, check, index, out);
            self.checks.advance(now.mono, (self.me, &self.ring), &mut self.rpc, out);
        }
    }

    fn expire(&mut self, now: Now, index: &mut SweepIndex, out: &mut Vec<Step>) {
        let again = now.mono + Duration::from_micros(BATCH_MICROS);
        let SweepIndex { expiries, takeovers, bytes_max, .. } = index;
        let own = std::iter::from_fn(|| expiries.pop_until(now.wall));
        let mut due = own.chain(std::iter::from_fn(|| takeovers.pop_until(now.wall)));
        while self.expiring < EXPIRING_MAX
            && self.checks.bytes(Stage::Local) < *bytes_max / 4
            && let Some(key) = due.next()
        {
            if self.schedule(&key, Stage::Local, again) {
                self.expiring += 1;
                out.push(Step::Expire { key });
            }
        }
    }

    fn recover(&mut self, now: Now, index: &mut SweepIndex, out: &mut Vec<Step>) {
        if now.mono < self.next_recovery || self.checks.bytes(Stage::Local) >= index.bytes_max / 4 {
            return;
        }
        for _ in 0..RECOVERIES_MAX {
            let Some(key) = index.transactions.pop_until(0) else {
                self.next_recovery = now.mono + ROUND_EVERY;
                return;
            };
            if self.schedule(&key, Stage::Local, now.mono + ROUND_EVERY * 3 / 4) {
                out.push(Step::Recover { key });
            }
        }
    }

    /// The times of deletion for which a tombstone is still young.
    fn young(&self, now: Now) -> std::ops::RangeInclusive<WallMillis> {
        // Another node's clock may be slightly ahead.
        now.wall.saturating_sub(self.grace)
            ..=now.wall.saturating_add(ROUND_EVERY.as_millis() as u64)
    }

    fn take_tombstones(&mut self, now: Now, index: &mut SweepIndex) {
        let (young, queue) = (self.young(now), &mut index.tombstones);
        for _ in 0..TOMBSTONES_MAX {
            if self.checks.bytes(Stage::Unwatched) + self.checks.bytes(Stage::Watched)
                >= index.bytes_max
            {
                return self.checks.suspend_silent_ranges(&self.ring);
            }
            let old = young.start().checked_sub(1).and_then(|end| queue.pop_until(end));
            let Some(key) = old.or_else(|| queue.pop_after(*young.end())) else { return };
            self.schedule(&key, Stage::Unwatched, now.mono);
        }
    }

    /// Returns false if the key is dropped instead. A refill of its range brings it back.
    fn schedule(&mut self, key: &Key, stage: Stage, after: Time) -> bool {
        let range = self.ring.locate(key);
        let may_collect = range.moving.is_none() && !self.checks.suspended.contains(&range.id);
        let is_swept = rank(range, self.me).is_some_and(|rank| {
            stage == Stage::Local || (may_collect && (rank == 0 || self.collects_leftovers))
        });
        if is_swept {
            self.checks.add(batch_after(after), range.id, stage, (key.clone(), Stamp::default()));
        }
        is_swept
    }

    fn decide(&mut self, now: Now, check: Check, index: &mut SweepIndex, out: &mut Vec<Step>) {
        let Check { range, stage, keys, answers, .. } = check;
        let Some(rank) = rank(self.ring.range(range), self.me) else { return };
        if stage != Stage::Local && self.checks.suspended.remove(&range) {
            self.list_again(range, rank);
        }
        let first = self.ring.range(range).replicas.first().copied().filter(|_| rank > 0);
        let rows = answers
            .iter()
            .flat_map(|(node, it)| it.rows.iter().map(|row| ((*node, &row.key), row)));
        let rows: BTreeMap<(NodeId, &Key), &Row> = rows.collect();
        for (key, watched) in &keys {
            let Some(&&Row { stamp, expires_at, deleted_at, .. }) = rows.get(&(self.me, key))
            else {
                continue;
            };
            if stage == Stage::Local || deleted_at.is_none_or(|at| self.young(now).contains(&at)) {
                let due = Due::of((expires_at, deleted_at));
                index.change(key, None, due.and_then(|due| due.for_replica(rank)));
                continue;
            }
            if first.is_some_and(|first| rows.contains_key(&(first, key))) {
                continue;
            }
            let is_collectable = |(node, listed): (&NodeId, &Listed)| match rows.get(&(*node, key))
            {
                Some(row) => listed.votes && row.stamp == stamp && row.deleted_at.is_some(),
                None => listed.votes && stamp.ballot.round <= listed.absent_floor,
            };
            let (next, pause) = if !answers.iter().all(is_collectable) {
                (Stage::Unwatched, ROUND_EVERY)
            } else if (stage, *watched) != (Stage::Watched, stamp) {
                (Stage::Watched, self.watch)
            } else {
                let collect =
                    |to| Step::Send { to, message: Collect { key: key.clone(), stamp }.into() };
                let holds = |node: &NodeId| *node != self.me && rows.contains_key(&(*node, key));
                let others = answers.keys().copied().filter(holds);
                // While the local tombstone exists, a replica that missed its `Collect` gets another.
                let is_last = others.clone().next().is_none();
                out.extend(others.chain(is_last.then_some(self.me)).map(collect));
                // A later replica's index would not take the row back after a local check.
                (if is_last && rank == 0 { Stage::Local } else { Stage::Watched }, Duration::ZERO)
            };
            self.checks.add(batch_after(now.mono + pause), range, next, (key.clone(), stamp));
        }
    }
}

/// A node's index in the preference list of a range.
#[must_use]
#[inline]
pub fn rank(range: &Range, node: NodeId) -> Option<usize> {
    range.replicas.iter().position(|replica| *replica == node)
}

/// The ranges of which a node is a replica, each with its rank.
fn own_ranges(ring: &Ring, me: NodeId) -> impl Iterator<Item = (RangeId, usize)> {
    ring.map().ranges.iter().filter_map(move |range| Some((range.id, rank(range, me)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::intent::{LOCKED_ABSENT, LOCKED_PRESENT};

    #[test]
    fn a_key_that_keeps_failing_does_not_starve_later_keys() {
        let (mut index, keys) = (SweepIndex::new(1 << 20), ["a", "b"].map(Key::from));
        index.change(&keys[1], None, Some(Due::Expiry(2)));
        for expected in [keys.first(), keys.last(), None, keys.first()] {
            index.change(&keys[0], None, Some(Due::Expiry(1)));
            assert_eq!(index.expiries.pop_until(2).as_ref(), expected);
        }
    }

    #[test]
    fn a_range_with_a_silent_replica_frees_its_memory_and_is_listed_again_later() {
        let (nodes, mut index) = ([5554, 5556, 5558].map(NodeId), SweepIndex::new(1 << 18));
        let mut sweep =
            Sweep::new(nodes[0], Ring::new(nodes, 3), Default::default(), RpcId::default());
        let mut out = Vec::new();
        let at =
            |second: u64| Now { mono: Time(second * 1_000_000), wall: 1_000, micros: 0, steady: 0 };
        for second in 0..300 {
            for n in 0..500 {
                index.change(
                    &Key::from(format!("{second}:{n}").as_str()),
                    None,
                    Some(Due::Tombstone(5)),
                );
            }
            sweep.wake(at(second), &mut index, &mut out);
        }
        assert!((1..index.bytes_max / 2).contains(&sweep.checks.bytes(Stage::Unwatched)));
        assert!(sweep.refill.is_idle());
        for second in 300..330 {
            sweep.wake(at(second), &mut index, &mut out);
            for n in 0..=sweep.rpc.n {
                for node in nodes {
                    let listed = Listed {
                        rpc: RpcId { n, ..sweep.rpc },
                        rows: Vec::new(),
                        next: Some(0),
                        votes: true,
                        absent_floor: 0,
                    };
                    sweep.message(at(second), node, listed, &mut index, &mut out);
                }
            }
        }
        assert!(sweep.checks.suspended.is_empty() && !sweep.refill.is_idle());
    }

    #[test]
    fn a_later_replica_takes_over_an_overdue_expiry_and_nothing_else() {
        let (ring, key) = (Ring::new([5554, 5556, 5558].map(NodeId), 3), Key::from("k"));
        let mut sweep =
            Sweep::new(ring.locate(&key).replicas[1], ring, Default::default(), RpcId::default());
        let (mut index, mut out) = (SweepIndex::new(1 << 20), Vec::new());
        assert_eq!([Due::Tombstone(5), Due::Transaction].map(|it| it.for_replica(1)), [None, None]);
        index.change(&key, None, Due::Expiry(1_000).for_replica(1));
        // Even a wrong entry of the index does not let this replica collect a tombstone.
        index.change(&key, None, Some(Due::Tombstone(5)));
        sweep.wake(Now { wall: 2_999, ..Now::default() }, &mut index, &mut out);
        assert_eq!((out.len(), sweep.checks.bytes(Stage::Unwatched)), (0, 0));
        sweep.wake(Now { wall: 3_000, ..Now::default() }, &mut index, &mut out);
        assert_eq!(out, [Step::Expire { key }]);
    }

    #[test]
    fn keys_with_transaction_state_are_handed_to_recovery() {
        let (me, key) = (NodeId(5554), Key::from("k"));
        for marker in [LOCKED_ABSENT, LOCKED_PRESENT] {
            let mut sweep =
                Sweep::new(me, Ring::new([me], 1), Default::default(), RpcId::default());
            let (mut index, mut out) = (SweepIndex::new(1 << 20), Vec::new());
            index.change(&key, None, Due::of((Some(marker), None)));
            sweep.wake(Now { wall: 1_000, ..Now::default() }, &mut index, &mut out);
            assert_eq!(out, [Step::Recover { key: key.clone() }]);
        }
    }
}
