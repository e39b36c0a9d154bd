//! The sweep: deletes expired values and removes old tombstones, without being asked.
//!
//! The first node of a range's preference list goes through the range's rows, a page at a time.
//!
//! - An expired value is read through its coordinator, which writes the tombstone.
//! - A key with intents, commit markers or refusals is handed to transaction recovery.
//! - A tombstone that is older than the grace period goes once **all** replicas are seen to hold
//!   that very one, or to have removed it. Then no replica can bring the value back, and the absent
//!   floor of each refuses accepts that are older than the tombstone.
//!
//! The other replicas are told first. This node's own row goes a round later, once they are seen to
//! have removed theirs. Otherwise a tombstone that stayed at one of them would never be noticed.
//!
//! With the tombstone go the results by which a repeated request is recognised. So a tombstone must
//! outlast each request that it answers. The grace period cannot guarantee that: it compares the
//! wall clocks of two nodes, and one of them may be hours off. So this node also waits, by its own
//! monotonic clock, for as long as such a request may still come. It forgets what it has seen of
//! tombstones when its process ends.
//!
//! That wait begins when all replicas are seen to hold the tombstone. A replica that had missed the
//! deletion may have promised a ballot with the old value just before. The round of that ballot
//! must end before another replica can answer its prepare with "nothing".
//!
//! Caveat: a tombstone that is stamped with a time in the future counts as old. Its age is unknown,
//! and it must not stay until the clocks have caught up.

use crate::{
    message::{Ask, AskList, Collect, Listed, Message, Row},
    record::{Key, ballot::Stamp},
    ring::{NodeId, RangeId, Ring},
    time::{Now, Time},
};
use simpledynamo_data::value::intent::ASK_PRESENT;
use std::{collections::BTreeMap, time::Duration};

use super::catchup::{ASK_TIMEOUT, LIST_ROWS};

/// Pause between two pages: 2,000 rows a second cost about 1 % of a core.
pub const PAGE_EVERY: Duration = Duration::from_millis(250);

/// Pause between two rounds over the range.
pub const ROUND_EVERY: Duration = Duration::from_secs(10);

/// Tombstones that are watched at a time, some 10 MB. The others wait.
const WATCHED_MAX: usize = 1 << 18;

/// What the sweep wants done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this message, perhaps to this node's own replica.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        message: Message,
    },
    /// Read this expired key through its coordinator.
    Expire {
        /// Which.
        key: Key,
    },
    /// Recover the transactions that stay at this key.
    Recover {
        /// The key.
        key: Key,
    },
}

#[derive(Clone, Debug)]
enum Stage {
    Resting,
    /// This node's own rows are being listed.
    Own {
        ask: Ask,
    },
    /// The rows of a page with old tombstones are being listed at all replicas.
    All {
        ask: Ask,
        old: BTreeMap<Key, Stamp>,
        answers: BTreeMap<NodeId, Listed>,
        next: Option<u64>,
    },
}

/// The sweep of the range that this node is the first of.
#[derive(Clone, Debug)]
pub struct Sweep {
    me: NodeId,
    ring: Ring,
    range: RangeId,
    grace: Duration,
    watch: Duration,
    /// Old tombstones by the position of their keys, and since when all replicas hold them.
    watched: BTreeMap<u64, (Stamp, Time)>,
    ask: Ask,
    /// Intervals of the range still to go through in this round.
    intervals: Vec<(u64, u64)>,
    stage: Stage,
    until: Time,
}

impl Sweep {
    /// The sweep of a node. `None` if the node is not in the ring. `lifetime` is that of
    /// [requests](crate::routing::request_lifetime); `ask` names the questions.
    #[must_use]
    pub fn new(
        me: NodeId,
        ring: Ring,
        (grace, lifetime): (Duration, Duration),
        ask: Ask,
    ) -> Option<Sweep> {
        let range =
            ring.ranges().find(|range| ring.preference_list(*range).first() == Some(&me))?;
        Some(Sweep {
            me,
            ring,
            range,
            grace,
            // An operation sends its last request within one lifetime, and that one arrives within another.
            watch: lifetime * 2,
            watched: BTreeMap::new(),
            ask,
            intervals: Vec::new(),
            stage: Stage::Resting,
            until: Time::default(),
        })
    }

    /// When to call [`Sweep::wake`].
    #[must_use]
    pub fn next_wake(&self) -> Time {
        self.until
    }

    /// Goes on if it is time. A page that was not answered is left to the next round.
    pub fn wake(&mut self, now: Now, out: &mut Vec<Step>) {
        if now.mono < self.until {
            return;
        }
        match self.stage {
            Stage::Resting => {}
            Stage::Own { .. } => {
                self.intervals.clear();
                return self.rest(now, ROUND_EVERY);
            }
            // Later pages need no other replica for their expiries and transactions.
            Stage::All { next, .. } => return self.page_done(now, next),
        }
        if self.intervals.is_empty() {
            self.intervals = self.ring.prefixes(self.range);
            self.intervals.reverse();
        }
        let Some((from, to)) = self.intervals.last().copied() else { return };
        let ask = self.next_ask(now);
        self.stage = Stage::Own { ask };
        self.send_list(self.me, ask, from, to, out);
    }

    /// Takes a listing.
    pub fn message(&mut self, now: Now, from: NodeId, got: Listed, out: &mut Vec<Step>) {
        match &mut self.stage {
            Stage::Own { ask } if *ask == got.ask && from == self.me => self.own(now, &got, out),
            Stage::All { ask, answers, .. } if *ask == got.ask => {
                answers.insert(from, got);
                if answers.len() == self.ring.replicas() {
                    self.collect(now, out);
                }
            }
            Stage::Resting | Stage::Own { .. } | Stage::All { .. } => {}
        }
    }

    fn own(&mut self, now: Now, got: &Listed, out: &mut Vec<Step>) {
        out.extend(got.rows.iter().filter_map(|row| match row.expires_at? {
            ..=ASK_PRESENT => Some(Step::Recover { key: row.key.clone() }),
            at => (at <= now.wall).then(|| Step::Expire { key: row.key.clone() }),
        }));
        let Some((from, to)) = self.intervals.last().copied() else { return };
        let to = got.next.map_or(to, |next| next.saturating_sub(1));
        let old = self.due(now, (from, to), &got.rows);
        if old.is_empty() {
            return self.page_done(now, got.next);
        }
        let ask = self.next_ask(now);
        self.stage = Stage::All { ask, old, answers: BTreeMap::new(), next: got.next };
        for node in self.ring.preference_list(self.range) {
            self.send_list(node, ask, from, to, out);
        }
    }

    /// The old tombstones among all rows of an interval for which the replicas must be asked: to
    /// begin the watch, or because it is over. Ends the watch of tombstones that are gone.
    fn due(&mut self, now: Now, (from, to): (u64, u64), rows: &[Row]) -> BTreeMap<Key, Stamp> {
        let grace = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        let is_old = |at: u64| at > now.wall || at.saturating_add(grace) < now.wall;
        let has_room = self.watched.len() < WATCHED_MAX;
        let known: Vec<u64> = self.watched.range(from..=to).map(|(place, _)| *place).collect();
        let known: BTreeMap<_, _> =
            known.into_iter().filter_map(|place| self.watched.remove_entry(&place)).collect();
        let mut due = BTreeMap::new();
        for row in rows.iter().filter(|row| row.deleted_at.is_some_and(is_old)) {
            let place = row.key.prefix();
            let is_due = match known.get(&place) {
                Some(&(stamp, since)) if stamp == row.stamp => {
                    self.watched.insert(place, (stamp, since));
                    now.mono.since(since) >= self.watch
                }
                _ => has_room,
            };
            if is_due {
                due.insert(row.key.clone(), row.stamp);
            }
        }
        due
    }

    fn collect(&mut self, now: Now, out: &mut Vec<Step>) {
        let Stage::All { old, answers, next, .. } =
            std::mem::replace(&mut self.stage, Stage::Resting)
        else {
            return;
        };
        let gone = |listed: &Listed, key: &Key, stamp: Stamp| match listed
            .rows
            .iter()
            .find(|row| row.key == *key)
        {
            Some(row) => listed.votes && row.stamp == stamp && row.deleted_at.is_some(),
            None => listed.votes && stamp.ballot.round <= listed.absent_floor,
        };
        for (key, stamp) in old {
            let place = key.prefix();
            // A replica with more rows ends its page earlier.
            if answers.values().any(|listed| listed.next.is_some_and(|next| next <= place)) {
                continue;
            }
            if !answers.values().all(|listed| gone(listed, &key, stamp)) {
                self.watched.remove(&place);
                continue;
            }
            if self.watched.len() < WATCHED_MAX {
                self.watched.entry(place).or_insert((stamp, now.mono));
            }
            let watched = self.watched.get(&place).filter(|(watched, _)| *watched == stamp);
            if watched.is_none_or(|(_, since)| now.mono.since(*since) < self.watch) {
                continue;
            }
            // This node's own row goes last, in a later round. It reminds this node to tell the
            // replicas that missed the message.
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
        if let (Some(next), Some((from, _))) = (next, self.intervals.last_mut()) {
            *from = next;
            return self.rest(now, PAGE_EVERY);
        }
        self.intervals.pop();
        self.rest(now, if self.intervals.is_empty() { ROUND_EVERY } else { PAGE_EVERY });
    }

    fn rest(&mut self, now: Now, pause: Duration) {
        self.stage = Stage::Resting;
        self.until = now.mono + pause;
    }

    fn next_ask(&mut self, now: Now) -> Ask {
        self.ask.n += 1;
        self.until = now.mono + ASK_TIMEOUT;
        self.ask
    }

    fn send_list(&self, to_node: NodeId, ask: Ask, from: u64, to: u64, out: &mut Vec<Step>) {
        let message = AskList { ask, range: self.range, from, to, rows: LIST_ROWS }.into();
        out.push(Step::Send { to: to_node, message });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::intent::ASK_ABSENT;

    #[test]
    fn keys_with_transaction_state_are_handed_to_recovery() {
        let (me, key) = (NodeId(5554), Key::from("k"));
        let now = Now { wall: 1_000, ..Now::default() };
        for marker in [ASK_ABSENT, ASK_PRESENT] {
            let mut sweep = Sweep::new(me, Ring::new([me], 1), Default::default(), Ask::default());
            let (sweep, mut out) = (sweep.as_mut().unwrap(), Vec::new());
            sweep.wake(now, &mut Vec::new());
            let (stamp, expires_at) = (Stamp::default(), Some(marker));
            let rows = vec![Row { key: key.clone(), stamp, expires_at, deleted_at: None }];
            let listed = Listed { ask: sweep.ask, rows, next: None, votes: true, absent_floor: 0 };
            sweep.message(now, me, listed, &mut out);
            assert_eq!(out, [Step::Recover { key: key.clone() }]);
        }
    }
}
