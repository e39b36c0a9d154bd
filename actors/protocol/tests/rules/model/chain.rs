//! Model of a chain of three members, with a few operations, retries and timeouts.
//!
//! A message may arrive at any later moment or never, so loss and reordering need no actions of
//! their own. Local messages and writes take effect immediately. Replies to surveys and from the
//! configuration register arrive immediately or are lost. One node's timers fire once, at any
//! moment, which is enough to change the chain. Acknowledgments are omitted: they only let members
//! forget writes that they would resend.
//!
//! Invariants: each epoch has one chain, each stamp has one content, no member is ahead of its
//! predecessor in the same epoch, and the clients' history is linearizable.
//!
//! Crashes, copying and duplicated messages are left to the simulation.

use super::{
    Rule, SAFE,
    copy_on_write::CopyOnWrite,
    oracle::{Clients, ROUTER, Workload},
    verdict,
};
use crate::fixtures::{NODES, chain_key, chain_range, chain_settings, ring};
use simpledynamo_protocol::{
    chain::{self, Chain},
    command::Command,
    effect::{Effect, Effects, Write},
    message::{
        Envelope, Message,
        chain::{ConfigRound, Confirmed, RegisterMessage},
    },
    record::{Record, ballot::Stamp, stamp_of},
    register::acceptor::{AcceptorState, VoterState},
    ring::{NodeId, chain_config::Config},
    time::{Now, Time},
};
use stateright::{Model, Property};
use std::collections::BTreeMap;

/// Longer than any timeout of a node, in microseconds.
const LONG: u64 = 250_000;

/// Index of the only node whose timers fire.
const TIMED: usize = 1;

#[derive(Clone, Debug)]
struct Scenario {
    workload: Workload,
    broken: Option<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    chains: Vec<CopyOnWrite<Chain>>,
    rows: Vec<CopyOnWrite<Option<Record>>>,
    clocks: Vec<u64>,
    /// The messages in flight, keyed by hash, so that their order is independent of the schedule.
    network: BTreeMap<u64, CopyOnWrite<Envelope>>,

    timers: u8,
    clients: Clients,
    records: CopyOnWrite<BTreeMap<Stamp, Record>>,
    epochs: CopyOnWrite<BTreeMap<u64, Config>>,
    violation: Option<&'static str>,
    /// Whether the replies to this step's messages arrive, rather than being lost.
    replies_arrive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Attempt(usize),
    /// Delivers a message. Its immediate reply is lost unless the flag is set.
    Deliver(u64, bool),
    TimeOut,
}

fn index(id: NodeId) -> usize {
    NODES.iter().position(|node| *node == id).expect("a member")
}

impl Model for Scenario {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let chain = |me| {
            let settings = chain_settings(me, ring());
            let (durable, stored) =
                (AcceptorState::default(), chain::StoredChains::first(&ring(), me));
            // A start time far in the future keeps the periodic comparison with the predecessor out
            // of the model.
            let now = Time(LONG * 1_000);
            Chain::new(settings, 1, durable, &stored, VoterState::Voter, now).into()
        };
        vec![Cluster {
            chains: NODES.into_iter().map(chain).collect(),
            rows: vec![None.into(); NODES.len()],
            clocks: vec![0; NODES.len()],
            network: BTreeMap::new(),

            timers: 0,
            clients: Clients::new(&self.workload),
            records: CopyOnWrite::default(),
            epochs: CopyOnWrite::default(),
            violation: None,
            replies_arrive: true,
        }]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        actions.extend(state.clients.sendable(&self.workload).map(Action::Attempt));
        for (hash, envelope) in &state.network {
            actions.push(Action::Deliver(*hash, true));
            let accept = |round: &ConfigRound| matches!(round.body, RegisterMessage::Accept(_));
            if matches!(&envelope.message, Message::ConfigRound(round) if accept(round)) {
                actions.push(Action::Deliver(*hash, false));
            }
        }
        if state.timers == 0 && state.clients.has_started() {
            actions.push(Action::TimeOut);
        }
    }

    fn next_state(&self, last: &Cluster, action: Action) -> Option<Cluster> {
        let mut state = last.clone();
        state.replies_arrive = true;
        match action {
            Action::Attempt(number) => self.send_attempt(&mut state, number),
            Action::Deliver(hash, replies_arrive) => {
                let envelope = (*state.network.remove(&hash)?).clone();
                state.replies_arrive = replies_arrive;
                self.deliver(&mut state, envelope);
            }
            Action::TimeOut => {
                state.timers += 1;
                state.clocks[TIMED] += LONG;
                self.act(&mut state, TIMED, |chain, now, rows, out| chain.wake(now, rows, out));
            }
        }
        state.replies_arrive = true;
        Self::prune_network(&mut state);
        self.check_order(&mut state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFE, |_, state: &Cluster| state.violation.is_none()),
            Property::sometimes("every operation can finish", |_, state: &Cluster| {
                state.clients.all_have_replies()
            }),
            Property::sometimes("the chain can change", |_, state: &Cluster| {
                !state.epochs.is_empty()
            }),
        ]
    }
}

impl Scenario {
    fn send_attempt(&self, state: &mut Cluster, number: usize) {
        let request = state.clients.send(&self.workload, number, chain_key());
        let to = NODES[self.workload.attempts[number].node];
        self.deliver(state, Envelope { from: ROUTER, to, message: request.into() });
    }

    fn deliver(&self, state: &mut Cluster, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let at = index(to);
        self.act(state, at, |chain, now, rows, out| chain.message(now, from, message, rows, out));
    }

    /// Drops requests and announcements from epochs that their receiver has left. They could only
    /// inform a node of the current epoch, which other messages already cover.
    fn prune_network(state: &mut Cluster) {
        let Cluster { network, chains, .. } = state;
        let epoch = |node: NodeId| {
            chains[index(node)].member_state(chain_range()).map_or(0, |member| member.config.epoch)
        };
        network.retain(|_, envelope| match (&envelope.message, envelope.to) {
            (Message::Survey(survey), to) => survey.config.epoch >= epoch(to),
            (Message::Announce(announce), to) => announce.config.epoch > epoch(to),
            (Message::Confirm(confirm), to) => confirm.config.epoch >= epoch(to),
            (Message::Confirmed(confirmed), to) => confirmed.epoch >= epoch(to),
            _ => true,
        });
    }

    fn act(
        &self,
        state: &mut Cluster,
        at: usize,
        act: impl FnOnce(&mut Chain, Now, chain::Rows<'_>, &mut Effects),
    ) {
        let now = Now { mono: Time(state.clocks[at]), wall: 0, micros: 0, steady: 0 };
        let (row, mut effects) = ((*state.rows[at]).clone(), Effects::new());
        act(&mut state.chains[at], now, &mut |_| row.clone(), &mut effects);
        self.apply(state, at, effects);
        let (row, mut effects) = ((*state.rows[at]).clone(), Effects::new());
        state.chains[at].flush(now, &mut |_| row.clone(), &mut effects);
        self.apply(state, at, effects);
    }

    fn apply(&self, state: &mut Cluster, at: usize, effects: Effects) {
        for effect in effects {
            match effect {
                Effect::Persist(Write::Put(_, mut record)) => {
                    if self.broken == Some(Rule::ExactlyOnce) {
                        record.dedup = Default::default();
                    }
                    let first = state.records.entry(record.stamp).or_insert_with(|| record.clone());
                    if *first != record {
                        state.violation = Some("one stamp has two contents");
                    }
                    state.rows[at] = Some(record).into();
                }
                Effect::Persist(Write::MemberState(of, member)) if of == chain_range() => {
                    let epoch = member.config.epoch;
                    let first = state.epochs.entry(epoch).or_insert_with(|| member.config.clone());
                    if *first != member.config {
                        state.violation = Some("one epoch has two chains");
                    }
                }
                Effect::Persist(_) => {}
                Effect::Send { to, message } => self.send(state, NODES[at], to, message),
                Effect::Expired(_) | Effect::Claimed(..) => {}
                Effect::Begin { .. } | Effect::List { .. } | Effect::Note(_) => {
                    unreachable!("chains do not produce these effects")
                }
            }
        }
    }

    fn send(&self, state: &mut Cluster, from: NodeId, to: NodeId, mut message: Message) {
        match &mut message {
            Message::Answer(answer) => {
                state.violation = state.clients.receive(&self.workload, answer).or(state.violation);
                return;
            }
            Message::Confirm(confirm) if self.broken == Some(Rule::TailConfirms) => {
                let (range, epoch, rpc) = (confirm.range, confirm.config.epoch, confirm.rpc);
                let message = Confirmed { range, epoch, rpc }.into();
                return self.deliver(state, Envelope { from: to, to: from, message });
            }
            Message::Forward(forward) if self.broken == Some(Rule::ExactlyOnce) => {
                if let Some(record) = &mut forward.record {
                    record.dedup = Default::default();
                }
            }
            Message::Acked(_) | Message::Attach(_) => return,
            Message::Announce(_) if from == to || to == ROUTER => return,
            _ => {}
        }
        let immediate = match &message {
            Message::Present(_) => true,
            Message::ConfigRound(round) => !matches!(
                round.body,
                RegisterMessage::Prepare(_)
                    | RegisterMessage::Accept(_)
                    | RegisterMessage::Query(_)
                    | RegisterMessage::Settle
            ),
            _ => false,
        };
        let envelope = Envelope { from, to, message };
        if from == to || (immediate && state.replies_arrive) {
            self.deliver(state, envelope);
        } else if !immediate {
            let envelope = CopyOnWrite::from(envelope);
            state.network.insert(envelope.digest(), envelope);
        }
    }

    fn check_order(&self, state: &mut Cluster) {
        for (at, node) in NODES.into_iter().enumerate() {
            let config = &state.chains[at].member_state(chain_range()).expect("a replica").config;
            let Some(after) = config.after(node).map(index) else { continue };
            let same = state.chains[after]
                .member_state(chain_range())
                .is_some_and(|it| it.config == *config);
            let stamp = |at: usize| stamp_of(state.rows[at].as_ref());
            if same && stamp(at) < stamp(after) {
                state.violation = Some("a member is ahead of its predecessor");
            }
        }
    }

    /// The head becomes unresponsive. The increment is retried at the next member, which takes
    /// over.
    fn head_is_lost() -> Scenario {
        Scenario { workload: Workload::retried_increment(), broken: None }
    }

    /// The tail stalls with a read in its queue, and the chain may continue without it.
    fn tail_is_lost() -> Scenario {
        let workload = Workload::new(&[(Command::IncrBy(1), &[1]), (Command::Get, &[2])]);
        Scenario { workload, broken: None }
    }

    /// Two successive heads evaluate the same condition.
    fn condition() -> Scenario {
        Scenario { workload: Workload::retried_condition(0), broken: None }
    }

    fn without(self, rule: Rule) -> Scenario {
        Scenario { broken: Some(rule), ..self }
    }

    fn explore(self) -> Option<&'static str> {
        let violation = |state: &Cluster| state.violation;
        match super::state_limit(self.broken) {
            Some(limit) => verdict(self.checker().target_state_count(limit).spawn_dfs(), violation),
            None => verdict(self.checker().spawn_dfs(), violation),
        }
    }
}

#[test]
fn every_schedule_of_a_lost_head() {
    assert_eq!(Scenario::head_is_lost().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_a_lost_tail() {
    assert_eq!(Scenario::tail_is_lost().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn every_schedule_of_a_retried_condition() {
    assert_eq!(Scenario::condition().explore(), None);
}

#[test]
#[ignore = "long tier"]
fn control_a_tail_answers_without_confirming() {
    assert!(Scenario::tail_is_lost().without(Rule::TailConfirms).explore().is_some());
}

#[test]
fn control_no_exactly_once_record() {
    assert!(Scenario::head_is_lost().without(Rule::ExactlyOnce).explore().is_some());
}
