//! Anti-entropy (catch-up): copies the chosen records that a replica lacks from the other replicas.
//!
//! A *pass* runs at startup, after missed messages, and periodically. For each of its ranges, the
//! node compares [digests](digest) with the two other replicas, lists the buckets that differ, and
//! decides for each key:
//!
//! - If both others hold the same stamp, that state is **chosen**. The node
//!   [installs](super::acceptor::Acceptor::install) it if its own is older, regardless of promises.
//! - If the others differ and the node is behind one of them, stamps cannot tell whether the newest
//!   state is chosen. The key is *repaired*: its coordinator rewrites the current state. A read
//!   would not suffice: it changes nothing once two replicas agree, so the third could keep a
//!   failed write, and the pass would never end.
//!
//! Copying any larger stamp would break linearizability. Suppose replicas A and C have promised
//! ballot 9 to coordinator X, and C then copies (7, v6), which only B holds. A reader finds v6 at B
//! and C, and returns it. X then uses its promises to choose (9, v6'), which does not contain v6.
//!
//! Under load many buckets differ only because of writes in flight. So a voter compares the digests
//! of a large range several times, and lists only the buckets that differed **every** time.
//! Replicas collect a tombstone a second apart, so it also pauses while many buckets differ.
//!
//! A **learner** needs responses from both others, and repairs every key on which they differ. Both
//! then hold everything that was chosen with its forgotten votes, so it may vote again. It also
//! repairs every key that only it holds, because that key may have been deleted and its tombstone
//! collected. The repair writes a new tombstone, which supersedes the learner's record.
//!
//! A complete pass leaves the node *in sync*: it holds everything that the others held when the
//! pass began, or newer states. Later writes reach it as accepts. If it refuses their ballot, the
//! owner's next ballot delivers them. A voter ignores learners, because they copy from it.
//!
//! While the disk is nearly full, only tombstones are copied. Skipping makes a pass incomplete.
//!
//! A **transfer** is a pass over one moving range, and needs only a majority of the old replicas.
//! While the range is copied, it installs the chosen records and skips the rest. In the joint phase
//! it also repairs, until the node has the newest record of each key that this majority has listed.

mod reconcile;

use super::digest;
use crate::{
    message::{AskDigests, AskGrid, AskList, Digests, Fetch, Listed, Message, Records, Row, RpcId},
    record::{Key, Record, ballot::Stamp},
    ring::{
        NodeId, RangeId, Ring,
        map::{MovePhase, RATED_ROW_BYTES_MIN, Range},
        quorum::Quorum,
    },
    time::Time,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// Rows per listing: about 64 KiB per message.
pub const LIST_ROWS: u32 = 512;

/// From this many rows on, a range's digests are compared repeatedly. In a smaller range, listing a
/// bucket is cheaper than fetching the digests again.
const LARGE_RANGE: u64 = 32 * digest::BUCKETS as u64;

/// From this many rows on, a range that differs is compared again in the finer buckets of the grid.
pub const GRID_RANGE: u64 = 128 * digest::BUCKETS as u64;
/// Differing buckets are listed once this many comparisons in a row have not reduced their number.
const FRUITLESS_COMPARISONS: u32 = 3;

/// From this many differing buckets of the grid on, they are compared again after a pause.
const MANY_BUCKETS: usize = 32;
/// That pause is longer than the time between two batches of the [sweep](super::sweep).
const COMPARISON_PAUSE: Duration = Duration::from_millis(1_200);

/// Limit on digest comparisons per check of a range.
const COMPARISONS_MAX: u32 = 32;

/// Limit on concurrent repairs, so that they do not crowd out clients.
pub const REPAIRS_MAX: usize = 16;

/// Timeout of a request for digests, a listing or records.
pub const RPC_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Pause before an incomplete pass is retried.
pub const RETRY_EVERY: Duration = Duration::from_millis(1_000);

/// Pause between passes while the disk is nearly full, when each pass skips the same values.
pub const DISK_FULL_RETRY_EVERY: Duration = Duration::from_secs(30);

/// The rows per fetch while a range is copied. Clients wait behind the commit of each fetch.
const TRANSFER_ROWS: usize = 128;

/// How long a transfer waits for the last digests, and before it repeats a check or a pass.
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send a message. `to` may be this node.
    Send { to: NodeId, message: Message },
    /// Store a chosen record.
    Install { key: Key, record: Record },
    /// Send the key's coordinator a [`Command::Rewrite`](crate::command::Command::Rewrite), and
    /// then call [`CatchUp::repaired`].
    Repair { key: Key },
    /// The pass is complete: the node is in sync, and a learner may now vote.
    InSync { copied: u64, repaired: u64 },
}

#[derive(Clone, Debug)]
enum CatchUpStage {
    Idle,
    Digests { rpc: RpcId, answers: BTreeMap<NodeId, Digests>, learners: BTreeSet<NodeId> },
    Pausing,
    Listing { rpc: RpcId, to: u64, answers: BTreeMap<NodeId, Listed> },
    Copying { rpc: RpcId, from: Option<NodeId>, next: Option<u64>, to: u64 },
}

#[derive(Clone, Debug)]
pub struct CatchUp {
    me: NodeId,
    ring: Ring,
    learner: bool,
    /// The phase of the range's move, if this is a transfer.
    transfer: Option<MovePhase>,
    /// The range of a transfer.
    only: Option<RangeId>,
    /// The time before which the rate limit allows no further request for rows.
    throttled_until: Time,
    rpc: RpcId,
    /// Ranges that remain in this pass, starting with the current one.
    ranges: VecDeque<RangeId>,
    stage: CatchUpStage,
    until: Time,
    /// Replicas that take part in the current range, including this node.
    participants: Vec<NodeId>,
    /// Buckets whose digests differed in every comparison since this check of the range began.
    differing: Vec<usize>,
    /// Whether those are buckets of the grid, in a ring that is not split.
    uses_grid: bool,
    /// Whether a request for the grid has timed out in this pass, as it does at older versions.
    lacks_grid: bool,
    /// Consecutive comparisons that have not shrunk `differing`.
    fruitless: u32,
    comparisons: u32,
    /// The length of `differing` at the last pause. Another pause follows only if it has halved.
    differing_at_pause: usize,
    intervals: VecDeque<(u64, u64)>,
    /// Records still to fetch, by source.
    wanted: BTreeMap<NodeId, BTreeMap<Key, Stamp>>,
    to_repair: VecDeque<Key>,
    repairing: BTreeSet<Key>,
    /// Keys in which this replica was behind at the previous check of the range, each with the
    /// ballot and version to reach. The first check fixes that target, so that continuing writes
    /// cannot prolong the pass.
    missing: BTreeMap<Key, Stamp>,
    still_missing: BTreeMap<Key, Stamp>,
    checks: u32,
    complete: bool,
    /// The replicas that have timed out in this pass. A split ring has hundreds of ranges, so its pass
    /// does not wait long for them again.
    silent: BTreeSet<NodeId>,
    rerun: bool,
    copied: u64,
    repaired: u64,
    /// Whether values are skipped, because the disk is nearly full.
    disk_full: bool,
}

impl CatchUp {
    /// `rpc` is the first RPC id. Its incarnation and caller id must never have been used together.
    #[must_use]
    pub fn new(me: NodeId, ring: Ring, learner: bool, rpc: RpcId) -> CatchUp {
        CatchUp {
            me,
            ring,
            learner,
            transfer: None,
            only: None,
            throttled_until: Time::default(),
            rpc,
            ranges: VecDeque::new(),
            stage: CatchUpStage::Idle,
            until: Time::default(),
            participants: Vec::new(),
            differing: Vec::new(),
            uses_grid: false,
            lacks_grid: false,
            fruitless: 0,
            comparisons: 0,
            differing_at_pause: usize::MAX,
            intervals: VecDeque::new(),
            wanted: BTreeMap::new(),
            to_repair: VecDeque::new(),
            repairing: BTreeSet::new(),
            missing: BTreeMap::new(),
            still_missing: BTreeMap::new(),
            checks: 0,
            complete: true,
            silent: BTreeSet::new(),
            rerun: false,
            copied: 0,
            repaired: 0,
            disk_full: false,
        }
    }

    /// Creates the transfer of a range that moves to this node, or of which it stays a replica.
    #[must_use]
    pub fn transfer(me: NodeId, ring: Ring, range: RangeId, rpc: RpcId) -> CatchUp {
        let transfer = ring.range(range).phase();
        CatchUp { transfer, only: Some(range), ..CatchUp::new(me, ring, false, rpc) }
    }

    /// Switches to a newer ring map. A running pass checks the ranges again whose quorums have
    /// changed. A transfer must be dropped instead if its range has changed.
    pub fn adopt(&mut self, now: Time, ring: Ring, out: &mut Vec<Step>) {
        let old = std::mem::replace(&mut self.ring, ring);
        if old.map().rate < self.ring.map().rate && now < self.throttled_until {
            if matches!(self.stage, CatchUpStage::Copying { from: None, .. }) {
                self.until = now;
            }
            self.throttled_until = now;
        }
        let Some(current) = self.ranges.front().copied().filter(|_| self.only.is_none()) else {
            return;
        };
        let has_changed = |id: &RangeId| {
            let (old, new) = (old.range(*id), self.ring.range(*id));
            old.replicas.is_empty() || old.since != new.since
        };
        let is_interrupted = has_changed(&current);
        let changed: Vec<_> = self.own_ranges().into_iter().filter(has_changed).collect();
        self.ranges.retain(|id| !has_changed(id));
        self.ranges.extend(changed);
        if is_interrupted {
            self.reset_range();
            self.start_range(now, out);
        }
    }

    /// The ranges of a pass. A learner may also have lost its votes in joint quorums.
    fn own_ranges(&self) -> Vec<RangeId> {
        if let Some(range) = self.only {
            return vec![range];
        }
        let mut ranges = self.ring.ranges_of(self.me);
        let has_joined = |range: &&Range| {
            self.learner && range.is_voter(self.me) && !range.replicas.contains(&self.me)
        };
        ranges.extend(self.ring.map().ranges.iter().filter(has_joined).map(|range| range.id));
        ranges
    }

    /// The entry of the current range.
    fn range(&self) -> &Range {
        self.ring.range(self.ranges.front().copied().unwrap_or_default())
    }

    /// The nodes whose rows are compared.
    fn compared(&self) -> impl Iterator<Item = NodeId> {
        let own = Some(self.me).filter(|me| !self.range().is_voter(*me));
        self.range().voters().chain(own)
    }

    pub fn set_disk_full(&mut self, disk_full: bool) {
        self.disk_full = disk_full;
    }

    pub fn set_learner(&mut self, learner: bool) {
        self.learner = learner;
    }

    /// Starts a pass over all ranges. If one is in progress, another will follow it.
    pub fn start(&mut self, now: Time, out: &mut Vec<Step>) {
        if !matches!(self.stage, CatchUpStage::Idle) || !self.ranges.is_empty() {
            self.rerun = true;
            return;
        }
        self.rerun = false;
        self.complete = true;
        self.silent.clear();
        self.lacks_grid = false;
        self.ranges = self.own_ranges().into();
        (self.copied, self.repaired) = (0, 0);
        self.start_range(now, out);
    }

    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.ranges.is_empty()
    }

    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        (self.is_busy() || self.rerun).then_some(self.until)
    }

    /// Handles timeouts. Call at or after [`CatchUp::next_wake`].
    pub fn wake(&mut self, now: Time, out: &mut Vec<Step>) {
        if now < self.until {
            return;
        }
        match &self.stage {
            CatchUpStage::Idle if self.is_busy() => self.start_range(now, out),
            CatchUpStage::Idle if self.rerun => self.start(now, out),
            CatchUpStage::Idle => {}
            CatchUpStage::Pausing => self.ask_digests(now, self.range().id, out),
            CatchUpStage::Digests { .. } if self.uses_grid => {
                self.lacks_grid = true;
                self.start_range(now, out);
            }
            CatchUpStage::Digests { answers, .. } if self.transfer.is_some() => {
                if self.may_transfer(answers) {
                    self.compare(now, out);
                } else {
                    self.give_up_range(now, out);
                }
            }
            CatchUpStage::Digests { answers, .. } => {
                let others = answers.keys().filter(|from| **from != self.me).count();
                if self.ring.is_split() {
                    let silent: Vec<_> =
                        self.compared().filter(|it| !answers.contains_key(it)).collect();
                    self.silent.extend(silent);
                }
                if !self.learner && others > 0 && answers.contains_key(&self.me) {
                    self.complete = false;
                    self.compare(now, out);
                } else {
                    self.give_up_range(now, out);
                }
            }
            CatchUpStage::Listing { .. } => self.give_up_range(now, out),
            // The rate limit has delayed the next request, or only key rewrites are pending. They
            // have their own deadlines, so keep waiting.
            CatchUpStage::Copying { from: None, .. } => self.advance(now, out),
            CatchUpStage::Copying { .. } => self.give_up_range(now, out),
        }
    }

    pub fn message(&mut self, now: Time, from: NodeId, message: Message, out: &mut Vec<Step>) {
        match (&mut self.stage, message) {
            (CatchUpStage::Digests { rpc, answers, learners }, Message::Digests(body))
                if *rpc == body.rpc =>
            {
                // A peer that does not vote may have lost data, so its digests are ignored.
                if body.votes || from == self.me {
                    answers.insert(from, body);
                } else {
                    learners.insert(from);
                }
                self.check_digests(now, out);
            }
            (CatchUpStage::Listing { rpc, answers, .. }, Message::Listed(body))
                if *rpc == body.rpc =>
            {
                if !body.votes && from != self.me {
                    return self.give_up_range(now, out);
                }
                answers.insert(from, body);
                if answers.len() == self.participants.len() {
                    self.merge(now, out);
                }
            }
            (CatchUpStage::Copying { rpc, from: source, .. }, Message::Records(body))
                if *rpc == body.rpc && *source == Some(from) =>
            {
                self.copy(now, from, body, out);
            }
            _ => {}
        }
    }

    /// Compares the digests once all have arrived. A transfer does not wait long for a minority,
    /// which may be the dead node that is being removed.
    fn check_digests(&mut self, now: Time, out: &mut Vec<Step>) {
        let CatchUpStage::Digests { answers, learners, .. } = &self.stage else { return };
        let ignored = if self.learner { 0 } else { learners.len() };
        let has_all =
            answers.contains_key(&self.me) && answers.len() + ignored == self.compared().count();
        let awaits_only_silent = self
            .compared()
            .all(|it| answers.contains_key(&it) || (it != self.me && self.silent.contains(&it)));
        match (self.transfer.is_none() || self.may_transfer(answers), has_all) {
            (true, true) => self.compare(now, out),
            (false, true) => self.give_up_range(now, out),
            (true, false) if self.transfer.is_some() || awaits_only_silent => {
                self.until = self.until.min(now + TRANSFER_PAUSE);
            }
            (_, false) => {}
        }
    }

    fn may_transfer(&self, answers: &BTreeMap<NodeId, Digests>) -> bool {
        let old_majority = Quorum::majority(&self.range().replicas);
        answers.contains_key(&self.me) && old_majority.is_met_by(answers.keys().copied())
    }

    /// Abandons the current range if `peer`, which has lost its store, is one of its replicas: the
    /// rows that it listed earlier no longer count as votes. Call this before answering the peer's
    /// greeting with a `Welcome`. A later pass retries the range.
    pub fn forget(&mut self, now: Time, peer: NodeId, out: &mut Vec<Step>) {
        if self.is_busy() && self.range().is_voter(peer) {
            self.give_up_range(now, out);
        }
    }

    pub fn repaired(&mut self, now: Time, key: &Key, ok: bool, out: &mut Vec<Step>) {
        if !self.repairing.remove(key) {
            return;
        }
        if ok {
            self.repaired += 1;
        } else {
            self.complete = false;
        }
        self.advance(now, out);
    }

    fn start_rpc(&mut self, now: Time) -> RpcId {
        self.rpc.n += 1;
        self.until = now + RPC_TIMEOUT;
        self.rpc
    }

    fn start_range(&mut self, now: Time, out: &mut Vec<Step>) {
        let Some(range) = self.ranges.front().copied() else { return self.end_pass(now, out) };
        (self.fruitless, self.comparisons, self.uses_grid) = (0, 0, false);
        self.differing_at_pause = usize::MAX;
        self.differing = if self.transfer.is_some() && self.checks > 0 {
            let bucket = |key: &Key| digest::bucket_of(&self.ring, range, key.prefix());
            BTreeSet::from_iter(self.missing.keys().map(bucket)).into_iter().collect()
        } else {
            (0..digest::buckets(&self.ring, range)).collect()
        };
        self.ask_digests(now, range, out);
    }

    fn ask_digests(&mut self, now: Time, range: RangeId, out: &mut Vec<Step>) {
        let rpc = self.start_rpc(now);
        self.stage =
            CatchUpStage::Digests { rpc, answers: BTreeMap::new(), learners: BTreeSet::new() };
        for to in self.compared() {
            let request = AskDigests { rpc, range };
            let message = if self.uses_grid { AskGrid(request).into() } else { request.into() };
            out.push(Step::Send { to, message });
        }
    }

    fn compare(&mut self, now: Time, out: &mut Vec<Step>) {
        let (Some(range), CatchUpStage::Digests { answers, .. }) =
            (self.ranges.front(), &self.stage)
        else {
            return;
        };
        self.participants = answers.keys().copied().collect();
        let Some(mine) = answers.get(&self.me) else { return };
        let differs = |bucket: &usize| {
            answers.values().any(|other| other.buckets.get(*bucket) != mine.buckets.get(*bucket))
        };
        let before = self.differing.len();
        if answers.values().all(|other| other.buckets == mine.buckets) {
            self.differing.clear();
        }
        self.differing.retain(differs);
        self.fruitless = if self.differing.len() < before { 0 } else { self.fruitless + 1 };
        self.comparisons += 1;
        let may_shrink = !self.differing.is_empty()
            && self.fruitless < FRUITLESS_COMPARISONS
            && self.comparisons < COMPARISONS_MAX;
        // Repeat the comparison only if all replicas responded. Otherwise it could rule out a
        // bucket that differs only at the silent replica.
        let all_answered = self.transfer.is_some() || answers.len() == self.compared().count();
        let may_refine =
            !(self.uses_grid || self.lacks_grid || self.ring.is_split()) && self.transfer.is_none();
        if may_refine && all_answered && mine.live >= GRID_RANGE && !self.differing.is_empty() {
            self.uses_grid = true;
            self.differing = (0..digest::grid_buckets(&self.ring, *range)).collect();
            return self.ask_digests(now, *range, out);
        }
        if may_shrink && all_answered && !self.learner && mine.live >= LARGE_RANGE {
            return self.ask_digests(now, *range, out);
        }
        let may_settle =
            (MANY_BUCKETS..=self.differing_at_pause / 2).contains(&self.differing.len());
        if may_settle && all_answered && !self.learner && self.uses_grid {
            self.differing_at_pause = self.differing.len();
            (self.stage, self.until) = (CatchUpStage::Pausing, now + COMPARISON_PAUSE);
            return;
        }
        // The buckets of a split ring are small, so neighbors share a listing. If most buckets
        // differ, the whole range is listed.
        let buckets = digest::buckets(&self.ring, *range);
        let rows = answers.values().map(|digests| digests.live).max().unwrap_or(0).max(1);
        let reach = if self.transfer.is_none() && !self.ring.is_split() {
            0
        } else if 2 * self.differing.len() > buckets {
            buckets
        } else {
            (buckets as u64 * u64::from(LIST_ROWS) / 8 / rows) as usize
        };
        let differing = self.differing.iter().copied();
        self.intervals = VecDeque::from(if self.uses_grid {
            let reach = mine.buckets.len() as u64 * u64::from(LIST_ROWS) / 2 / rows;
            digest::grid_intervals(&self.ring, *range, differing, reach as usize)
        } else {
            digest::intervals(&self.ring, *range, differing, reach)
        });
        self.still_missing.clear();
        self.next_interval(now, out);
    }

    fn next_interval(&mut self, now: Time, out: &mut Vec<Step>) {
        match self.intervals.pop_front() {
            Some((from, to)) => self.list(now, from, to, out),
            None => self.end_check(now, out),
        }
    }

    fn list(&mut self, now: Time, from: u64, to: u64, out: &mut Vec<Step>) {
        let Some(range) = self.ranges.front().copied() else { return };
        let rpc = self.start_rpc(now);
        self.stage = CatchUpStage::Listing { rpc, to, answers: BTreeMap::new() };
        for to_node in self.participants.clone() {
            let message = AskList { rpc, range, from, to, rows: LIST_ROWS }.into();
            out.push(Step::Send { to: to_node, message });
        }
    }

    /// Compares the listings up to the end of the shortest one. The next page covers the rest.
    fn merge(&mut self, now: Time, out: &mut Vec<Step>) {
        let CatchUpStage::Listing { to, answers, rpc, .. } =
            std::mem::replace(&mut self.stage, CatchUpStage::Idle)
        else {
            return;
        };
        let next = answers.values().filter_map(|listed| listed.next).min();
        let within = |row: &Row| next.is_none_or(|next| row.key.prefix() < next);
        let mut keys: BTreeMap<Key, BTreeMap<NodeId, &Row>> = BTreeMap::new();
        for (from, listed) in &answers {
            for row in listed.rows.iter().filter(|row| within(row)) {
                keys.entry(row.key.clone()).or_default().insert(*from, row);
            }
        }
        for (key, rows) in keys {
            if !self.is_ruled_out(&key) {
                self.reconcile(key, &rows, &answers);
            }
        }
        self.stage = CatchUpStage::Copying { rpc, from: None, next, to };
        self.advance(now, out);
    }

    /// Whether a pass has listed the key only because its bucket lies between two that differ. A
    /// write in flight would cause a needless repair there.
    fn is_ruled_out(&self, key: &Key) -> bool {
        let bucket = || digest::bucket_of(&self.ring, self.range().id, key.prefix());
        self.transfer.is_none()
            && self.ring.is_split()
            && self.differing.binary_search(&bucket()).is_err()
    }

    /// Continues the repairs and fetches of the current page, and then lists the next page.
    fn advance(&mut self, now: Time, out: &mut Vec<Step>) {
        let CatchUpStage::Copying { rpc, from, next, to } = &mut self.stage else { return };
        while self.repairing.len() < REPAIRS_MAX {
            let Some(key) = self.to_repair.pop_front() else { break };
            self.repairing.insert(key.clone());
            out.push(Step::Repair { key });
        }
        if from.is_some() {
            return;
        }
        if now < self.throttled_until {
            self.until = self.throttled_until;
            return;
        }
        if let Some((source, keys)) = self.wanted.iter().find(|(_, keys)| !keys.is_empty()) {
            let source = *source;
            self.rpc.n += 1;
            self.until = now + RPC_TIMEOUT;
            (*rpc, *from) = (self.rpc, Some(source));
            let is_copying = self.transfer == Some(MovePhase::Copying);
            let keys = keys.keys().take(if is_copying { TRANSFER_ROWS } else { usize::MAX });
            let fetch = Fetch { rpc: self.rpc, keys: keys.cloned().collect() };
            out.push(Step::Send { to: source, message: fetch.into() });
            return;
        }
        self.wanted.clear();
        if !self.repairing.is_empty() {
            self.until = now + RPC_TIMEOUT;
            return;
        }
        match (*next, *to) {
            (Some(next), to) if next <= to => self.list(now, next, to, out),
            _ => self.next_interval(now, out),
        }
    }

    /// Installs fetched records. Only the ballot and version that both other replicas listed is
    /// known to be chosen, so a newer record is left to the next check of the range.
    fn copy(&mut self, now: Time, from: NodeId, body: Records, out: &mut Vec<Step>) {
        let Some(wanted) = self.wanted.get_mut(&from) else { return };
        let none = body.records.is_empty();
        if self.transfer == Some(MovePhase::Copying) {
            let bytes = body.records.iter().map(|(key, record)| key.len() + record.bytes());
            let bytes = bytes.map(|bytes| bytes.max(RATED_ROW_BYTES_MIN));
            let seconds = bytes.sum::<usize>() as f64 / self.ring.map().rate as f64;
            // The time of the requests counts toward the pause.
            let began = Time(now.0.saturating_sub(TRANSFER_PAUSE.as_micros() as u64));
            self.throttled_until =
                self.throttled_until.max(began) + Duration::from_secs_f64(seconds);
        }
        for (key, record) in body.records {
            if wanted.remove(&key) == Some(record.stamp) {
                self.copied += 1;
                self.still_missing.remove(&key);
                out.push(Step::Install { key, record });
            }
        }
        if none {
            // The rows were removed meanwhile. The next check sees their current state.
            wanted.clear();
        }
        if let CatchUpStage::Copying { from, .. } = &mut self.stage {
            *from = None;
        }
        self.advance(now, out);
    }

    /// Ends one comparison of the range. The range is compared again while keys are missing.
    fn end_check(&mut self, now: Time, out: &mut Vec<Step>) {
        self.stage = CatchUpStage::Idle;
        self.missing = std::mem::take(&mut self.still_missing);
        self.checks += 1;
        if self.missing.is_empty() {
            self.checks = 0;
            self.ranges.pop_front();
            self.start_range(now, out);
        } else if self.transfer.is_some() {
            self.until = now + TRANSFER_PAUSE;
        } else if self.checks == 1 {
            self.start_range(now, out);
        } else {
            // Give copied records and writes in flight time to arrive before checking again.
            self.until = now + RETRY_EVERY / 10;
        }
    }

    fn give_up_range(&mut self, now: Time, out: &mut Vec<Step>) {
        self.complete = false;
        self.reset_range();
        self.ranges.pop_front();
        self.start_range(now, out);
    }

    fn reset_range(&mut self) {
        self.stage = CatchUpStage::Idle;
        self.intervals.clear();
        self.wanted.clear();
        self.to_repair.clear();
        self.repairing.clear();
        self.checks = 0;
        self.missing.clear();
    }

    fn end_pass(&mut self, now: Time, out: &mut Vec<Step>) {
        self.stage = CatchUpStage::Idle;
        if self.complete {
            let (copied, repaired) = (self.copied, self.repaired);
            self.learner = false;
            out.push(Step::InSync { copied, repaired });
        } else {
            self.rerun = true;
        }
        self.until = now
            + match self.transfer {
                Some(_) if !self.disk_full => TRANSFER_PAUSE,
                None if self.disk_full => DISK_FULL_RETRY_EVERY,
                _ => RETRY_EVERY,
            };
    }
}
