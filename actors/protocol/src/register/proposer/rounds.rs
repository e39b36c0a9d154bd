//! Proposer rounds: begin, prepare, accept and query.

use super::{
    FAILURES_MAX, Proposer, QueuedRequest,
    batch::{AppliedRequest, BATCH_MAX, ROUND_STEPS_MAX},
    conditional::ConditionalRound,
    tally::VoteTally,
};
use crate::{
    effect::{Effect, Effects, Note, RoundKind},
    message::{
        Accept, Message, NoVote, Prepare, Promise, Query, Reason, Refused, Round, RpcId, State,
        StoredRecord,
    },
    record::{
        Record,
        ballot::{Ballot, Stamp},
        stamp_of,
    },
    ring::NodeId,
    time::Now,
};
use simpledynamo_data::entity::leases;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Idle,
    /// Waiting for the local replica to allocate a ballot.
    Beginning,
    /// Phase 1: waiting for promises. `refused` means that a replica has promised a higher ballot.
    Preparing {
        ballot: Ballot,
        promises: BTreeMap<NodeId, Option<Record>>,
        refused: bool,
        tally: VoteTally,
    },
    /// Both phases at once: waiting for a peer to store the record.
    Conditional(ConditionalRound),
    /// Phase 2: waiting for votes.
    Accepting {
        record: Record,
        served: Vec<AppliedRequest>,
        refused: bool,
        tally: VoteTally,
    },
    /// Waiting for the replicas' stamps.
    Querying {
        rpc: RpcId,
        cached: Option<Record>,
        answers: BTreeMap<NodeId, Option<Stamp>>,
        batch: Vec<QueuedRequest>,
        tally: VoteTally,
        /// Replicas that are queried only if the others disagree or are late.
        unqueried: Vec<NodeId>,
    },
    /// A random pause after a failed round, so that one of two competing coordinators wins.
    BackingOff,
}

impl Phase {
    /// The current round's kind, and its ballot if it has one.
    fn round(&self) -> Option<(RoundKind, Ballot)> {
        match self {
            Phase::Idle | Phase::BackingOff => None,
            Phase::Beginning => Some((RoundKind::Begin, Ballot::ZERO)),
            Phase::Preparing { ballot, .. } => Some((RoundKind::Prepare, *ballot)),
            Phase::Accepting { record, .. } => Some((RoundKind::Accept, record.stamp.ballot)),
            Phase::Conditional(round) => Some((RoundKind::Accept, round.ballot())),
            Phase::Querying { .. } => Some((RoundKind::Query, Ballot::ZERO)),
        }
    }
}

impl Proposer {
    // Acquiring a ballot.

    /// Requests a new ballot from the local replica. Only the replica knows which rounds this node
    /// has used, including those before a restart.
    pub(super) fn start_ballot(&mut self, now: Now, out: &mut Effects) {
        self.cache.owned = None;
        self.enter(Phase::Beginning, now.mono + self.round_timeout());
        let batch = self.queue.iter().take(BATCH_MAX);
        Self::note_round(RoundKind::Begin, Stamp::default(), batch, out);
        out.push(Effect::Begin { key: self.key.clone(), above: self.max_round });
    }

    pub(super) fn on_promise(&mut self, now: Now, from: NodeId, body: Promise, out: &mut Effects) {
        if matches!(self.phase, Phase::Beginning) {
            if from != self.config.me || body.ballot.node != self.config.me {
                return;
            }
            self.max_round = self.max_round.max(body.ballot.round);
            if self.start_conditional(now, &body, out) {
                return;
            }
            self.start_prepare(now, body.ballot, out);
        }
        let Phase::Preparing { ballot, promises, tally, .. } = &mut self.phase else { return };
        if *ballot != body.ballot {
            return;
        }
        promises.insert(from, body.record);
        tally.vote(from);
        if self.config.read_quorum(&self.joint).is_met_by(promises.keys().copied()) {
            self.take_ownership(now, out);
        }
    }

    fn start_prepare(&mut self, now: Now, ballot: Ballot, out: &mut Effects) {
        let phase = Phase::Preparing {
            ballot,
            promises: BTreeMap::new(),
            refused: false,
            tally: self.tally(),
        };
        self.enter(phase, now.mono + self.round_timeout());
        let batch = self.queue.iter().take(BATCH_MAX);
        Self::note_round(RoundKind::Prepare, Stamp { ballot, version: 0 }, batch, out);
        for to in self.others() {
            self.send(to, Prepare { key: self.key.clone(), ballot }, out);
        }
    }

    /// Takes ownership after a quorum has promised. The record with the largest stamp among the
    /// promises is the state to build on.
    fn take_ownership(&mut self, now: Now, out: &mut Effects) {
        let Phase::Preparing { ballot, promises, .. } =
            std::mem::replace(&mut self.phase, Phase::Idle)
        else {
            return;
        };
        let state = promises.values().flatten().max_by_key(|record| record.stamp).cloned();
        let stamp = Stamp { ballot, version: stamp_of(state.as_ref()).map_or(0, |at| at.version) };
        out.push(Effect::Note(Note::Quorum { kind: RoundKind::Prepare, stamp }));
        let same = promises
            .iter()
            .filter(|(_, stored)| stamp_of(stored.as_ref()) == stamp_of(state.as_ref()));
        self.cache.chosen =
            self.config.write_quorum(&self.joint).is_met_by(same.map(|(node, _)| *node));
        self.cache.record = state;
        self.cache.owned = Some(ballot);
        self.advance(now, out);
    }

    // Writes.

    /// Serves the waiting requests while the key is owned, by proposing the resulting state.
    ///
    /// If the requests change nothing, they must still be answered from a chosen state. A state
    /// that is not known to be chosen is written back. Otherwise the replicas are queried, because
    /// another coordinator may have taken over the key.
    pub(super) fn write_or_confirm(&mut self, now: Now, out: &mut Effects) {
        let Some(ballot) = self.cache.owned else { return };
        let (mut builder, mut served) =
            self.apply_batch(self.builder(self.cache.record.as_ref(), now));
        // The new pages of a record that is not known to be chosen may be at only one replica. It is
        // written back with them before a record may link to them. A deletion need not wait, so it
        // works even if the replicas have no space for those pages.
        let has_unchosen_pages = !self.cache.chosen
            && self.cache.record.as_ref().is_some_and(|record| !record.new_pages().is_empty());
        if has_unchosen_pages && builder.has_pages() {
            self.requeue(served.drain(..).map(|served| served.waiting));
        } else if builder.changed() {
            let base = self.cache.record.as_ref();
            let start = Stamp { ballot, version: base.map_or(0, |base| base.stamp.version) };
            let pages = (&self.key, &self.pages);
            let expirations = builder.take_expirations();
            let record = builder.into_record(start, (base, self.cache.chosen), pages);
            self.unreported.propose(stamp_of(base), record.stamp, expirations);
            return self.start_accept(now, record, served, out);
        }
        match self.cache.record.clone() {
            Some(state) if !self.cache.chosen => {
                // If the state already has this ballot, raise its version. Otherwise delayed votes
                // for the old stamp would count, and they do not prove that this node still owns
                // the key.
                let again = state.stamp.ballot == ballot;
                let version = state.stamp.version + u64::from(again);
                let stamp = Stamp { ballot, version };
                self.unreported.propose(Some(state.stamp), stamp, Vec::new());
                let record = Record { stamp, ..state };
                self.start_accept(now, record, served, out);
            }
            _ => {
                let unchanging =
                    |served: AppliedRequest| QueuedRequest { changes: false, ..served.waiting };
                self.requeue(served.into_iter().map(unchanging));
                self.start_query(now, out);
            }
        }
    }

    fn start_accept(
        &mut self,
        now: Now,
        record: Record,
        served: Vec<AppliedRequest>,
        out: &mut Effects,
    ) {
        let batch = served.iter().map(|served| &served.waiting);
        Self::note_round(RoundKind::Accept, record.stamp, batch, out);
        for to in self.voters() {
            self.send(to, Accept { key: self.key.clone(), record: record.clone() }, out);
        }
        self.cache.record = Some(record.clone());
        self.cache.chosen = false;
        let phase = Phase::Accepting { record, served, refused: false, tally: self.tally() };
        self.enter(phase, now.mono + self.round_timeout());
    }

    pub(super) fn on_accepted(&mut self, now: Now, from: NodeId, stamp: Stamp, out: &mut Effects) {
        self.confirm_conditional(now, stamp, out);
        let Phase::Accepting { record, tally, .. } = &mut self.phase else { return };
        if record.stamp != stamp {
            return;
        }
        tally.vote(from);
        if !self.config.write_quorum(&self.joint).is_met_by(tally.voters()) {
            return;
        }
        let Phase::Accepting { served, refused, .. } =
            std::mem::replace(&mut self.phase, Phase::Idle)
        else {
            return;
        };
        out.push(Effect::Note(Note::Quorum { kind: RoundKind::Accept, stamp }));
        self.unreported.settle(stamp, out);
        if let Some(record) = self.cache.record.as_ref().filter(|record| record.stamp == stamp)
            && let Some(header) = leases::header_with_claims(&self.key, &record.datum)
        {
            out.push(Effect::Claimed(self.key.clone(), header.clone()));
        }
        self.cache.chosen = true;
        self.failures = self.failures.saturating_sub(1);
        if refused {
            self.cache.owned = None;
        }
        for served in served {
            served.send_answer(out);
        }
        self.report_held(now.mono, now.mono, out);
        self.advance(now, out);
    }

    // Reads.

    /// Queries the replicas for the requests at the front of the queue that need no write. Later
    /// requests cannot join, because a query must not answer a read that arrived after it.
    pub(super) fn start_query(&mut self, now: Now, out: &mut Effects) {
        let owned = self.cache.owned.is_some();
        let fits = |waiting: &QueuedRequest| !waiting.changes && (owned || waiting.may_query());
        let count = self.queue.iter().take(BATCH_MAX).take_while(|waiting| fits(waiting)).count();
        let batch: Vec<_> = self.queue.drain(..count).collect();
        self.rpc.n += 1;
        let (rpc, cached) = (self.rpc, self.cache.record.clone());
        let stamp = stamp_of(cached.as_ref()).unwrap_or_default();
        Self::note_round(RoundKind::Query, stamp, batch.iter(), out);
        let mut targets: Vec<_> = self.voters().collect();
        let (mut unqueried, mut wait) = (Vec::new(), self.round_timeout());
        if self.thrifty {
            targets.sort_by_key(|node| (*node != self.config.me, self.proximity.rank_of(*node)));
            let first = self.config.write_quorum(&self.joint).pick(targets.iter().copied()).count();
            unqueried = targets.split_off(first);
        }
        // A joint quorum may need every voter. Giving up early would then only repeat the query.
        if !unqueried.is_empty() {
            wait = self.last_replica_wait();
        }
        for to in targets {
            let query = Query { key: self.key.clone(), rpc, cached: stamp_of(cached.as_ref()) };
            self.send(to, query, out);
        }
        let (answers, tally) = (BTreeMap::new(), self.tally());
        self.enter(
            Phase::Querying { rpc, cached, answers, batch, tally, unqueried },
            now.mono + wait,
        );
    }

    /// Queries the remaining replicas. If a quorum has already responded and disagrees, the wait is
    /// short, because the rest may be dead but not yet suspected.
    fn query_remaining(&mut self, now: Now, out: &mut Effects) {
        let Phase::Querying { rpc, cached, unqueried, answers, .. } = &mut self.phase else {
            return;
        };
        let (rpc, cached, unqueried) = (*rpc, stamp_of(cached.as_ref()), std::mem::take(unqueried));
        let enough = self.config.write_quorum(&self.joint).is_met_by(answers.keys().copied());
        for to in unqueried {
            self.send(to, Query { key: self.key.clone(), rpc, cached }, out);
        }
        let phase = std::mem::replace(&mut self.phase, Phase::Idle);
        let wait = if enough { self.last_replica_wait() } else { self.round_timeout() };
        self.enter(phase, now.mono + wait);
    }

    pub(super) fn on_state(&mut self, now: Now, from: NodeId, body: State, out: &mut Effects) {
        let Phase::Querying { rpc, cached, answers, tally, .. } = &mut self.phase else { return };
        if *rpc != body.rpc {
            return;
        }
        tally.vote(from);
        answers.insert(from, body.stored.stamp());
        let stamp = body.stored.stamp();
        let same = answers.iter().filter(|(_, stored)| **stored == stamp);
        if self.config.write_quorum(&self.joint).is_met_by(same.map(|(node, _)| *node)) {
            let record = match body.stored {
                StoredRecord::Nothing => None,
                StoredRecord::Same(_) => cached.take(),
                StoredRecord::Record(record) => Some(record),
            };
            return self.finish_query(now, record, out);
        }
        self.check_query(now, out);
    }

    /// Answers the query's batch from `state`, which a write quorum holds. The first request that
    /// would change the state returns to the queue, with all requests after it.
    fn finish_query(&mut self, now: Now, state: Option<Record>, out: &mut Effects) {
        let Phase::Querying { batch, .. } = std::mem::replace(&mut self.phase, Phase::Idle) else {
            return;
        };
        let stamp = stamp_of(state.as_ref()).unwrap_or_default();
        out.push(Effect::Note(Note::Quorum { kind: RoundKind::Query, stamp }));
        self.unreported.settle(stamp, out);
        if stamp_of(self.cache.record.as_ref()) != stamp_of(state.as_ref()) {
            self.cache.owned = None;
        }
        self.cache.record = state;
        self.cache.chosen = true;
        self.failures = self.failures.saturating_sub(1);
        let mut batch = batch.into_iter();
        let mut back = Vec::new();
        let mut has_answered = false;
        let mut builder = self.builder(self.cache.record.as_ref(), now);
        for mut waiting in batch.by_ref() {
            let outcome = builder.serve(&waiting.request, waiting.proposed, &self.pages);
            if builder.changed() {
                waiting.changes = true;
                back.push(waiting);
                break;
            }
            AppliedRequest { waiting, outcome }.send_answer(out);
            has_answered = true;
            if builder.steps() >= ROUND_STEPS_MAX {
                break;
            }
        }
        back.extend(batch);
        self.requeue(back.into_iter());
        if has_answered {
            self.report_held(now.mono, now.mono, out);
        }
        self.advance(now, out);
    }

    /// Decides how a query without agreement continues: it asks the remaining replicas, waits
    /// briefly for the last one, writes the state back, or gives up.
    fn check_query(&mut self, now: Now, out: &mut Effects) {
        let Phase::Querying { answers, tally, unqueried, .. } = &self.phase else { return };
        if !unqueried.is_empty() {
            if tally.all_responded_except(unqueried.len()) {
                self.query_remaining(now, out);
            }
        } else if tally.all_responded_except(0) {
            if self.config.read_quorum(&self.joint).is_met_by(answers.keys().copied()) {
                self.write_back(now, out);
            } else {
                self.give_up(now, out);
            }
        } else if self.config.write_quorum(&self.joint).is_met_by(answers.keys().copied()) {
            self.until = self.until.min(now.mono + self.last_replica_wait());
        }
    }

    fn write_back(&mut self, now: Now, out: &mut Effects) {
        let Phase::Querying { mut batch, .. } = std::mem::replace(&mut self.phase, Phase::Idle)
        else {
            return;
        };
        out.push(Effect::Note(Note::WriteBack));
        self.cache.chosen = false;
        if self.cache.owned.is_none() || self.cache.record.is_none() {
            self.cache.owned = None;
            if let Some(first) = batch.first_mut() {
                first.changes = true;
            }
        }
        self.requeue(batch.into_iter());
        self.advance(now, out);
    }

    // Refusals and timeouts.

    /// Resends the current round's request after a reconnect to `node`, unless it has responded.
    /// The request is identical, so duplicates and extra calls are harmless.
    pub fn resend(&self, node: NodeId, out: &mut Effects) {
        let key = self.key.clone();
        let (message, has_responded): (Message, _) = match &self.phase {
            Phase::Preparing { ballot, tally, .. } => {
                (Prepare { key, ballot: *ballot }.into(), tally.has_responded(node))
            }
            Phase::Conditional(round) => (round.request.clone().into(), round.has_responded(node)),
            Phase::Accepting { record, tally, .. } => {
                (Accept { key, record: record.clone() }.into(), tally.has_responded(node))
            }
            Phase::Querying { rpc, cached, tally, unqueried, .. } if !unqueried.contains(&node) => {
                let query = Query { key, rpc: *rpc, cached: stamp_of(cached.as_ref()) };
                (query.into(), tally.has_responded(node))
            }
            Phase::Idle | Phase::Beginning | Phase::Querying { .. } | Phase::BackingOff => return,
        };
        if !has_responded && self.others().any(|other| other == node) {
            self.send(node, message, out);
        }
    }

    pub(super) fn on_refused(&mut self, now: Now, from: NodeId, body: &Refused, out: &mut Effects) {
        let previous_max = self.max_round;
        self.max_round = self.max_round.max(body.promised.round);
        if self.cache.owned == Some(body.ballot) && !matches!(self.phase, Phase::Accepting { .. }) {
            self.cache.owned = None;
        }
        match &mut self.phase {
            Phase::Preparing { ballot, tally, refused, .. } if *ballot == body.ballot => {
                tally.refuse(from);
                *refused = true;
                self.on_ballot_refused(now, out);
            }
            Phase::Accepting { record, tally, refused, .. }
                if record.stamp.ballot == body.ballot =>
            {
                tally.refuse(from);
                *refused = true;
                self.on_ballot_refused(now, out);
            }
            Phase::Conditional(round) if round.ballot() == body.ballot => {
                round.tally.refuse(from);
                round.refused = true;
                self.on_conditional_declined(now, out);
            }
            // The local replica refused the ballot that it just allocated. Only that ballot has a
            // round above all rounds seen so far; other refusals are for earlier ballots.
            Phase::Beginning if from == self.config.me && body.ballot.round > previous_max => {
                self.give_up(now, out);
            }
            Phase::Preparing { .. }
            | Phase::Conditional(_)
            | Phase::Accepting { .. }
            | Phase::Beginning
            | Phase::Idle
            | Phase::Querying { .. }
            | Phase::BackingOff => {}
        }
    }

    pub(super) fn on_no_vote(&mut self, now: Now, from: NodeId, body: &NoVote, out: &mut Effects) {
        // One of the two nodes is about to get a newer ring map, and the request is not resent then.
        if body.reason == Reason::NotReplica && self.is_current(body.round) {
            self.until = self.until.min(now.mono + self.last_replica_wait());
        }
        match (&mut self.phase, body.round) {
            (Phase::Beginning, Round::Begin) if from == self.config.me => self.give_up(now, out),
            (Phase::Preparing { ballot, tally, .. }, Round::Ballot(requested))
                if *ballot == requested =>
            {
                tally.refuse(from);
                self.check_votes(now, out);
            }
            (Phase::Accepting { record, tally, .. }, Round::Ballot(requested))
                if record.stamp.ballot == requested =>
            {
                tally.refuse(from);
                self.check_votes(now, out);
            }
            (Phase::Conditional(round), Round::Ballot(requested))
                if round.ballot() == requested =>
            {
                round.tally.refuse(from);
                self.check_conditional(now, out);
            }
            (Phase::Querying { rpc, tally, .. }, Round::Query(requested)) if *rpc == requested => {
                tally.refuse(from);
                self.check_query(now, out);
            }
            _ => {}
        }
    }

    fn is_current(&self, round: Round) -> bool {
        match (&self.phase, round) {
            (Phase::Querying { rpc, .. }, Round::Query(requested)) => *rpc == requested,
            (phase, Round::Ballot(requested)) => {
                phase.round().is_some_and(|(_, it)| it == requested)
            }
            _ => false,
        }
    }

    /// Handles a refusal. The ballot is probably lost, so the other replicas get only a short time
    /// to complete the quorum.
    fn on_ballot_refused(&mut self, now: Now, out: &mut Effects) {
        self.until = self.until.min(now.mono + self.last_replica_wait());
        self.check_votes(now, out);
    }

    /// Ends the round if a quorum is no longer possible. Unlike a refused ballot, an abstention
    /// (`NoVote`) does not shorten the timeout, because the remaining replicas are now needed.
    fn check_votes(&mut self, now: Now, out: &mut Effects) {
        let (tally, quorum) = match &self.phase {
            Phase::Preparing { tally, .. } => (tally, self.config.read_quorum(&self.joint)),
            Phase::Accepting { tally, .. } => (tally, self.config.write_quorum(&self.joint)),
            _ => return,
        };
        if !quorum.is_met_without(|node| tally.has_refused(node)) {
            self.give_up(now, out);
        }
    }

    /// Ends the round without a result, and requeues its requests.
    pub(super) fn abandon_round(&mut self, out: &mut Effects) {
        if let Some((kind, ballot)) = self.phase.round() {
            out.push(Effect::Note(Note::Abandoned { kind, ballot }));
        }
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Accepting { served, .. }
            | Phase::Conditional(ConditionalRound { served, .. }) => {
                self.cache = super::CachedState::default();
                // A read of an expired key proposes a tombstone, so its retry must prepare too.
                self.requeue(served.into_iter().map(|served| QueuedRequest {
                    proposed: served.waiting.proposed
                        || served.is_in_state()
                        || served.waiting.request.command.is_read(),
                    ..served.waiting
                }));
            }
            Phase::Querying { batch, .. } => self.requeue(batch.into_iter()),
            Phase::Idle | Phase::Beginning | Phase::Preparing { .. } | Phase::BackingOff => {
                self.cache.owned = None;
            }
        }
    }

    /// Whether a quorum has answered the current round, and one of its replicas knows a higher
    /// ballot. The key then has a quorum and too many coordinators, so a retry would not help.
    fn has_lost_round(&self) -> bool {
        let (Phase::Preparing { tally, refused: true, .. }
        | Phase::Accepting { tally, refused: true, .. }) = &self.phase
        else {
            return false;
        };
        let responders = self.voters().filter(|node| tally.has_responded(*node));
        self.config.write_quorum(&self.joint).is_met_by(responders)
    }

    /// Drops the ballot, requeues the requests, and backs off.
    ///
    /// If an accept was refused and no other round failed recently, the retry is immediate: another
    /// coordinator has taken over the key, usually for just one hedged request.
    fn give_up(&mut self, now: Now, out: &mut Effects) {
        let taken_over = matches!(self.phase, Phase::Accepting { refused: true, .. });
        self.is_outbid = self.has_lost_round();
        self.abandon_round(out);
        if self.is_outbid {
            self.report_held(now.mono, now.mono, out);
        }
        self.expire(now, out);
        if self.queue.is_empty() {
            return;
        }
        if taken_over && self.failures == 0 && !self.config.contended {
            // Retry without a backoff, but count two failures. A success subtracts only one, so the
            // next refusal backs off. Otherwise competing coordinators would never back off.
            self.failures = 2;
            return self.advance(now, out);
        }
        self.failures = (self.failures + 1).min(FAILURES_MAX);
        let span = self.backoff();
        out.push(Effect::Note(Note::BackOff { span }));
        if self.is_outbid {
            self.report_held(now.mono, now.mono + span, out);
        }
        self.enter(Phase::BackingOff, now.mono + span);
    }

    pub(super) fn timed_out(&mut self, now: Now, out: &mut Effects) {
        match &self.phase {
            Phase::BackingOff => {
                self.phase = Phase::Idle;
                self.advance(now, out);
            }
            Phase::Conditional(_) => self.fall_back_to_prepare(now, out),
            Phase::Querying { unqueried, .. } if !unqueried.is_empty() => {
                self.query_remaining(now, out);
                // A request's deadline may have passed too.
                self.wake(now, out);
            }
            Phase::Querying { answers, .. }
                if self.config.read_quorum(&self.joint).is_met_by(answers.keys().copied()) =>
            {
                self.write_back(now, out);
            }
            Phase::Idle
            | Phase::Beginning
            | Phase::Preparing { .. }
            | Phase::Accepting { .. }
            | Phase::Querying { .. } => self.give_up(now, out),
        }
    }

    /// Discards the responses of `from`, which has lost its store. That includes its promises,
    /// although it will still honor them by refusing all old ballots.
    pub(super) fn forget_votes(&mut self, from: NodeId) {
        match &mut self.phase {
            Phase::Preparing { promises, tally, .. } => {
                promises.remove(&from);
                tally.forget(from);
            }
            Phase::Accepting { tally, .. } | Phase::Conditional(ConditionalRound { tally, .. }) => {
                tally.forget(from);
            }
            Phase::Querying { answers, tally, .. } => {
                answers.remove(&from);
                tally.forget(from);
            }
            Phase::Idle | Phase::Beginning | Phase::BackingOff => {}
        }
    }
}
