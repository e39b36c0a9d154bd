//! Check of one range: compares its digests, and then lists, fetches and repairs one page of rows
//! after another. It begins again while keys are missing.

use super::{
    Context, LIST_ROWS, REPAIRS_MAX, RETRY_EVERY, Step, TRANSFER_PAUSE,
    comparison::{Comparison, Verdict},
    requests::Request,
    times::{Coverage, Moment},
};
use crate::{
    message::{AskDigests, AskGrid, AskList, Digests, Fetch, Listed, Message, Records, Row, RpcId},
    record::{Key, ballot::Stamp},
    register::digest,
    ring::{
        NodeId, RangeId,
        map::{MovePhase, RATED_ROW_BYTES_MIN},
        quorum::Quorum,
    },
    time::Time,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// The rows per fetch while a range is copied. Clients wait behind the commit of each fetch.
const TRANSFER_ROWS: usize = 128;

/// The usual size of an encoded digest, and of a listed row.
const DIGEST_BYTES: usize = 9;
const ROW_BYTES: usize = 48;

/// A page has one row for this many bytes of the check's share of the window. All pages together
/// then take at most half of the writer's queue.
const WINDOW_BYTES_PER_ROW: usize = 512;
/// The most rows that a replica lists at once.
const PAGE_ROWS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Digests,
    Listing,
    Fetch,
}

#[derive(Clone, Debug)]
enum Stage {
    /// The next request waits for its time, and for room in the window.
    Queued {
        next: Next,
        not_before: Time,
    },
    Comparing {
        request: Request,
        answers: BTreeMap<NodeId, Digests>,
        /// When a transfer stops waiting for the last digests.
        ends_at: Option<Time>,
    },
    Listing {
        request: Request,
        answers: BTreeMap<NodeId, Listed>,
    },
    Fetching {
        request: Request,
    },
    Committing {
        id: RpcId,
    },
    /// The page's records are stored, and its repairs have their own deadlines.
    Repairing,
    Ended,
}

/// The part of the window that a check may use.
#[derive(Clone, Copy)]
pub(super) struct Room {
    /// The expected bytes of the replies that all checks await.
    pub(super) in_flight: usize,
    /// The size at which a reply should aim.
    pub(super) share: usize,
}

#[derive(Clone, Debug)]
pub(super) struct RangeCheck {
    pub(super) range: RangeId,
    pub(super) began: Moment,
    pub(super) coverage: Coverage,
    stage: Stage,
    comparison: Comparison,
    /// The replicas that have answered the last comparison as voters, and this node.
    participants: BTreeSet<NodeId>,
    /// The replicas that the last comparison has left out.
    silent: Vec<NodeId>,
    intervals: VecDeque<(u64, u64)>,
    /// The interval of the current page, from its listing until its records are stored.
    pub(super) page: Option<(u64, u64)>,
    /// Records still to fetch, by source.
    pub(super) wanted: BTreeMap<NodeId, BTreeMap<Key, Stamp>>,
    pub(super) to_repair: VecDeque<Key>,
    pub(super) repairing: BTreeSet<Key>,
    /// Keys in which this replica was behind in the previous round, each with the ballot and
    /// version to reach. The first round fixes that target, so that continuing writes cannot
    /// prolong the check.
    pub(super) missing: BTreeMap<Key, Stamp>,
    pub(super) still_missing: BTreeMap<Key, Stamp>,
    /// How often all differing intervals have been listed.
    pub(super) rounds: u32,
}

impl RangeCheck {
    pub(super) fn new(cx: &Context, range: RangeId, began: Moment) -> RangeCheck {
        RangeCheck {
            range,
            began,
            coverage: Coverage::Complete,
            stage: Stage::Queued { next: Next::Digests, not_before: Time::default() },
            comparison: Comparison::new(range, 0..digest::buckets(&cx.ring, range)),
            participants: BTreeSet::new(),
            silent: Vec::new(),
            intervals: VecDeque::new(),
            page: None,
            wanted: BTreeMap::new(),
            to_repair: VecDeque::new(),
            repairing: BTreeSet::new(),
            missing: BTreeMap::new(),
            still_missing: BTreeMap::new(),
            rounds: 0,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }

    pub(super) fn abandon(&mut self) {
        self.coverage = Coverage::Incomplete;
        self.stage = Stage::Ended;
    }

    fn request(&self) -> Option<&Request> {
        match &self.stage {
            Stage::Comparing { request, .. }
            | Stage::Listing { request, .. }
            | Stage::Fetching { request } => Some(request),
            Stage::Queued { .. } | Stage::Committing { .. } | Stage::Repairing | Stage::Ended => {
                None
            }
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.request().map_or(0, |request| request.bytes)
    }

    /// A request that only lacks room needs no wake-up, because another one is in flight.
    pub(super) fn next_wake(&self, cx: &Context, now: Time) -> Option<Time> {
        match &self.stage {
            Stage::Queued { next, not_before } => {
                Some(cx.earliest(*next != Next::Digests, *not_before)).filter(|at| *at > now)
            }
            Stage::Comparing { ends_at: Some(ends_at), .. } => Some(*ends_at),
            Stage::Comparing { request, .. }
            | Stage::Listing { request, .. }
            | Stage::Fetching { request } => Some(request.overdue_at),
            Stage::Committing { .. } | Stage::Repairing | Stage::Ended => None,
        }
    }

    /// Handles late, silent and returning replicas.
    pub(super) fn wake(&mut self, cx: &mut Context, now: Time, out: &mut Vec<Step>) {
        // A check with all replicas copies the records that this one would slowly repair.
        let has_returned = |node: &NodeId| !cx.replicas.is_silent(*node);
        if self.to_repair.len() > REPAIRS_MAX && self.silent.iter().any(has_returned) {
            return self.abandon();
        }
        let request = match &mut self.stage {
            Stage::Comparing { ends_at: Some(ends_at), .. } if *ends_at <= now => {
                return self.compare(cx, now);
            }
            Stage::Comparing { request, .. }
            | Stage::Listing { request, .. }
            | Stage::Fetching { request } => request,
            Stage::Queued { .. } | Stage::Committing { .. } | Stage::Repairing | Stage::Ended => {
                return;
            }
        };
        if request.awaited.iter().any(|node| cx.replicas.is_silent(*node)) {
            return self.abandon();
        }
        if !request.is_lost(now, &mut cx.replicas) {
            return;
        }
        if !request.repeat(now, out) {
            // The replicas that do answer may still have records to repair.
            self.coverage = Coverage::Incomplete;
            match self.page {
                None => self.compare(cx, now),
                Some(_) => self.abandon(),
            }
        }
    }

    /// Sends the next request if it is due. Returns false if it lacks room.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        now: Time,
        room: Room,
        out: &mut Vec<Step>,
    ) -> bool {
        let Stage::Queued { next, not_before } = self.stage else { return true };
        if now < cx.earliest(next != Next::Digests, not_before) {
            return true;
        }
        let stage = match next {
            Next::Digests => self.ask_digests(cx, now, room, out),
            Next::Listing => self.list(cx, now, room, out),
            Next::Fetch => self.fetch(cx, now, room, out),
        };
        stage.map(|stage| self.stage = stage).is_some()
    }

    fn ask_digests(
        &mut self,
        cx: &mut Context,
        now: Time,
        room: Room,
        out: &mut Vec<Step>,
    ) -> Option<Stage> {
        let is_silent = |node: &NodeId| *node != cx.me && cx.replicas.is_silent(*node);
        let asked: BTreeSet<_> = cx.compared(self.range).filter(|it| !is_silent(it)).collect();
        let bytes = self.comparison.buckets(&cx.ring) * DIGEST_BYTES * (asked.len() - 1);
        if !cx.window.has_room(room.in_flight, bytes) {
            return None;
        }
        self.silent = cx.compared(self.range).filter(is_silent).collect();
        let id = cx.replicas.next_id();
        let body = AskDigests { rpc: id, range: self.range };
        let message = if self.comparison.uses_grid { AskGrid(body).into() } else { body.into() };
        let request = Request::send(now, (id, message), asked, bytes, out);
        Some(Stage::Comparing { request, answers: BTreeMap::new(), ends_at: None })
    }

    fn list(
        &mut self,
        cx: &mut Context,
        now: Time,
        room: Room,
        out: &mut Vec<Step>,
    ) -> Option<Stage> {
        let rows = match cx.transfer {
            Some(_) => LIST_ROWS as usize,
            None => (room.share / WINDOW_BYTES_PER_ROW).clamp(LIST_ROWS as usize, PAGE_ROWS_MAX),
        };
        let bytes = rows * ROW_BYTES * (self.participants.len() - 1);
        if !cx.window.has_room(room.in_flight, bytes) {
            return None;
        }
        self.page = self.intervals.pop_front();
        let (from, to) = self.page?;
        let id = cx.replicas.next_id();
        let message = AskList { rpc: id, range: self.range, from, to, rows: rows as u32 }.into();
        let request = Request::send(now, (id, message), self.participants.clone(), bytes, out);
        Some(Stage::Listing { request, answers: BTreeMap::new() })
    }

    fn fetch(
        &mut self,
        cx: &mut Context,
        now: Time,
        room: Room,
        out: &mut Vec<Step>,
    ) -> Option<Stage> {
        let (source, keys) = self.wanted.first_key_value()?;
        let mut count = cx.window.items_in(room.share).min(keys.len());
        if cx.transfer == Some(MovePhase::Copying) {
            count = count.min(TRANSFER_ROWS);
        }
        let bytes = cx.window.bytes_of(count);
        if !cx.window.has_room(room.in_flight, bytes) {
            return None;
        }
        let id = cx.replicas.next_id();
        let message = Fetch { rpc: id, keys: keys.keys().take(count).cloned().collect() }.into();
        let request = Request::send(now, (id, message), BTreeSet::from([*source]), bytes, out);
        Some(Stage::Fetching { request })
    }

    pub(super) fn awaits(&self, id: RpcId) -> bool {
        self.request().is_some_and(|request| request.id == id)
    }

    /// Handles a reply to the request that this check [awaits](RangeCheck::awaits).
    pub(super) fn reply(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: NodeId,
        message: Message,
        out: &mut Vec<Step>,
    ) {
        match (&mut self.stage, message) {
            (Stage::Comparing { request, answers, ends_at }, Message::Digests(body)) => {
                if !cx.take_reply(now, from, request) {
                    return;
                }
                // A peer that does not vote may have lost data, so its digests are ignored.
                if body.votes || from == cx.me {
                    answers.insert(from, body);
                }
                if request.awaited.is_empty() {
                    self.compare(cx, now);
                } else if cx.transfer.is_some() && may_transfer(cx, self.range, answers) {
                    // The minority may be the dead node that is being removed.
                    ends_at.get_or_insert(now + TRANSFER_PAUSE);
                }
            }
            (Stage::Listing { request, answers }, Message::Listed(body)) => {
                if !cx.take_reply(now, from, request) {
                    return;
                }
                if !body.votes && from != cx.me {
                    return self.abandon();
                }
                answers.insert(from, body);
                if request.awaited.is_empty() {
                    let answers = std::mem::take(answers);
                    self.merge(cx, now, &answers);
                }
            }
            (Stage::Fetching { request }, Message::Records(body)) => {
                let is_awaited = cx.take_reply(now, from, request);
                if is_awaited {
                    self.copy(cx, now, from, body, out);
                }
            }
            _ => {}
        }
    }

    fn compare(&mut self, cx: &Context, now: Time) {
        let Stage::Comparing { answers, .. } = std::mem::replace(&mut self.stage, Stage::Ended)
        else {
            return self.abandon();
        };
        let has_all = answers.len() == cx.compared(self.range).count();
        let may_continue = match cx.transfer {
            Some(_) => may_transfer(cx, self.range, &answers),
            None if cx.learner => has_all,
            None => answers.len() > 1 || (self.silent.is_empty() && self.may_count()),
        };
        let Some(mine) = answers.get(&cx.me).filter(|_| may_continue) else {
            return self.abandon();
        };
        if cx.transfer.is_none() && !self.silent.is_empty() {
            let is_quorum = cx.ring.range(self.range).majority().is_met_by(answers.keys().copied());
            let coverage = if is_quorum { Coverage::Quorum } else { Coverage::Incomplete };
            self.coverage = self.coverage.min(coverage);
        }
        self.participants = answers.keys().copied().collect();
        // A learner may vote at the next comparison, which must not have ruled out its buckets.
        let has_learner = answers.len() + self.silent.len() < cx.compared(self.range).count();
        match self.comparison.add(cx, mine, &answers, cx.transfer.is_some() || !has_learner) {
            Verdict::CompareAfter(pause) => self.queue(Next::Digests, now + pause),
            Verdict::List(intervals) => {
                self.intervals = intervals.into();
                self.next_page(cx, now);
            }
        }
    }

    fn may_count(&self) -> bool {
        self.coverage > Coverage::Incomplete
    }

    fn queue(&mut self, next: Next, not_before: Time) {
        self.stage = Stage::Queued { next, not_before };
    }

    /// Compares the listings up to the end of the shortest one. The next page covers the rest.
    fn merge(&mut self, cx: &Context, now: Time, answers: &BTreeMap<NodeId, Listed>) {
        debug_assert!(answers.keys().eq(&self.participants));
        debug_assert!(self.wanted.is_empty() && self.to_repair.is_empty());
        let next = answers.values().filter_map(|listed| listed.next).min();
        if let Some((next, (_, to))) = next.zip(self.page).filter(|(next, (_, to))| next <= to) {
            self.intervals.push_front((next, to));
        }
        let within = |row: &&Row| next.is_none_or(|next| row.key.prefix() < next);
        let mut keys: BTreeMap<&Key, BTreeMap<NodeId, &Row>> = BTreeMap::new();
        for (from, listed) in answers {
            for row in listed.rows.iter().filter(within) {
                keys.entry(&row.key).or_default().insert(*from, row);
            }
        }
        for (key, rows) in keys {
            match cx.transfer {
                Some(phase) => self.reconcile_moving(cx, phase, key.clone(), &rows),
                // A write in flight would cause a needless repair.
                None if self.comparison.has_ruled_out(&cx.ring, key) => {}
                None => self.reconcile(cx, key.clone(), &rows, answers),
            }
        }
        self.continue_page(cx, now);
    }

    /// Installs fetched records. Only the ballot and version that both other replicas listed is
    /// known to be chosen, so a newer record is left to the next round.
    fn copy(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: NodeId,
        body: Records,
        out: &mut Vec<Step>,
    ) {
        debug_assert!(self.page.is_some());
        let sizes = || body.records.iter().map(|(key, record)| key.len() + record.bytes());
        cx.window.add_items(body.records.len(), sizes().sum());
        if cx.transfer == Some(MovePhase::Copying) {
            let bytes: usize = sizes().map(|bytes| bytes.max(RATED_ROW_BYTES_MIN)).sum();
            let pause = Duration::from_secs_f64(bytes as f64 / cx.ring.map().rate as f64);
            // The time of the requests counts toward the pause.
            let began = Time(now.0.saturating_sub(TRANSFER_PAUSE.as_micros() as u64));
            cx.throttled_until = cx.throttled_until.max(began) + pause;
        }
        let mut wanted = self.wanted.remove(&from).unwrap_or_default();
        if body.records.is_empty() {
            // The rows were removed meanwhile. The next round sees their current state.
            wanted.clear();
        }
        let copied_before = cx.copied;
        for (key, record) in body.records {
            if wanted.remove(&key) == Some(record.stamp) {
                cx.copied += 1;
                self.still_missing.remove(&key);
                out.push(Step::Install { key, record });
            }
        }
        if !wanted.is_empty() {
            self.wanted.insert(from, wanted);
        }
        if cx.copied > copied_before && cx.transfer.is_none() {
            out.push(Step::Commit { id: body.rpc });
            self.stage = Stage::Committing { id: body.rpc };
        } else {
            self.continue_page(cx, now);
        }
    }

    pub(super) fn committed(&mut self, cx: &Context, now: Time, commit: RpcId) {
        if matches!(self.stage, Stage::Committing { id } if id == commit) {
            self.continue_page(cx, now);
        }
    }

    /// Returns false if the repair is not one of this check.
    pub(super) fn repaired(&mut self, cx: &Context, now: Time, key: &Key, ok: bool) -> bool {
        if !self.repairing.remove(key) {
            return false;
        }
        if !ok {
            self.coverage = Coverage::Incomplete;
        }
        if matches!(self.stage, Stage::Repairing) {
            self.continue_page(cx, now);
        }
        true
    }

    fn continue_page(&mut self, cx: &Context, now: Time) {
        if !self.wanted.is_empty() {
            return self.queue(Next::Fetch, now);
        }
        self.page = None;
        if self.repairing.is_empty() && self.to_repair.is_empty() {
            self.next_page(cx, now);
        } else {
            self.stage = Stage::Repairing;
        }
    }

    fn next_page(&mut self, cx: &Context, now: Time) {
        if !self.intervals.is_empty() {
            return self.queue(Next::Listing, now);
        }
        self.missing = std::mem::take(&mut self.still_missing);
        self.rounds += 1;
        if self.missing.is_empty() {
            self.stage = Stage::Ended;
            return;
        }
        let pause = match cx.transfer {
            Some(_) => TRANSFER_PAUSE,
            None if self.rounds == 1 => Duration::ZERO,
            // Give writes in flight time to arrive.
            None => RETRY_EVERY / 10,
        };
        self.begin_round(cx, now + pause);
    }

    fn begin_round(&mut self, cx: &Context, at: Time) {
        let range = self.range;
        self.comparison = if cx.transfer.is_some() {
            let bucket = |key: &Key| digest::bucket_of(&cx.ring, range, key.prefix());
            Comparison::new(range, BTreeSet::from_iter(self.missing.keys().map(bucket)))
        } else {
            Comparison::new(range, 0..digest::buckets(&cx.ring, range))
        };
        self.queue(Next::Digests, at);
    }
}

fn may_transfer(cx: &Context, range: RangeId, answers: &BTreeMap<NodeId, Digests>) -> bool {
    let old_majority = Quorum::majority(&cx.ring.range(range).replicas);
    answers.contains_key(&cx.me) && old_majority.is_met_by(answers.keys().copied())
}
