//! Refill: lists this node's rows of some ranges into the sweep index.

use super::{Due, Step, SweepIndex};
use crate::{
    message::{AskList, Listed, RpcId},
    register::catchup::RPC_TIMEOUT,
    ring::{NodeId, RangeId, Ring},
    time::{Time, WallMillis},
};
use std::collections::VecDeque;

const PAGE_ROWS: u32 = 2_048;

#[derive(Clone, Debug)]
struct Interval {
    range: RangeId,
    /// This node's index in the range's preference list.
    rank: usize,
    from: u64,
    to: u64,
    /// Whether the index may lack any of its rows, and not only those of a full queue.
    is_new: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Refill {
    intervals: VecDeque<Interval>,
    /// The first request for the current page, and the time of the next one. Requests are repeated
    /// under their id, so that a slow disk's answer still counts.
    request: Option<(RpcId, Time)>,
}

impl Refill {
    pub(super) fn is_idle(&self) -> bool {
        self.intervals.is_empty()
    }

    pub(super) fn add(&mut self, ring: &Ring, range: RangeId, rank: usize, is_new: bool) {
        let prefixes = ring.prefixes(range).into_iter();
        self.intervals.extend(prefixes.map(|(from, to)| Interval {
            range,
            rank,
            from,
            to,
            is_new,
        }));
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(RangeId) -> bool) {
        self.intervals.retain(|interval| keeps(interval.range));
        self.request = None;
    }

    /// Requests the next page under the unused id `rpc`, unless a request is pending.
    pub(super) fn wake(&mut self, now: Time, me: NodeId, rpc: RpcId) -> Option<Step> {
        let Interval { range, from, to, .. } = *self.intervals.front()?;
        let (rpc, at) = self.request.unwrap_or((rpc, now));
        (at <= now).then(|| {
            self.request = Some((rpc, now + 5 * RPC_TIMEOUT));
            Step::Send { to: me, message: AskList { rpc, range, from, to, rows: PAGE_ROWS }.into() }
        })
    }

    /// `may_be_leftover` takes a tombstone's time of deletion.
    pub(super) fn message(
        &mut self,
        listed: &Listed,
        may_be_leftover: impl Fn(WallMillis) -> bool,
        index: &mut SweepIndex,
    ) {
        let request = self.request.take_if(|(rpc, _)| *rpc == listed.rpc);
        let Some(interval) = request.and_then(|_| self.intervals.pop_front()) else { return };
        for row in &listed.rows {
            let due = Due::of((row.expires_at, row.deleted_at));
            let due = due.and_then(|due| match due {
                Due::Tombstone(at) if interval.is_new && may_be_leftover(at) => Some(due),
                due => due.for_replica(interval.rank),
            });
            index.inspect(&row.key, due);
            match due {
                Some(due) if interval.is_new => index.change(&row.key, None, Some(due)),
                Some(due) => index.refill(&row.key, due),
                None => {}
            }
        }
        if let Some(from) = listed.next {
            self.intervals.push_front(Interval { from, ..interval });
        }
    }
}
