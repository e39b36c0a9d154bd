//! Anti-entropy (catch-up): copies the chosen records that a replica lacks from the other replicas.
//!
//! A *pass* runs at startup, after missed messages, and periodically. It *checks* several ranges at
//! once: the node compares [digests](super::digest) with the two other replicas, lists the buckets
//! that differ, and decides for each key:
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
//! A **learner** needs responses from both others, and repairs every key on which they differ. Both
//! then hold everything that was chosen with its forgotten votes, so it may vote again. It also
//! repairs every key that only it holds, because that key may have been deleted and its tombstone
//! collected. The repair writes a new tombstone, which supersedes the learner's record.
//!
//! After a complete check, the node holds everything that the others held when the check began, or
//! newer states. Later writes reach it as accepts. If it refuses their ballot, the owner's next
//! ballot delivers them. A voter ignores learners, because they copy from it. The node remembers
//! when each range's last check began, and repeats only the ranges whose check is too old.
//!
//! A fetched record may arrive at any time. The node must therefore collect no tombstone in its
//! [open pages](CatchUp::open_pages), or the record could restore a deleted key.
//!
//! While the disk is nearly full, only tombstones are copied. Skipping makes a check incomplete.
//!
//! A **transfer** is a pass over one moving range, and needs only a majority of the old replicas.
//! While the range is copied, it installs the chosen records and skips the rest. In the joint phase
//! it also repairs, until the node has the newest record of each key that this majority has listed.

mod check;
mod comparison;
mod reconcile;
mod requests;
mod times;

pub use comparison::GRID_RANGE;
pub use requests::{PROBES_MAX, RPC_TIMEOUT};
pub use times::{Gap, SyncState};

use crate::{
    message::{Message, RpcId},
    overload::transfer_window::TransferWindow,
    record::{Key, Record},
    ring::{
        NodeId, RangeId, Ring,
        map::{MovePhase, Range},
        quorum::Quorum,
    },
    time::Time,
};
use check::{RangeCheck, Room};
use requests::{Replicas, Request};
use std::{collections::VecDeque, time::Duration};
use times::{CheckTimes, Moment};

/// The rows of a listing, unless the window has room for more.
pub const LIST_ROWS: u32 = 512;

/// Limit on the ranges that are checked at once.
pub const CHECKS_MAX: usize = 16;

/// Limit on concurrent repairs, so that they do not crowd out clients.
pub const REPAIRS_MAX: usize = 16;

/// Pause before incomplete checks are repeated.
pub const RETRY_EVERY: Duration = Duration::from_millis(1_000);

/// Pause between passes while the disk is nearly full, when each pass skips the same values.
pub const DISK_FULL_RETRY_EVERY: Duration = Duration::from_secs(30);

/// How long a transfer waits for the last digests, and before it repeats a round or a check.
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send a message. `to` may be this node.
    Send { to: NodeId, message: Message },
    /// Store a chosen record.
    Install { key: Key, record: Record },
    /// Call [`CatchUp::committed`] once the records of the earlier steps are stored. Their page
    /// stays open until then. A transfer has no such step.
    Commit { id: RpcId },
    /// Send the key's coordinator a [`Command::Rewrite`](crate::command::Command::Rewrite), and
    /// then call [`CatchUp::repaired`].
    Repair { key: Key },
    /// Call [`CatchUp::pages_copied`] once the replica has the pages of large collections that it
    /// lacks now. A transfer has no such step.
    AwaitPages,
    /// Every range has a later complete check than at the last such step. A learner may now vote.
    InSync { copied: u64, repaired: u64 },
}

/// The state that all checks share.
#[derive(Clone, Debug)]
struct Context {
    me: NodeId,
    ring: Ring,
    learner: bool,
    /// The phase of the range's move, if this is a transfer.
    transfer: Option<MovePhase>,
    /// Whether values are skipped, because the disk is nearly full.
    disk_full: bool,
    replicas: Replicas,
    window: TransferWindow,
    /// The time before which the rate limit allows no further request for rows.
    throttled_until: Time,
    copied: u64,
    repaired: u64,
}

impl Context {
    /// The nodes whose rows are compared.
    fn compared(&self, range: RangeId) -> impl Iterator<Item = NodeId> {
        let range = self.ring.range(range);
        range.voters().chain(Some(self.me).filter(|me| !range.is_voter(*me)))
    }

    /// The time from which a request may be sent.
    fn earliest(&self, is_for_rows: bool, not_before: Time) -> Time {
        if is_for_rows { not_before.max(self.throttled_until) } else { not_before }
    }

    /// Returns whether this is the first reply of `from`. The last reply adjusts the window.
    fn take_reply(&mut self, now: Time, from: NodeId, request: &mut Request) -> bool {
        let is_first = request.take_reply(now, from, &mut self.replicas);
        if is_first && request.awaited.is_empty() {
            let round_trip = self.replicas.round_trip(from);
            self.window.add_reply(now, request.first_sent, round_trip, request.bytes);
        }
        is_first
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    Idle,
    Scheduled(Time),
    /// The pass checks the ranges whose last complete check began before this time.
    Running(Moment),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageWait {
    None,
    Running,
    /// Another pass has ended since the wait began.
    Outdated,
}

#[derive(Clone, Debug)]
pub struct CatchUp {
    cx: Context,
    /// The range of a transfer.
    only: Option<RangeId>,
    times: CheckTimes,
    /// The last request for a pass.
    requested: Moment,
    pass: Pass,
    /// The ranges that the running pass has yet to check.
    queue: VecDeque<RangeId>,
    checks: Vec<RangeCheck>,
    page_wait: PageWait,
    /// The time of the last call.
    now: Time,
}

impl CatchUp {
    /// `rpc` is the first RPC id. Its incarnation and caller id must never have been used together.
    #[must_use]
    pub fn new(me: NodeId, ring: Ring, learner: bool, rpc: RpcId) -> CatchUp {
        let cx = Context {
            me,
            ring,
            learner,
            transfer: None,
            disk_full: false,
            replicas: Replicas::new(rpc),
            window: TransferWindow::default(),
            throttled_until: Time::default(),
            copied: 0,
            repaired: 0,
        };
        CatchUp {
            cx,
            only: None,
            times: CheckTimes::new(),
            requested: Moment::default(),
            pass: Pass::Idle,
            queue: VecDeque::new(),
            checks: Vec::new(),
            page_wait: PageWait::None,
            now: Time::default(),
        }
    }

    /// Creates the transfer of a range that moves to this node, or of which it stays a replica.
    #[must_use]
    pub fn transfer(me: NodeId, ring: Ring, range: RangeId, rpc: RpcId) -> CatchUp {
        let mut transfer = CatchUp { only: Some(range), ..CatchUp::new(me, ring, false, rpc) };
        transfer.cx.transfer = transfer.cx.ring.range(range).phase();
        transfer
    }

    /// Switches to a newer ring map, and forgets the checks of the ranges whose quorums have
    /// changed. A transfer must be dropped instead if its range has changed. Call
    /// [`CatchUp::wake`] afterwards.
    pub fn adopt(&mut self, ring: Ring) {
        let old = std::mem::replace(&mut self.cx.ring, ring.clone());
        if old.map().rate < ring.map().rate {
            self.cx.throttled_until = Time::default();
        }
        if self.only.is_some() {
            return;
        }
        let has_changed = |id: &RangeId| {
            let (old, new) = (old.range(*id), ring.range(*id));
            old.replicas.is_empty() || new.replicas.is_empty() || old.since != new.since
        };
        self.cx.replicas.retain(|node| ring.node(node).is_some());
        self.times.forget(has_changed);
        self.checks.retain(|check| !has_changed(&check.range));
        self.queue.retain(|id| !has_changed(id));
        if self.is_busy() {
            let changed = self.own_ranges().into_iter().filter(has_changed);
            self.queue.extend(changed);
        }
    }

    /// The ranges of a pass. A learner may also have lost its votes in joint quorums.
    fn own_ranges(&self) -> Vec<RangeId> {
        if let Some(range) = self.only {
            return vec![range];
        }
        let Context { me, ring, learner, .. } = &self.cx;
        let mut ranges = ring.ranges_of(*me);
        let has_joined =
            |range: &&Range| *learner && range.is_voter(*me) && !range.replicas.contains(me);
        ranges.extend(ring.map().ranges.iter().filter(has_joined).map(|range| range.id));
        ranges
    }

    pub fn set_disk_full(&mut self, disk_full: bool) {
        self.cx.disk_full = disk_full;
    }

    /// Call it before the first pass. A voter's check proves too little for a learner.
    pub fn set_learner(&mut self, learner: bool) {
        debug_assert!(!self.is_busy());
        self.times.forget(|_| true);
        self.cx.learner = learner;
    }

    /// Notes that the node may have missed writes. The caller decides when the next pass starts.
    pub fn add_gap(&mut self, gap: Gap) {
        self.times.add_gap(gap);
    }

    /// A node whose disk is nearly full refuses values that it should store, so no check counts.
    #[must_use]
    pub fn state(&self) -> SyncState {
        if self.cx.disk_full { SyncState::default() } else { self.times.state() }
    }

    /// The intervals of ring positions in which listed records may still be installed. No tombstone
    /// in them may be collected, from before the steps of the last call are executed.
    pub fn open_pages(&self) -> impl Iterator<Item = (u64, u64)> {
        self.checks.iter().filter_map(|check| check.page)
    }

    /// Starts a pass over all ranges. If one is in progress, another will follow it.
    pub fn start(&mut self, now: Time, out: &mut Vec<Step>) {
        self.requested = self.times.advance();
        if !self.is_busy() {
            self.pass = Pass::Scheduled(now);
        }
        self.wake(now, out);
    }

    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self.pass, Pass::Running(_))
    }

    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        let scheduled = match self.pass {
            Pass::Idle => return None,
            Pass::Scheduled(at) => Some(at),
            Pass::Running(_) => None,
        };
        let checks = self.checks.iter().filter_map(|check| check.next_wake(&self.cx, self.now));
        checks.chain(scheduled).chain(self.cx.replicas.next_probe()).min()
    }

    /// Handles timeouts, and starts the work that has become possible. Extra calls are harmless.
    pub fn wake(&mut self, now: Time, out: &mut Vec<Step>) {
        self.now = now;
        if matches!(self.pass, Pass::Scheduled(at) if at <= now) {
            self.queue = self.outdated_ranges().into();
            self.pass = Pass::Running(self.due());
        }
        self.cx.replicas.send_probes(now, out);
        self.checks.iter_mut().for_each(|check| check.wake(&mut self.cx, now, out));
        self.cx.replicas.send_probes(now, out);
        let Pass::Running(due) = self.pass else { return };
        for check in self.checks.extract_if(.., |check| check.has_ended()) {
            self.times.add_check(check.range, check.began, check.coverage);
        }
        self.start_repairs(out);
        self.send_requests(now, out);
        if self.checks.is_empty() {
            debug_assert!(self.queue.is_empty());
            self.end_pass(now, due, out);
        }
    }

    pub fn message(&mut self, now: Time, from: NodeId, message: Message, out: &mut Vec<Step>) {
        let id = match &message {
            Message::Digests(body) => body.rpc,
            Message::Listed(body) => body.rpc,
            Message::Records(body) => body.rpc,
            _ => return,
        };
        self.cx.replicas.heard(from, &message);
        if let Some(check) = self.checks.iter_mut().find(|check| check.awaits(id)) {
            check.reply(&mut self.cx, now, from, message, out);
        }
        self.wake(now, out);
    }

    /// Abandons the running checks with `peer`, which has lost its store: the rows that it listed
    /// earlier no longer count as votes. Call this before answering the peer's greeting with a
    /// `Welcome`. A later pass retries their ranges.
    pub fn forget(&mut self, now: Time, peer: NodeId, out: &mut Vec<Step>) {
        for check in &mut self.checks {
            if self.cx.ring.range(check.range).is_voter(peer) {
                check.abandon();
            }
        }
        self.wake(now, out);
    }

    pub fn committed(&mut self, now: Time, id: RpcId, out: &mut Vec<Step>) {
        self.checks.iter_mut().for_each(|check| check.committed(&self.cx, now, id));
        self.wake(now, out);
    }

    pub fn repaired(&mut self, now: Time, key: &Key, ok: bool, out: &mut Vec<Step>) {
        let is_awaited = self.checks.iter_mut().any(|check| check.repaired(&self.cx, now, key, ok));
        self.cx.repaired += u64::from(is_awaited && ok);
        self.wake(now, out);
    }

    /// Counts the checks that had ended at the last [`Step::AwaitPages`].
    pub fn pages_copied(&mut self, now: Time, out: &mut Vec<Step>) {
        let wait = std::mem::replace(&mut self.page_wait, PageWait::None);
        debug_assert!(wait != PageWait::None);
        self.count_checks(out);
        if wait == PageWait::Outdated {
            self.await_pages(out);
        }
        // A range may have changed meanwhile, or a learner may have put off a pass.
        if self.pass == Pass::Idle && !self.outdated_ranges().is_empty() {
            self.pass = Pass::Scheduled(now);
            self.wake(now, out);
        }
    }

    /// The time from which a complete check is recent enough. A learner misses no vote of its own
    /// while it learns, so it needs only one check of each range.
    fn due(&self) -> Moment {
        if self.cx.learner { Moment::START } else { self.requested }
    }

    /// The ranges that need a check, the oldest first.
    fn outdated_ranges(&self) -> Vec<RangeId> {
        let mut ranges = self.own_ranges();
        ranges.retain(|range| self.times.of(*range).complete < self.due());
        ranges.sort_by_key(|range| self.times.of(*range).complete);
        ranges
    }

    /// Whether a check can achieve anything without the replicas that are silent.
    fn is_useful(&self, id: RangeId) -> bool {
        let range = self.cx.ring.range(id);
        let is_silent = |node| self.cx.replicas.is_silent(node);
        if !self.cx.compared(id).any(is_silent) {
            true
        } else if self.cx.learner || is_silent(self.cx.me) {
            false
        } else if self.cx.transfer.is_some() {
            Quorum::majority(&range.replicas).is_met_without(is_silent)
        } else {
            self.times.of(id).quorum < self.due() && range.majority().is_met_without(is_silent)
        }
    }

    fn start_repairs(&mut self, out: &mut Vec<Step>) {
        let mut running: usize = self.checks.iter().map(|check| check.repairing.len()).sum();
        for check in &mut self.checks {
            while running < REPAIRS_MAX
                && let Some(key) = check.to_repair.pop_front()
            {
                running += 1;
                check.repairing.insert(key.clone());
                out.push(Step::Repair { key });
            }
        }
    }

    /// Fills the window. Older checks go first, so that a large request is not overtaken for ever.
    fn send_requests(&mut self, now: Time, out: &mut Vec<Step>) {
        let sharing = (self.checks.len() + self.queue.len()).clamp(1, CHECKS_MAX);
        let mut room = Room {
            in_flight: self.checks.iter().map(RangeCheck::in_flight).sum(),
            share: self.cx.window.share(sharing),
        };
        for at in 0..CHECKS_MAX {
            while at == self.checks.len()
                && let Some(range) = self.queue.pop_front()
            {
                if self.is_useful(range) {
                    self.checks.push(RangeCheck::new(&self.cx, range, self.times.now()));
                }
            }
            let Some(check) = self.checks.get_mut(at) else { return };
            room.in_flight -= check.in_flight();
            if !check.send(&mut self.cx, now, room, out) {
                return;
            }
            room.in_flight += check.in_flight();
        }
    }

    fn end_pass(&mut self, now: Time, due: Moment, out: &mut Vec<Step>) {
        self.pass = if self.outdated_ranges().is_empty() {
            // The link may have changed by the next pass.
            self.cx.replicas.retain(|_| false);
            self.cx.window = TransferWindow::default();
            Pass::Idle
        } else {
            let pause = match self.cx.transfer {
                None if due < self.due() => Duration::ZERO,
                None if self.cx.disk_full => DISK_FULL_RETRY_EVERY,
                Some(_) if !self.cx.disk_full => TRANSFER_PAUSE,
                None | Some(_) => RETRY_EVERY,
            };
            Pass::Scheduled(now + pause)
        };
        if self.only.is_some() {
            // The mover waits for the pages itself, after its last pass.
            self.times.await_pages();
            self.count_checks(out);
        } else if self.page_wait == PageWait::None {
            self.await_pages(out);
        } else {
            self.page_wait = PageWait::Outdated;
        }
    }

    fn await_pages(&mut self, out: &mut Vec<Step>) {
        self.times.await_pages();
        self.page_wait = PageWait::Running;
        out.push(Step::AwaitPages);
    }

    fn count_checks(&mut self, out: &mut Vec<Step>) {
        if self.times.pages_copied(&self.own_ranges()) {
            self.cx.learner = false;
            let copied = std::mem::take(&mut self.cx.copied);
            let repaired = std::mem::take(&mut self.cx.repaired);
            out.push(Step::InSync { copied, repaired });
        }
    }
}
