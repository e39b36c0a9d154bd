//! The proposer of CASPaxos: decides for the coordinator of one key. It keeps the key's requests in
//! order, applies them (`fold`), and proposes the new state to the replicas (`rounds`).
//!
//! A node *owns* a key after a quorum has promised its ballot. While it does, a write is one round
//! trip: the proposer sends the new state under its ballot, with the next version.
//!
//! All requests that wait when a round starts are folded into it. Several writes become one
//! version. Reads between them are answered from the states in between, once the last state is
//! chosen.
//!
//! Requests that change nothing (reads, failed conditions) ask the replicas what they hold. If a
//! write quorum holds one stamp, that state is chosen, and it is the answer. Otherwise the state is
//! written back first. While no node is suspected ([`Proposer::be_thrifty`]), the proposer asks
//! only a write quorum at first, and the others if these do not agree within [`LAST_REPLICA_WAIT`].
//!
//! ```text
//!            reads, nothing changes          writes, owned
//!   Idle ──────────────────────► Querying   Idle ─────────► Accepting ──► Idle (chosen)
//!     │ writes, not owned           │ no agreement              │ refused, silent
//!     ▼                             ▼                           ▼
//!   Beginning ──► Preparing ◄───────┴───────────────────── Backing off
//! ```
//!
//! Any refusal or silence gives the ballot up. If an accept was refused and no round was lost
//! lately, the next round follows without a pause, see [`Config::contended`]. A (ballot, version)
//! is never used for a second content. Time only decides when to try again.
//!
//! Caveat: a request stays *proposed* if it was part of an accept that found no quorum. If no later
//! round settles it before its patience ends, its outcome is unknown, and the client is told so.

mod fold;
mod rounds;
mod tally;

use crate::{
    effect::{Effect, Effects, Note, RoundKind},
    message::{Answer, Ask, Message, Outcome, Reason, Request},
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

pub(crate) use fold::Fold;
use rounds::Phase;
use tally::Tally;

/// Requests that may wait at one key. Further ones are refused: a key that slow is stuck.
pub const QUEUE_MAX: usize = 4_096;

/// How long a round waits for the last replica once it cannot end without it. A replica that is
/// only late answers well within this time. A dead one costs it once.
pub const LAST_REPLICA_WAIT: Duration = Duration::from_millis(10);

/// The longest first back-off. It doubles for each lost round that was not followed by a successful
/// one, up to [`BACKOFF_MAX`].
pub const BACKOFF_FIRST: Duration = Duration::from_millis(2);

/// The longest back-off.
pub const BACKOFF_MAX: Duration = Duration::from_millis(64);

/// Lost rounds that are counted at most. So many lead to the longest back-off.
const LOST_MAX: u32 = 5;

/// The settings of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// The coordinating node.
    pub me: NodeId,
    /// The key's preference list.
    pub replicas: Vec<NodeId>,
    /// Promises that make a ballot owned. Together with `write_quorum` more than the number of
    /// replicas.
    pub read_quorum: usize,
    /// Replicas that make a state chosen. More than half of them.
    pub write_quorum: usize,
    /// Silence after which a round is given up.
    pub round_timeout: Duration,
    /// The largest value that a command may make, bytes.
    pub value_bytes_max: usize,
    /// The types of entities that the node knows.
    pub entities: EntityTypes,
    /// True if several nodes usually propose at the same time: then a coordinator that is refused
    /// pauses. Otherwise a first refusal only means that the key was taken over once.
    pub contended: bool,
}

impl Config {
    fn read_quorum(&self) -> Quorum<'_> {
        Quorum::new(&self.replicas, self.read_quorum)
    }

    fn write_quorum(&self) -> Quorum<'_> {
        Quorum::new(&self.replicas, self.write_quorum)
    }
}

/// What a coordinator knows of its key, worth keeping after it has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Known {
    /// The ballot under which this node may write, if any.
    pub owned: Option<Ballot>,
    /// The state last seen chosen, or, while owned, the state to build on.
    pub record: Option<Record>,
    /// Whether the state is known to be held by a write quorum.
    pub chosen: bool,
}

/// A request in the queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    request: Request,
    deadline: Time,
    /// It was part of an accept, so it may have been applied.
    proposed: bool,
    /// It would change something, so a query cannot answer it.
    changes: bool,
}

/// The coordinator of one key at one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    key: Key,
    config: Config,
    known: Known,
    queue: VecDeque<Waiting>,
    phase: Phase,
    /// When the phase is given up. Has no meaning while idle.
    until: Time,
    /// No round that was met is larger.
    above: u64,
    /// Rounds lost lately. Each successful round takes one off.
    lost: u32,
    /// Queries ask a quorum first, not all replicas.
    thrifty: bool,
    watermarks: Watermarks,
    ask: Ask,
    seed: u64,
}

impl Proposer {
    /// A coordinator that starts from what the node still knows (`known`). `ask` names its
    /// questions: its (incarnation, asker) must never have been used before. `seed` is for the
    /// random back-off.
    #[must_use]
    pub fn new(key: Key, config: Config, known: Known, ask: Ask, seed: u64) -> Proposer {
        Proposer {
            key,
            config,
            known,
            queue: VecDeque::new(),
            phase: Phase::Idle,
            until: Time::default(),
            above: 0,
            lost: 0,
            thrifty: false,
            watermarks: Watermarks::default(),
            ask,
            seed: seed | 1,
        }
    }

    /// Takes a client's operation.
    pub fn request(&mut self, now: Now, request: Request, out: &mut Effects) {
        let deadline = now.mono + Duration::from_millis(u64::from(request.patience));
        let waiting = Waiting { request, deadline, proposed: false, changes: false };
        if waiting.request.expires < now.steady {
            return answer(&waiting, Outcome::NotProposed(Reason::Stale), out);
        }
        if self.queue.len() >= QUEUE_MAX {
            return answer(&waiting, Outcome::NotProposed(Reason::Overloaded), out);
        }
        self.queue.push_back(waiting);
        self.advance(now, out);
    }

    /// Takes a replica's answer.
    pub fn message(&mut self, now: Now, from: NodeId, message: Message, out: &mut Effects) {
        match message {
            Message::Promise(promise) => self.promised(now, from, promise, out),
            Message::Accepted(accepted) => self.accepted(now, from, accepted.stamp, out),
            Message::Refused(refused) => self.refused(now, from, &refused, out),
            Message::State(state) => self.state(now, from, state, out),
            Message::NoVote(no_vote) => self.no_vote(now, from, &no_vote, out),
            Message::Request(request) => self.request(now, request, out),
            // Not for a coordinator.
            _ => {}
        }
    }

    /// Whether [`Proposer::message`] may look at the time. A vote that no further round follows needs none.
    #[must_use]
    pub fn needs_time(&self, message: &Message) -> bool {
        !(matches!(message, Message::Accepted(_)) && self.queue.is_empty())
    }

    /// Whether queries ask only a quorum at first. That is right while all replicas are believed to
    /// answer. One that does not costs a read [`LAST_REPLICA_WAIT`].
    pub fn be_thrifty(&mut self, thrifty: bool) {
        self.thrifty = thrifty;
    }

    /// New states go without the results of the operations that are over by these marks.
    pub fn set_watermarks(&mut self, watermarks: Watermarks) {
        self.watermarks = watermarks;
    }

    /// To be called when `node` is found to have lost its store, **before it is welcomed**. No
    /// earlier answer of it may be handed in afterwards. The rounds under way no longer count its
    /// votes.
    ///
    /// Why: the node learns from the two others what was chosen with the votes that it has
    /// forgotten. If a vote of its former life still counted after they have answered, it could
    /// choose a state that neither of them showed the node.
    pub fn forget(&mut self, node: NodeId) {
        self.forget_votes(node);
    }

    /// To be called at or after [`Proposer::next_wake`]. Other calls do no harm.
    pub fn wake(&mut self, now: Now, out: &mut Effects) {
        if matches!(self.phase, Phase::Idle) || now.mono < self.until {
            return;
        }
        self.timed_out(now, out);
    }

    /// When to call [`Proposer::wake`] at the latest. `None` while idle.
    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        (!matches!(self.phase, Phase::Idle)).then_some(self.until)
    }

    /// Whether nothing waits and nothing is under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.queue.is_empty()
    }

    /// Requests that wait or are under way.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.queue.len()
            + match &self.phase {
                Phase::Accepting { served, .. } => served.len(),
                Phase::Querying { batch, .. } => batch.len(),
                Phase::Idle | Phase::Beginning | Phase::Preparing { .. } | Phase::BackingOff => 0,
            }
    }

    /// Ends the coordinator and gives back what is worth keeping.
    #[must_use]
    pub fn into_known(self) -> Known {
        self.known
    }

    /// Starts the next round if there is one to start.
    fn advance(&mut self, now: Now, out: &mut Effects) {
        if !matches!(self.phase, Phase::Idle) {
            return;
        }
        self.expire(now, out);
        if self.queue.is_empty() {
            return;
        }
        if self.known.owned.is_some() {
            self.write_or_confirm(now, out);
        } else if self.queue.front().is_some_and(Waiting::may_query) {
            self.start_query(now, out);
        } else {
            self.start_ballot(now, out);
        }
    }

    /// Answers the requests whose patience has ended.
    fn expire(&mut self, now: Now, out: &mut Effects) {
        if self.queue.iter().all(|waiting| waiting.deadline > now.mono) {
            return;
        }
        let (over, rest) = std::mem::take(&mut self.queue)
            .into_iter()
            .partition::<VecDeque<_>, _>(|waiting| waiting.deadline <= now.mono);
        self.queue = rest;
        for waiting in &over {
            let outcome = if waiting.proposed && !waiting.request.command.is_read() {
                Outcome::Unknown
            } else {
                Outcome::NotProposed(Reason::NoQuorum)
            };
            answer(waiting, outcome, out);
        }
    }

    /// Puts a batch back at the front of the queue, in its order.
    fn requeue(&mut self, batch: impl DoubleEndedIterator<Item = Waiting>) {
        for waiting in batch.rev() {
            self.queue.push_front(waiting);
        }
    }

    /// Enters a phase. If it may end early without harm, it is looked at again when the first of
    /// the waiting requests runs out of patience. An accept is not given up for that.
    fn enter(&mut self, phase: Phase, until: Time) {
        let batch = match &phase {
            Phase::Accepting { .. } => None,
            Phase::Querying { batch, .. } => Some(batch.as_slice()),
            Phase::Idle | Phase::Beginning | Phase::Preparing { .. } | Phase::BackingOff => {
                Some([].as_slice())
            }
        };
        let patience = batch
            .into_iter()
            .flat_map(|batch| batch.iter().chain(&self.queue))
            .map(|waiting| waiting.deadline)
            .min();
        self.until = patience.map_or(until, |patience| until.min(patience));
        self.phase = phase;
    }

    fn tally(&self) -> Tally {
        Tally::new(self.config.replicas.len())
    }

    /// A random pause up to the back-off for this many lost rounds. (xorshift with any seed: the
    /// pauses of two rivals only have to differ.)
    fn backoff(&mut self) -> Duration {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        let most = BACKOFF_FIRST.saturating_mul(1 << self.lost.min(LOST_MAX)).min(BACKOFF_MAX);
        let micros = u64::try_from(most.as_micros()).unwrap_or(1).max(1);
        Duration::from_micros(1 + self.seed % micros)
    }

    /// Notes that a round begins for these requests.
    fn note_round<'a>(
        kind: RoundKind,
        stamp: Stamp,
        mut batch: impl Iterator<Item = &'a Waiting>,
        out: &mut Effects,
    ) {
        let name = |waiting: &Waiting| (waiting.request.op, waiting.request.attempt);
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

impl Waiting {
    /// Whether a query can answer it, as far as is known.
    fn may_query(&self) -> bool {
        self.request.command.is_read() && !self.changes
    }
}

fn answer(waiting: &Waiting, outcome: Outcome, out: &mut Effects) {
    let Request { op, attempt, .. } = waiting.request;
    out.push(Effect::Send { to: op.router, message: Answer { op, attempt, outcome }.into() });
}
