//! CASPaxos proposer: the coordinator of one key. It queues the key's requests, applies them
//! (`batch`), and proposes the new state to the replicas (`rounds`).
//!
//! A node *owns* a key once a quorum has promised its ballot. The owner writes in one round trip,
//! by sending each new state under that ballot with a higher version.
//!
//! A new owner often needs only one round trip too, with a conditional accept (`conditional`).
//!
//! A round serves the requests that are waiting when it starts, and proposes only the final state.
//! Reads in the batch see the intermediate states, and are answered once the final state is chosen.
//!
//! Requests that change nothing (reads, failed conditions) query the replicas. If a write quorum
//! holds the same stamp, that state is chosen, and answers them. Otherwise the state is written
//! back first. A [thrifty](Proposer::set_thrifty) proposer queries only a write quorum at first,
//! and the other replicas if that quorum does not agree within [`last_replica_wait`].
//!
//! ```text
//!            reads, nothing changes          writes, owned
//!   Idle ──────────────────────► Querying   Idle ─────────► Accepting ──► Idle (chosen)
//!     │ writes, not owned           │ no agreement              │ refused, timeout
//!     ▼                             ▼                           ▼
//!   Beginning ──► Preparing ◄───────┴───────────────────── Backing off
//!     └─────────► Conditional ──► Accepting, or Beginning again
//! ```
//!
//! A refusal or a timeout ends ownership, so a stamp is never used for two different states. Time
//! decides only when to retry.
//!
//! Caveat: a request that was part of a failed accept may still be chosen. If no later round
//! settles it before its deadline, its outcome is unknown.

mod batch;
mod conditional;
mod rounds;
mod tally;
mod unreported;

use crate::{
    effect::{Effect, Effects, Note, RoundKind},
    message::{Answer, Message, Outcome, Reason, Request, RpcId},
    overload::{hold::Hold, proximity::Proximity, round_trip::RoundTrip},
    pages::PageAccess,
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
        dedup::Watermarks,
    },
    ring::{NodeId, quorum::Quorum},
    time::{Now, Time},
};
use simpledynamo_data::entity::EntityTypes;
use std::{collections::VecDeque, time::Duration};

use batch::allows_dry_run;
pub(crate) use batch::{ROUND_STEPS_MAX, StateBuilder};
use rounds::Phase;
use tally::VoteTally;
use unreported::UnreportedExpirations;

/// Limit on waiting requests per key. A key with this many is stuck, so further ones are refused.
pub const QUEUE_MAX: usize = 4_096;

/// The minimum of [`last_replica_wait`].
pub const LAST_REPLICA_WAIT: Duration = Duration::from_millis(10);

/// How long a round waits for the last replica after the others have disagreed or refused. A live
/// replica normally responds within this time, and a dead one should not cost a full timeout.
#[must_use]
pub fn last_replica_wait(round_trip: RoundTrip) -> Duration {
    LAST_REPLICA_WAIT.max(round_trip.0 * 5 / 4)
}

/// The initial limit of the random backoff. It doubles with each recent failed round.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(2);

pub const BACKOFF_MAX: Duration = Duration::from_millis(64);

/// On slow links the limit is a number of round trips instead, which doubles this often. A rival
/// needs two round trips to finish a write.
const ROUND_TRIP_DOUBLINGS: u32 = 3;

/// The count of failed rounds at which the backoff reaches its maximum.
const FAILURES_MAX: u32 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    pub me: NodeId,
    /// The key's preference list.
    pub replicas: Vec<NodeId>,
    /// The number of promises needed to own a ballot. Read and write quorums must overlap.
    pub read_quorum: usize,
    /// The number of votes needed to choose a state. Must be more than half of the replicas.
    pub write_quorum: usize,
    pub round_timeout: Duration,
    /// The largest value that a command may produce.
    pub value_bytes_max: usize,
    pub entities: EntityTypes,
    /// Set if several nodes usually propose at the same time. A refused coordinator then always
    /// backs off. Otherwise it retries immediately after a first refused accept.
    pub contended: bool,
}

impl Config {
    fn read_quorum<'a>(&'a self, joint: &'a [NodeId]) -> Quorum<'a> {
        Quorum::new(&self.replicas, self.read_quorum).joint(joint)
    }

    fn write_quorum<'a>(&'a self, joint: &'a [NodeId]) -> Quorum<'a> {
        Quorum::new(&self.replicas, self.write_quorum).joint(joint)
    }
}

/// What a proposer knows about its key. The node caches it for the key's next proposer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CachedState {
    /// The ballot under which this node may write, if any.
    pub owned: Option<Ballot>,
    /// The last state seen to be chosen or, while the key is owned, the state to build on.
    pub record: Option<Record>,
    /// Whether a write quorum is known to hold `record`.
    pub chosen: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueuedRequest {
    request: Request,
    hold: Hold,
    /// The request was part of an abandoned accept. A write may thus have been applied.
    proposed: bool,
    /// The request needs a write, so a query cannot answer it.
    changes: bool,
    /// The command can write, but would not change the local replica's record.
    is_likely_no_op: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    key: Key,
    config: Config,
    /// The second list of the joint quorums, while the key's range has one.
    joint: Vec<NodeId>,
    cache: CachedState,
    queue: VecDeque<QueuedRequest>,
    phase: Phase,
    /// When the current phase times out. Meaningless while idle.
    until: Time,
    max_round: u64,
    /// Recent failed rounds. Each successful round subtracts one.
    failures: u32,
    /// Whether a quorum has answered the last round, and a higher ballot has won it.
    is_outbid: bool,
    round_trip: RoundTrip,
    proximity: Proximity,
    thrifty: bool,
    may_skip_prepare: bool,
    watermarks: Watermarks,
    pages: PageAccess,
    unreported: UnreportedExpirations,
    rpc: RpcId,
    seed: u64,
}

impl Proposer {
    /// Creates the proposer of `key`. `rpc` is its first RPC id, whose pair of incarnation and
    /// caller id must be new. `seed` drives the random backoff.
    #[must_use]
    pub fn new(key: Key, config: Config, cache: CachedState, rpc: RpcId, seed: u64) -> Proposer {
        Proposer {
            key,
            config,
            joint: Vec::new(),
            cache,
            queue: VecDeque::new(),
            phase: Phase::Idle,
            until: Time::default(),
            max_round: 0,
            failures: 0,
            is_outbid: false,
            round_trip: RoundTrip::default(),
            proximity: Proximity::default(),
            thrifty: false,
            may_skip_prepare: false,
            watermarks: Watermarks::default(),
            pages: PageAccess::default(),
            unreported: UnreportedExpirations::default(),
            rpc,
            seed: seed | 1,
        }
    }

    #[must_use]
    pub fn with_pages(self, pages: PageAccess) -> Proposer {
        Proposer { pages, ..self }
    }

    #[must_use]
    pub fn with_joint(self, joint: Vec<NodeId>) -> Proposer {
        Proposer { joint, ..self }
    }

    /// Switches to the quorums of a newer ring map. A round and a ballot belong to one set of
    /// quorums, so both are dropped, and the requests start again with the same operation ids. If
    /// this node is no replica any more, it answers them, and their routers try another node.
    pub fn reconfigure(&mut self, now: Now, config: Config, joint: Vec<NodeId>, out: &mut Effects) {
        self.abandon_round(out);
        (self.config, self.joint, self.cache) = (config, joint, CachedState::default());
        if !self.config.replicas.contains(&self.config.me) {
            for waiting in std::mem::take(&mut self.queue) {
                answer(&waiting, waiting.unfinished(Reason::NotReplica), out);
            }
        }
        self.advance(now, out);
    }

    /// Queues a client's request, and starts a round if none is in progress.
    pub fn request(&mut self, now: Now, request: Request, out: &mut Effects) {
        self.enqueue(now, request, false, out);
    }

    /// Like [`Proposer::request`], but allocates no ballot for a command that would not change the
    /// record that `local` returns. That record is only a hint, and may be out of date: a query
    /// decides the reply.
    pub fn request_with_hint(
        &mut self,
        now: Now,
        request: Request,
        local: impl FnOnce(&Key) -> Option<Record>,
        out: &mut Effects,
    ) {
        let is_likely_no_op = self.cache.owned.is_none()
            && matches!(self.phase, Phase::Idle | Phase::Querying { .. })
            && allows_dry_run(&request.command)
            && self.is_no_op(now, &request, local(&self.key).as_ref());
        self.enqueue(now, request, is_likely_no_op, out);
    }

    fn enqueue(&mut self, now: Now, request: Request, is_likely_no_op: bool, out: &mut Effects) {
        let hold = Hold::new(now.mono, &request);
        let mut waiting =
            QueuedRequest { request, hold, proposed: false, changes: false, is_likely_no_op };
        if waiting.request.expires < now.steady {
            return answer(&waiting, Outcome::NotProposed(Reason::Stale), out);
        }
        if !self.config.replicas.contains(&self.config.me) {
            return answer(&waiting, Outcome::NotProposed(Reason::NotReplica), out);
        }
        if self.queue.len() >= QUEUE_MAX {
            return answer(&waiting, Outcome::NotProposed(Reason::Overloaded), out);
        }
        if self.is_outbid && matches!(self.phase, Phase::BackingOff) {
            waiting.report(now.mono, self.until, out);
        }
        self.queue.push_back(waiting);
        self.advance(now, out);
    }

    pub fn message(&mut self, now: Now, from: NodeId, message: Message, out: &mut Effects) {
        match message {
            Message::Promise(promise) => self.on_promise(now, from, promise, out),
            Message::Accepted(accepted) => self.on_accepted(now, from, accepted.stamp, out),
            Message::Refused(refused) => self.on_refused(now, from, &refused, out),
            Message::Differs(differs) => self.on_differs(now, from, &differs, out),
            Message::State(state) => self.on_state(now, from, state, out),
            Message::NoVote(no_vote) => self.on_no_vote(now, from, &no_vote, out),
            Message::Request(request) => self.request(now, request, out),
            _ => {}
        }
    }

    /// Whether [`Proposer::message`] may use the time; if not, the caller need not read the clock.
    /// An `Accepted` needs the time only if another round follows.
    #[must_use]
    pub fn needs_time(&self, message: &Message) -> bool {
        !matches!(message, Message::Accepted(_))
            || !self.queue.is_empty()
            || matches!(self.phase, Phase::Conditional(_))
    }

    /// Sets whether queries go to only a quorum at first. Enable this while no voter is suspected:
    /// an unresponsive replica delays a read by [`last_replica_wait`].
    pub fn set_thrifty(&mut self, thrifty: bool) {
        self.thrifty = thrifty;
    }

    /// Sets the round trip to the slowest voter, which time-outs and backoffs follow.
    pub fn set_round_trip(&mut self, round_trip: RoundTrip) {
        self.round_trip = round_trip;
    }

    /// Sets the ranks by which a thrifty query chooses its quorum.
    pub fn set_proximity(&mut self, proximity: Proximity) {
        self.proximity = proximity;
    }

    fn round_timeout(&self) -> Duration {
        self.round_trip.patience(self.config.round_timeout)
    }

    fn last_replica_wait(&self) -> Duration {
        last_replica_wait(self.round_trip)
    }

    /// Sets each router's watermark: the sequence number below which its operations have ended. New
    /// states drop the results of those operations from their deduplication tables.
    pub fn set_watermarks(&mut self, watermarks: Watermarks) {
        self.watermarks = watermarks;
    }

    /// Discards the votes of `node`, which has lost its store, from the current round. Call this
    /// **before sending `node` a `Welcome`**, and deliver none of its earlier responses afterwards.
    ///
    /// The node relearns from the other two replicas what was chosen with its forgotten votes. If
    /// such a vote still counted after they have responded, it could choose a state that neither of
    /// them showed to the node.
    pub fn forget(&mut self, node: NodeId) {
        self.forget_votes(node);
    }

    /// Handles timeouts. Call at or after [`Proposer::next_wake`]. Extra calls are harmless.
    pub fn wake(&mut self, now: Now, out: &mut Effects) {
        if matches!(self.phase, Phase::Idle) || now.mono < self.until {
            return;
        }
        self.timed_out(now, out);
    }

    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        (!matches!(self.phase, Phase::Idle)).then_some(self.until)
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.queue.is_empty()
    }

    /// Whether a running round may end with an [`Effect::Expired`].
    #[must_use]
    pub fn awaits_expirations(&self) -> bool {
        !self.unreported.is_empty() && !self.is_idle()
    }

    /// Whether this node is the key's usual coordinator.
    #[must_use]
    pub fn is_first_replica(&self) -> bool {
        self.config.replicas.first() == Some(&self.config.me)
    }

    /// The number of requests that are queued or in the current round.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.queue.len()
            + match &self.phase {
                Phase::Accepting { served, .. } => served.len(),
                Phase::Conditional(round) => round.served.len(),
                Phase::Querying { batch, .. } => batch.len(),
                Phase::Idle | Phase::Beginning | Phase::Preparing { .. } | Phase::BackingOff => 0,
            }
    }

    /// The size of the value that the proposer keeps between rounds.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.cache.record.as_ref().map_or(0, |record| record.datum.size() + record.new_page_bytes())
    }

    #[must_use]
    pub fn into_cached(self) -> CachedState {
        self.cache
    }

    /// Starts the next round, if the proposer is idle and requests are waiting.
    fn advance(&mut self, now: Now, out: &mut Effects) {
        if !matches!(self.phase, Phase::Idle) {
            return;
        }
        self.expire(now, out);
        if self.queue.is_empty() {
            return;
        }
        if self.cache.owned.is_some() {
            self.write_or_confirm(now, out);
        } else if self.queue.front().is_some_and(QueuedRequest::may_query) {
            self.start_query(now, out);
        } else {
            self.start_ballot(now, out);
        }
    }

    /// Reports the waiting requests to their routers, after a completed round.
    fn report_held(&mut self, now: Time, next_round: Time, out: &mut Effects) {
        self.queue.iter_mut().for_each(|waiting| waiting.report(now, next_round, out));
    }

    fn expire(&mut self, now: Now, out: &mut Effects) {
        // The monotonic clock stops while the host is suspended, but the steady clock does not.
        let is_over =
            |it: &QueuedRequest| it.hold.deadline <= now.mono || it.request.expires < now.steady;
        if !self.queue.iter().any(is_over) {
            return;
        }
        let (expired, rest) =
            std::mem::take(&mut self.queue).into_iter().partition::<VecDeque<_>, _>(is_over);
        self.queue = rest;
        for waiting in &expired {
            answer(waiting, waiting.unfinished(waiting.hold.refusal(now.mono)), out);
        }
    }

    /// Puts a batch back at the front of the queue, in its original order.
    fn requeue(&mut self, batch: impl DoubleEndedIterator<Item = QueuedRequest>) {
        for waiting in batch.rev() {
            self.queue.push_front(waiting);
        }
    }

    /// Enters a phase that times out at `until`, or at the first deadline of a waiting request. The
    /// accept phases ignore those deadlines.
    fn enter(&mut self, phase: Phase, until: Time) {
        let batch = match &phase {
            Phase::Accepting { .. } | Phase::Conditional(_) => None,
            Phase::Querying { batch, .. } => Some(batch.as_slice()),
            Phase::Idle | Phase::Beginning | Phase::Preparing { .. } | Phase::BackingOff => {
                Some([].as_slice())
            }
        };
        let deadline = batch
            .into_iter()
            .flat_map(|batch| batch.iter().chain(&self.queue))
            .map(|waiting| waiting.hold.deadline)
            .min();
        self.until = deadline.map_or(until, |deadline| until.min(deadline));
        self.phase = phase;
    }

    fn tally(&self) -> VoteTally {
        VoteTally::new(self.voters().count())
    }

    /// The nodes whose votes on the key count.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.config.write_quorum(&self.joint).members()
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        self.voters().filter(|node| *node != self.config.me)
    }

    /// Draws a random pause, whose limit doubles with each recent failed round. Xorshift suffices,
    /// because the pauses of competing coordinators only need to differ.
    fn backoff(&mut self) -> Duration {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        let most =
            BACKOFF_FIRST.saturating_mul(1 << self.failures.min(FAILURES_MAX)).min(BACKOFF_MAX);
        let most = most.max(self.round_trip.0 * (1 << self.failures.min(ROUND_TRIP_DOUBLINGS)));
        let micros = u64::try_from(most.as_micros()).unwrap_or(1).max(1);
        Duration::from_micros(1 + self.seed % micros)
    }

    fn note_round<'a>(
        kind: RoundKind,
        stamp: Stamp,
        mut batch: impl Iterator<Item = &'a QueuedRequest>,
        out: &mut Effects,
    ) {
        let name = |waiting: &QueuedRequest| (waiting.request.op, waiting.request.attempt);
        let lead = batch.next().map(name);
        out.push(Effect::Note(Note::Round { kind, stamp, lead }));
        out.extend(batch.map(|waiting| {
            let (op, attempt) = name(waiting);
            Effect::Note(Note::Serves { op, attempt })
        }));
    }

    fn send(&self, to: NodeId, message: impl Into<Message>, out: &mut Effects) {
        out.push(Effect::Send { to, message: message.into() });
    }
}

impl QueuedRequest {
    fn report(&mut self, now: Time, next_round: Time, out: &mut Effects) {
        if let Some(holding) = self.hold.renew(&self.request, now, next_round) {
            out.push(Effect::Send { to: holding.op.router, message: holding.into() });
        }
    }

    /// The outcome of a request that the proposer gives up.
    fn unfinished(&self, reason: Reason) -> Outcome {
        let may_be_applied = self.proposed && !self.request.command.is_read();
        if may_be_applied { Outcome::Unknown } else { Outcome::NotProposed(reason) }
    }

    /// Whether a query can answer the request, as far as is known.
    fn may_query(&self) -> bool {
        (self.is_likely_no_op || self.request.command.is_read()) && !self.changes
    }
}

fn answer(waiting: &QueuedRequest, outcome: Outcome, out: &mut Effects) {
    let Request { op, attempt, .. } = waiting.request;
    out.push(Effect::Send { to: op.router, message: Answer { op, attempt, outcome }.into() });
}
