//! Negative controls for chain replication. See [`controls`](super::controls).

use super::{
    controls::{Rule, Tamper},
    disk::Disk,
    node::{Node, StepContext},
};
use simpledynamo_protocol::{
    effect::{Effect, Effects, Write},
    message::{
        Message,
        chain::{Announce, Confirmed, Forward},
    },
    record::{Key, Record, stamp_of},
    ring::NodeId,
};
use std::collections::BTreeMap;

/// For each unacknowledged write, the record that it replaced.
#[derive(Clone, Debug, Default)]
pub struct InFlight {
    before: BTreeMap<Key, Option<Record>>,
}

impl Tamper {
    /// Alters the chain's effects to break the selected rule.
    pub fn chain_effects<T>(
        &mut self,
        mut effects: Effects,
        disk: &Disk<T>,
        me: NodeId,
    ) -> Effects {
        match self.broken {
            Some(Rule::ExactlyOnce) => effects.iter_mut().for_each(forget_results),
            Some(Rule::HeadKeeps) => return self.roll_back_at_new_head(effects, disk, me),
            _ => {}
        }
        effects
    }

    /// Rolls back the unacknowledged writes when the node becomes the head.
    fn roll_back_at_new_head<T>(
        &mut self,
        effects: Effects,
        disk: &Disk<T>,
        me: NodeId,
    ) -> Effects {
        let mut tampered = Effects::new();
        for effect in effects {
            match &effect {
                Effect::Persist(Write::Put(key, _)) => {
                    let before = disk.get(key).cloned();
                    self.in_flight.before.entry(key.clone()).or_insert(before);
                }
                Effect::Persist(Write::MemberState(_, member))
                    if member.config.head() == Some(me) =>
                {
                    for (key, before) in std::mem::take(&mut self.in_flight.before) {
                        tampered.push(Effect::Persist(match before {
                            Some(record) => Write::Put(key, record),
                            None => Write::Remove(key),
                        }));
                    }
                }
                _ => {}
            }
            tampered.push(effect);
        }
        tampered
    }
}

fn forget_results(effect: &mut Effect) {
    match effect {
        Effect::Persist(Write::Put(_, record)) => record.dedup = Default::default(),
        Effect::Send { message: Message::Forward(forward), .. } => {
            if let Some(record) = &mut forward.record {
                record.dedup = Default::default();
            }
        }
        _ => {}
    }
}

impl Node {
    /// Alters an incoming message to break the selected rule. Returns the messages to handle.
    pub(super) fn chain_incoming(
        &mut self,
        from: NodeId,
        message: Message,
        cx: &mut StepContext<'_>,
    ) -> Vec<(NodeId, Message)> {
        match (self.tamper.broken, message) {
            (Some(Rule::OldEpochRefused), Message::Forward(forward)) => {
                match self.accept_old_epoch(forward, cx) {
                    Some(forward) => vec![(from, forward.into())],
                    None => Vec::new(),
                }
            }
            (Some(Rule::HeadKeeps), Message::Acked(acked)) => {
                for (key, _) in &acked.entries {
                    self.tamper.in_flight.before.remove(key);
                }
                vec![(from, acked.into())]
            }
            (Some(Rule::JoinerCopies), Message::Digests(digests)) if from != self.id => {
                // Replace the source's digests by the local ones, so that nothing seems to differ.
                let mine = simpledynamo_protocol::message::AskDigests {
                    rpc: digests.rpc,
                    range: digests.range,
                };
                let mut same = digests;
                same.buckets = self.buckets(&mine);
                vec![(from, same.into())]
            }
            (_, message) => vec![(from, message)],
        }
    }

    /// Control `TailConfirms`: answers the tail's own `Confirm`. Returns whether it did so.
    pub(super) fn confirm_locally(
        &mut self,
        to: NodeId,
        message: &Message,
        cx: &mut StepContext<'_>,
    ) -> bool {
        let Message::Confirm(confirm) = message else { return false };
        if !self.tamper.breaks(Rule::TailConfirms) {
            return false;
        }
        let (range, epoch, rpc) = (confirm.range, confirm.config.epoch, confirm.rpc);
        let confirmed = Confirmed { range, epoch, rpc };
        self.act(cx, |chain, now, rows, out| {
            chain.message(now, to, confirmed.into(), rows, out);
        });
        true
    }

    /// Control `OldEpochRefused`: executes a write from an older epoch. Returns any other write.
    fn accept_old_epoch(&mut self, forward: Forward, cx: &mut StepContext<'_>) -> Option<Forward> {
        let member = self.chain.as_ref()?.member_state(forward.range)?.clone();
        if forward.config.epoch >= member.config.epoch || member.config.since(self.id).is_none() {
            return Some(forward);
        }
        let Forward { range, key, record, answers, .. } = forward;
        let mut effects = Effects::new();
        if let Some(record) = &record
            && stamp_of(self.disk.get(&key)) < Some(record.stamp)
        {
            effects.push(Effect::Persist(Write::Put(key.clone(), record.clone())));
        }
        match member.config.after(self.id) {
            Some(to) => {
                let config = member.config;
                let forward = Forward { range, config, key, record, answers };
                effects.push(Effect::Send { to, message: forward.into() });
            }
            None => effects.extend(
                answers
                    .into_iter()
                    .map(|answer| Effect::Send { to: answer.op.router, message: answer.into() }),
            ),
        }
        self.replicate(effects, super::disk::Origin::Accepted, cx);
        None
    }

    /// Control `RegisterDecides`: removes a suspected node from all local chains immediately.
    pub(super) fn suspect(&mut self, node: NodeId, cx: &mut StepContext<'_>) {
        if !self.tamper.breaks(Rule::RegisterDecides) {
            return;
        }
        for range in self.setup.ring.ranges_of(self.id) {
            let Some(member) = self.chain.as_ref().and_then(|chain| chain.member_state(range))
            else {
                return;
            };
            let me = member.is_in_sync(self.id) && member.config.since(node).is_some();
            if me && node != self.id {
                let config = member.config.keeping(|other| other != node);
                let id = self.id;
                self.act(cx, |chain, now, rows, out| {
                    chain.message(now, id, Announce { range, config }.into(), rows, out);
                });
            }
        }
    }
}
