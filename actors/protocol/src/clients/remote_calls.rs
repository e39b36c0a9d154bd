//! Pending calls to remote actors: matches replies to their callers, and decides time-outs.

use crate::{
    message::{RpcId, callers},
    ring::NodeId,
    time::Time,
};
use std::{collections::BTreeMap, time::Duration};

/// The pause after a search for expired calls, which reads the whole table.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(10);

struct PendingCall<T> {
    node: NodeId,
    deadline: Time,
    caller: T,
}

/// Returns each caller `T` once: for its reply, or after its deadline.
pub struct PendingCalls<T> {
    last: RpcId,
    calls: BTreeMap<u64, PendingCall<T>>,
    due: Option<Time>,
}

impl<T> PendingCalls<T> {
    #[must_use]
    pub fn new(incarnation: u64) -> PendingCalls<T> {
        let last = RpcId { incarnation, caller: callers::REMOTE, n: 0 };
        PendingCalls { last, calls: BTreeMap::new(), due: None }
    }

    pub fn begin(&mut self, node: NodeId, deadline: Time, caller: T) -> RpcId {
        self.last.n += 1;
        self.calls.insert(self.last.n, PendingCall { node, deadline, caller });
        self.due = Some(self.due.map_or(deadline, |due| due.min(deadline)));
        self.last
    }

    /// Returns `None` for a late reply, also one to an earlier incarnation of this node.
    pub fn finish(&mut self, from: NodeId, rpc: RpcId) -> Option<T> {
        if rpc.incarnation != self.last.incarnation || self.calls.get(&rpc.n)?.node != from {
            return None;
        }
        self.calls.remove(&rpc.n).map(|call| call.caller)
    }

    /// When to call [`Self::expire`]. A reply does not change it, so the timer is rarely set.
    #[must_use]
    pub fn due(&self) -> Option<Time> {
        self.due
    }

    pub fn expire(&mut self, now: Time) -> Vec<T> {
        let expired = self.calls.iter().filter(|(_, call)| call.deadline <= now);
        let expired: Vec<u64> = expired.map(|(n, _)| *n).collect();
        let callers = expired.iter().filter_map(|n| Some(self.calls.remove(n)?.caller)).collect();
        let next = self.calls.values().map(|call| call.deadline).min();
        self.due = next.map(|next| next.max(now + SEARCH_INTERVAL_MIN));
        callers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_counts_once_from_the_called_node_to_this_incarnation() {
        let earlier = PendingCalls::new(1).begin(NodeId(1), Time(9), ());
        let mut calls = PendingCalls::new(2);
        let rpc = calls.begin(NodeId(1), Time(9), ());
        assert_eq!(calls.finish(NodeId(1), earlier), None);
        assert_eq!(calls.finish(NodeId(2), rpc), None);
        assert_eq!(calls.finish(NodeId(1), rpc), Some(()));
        assert_eq!(calls.finish(NodeId(1), rpc), None);
    }

    #[test]
    fn each_call_expires_at_its_own_deadline() {
        let mut calls = PendingCalls::new(1);
        calls.begin(NodeId(1), Time(90_000), "long");
        calls.begin(NodeId(1), Time(20_000), "short");
        for (deadline, caller) in [(20_000, "short"), (90_000, "long")] {
            assert_eq!(calls.due(), Some(Time(deadline)));
            assert_eq!(calls.expire(Time(deadline)), [caller]);
        }
        assert_eq!(calls.due(), None);
    }
}
