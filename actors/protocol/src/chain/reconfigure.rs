//! Chain reconfiguration: a node that suspects a failure surveys the range's replicas, and proposes
//! a chain of the members that respond.
//!
//! A timeout only starts a survey, and a survey only leads to a proposal. The chain changes by a
//! compare-and-set of the configuration register, which succeeds only if the surveyed configuration
//! is still current. Its accept phase *seals* the old epoch: once a majority of the replicas has
//! durably accepted the change, no tail of the old epoch gets a confirmation.
//!
//! A member that is late but answers probes gets more time.
//!
//! A node that hears from no majority proposes nothing, because its own inbound links may be the
//! fault, while its proposals would still arrive. The new chain keeps the order of the old one,
//! drops members that were silent or lost their data, and starts with a member that is in sync. So
//! its head holds every committed write.

use super::{ChainIo, Core, RangeChain, config_register::RegisterOp};
use crate::{
    effect::Write,
    message::{
        RpcId,
        chain::{Fitness, Present},
    },
    ring::{
        NodeId,
        chain_config::{Config, LOSS_FORCED},
    },
    time::Time,
};
use std::{collections::BTreeMap, time::Duration};

/// How long a survey waits for responses, in request timeouts. A failover delays a client by the
/// router's timeout, plus this wait, plus the rounds of the configuration register.
const SURVEY_TIMEOUTS: u32 = 2;

/// For how many further request timeouts a survey waits for a member that answers probes. The wait
/// is limited, because such a member's disk may hang.
const SURVEY_EXTENSIONS: u32 = 4;

/// That wait grows by this many of the surveying node's own stalls.
const SURVEY_STALLS: u32 = 4;

const SURVEY_PAUSE: Duration = Duration::from_millis(50);

/// How often the head announces the chain to replicas that are not in it. A replica that was only
/// paused does not know that it was removed.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum SurveyState {
    Idle,
    Collecting {
        rpc: RpcId,
        began: Time,
        until: Time,
        present: BTreeMap<NodeId, Fitness>,
    },
    /// A new chain has been proposed to the register.
    Changing,
}

impl SurveyState {
    pub(super) fn is_open(&self) -> bool {
        !matches!(self, SurveyState::Idle)
    }
}

impl RangeChain {
    fn fitness(&self, core: &Core) -> Fitness {
        let head = self.state.config.head() == Some(core.me);
        match () {
            () if self.serves(core) => Fitness::InSync,
            () if core.votes() && self.state.is_loss_accepted() => Fitness::LossAccepted,
            () if core.votes() && self.state.clean && !head => Fitness::Copying,
            () => Fitness::Lost,
        }
    }

    /// The unit of a survey's waits. The requests must outlast a survey, even if the silent member has
    /// stalled before.
    fn survey_timeout(&self, core: &Core) -> Duration {
        self.timeout(core).min(self.survey_limit.max(core.settings.request_timeout))
    }

    /// Surveys all replicas of the range, unless a survey is in progress or has just ended.
    pub(super) fn start_survey(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let now = io.now.mono;
        if self.survey.is_open() || now < self.survey_after || !self.has_vote(core) {
            return;
        }
        if self.state.config.epoch == 0 || self.is_sealed() {
            self.survey_after = now + SURVEY_PAUSE;
            return self.start_register_op(core, RegisterOp::Settle, io);
        }
        let rpc = core.next_rpc();
        let until = now + self.survey_timeout(core) * SURVEY_TIMEOUTS;
        let mut present = BTreeMap::new();
        for node in &self.replicas {
            if *node == core.me {
                present.insert(core.me, self.fitness(core));
            } else {
                let config = self.state.config.clone();
                io.send(*node, crate::message::chain::Survey { range: self.id, config, rpc });
            }
        }
        self.survey = SurveyState::Collecting { rpc, began: now, until, present };
        self.check_survey(core, io);
    }

    pub(super) fn on_survey(
        &mut self,
        core: &mut Core,
        from: NodeId,
        survey: &crate::message::chain::Survey,
        io: &mut ChainIo<'_>,
    ) {
        if !core.votes() || !self.check_epoch(core, from, &survey.config, io) {
            return;
        }
        let (epoch, fitness) = (self.state.config.epoch, self.fitness(core));
        io.send(from, Present { range: self.id, epoch, rpc: survey.rpc, fitness });
    }

    pub(super) fn on_present(
        &mut self,
        core: &mut Core,
        from: NodeId,
        body: &Present,
        io: &mut ChainIo<'_>,
    ) {
        if let SurveyState::Collecting { rpc, present, .. } = &mut self.survey
            && *rpc == body.rpc
            && body.epoch == self.state.config.epoch
        {
            present.insert(from, body.fitness);
            self.awaiting_peer = false;
            self.check_survey(core, io);
        }
    }

    pub(super) fn resend_survey(&self, node: NodeId, io: &mut ChainIo<'_>) {
        if let SurveyState::Collecting { rpc, present, .. } = &self.survey
            && !present.contains_key(&node)
        {
            let (config, rpc) = (self.state.config.clone(), *rpc);
            io.send(node, crate::message::chain::Survey { range: self.id, config, rpc });
        }
    }

    /// Discards the response of `node`, which has since lost its store.
    pub(super) fn forget_present(&mut self, node: NodeId) {
        if let SurveyState::Collecting { present, .. } = &mut self.survey {
            present.remove(&node);
        }
    }

    /// Ends the survey early if all members have responded, and either the chain needs no change or
    /// a majority of the replicas has responded.
    fn check_survey(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let SurveyState::Collecting { present, .. } = &self.survey else { return };
        let members = &self.state.config.members;
        let all = members.iter().all(|member| present.contains_key(&member.node));
        let intact = survivors(&self.state.config, present).members == *members;
        if all
            && !self.awaiting_peer
            && ((intact && !self.must_drop_leavers(core)) || self.is_majority(present))
        {
            self.finish_survey(core, io);
        }
    }

    fn is_majority(&self, present: &BTreeMap<NodeId, Fitness>) -> bool {
        self.entry.majority().is_met_by(present.keys().copied())
    }

    fn finish_survey(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        let SurveyState::Collecting { mut present, .. } =
            std::mem::replace(&mut self.survey, SurveyState::Idle)
        else {
            return;
        };
        let now = io.now.mono;
        self.survey_after = now + SURVEY_PAUSE;
        let has_majority = self.is_majority(&present);
        let restart = self.restart(core, &present);
        let in_sync =
            present.iter().filter(|(_, it)| **it == Fitness::InSync).map(|(node, _)| *node);
        if has_majority && self.must_drop_leavers(core) && self.can_replace_leavers(in_sync) {
            present.retain(|node, _| self.is_wanted(*node));
        }
        let mut next = survivors(&self.state.config, &present);
        if next.members.is_empty() {
            next = restart.unwrap_or(next);
        }
        self.broken = next.members != self.state.config.members;
        if !self.broken {
            self.revoke_accepted_loss(core, io);
            let lost = now.0.saturating_sub(self.timeout(core).as_micros() as u64);
            self.resend(core, Time(lost), io);
            self.release(core, io);
        } else if has_majority && !next.members.is_empty() {
            self.change(core, next, io);
        }
    }

    /// The chain to restart with if no member is in sync: one node whose data loss an operator has
    /// accepted. The node nearest the old head is preferred, because it had the most data.
    fn restart(&self, core: &Core, present: &BTreeMap<NodeId, Fitness>) -> Option<Config> {
        let config = &self.state.config;
        let members = || config.members.iter().map(|member| member.node);
        let accepted = |node: &NodeId| present.get(node) == Some(&Fitness::LossAccepted);
        let node = members().chain(present.keys().copied()).find(accepted)?;
        if members().all(|member| present.contains_key(&member)) {
            return Some(config.restarted_from(node, 0));
        }
        // A silent member may be in sync, in an epoch that the register has lost. `accept-loss` has
        // raised the ceiling above all such epochs.
        let is_forced = self.state.in_sync_since == LOSS_FORCED;
        is_forced.then(|| config.restarted_from(node, core.acceptor.ceiling()))
    }

    /// An operator may allow the chain to restart from this node despite its data loss. This
    /// withdraws that permission if the chain works without this node, and so has better data.
    fn revoke_accepted_loss(&mut self, core: &Core, io: &mut ChainIo<'_>) {
        if self.state.is_loss_accepted() && self.state.config.since(core.me).is_none() {
            self.state.in_sync_since = 0;
            io.persist(Write::MemberState(self.id, self.state.clone()));
        }
    }

    /// Proposes `next` as the chain of the next epoch.
    pub(super) fn change(&mut self, core: &mut Core, next: Config, io: &mut ChainIo<'_>) {
        if !self.register.is_busy() {
            self.survey = SurveyState::Changing;
            self.start_register_op(core, RegisterOp::Change(next), io);
        }
    }

    pub(super) fn change_failed(&mut self, _: &Core, io: &ChainIo<'_>) {
        self.survey = SurveyState::Idle;
        self.survey_after = io.now.mono + SURVEY_PAUSE;
    }

    pub(super) fn wake_survey(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        match &self.survey {
            SurveyState::Collecting { until, .. } if *until <= io.now.mono => {
                if !self.extend_survey(core, io) {
                    self.finish_survey(core, io);
                }
            }
            SurveyState::Idle if self.wants_survey(core) => self.start_survey(core, io),
            SurveyState::Idle | SurveyState::Collecting { .. } | SurveyState::Changing => {}
        }
    }

    /// The members that have not answered the survey for half a request timeout.
    pub(super) fn late_members(&self, core: &Core, now: Time) -> impl Iterator<Item = NodeId> {
        let present = match &self.survey {
            SurveyState::Collecting { began, present, .. } => {
                (now.since(*began) >= self.survey_timeout(core) / 2).then_some(present)
            }
            SurveyState::Idle | SurveyState::Changing => None,
        };
        let members = self.state.config.members.iter().map(|member| member.node);
        members.filter(move |node| present.is_some_and(|present| !present.contains_key(node)))
    }

    /// Repeats the survey for the late members that answer probes, so that a busy member stays in
    /// the chain. Returns whether the survey goes on.
    ///
    /// A stall of this node delays its survey and its probes, so it does not count as silence.
    fn extend_survey(&mut self, core: &Core, io: &mut ChainIo<'_>) -> bool {
        let SurveyState::Collecting { began, ref present, .. } = self.survey else { return false };
        let (now, timeout) = (io.now.mono, self.survey_timeout(core));
        let stalled = |since: Time| core.last_stall.end.since(core.last_stall.start.max(since));
        let silence = |since: Time| now.since(since).saturating_sub(stalled(since));
        let may_be_alive = |node: &NodeId| {
            silence(began) < timeout * SURVEY_TIMEOUTS
                || core.probed.get(node).is_some_and(|at| silence(*at) < timeout)
        };
        // The time-out may have grown, so that a missing member is not even late.
        let members = self.state.config.members.iter().map(|member| member.node);
        let missing = members.filter(|node| !present.contains_key(node));
        let awaited: Vec<_> = missing.filter(may_be_alive).collect();
        let limit = timeout * (SURVEY_TIMEOUTS + SURVEY_EXTENSIONS) + core.stall * SURVEY_STALLS;
        if awaited.is_empty() || now.since(began) >= limit {
            return false;
        }
        if let SurveyState::Collecting { until, .. } = &mut self.survey {
            *until = now + timeout;
        }
        awaited.into_iter().for_each(|node| self.resend_survey(node, io));
        true
    }

    fn wants_survey(&self, core: &Core) -> bool {
        let lost = self.fitness(core) == Fitness::Lost;
        let must_leave = core.votes() && lost && self.state.config.since(core.me).is_some();
        let has_no_config = self.has_vote(core) && self.state.config.epoch == 0;
        let may_restart = core.votes() && self.state.is_loss_accepted();
        !self.parked.is_empty()
            || self.broken
            || must_leave
            || has_no_config
            || may_restart
            || self.must_drop_leavers(core)
    }

    pub(super) fn next_survey(&self, core: &Core) -> Option<Time> {
        match &self.survey {
            SurveyState::Collecting { until, .. } => Some(*until),
            SurveyState::Idle if self.wants_survey(core) => Some(self.survey_after),
            SurveyState::Idle | SurveyState::Changing => None,
        }
    }

    /// Whether this node is the head of a chain that lacks some replicas.
    pub(super) fn must_announce(&self, core: &Core) -> bool {
        let config = &self.state.config;
        config.head() == Some(core.me) && self.wanted().any(|node| config.since(node).is_none())
    }

    pub(super) fn wake_announce(&mut self, core: &Core, io: &mut ChainIo<'_>) {
        if !self.must_announce(core) || io.now.mono < self.announce_at {
            return;
        }
        self.announce_at = io.now.mono + ANNOUNCE_EVERY;
        for node in self.wanted().filter(|node| self.state.config.since(*node).is_none()) {
            self.announce_to(node, io);
        }
    }

    /// Switches to a newer configuration that is known to be chosen. The switch is persisted before
    /// anything is sent in the new epoch.
    pub(super) fn adopt(&mut self, core: &mut Core, config: Config, io: &mut ChainIo<'_>) {
        if config.epoch <= self.state.config.epoch {
            return;
        }
        let source = self.state.config.before(core.me);
        self.state = self.state.moved_to(config, core.me);
        io.persist(Write::MemberState(self.id, self.state.clone()));
        self.survey = SurveyState::Idle;
        self.broken = false;
        for read in self.reads.take() {
            self.parked.push_back(read);
        }
        self.settle_unacked(core, io);
        let stays = source.is_some() && self.state.config.before(core.me) == source;
        self.plan_copy(core, !stays, io.now.mono);
        self.release(core, io);
    }

    pub(super) fn on_announce(
        &mut self,
        core: &mut Core,
        from: NodeId,
        config: Config,
        io: &mut ChainIo<'_>,
    ) {
        if config.epoch < self.state.config.epoch {
            return self.announce_to(from, io);
        }
        let is_current = config == self.state.config;
        self.adopt(core, config, io);
        if is_current && self.state.config.before(core.me) == Some(from) {
            // The predecessor has restarted, and no longer knows which writes it has not forwarded.
            self.plan_copy(core, true, io.now.mono);
        }
    }
}

/// Builds the next chain from the members that responded, starting at the first that is in sync.
fn survivors(config: &Config, present: &BTreeMap<NodeId, Fitness>) -> Config {
    let in_sync = |node| present.get(&node) == Some(&Fitness::InSync);
    let first = config.members.iter().position(|member| in_sync(member.node));
    let behind = |node| {
        let at = config.members.iter().position(|member| member.node == node);
        first.is_some() && at >= first
    };
    config.keeping(|node| {
        in_sync(node) || present.get(&node) == Some(&Fitness::Copying) && behind(node)
    })
}
