//! Chain replication in a simulated node: the production [`Chain`] replaces the coordinators and
//! the acceptor.

use super::{
    controls::Rule,
    disk::Origin,
    invariants::Fact,
    node::{Node, Output, StepContext, Strategy},
};
use crate::fixtures::{chain_settings, row};
use simpledynamo_protocol::{
    chain::{self, Chain},
    effect::{Effects, Write},
    message::{
        self, Actor, AskDigests, AskList, Digests, Fetch, Listed, Message, Records, Row,
        chain::RegisterMessage,
    },
    record::Key,
    register::{
        acceptor::{AcceptorState, VoterState},
        digest,
    },
    ring::{NodeId, Position, RangeId},
    time::Now,
};

/// The key under which the invariants track a range's configuration register.
pub fn config_key(range: RangeId) -> Key {
    Key::from(format!("chain {}", range.0).as_str())
}

impl Node {
    pub(super) fn start_chain(
        &mut self,
        durable: AcceptorState,
        voter_state: VoterState,
        cx: &mut StepContext<'_>,
    ) {
        if self.setup.strategy != Strategy::Chain {
            return;
        }
        let settings = chain_settings(self.id, self.setup.ring.clone());
        let mut stored = self.disk.synced().chain.clone();
        if self.tamper.breaks(Rule::DurableSeat) {
            stored.member_states =
                chain::StoredChains::first(&self.setup.ring, self.id).member_states;
        }
        let now = cx.now.mono;
        self.chain =
            Some(Chain::new(settings, self.incarnation, durable, &stored, voter_state, now));
        self.act(cx, |chain, now, rows, out| chain.start(now, rows, out));
    }

    /// Runs one step of the chain, flushes it, and applies the effects of both.
    pub(super) fn act(
        &mut self,
        cx: &mut StepContext<'_>,
        act: impl FnOnce(&mut Chain, Now, chain::Rows<'_>, &mut Effects),
    ) {
        let Some(chain) = &mut self.chain else { return };
        let (disk, mut effects) = (&self.disk, Effects::new());
        let mut rows = |key: &Key| disk.get(key).cloned();
        act(chain, cx.now, &mut rows, &mut effects);
        self.settle(effects, cx);
        let Some(chain) = &mut self.chain else { return };
        let (disk, mut effects) = (&self.disk, Effects::new());
        let mut rows = |key: &Key| disk.get(key).cloned();
        chain.flush(cx.now, &mut rows, &mut effects);
        self.settle(effects, cx);
    }

    fn settle(&mut self, effects: Effects, cx: &mut StepContext<'_>) {
        let effects = self.tamper.chain_effects(effects, &self.disk, self.id);
        self.replicate(effects, Origin::Accepted, cx);
    }

    /// Handles a message for the chain. Returns any other message unhandled.
    pub(super) fn for_chain(
        &mut self,
        from: NodeId,
        message: Message,
        cx: &mut StepContext<'_>,
    ) -> Option<Message> {
        let others = [Actor::Router, Actor::Detector, Actor::Membership];
        if self.chain.is_none() || others.contains(&message.receiver()) {
            return Some(message);
        }
        match message {
            Message::AskDigests(request) => self.digests(from, &request, cx),
            Message::AskList(request) => self.list(from, &request, cx),
            Message::Fetch(request) => self.fetch(from, &request, cx),
            Message::Request(ref request) if !self.is_replica_of(&request.key) => {}
            message => {
                if let Message::Announce(announce) = &message {
                    self.routing.announced(announce.range, &announce.config);
                }
                for (from, message) in self.chain_incoming(from, message, cx) {
                    self.act(cx, |chain, now, rows, out| {
                        chain.message(now, from, message, rows, out);
                    });
                }
            }
        }
        None
    }

    fn is_replica_of(&self, key: &Key) -> bool {
        self.setup.ring.replicas_of(key).contains(&self.id)
    }

    pub(super) fn wake_chain(&mut self, cx: &mut StepContext<'_>) {
        let due = |chain: &Chain| chain.next_wake().is_some_and(|at| at <= cx.now.mono);
        if self.chain.as_ref().is_some_and(due) {
            self.act(cx, |chain, now, rows, out| chain.wake(now, rows, out));
        }
    }

    fn rows_of(&self, range: RangeId) -> Vec<Row> {
        let ring = &self.setup.ring;
        let rows = self.disk.view().rows.iter().filter(|(key, _)| ring.range_of(key) == range);
        let mut rows: Vec<_> = rows.map(|(key, record)| row(key, record)).collect();
        rows.sort_by_key(|row| Position::of(&row.key).prefix());
        rows
    }

    fn is_in_sync_in(&self, range: RangeId) -> bool {
        let member = self.chain.as_ref().and_then(|chain| chain.member_state(range));
        member.is_some_and(|member| member.is_in_sync(self.id))
    }

    pub(super) fn buckets(&self, request: &AskDigests) -> Vec<u64> {
        let mut digests = digest::Digests::new(self.setup.ring.clone());
        self.rows_of(request.range).iter().for_each(|row| digests.add_row(row, 0));
        digests.of(request.range).map(|summary| summary.buckets.clone()).unwrap_or_default()
    }

    fn digests(&mut self, from: NodeId, request: &AskDigests, cx: &mut StepContext<'_>) {
        let buckets = self.buckets(request);
        let message::AskDigests { rpc, range } = *request;
        let votes = self.is_in_sync_in(range);
        self.release(from, Digests { rpc, range, buckets, votes, live: 0 }.into(), cx);
    }

    fn list(&mut self, from: NodeId, request: &AskList, cx: &mut StepContext<'_>) {
        let within =
            |row: &Row| (request.from..=request.to).contains(&Position::of(&row.key).prefix());
        let rows = self.rows_of(request.range).into_iter().filter(within).collect();
        let votes = self.is_in_sync_in(request.range);
        let listed = Listed { rpc: request.rpc, rows, next: None, votes, absent_floor: 0 };
        self.release(from, listed.into(), cx);
    }

    fn fetch(&mut self, from: NodeId, request: &Fetch, cx: &mut StepContext<'_>) {
        let record_of = |key: &Key| Some((key.clone(), self.disk.get(key)?.clone()));
        let records = request.keys.iter().filter_map(record_of).collect();
        self.release(from, Records { rpc: request.rpc, records }.into(), cx);
    }

    /// Reports a write that has become durable to the invariants.
    pub(super) fn chain_synced(&mut self, write: Write, cx: &mut StepContext<'_>) {
        let (at, ring) = (self.id, &self.setup.ring);
        let is_tail = |range: &RangeId| {
            let member = self.disk.synced().chain.member_states.get(range);
            member.is_some_and(|member| member.config.tail() == Some(at))
        };
        match write {
            Write::Pages(..) => unreachable!("this simulation has no pages"),
            Write::Put(key, record) => {
                cx.facts.push(Fact::Stored { key: key.clone(), record: record.clone() });
                if is_tail(&ring.range_of(&key)) {
                    cx.facts.push(Fact::Committed { key, record });
                }
            }
            Write::Config(range, record) => {
                cx.facts.push(Fact::Accepted { at, key: config_key(range), record });
            }
            Write::MemberState(range, member) => {
                let tail = member.is_in_sync(at) && member.config.tail() == Some(at);
                cx.facts.push(Fact::Configured { at, range, config: member.config });
                // Every record of a new tail is committed.
                let rows = self.disk.synced().rows.iter();
                let committed = rows.filter(|(key, _)| tail && ring.range_of(key) == range);
                cx.facts.extend(committed.map(|(key, record)| Fact::Committed {
                    key: key.clone(),
                    record: record.clone(),
                }));
            }
            Write::Remove(_) | Write::Ceiling(_) | Write::AbsentFloor(_) => {}
        }
    }

    pub(super) fn send_from_chain(
        &mut self,
        to: NodeId,
        message: Message,
        cx: &mut StepContext<'_>,
    ) {
        if let Message::ConfigRound(round) = &message {
            let (by, key) = (self.id, config_key(round.range));
            match &round.body {
                RegisterMessage::Promise(m) => {
                    if to == by {
                        cx.facts.push(Fact::Began { ballot: m.ballot });
                    }
                    cx.facts.push(Fact::Promised { by, to, key, ballot: m.ballot });
                }
                RegisterMessage::Accepted(m) => {
                    cx.facts.push(Fact::Promised { by, to, key, ballot: m.stamp.ballot });
                }
                RegisterMessage::Accept(m) => {
                    cx.facts.push(Fact::Proposed { by, key, record: m.record.clone() });
                }
                _ => {}
            }
        }
        if !self.confirm_locally(to, &message, cx) {
            cx.out.push(Output::Send { to, message });
        }
    }

    pub(super) fn report_chain_promises(&self, facts: &mut Vec<Fact>) {
        let Some(chain) = &self.chain else { return };
        for range in self.setup.ring.ranges_of(self.id) {
            let (key, promise) = (config_key(range), chain.promised(range));
            facts.push(Fact::PromiseInForce { at: self.id, key, promise });
        }
    }
}
