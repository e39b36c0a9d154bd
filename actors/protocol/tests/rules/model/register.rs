//! Model of the quorum register: three replicas, two of which coordinate, and a few operations.
//!
//! The network is a set. A coordinator's request may arrive at any later moment, any number of
//! times, or never, so loss, duplication and reordering need no actions of their own. A reply
//! arrives immediately or is lost; delivering the request again models a late reply. Any pending
//! timer may fire at any moment. Local messages and writes take effect immediately.
//!
//! | limit | value |
//! |---|---|
//! | rounds | 3 in the scenarios `retry` and `duel`, 2 in the others |
//! | timers that fire | one per coordinator in `retry` and `duel`, none in the others |
//! | operations | see [`Scenario`]; a retry is hedged to the other coordinator |
//!
//! Invariants: each stamp has one content, chosen states extend each other, and the clients'
//! history is linearizable.
//!
//! Crashes and delays between a node and its local replica are left to the simulation.

use super::{
    Rule, SAFE,
    copy_on_write::CopyOnWrite,
    oracle::{Clients, Workload},
    verdict,
};
use crate::fixtures::proposer_config;
use simpledynamo_protocol::{
    command::Command,
    effect::{Effect, Effects, Write},
    message::{Accept, AcceptIf, Envelope, Message, Promise, RpcId},
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
        stamp_of,
    },
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        proposer::{CachedState, Config, Proposer},
    },
    ring::NodeId,
    time::{Now, Time},
};
use stateright::{Model, Property};
use std::{collections::BTreeMap, time::Duration};

/// The replicas. The first two also coordinate.
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const COORDINATORS: usize = 2;

#[derive(Clone, Debug)]
struct Scenario {
    workload: Workload,
    /// The highest round explored.
    rounds: u64,
    /// How many timers may fire at each coordinator.
    timers: u8,
    /// Whether a first attempt takes its ballot with a conditional accept.
    is_conditional: bool,
    broken: Option<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    acceptors: Vec<CopyOnWrite<Acceptor>>,
    rows: Vec<CopyOnWrite<Option<Record>>>,
    proposers: Vec<CopyOnWrite<Proposer>>,
    /// The messages in flight, keyed by hash, so that their order is independent of the schedule.
    network: BTreeMap<u64, CopyOnWrite<Envelope>>,

    clients: Clients,
    /// For each coordinator: its latest ballot and query, and the number of timers fired.
    latest: Vec<(Ballot, RpcId, u8)>,
    /// Each proposed state, with the bit set of the replicas that stored it.
    votes: CopyOnWrite<BTreeMap<Stamp, (CopyOnWrite<Record>, u8)>>,
    violation: Option<&'static str>,
    /// Whether the replies to this step's messages arrive, rather than being lost.
    replies_arrive: bool,
    /// A ballot exceeded the round limit, so this state is pruned.
    pruned: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Attempt(usize),
    /// Delivers a message. Its immediate reply is lost unless the flag is set.
    Deliver(u64, bool),
    Wake(usize),
}

const NOW: Now = Now { mono: Time(0), wall: 0, micros: 0, steady: 0 };

fn key() -> Key {
    Key::from("x")
}

fn index(id: NodeId) -> usize {
    NODES.iter().position(|node| *node == id).expect("a replica")
}

impl Model for Scenario {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let quorum = if self.broken == Some(Rule::Majority) { 1 } else { 2 };
        let config = |me| Config {
            read_quorum: quorum,
            write_quorum: quorum,
            // A timeout may fire at any moment.
            round_timeout: Duration::ZERO,
            ..proposer_config(me, &NODES)
        };
        let rpc = RpcId { incarnation: 1, caller: 1, n: 0 };
        let voter = |id| Acceptor::new(id, AcceptorState::default(), VoterState::Voter).into();
        vec![Cluster {
            acceptors: NODES.into_iter().map(voter).collect(),
            rows: vec![None.into(); NODES.len()],
            proposers: NODES[..COORDINATORS]
                .iter()
                .map(|id| {
                    let mut proposer =
                        Proposer::new(key(), config(*id), CachedState::default(), rpc, 1);
                    proposer.set_thrifty(*id == NODES[0]);
                    proposer.set_responsive(|_| self.is_conditional);
                    proposer.into()
                })
                .collect(),
            network: BTreeMap::new(),

            latest: vec![(Ballot::ZERO, rpc, 0); COORDINATORS],
            clients: Clients::new(&self.workload),
            votes: CopyOnWrite::default(),
            violation: None,
            replies_arrive: true,
            pruned: false,
        }]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        let open = |at: &usize| !state.clients.has_reply(self.workload.attempts[*at].op);
        actions.extend(state.clients.sendable(&self.workload).filter(open).map(Action::Attempt));
        for hash in state.network.keys() {
            actions.push(Action::Deliver(*hash, true));
            actions.push(Action::Deliver(*hash, false));
        }
        let timers = (0..COORDINATORS).filter(|at| {
            state.proposers[*at].next_wake().is_some() && state.latest[*at].2 < self.timers
        });
        actions.extend(timers.map(Action::Wake));
    }

    fn next_state(&self, last: &Cluster, action: Action) -> Option<Cluster> {
        let mut state = last.clone();
        match action {
            Action::Attempt(number) => self.send_attempt(&mut state, number),
            Action::Deliver(hash, replies_arrive) => {
                let envelope = (*last.network[&hash]).clone();
                state.replies_arrive = replies_arrive;
                self.deliver(&mut state, envelope);
                state.replies_arrive = true;
            }
            Action::Wake(coordinator) => {
                state.latest[coordinator].2 += 1;
                let proposer = &mut state.proposers[coordinator];
                let now = Now { mono: proposer.next_wake()?, ..NOW };
                let mut effects = Effects::new();
                proposer.wake(now, &mut effects);
                self.apply(&mut state, NODES[coordinator], effects);
            }
        }
        Self::prune_network(&mut state);
        (!state.pruned && state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFE, |_, state: &Cluster| state.violation.is_none()),
            Property::sometimes("every operation can finish", |_, state: &Cluster| {
                state.clients.all_have_replies()
            }),
        ]
    }
}

impl Scenario {
    fn send_attempt(&self, state: &mut Cluster, number: usize) {
        let coordinator = self.workload.attempts[number].node;
        let request = state.clients.send(&self.workload, number, key());
        let mut effects = Effects::new();
        state.proposers[coordinator].request(NOW, request, &mut effects);
        self.apply(state, NODES[coordinator], effects);
    }

    fn deliver(&self, state: &mut Cluster, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let at = index(to);
        let (acceptor, stored) = (&mut state.acceptors[at], (*state.rows[at]).clone());
        let mut effects = Effects::new();
        match message {
            Message::Prepare(body) => acceptor.prepare(from, &body, stored.as_ref(), &mut effects),
            Message::Accept(body) => acceptor.accept(from, body, stored.as_ref(), &mut effects),
            Message::AcceptIf(mut body) => {
                if self.broken == Some(Rule::SameBase) {
                    body.base = stamp_of(stored.as_ref());
                }
                acceptor.accept_if((from, NOW.steady), body, stored.as_ref(), &mut effects);
            }
            Message::Query(body) => acceptor.query(from, &body, stored.as_ref(), &mut effects),
            Message::Promise(promise) if self.broken == Some(Rule::AdoptHighest) && from != to => {
                let lower = stamp_of(stored.as_ref()) < stamp_of(promise.record.as_ref());
                let record = if lower { stored } else { promise.record.clone() };
                let lowest = Promise { record, ..promise };
                let proposer = &mut state.proposers[at];
                proposer.message(NOW, to, lowest.clone().into(), &mut effects);
                proposer.message(NOW, from, lowest.into(), &mut effects);
            }
            message => state.proposers[at].message(NOW, from, message, &mut effects),
        }
        self.apply(state, to, effects);
    }

    /// Drops messages that can no longer have an effect: queries that their coordinator has
    /// abandoned, and abandoned prepares and accepts that the replica would not act on. A late
    /// refusal could still raise the coordinator's next round; the model ignores that.
    fn prune_network(state: &mut Cluster) {
        let Cluster { network, latest, acceptors, rows, .. } = state;
        network.retain(|_, envelope| {
            let Envelope { from, to, message } = &**envelope;
            let (ballot, rpc, _) = latest[index(*from)];
            let stored = rows[index(*to)].as_ref();
            let promise = acceptors[index(*to)].promised(&key(), stored);
            match message {
                Message::Query(m) => m.rpc == rpc,
                Message::Prepare(m) => m.ballot == ballot || m.ballot > promise,
                Message::Accept(Accept { record, .. })
                | Message::AcceptIf(AcceptIf { record, .. }) => {
                    let stamp = record.stamp;
                    let newer = stamp_of(stored) < Some(stamp);
                    stamp.ballot == ballot || (stamp.ballot >= promise && newer)
                }
                _ => true,
            }
        });
    }

    fn apply(&self, state: &mut Cluster, id: NodeId, effects: Effects) {
        for effect in effects {
            match effect {
                Effect::Persist(Write::Put(_, record)) => Self::store(state, id, record),
                Effect::Persist(Write::Ceiling(_)) => {}
                Effect::Persist(write) => unreachable!("{write:?} is not part of the model"),
                Effect::List { .. }
                | Effect::Expired(_)
                | Effect::Claimed(..)
                | Effect::Note(_) => {}
                Effect::Begin { key, above } => {
                    let at = index(id);
                    let stored = (*state.rows[at]).clone();
                    let mut effects = Effects::new();
                    state.acceptors[at].begin(&key, above, stored.as_ref(), &mut effects);
                    self.apply(state, id, effects);
                }
                Effect::Send { to, message } => self.send(state, id, to, message),
            }
        }
    }

    fn send(&self, state: &mut Cluster, from: NodeId, to: NodeId, mut message: Message) {
        match &mut message {
            Message::Answer(answer) => {
                state.violation = state.clients.receive(&self.workload, answer).or(state.violation);
                return;
            }
            Message::Promise(promise) if from == to => {
                state.pruned |= promise.ballot.round > self.rounds;
                state.latest[index(from)].0 = promise.ballot;
            }
            Message::Query(query) => state.latest[index(from)].1 = query.rpc,
            Message::Accept(Accept { record, .. }) | Message::AcceptIf(AcceptIf { record, .. }) => {
                if self.broken == Some(Rule::ExactlyOnce) {
                    record.dedup = Default::default();
                }
                let first =
                    state.votes.entry(record.stamp).or_insert_with(|| (record.clone().into(), 0));
                if *first.0 != *record {
                    state.violation = Some("one stamp has two contents");
                }
            }
            _ => {}
        }
        let is_answer = matches!(
            message,
            Message::Promise(_)
                | Message::Accepted(_)
                | Message::Differs(_)
                | Message::Refused(_)
                | Message::State(_)
                | Message::NoVote(_)
        );
        let envelope = Envelope { from, to, message };
        if from == to || (is_answer && state.replies_arrive) {
            self.deliver(state, envelope);
        } else if !is_answer {
            let envelope = CopyOnWrite::from(envelope);
            state.network.insert(envelope.digest(), envelope);
        }
    }

    fn store(state: &mut Cluster, id: NodeId, record: Record) {
        let at = index(id);
        state.rows[at] = Some(record.clone()).into();
        let (_, voters) = state.votes.entry(record.stamp).or_insert_with(|| (record.into(), 0));
        *voters |= 1 << at;
        let mut chosen = state.votes.values().filter(|(_, voters)| voters.count_ones() >= 2);
        let Some((mut before, _)) = chosen.next().cloned() else { return };
        for (next, _) in chosen {
            let same = (&before.datum, &before.dedup) == (&next.datum, &next.dedup);
            let (old, new) = (before.stamp.version, next.stamp.version);
            if new < old || (new == old && !same) {
                state.violation = Some("a chosen state is not contained in a later one");
            }
            before = next.clone();
        }
    }

    fn new(workload: Workload, rounds: u64, timers: u8) -> Scenario {
        Scenario { workload, rounds, timers, is_conditional: false, broken: None }
    }

    fn retry() -> Scenario {
        Scenario::new(Workload::retried_increment(), 3, 1)
    }

    /// Two increments at two coordinators.
    fn duel() -> Scenario {
        Scenario::new(
            Workload::new(&[(Command::IncrBy(1), &[0]), (Command::IncrBy(10), &[1])]),
            3,
            1,
        )
    }

    /// Two increments at two coordinators and a read, without timeouts.
    fn read() -> Scenario {
        let (one, ten) = (Command::IncrBy(1), Command::IncrBy(10));
        Scenario::new(Workload::new(&[(one, &[0]), (ten, &[1]), (Command::Get, &[0])]), 2, 0)
    }

    fn condition() -> Scenario {
        Scenario::new(Workload::retried_condition(1), 2, 0)
    }

    fn with_conditional_accepts(self) -> Scenario {
        Scenario { is_conditional: true, ..self }
    }

    fn without(self, rule: Rule) -> Scenario {
        Scenario { broken: Some(rule), ..self }
    }

    fn explore(self) -> Option<&'static str> {
        let violation = |state: &Cluster| state.violation;
        match super::state_limit(self.broken) {
            Some(limit) => verdict(self.checker().target_state_count(limit).spawn_dfs(), violation),
            None => verdict(self.checker().spawn_bfs(), violation),
        }
    }
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_a_retried_increment() {
    assert_eq!(Scenario::retry().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_two_increments() {
    assert_eq!(Scenario::duel().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_two_increments_and_a_read() {
    assert_eq!(Scenario::read().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_a_retried_condition() {
    assert_eq!(Scenario::condition().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_with_conditional_accepts() {
    for scenario in [Scenario::retry(), Scenario::duel(), Scenario::read(), Scenario::condition()] {
        assert_eq!(scenario.with_conditional_accepts().explore(), None);
    }
}

#[test]
fn control_a_conditional_accept_on_any_record() {
    assert!(
        Scenario::duel().with_conditional_accepts().without(Rule::SameBase).explore().is_some()
    );
}

#[test]
fn control_adopting_the_lowest_state() {
    assert!(Scenario::duel().without(Rule::AdoptHighest).explore().is_some());
}

#[test]
fn control_a_quorum_of_one() {
    assert!(Scenario::duel().without(Rule::Majority).explore().is_some());
}

#[test]
fn control_no_exactly_once_record() {
    assert!(Scenario::retry().without(Rule::ExactlyOnce).explore().is_some());
}
