//! Chain replication in the writer thread: adapts [`Chain`] to [`ReplicaProtocol`].
//!
//! The state machine sees the store plus the current batch's writes. Its own writes join that
//! batch, and its answers are sent after the commit.
//!
//! Timeouts are checked by a work item every [`TICK`], and all work carries its enqueue time. After
//! a stall of the process or the disk, timeouts are suspended until the backlog has been read, so
//! that a local stall is not blamed on other nodes.

use super::{PendingWalks, overlay::BatchRows, protocol::ReplicaProtocol};
use crate::broken::{Rule, is_broken};
use simpledynamo_protocol::{
    chain::{Chain, Rows},
    effect::{Effect, Effects},
    message::{Actor, AskDigests, AskList, Message, RpcId, callers},
    node::headroom::Headroom,
    pages::schedule::Barrier,
    record::Key,
    register::acceptor::VoterState,
    ring::{NodeId, RangeId, Ring},
    time::{Now, Time},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    common::{clock::Clock, metrics::Metrics, peer_times::PeerTimes},
    messages::RoleChange,
};

pub(super) const TICK: Duration = Duration::from_millis(10);

/// A longer gap between ticks counts as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);

/// Ticks after a stall during which timeouts are suspended, so that the backlog is read first.
const UNREAD: u32 = 3;

/// A stall extends the surveys for this long, and counts as [`STALL_MAX`] at most.
const STALL_LIFETIME: Duration = Duration::from_secs(2);
const STALL_MAX: Duration = Duration::from_millis(500);

/// Gives the chains the node's measurements of its peers, and requests probes for them.
pub struct ChainTimes {
    peers: PeerTimes,
    metrics: Arc<Metrics>,
    clock: Clock,
    /// The configured deadline of an operation.
    deadline: Duration,
    version: u64,
    /// The end and the length of the longest recent stall.
    stall: (Time, Duration),
}

impl ChainTimes {
    #[must_use]
    pub fn new(
        peers: PeerTimes,
        metrics: Arc<Metrics>,
        clock: Clock,
        deadline: Duration,
    ) -> ChainTimes {
        ChainTimes { peers, metrics, clock, deadline, version: 0, stall: Default::default() }
    }

    /// `now` is when the tick was queued, so the time since then is the stall of the writer.
    fn exchange(&mut self, now: Time, chain: &mut Chain) {
        let queued = self.clock.mono().since(now);
        let stall = if queued > STALL_THRESHOLD { queued.min(STALL_MAX) } else { Duration::ZERO };
        if !stall.is_zero() {
            chain.report_stall(now..now + queued);
        }
        if stall >= self.stall.1 || now.since(self.stall.0) > STALL_LIFETIME {
            self.stall = (now, stall);
            chain.set_stall(stall);
        }
        if let Some(measured) = self.peers.changed(&mut self.version) {
            chain.set_round_trips(&measured.round_trips);
            if !is_broken(Rule::SurveyWaitLimited) {
                chain.limit_surveys(&measured.round_trips, self.deadline);
            }
            chain.set_probed(measured.answered);
        }
        self.peers.request_probes(chain.silent_peers(now));
        self.metrics.chain_epochs.set(chain.epochs() as usize);
    }
}

pub struct Chains {
    times: ChainTimes,
    chain: Chain,
    started: bool,
    last_tick: Time,
    unread: u32,
    ring: Ring,
    walks: PendingWalks,
    /// The barrier of each wait for pages.
    barriers: BTreeMap<RpcId, Barrier>,
    #[cfg(feature = "broken-rules")]
    tamper: crate::broken::ChainTamper,
}

impl Chains {
    #[must_use]
    pub fn new(chain: Chain, ring: Ring, walks: PendingWalks, times: ChainTimes) -> Chains {
        Chains {
            times,
            chain,
            started: false,
            last_tick: Time::default(),
            unread: 0,
            ring,
            walks,
            barriers: BTreeMap::new(),
            #[cfg(feature = "broken-rules")]
            tamper: Default::default(),
        }
    }

    /// Starts the chain once. This must happen before the first message, which may be a write.
    fn start(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        if !std::mem::replace(&mut self.started, true) {
            self.act(now, rows, out, Chain::start);
        }
    }

    /// Continues the state transfers whose pages the walker has copied.
    fn check_pages(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        let waits: Vec<_> = self.chain.awaiting_pages().collect();
        if waits.is_empty() && self.barriers.is_empty() {
            return;
        }
        let joining = waits.iter().filter(|(.., is_tail)| *is_tail).map(|(range, ..)| *range);
        self.walks.set_joining(joining.collect());
        self.barriers.retain(|id, _| waits.iter().any(|(_, wait, _)| wait == id));
        for (range, id, _) in waits {
            let barrier =
                *self.barriers.entry(id).or_insert_with(|| self.walks.schedule().barrier());
            if self.walks.has_passed(barrier, |key| self.ring.range_of_key(key) == range) {
                self.act(now, &mut *rows, out, |chain, now, rows, out| {
                    chain.pages_copied(now, range, rows, out);
                });
            }
        }
    }

    fn act(
        &mut self,
        now: Now,
        rows: Rows<'_>,
        out: &mut Effects,
        act: impl FnOnce(&mut Chain, Now, Rows<'_>, &mut Effects),
    ) {
        #[cfg(feature = "broken-rules")]
        self.tamper.act(&mut self.chain, now, rows, out, |chain, rows, out| {
            act(chain, now, rows, out);
        });
        #[cfg(not(feature = "broken-rules"))]
        act(&mut self.chain, now, rows, out);
    }
}

impl ReplicaProtocol for Chains {
    fn message(
        &mut self,
        now: Now,
        from: NodeId,
        message: Message,
        rows: &mut BatchRows<'_>,
        out: &mut Effects,
    ) {
        let is_listing =
            matches!(message, Message::AskDigests(_) | Message::AskList(_) | Message::Fetch(_));
        if is_listing && !waits_for_the_epoch(&message) {
            return out.push(Effect::List { to: from, request: message });
        }
        let rows: Rows<'_> = &mut |key: &Key| rows.read(key).cloned();
        self.start(now, &mut *rows, out);
        #[cfg(feature = "broken-rules")]
        self.tamper.message(&mut self.chain, now, from, message, rows, out);
        #[cfg(not(feature = "broken-rules"))]
        self.chain.message(now, from, message, rows, out);
    }

    fn adopt_ring(&mut self, now: Now, ring: Ring, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows = &mut |key: &Key| rows.read(key).cloned();
        self.act(now, rows, out, |chain, now, rows, out| chain.adopt_ring(now, ring, rows, out));
    }

    fn ready_ranges(&self) -> Vec<RangeId> {
        self.chain.ready_ranges().collect()
    }

    fn change_role(&mut self, now: Now, change: RoleChange, out: &mut Effects) {
        match change {
            RoleChange::Learn { ceiling, again } => self.chain.learn(now.mono, ceiling, again, out),
            RoleChange::Vote => self.chain.vote(out),
        }
    }

    fn tick(&mut self, now: Now, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows: Rows<'_> = &mut |key: &Key| rows.read(key).cloned();
        let gap = now.mono.since(self.last_tick);
        self.last_tick = now.mono;
        self.start(now, &mut *rows, out);
        self.times.exchange(now.mono, &mut self.chain);
        if gap > STALL_THRESHOLD {
            self.unread = UNREAD;
        } else if self.unread > 0 {
            self.unread -= 1;
        }
        if self.unread == 0 && self.chain.next_wake().is_some_and(|at| at <= now.mono) {
            self.act(now, &mut *rows, out, Chain::wake);
        }
        #[cfg(feature = "broken-rules")]
        self.tamper.tick(&mut self.chain, now, rows, out);
    }

    fn resend(&mut self, now: Now, node: NodeId, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows = &mut |key: &Key| rows.read(key).cloned();
        self.act(now, rows, out, |chain, now, rows, out| chain.resend(now, node, rows, out));
    }

    fn forget(&mut self, node: NodeId) {
        self.chain.forget(node);
    }

    fn flush(&mut self, now: Now, rows: &mut BatchRows<'_>, out: &mut Effects) {
        let rows = &mut |key: &Key| rows.read(key).cloned();
        self.check_pages(now, rows, out);
        self.act(now, rows, out, Chain::flush);
    }

    fn awaits_expirations(&self) -> bool {
        self.chain.awaits_expirations()
    }

    fn needs_time(&self) -> bool {
        true
    }

    fn set_headroom(&mut self, headroom: Headroom) {
        self.chain.set_headroom(headroom);
        #[cfg(feature = "broken-rules")]
        {
            self.tamper.short = headroom.is_short();
        }
    }

    fn voter_state(&self) -> VoterState {
        self.chain.voter_state()
    }

    fn ceiling(&self) -> u64 {
        self.chain.ceiling()
    }

    /// Tombstones of any round may have been collected: every chain member stores a tombstone
    /// before its collection, so a member can lack one only because it was collected.
    fn absent_floor(&self) -> u64 {
        u64::MAX
    }

    /// Only a voter's listing counts: a node that is recovering lost data may have stored chain
    /// state that wrongly says it is in sync. For a scan, the node must also be the tail.
    fn votes(&self, range: RangeId, rpc: RpcId) -> bool {
        if self.chain.voter_state() != VoterState::Voter {
            return false;
        }
        let member =
            self.chain.member_state(range).filter(|member| member.is_in_sync(self.chain.me()));
        let tail = |member: &&simpledynamo_protocol::ring::chain_config::MemberState| {
            rpc.caller != callers::SCAN || member.config.tail() == Some(self.chain.me())
        };
        member.filter(tail).is_some()
    }

    fn is_in_sync(&self) -> Option<bool> {
        Some(self.chain.is_in_sync())
    }
}

/// Whether the message belongs to a client's scan. As for a read, the tail answers only after
/// confirming that its chain configuration (epoch) is still current.
fn waits_for_the_epoch(message: &Message) -> bool {
    match message {
        Message::AskDigests(AskDigests { rpc, .. }) | Message::AskList(AskList { rpc, .. }) => {
            rpc.caller == callers::SCAN
        }
        _ => false,
    }
}

/// Whether the writer handles a message that the chain has addressed to its own node. That includes
/// client requests, because this node must decide them.
pub(super) fn is_for_writer(message: &Message) -> bool {
    match message {
        Message::Request(_) => true,
        // The routers must learn of a new chain configuration, so its announcement leaves the
        // writer.
        Message::Announce(_) => false,
        message => message.receiver() == Actor::Replica,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::pages::{Paging, schedule::WalkSchedule};
    use simpledynamo_protocol::{
        chain::{Settings, StoredChains},
        register::acceptor::AcceptorState,
        ring::Ring,
    };

    #[test]
    fn listings_count_only_once_the_node_votes() {
        let me = NodeId(5554);
        let ring = Ring::new([me, NodeId(5556), NodeId(5558)], 3);
        let stored = StoredChains::first(&ring, me);
        let rpc = RpcId { incarnation: 1, caller: callers::CHAIN, n: 1 };
        for (voter_state, counts) in [(VoterState::Unconfirmed, false), (VoterState::Voter, true)] {
            let request_timeout = Duration::from_millis(100);
            let settings = Settings {
                me,
                ring: ring.clone(),
                request_timeout,
                value_bytes_max: 64,
                entities: simpledynamo_data::entity::EntityTypes::NONE,
            };
            let (acceptor_state, now) = (AcceptorState::default(), Time::default());
            let chain = Chain::new(settings, 2, acceptor_state, &stored, voter_state, now);
            let walks = PendingWalks::new(WalkSchedule::new(&Paging::DEFAULT, false));
            let times = ChainTimes::new(
                PeerTimes::default(),
                Arc::default(),
                Clock::system(),
                Duration::from_secs(2),
            );
            let chains = Chains::new(chain, ring.clone(), walks, times);
            assert!(stored.member_states.keys().all(|range| chains.votes(*range, rpc) == counts));
        }
    }
}
