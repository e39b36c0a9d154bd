//! Simplified anti-entropy, with only the parts that affect safety: which record may be installed,
//! and when a node that lost its store may vote again.
//!
//! A record is installed only if **both** other replicas report its exact stamp, possibly at
//! different times. Two replicas that accepted it are a majority, so it is chosen. Being newer than
//! the local record is not enough: see the control `InstallChosen`.
//!
//! A learner copies every key this way. If the two others differ, it issues an ordinary read, which
//! writes the newer record back, and then compares again.

use super::{
    controls::Rule,
    disk::Origin,
    node::{Node, Output, StepContext},
};
use simpledynamo_protocol::{
    command::Command,
    effect::Effects,
    message::{Fetch, Greet, Records, RpcId, Welcome},
    record::{Key, Record, stamp_of},
    register::acceptor::VoterState,
    ring::NodeId,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub struct AntiEntropy {
    comparisons: BTreeMap<RpcId, Comparison>,
    /// The peers that have answered this node's `Greet`, each with its bound on promised rounds.
    welcomes: BTreeMap<NodeId, u64>,
    /// Keys that the learner still has to copy.
    missing: BTreeSet<Key>,
}

#[derive(Clone, Debug)]
struct Comparison {
    key: Key,
    seen: BTreeMap<NodeId, Option<Record>>,
}

impl AntiEntropy {
    /// Discards the answers of a peer that has lost its store.
    pub fn forget(&mut self, peer: NodeId) {
        for compare in self.comparisons.values_mut() {
            compare.seen.remove(&peer);
        }
    }
}

impl Node {
    /// Starts comparing a key. Returns the fetches for the two other replicas.
    pub fn compare(&mut self, key: &Key) -> Vec<(NodeId, Fetch)> {
        if self.chain.is_some() {
            return Vec::new();
        }
        let replicas = self.setup.ring.replicas_of(key);
        if !replicas.contains(&self.id) || self.voter_state() == VoterState::Unconfirmed {
            return Vec::new();
        }
        let rpc = self.next_rpc();
        self.anti_entropy
            .comparisons
            .insert(rpc, Comparison { key: key.clone(), seen: BTreeMap::new() });
        let others = replicas.into_iter().filter(|id| *id != self.id);
        others.map(|to| (to, Fetch { rpc, keys: vec![key.clone()] })).collect()
    }

    /// The keys to compare next: all missing keys for a learner, otherwise `any`.
    pub fn to_compare(&self, any: &Key) -> Vec<Key> {
        if self.voter_state() == VoterState::Learner {
            self.anti_entropy.missing.iter().cloned().collect()
        } else {
            vec![any.clone()]
        }
    }

    pub(super) fn on_records(&mut self, from: NodeId, body: Records, cx: &mut StepContext<'_>) {
        let Some(compare) = self.anti_entropy.comparisons.get_mut(&body.rpc) else { return };
        let record = body.records.into_iter().map(|(_, record)| record).next();
        compare.seen.insert(from, record);
        let larger = self.tamper.breaks(Rule::InstallChosen);
        if compare.seen.len() < 2 && !larger {
            return;
        }
        let Comparison { key, seen } = compare.clone();
        let stamps: BTreeSet<_> = seen.values().map(|record| stamp_of(record.as_ref())).collect();
        let agreed = stamps.len() == 1;
        if seen.len() == 2 {
            self.anti_entropy.comparisons.remove(&body.rpc);
        }
        if agreed || larger {
            let record = seen.into_values().flatten().max_by_key(|record| record.stamp);
            self.install(&key, record, cx);
            if agreed {
                self.learned(&key);
            }
        } else if self.voter_state() == VoterState::Learner {
            self.submit(&key, Command::Get, cx);
        }
    }

    fn install(&mut self, key: &Key, record: Option<Record>, cx: &mut StepContext<'_>) {
        let Some(record) = record else { return };
        let mut effects = Effects::new();
        let stored = self.disk.get(key).cloned();
        self.acceptor.install(key.clone(), record, stored.as_ref(), &mut effects);
        self.replicate(effects, Origin::Installed, cx);
    }

    pub(super) fn start_learning(&mut self, cx: &mut StepContext<'_>) {
        let (id, ring) = (self.id, &self.setup.ring);
        let mine = |key: &&Key| ring.replicas_of(key).contains(&id);
        self.anti_entropy.missing = self.setup.keys.iter().filter(mine).cloned().collect();
        self.greet(cx);
    }

    /// After the loss of the store, sends `Greet` to each peer that has not yet replied `Welcome`.
    pub fn greet(&mut self, cx: &mut StepContext<'_>) {
        if self.voter_state() != VoterState::Unconfirmed {
            return;
        }
        for to in
            self.others().into_iter().filter(|id| !self.anti_entropy.welcomes.contains_key(id))
        {
            cx.out.push(Output::Send { to, message: Greet { store: self.incarnation }.into() });
        }
    }

    pub(super) fn on_welcome(&mut self, from: NodeId, body: &Welcome, cx: &mut StepContext<'_>) {
        if self.voter_state() != VoterState::Unconfirmed || body.store != self.incarnation {
            return;
        }
        self.anti_entropy.welcomes.insert(from, body.ceiling);
        if self.anti_entropy.welcomes.len() < self.others().len() {
            return;
        }
        let ceiling = self.anti_entropy.welcomes.values().copied().max().unwrap_or(0);
        self.learn(ceiling, cx);
        if self.chain.is_some() {
            return;
        }
        if self.tamper.breaks(Rule::LearnerSilent) {
            self.anti_entropy.missing.clear();
        }
        if self.anti_entropy.missing.is_empty() {
            self.acceptor.vote();
        }
    }

    fn learned(&mut self, key: &Key) {
        if self.voter_state() == VoterState::Learner {
            self.anti_entropy.missing.remove(key);
            if self.anti_entropy.missing.is_empty() {
                self.acceptor.vote();
            }
        }
    }
}
