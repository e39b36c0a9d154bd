//! Chain writes: applied at the head, forwarded from member to member, and answered by the tail.
//!
//! The head applies a command to its stored state. Each member makes the new record durable, and
//! then forwards it together with the answer. The tail sends the answer to the router. A failed
//! condition takes the same path, because its answer must also rest on committed state: a head that
//! was removed without knowing it gets nothing past its successor.
//!
//! A record is a complete state and the larger stamp wins, so the order of messages does not
//! matter. Lost writes are resent until the tail acknowledges them.

use super::{ChainIo, Core, RangeChain};
use crate::{
    effect::Effect,
    message::{
        Answer, Outcome, Reason, Request,
        chain::{Acked, Forward},
    },
    overload::hold::Hold,
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
        stamp_of,
    },
    register::proposer::StateBuilder,
    ring::NodeId,
    time::Time,
};
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_data::{entity::leases, value::Value};
use std::{collections::VecDeque, time::Duration};

/// Limit on requests per range that wait for a working chain. Further ones are refused.
const PARKED_MAX: usize = 4_096;

/// Limit on keys with unacknowledged writes. At the limit the head refuses writes to other keys.
const UNACKED_MAX: usize = 16_384;

/// Limit on answers kept per unacknowledged key. This member sends them if it becomes the tail.
/// Routers get any further answers by retrying.
const ANSWERS_MAX: usize = 16;

/// No further request joins a record once the replies that travel with it exceed this size.
const REPLY_BYTES_MAX: usize = 256 * 1024;

/// How long acknowledgments are batched. No client waits for them, unless the record has pages.
const ACK_EVERY: Duration = Duration::from_millis(10);

const ACKS_MAX: usize = 256;

/// `TIME` is ahead of the clock by less than this many microseconds, even if that was set back.
const SCRIPT_LEAD_MAX: u64 = 100_000;

/// A request that waits for a working chain, or for another replica to confirm the epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Parked {
    pub(super) from: NodeId,
    pub(super) request: Request,
    pub(super) hold: Hold,
}

/// A key's forwarded writes that the tail has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Unacked {
    stamp: Option<Stamp>,
    answers: Vec<Answer>,
    sent: Time,
    /// Whether the record with `stamp` has new pages.
    has_pages: bool,
    /// At the head: the expirations in these writes, each with the stamp of its write.
    expirations: Vec<(Stamp, Expirations)>,
    /// The oldest and the newest of the entity's headers with claims, each with its stamp.
    claims: Vec<(Stamp, Value)>,
}

impl Unacked {
    fn report_expirations(&mut self, committed: Option<Stamp>, io: &mut ChainIo<'_>) {
        let due = self.expirations.extract_if(.., |(stamp, _)| Some(*stamp) <= committed);
        io.out.extend(due.map(|(_, expirations)| Effect::Expired(expirations)));
    }
}

impl Parked {
    /// Returns a copy of the request for another member, with the remaining time as its timeout.
    pub(super) fn forwarded(&self, now: Time) -> Request {
        let left = self.hold.deadline.since(now).as_millis();
        let timeout_ms = u32::try_from(left).unwrap_or(u32::MAX);
        Request { timeout_ms, ..self.request.clone() }
    }

    pub(super) fn refuse(&self, reason: Reason, io: &mut ChainIo<'_>) {
        let Request { op, attempt, .. } = self.request;
        let outcome = Outcome::NotProposed(reason);
        io.send(op.router, Answer { op, attempt, outcome });
    }
}

impl RangeChain {
    pub(super) fn on_request(
        &mut self,
        core: &mut Core,
        from: NodeId,
        request: Request,
        io: &mut ChainIo<'_>,
    ) {
        let parked = Parked { from, hold: Hold::new(io.now.mono, &request), request };
        if parked.request.expires < io.now.steady {
            return parked.refuse(Reason::Stale, io);
        }
        if !core.votes() {
            return parked.refuse(Reason::Learning, io);
        }
        if let Some(parked) = self.serve(core, parked, io) {
            self.park(core, parked, io);
        }
    }

    /// Whether this member may act as head or tail.
    pub(super) fn serves(&self, core: &Core) -> bool {
        core.votes() && self.state.is_in_sync(core.me)
    }

    pub(super) fn is_alone(&self) -> bool {
        self.state.config.members.len() == 1
    }

    /// Serves the request if this node's role allows it now. Otherwise returns the request.
    fn serve(&mut self, core: &mut Core, parked: Parked, io: &mut ChainIo<'_>) -> Option<Parked> {
        let (config, me) = (&self.state.config, Some(core.me));
        let (head, tail) = (config.head() == me, config.tail() == me);
        let read = parked.request.command.is_read();
        // The tail passes a read to the head if the value has expired and needs a tombstone.
        let expired = read && !tail && Some(parked.from) == config.tail();
        if !self.serves(core) {
            return Some(parked);
        }
        if read && tail {
            self.reads.push(parked);
        } else if head && (!read || expired) && self.may_apply() {
            self.apply_at_head(core, parked, io);
        } else {
            return Some(parked);
        }
        None
    }

    /// Whether the head may apply a new write: not while it suspects a broken chain. A write that
    /// is held back can still be refused as "not applied", while an applied one cannot.
    pub(super) fn may_apply(&self) -> bool {
        let isolated = self.is_alone() && self.reads.is_failing(self.replicas.len());
        !(self.survey.is_open() || self.broken || self.awaiting_peer || isolated)
    }

    pub(super) fn park(&mut self, core: &mut Core, parked: Parked, io: &mut ChainIo<'_>) {
        if self.parked.len() >= PARKED_MAX {
            return parked.refuse(Reason::Overloaded, io);
        }
        if self.responsible_member(&parked) != Some(core.me) && self.state.config.epoch > 0 {
            // Update the router, so that its next request goes to the right member.
            self.announce_to(parked.request.op.router, io);
        }
        self.parked.push_back(parked);
        self.start_survey(core, io);
    }

    fn responsible_member(&self, parked: &Parked) -> Option<NodeId> {
        let config = &self.state.config;
        let read = parked.request.command.is_read();
        if read && Some(parked.from) != config.tail() { config.tail() } else { config.head() }
    }

    /// Serves the waiting requests, or passes them to the head or tail, once the chain works. A
    /// request waits at only one node, so if that node refuses it, no other node can apply it.
    pub(super) fn release(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        for parked in std::mem::take(&mut self.parked) {
            let responsible = self.responsible_member(&parked).filter(|node| *node != core.me);
            match (self.serve(core, parked, io), responsible) {
                (Some(parked), Some(to)) => io.send(to, parked.forwarded(io.now.mono)),
                (Some(parked), None) => self.parked.push_back(parked),
                (None, _) => {}
            }
        }
    }

    pub(super) fn apply_at_head(&mut self, core: &mut Core, parked: Parked, io: &mut ChainIo<'_>) {
        let key = parked.request.key.clone();
        if self.unacked.len() >= UNACKED_MAX && !self.unacked.contains_key(&key) {
            return parked.refuse(Reason::Overloaded, io);
        }
        let stored = io.row(&key);
        if self.awaits_ack(&key, stored.as_ref()) {
            return self.hold(core, parked, stored, io);
        }
        if self.must_defer(core, &parked) {
            return self.defer(parked, io);
        }
        let mut only = Some(parked);
        self.apply_batch(core, &key, stored, || only.take(), io);
    }

    /// Applies as many of a key's requests as fit into one record, and forwards that record.
    pub(super) fn apply_batch(
        &mut self,
        core: &mut Core,
        key: &Key,
        stored: Option<Record>,
        mut next: impl FnMut() -> Option<Parked>,
        io: &mut ChainIo<'_>,
    ) {
        let mut context = core.settings.context(io.now);
        let wall_micros = context.wall.saturating_mul(1_000);
        let lead = core.next_script_time.saturating_sub(wall_micros);
        if lead < SCRIPT_LEAD_MAX {
            context.micros = context.micros.max(lead);
        }
        let mut builder = StateBuilder::new(stored.as_ref(), context);
        let (mut answers, mut reply_bytes) = (Vec::with_capacity(1), 0);
        while !builder.is_full(&core.pages)
            && reply_bytes <= REPLY_BYTES_MAX
            && let Some(Parked { request, .. }) = next()
        {
            let outcome = builder.serve(&request, false, &core.pages);
            if let Outcome::Done { reply, .. } = &outcome {
                reply_bytes += reply.size();
            }
            let answer = Answer { op: request.op, attempt: request.attempt, outcome };
            match answer.outcome {
                Outcome::NotProposed(_) => io.send(request.op.router, answer),
                _ => answers.push(answer),
            }
        }
        core.steps += builder.steps();
        if builder.scripts() > 0 {
            core.next_script_time = wall_micros.saturating_add(context.micros + builder.scripts());
        }
        if answers.is_empty() {
            return;
        }
        let expirations = builder.take_expirations();
        let record = if builder.changed() {
            let ballot = Ballot { round: self.state.config.epoch, node: core.me };
            let version = stored.as_ref().map_or(core.absent_floor, |stored| stored.stamp.version);
            let (start, base) = (Stamp { ballot, version }, (stored.as_ref(), true));
            let record = builder.into_record(start, base, (key, &core.pages));
            io.put(key, record.clone());
            Some(record)
        } else {
            stored
        };
        let stamp = stamp_of(record.as_ref());
        // A chain that has lost its other members has yet to confirm its epoch.
        if self.replicas.len() == 1
            && let Some(header) =
                record.as_ref().and_then(|it| leases::header_with_claims(key, &it.datum))
        {
            io.out.push(Effect::Claimed(key.clone(), header.clone()));
        }
        self.forward(core, key.clone(), record, answers, io);
        if let Some(stamp) = stamp.filter(|_| !expirations.is_empty()) {
            match self.unacked.get_mut(key) {
                Some(unacked) => unacked.expirations.push((stamp, expirations)),
                // The head is also the tail.
                None => io.out.push(Effect::Expired(expirations)),
            }
        }
    }

    pub(super) fn awaits_expirations(&self) -> bool {
        self.unacked.values().any(|unacked| !unacked.expirations.is_empty())
    }

    /// Forwards a locally stored record to the successor. The tail instead sends the answers, and
    /// acknowledges the record.
    pub(super) fn forward(
        &mut self,
        core: &mut Core,
        key: Key,
        record: Option<Record>,
        answers: Vec<Answer>,
        io: &mut ChainIo<'_>,
    ) {
        let now = io.now.mono;
        let has_pages = record.as_ref().is_some_and(|record| !record.new_pages().is_empty());
        let claims = record.as_ref().and_then(|record| {
            Some((record.stamp, leases::header_with_claims(&key, &record.datum)?.clone()))
        });
        let Some(to) = self.state.config.after(core.me) else {
            self.send_answers(core, answers, io);
            self.page_acks.is_urgent |= has_pages || claims.is_some();
            return self.acknowledge(core, key, stamp_of(record.as_ref()), io);
        };
        let stamp = stamp_of(record.as_ref());
        let unacked = self.unacked.entry(key.clone()).or_insert_with(|| Unacked {
            stamp,
            answers: Vec::new(),
            sent: now,
            has_pages,
            expirations: Vec::new(),
            claims: Vec::new(),
        });
        if let Some(claims) = claims {
            unacked.claims.truncate(1);
            unacked.claims.push(claims);
        }
        if stamp > unacked.stamp {
            (unacked.stamp, unacked.has_pages) = (stamp, has_pages);
        }
        unacked.sent = now;
        let free = ANSWERS_MAX.saturating_sub(unacked.answers.len());
        unacked.answers.extend(answers.iter().take(free).cloned());
        self.unacked_check = self.unacked_check.or(Some(now + self.timeout(core)));
        let config = self.state.config.clone();
        io.send(to, Forward { range: self.id, config, key, record, answers });
    }

    /// Sends the answers of committed writes. A chain of one member first has another replica
    /// confirm its epoch, so a range stops serving when two of its three replicas are gone.
    fn send_answers(&mut self, core: &Core, answers: Vec<Answer>, io: &mut ChainIo<'_>) {
        for answer in answers {
            if self.is_alone() {
                self.reads.push_answer(self.timeout(core), answer, io.now.mono);
            } else {
                io.send(answer.op.router, answer);
            }
        }
    }

    fn acknowledge(&mut self, core: &Core, key: Key, stamp: Option<Stamp>, io: &mut ChainIo<'_>) {
        if self.state.config.before(core.me).is_none() {
            return;
        }
        self.acks.push((key, stamp));
        self.acks_due.get_or_insert(io.now.mono + ACK_EVERY);
        if self.acks.len() >= ACKS_MAX {
            self.send_acks(core, io);
        }
    }

    /// Sends the acknowledgments now if the head waits for one of them.
    pub(super) fn flush_acks(&mut self, core: &Core, io: &mut ChainIo<'_>) {
        if std::mem::take(&mut self.page_acks.is_urgent) && !self.acks.is_empty() {
            self.send_acks(core, io);
        }
    }

    fn send_acks(&mut self, core: &Core, io: &mut ChainIo<'_>) {
        self.acks_due = None;
        let entries = std::mem::take(&mut self.acks);
        let (id, epoch) = (self.id, self.state.config.epoch);
        if let Some(to) = self.state.config.before(core.me) {
            io.send(to, Acked { range: id, epoch, entries });
        }
    }

    /// Stores a write from the predecessor, and forwards it.
    pub(super) fn on_forward(
        &mut self,
        core: &mut Core,
        from: NodeId,
        forward: Forward,
        io: &mut ChainIo<'_>,
    ) {
        if !self.check_epoch(core, from, &forward.config, io)
            || self.state.config.before(core.me) != Some(from)
        {
            return;
        }
        let Forward { key, record, answers, .. } = forward;
        if let Some(record) = &record {
            self.store_newer(&key, record, io);
        }
        self.forward(core, key, record, answers, io);
    }

    pub(super) fn store_newer(&self, key: &Key, record: &Record, io: &mut ChainIo<'_>) -> bool {
        let newer = stamp_of(io.row(key).as_ref()) < Some(record.stamp);
        if newer {
            io.put(key, record.clone());
        }
        newer
    }

    pub(super) fn on_acked(
        &mut self,
        core: &mut Core,
        from: NodeId,
        acked: Acked,
        io: &mut ChainIo<'_>,
    ) {
        let config = &self.state.config;
        if acked.epoch != config.epoch || config.after(core.me) != Some(from) {
            return;
        }
        for (key, stamp) in acked.entries {
            if let Some(unacked) = self.unacked.get_mut(&key) {
                unacked.report_expirations(stamp, io);
                self.page_acks.is_urgent |= !unacked.claims.is_empty();
                let chosen = unacked.claims.extract_if(.., |(claimed, _)| Some(*claimed) <= stamp);
                if let Some((_, header)) = chosen.last()
                    && self.state.config.head() == Some(core.me)
                {
                    io.out.push(Effect::Claimed(key.clone(), header));
                }
            }
            if self.unacked.get(&key).is_some_and(|unacked| unacked.stamp <= stamp)
                && let Some(Unacked { stamp: Some(stamp), has_pages: true, .. }) =
                    self.unacked.remove(&key)
            {
                self.page_acks.is_urgent = true;
                if self.state.config.head() == Some(core.me) {
                    self.pages_acked(core, &key, stamp, io);
                }
            }
            self.acknowledge(core, key, stamp, io);
        }
        if self.unacked.is_empty() {
            self.unacked_check = None;
        }
    }

    /// After a reconfiguration, resends unacknowledged writes to the new successor. If this node
    /// has become the tail, they are now committed.
    pub(super) fn settle_unacked(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        self.parked.extend(self.held.take_all());
        self.acks.clear();
        self.acks_due = None;
        if self.state.config.since(core.me).is_none() {
            self.unacked.clear();
        } else if self.state.config.after(core.me).is_none() {
            for (key, mut unacked) in std::mem::take(&mut self.unacked) {
                unacked.report_expirations(unacked.stamp, io);
                self.send_answers(core, unacked.answers, io);
                self.acknowledge(core, key, unacked.stamp, io);
            }
        } else {
            self.resend(core, io.now.mono, io);
        }
        if self.unacked.is_empty() {
            self.unacked_check = None;
        }
    }

    /// Resends the writes that were sent at or before `until`, and restarts their timeouts.
    pub(super) fn resend(&mut self, core: &Core, until: Time, io: &mut ChainIo<'_>) {
        self.send_again(core, until, io);
        for unacked in self.unacked.values_mut().filter(|it| it.sent <= until) {
            unacked.sent = io.now.mono;
        }
        self.schedule_unacked_check(core);
    }

    pub(super) fn resend_writes(&self, core: &Core, node: NodeId, io: &mut ChainIo<'_>) {
        if self.state.config.after(core.me) == Some(node) {
            self.send_again(core, io.now.mono, io);
        }
    }

    fn send_again(&self, core: &Core, until: Time, io: &mut ChainIo<'_>) {
        let Some(to) = self.state.config.after(core.me) else { return };
        for (key, unacked) in self.unacked.iter().filter(|(_, it)| it.sent <= until) {
            let record = io.row(key);
            let (config, answers) = (self.state.config.clone(), unacked.answers.clone());
            io.send(to, Forward { range: self.id, config, key: key.clone(), record, answers });
        }
    }

    fn schedule_unacked_check(&mut self, core: &Core) {
        let oldest = self.unacked.values().map(|unacked| unacked.sent).min();
        self.unacked_check = oldest.map(|sent| sent + self.timeout(core));
    }

    pub(super) fn wake_writes(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        let (expired, rest): (VecDeque<_>, _) =
            std::mem::take(&mut self.parked).into_iter().partition(|it| it.hold.deadline <= now);
        self.parked = rest;
        expired.into_iter().for_each(|parked| parked.refuse(Reason::NoQuorum, io));
        self.held.expire(io);
        if self.acks_due.is_some_and(|due| due <= now) {
            self.send_acks(core, io);
        }
        if self.unacked_check.is_some_and(|at| at <= now) {
            self.schedule_unacked_check(core);
            if self.unacked_check.is_some_and(|at| at <= now) {
                // A later member has failed, or messages were lost.
                self.unacked_check = Some(now + self.timeout(core));
                self.start_survey(core, io);
            }
        }
    }
}
