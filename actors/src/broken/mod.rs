//! Negative controls: each disables one rule of the protocol, to show that the harness detects the
//! resulting bug. A control is a branch in an actor, or alters a state machine's inputs and outputs.
//!
//! Only the feature `broken-rules` can disable a rule. No other feature or package enables it, and
//! it does not compile with `panic = "abort"`, which the release build of `dynamo` uses. The
//! disabled rule is thread-local, like a simulated cluster.
//!
//! A control covers one way to break its rule, not every way.

#[cfg(feature = "broken-rules")]
mod chain;
#[cfg(feature = "broken-rules")]
pub(crate) mod groups;
#[cfg(feature = "broken-rules")]
pub(crate) mod operator;
#[cfg(feature = "broken-rules")]
pub(crate) mod pages;
#[cfg(feature = "broken-rules")]
mod quorum;
#[cfg(feature = "broken-rules")]
pub(crate) mod ring;

#[cfg(feature = "broken-rules")]
pub(crate) use {chain::ChainTamper, quorum::*};

use crate::settings::Replication;
use std::cell::Cell;

#[cfg(all(feature = "broken-rules", panic = "abort"))]
compile_error!(
    "the feature `broken-rules` disables protocol rules and is only for the negative controls: build \
     without it"
);

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident,)*) => {
        /// A rule that can be disabled.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $($(#[$doc])* $rule,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: [Rule; [$(Rule::$rule),*].len()] = [$(Rule::$rule),*];
        }
    };
}

rules! {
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
    /// A learner or a joining chain member copies its missing pages before it is in sync. Disabled:
    /// it does not wait for them.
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
    /// After a change of their range, later replicas collect the tombstones that the first one
    /// lacks. Disabled: these stay forever.
    LeftoverTombstones,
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
    /// Every peer relays a loss notice. Disabled: only the node that has accepted the loss sends it.
    LossNoticeRelayed,
    /// An empty node that has met data without a founding id forgets its peers when it adopts an
    /// id. Disabled: it vouches for that data.
    UnknownPeersForgotten,
    /// A forced restart of a chain skips the epochs that a silent member may know. Disabled: it
    /// takes the next epoch.
    ForcedEpochSkips,
    /// A node refuses a map that names other stores than its own map. Disabled: it adopts the map.
    MapStoresCompared,
    /// All nodes have the same patterns of key groups. Disabled: some routers have none.
    SameGroups,
    /// A vote compares a whole key group. Disabled: a group votes at any version.
    GroupVoteCompares,
    /// Only a command without effect is repeated as a transaction. Disabled: also one with an effect.
    GroupRunsOnce,
    /// New work waits until the admission window has room. Disabled: an operation starts at once.
    WindowLimits,
    /// The steps of an admitted transaction do not wait. Disabled: they queue behind new work.
    StepsNeverWait,
    /// Time-outs follow the measured round trip. Disabled: every round trip measures zero.
    TimesFollowRoundTrip,
    /// A late peer gets a probe before it is suspected or leaves its chains. Disabled: it gets none.
    ProbeBeforeSuspicion,
    /// A command is proposed only if its record keeps the result. Disabled: a retry finds no large one.
    ResultsKept,
    /// Repeated suspicions cause ever rarer anti-entropy passes. Disabled: each causes one.
    PassesPaced,
    /// A replica collects no tombstone where catch-up awaits records. Disabled: it does.
    CopyKeepsTombstones,
    /// A late reply of catch-up counts. Disabled: its request ends after a second.
    LateRepliesCount,
    /// A pass repeats only the ranges that lack a check. Disabled: a learner's pass repeats all.
    ChecksKept,
    /// A check counts only if it began after the node's last gap. Disabled: every check counts.
    GapVoidsChecks,
    /// A suspicion voids the checks if messages were dropped. Disabled: it never does.
    LossesVoidChecks,
    /// Any other suspicion voids no check. Disabled: each does.
    SuspicionKeepsChecks,
    /// Checks with a quorum make a voter ready. Disabled: it needs all replicas.
    QuorumMakesReady,
    /// A node has caught up only after checks with all replicas. Disabled: a quorum suffices.
    CaughtUpNeedsAll,
    /// Writers slow down while a backlog grows. Disabled: they do not.
    WritersThrottled,
    /// An ordered pipeline has one operation in flight. Disabled: it has one on each key.
    OneOperationInFlight,
    /// The commands behind an unknown outcome are refused. Disabled: they run.
    RefusedBehindUnknown,
    /// The second round of ordered reads confirms the first. Disabled: every key looks unchanged.
    ReadsConfirmed,
    /// A command asks its start guard after its wait for admission. Disabled: it starts anyway.
    GuardAfterWait,
    /// A standing queue admits recent commands first, and none just before a usual time-out.
    /// Disabled: commands start in order of arrival.
    RecentFirst,
    /// A router leaves a request at a coordinator that holds it. Disabled: it ignores the reports.
    HeldRequestsStay,
    /// Each write in a batch gives its key another version. Disabled: all give it the same.
    VersionsInBatchDiffer,
    /// A turn that finds nothing due waits for the entity's writes in flight, and looks again.
    /// Disabled: it pauses.
    BarrierBeforePause,
    /// A replica waits only for its unsuspected predecessors. Disabled: it waits for all.
    SuspectsHaveNoRank,
    /// A takeover has the detector check the predecessors. Disabled: it does not.
    TakeoverChecks,
    /// A delivery declares its receivers, and so shares their batch. Disabled: it runs alone.
    ReceiversDeclared,
    /// A turn skips the receivers that may lack a quorum. Disabled: it includes them.
    UnavailableSkipped,
    /// A delivery runs at a replica of its receiver. Disabled: it runs at that of its sender.
    RunsAtReceiver,
    /// The deliveries of a hot entity run beside those to it. Disabled: they are forwarded.
    HotSenderStays,
    /// Every try after an unanswered one is suspect. Disabled: it is not.
    UnansweredIsSuspect,
    /// A message runs at any node whose program can handle it. Disabled: only at a replica, or at
    /// its caller's node.
    AnyNodeRuns,
    /// A delegated command runs once per ticket. Disabled: once per request.
    TicketRunsOnce,
    /// A slow link drops the requests of rounds that have ended. Disabled: they wait like others.
    EndedRoundsWithdrawn,
    /// A node dials a peer again that answers no status poll. Disabled: it keeps the connection.
    SilentLinksRedial,
    /// The age of a probe on a saturated link counts as its round trip. Disabled: only answers count.
    QueueDelaysCount,
    /// With chains, nodes report their saturated links. Disabled: each knows only its own.
    QueueDelaysReported,
    /// One member's stalls prolong a survey only up to a limit. Disabled: by six times their length.
    SurveyWaitLimited,
    /// A long stall of a recovery fails its waiters only during an outage. Disabled: it always does.
    SlowRecoveryAwaited,
    /// The holder of a claim is reminded of it. Disabled: it starts only those of its own rounds.
    HoldersReminded,
    /// A lease names its try. Disabled: it is a time of the worker's wall clock.
    LeaseNamesTry,
    /// A lease ends when its holder is silent or has restarted. Disabled: only after ten seconds.
    LeaseEndsWithHolder,
    /// A holder must be silent for half a second. Disabled: a suspicion is enough.
    AbsenceLasts,
    /// A job's lease ends early only once. Disabled: with each of its holders.
    EarlyReleaseOnce,
    /// A job's answer waits for its running tries. Disabled: their leases are removed at once.
    AnswerAwaitsTries,
    /// A job stores its result before it answers. Disabled: it only answers.
    ResultStoredFirst,
    /// An expiry has no effect after a further renewal. Disabled: it also ends the renewed lease.
    ExpiryConditional,
    /// A try with an old lease begins only after a renewal. Disabled: at once.
    LateStartRenews,
    /// A restore keeps the leases of running tries. Disabled: it deletes each key first.
    LeasesOutlastRestore,
    /// A replay has effects only after it has reproduced its journal. Disabled: it may differ.
    JournalReproduced,
    /// Signals and deadlines have one order. Disabled: a passed deadline comes first.
    EventsOrdered,
    /// A signal stays until the function takes it. Disabled: its offer removes it.
    OnlyAwaitedTaken,
    /// A step that does not fit the outbox stays unsent. Disabled: it is sent.
    UnsentStepsWait,
    /// A shielded step waits for the stopped steps before it. Disabled: it is sent at once.
    CompensationWaits,
    /// A run refuses a start with another input. Disabled: it ignores the input.
    KeyHasOneInput,
    /// A child is cancelled when its last waiter leaves. Disabled: when any does.
    ChildHasOwners,
}

impl Rule {
    /// The rules whose controls need a job worker, and so are in the package `simpledynamo`.
    pub const OF_JOBS: [Rule; 10] = [
        Rule::HoldersReminded,
        Rule::LeaseNamesTry,
        Rule::LeaseEndsWithHolder,
        Rule::AbsenceLasts,
        Rule::EarlyReleaseOnce,
        Rule::AnswerAwaitsTries,
        Rule::ResultStoredFirst,
        Rule::ExpiryConditional,
        Rule::LateStartRenews,
        Rule::LeasesOutlastRestore,
    ];

    /// The same for the rules of workflows.
    pub const OF_WORKFLOWS: [Rule; 7] = [
        Rule::JournalReproduced,
        Rule::EventsOrdered,
        Rule::OnlyAwaitedTaken,
        Rule::UnsentStepsWait,
        Rule::CompensationWaits,
        Rule::KeyHasOneInput,
        Rule::ChildHasOwners,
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
            | Rule::LossNoticeRelayed
            | Rule::UnknownPeersForgotten
            | Rule::MapStoresCompared
            | Rule::EntryOutlivesRequests
            | Rule::SameBase
            | Rule::OwnPromiseHasOneMap
            | Rule::MoveSynced
            | Rule::MapVoteSynced
            | Rule::LossGuarded
            | Rule::EndedRoundsWithdrawn
            | Rule::PassesPaced
            | Rule::ChecksKept
            | Rule::GapVoidsChecks
            | Rule::LossesVoidChecks
            | Rule::SuspicionKeepsChecks
            | Rule::QuorumMakesReady
            | Rule::CaughtUpNeedsAll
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
            | Rule::SameGroups
            | Rule::GroupVoteCompares
            | Rule::GroupRunsOnce
            | Rule::WritesFenced
            | Rule::SettleInSync
            | Rule::FoundingCompared
            | Rule::OutvotedStoreKept
            | Rule::WindowLimits
            | Rule::StepsNeverWait
            | Rule::TimesFollowRoundTrip
            | Rule::ProbeBeforeSuspicion
            | Rule::ResultsKept
            | Rule::WritersThrottled
            | Rule::CopyKeepsTombstones
            | Rule::LateRepliesCount
            | Rule::WalkBeforeVote
            | Rule::OneOperationInFlight
            | Rule::RefusedBehindUnknown
            | Rule::ReadsConfirmed
            | Rule::GuardAfterWait
            | Rule::RecentFirst
            | Rule::HeldRequestsStay
            | Rule::SilentLinksRedial
            | Rule::VersionsInBatchDiffer
            | Rule::BarrierBeforePause
            | Rule::SuspectsHaveNoRank
            | Rule::TakeoverChecks
            | Rule::ReceiversDeclared
            | Rule::UnavailableSkipped
            | Rule::RunsAtReceiver
            | Rule::UnansweredIsSuspect
            | Rule::AnyNodeRuns
            | Rule::TicketRunsOnce
            | Rule::HoldersReminded
            | Rule::LeaseNamesTry
            | Rule::LeaseEndsWithHolder
            | Rule::AbsenceLasts
            | Rule::EarlyReleaseOnce
            | Rule::AnswerAwaitsTries
            | Rule::ResultStoredFirst
            | Rule::ExpiryConditional
            | Rule::LateStartRenews
            | Rule::LeasesOutlastRestore
            | Rule::JournalReproduced
            | Rule::EventsOrdered
            | Rule::OnlyAwaitedTaken
            | Rule::UnsentStepsWait
            | Rule::CompensationWaits
            | Rule::KeyHasOneInput
            | Rule::ChildHasOwners
            | Rule::LivesCompared => &[Replication::Quorum, Replication::Chain],
            Rule::TailConfirms
            | Rule::RegisterDecides
            | Rule::OldEpochRefused
            | Rule::HeadKeeps
            | Rule::JoinerCopies
            | Rule::LeftoverTombstones
            | Rule::SparedCounts
            | Rule::RestartNeedsAllMembers
            | Rule::ForcedEpochSkips
            | Rule::HotSenderStays
            | Rule::QueueDelaysCount
            | Rule::QueueDelaysReported
            | Rule::SurveyWaitLimited
            | Rule::SlowRecoveryAwaited
            | Rule::DurableSeat => &[Replication::Chain],
        }
    }
}

thread_local! {
    static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
}

/// Disables a rule for all nodes on this thread.
#[cfg(feature = "broken-rules")]
pub(super) fn disable(rule: Option<Rule>) {
    BROKEN.set(rule);
}

/// Whether a control has disabled the rule. Always false without the feature `broken-rules`.
#[inline]
#[must_use]
pub fn is_broken(rule: Rule) -> bool {
    cfg!(feature = "broken-rules") && BROKEN.get() == Some(rule)
}
