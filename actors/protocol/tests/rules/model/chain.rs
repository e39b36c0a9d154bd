//! Every schedule of a small chain: three nodes, a few operations, one of which may be tried at
//! another member, and time-outs.
//!
//! The state machines are the production ones. What a node says may arrive at any later moment or
//! never, so loss and reordering need no events of their own; what it says to itself, and what is
//! durable, comes at once, and so do the answers to surveys and of the register, or they are lost.
//! Time is abstract: a node's time-outs may come at any moment. Acknowledgements are left out: they
//! only let members forget what they would send again.
//!
//! | bound | value |
//! |---|---|
//! | nodes, chain | 3, of three members |
//! | time-outs | of one node, once: enough to change the chain |
//! | operations | see [`Scenario`] |
//!
//! Checked in every state: one epoch, one chain; one stamp, one content; of each member and its
//! successor in one epoch the successor never holds more; what the clients were told is explained by
//! some order (all orders are tried).
//!
//! Caveat: no crashes, no copying, no doubled frames: the simulation has all three.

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
    register::acceptor::{Durable, VoterState},
    ring::{NodeId, chain_config::Config},
    time::{Now, Time},
};
use stateright::{Model, Property};
use std::collections::BTreeMap;

/// More than any of a node's time-outs, microseconds.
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
    /// By a hash, so that its order does not depend on the way here.
    network: BTreeMap<u64, CopyOnWrite<Envelope>>,

    timers: u8,
    clients: Clients,
    named: CopyOnWrite<BTreeMap<Stamp, Record>>,
    epochs: CopyOnWrite<BTreeMap<u64, Config>>,
    wrong: Option<&'static str>,
    /// Whether answers that come at once come in this step.
    answered: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Try(usize),
    /// The message arrives; the answer arrives at once, or is lost.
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
            let (durable, kept) = (Durable::default(), chain::Kept::first(&ring(), me));
            // As if it had compared itself with its predecessor long ago.
            let now = Time(LONG * 1_000);
            Chain::new(settings, 1, durable, &kept, VoterState::Voter, now).into()
        };
        vec![Cluster {
            chains: NODES.into_iter().map(chain).collect(),
            rows: vec![None.into(); NODES.len()],
            clocks: vec![0; NODES.len()],
            network: BTreeMap::new(),

            timers: 0,
            clients: Clients::new(&self.workload),
            named: CopyOnWrite::default(),
            epochs: CopyOnWrite::default(),
            wrong: None,
            answered: true,
        }]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        if state.wrong.is_some() {
            return;
        }
        actions.extend(state.clients.sendable(&self.workload).map(Action::Try));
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
        state.answered = true;
        match action {
            Action::Try(number) => self.ask(&mut state, number),
            Action::Deliver(hash, answered) => {
                let envelope = (*state.network.remove(&hash)?).clone();
                state.answered = answered;
                self.deliver(&mut state, envelope);
            }
            Action::TimeOut => {
                state.timers += 1;
                state.clocks[TIMED] += LONG;
                self.act(&mut state, TIMED, |chain, now, rows, out| chain.wake(now, rows, out));
            }
        }
        state.answered = true;
        Self::forget_what_cannot_matter(&mut state);
        self.judge(&mut state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFE, |_, state: &Cluster| state.wrong.is_none()),
            Property::sometimes("every operation can end", |_, state: &Cluster| {
                state.clients.all_have_replies()
            }),
            Property::sometimes("the chain can change", |_, state: &Cluster| {
                !state.epochs.is_empty()
            }),
        ]
    }
}

impl Scenario {
    fn ask(&self, state: &mut Cluster, number: usize) {
        let request = state.clients.send(&self.workload, number, chain_key());
        let to = NODES[self.workload.attempts[number].node];
        self.deliver(state, Envelope { from: ROUTER, to, message: request.into() });
    }

    fn deliver(&self, state: &mut Cluster, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let at = index(to);
        self.act(state, at, |chain, now, rows, out| chain.message(now, from, message, rows, out));
    }

    /// Drops questions and news of epochs that their receiver has left behind: all that comes of them
    /// is that somebody is told of the present one, and everyone is, or is not, by other messages.
    fn forget_what_cannot_matter(state: &mut Cluster) {
        let Cluster { network, chains, .. } = state;
        let epoch = |node: NodeId| {
            chains[index(node)].seat(chain_range()).map_or(0, |seat| seat.config.epoch)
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
        let now = Now { mono: Time(state.clocks[at]), wall: 0, steady: 0 };
        let (row, mut effects) = ((*state.rows[at]).clone(), Effects::new());
        act(&mut state.chains[at], now, &mut |_| row.clone(), &mut effects);
        self.carry_out(state, at, effects);
        let (row, mut effects) = ((*state.rows[at]).clone(), Effects::new());
        state.chains[at].flush(now, &mut |_| row.clone(), &mut effects);
        self.carry_out(state, at, effects);
    }

    fn carry_out(&self, state: &mut Cluster, at: usize, effects: Effects) {
        for effect in effects {
            match effect {
                Effect::Persist(Write::Put(_, mut record)) => {
                    if self.broken == Some(Rule::ExactlyOnce) {
                        record.recent = Default::default();
                    }
                    let first = state.named.entry(record.stamp).or_insert_with(|| record.clone());
                    if *first != record {
                        state.wrong = Some("one stamp names two contents");
                    }
                    state.rows[at] = Some(record).into();
                }
                Effect::Persist(Write::MemberState(of, seat)) if of == chain_range() => {
                    let epoch = seat.config.epoch;
                    let first = state.epochs.entry(epoch).or_insert_with(|| seat.config.clone());
                    if *first != seat.config {
                        state.wrong = Some("one epoch names two chains");
                    }
                }
                Effect::Persist(_) => {}
                Effect::Send { to, message } => self.send(state, NODES[at], to, message),
                Effect::Begin { .. } | Effect::List { .. } | Effect::Note(_) => {
                    unreachable!("chains begin their ballots themselves, and note nothing")
                }
            }
        }
    }

    fn send(&self, state: &mut Cluster, from: NodeId, to: NodeId, mut message: Message) {
        match &mut message {
            Message::Answer(answer) => {
                state.wrong = state.clients.receive(&self.workload, answer).or(state.wrong);
                return;
            }
            Message::Confirm(confirm) if self.broken == Some(Rule::TailConfirms) => {
                let (range, epoch, ask) = (confirm.range, confirm.config.epoch, confirm.ask);
                let message = Confirmed { range, epoch, ask }.into();
                return self.deliver(state, Envelope { from: to, to: from, message });
            }
            Message::Forward(forward) if self.broken == Some(Rule::ExactlyOnce) => {
                if let Some(record) = &mut forward.record {
                    record.recent = Default::default();
                }
            }
            Message::Acked(_) | Message::Attach(_) => return,
            Message::Announce(_) if from == to || to == ROUTER => return,
            _ => {}
        }
        let at_once = match &message {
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
        if from == to || (at_once && state.answered) {
            self.deliver(state, envelope);
        } else if !at_once {
            let envelope = CopyOnWrite::from(envelope);
            state.network.insert(envelope.digest(), envelope);
        }
    }

    /// No successor holds more than its predecessor of the same epoch.
    fn judge(&self, state: &mut Cluster) {
        for (at, node) in NODES.into_iter().enumerate() {
            let config = &state.chains[at].seat(chain_range()).expect("a replica").config;
            let Some(after) = config.after(node).map(index) else { continue };
            let same =
                state.chains[after].seat(chain_range()).is_some_and(|it| it.config == *config);
            let held = |at: usize| stamp_of(state.rows[at].as_ref());
            if same && held(at) < held(after) {
                state.wrong = Some("a successor holds more than its predecessor");
            }
        }
    }

    /// The head becomes unresponsive. The increment is retried at the second member, which takes over.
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
        verdict(self.checker().spawn_dfs(), |state| state.wrong)
    }
}

#[test]
fn every_schedule_of_a_lost_head() {
    assert_eq!(Scenario::head_is_lost().explore(), None);
}

#[test]
fn every_schedule_of_a_lost_tail() {
    assert_eq!(Scenario::tail_is_lost().explore(), None);
}

#[test]
fn every_schedule_of_a_retried_condition() {
    assert_eq!(Scenario::condition().explore(), None);
}

#[test]
fn control_a_tail_answers_without_confirming() {
    assert!(Scenario::tail_is_lost().without(Rule::TailConfirms).explore().is_some());
}

#[test]
fn control_no_exactly_once_record() {
    assert!(Scenario::head_is_lost().without(Rule::ExactlyOnce).explore().is_some());
}
