//! Fault injection and recovery.
//!
//! A crash loses memory and unsynced writes. A pause holds back a node's messages and timers. A cut
//! loses or delays the messages from one node to another. A wipe is a crash that also empties the
//! disk. It happens only while all nodes vote, because three replicas tolerate only one such loss.

use super::{
    invariants::{Fact, Violation},
    node::Strategy,
    world::{Event, World},
};
use simpledynamo_protocol::{
    message::{Message, chain::RegisterMessage},
    record::stamp_of,
    register::acceptor::VoterState,
    ring::{
        NodeId, RangeId,
        chain_config::{Config, MemberState},
    },
};

impl World {
    pub(super) fn fault(&mut self) -> Result<(), Violation> {
        if self.healed {
            return Ok(());
        }
        let every = self.chaos.fault_every.unwrap_or(u64::MAX);
        let after = self.rng.between(every / 2, every * 2);
        self.after(after, Event::Fault);
        if self.chaos.single && !self.is_fault_free() {
            return Ok(());
        }
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let id = *self.rng.pick(&ids);
        let lasts = self.rng.between(1_000, 1_000 + self.chaos.fault_lasts);
        let weights = self.chaos.weights;
        let mut drawn = self.rng.below(weights.iter().sum());
        let kind = weights.iter().position(|weight| {
            let here = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            here
        });
        match kind {
            Some(0) if self.nodes[&id].up && !self.paused.contains_key(&id) => {
                self.crash(id);
                let learning = self.nodes[&id].voter_state() != VoterState::Voter;
                self.after(lasts, Event::Restart { node: id, wiped: learning });
                if learning {
                    self.wipe(id)?;
                }
            }
            Some(1) if self.nodes[&id].up && !self.paused.contains_key(&id) => {
                self.paused.insert(id, Vec::new());
                self.after(lasts, Event::Resume { node: id });
            }
            Some(2) => {
                let other = *self.rng.pick(&ids);
                let both = self.rng.chance(600);
                for (from, to) in [(id, other), (other, id)].into_iter().take(1 + usize::from(both))
                {
                    if from != to && self.cut.insert((from, to)) {
                        self.after(lasts, Event::HealLink { from, to });
                    }
                }
            }
            Some(3) if self.may_wipe(id) => {
                self.crash(id);
                self.wipe(id)?;
                self.after(lasts, Event::Restart { node: id, wiped: true });
            }
            _ => {}
        }
        Ok(())
    }

    fn is_fault_free(&self) -> bool {
        self.nodes.values().all(|node| node.up && node.is_healthy())
            && self.paused.is_empty()
            && self.cut.is_empty()
    }

    fn may_wipe(&self, id: NodeId) -> bool {
        let voting = |id: &NodeId| self.nodes[id].voter_state() == VoterState::Voter;
        self.nodes[&id].up
            && !self.paused.contains_key(&id)
            && self.nodes.keys().all(voting)
            && self.is_redundant(id)
    }

    fn crash(&mut self, id: NodeId) {
        self.forget_wake(id);
        self.nodes.get_mut(&id).expect("a known node").crash();
        for client in self.clients.abandon(self.now, id) {
            let think = self.rng.below(self.chaos.think);
            self.after(think, Event::Client(client));
        }
    }

    fn wipe(&mut self, id: NodeId) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&id).expect("a known node");
        node.disk = Default::default();
        // The node stops voting now, not only at its restart.
        node.lose_store();
        self.check_fact(&Fact::Wiped { at: id })
    }

    pub(super) fn restart(&mut self, id: NodeId, wiped: bool) -> Result<(), Violation> {
        if self.nodes[&id].up {
            return Ok(());
        }
        self.with(id, |node, cx| node.start(wiped, cx))
    }

    pub(super) fn resume(&mut self, id: NodeId) {
        let backlog = self.paused.remove(&id).unwrap_or_default();
        // Due timers fire either before or after the waiting messages.
        let timers_first = self.rng.chance(500);
        for (index, event) in backlog.into_iter().enumerate() {
            let timer = matches!(event, Event::Wake { .. } | Event::Tick { .. });
            let after = if timer && timers_first { 0 } else { 1 + index as u64 };
            self.after(after, event);
        }
    }

    /// Ends all faults and injects no new ones.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        self.healed = true;
        self.cut.clear();
        let paused: Vec<_> = self.paused.keys().copied().collect();
        for id in paused {
            self.resume(id);
        }
        let down: Vec<_> =
            self.nodes.values().filter(|node| !node.up).map(|node| node.id).collect();
        for id in down {
            let wiped = self.nodes[&id].voter_state() != VoterState::Voter;
            self.restart(id, wiped)?;
        }
        Ok(())
    }
}

impl World {
    /// Whether every current or proposed chain of this node has another member that is in sync.
    fn is_redundant(&self, id: NodeId) -> bool {
        if self.strategy == Strategy::Quorum {
            return true;
        }
        let ring = &self.nodes[&id].setup.ring;
        let accept = |event: &Event| match event {
            Event::Deliver { envelope, .. } => {
                matches!(&envelope.message, Message::ConfigRound(round)
                    if matches!(round.body, RegisterMessage::Accept(_)))
            }
            _ => false,
        };
        let quiet = self.paused.is_empty() && !self.events().any(accept);
        quiet && ring.ranges_of(id).into_iter().all(|range| self.is_redundant_in(id, range))
    }

    fn is_redundant_in(&self, id: NodeId, range: RangeId) -> bool {
        let replicas = self.nodes[&id].setup.ring.preference_list(range);
        let stored = |node: &NodeId| &self.nodes[node].disk.view().chain;
        let member = |node: &NodeId| {
            stored(node).member_states.get(&range).cloned().unwrap_or_else(MemberState::lost)
        };
        let changing = |node: &NodeId| {
            self.nodes[node].chain.as_ref().is_some_and(|chain| chain.is_changing(range))
        };
        let newest = replicas.iter().map(|node| member(node).config.epoch).max().unwrap_or(0);
        let accepted = replicas
            .iter()
            .filter_map(|node| Config::parse(stored(node).configs.get(&range)?.datum.value()?));
        let installed = replicas.iter().map(|node| member(node).config);
        let mut current = accepted.chain(installed).filter(|config| config.epoch >= newest);
        let holds = |config: &Config, node: &NodeId| {
            node != &id && config.since(*node) == Some(member(node).in_sync_since)
        };
        !replicas.iter().any(changing)
            && current.all(|config| replicas.iter().any(|node| holds(&config, node)))
    }

    /// Checks the `order` invariant: for each key, an in-sync member's durable record is at least
    /// as new as its successor's.
    pub(super) fn check_order(&self) -> Result<(), Violation> {
        if self.strategy == Strategy::Quorum {
            return Ok(());
        }
        let ring = &self.nodes.values().next().expect("a node").setup.ring;
        for key in &self.keys {
            let range = ring.range_of(key);
            let replicas = ring.preference_list(range);
            for before in &replicas {
                let Some(member) = self.nodes[before].disk.synced().chain.member_states.get(&range)
                else {
                    continue;
                };
                let Some(after) =
                    member.config.after(*before).filter(|_| member.is_in_sync(*before))
                else {
                    continue;
                };
                let record_of = |node: &NodeId| self.nodes[node].disk.synced().rows.get(key);
                let same = self.nodes[&after]
                    .disk
                    .synced()
                    .chain
                    .member_states
                    .get(&range)
                    .is_some_and(|other| other.config == member.config);
                if same && stamp_of(record_of(before)) < stamp_of(record_of(&after)) {
                    let text = format!(
                        "{key} {}: {before} {:?}, {after} {:?}",
                        member.config,
                        record_of(before),
                        record_of(&after)
                    );
                    return Err(Violation { rule: "order", text });
                }
            }
        }
        Ok(())
    }
}
