//! State transfer: how a replica copies the chain's data in order to join it or to catch up.
//!
//! A replica outside the chain joins in three steps:
//!
//! 1. `Mirror`: it makes its rows identical to the tail's, even where its own are newer. A former
//!    member may hold uncommitted writes that the chain has dropped. Everything at the tail is
//!    committed, so the replica is then *clean*.
//! 2. It appends itself as the new tail by a reconfiguration.
//! 3. `CatchUp`: it copies newer records from its predecessor. A handshake in the new epoch ensures
//!    that the predecessor holds all commits of earlier epochs. Writes of the new epoch arrive
//!    through the chain meanwhile. The new tail serves no reads until it is *in sync*.
//!
//! Steps 1 and 3 end with a wait until the replica has the pages of the copied records.
//!
//! A member also catches up whenever its predecessor may not know what it lacks: after a restart of
//! either, when the predecessor changes, and periodically.
//!
//! A replica whose disk is nearly full mirrors only tombstones, and does not join.
//!
//! Digests locate the differences, as in [`crate::register::catchup`]. The source may lose its
//! store during a pass. So every listing must come from a source that is still in sync, and every
//! fetched record must be at least as new as it was listed.
//!
//! A reply may take long on a slow link. As with quorums, a late source therefore gets a *probe*, a
//! fetch of no keys, and the pass fails only if the probe's reply comes first.

use super::{ChainIo, Core, RangeChain};
use crate::{
    effect::Write,
    message::{
        AskDigests, AskList, Digests, Fetch, Listed, Message, Records, Row, RpcId,
        chain::{Attach, Attached},
    },
    record::{Key, Record, ballot::Stamp, stamp_of},
    register::{
        catchup::{DISK_FULL_RETRY_EVERY, LIST_ROWS, PROBES_MAX, RPC_TIMEOUT},
        digest,
    },
    ring::{NodeId, RangeId},
    time::Time,
};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// Pause before a failed pass is retried, and before a removed member starts to rejoin.
const RETRY_EVERY: Duration = Duration::from_millis(250);

/// How often a member that is in sync compares its rows with its predecessor's.
const PASS_EVERY: Duration = Duration::from_secs(30);

/// A pass that has waited this long for pages starts again. The copied pages are kept.
const PAGES_TIMEOUT: Duration = Duration::from_mins(10);

/// A replica joins the chain once a copy pass has changed at most this many rows. Reads then wait
/// while the replica copies the remaining changes.
const CONVERGED_ROWS: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum TransferKind {
    Mirror,
    CatchUp,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum TransferStage {
    Idle,
    Attaching,
    Digests { mine: Option<Digests>, theirs: Option<Digests> },
    Listing { to: u64, mine: Option<Listed>, theirs: Option<Listed> },
    Fetching { next: Option<u64>, to: u64 },
    AwaitingPages { since: Time },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    stage: TransferStage,
    kind: TransferKind,
    source: NodeId,
    rpc: RpcId,
    /// When the current stage times out or, while idle, when the next pass starts.
    until: Time,
    /// The id of the probes for the current request, and their number.
    probes: Option<(RpcId, u32)>,
    intervals: VecDeque<(u64, u64)>,
    wanted: BTreeMap<Key, Stamp>,
    changed: u64,
    /// The number of rows that changed in the previous pass of copying the tail (`Mirror`).
    previously_changed: Option<u64>,
    /// This pass skipped values because the disk is nearly full.
    skipped_values: bool,
    /// Whether a pass was repeated because its wait for pages was long.
    is_repeated: bool,
}

impl Transfer {
    pub(super) fn new(now: Time) -> Transfer {
        Transfer {
            stage: TransferStage::Idle,
            kind: TransferKind::CatchUp,
            source: NodeId(0),
            rpc: RpcId::default(),
            until: now,
            probes: None,
            intervals: VecDeque::new(),
            wanted: BTreeMap::new(),
            changed: 0,
            previously_changed: None,
            skipped_values: false,
            is_repeated: false,
        }
    }

    /// Whether another pass would gain little. Under steady writes the number of changed rows may
    /// never fall to [`CONVERGED_ROWS`], so the copy also converges if that number fails to halve.
    fn has_converged(&self) -> bool {
        self.changed <= CONVERGED_ROWS
            || self.previously_changed.is_some_and(|before| self.changed > before / 2)
    }

    fn schedule(&mut self, until: Time) {
        self.stage = TransferStage::Idle;
        self.until = until;
        self.probes = None;
        self.intervals.clear();
        self.wanted.clear();
    }
}

impl RangeChain {
    /// Abandons the current pass and schedules the next. With `soon`, a member starts immediately.
    pub(super) fn plan_copy(&mut self, core: &Core, soon: bool, now: Time) {
        let member = self.state.config.since(core.me).is_some();
        let pause = match (member, soon || !self.state.is_in_sync(core.me)) {
            (true, true) => Duration::ZERO,
            (true, false) => PASS_EVERY,
            (false, _) => RETRY_EVERY,
        };
        (self.copy.previously_changed, self.copy.is_repeated) = (None, false);
        self.copy.schedule(now + pause);
    }

    /// Starts the next pass immediately if the last one skipped values for lack of disk space.
    pub(super) fn resume_skipped_copy(&mut self) {
        if self.copy.skipped_values && self.copy.stage == TransferStage::Idle {
            self.copy.until = Time::default();
        }
    }

    pub(super) fn next_copy(&self, core: &Core) -> Option<Time> {
        let in_progress = self.copy.stage != TransferStage::Idle;
        (in_progress || self.next_transfer(core).is_some()).then_some(self.copy.until)
    }

    /// The kind and source of the next pass, or `None` if no pass is needed or possible.
    fn next_transfer(&self, core: &Core) -> Option<(TransferKind, NodeId)> {
        let config = &self.state.config;
        if !core.votes() || config.epoch == 0 {
            return None;
        }
        match config.since(core.me) {
            None if self.is_wanted(core.me) => Some((TransferKind::Mirror, config.tail()?)),
            None => None,
            Some(_) if !self.state.clean => None,
            Some(_) => Some((TransferKind::CatchUp, config.before(core.me)?)),
        }
    }

    pub(super) fn wake_copy(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        if now < self.copy.until {
            return;
        }
        match self.copy.stage {
            TransferStage::Idle => {}
            TransferStage::Attaching | TransferStage::AwaitingPages { .. } => {
                return self.give_up(now);
            }
            TransferStage::Digests { .. }
            | TransferStage::Listing { .. }
            | TransferStage::Fetching { .. } => return self.probe_source(core, io),
        }
        self.copy.until = now + RETRY_EVERY;
        let Some((kind, source)) = self.next_transfer(core) else { return };
        let rpc = core.next_rpc();
        (self.copy.kind, self.copy.source, self.copy.rpc) = (kind, source, rpc);
        (self.copy.changed, self.copy.skipped_values) = (0, false);
        self.copy.stage = TransferStage::Attaching;
        self.copy.until = now + self.round_trip.timeout(RETRY_EVERY);
        io.send(source, Attach { range: self.id, config: self.state.config.clone(), rpc });
    }

    fn probe_source(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let (rpc, count) = self.copy.probes.unwrap_or_else(|| (core.next_rpc(), 0));
        if count == PROBES_MAX {
            return self.give_up(io.now.mono);
        }
        self.copy.probes = Some((rpc, count + 1));
        self.copy.until = io.now.mono + RPC_TIMEOUT;
        io.send(self.copy.source, Fetch { rpc, keys: Vec::new() });
    }

    /// Whether a listed record may still arrive. It could restore a key whose tombstone is gone.
    pub(super) fn awaits_records(&self) -> bool {
        matches!(self.copy.stage, TransferStage::Listing { .. } | TransferStage::Fetching { .. })
    }

    /// Lets `from` start a state transfer, if this node is in sync and is the right source for it.
    pub(super) fn on_attach(
        &mut self,
        core: &mut Core,
        from: NodeId,
        request: &Attach,
        io: &mut ChainIo<'_>,
    ) {
        if !self.check_epoch(core, from, &request.config, io) || !self.serves(core) {
            return;
        }
        let config = &self.state.config;
        let source = match config.since(from) {
            Some(_) => config.before(from),
            None => config.tail(),
        };
        if source == Some(core.me) {
            io.send(from, Attached { range: self.id, epoch: config.epoch, rpc: request.rpc });
        }
    }

    pub(super) fn on_attached(
        &mut self,
        core: &mut Core,
        from: NodeId,
        body: &Attached,
        io: &mut ChainIo<'_>,
    ) {
        let matches = self.copy.stage == TransferStage::Attaching && self.copy.rpc == body.rpc;
        if !matches || self.copy.source != from || body.epoch != self.state.config.epoch {
            return;
        }
        self.copy.stage = TransferStage::Digests { mine: None, theirs: None };
        let (rpc, range) = (self.start_rpc(core, io.now.mono), self.id);
        for to in [core.me, from] {
            io.send(to, AskDigests { rpc, range });
        }
    }

    fn start_rpc(&mut self, core: &mut Core, now: Time) -> RpcId {
        self.copy.rpc = core.next_rpc();
        self.copy.until = now + RPC_TIMEOUT;
        self.copy.probes = None;
        self.copy.rpc
    }

    pub(super) fn copy_message(
        &mut self,
        core: &mut Core,
        from: NodeId,
        message: &Message,
        io: &mut ChainIo<'_>,
    ) {
        let (rpc, me, source) = (self.copy.rpc, core.me, self.copy.source);
        match (&mut self.copy.stage, message) {
            (TransferStage::Digests { mine, theirs }, Message::Digests(body))
                if body.rpc == rpc =>
            {
                let slot = if from == me { mine } else { theirs };
                *slot = Some(body.clone());
                self.compare(core, io);
            }
            (TransferStage::Listing { mine, theirs, .. }, Message::Listed(body))
                if body.rpc == rpc =>
            {
                let slot = if from == me { mine } else { theirs };
                *slot = Some(body.clone());
                self.merge(core, io);
            }
            (TransferStage::Fetching { .. }, Message::Records(body))
                if body.rpc == rpc && from == source =>
            {
                self.on_records(core, body, io);
            }
            (_, Message::Records(body)) if self.copy.probes.is_some_and(|it| it.0 == body.rpc) => {
                self.give_up(io.now.mono);
            }
            _ => {}
        }
    }

    fn compare(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let TransferStage::Digests { mine: Some(mine), theirs: Some(theirs) } = &self.copy.stage
        else {
            return;
        };
        if !theirs.votes {
            return self.give_up(io.now.mono);
        }
        let differ = |bucket: &usize| mine.buckets.get(*bucket) != theirs.buckets.get(*bucket);
        // With few rows, one listing covers many buckets. That saves round trips while reads wait.
        let rows = mine.live.max(theirs.live).max(1);
        let reach = u64::from(LIST_ROWS) * digest::BUCKETS as u64 / rows;
        let reach = usize::try_from(reach).unwrap_or(digest::BUCKETS);
        let differing = (0..digest::BUCKETS).filter(differ);
        let intervals = digest::intervals(&core.settings.ring, self.id, differing, reach);
        self.copy.intervals = intervals.into();
        self.next_interval(core, io);
    }

    fn next_interval(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        match self.copy.intervals.pop_front() {
            Some((from, to)) => self.list(core, from, to, io),
            None => self.await_pages(core, io),
        }
    }

    fn list(&mut self, core: &mut Core, from: u64, to: u64, io: &mut ChainIo<'_>) {
        self.copy.stage = TransferStage::Listing { to, mine: None, theirs: None };
        let (rpc, range) = (self.start_rpc(core, io.now.mono), self.id);
        for node in [core.me, self.copy.source] {
            io.send(node, AskList { rpc, range, from, to, rows: LIST_ROWS });
        }
    }

    /// Compares the two listings up to the end of the shorter one. The next page covers the rest.
    fn merge(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let TransferStage::Listing { to, mine: Some(mine), theirs: Some(theirs) } =
            &self.copy.stage
        else {
            return;
        };
        if !theirs.votes {
            return self.give_up(io.now.mono);
        }
        let to = *to;
        let next = [mine.next, theirs.next].into_iter().flatten().min();
        let within = |row: &&Row| next.is_none_or(|next| row.key.prefix() < next);
        let rows = |listed: &Listed| -> BTreeMap<Key, (Stamp, bool)> {
            let rows = listed.rows.iter().filter(within);
            rows.map(|row| (row.key.clone(), (row.stamp, row.deleted_at.is_some()))).collect()
        };
        let (mine, theirs) = (rows(mine), rows(theirs));
        let mirror = self.copy.kind == TransferKind::Mirror;
        let disk_full = mirror && core.headroom.is_short();
        for (key, (stamp, deleted)) in &theirs {
            let own = mine.get(key).map(|(stamp, _)| stamp);
            if own < Some(stamp) || mirror && own != Some(stamp) {
                if disk_full && !deleted {
                    self.copy.skipped_values = true;
                } else {
                    self.copy.wanted.insert(key.clone(), *stamp);
                }
            }
        }
        if mirror {
            for key in mine.keys().filter(|key| !theirs.contains_key(*key)) {
                self.copy.changed += 1;
                io.remove(key);
            }
        }
        self.copy.stage = TransferStage::Fetching { next, to };
        self.fetch(core, io);
    }

    fn fetch(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let TransferStage::Fetching { next, to } = &self.copy.stage else { return };
        let (next, to) = (*next, *to);
        if !self.copy.wanted.is_empty() {
            let keys = self.copy.wanted.keys().cloned().collect();
            let rpc = self.start_rpc(core, io.now.mono);
            return io.send(self.copy.source, Fetch { rpc, keys });
        }
        match next {
            Some(next) if next <= to => self.list(core, next, to, io),
            _ => self.next_interval(core, io),
        }
    }

    fn on_records(&mut self, core: &mut Core, body: &Records, io: &mut ChainIo<'_>) {
        let matches = |(key, record): &&(Key, Record)| {
            self.copy.wanted.get(key).is_some_and(|listed| record.stamp >= *listed)
        };
        let records: Vec<_> = body.records.iter().filter(matches).collect();
        if records.is_empty() {
            // The listed keys were garbage-collected meanwhile, or the source has lost its store.
            return self.give_up(io.now.mono);
        }
        for (key, record) in records {
            self.copy.wanted.remove(key);
            self.copy.changed += 1;
            self.store_copy(core, key, record, io);
        }
        self.fetch(core, io);
    }

    fn give_up(&mut self, now: Time) {
        self.copy.schedule(now + RETRY_EVERY);
    }

    /// Abandons a pass that copies from `node`, which has lost its store.
    pub(super) fn forget_source(&mut self, node: NodeId) {
        if self.copy.stage != TransferStage::Idle && self.copy.source == node {
            self.copy.schedule(self.copy.until);
        }
    }

    /// Restarts a pass from `node` after a reconnect, which may have lost a request. A restart is
    /// cheap, because the rows that were already copied no longer differ.
    pub(super) fn restart_copy(&mut self, node: NodeId, now: Time) {
        if self.copy.stage != TransferStage::Idle && self.copy.source == node {
            self.copy.schedule(now);
        }
    }

    fn store_copy(&mut self, core: &mut Core, key: &Key, record: &Record, io: &mut ChainIo<'_>) {
        match self.copy.kind {
            TransferKind::Mirror if stamp_of(io.row(key).as_ref()) != Some(record.stamp) => {
                io.put(key, record.clone());
            }
            TransferKind::Mirror => {}
            TransferKind::CatchUp => {
                if self.store_newer(key, record, io) {
                    self.forward(core, key.clone(), Some(record.clone()), Vec::new(), io);
                }
            }
        }
    }

    /// Ends the pass, after a wait for pages if its end lets this node join or be in sync.
    fn await_pages(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let is_final = match self.copy.kind {
            TransferKind::Mirror => !self.copy.skipped_values && self.copy.has_converged(),
            TransferKind::CatchUp => !self.state.is_in_sync(core.me),
        };
        if !is_final || !core.pages.has_store() {
            return self.finish_pass(core, io);
        }
        self.copy.stage = TransferStage::AwaitingPages { since: io.now.mono };
        self.copy.probes = None;
        (self.copy.rpc, self.copy.until) = (core.next_rpc(), io.now.mono + PAGES_TIMEOUT);
    }

    pub(super) fn awaiting_pages(&self) -> Option<(RangeId, RpcId, bool)> {
        let wait = (self.id, self.copy.rpc, self.copy.kind == TransferKind::CatchUp);
        matches!(self.copy.stage, TransferStage::AwaitingPages { .. }).then_some(wait)
    }

    pub(super) fn pages_copied(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let TransferStage::AwaitingPages { since } = self.copy.stage else { return };
        // Reads wait while a new tail catches up, so it first copies what has changed meanwhile.
        let is_outdated = io.now.mono.since(since) > RPC_TIMEOUT;
        if self.copy.kind == TransferKind::Mirror && is_outdated && !self.copy.is_repeated {
            (self.copy.previously_changed, self.copy.is_repeated) = (None, true);
            return self.copy.schedule(io.now.mono);
        }
        self.finish_pass(core, io);
    }

    fn finish_pass(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        match self.copy.kind {
            TransferKind::CatchUp => {
                self.copy.schedule(now + PASS_EVERY);
                if !self.state.is_in_sync(core.me) {
                    self.state.in_sync_since = self.state.config.since(core.me).unwrap_or(0);
                    io.persist(Write::MemberState(self.id, self.state.clone()));
                    self.release(core, io);
                }
            }
            // The copy is incomplete. Retry later, when the disk may have free space.
            TransferKind::Mirror if self.copy.skipped_values => {
                self.copy.schedule(now + DISK_FULL_RETRY_EVERY)
            }
            TransferKind::Mirror => {
                let converged = self.copy.has_converged();
                self.copy.previously_changed = Some(self.copy.changed);
                self.copy.schedule(if converged { now + RETRY_EVERY } else { now });
                if !self.state.clean {
                    self.state.clean = true;
                    io.persist(Write::MemberState(self.id, self.state.clone()));
                }
                self.handover.has_mirrored |= converged;
                let may_join = self.entry.is_voter(core.me) && self.is_wanted(core.me);
                if converged && may_join && !self.survey.is_open() {
                    self.change(core, self.state.config.joined_by(core.me), io);
                }
            }
        }
    }
}
