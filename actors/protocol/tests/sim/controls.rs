//! Negative controls. Each removes one rule from outside: the protocol code is unchanged, and the
//! simulated node around it alters messages, drops state or answers early.

use simpledynamo_protocol::{
    effect::Effect,
    message::{Message, Outcome, Reason, Request, RpcId, State, StoredRecord},
    record::{Key, Record, ballot::Ballot},
    register::proposer::{CachedState, Proposer},
    ring::NodeId,
    routing::Verdict,
};
use std::collections::BTreeMap;

/// The rule that a control removes. The swarm's controls in `actors/src/broken` use the same names.
/// Each comment describes the behavior without the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// One replica is a quorum.
    Majority,
    /// A read returns the newer of two differing answers without writing it back.
    WriteBack,
    /// Records carry no deduplication table.
    ExactlyOnce,
    /// When the deduplication table drops a router's last result, it also forgets which of that
    /// router's operations have ended.
    FinishedIsStale,
    /// A restarted node forgets the durable bound on its promises, and so may break them.
    DurableCeiling,
    /// A replica answers before its write is durable.
    AnswerAfterSync,
    /// After a timeout, the next proposal reuses the ballot and version.
    FreshBallot,
    /// Catch-up installs any newer record, chosen or not.
    InstallChosen,
    /// The failed condition of a retried operation is not stored in the deduplication table.
    RecordFailure,
    /// A node that lost its store votes without catching up.
    LearnerSilent,
    /// Votes that a node cast before it lost its store still count.
    LostVotesDropped,
    /// The router reports an unknown outcome as "not applied".
    HonestUnknown,
    /// Chain: the tail answers reads without confirming its epoch.
    TailConfirms,
    /// Chain: a member removes a suspected member without the configuration register.
    RegisterDecides,
    /// Chain: writes from an older epoch are accepted.
    OldEpochRefused,
    /// Chain: a new head rolls back the unacknowledged writes that it had forwarded.
    HeadKeeps,
    /// Chain: a node joins without copying.
    JoinerCopies,
    /// Chain: a restarted node forgets its epochs.
    DurableSeat,
}

/// A control's state at one node.
#[derive(Clone, Debug, Default)]
pub struct Tamper {
    pub broken: Option<Rule>,
    /// The first answer to each query.
    answers: BTreeMap<RpcId, (NodeId, State)>,
    /// For each key, the coordinator's state before its last proposal under an owned ballot.
    before: BTreeMap<Key, (Ballot, CachedState)>,
    /// Unanswered requests.
    open: BTreeMap<Key, Vec<Request>>,
    pub(super) in_flight: super::chain_controls::InFlight,
}

impl Tamper {
    pub fn new(broken: Option<Rule>) -> Tamper {
        Tamper { broken, ..Tamper::default() }
    }

    pub fn breaks(&self, broken: Rule) -> bool {
        self.broken == Some(broken)
    }

    /// Alters an incoming message to break the selected rule. Returns the messages to handle.
    pub fn incoming(&mut self, from: NodeId, message: Message) -> Vec<(NodeId, Message)> {
        let message = match (self.broken, message) {
            (Some(Rule::RecordFailure), Message::Request(request)) => {
                Message::Request(Request { record: false, ..request })
            }
            (Some(Rule::RecordFailure), Message::Answer(mut answer)) => {
                if let Outcome::Done { recorded, .. } = &mut answer.outcome {
                    *recorded = true;
                }
                Message::Answer(answer)
            }
            (Some(Rule::WriteBack), Message::State(state)) => return self.agree(from, state),
            (Some(Rule::FreshBallot), Message::Request(request)) => {
                self.open.entry(request.key.clone()).or_default().push(request.clone());
                Message::Request(request)
            }
            (_, message) => message,
        };
        vec![(from, message)]
    }

    /// Replaces two differing answers by two copies of the newer one.
    fn agree(&mut self, from: NodeId, state: State) -> Vec<(NodeId, Message)> {
        let stamp = |state: &State| state.stored.stamp();
        match self.answers.remove(&state.rpc) {
            Some((first, other)) if first != from && stamp(&other) != stamp(&state) => {
                let larger = if stamp(&other) > stamp(&state) { other } else { state };
                let has_record =
                    matches!(larger.stored, StoredRecord::Record(_) | StoredRecord::Same(_));
                assert!(has_record, "the newer of two answers has a record");
                vec![(first, larger.clone().into()), (from, larger.into())]
            }
            _ => {
                self.answers.insert(state.rpc, (from, state.clone()));
                vec![(from, state.into())]
            }
        }
    }

    pub fn verdict(&self, verdict: Verdict) -> Verdict {
        match verdict {
            Verdict::Unknown if self.breaks(Rule::HonestUnknown) => {
                Verdict::NotApplied(Reason::NoQuorum)
            }
            verdict => verdict,
        }
    }

    /// Alters a coordinator's outgoing messages to break the selected rule.
    pub fn outgoing(&mut self, key: &Key, cached: &CachedState, effects: &mut [Effect]) {
        for effect in effects {
            let Effect::Send { message, .. } = effect else { continue };
            match message {
                Message::Accept(accept) => {
                    self.alter_table(&mut accept.record);
                    let ballot = accept.record.stamp.ballot;
                    if cached.owned == Some(ballot) {
                        self.before.insert(key.clone(), (ballot, cached.clone()));
                    }
                }
                Message::AcceptIf(accept) => self.alter_table(&mut accept.record),
                Message::Answer(answer) => {
                    if let Some(open) = self.open.get_mut(key) {
                        open.retain(|request| {
                            (request.op, request.attempt) != (answer.op, answer.attempt)
                        });
                    }
                }
                _ => {}
            }
        }
    }

    fn alter_table(&self, record: &mut Record) {
        if self.breaks(Rule::ExactlyOnce) {
            record.dedup = Default::default();
        }
        if self.breaks(Rule::FinishedIsStale) {
            let mut dedup = serde_json::to_value(&record.dedup).unwrap();
            let routers = dedup["routers"].as_array_mut().unwrap();
            routers.retain(|router| !router["results"][0].is_null());
            record.dedup = serde_json::from_value(dedup).unwrap();
        }
    }

    /// Control `FreshBallot`: after a timeout, returns the coordinator's state from before the
    /// proposal, and the requests to submit again.
    pub fn state_to_reuse(
        &mut self,
        key: &Key,
        cached: &CachedState,
        proposer: &Proposer,
    ) -> Option<(CachedState, Vec<Request>)> {
        if !self.breaks(Rule::FreshBallot) || proposer.is_idle() {
            return None;
        }
        let (ballot, before) = self.before.get(key)?;
        let gave_up =
            cached.owned == Some(*ballot) && proposer.clone().into_cached().owned.is_none();
        gave_up.then(|| (before.clone(), self.open.get(key).cloned().unwrap_or_default()))
    }

    pub fn crash(&mut self) {
        *self = Tamper::new(self.broken);
    }
}
