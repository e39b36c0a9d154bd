//! Negative controls for quorums. They alter the messages and effects around the state machines.

use super::{Rule, is_broken};
use simpledynamo_protocol::{
    effect::{Effect, Effects},
    message::{AcceptIf, Listed, Message, Outcome, Request, Row, RpcId, State},
    record::{Key, Record, ballot::Ballot, stamp_of},
    register::{
        catchup::SyncState,
        proposer::{CachedState, Config, Proposer},
    },
    ring::NodeId,
    time::Now,
};
use std::collections::BTreeMap;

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

/// For the control `LateRepliesCount`: whether `message` is a probe, at which its request ends.
pub(crate) fn times_out(message: &Message) -> bool {
    is_broken(Rule::LateRepliesCount) && matches!(message, Message::Fetch(it) if it.keys.is_empty())
}

/// For the controls `QuorumMakesReady` and `CaughtUpNeedsAll`: one flag stands for the other.
pub(crate) fn reported(state: SyncState) -> SyncState {
    if is_broken(Rule::QuorumMakesReady) {
        SyncState { caught_up_with_quorum: state.caught_up, ..state }
    } else if is_broken(Rule::CaughtUpNeedsAll) {
        SyncState { caught_up: state.caught_up_with_quorum, ..state }
    } else {
        state
    }
}

/// Buffers the peers' lists of rows for each catch-up request, until both peers have answered.
#[derive(Default)]
pub(crate) struct Listings(BTreeMap<RpcId, BTreeMap<NodeId, Listed>>);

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
        let rpc = listed.rpc;
        let mut answers = self.0.remove(&rpc).unwrap_or_default();
        answers.insert(from, listed);
        if answers.len() < 2 {
            self.0.insert(rpc, answers);
            return Vec::new();
        }
        let mut rows: BTreeMap<Key, Row> = BTreeMap::new();
        for row in answers.values().flat_map(|listed| &listed.rows) {
            let newer = |other: &Row| other.stamp < row.stamp;
            if rows.get(&row.key).is_none_or(newer) {
                rows.insert(row.key.clone(), row.clone());
            }
        }
        let larger: Vec<Row> = rows.into_values().collect();
        let all = answers.into_iter();
        all.map(|(node, listed)| (node, Listed { rows: larger.clone(), ..listed })).collect()
    }
}
