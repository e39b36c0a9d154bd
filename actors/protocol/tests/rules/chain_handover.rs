//! The rules for moving a chain, on four nodes without rows. The range moves from 1 2 3 to 1 2 4.

use crate::fixtures::chain_settings;
use simpledynamo_protocol::{
    chain::{Chain, StoredChains},
    command::Command,
    effect::{Effect, Effects},
    message::{
        self, Listed, Message, Outcome, Request,
        chain::{ConfigRound, RegisterMessage},
    },
    record::{Key, dedup::OpId},
    register::{
        acceptor::{AcceptorState, VoterState},
        digest::Digests,
    },
    ring::{
        NodeId, RangeId, Ring,
        change::{self, RingChange},
        driver,
        map::{MovePhase, NodeAddresses, RingNode},
        report::{NodeReport, RingReports},
    },
    time::{Now, Time},
};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// Whether a message from one node to another is lost.
type Loss = fn(u32, u32, &Message) -> bool;

const NO_LOSS: Loss = |_, _, _| false;

struct Cluster {
    ring: Ring,
    range: RangeId,
    chains: BTreeMap<u32, Chain>,
    now: Now,
    in_flight: VecDeque<(u32, u32, Message)>,
    /// The number of reads that have got a result.
    results: usize,
}

impl Cluster {
    /// Starts the nodes, and lets the newcomer mirror the tail.
    fn copying(loss: Loss) -> Cluster {
        let mut map = Ring::new([1, 2, 3].map(NodeId), 3).map().clone();
        map.has_chains = true;
        map.ranges[0].replicas = [1, 2, 3].map(NodeId).to_vec();
        let (range, ring) = (map.ranges[0].id, Ring::of(map).unwrap());
        let start = |id| {
            let stored = StoredChains::first(&ring, NodeId(id));
            let (settings, state) = (chain_settings(NodeId(id), ring.clone()), VoterState::Voter);
            (id, Chain::new(settings, 1, AcceptorState::default(), &stored, state, Time::default()))
        };
        let chains = [1, 2, 3, 4].map(start).into();
        let (now, in_flight, results) = Default::default();
        let mut cluster = Cluster { ring, range, chains, now, in_flight, results };
        let addresses = NodeAddresses { peer: ":4".to_owned(), ..NodeAddresses::default() };
        let join = RingChange::Join(RingNode { addresses, ..RingNode::new(NodeId(4)) });
        let joined = change::apply(&cluster.ring, &join, &cluster.reports(), 0).unwrap().unwrap();
        let mut map = joined.successor();
        let moving = map.ranges.iter_mut().find(|it| it.id == range).unwrap();
        moving.goal = Some([1, 2, 4].map(NodeId).to_vec());
        cluster.ring = Ring::of(map).unwrap();
        cluster.enter(MovePhase::Copying);
        cluster.run(loss);
        cluster
    }

    fn joint(loss: Loss) -> Cluster {
        let mut cluster = Cluster::copying(NO_LOSS);
        cluster.enter(MovePhase::Joint);
        cluster.run(loss);
        cluster
    }

    /// Reports that let the driver take its next step.
    fn reports(&self) -> RingReports {
        let report = NodeReport {
            epoch: self.ring.epoch(),
            votes: true,
            ready: [self.range].into(),
            spare_bytes: u64::MAX,
            ..NodeReport::default()
        };
        let answers = self.ring.nodes().map(|id| (id, report.clone())).collect();
        RingReports { answers, ..RingReports::default() }
    }

    fn enter(&mut self, phase: MovePhase) {
        let next = driver::decide(self.ring.map(), &self.reports()).next.unwrap();
        self.ring = Ring::of(next).unwrap();
        assert_eq!(self.ring.range(self.range).phase(), Some(phase));
        for id in 1..=4 {
            let ring = self.ring.clone();
            self.step(id, |chain, now, out| chain.adopt_ring(now, ring, &mut |_| None, out));
        }
    }

    fn step(&mut self, id: u32, step: impl FnOnce(&mut Chain, Now, &mut Effects)) {
        let (chain, mut out) = (self.chains.get_mut(&id).unwrap(), Effects::new());
        step(chain, self.now, &mut out);
        chain.flush(self.now, &mut |_| None, &mut out);
        for effect in out {
            if let Effect::Send { to, message } = effect {
                self.in_flight.push_back((id, to.0, message));
            }
        }
    }

    /// Runs for ten simulated seconds, which is many times what a handover takes.
    fn run(&mut self, is_lost: Loss) {
        for _ in 0..1_000 {
            self.now.mono = self.now.mono + Duration::from_millis(10);
            for id in 1..=4 {
                self.step(id, |chain, now, out| chain.wake(now, &mut |_| None, out));
            }
            while let Some((from, to, message)) = self.in_flight.pop_front() {
                if from == to || !is_lost(from, to, &message) {
                    self.deliver(from, to, message);
                }
            }
        }
    }

    fn deliver(&mut self, from: u32, to: u32, message: Message) {
        match message {
            Message::AskDigests(message::AskDigests { rpc, range }) => {
                let buckets = Digests::new(self.ring.clone()).of(range).unwrap().buckets.clone();
                let digests = message::Digests { rpc, range, buckets, votes: true, live: 0 };
                self.in_flight.push_back((to, from, digests.into()));
            }
            Message::AskList(message::AskList { rpc, .. }) => {
                let empty = Listed { rpc, rows: vec![], next: None, votes: true, absent_floor: 0 };
                self.in_flight.push_back((to, from, empty.into()));
            }
            Message::Answer(answer) => {
                self.results += usize::from(matches!(answer.outcome, Outcome::Done { .. }));
            }
            message => self.step(to, |chain, now, out| {
                chain.message(now, NodeId(from), message, &mut |_| None, out);
            }),
        }
    }

    fn is_read_answered(&mut self, at: u32, loss: Loss) -> bool {
        let mut keys = (0..).map(|number: u32| Key::from(number.to_string().as_str()));
        let request = Request {
            op: OpId { router: NodeId(at), incarnation: 1, seq: self.now.mono.0 },
            attempt: 1,
            done_below: 0,
            record: false,
            key: keys.find(|key| self.ring.range_of_key(key) == self.range).unwrap(),
            command: Command::Get,
            timeout_ms: 2_000,
            expires: u64::MAX,
        };
        self.results = 0;
        self.in_flight.push_back((at, at, request.into()));
        self.run(loss);
        self.results > 0
    }

    /// The members of the newest chain, and its epoch.
    fn chain(&self) -> (Vec<u32>, u64) {
        let states = self.chains.values().filter_map(|chain| chain.member_state(self.range));
        let config = &states.max_by_key(|state| state.config.epoch).unwrap().config;
        (config.members.iter().map(|member| member.node.0).collect(), config.epoch)
    }

    fn ready_nodes(&self) -> Vec<u32> {
        let is_ready = |id: &u32| self.chains[id].ready_ranges().any(|it| it == self.range);
        (1..=4).filter(is_ready).collect()
    }
}

fn involves(nodes: &[u32], from: u32, to: u32) -> bool {
    nodes.contains(&from) || nodes.contains(&to)
}

#[test]
fn the_leaving_node_is_dropped_and_does_not_join_again() {
    let cluster = Cluster::joint(NO_LOSS);
    assert_eq!(cluster.chain(), (vec![1, 2, 4], 3), "one change adds node 4, and one drops node 3");
    assert_eq!(cluster.ready_nodes(), [1, 2, 4]);
}

#[test]
fn a_tail_needs_confirmations_from_both_lists() {
    let mut cluster = Cluster::joint(|from, to, _| involves(&[4], from, to));
    assert!(cluster.is_read_answered(3, |from, to, _| involves(&[4], from, to)));
    assert!(!cluster.is_read_answered(3, |from, to, _| involves(&[2, 4], from, to)));
}

#[test]
fn a_quorum_of_the_new_list_does_not_change_the_chain() {
    let cluster = Cluster::joint(|from, to, message| {
        matches!(message, Message::ConfigRound(_)) && involves(&[2, 3], from, to)
    });
    assert_eq!(cluster.chain(), (vec![1, 2, 3], 1));
}

#[test]
fn a_node_is_ready_only_after_it_has_rewritten_the_register() {
    let cluster = Cluster::joint(|from, _, message| {
        let Message::ConfigRound(ConfigRound { body, .. }) = message else { return false };
        from == 1 && matches!(body, RegisterMessage::Accept(_))
    });
    assert_eq!((cluster.chain().0, cluster.ready_nodes()), (vec![1, 2, 4], vec![2, 4]));
}

#[test]
fn the_leaving_node_stays_until_a_majority_of_the_new_list_is_in_sync() {
    fn is_copy(from: u32, message: &Message) -> bool {
        from < 3 && matches!(message, Message::Attach(_))
    }
    let mut cluster = Cluster::copying(|from, to, _| involves(&[1], from, to));
    cluster.run(|from, to, message| involves(&[2], from, to) || is_copy(from, message));
    assert_eq!(cluster.chain().0, [3]);
    cluster.enter(MovePhase::Joint);
    cluster.run(|from, _, message| is_copy(from, message));
    assert_eq!(cluster.chain().0, [3, 4]);
    cluster.run(NO_LOSS);
    assert_eq!(cluster.ready_nodes(), [1, 2, 4]);
}

#[test]
fn a_dead_tail_of_an_idle_chain_does_not_block_the_copy() {
    let cluster = Cluster::copying(|from, to, _| involves(&[3], from, to));
    assert_eq!((cluster.chain().0, cluster.ready_nodes()), (vec![1, 2], vec![4]));
}
