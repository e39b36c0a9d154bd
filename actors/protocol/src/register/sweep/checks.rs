//! Checks: delayed listings of some keys, at this node or at all replicas of their range.

use super::{ROUND_EVERY, Step, index::bytes_of};
use crate::{
    message::{AskRows, Listed, RpcId},
    record::{Key, ballot::Stamp},
    register::catchup::RPC_TIMEOUT,
    ring::{NodeId, RangeId, Ring},
    time::Time,
};
use std::collections::{BTreeMap, BTreeSet};

/// The limits of one check: its keys, and their memory.
const KEYS_MAX: usize = 256;
const BYTES_MAX: usize = 64 * 1024;
/// The most checks in flight. Their removals share the writers' queues with clients.
const IN_FLIGHT_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Only this node is asked. A row that still has work returns to the index.
    Local,
    /// The tombstones have not been seen at all replicas yet.
    Unwatched,
    /// All replicas had tombstones with these stamps, a whole waiting period before the check is due.
    Watched,
}

#[derive(Clone, Debug)]
pub(super) struct Check {
    pub(super) range: RangeId,
    pub(super) stage: Stage,
    pub(super) keys: Vec<(Key, Stamp)>,
    pub(super) answers: BTreeMap<NodeId, Listed>,
    bytes: usize,
    /// The nodes that have yet to answer.
    awaited: Vec<NodeId>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checks {
    waiting: BTreeMap<(Time, RangeId, Stage), Vec<Check>>,
    /// By RPC id, each with its deadline.
    in_flight: BTreeMap<RpcId, (Time, Check)>,
    /// The nodes that have timed out, and until when no check asks them.
    silent: BTreeMap<NodeId, Time>,
    /// The ranges whose tombstones are dropped until all their replicas answer.
    pub(super) suspended: BTreeSet<RangeId>,
    bytes: BTreeMap<Stage, usize>,
}

impl Checks {
    /// The memory of the keys at a stage.
    pub(super) fn bytes(&self, stage: Stage) -> usize {
        self.bytes.get(&stage).copied().unwrap_or(0)
    }

    pub(super) fn add(
        &mut self,
        at: Time,
        range: RangeId,
        stage: Stage,
        (key, stamp): (Key, Stamp),
    ) {
        let (checks, bytes) = (
            self.waiting.entry((at, range, stage)).or_insert_with(|| Vec::with_capacity(1)),
            bytes_of(&key),
        );
        *self.bytes.entry(stage).or_default() += bytes;
        match checks.last_mut().filter(|it| it.keys.len() < KEYS_MAX && it.bytes < BYTES_MAX) {
            Some(check) => {
                check.bytes += bytes;
                check.keys.push((key, stamp));
            }
            None => checks.push(Check {
                range,
                stage,
                keys: vec![(key, stamp)],
                answers: BTreeMap::new(),
                bytes,
                awaited: Vec::new(),
            }),
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(RangeId) -> bool) {
        self.waiting.retain(|(_, range, _), _| keeps(*range));
        self.in_flight.retain(|_, (_, check)| keeps(check.range));
        self.suspended.retain(|range| keeps(*range));
        self.bytes.clear();
        for check in self.waiting.values().flatten().chain(self.in_flight.values().map(|it| &it.1))
        {
            *self.bytes.entry(check.stage).or_default() += check.bytes;
        }
    }

    /// Frees the memory of the ranges that have a silent replica. Each keeps one check as a probe.
    pub(super) fn suspend_silent_ranges(&mut self, ring: &Ring) {
        if self.silent.is_empty() {
            return;
        }
        let mut probed = BTreeSet::new();
        for ((_, range, stage), checks) in &mut self.waiting {
            if *stage != Stage::Local
                && ring.range(*range).replicas.iter().any(|node| self.silent.contains_key(node))
            {
                checks.retain(|_| probed.insert(*range));
            }
        }
        self.suspended.extend(probed);
        self.retain(|_| true);
    }

    /// Postpones the checks that have timed out, and starts those that are due.
    pub(super) fn advance(
        &mut self,
        now: Time,
        (me, ring): (NodeId, &Ring),
        rpc: &mut RpcId,
        out: &mut Vec<Step>,
    ) {
        while let Some(entry) = self.in_flight.first_entry().filter(|it| it.get().0 <= now) {
            let (_, check) = entry.remove();
            self.silent.extend(check.awaited.iter().map(|node| (*node, now + ROUND_EVERY)));
            self.postpone(check, now + ROUND_EVERY);
        }
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(mut due) = self.waiting.first_entry().filter(|it| it.key().0 <= now)
        {
            let Some(mut check) = due.get_mut().pop() else {
                due.remove();
                continue;
            };
            let range = check.range;
            check.awaited = if check.stage == Stage::Local {
                vec![me]
            } else {
                ring.range(range).replicas.to_vec()
            };
            let silent_until = check.awaited.iter().filter_map(|node| self.silent.get(node)).max();
            if let Some(until) = silent_until.copied().filter(|until| *until > now) {
                self.postpone(check, until);
                continue;
            }
            rpc.n += 1;
            let keys = check.keys.iter().map(|(key, _)| key.clone()).collect();
            let message = crate::message::Message::from(AskRows { rpc: *rpc, range, keys });
            out.extend(
                check.awaited.iter().map(|to| Step::Send { to: *to, message: message.clone() }),
            );
            self.in_flight.insert(*rpc, (now + 2 * RPC_TIMEOUT, check));
        }
    }

    fn postpone(&mut self, mut check: Check, until: Time) {
        check.answers.clear();
        self.waiting.entry((until, check.range, check.stage)).or_default().push(check);
    }

    /// Returns a check once all its nodes have answered.
    pub(super) fn message(&mut self, from: NodeId, listed: Listed) -> Option<Check> {
        let rpc = listed.rpc;
        let (_, check) = self.in_flight.get_mut(&rpc)?;
        check.awaited.remove(check.awaited.iter().position(|node| *node == from)?);
        check.answers.insert(from, listed);
        self.silent.remove(&from);
        let is_complete = check.awaited.is_empty();
        let (_, check) = is_complete.then(|| self.in_flight.remove(&rpc))??;
        *self.bytes.entry(check.stage).or_default() -= check.bytes;
        Some(check)
    }
}
