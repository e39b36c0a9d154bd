//! Negative controls: each disables one rule of the protocol, to show that the harness detects the
//! resulting bug. The protocol's code is unchanged; the controls alter its inputs and outputs.
//!
//! This module needs the feature `broken-rules`. No other feature or package enables it, and it
//! does not compile with `panic = "abort"`, which the release build of `dynamo` uses. The disabled
//! rule is thread-local, like a simulated cluster.
//!
//! A control covers one way to break its rule, not every way.

mod chain;
pub(crate) mod operator;
pub(crate) mod pages;
pub(crate) mod ring;

pub(crate) use chain::ChainTamper;

use crate::settings::Replication;
use simpledynamo_protocol::{
    effect::{Effect, Effects},
    message::{AcceptIf, Listed, Message, Outcome, Request, Row, RpcId, State},
    record::{Key, Record, ballot::Ballot, stamp_of},
    register::proposer::{CachedState, Config, Proposer},
    ring::NodeId,
    time::Now,
};
use std::{cell::Cell, collections::BTreeMap};

#[cfg(panic = "abort")]
compile_error!(
    "the feature `broken-rules` disables protocol rules and is only for the negative controls: build \
     without it"
);

/// A rule that can be disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A quorum is a majority. Disabled: one replica is a quorum.
    Majority,
    /// A read that finds disagreeing replicas writes back. Disabled: it returns the newer record.
    WriteBack,
    /// Records carry a deduplication table. Disabled: the table is always empty.
    ExactlyOnce,
    /// An acceptor stores an upper bound on the rounds that it has promised, and refuses them all
    /// after a restart. Disabled: a restarted node has forgotten that bound.
    DurableCeiling,
    /// A replica answers only after its write is synced to disk. Disabled: it answers before.
    AnswerAfterSync,
    /// A ballot is abandoned after a timeout. Disabled: another value is proposed with the same
    /// ballot and version.
    FreshBallot,
    /// Catch-up installs only chosen records. Disabled: it installs the newest record.
    InstallChosen,
    /// If a retried command's condition fails, that result enters the deduplication table.
    /// Disabled: it does not.
    RecordFailure,
    /// A node that may have lost data (a learner) does not vote. Disabled: it votes as soon as it
    /// has restarted.
    LearnerSilent,
    /// A node reports "not applied" only when that is certain. Disabled: also when the outcome is
    /// unknown.
    HonestUnknown,
    /// A tail confirms its epoch with another node before it answers reads. Disabled: it does not.
    TailConfirms,
    /// A chain's members change only by consensus, in the configuration register. Disabled: a
    /// silent member is removed without consensus.
    RegisterDecides,
    /// A write of an older epoch is refused. Disabled: it is stored, forwarded and answered.
    OldEpochRefused,
    /// A new head keeps the writes that it has forwarded. Disabled: it rolls them back.
    HeadKeeps,
    /// A node that joins a chain copies the chain's data. Disabled: it copies nothing.
    JoinerCopies,
    /// A node stores the newest configuration of each of its chains durably. Disabled: a restarted
    /// node is back in the initial chains.
    DurableSeat,
    /// A node whose store lacks its last acknowledged commit (the end mark) stops voting until it
    /// has copied its data back. Disabled: it votes.
    EndMark,
    /// Journals are rewritten after an unclean shutdown. Disabled: they are only read.
    JournalsAnew,
    /// A copy of a range is incomplete if it skipped values for lack of disk space. Disabled: it
    /// counts as complete.
    SparedCounts,
    /// A node stops voting if its peers know a later incarnation than its data directory does,
    /// which shows that the directory is an old copy. Disabled: it votes.
    LivesCompared,
    /// A record and its new pages are one commit. Disabled: the pages follow in the next commit.
    PagesWithRecord,
    /// A record with new pages is written back with them, unless it is known to be chosen.
    /// Disabled: a new owner builds on it immediately.
    PagesWrittenBack,
    /// Garbage collection keeps the pages that are younger than its record. Disabled: it removes
    /// those of the same ballot.
    YoungerPagesKept,
    /// Garbage collection keeps the trees of intents. Disabled: only the committed tree.
    IntentsMarked,
    /// Garbage collection keeps draft pages while the key has a reservation. Disabled: it does not.
    DraftKept,
    /// A joining chain member copies its missing pages before it is in sync. Disabled: it does not
    /// wait for them.
    WalkBeforeVote,
    /// A replica refuses prepares, accepts and listings whose stamp is from before its range's last
    /// change. Disabled: it answers them.
    WritesFenced,
    /// It also refuses such queries. Disabled: it answers them.
    ReadsFenced,
    /// A replica refuses a stamp above its own epoch. Disabled: it answers it.
    NewerStampRefused,
    /// A node stores a ring map before it uses it. Disabled: it stores none.
    DurableMap,
    /// A joint quorum contains a quorum of the old replicas. Disabled: the new ones suffice.
    JointNeedsOld,
    /// A joint quorum contains a quorum of the new replicas. Disabled: the old ones suffice.
    JointNeedsNew,
    /// A coordinator drops its round and ballot when the quorums change. Disabled: it continues
    /// with the new stamp.
    RoundHasOneMap,
    /// A cached ballot is void when the quorums change. Disabled: it is used.
    CacheHasOneMap,
    /// A move ends only when the new replicas are in sync. Disabled: the driver does not wait.
    SettleInSync,
    /// A move copies only chosen records. Disabled: it copies whatever the first replica has.
    TransferChosen,
    /// After a move, the ballots of the old quorums are void. Disabled: the range has no floor.
    RangeFloor,
    /// A range returns to a node only when its old rows are deleted. Disabled: they stay.
    NewcomerEmpty,
    /// No tombstone is collected while its range moves. Disabled: it is.
    MoveKeepsTombstones,
    /// In a ring that has changed, an empty node is a learner unless it has just joined. Disabled:
    /// it votes if no peer remembers another store.
    ChangedRingLearner,
    /// A move copies every tombstone. Disabled: it skips those below the node's absent floor.
    TransferTombstones,
    /// A `Welcome` counts only when the node has its sender's ring map. Disabled: immediately.
    WelcomeNeedsMap,
    /// A founder refuses the map of another cluster with the same id. Disabled: it adopts the map.
    ForeignMapRefused,
    /// A founder also recognizes a map by the stores that it recorded as a learner. Disabled: only by
    /// its own store.
    PeerStoresRecognized,
    /// A node inherits its peers' records of incarnations. Disabled: it does not ask for them.
    IncarnationsInherited,
    /// In the joint phase, a read needs a joint quorum. Disabled: a router reads the old replicas.
    JointReads,
    /// A router's entry in a deduplication table outlives its requests. Disabled: the entry is
    /// dropped with its last result.
    EntryOutlivesRequests,
    /// A replica stores a conditional accept only on top of the sender's record. Disabled: on any.
    SameBase,
    /// A coordinator ignores its own replica's promise from before the quorums changed. Disabled: it
    /// uses that ballot.
    OwnPromiseHasOneMap,
    /// With `durability = "os"`, a node syncs before it reports a range as copied. Disabled: it does
    /// not.
    MoveSynced,
    /// With `durability = "os"`, a vote for a ring map is synced. Disabled: it is not.
    MapVoteSynced,
    /// A node refuses a directory of another founding. Disabled: it accepts every peer.
    FoundingCompared,
    /// `accept-loss` refuses while a replica may be outvoted. Disabled: it does not.
    LossGuarded,
    /// Without `--force`, a chain restarts only if all members answer. Disabled: a majority suffices.
    RestartNeedsAllMembers,
    /// A node keeps a copy of its store when it gets a loss notice. Disabled: it ignores the notice.
    OutvotedStoreKept,
}

impl Rule {
    /// All rules.
    pub const ALL: [Rule; 55] = [
        Rule::Majority,
        Rule::WriteBack,
        Rule::ExactlyOnce,
        Rule::DurableCeiling,
        Rule::AnswerAfterSync,
        Rule::FreshBallot,
        Rule::InstallChosen,
        Rule::RecordFailure,
        Rule::LearnerSilent,
        Rule::HonestUnknown,
        Rule::TailConfirms,
        Rule::RegisterDecides,
        Rule::OldEpochRefused,
        Rule::HeadKeeps,
        Rule::JoinerCopies,
        Rule::DurableSeat,
        Rule::EndMark,
        Rule::JournalsAnew,
        Rule::SparedCounts,
        Rule::LivesCompared,
        Rule::PagesWithRecord,
        Rule::PagesWrittenBack,
        Rule::YoungerPagesKept,
        Rule::IntentsMarked,
        Rule::DraftKept,
        Rule::WalkBeforeVote,
        Rule::WritesFenced,
        Rule::ReadsFenced,
        Rule::NewerStampRefused,
        Rule::DurableMap,
        Rule::JointNeedsOld,
        Rule::JointNeedsNew,
        Rule::RoundHasOneMap,
        Rule::CacheHasOneMap,
        Rule::SettleInSync,
        Rule::TransferChosen,
        Rule::RangeFloor,
        Rule::NewcomerEmpty,
        Rule::MoveKeepsTombstones,
        Rule::ChangedRingLearner,
        Rule::TransferTombstones,
        Rule::WelcomeNeedsMap,
        Rule::ForeignMapRefused,
        Rule::PeerStoresRecognized,
        Rule::IncarnationsInherited,
        Rule::JointReads,
        Rule::EntryOutlivesRequests,
        Rule::SameBase,
        Rule::OwnPromiseHasOneMap,
        Rule::MoveSynced,
        Rule::MapVoteSynced,
        Rule::FoundingCompared,
        Rule::LossGuarded,
        Rule::RestartNeedsAllMembers,
        Rule::OutvotedStoreKept,
    ];

    /// Returns the replication strategies that depend on the rule.
    #[must_use]
    pub fn strategies(self) -> &'static [Replication] {
        match self {
            Rule::Majority
            | Rule::WriteBack
            | Rule::DurableCeiling
            | Rule::FreshBallot
            | Rule::InstallChosen
            | Rule::RecordFailure
            | Rule::PagesWrittenBack
            | Rule::ReadsFenced
            | Rule::NewerStampRefused
            | Rule::DurableMap
            | Rule::JointNeedsOld
            | Rule::JointNeedsNew
            | Rule::RoundHasOneMap
            | Rule::CacheHasOneMap
            | Rule::TransferChosen
            | Rule::RangeFloor
            | Rule::NewcomerEmpty
            | Rule::MoveKeepsTombstones
            | Rule::ChangedRingLearner
            | Rule::TransferTombstones
            | Rule::WelcomeNeedsMap
            | Rule::ForeignMapRefused
            | Rule::PeerStoresRecognized
            | Rule::IncarnationsInherited
            | Rule::JointReads
            | Rule::EntryOutlivesRequests
            | Rule::SameBase
            | Rule::OwnPromiseHasOneMap
            | Rule::MoveSynced
            | Rule::MapVoteSynced
            | Rule::LossGuarded
            | Rule::LearnerSilent => &[Replication::Quorum],
            Rule::ExactlyOnce
            | Rule::AnswerAfterSync
            | Rule::HonestUnknown
            | Rule::EndMark
            | Rule::JournalsAnew
            | Rule::PagesWithRecord
            | Rule::YoungerPagesKept
            | Rule::IntentsMarked
            | Rule::DraftKept
            | Rule::WritesFenced
            | Rule::SettleInSync
            | Rule::FoundingCompared
            | Rule::OutvotedStoreKept
            | Rule::LivesCompared => &[Replication::Quorum, Replication::Chain],
            Rule::TailConfirms
            | Rule::RegisterDecides
            | Rule::OldEpochRefused
            | Rule::HeadKeeps
            | Rule::JoinerCopies
            | Rule::SparedCounts
            | Rule::WalkBeforeVote
            | Rule::RestartNeedsAllMembers
            | Rule::DurableSeat => &[Replication::Chain],
        }
    }
}

thread_local! {
    static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
}

/// Disables a rule for all nodes on this thread.
pub(super) fn disable(rule: Option<Rule>) {
    BROKEN.set(rule);
}

pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.get() == Some(rule)
}

/// The state that the negative controls keep at one coordinator.
#[derive(Default)]
pub(crate) struct Tamper {
    /// The arguments for rebuilding the proposer. Each rebuilt proposer gets fresh query ids.
    proposer_args: Option<(Key, Config, RpcId)>,
    /// The first answer to each query.
    answers: BTreeMap<RpcId, (NodeId, State)>,
    /// The coordinator's ballot, and its cached state before it proposed with that ballot.
    before: Option<(Ballot, CachedState)>,
    /// The last ballot that was reused. Each is reused only once, or coordinators would flood each
    /// other forever.
    reused: Option<Ballot>,
    /// The requests that the coordinator has not yet answered.
    open: Vec<Request>,
}

impl Tamper {
    pub(crate) fn begin(&mut self, key: Key, config: Config, rpc: RpcId) {
        *self = Tamper { proposer_args: Some((key, config, rpc)), ..Tamper::default() };
    }

    /// Runs one step of the proposer and alters its effects.
    pub(crate) fn step(
        &mut self,
        proposer: &mut Proposer,
        now: Now,
        out: &mut Effects,
        step: impl FnOnce(&mut Proposer, &mut Effects),
    ) {
        let before = proposer.clone().into_cached();
        step(proposer, out);
        if let (Some((cached, requests)), Some((key, config, rpc))) =
            (self.reuse_ballot(&before, proposer), &mut self.proposer_args)
        {
            rpc.caller += 1 << 40;
            *proposer = Proposer::new(key.clone(), config.clone(), cached, *rpc, rpc.caller);
            // The requests are replayed in reverse, so that the reused ballot carries a different
            // value.
            for request in requests.into_iter().rev() {
                proposer.request(now, request, out);
            }
        }
        self.outgoing(&before, out);
    }

    /// Alters a message to a coordinator. Returns the messages to handle instead, in order.
    pub(crate) fn incoming(&mut self, from: NodeId, message: Message) -> Vec<(NodeId, Message)> {
        match message {
            Message::Request(request) if is_broken(Rule::RecordFailure) => {
                vec![(from, Request { record: false, ..request }.into())]
            }
            Message::Request(request) if is_broken(Rule::FreshBallot) => {
                self.open.push(request.clone());
                vec![(from, request.into())]
            }
            Message::State(state) if is_broken(Rule::WriteBack) => self.agree(from, state),
            Message::Promise(mut promise) if is_broken(Rule::PagesWrittenBack) => {
                promise.record = promise.record.map(|record| record.without_new_pages());
                vec![(from, promise.into())]
            }
            message => vec![(from, message)],
        }
    }

    /// `WriteBack`: replaces two disagreeing answers by two copies of the newer one.
    fn agree(&mut self, from: NodeId, state: State) -> Vec<(NodeId, Message)> {
        let stamp = |state: &State| state.stored.stamp();
        match self.answers.remove(&state.rpc) {
            Some((first, other)) if first != from && stamp(&other) != stamp(&state) => {
                let larger = if stamp(&other) > stamp(&state) { other } else { state };
                vec![(first, larger.clone().into()), (from, larger.into())]
            }
            _ => {
                self.answers.insert(state.rpc, (from, state.clone()));
                vec![(from, state.into())]
            }
        }
    }

    /// Alters a coordinator's outgoing messages. `cached` is its state before this step.
    fn outgoing(&mut self, cached: &CachedState, effects: &mut Effects) {
        for effect in effects {
            let Effect::Send { message, .. } = effect else { continue };
            match message {
                Message::Accept(accept) => {
                    if is_broken(Rule::ExactlyOnce) {
                        accept.record.dedup = Default::default();
                    }
                    let ballot = accept.record.stamp.ballot;
                    if cached.owned == Some(ballot) {
                        self.before = Some((ballot, cached.clone()));
                    }
                }
                Message::AcceptIf(accept) if is_broken(Rule::ExactlyOnce) => {
                    accept.record.dedup = Default::default();
                }
                Message::Answer(answer) => {
                    let ended = |it: &Request| (it.op, it.attempt) == (answer.op, answer.attempt);
                    self.open.retain(|request| !ended(request));
                    if let (true, Outcome::Done { recorded, .. }) =
                        (is_broken(Rule::RecordFailure), &mut answer.outcome)
                    {
                        *recorded = true;
                    }
                }
                _ => {}
            }
        }
    }

    /// For the control `FreshBallot`: if the proposer has just abandoned its ballot, returns its
    /// state from before the proposal and the unanswered requests, so that it can reuse the ballot.
    fn reuse_ballot(
        &mut self,
        cached: &CachedState,
        proposer: &Proposer,
    ) -> Option<(CachedState, Vec<Request>)> {
        if !is_broken(Rule::FreshBallot) || proposer.is_idle() {
            return None;
        }
        let (ballot, before) = self.before.clone()?;
        let gave_up =
            cached.owned == Some(ballot) && proposer.clone().into_cached().owned.is_none();
        if !gave_up || self.reused == Some(ballot) {
            return None;
        }
        self.reused = Some(ballot);
        Some((before, self.open.clone()))
    }
}

/// For the control `SameBase`: makes the request expect the stored record.
pub(crate) fn for_acceptor(request: AcceptIf, stored: Option<&Record>) -> AcceptIf {
    if is_broken(Rule::SameBase) { AcceptIf { base: stamp_of(stored), ..request } } else { request }
}

/// For the control `SparedCounts`: on a nearly full disk, removes all but the tombstones from a
/// peer's list of rows, so that the copy appears to have skipped no value.
pub(crate) fn hide_values(listed: &mut Listed, short: bool) {
    if short && is_broken(Rule::SparedCounts) {
        listed.rows.retain(|row| row.deleted_at.is_some());
    }
}

/// Buffers the peers' lists of rows for one catch-up request, until both peers have answered.
#[derive(Default)]
pub(crate) struct Listings(BTreeMap<NodeId, Listed>);

impl Listings {
    /// For the control `InstallChosen`: makes both peers appear to hold the newer of their two
    /// records of each key, so that catch-up takes that record as chosen.
    pub(crate) fn incoming(
        &mut self,
        me: NodeId,
        from: NodeId,
        listed: Listed,
    ) -> Vec<(NodeId, Listed)> {
        if from == me || !is_broken(Rule::InstallChosen) {
            return vec![(from, listed)];
        }
        self.0.retain(|_, other| other.rpc == listed.rpc);
        self.0.insert(from, listed);
        if self.0.len() < 2 {
            return Vec::new();
        }
        let mut rows: BTreeMap<Key, Row> = BTreeMap::new();
        for row in self.0.values().flat_map(|listed| &listed.rows) {
            let newer = |other: &Row| other.stamp < row.stamp;
            if rows.get(&row.key).is_none_or(newer) {
                rows.insert(row.key.clone(), row.clone());
            }
        }
        let larger: Vec<Row> = rows.into_values().collect();
        let all = std::mem::take(&mut self.0).into_iter();
        all.map(|(node, listed)| (node, Listed { rows: larger.clone(), ..listed })).collect()
    }
}
