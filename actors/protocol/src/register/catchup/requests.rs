//! Requests of catch-up: their loss detection, and the replicas that have fallen silent.
//!
//! No time-out can tell a lost reply from a large one on a slow link. So a replica that is late
//! gets a *probe*, a fetch of no keys, whose reply queues behind the awaited one. The request is
//! repeated only after the probe's reply, and keeps its id, so a late reply still counts.

use super::Step;
use crate::{
    message::{Fetch, Message, RpcId},
    ring::NodeId,
    time::Time,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long a request waits before its first probe, and a probe before it is repeated.
pub const RPC_TIMEOUT: Duration = Duration::from_millis(1_000);

/// A replica is silent once it has answered nothing during this many probes. A reply with records
/// that takes longer raises the number, up to [`PROBES_MAX`].
const PROBES_MIN: u32 = 4;
/// Enough for a record of 1 MB at 70 kbit/s.
pub const PROBES_MAX: u32 = 120;

/// How often a lost request is repeated.
const REPEATS_MAX: u32 = 3;

#[derive(Clone, Copy, Debug)]
struct Probe {
    id: RpcId,
    first_sent: Time,
    repeat_at: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct Replica {
    probe: Option<Probe>,
    /// The probes since the last reply of any kind. A stall of this node adds only one.
    unanswered: u32,
    /// Twice the most probes that a reply with records has taken.
    patience: u32,
    /// An unanswered request from before this time is lost, because a later probe has its reply.
    answered_until: Time,
    fastest_reply: Option<Duration>,
}

impl Replica {
    fn is_silent(&self) -> bool {
        self.unanswered > self.patience.clamp(PROBES_MIN, PROBES_MAX)
    }
}

/// The replicas that catch-up asks, including this node's own.
#[derive(Clone, Debug)]
pub(super) struct Replicas {
    last_id: RpcId,
    by_node: BTreeMap<NodeId, Replica>,
}

impl Replicas {
    pub(super) fn new(last_id: RpcId) -> Replicas {
        Replicas { last_id, by_node: BTreeMap::new() }
    }

    pub(super) fn next_id(&mut self) -> RpcId {
        self.last_id.n += 1;
        self.last_id
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(NodeId) -> bool) {
        self.by_node.retain(|node, _| keeps(*node));
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(Replica::is_silent)
    }

    /// The time of the node's fastest reply.
    pub(super) fn round_trip(&self, node: NodeId) -> Duration {
        self.by_node.get(&node).and_then(|it| it.fastest_reply).unwrap_or_default()
    }

    /// Notes any reply, also one to an abandoned request.
    pub(super) fn heard(&mut self, from: NodeId, message: &Message) {
        let Some(replica) = self.by_node.get_mut(&from) else { return };
        if let Message::Records(body) = message {
            if let Some(probe) = replica.probe.take_if(|probe| probe.id == body.rpc) {
                replica.answered_until = probe.first_sent;
            } else if !body.records.is_empty() {
                replica.patience = replica.patience.max(replica.unanswered.saturating_mul(2));
            }
        }
        replica.unanswered = 0;
    }

    pub(super) fn next_probe(&self) -> Option<Time> {
        self.by_node.values().filter_map(|replica| Some(replica.probe?.repeat_at)).min()
    }

    pub(super) fn send_probes(&mut self, now: Time, out: &mut Vec<Step>) {
        for (node, replica) in &mut self.by_node {
            if let Some(probe) = replica.probe.as_mut().filter(|probe| probe.repeat_at <= now) {
                probe.repeat_at = now + RPC_TIMEOUT;
                replica.unanswered = replica.unanswered.saturating_add(1);
                let message = Fetch { rpc: probe.id, keys: Vec::new() }.into();
                out.push(Step::Send { to: *node, message });
            }
        }
    }

    /// Whether the node will not answer a request that was sent at `sent`. Schedules a probe if
    /// that is not known yet.
    fn has_lost(&mut self, now: Time, node: NodeId, sent: Time) -> bool {
        let id = self.next_id();
        let replica = self.by_node.entry(node).or_default();
        let has_lost = sent < replica.answered_until;
        if !has_lost {
            replica.probe.get_or_insert(Probe { id, first_sent: now, repeat_at: now });
        }
        has_lost
    }
}

/// A request to one or several replicas.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) id: RpcId,
    message: Message,
    pub(super) awaited: BTreeSet<NodeId>,
    /// The expected size of all replies.
    pub(super) bytes: usize,
    pub(super) first_sent: Time,
    last_sent: Time,
    /// When the request is next examined for a loss.
    pub(super) overdue_at: Time,
    repeats: u32,
}

impl Request {
    /// Sends `message`, which has the RPC id `id`.
    pub(super) fn send(
        now: Time,
        (id, message): (RpcId, Message),
        awaited: BTreeSet<NodeId>,
        bytes: usize,
        out: &mut Vec<Step>,
    ) -> Request {
        out.extend(awaited.iter().map(|to| Step::Send { to: *to, message: message.clone() }));
        let overdue_at = now + RPC_TIMEOUT;
        Request {
            id,
            message,
            awaited,
            bytes,
            first_sent: now,
            last_sent: now,
            overdue_at,
            repeats: 0,
        }
    }

    /// Returns whether this is the first reply of `from` to this request.
    pub(super) fn take_reply(&mut self, now: Time, from: NodeId, replicas: &mut Replicas) -> bool {
        let is_awaited = self.awaited.remove(&from);
        if is_awaited {
            let took = now.since(self.first_sent);
            let fastest = &mut replicas.by_node.entry(from).or_default().fastest_reply;
            *fastest = Some(fastest.map_or(took, |fastest| fastest.min(took)));
        }
        is_awaited
    }

    /// Whether the request is overdue, and no awaited replica will answer it.
    pub(super) fn is_lost(&mut self, now: Time, replicas: &mut Replicas) -> bool {
        // A listing has its own thread, so a probe may overtake it. The wait therefore doubles.
        if now < self.last_sent + RPC_TIMEOUT * (1 << self.repeats) {
            return false;
        }
        self.overdue_at = now + RPC_TIMEOUT;
        let lost =
            self.awaited.iter().filter(|node| replicas.has_lost(now, **node, self.last_sent));
        lost.count() == self.awaited.len()
    }

    /// Sends a lost request again. Returns false if it has no repetitions left.
    pub(super) fn repeat(&mut self, now: Time, out: &mut Vec<Step>) -> bool {
        if self.repeats == REPEATS_MAX {
            return false;
        }
        self.repeats += 1;
        self.last_sent = now;
        self.overdue_at = now + RPC_TIMEOUT * (1 << self.repeats);
        let message = &self.message;
        out.extend(self.awaited.iter().map(|to| Step::Send { to: *to, message: message.clone() }));
        true
    }
}
