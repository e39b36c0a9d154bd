//! Chain learner: how a node that lost its store regains its vote on configurations.
//!
//! A configuration may have been chosen with a vote that the node has forgotten, so the node must
//! not vote yet. For each range it queries both other replicas. If they hold the same record, that
//! record is chosen, and the node installs it. If they differ, it asks one of them to rewrite the
//! register, and queries again. This is the learner rule of [`crate::register::catchup`].
//!
//! The node's rows cannot be trusted either, so it serves in no chain until it has rejoined.

use super::{Chain, ChainIo, Core, RangeChain};
use crate::{
    effect::{Effect, Effects, Write},
    message::{
        Query, RpcId, StoredRecord,
        chain::{ConfigRound, RegisterMessage},
    },
    record::{Record, ballot::Stamp, stamp_of},
    register::acceptor::VoterState,
    ring::{
        NodeId,
        chain_config::{Config, MemberState},
    },
    time::Time,
};
use std::collections::BTreeMap;

/// The other replicas' records of a range's configuration register.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Learning {
    rpc: RpcId,
    answers: BTreeMap<NodeId, Option<Record>>,
    until: Time,
}

impl Learning {
    pub(super) fn next_wake(&self) -> Time {
        self.until
    }
}

impl Chain {
    /// Makes this node a learner (a non-voter), because its store is or may be incomplete. It takes
    /// no part in its chains until it has learned their configurations.
    ///
    /// `peers_ceiling` bounds the Paxos rounds that **all** peers have promised or used. `resume`
    /// means that the node already began to learn before a restart. Its stored `MemberState`s then
    /// date from after the data loss, and are kept: in a chain that it has rejoined, it may be the
    /// only member still in sync.
    pub fn learn(&mut self, now: Time, peers_ceiling: u64, resume: bool, out: &mut Effects) {
        self.core.acceptor.learn(peers_ceiling, out);
        for range in self.ranges.values_mut() {
            if !resume {
                range.state = MemberState::lost();
                out.push(Effect::Persist(Write::MemberState(range.id, MemberState::lost())));
            }
            let rpc = self.core.next_rpc();
            let learning = Learning { rpc, answers: BTreeMap::new(), until: now };
            range.learning = range.entry.is_voter(self.core.me).then_some(learning);
        }
        self.vote_if_learned();
    }

    /// Discards all responses of `node`, which has lost its store. Call this **before sending
    /// `node` a `Welcome`**, and deliver none of its earlier messages afterwards.
    pub fn forget(&mut self, node: NodeId) {
        for range in self.ranges.values_mut() {
            range.register.forget(node);
            range.forget_source(node);
            range.forget_present(node);
            if let Some(learning) = &mut range.learning {
                learning.answers.remove(&node);
            }
        }
    }

    pub(super) fn vote_if_learned(&mut self) {
        let learner = self.voter_state() == VoterState::Learner;
        if learner && self.ranges.values().all(|range| range.learning.is_none()) {
            self.core.acceptor.vote();
        }
    }
}

impl RangeChain {
    /// Discards the responses so far, because other nodes vote on the configuration now.
    pub(super) fn restart_learning(&mut self, core: &mut Core) {
        if let Some(learning) = &mut self.learning {
            (learning.rpc, learning.answers) = (core.next_rpc(), BTreeMap::new());
        }
    }

    /// The nodes from which `me` learns the configuration. While a move is taken back, its newcomer
    /// may be dead. Every joint quorum with an old replica has another old one, so these suffice.
    fn learning_sources(&self, me: NodeId) -> Vec<NodeId> {
        let old = &self.entry.replicas;
        let old_suffice = self.entry.is_reverting() && old.len() > 1 && old.contains(&me);
        let voters = if old_suffice { old } else { &self.replicas };
        voters.iter().copied().filter(|node| *node != me).collect()
    }

    pub(super) fn is_learning(&self, rpc: RpcId) -> bool {
        self.learning.as_ref().is_some_and(|learning| learning.rpc == rpc)
    }

    /// Queries the replicas that have not responded. If all have responded and they differ, asks
    /// one of them to rewrite the register.
    pub(super) fn wake_learning(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        let (others, timeout) = (self.learning_sources(core.me), self.timeout(core));
        let Some(learning) = self.learning.as_mut().filter(|learning| learning.until <= now) else {
            return;
        };
        learning.until = now + timeout;
        if learning.answers.len() == others.len() {
            learning.answers.clear();
            learning.rpc = core.next_rpc();
            let at = usize::try_from(learning.rpc.n).unwrap_or(0) % others.len().max(1);
            if let Some(to) = others.get(at) {
                let body = RegisterMessage::Settle;
                return io.send(*to, ConfigRound { range: self.id, body });
            }
        }
        for to in others.into_iter().filter(|node| !learning.answers.contains_key(node)) {
            let query = Query { key: self.register.key().clone(), rpc: learning.rpc, cached: None };
            let body = RegisterMessage::Query(query);
            io.send(to, ConfigRound { range: self.id, body });
        }
    }

    pub(super) fn on_learner_response(
        &mut self,
        core: &mut Core,
        from: NodeId,
        stored: StoredRecord,
        io: &mut ChainIo<'_>,
    ) {
        let others = self.learning_sources(core.me).len();
        let Some(learning) = &mut self.learning else { return };
        let record = match stored {
            StoredRecord::Record(record) => Some(record),
            StoredRecord::Nothing | StoredRecord::Same(_) => None,
        };
        learning.answers.insert(from, record);
        let stamps: Vec<Option<Stamp>> =
            learning.answers.values().map(|record| stamp_of(record.as_ref())).collect();
        let agreed = stamps.array_windows().all(|[one, next]| one == next);
        if stamps.len() < others || !agreed {
            return;
        }
        let chosen = learning.answers.values().flatten().next().cloned();
        self.learning = None;
        let config = chosen.as_ref().and_then(|record| Config::parse(record.datum.value()?));
        if let Some(record) = chosen {
            let (mut effects, row) = (Effects::new(), self.register.row().cloned());
            let key = self.register.key().clone();
            core.acceptor.install(key, record, row.as_ref(), &mut effects);
            self.apply_effects(core, effects, io);
        }
        self.adopt(core, config.unwrap_or_else(|| Config::first(&self.entry.replicas)), io);
    }
}
