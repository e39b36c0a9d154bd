//! Chain reads: the tail answers after another replica has confirmed its epoch.
//!
//! A tail that was paused or partitioned may have been replaced without knowing it. A
//! reconfiguration is chosen once two of the range's three replicas have accepted it. So the tail
//! asks one other replica. If neither that replica nor the tail's own acceptor has accepted a later
//! configuration, none was chosen at that moment, and the tail holds the newest state that any
//! client can have seen. The request is sent after the read arrives, and one request covers all
//! reads that are waiting.
//!
//! If the response is late, the tail also asks the next replica. Either response counts, because a
//! link may be slower than the retry interval.
//!
//! While the range is joint, the tail asks all other replicas, and needs a joint quorum with itself.
//!
//! The confirmation ignores promises. A promise without an accept chooses nothing, and a restarted
//! replica counts as having promised every round up to its ceiling.
//!
//! The same confirmation guards scans, and the answers to writes in a chain of one member. A scan
//! asks all replicas, and only the tail responds. If the scan repeats its request, the other
//! replicas conclude that the tail is silent, and survey the chain.

use super::{ChainIo, Core, RangeChain, config_register::RegisterOp, write::Parked};
use crate::{
    command::Context,
    effect::Effect,
    message::{
        Answer, Message, Outcome, Reason, RpcId,
        chain::{Confirm, Confirmed},
    },
    ring::NodeId,
    time::Time,
};
use std::{collections::VecDeque, time::Duration};

/// How long a single-member chain delays a write's answer while it waits for another replica to
/// confirm its epoch, in request timeouts.
const ANSWER_TIMEOUTS: u32 = 20;

/// How long a key scan waits for the epoch to be confirmed, in request timeouts. It then retries.
const LISTING_TIMEOUTS: u32 = 5;

/// Limit on waiting scan requests per range. Further ones are dropped, and the scan retries.
const LISTINGS_MAX: usize = 256;

/// The request timeout divided by this is how long the tail waits before it asks another replica.
const RETRY_DIVISOR: u32 = 2;

/// Reads that wait for a confirmation of the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reads {
    waiting: VecDeque<Unconfirmed>,
    confirmation: Option<Confirmation>,
    /// The replica to ask for a confirmation: an index into the others, modulo their number.
    candidate: usize,
    /// Confirmation requests that timed out since the last response.
    failed: usize,
    not_before: Time,
    /// Recent scan requests that this node ignored because it is not the tail.
    left_to_tail: VecDeque<(NodeId, RpcId)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Unconfirmed {
    Read(Parked),
    Answer { answer: Answer, deadline: Time },
    Listing { from: NodeId, request: Message, deadline: Time },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Confirmation {
    rpc: RpcId,
    /// When to ask the next replica.
    until: Time,
    covers: VecDeque<Unconfirmed>,
    /// The replicas that have confirmed, while they are no quorum.
    confirmed: Vec<NodeId>,
}

impl Unconfirmed {
    fn deadline(&self) -> Time {
        match self {
            Unconfirmed::Read(parked) => parked.hold.deadline,
            Unconfirmed::Answer { deadline, .. } | Unconfirmed::Listing { deadline, .. } => {
                *deadline
            }
        }
    }
}

impl Reads {
    pub(super) fn push(&mut self, read: Parked) {
        self.waiting.push_back(Unconfirmed::Read(read));
    }

    pub(super) fn push_answer(&mut self, timeout: Duration, answer: Answer, now: Time) {
        let deadline = now + timeout * ANSWER_TIMEOUTS;
        self.waiting.push_back(Unconfirmed::Answer { answer, deadline });
    }

    fn push_listing(&mut self, from: NodeId, request: Message, deadline: Time) {
        let same = |it: &Unconfirmed| {
            matches!(it, Unconfirmed::Listing { from: sender, request: queued, .. }
            if *sender == from && *queued == request)
        };
        let covers = self.confirmation.iter().flat_map(|confirmation| &confirmation.covers);
        let listing = |it: &&Unconfirmed| matches!(it, Unconfirmed::Listing { .. });
        if self.waiting.iter().chain(covers.clone()).any(same)
            || self.waiting.iter().chain(covers).filter(listing).count() >= LISTINGS_MAX
        {
            return;
        }
        self.waiting.push_back(Unconfirmed::Listing { from, request, deadline });
    }

    /// Remembers a scan request that is meant for the tail. Returns whether it was seen before.
    fn is_repeated(&mut self, from: NodeId, rpc: RpcId) -> bool {
        if self.left_to_tail.contains(&(from, rpc)) {
            return true;
        }
        if self.left_to_tail.len() >= LISTINGS_MAX {
            self.left_to_tail.pop_front();
        }
        self.left_to_tail.push_back((from, rpc));
        false
    }

    /// Whether every other replica has timed out when asked to confirm the epoch.
    pub(super) fn is_failing(&self, replicas: usize) -> bool {
        self.failed + 1 >= replicas.max(2)
    }

    /// Discards the confirmations so far, because they are from other quorums.
    pub(super) fn restart_confirmation(&mut self) {
        self.failed = 0;
        if let Some(mut confirmation) = self.confirmation.take() {
            confirmation.covers.append(&mut self.waiting);
            self.waiting = confirmation.covers;
        }
    }

    /// Empties the queue and returns its reads. Write answers and scans are dropped; senders retry.
    pub(super) fn take(&mut self) -> Vec<Parked> {
        let confirmation =
            self.confirmation.take().into_iter().flat_map(|confirmation| confirmation.covers);
        let all = confirmation.chain(std::mem::take(&mut self.waiting));
        all.filter_map(|waiting| match waiting {
            Unconfirmed::Read(parked) => Some(parked),
            Unconfirmed::Answer { .. } | Unconfirmed::Listing { .. } => None,
        })
        .collect()
    }

    pub(super) fn next_wake(&self) -> Option<Time> {
        let request = match &self.confirmation {
            Some(confirmation) => Some(confirmation.until),
            None if self.waiting.is_empty() => None,
            None => Some(self.not_before),
        };
        let deadline = self.waiting.iter().map(Unconfirmed::deadline).min();
        request.into_iter().chain(deadline).min()
    }
}

impl RangeChain {
    /// Handles a scan's request. Only the tail holds exactly the committed rows.
    pub(super) fn on_listing(
        &mut self,
        core: &mut Core,
        from: NodeId,
        (rpc, request): (RpcId, Message),
        io: &mut ChainIo<'_>,
    ) {
        if self.serves(core) && self.state.config.tail() == Some(core.me) {
            let deadline = io.now.mono + self.timeout(core) * LISTING_TIMEOUTS;
            self.reads.push_listing(from, request, deadline);
        } else if self.reads.is_repeated(from, rpc) {
            self.start_survey(core, io);
        }
    }

    /// Requests a confirmation for all waiting reads, unless a request is already in flight.
    pub(super) fn flush_reads(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        if self.reads.confirmation.is_some() || self.reads.waiting.is_empty() && !self.is_isolated()
        {
            return;
        }
        if self.state.config.tail() != Some(core.me)
            || now < self.reads.not_before
            || !self.serves(core)
        {
            return;
        }
        if self.is_sealed() {
            self.reads.not_before = now + self.timeout(core) / 2;
            return self.start_register_op(core, RegisterOp::Settle, io);
        }
        if self.replicas.len() == 1 {
            let all = std::mem::take(&mut self.reads.waiting);
            return all.into_iter().for_each(|waiting| self.answer(core, waiting, io));
        }
        let covers = std::mem::take(&mut self.reads.waiting);
        self.reads.confirmation =
            Some(Confirmation { rpc: core.next_rpc(), until: now, covers, confirmed: Vec::new() });
        self.send_confirm(core, io);
    }

    /// Whether requests are waiting and no replica confirms the epoch. The only member of a chain
    /// then accepts no writes, and must keep asking in order to notice when a replica is back.
    fn is_isolated(&self) -> bool {
        !self.parked.is_empty() && self.reads.is_failing(self.replicas.len())
    }

    fn send_confirm(&mut self, core: &Core, io: &mut ChainIo<'_>) {
        let timeout = self.timeout(core);
        let Some(confirmation) = &mut self.reads.confirmation else { return };
        confirmation.until = io.now.mono + timeout / RETRY_DIVISOR;
        let (config, rpc) = (self.state.config.clone(), confirmation.rpc);
        for to in self.confirmers(core) {
            io.send(to, Confirm { range: self.id, config: config.clone(), rpc });
        }
    }

    fn confirmers(&self, core: &Core) -> impl Iterator<Item = NodeId> {
        let others = self.replicas.iter().copied().filter(|node| *node != core.me);
        let chosen = self.reads.candidate % self.replicas.len().saturating_sub(1).max(1);
        let asks_all = !self.entry.joint().is_empty();
        others.enumerate().filter(move |(at, _)| asks_all || *at == chosen).map(|(_, node)| node)
    }

    pub(super) fn resend_confirm(&self, core: &Core, node: NodeId, io: &mut ChainIo<'_>) {
        let confirmation = self
            .reads
            .confirmation
            .as_ref()
            .filter(|_| self.confirmers(core).any(|asked| asked == node));
        if let Some(Confirmation { rpc, .. }) = confirmation {
            let (config, rpc) = (self.state.config.clone(), *rpc);
            io.send(node, Confirm { range: self.id, config, rpc });
        }
    }

    /// Confirms a tail's epoch, unless this node has accepted a later configuration.
    pub(super) fn on_confirm(
        &mut self,
        core: &mut Core,
        from: NodeId,
        request: &Confirm,
        io: &mut ChainIo<'_>,
    ) {
        if !core.votes() || !self.check_epoch(core, from, &request.config, io) {
            return;
        }
        if self.is_sealed() {
            return self.start_register_op(core, RegisterOp::Settle, io);
        }
        let epoch = self.state.config.epoch;
        io.send(from, Confirmed { range: self.id, epoch, rpc: request.rpc });
    }

    pub(super) fn on_confirmed(
        &mut self,
        core: &mut Core,
        from: NodeId,
        body: &Confirmed,
        io: &mut ChainIo<'_>,
    ) {
        let (other, quorum) =
            (from != core.me && self.replicas.contains(&from), self.entry.majority());
        let matches = |confirmation: &mut Confirmation| {
            let is_new =
                other && confirmation.rpc == body.rpc && !confirmation.confirmed.contains(&from);
            let is_enough =
                quorum.is_met_by(confirmation.confirmed.iter().copied().chain([core.me, from]));
            if is_new && !is_enough {
                confirmation.confirmed.push(from);
            }
            is_new && is_enough
        };
        let Some(confirmation) = self.reads.confirmation.take_if(matches) else { return };
        let isolated = self.reads.is_failing(self.replicas.len());
        self.reads.failed = 0;
        let is_current = self.serves(core)
            && body.epoch == self.state.config.epoch
            && self.state.config.tail() == Some(core.me)
            && !self.is_sealed();
        if is_current {
            confirmation.covers.into_iter().for_each(|waiting| self.answer(core, waiting, io));
        } else {
            self.requeue(confirmation.covers);
        }
        if isolated {
            self.release(core, io);
        }
    }

    fn requeue(&mut self, mut covers: VecDeque<Unconfirmed>) {
        covers.append(&mut self.reads.waiting);
        self.reads.waiting = covers;
    }

    /// Answers from the local rows. The epoch must have been confirmed.
    fn answer(&mut self, core: &mut Core, waiting: Unconfirmed, io: &mut ChainIo<'_>) {
        let parked = match waiting {
            Unconfirmed::Answer { answer, .. } => return io.send(answer.op.router, answer),
            Unconfirmed::Listing { from: to, request, .. } => {
                return io.out.push(Effect::List { to, request });
            }
            Unconfirmed::Read(parked) => parked,
        };
        let request = &parked.request;
        let stored = io.row(&request.key);
        let stamp = stored.as_ref().map(|record| record.stamp).unwrap_or_default();
        let mut context = Context { version: stamp.version, ..core.settings.context(io.now) };
        if request.attempt > 1 {
            context.entities = context.entities.in_doubt();
        }
        let datum = stored.as_ref().map(|record| &record.datum);
        let applied = core.pages.apply((&request.key, &request.command), (stamp, datum), context);
        let applied = applied.unwrap_or_else(Into::into);
        if applied.reply.is_unsupported() {
            return parked.refuse(Reason::Unsupported, io);
        }
        if applied.next.is_none() {
            let outcome = Outcome::Done { reply: applied.reply, recorded: false };
            let (op, attempt) = (request.op, request.attempt);
            return io.send(op.router, Answer { op, attempt, outcome });
        }
        // The value has expired. Its tombstone must be written before the client gets a reply.
        match self.state.config.head() {
            Some(head) if head != core.me => io.send(head, parked.forwarded(io.now.mono)),
            _ => self.apply_at_head(core, parked, io),
        }
    }

    pub(super) fn wake_reads(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        let mut expired = VecDeque::new();
        let covers = self.reads.confirmation.as_mut().map(|confirmation| &mut confirmation.covers);
        for waiting in covers.into_iter().chain([&mut self.reads.waiting]) {
            let (late, rest): (VecDeque<_>, _) =
                std::mem::take(waiting).into_iter().partition(|it| it.deadline() <= now);
            *waiting = rest;
            expired.extend(late);
        }
        for waiting in expired {
            if let Unconfirmed::Read(parked) = waiting {
                parked.refuse(Reason::NoQuorum, io);
            }
        }
        if let Some(confirmation) =
            self.reads.confirmation.take_if(|confirmation| confirmation.until <= now)
        {
            self.reads.candidate += 1;
            self.reads.failed += 1;
            if self.is_sealed() || confirmation.covers.is_empty() && !self.is_isolated() {
                // Stop asking: this node has accepted a later configuration, or no read is waiting.
                self.requeue(confirmation.covers);
            } else {
                self.reads.confirmation = Some(confirmation);
                self.send_confirm(core, io);
            }
        }
        self.flush_reads(core, io);
    }
}
