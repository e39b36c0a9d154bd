//! Cache invalidation: turns the [change feeds](super::feed) of all replicas into invalidations.
//!
//! Suppose that a client registers a key and reads it, and that a later write is chosen. The quorums
//! of the read and the write share a replica, which stores the write after it has answered the read,
//! and reports it. The cache is therefore correct if every report causes an invalidation.
//!
//! That would be one invalidation per replica. A stamp is *confirmed* once a quorum has reported it
//! or a later one: no read that starts afterwards returns an earlier state. The key is invalidated
//! at that moment, and further reports up to that stamp are dropped. A report that no quorum
//! confirms within [`CONFIRM_TICKS`] causes its own invalidation.
//!
//! All caches are flushed whenever a report may be missing.
//!
//! Only the voters of a key confirm its stamps, and only under the quorums of the current ring map.

use crate::{
    message::{Changes, FeedPosition, KeyChange},
    record::{Key, ballot::Stamp},
    ring::{
        NodeId, Ring,
        map::Range,
        quorum::{Quorum, quorum_size},
    },
};
use std::collections::BTreeMap;

/// How long a report waits for its confirmation.
pub const CONFIRM_TICKS: u64 = 2;
/// How long a feed may be silent before its reports count as lost.
pub const FEED_SILENT_TICKS: u64 = 15;
/// The interval between flushes while writes can go unreported. It is also how long a new
/// subscriber waits for its feeds.
pub const FLUSH_TICKS: u64 = 10;
/// The interval between renewals of the subscriptions.
const RENEW_TICKS: u64 = 2;
/// How long a key's reports are remembered for its slowest replica.
const REMEMBER_TICKS: u64 = 20;
/// The limit on the memory of remembered reports, in bytes. Further reports are not merged.
const REPORTS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The memory of a key's reports besides the key and the unconfirmed changes, in bytes.
const KEY_OVERHEAD: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheStep {
    /// Send `SubscribeChanges` to all nodes, including this one.
    Subscribe,
    /// Invalidate one key.
    Invalidate(KeyChange),
    /// Invalidate all keys.
    Flush,
}

#[derive(Debug, Default)]
struct KeyReports {
    /// Each replica's latest stamp.
    stamps: Vec<(NodeId, Stamp)>,
    confirmed: Option<Stamp>,
    /// The changes that have caused no invalidation yet, each with the tick of its first report.
    unconfirmed: Vec<(KeyChange, u64)>,
    /// The tick of the last report.
    updated: u64,
}

impl KeyReports {
    fn bytes(&self, key: &Key) -> usize {
        KEY_OVERHEAD + key.len() + self.unconfirmed.len() * (size_of::<KeyChange>() + key.len())
    }

    fn add(
        &mut self,
        from: NodeId,
        change: KeyChange,
        quorum: Quorum<'_>,
        out: &mut Vec<CacheStep>,
    ) {
        self.stamps.retain(|(node, _)| *node != from);
        self.stamps.push((from, change.stamp));
        if Some(change.stamp) <= self.confirmed {
            return;
        }
        match self.unconfirmed.iter_mut().find(|(known, _)| known.stamp == change.stamp) {
            Some((known, _)) => known.op = known.op.filter(|op| Some(*op) == change.op),
            None => self.unconfirmed.push((change.clone(), self.updated)),
        }
        self.stamps.sort_unstable_by_key(|(_, stamp)| std::cmp::Reverse(*stamp));
        let confirmed = self.stamps.iter().map(|(_, stamp)| *stamp).find(|stamp| {
            quorum.is_met_by(self.stamps.iter().filter(|it| it.1 >= *stamp).map(|it| it.0))
        });
        if confirmed <= self.confirmed {
            return;
        }
        self.confirmed = confirmed;
        let before = out.len();
        let due = self.unconfirmed.extract_if(.., |(known, _)| Some(known.stamp) <= confirmed);
        out.extend(due.map(|(known, _)| CacheStep::Invalidate(known)));
        // The confirmed change was invalidated early. A read since then may have missed it.
        if out.len() == before {
            out.push(CacheStep::Invalidate(KeyChange { op: None, ..change }));
        }
    }
}

/// The subscriber's end of the change feeds.
#[derive(Debug)]
pub struct Invalidator {
    ring: Ring,
    /// The configured quorum, and the number of replicas for which it is configured.
    quorum: (usize, usize),
    /// For each node, the position and the tick of its last message. `None` while it is silent.
    feeds: BTreeMap<NodeId, Option<(FeedPosition, u64)>>,
    keys: BTreeMap<Key, KeyReports>,
    bytes: usize,
    ticks: u64,
}

impl Invalidator {
    /// `quorum` is the number of replicas that must have a record before every read sees it, and
    /// the length of the lists for which that number holds.
    #[must_use]
    pub fn new(ring: &Ring, quorum: (usize, usize)) -> Invalidator {
        let feeds = ring.nodes().map(|node| (node, None)).collect();
        Invalidator { ring: ring.clone(), quorum, feeds, keys: BTreeMap::new(), bytes: 0, ticks: 0 }
    }

    /// Adopts the node's current ring map. Call this before each other step.
    pub fn follow(&mut self, ring: &Ring, out: &mut Vec<CacheStep>) {
        if ring.epoch() <= self.ring.epoch() {
            return;
        }
        let old = std::mem::replace(&mut self.ring, ring.clone());
        let mut feeds = std::mem::take(&mut self.feeds);
        // A write that only a silent replica has reported reaches a newcomer as an unreported copy.
        let is_silent = |node| feeds.get(&node).is_none_or(Option::is_none);
        let has_moved_unheard = |range: &Range| {
            range.since > old.epoch() && old.range(old.range_at(range.upto)).voters().any(is_silent)
        };
        // An unknown node may have stored writes, and a removed one cannot show that a report is lost.
        let was_unknown = |node| old.node(node).is_none();
        let may_miss_reports = ring.map().removed.len() > old.map().removed.len()
            || ring
                .map()
                .ranges
                .iter()
                .any(|it| it.voters().any(was_unknown) || has_moved_unheard(it));
        self.feeds = ring.nodes().map(|node| (node, feeds.remove(&node).flatten())).collect();
        if may_miss_reports {
            self.flush(out);
        }
        for (key, reports) in &mut self.keys {
            if ring.locate_client_key(key).since == old.locate_client_key(key).since {
                continue;
            }
            reports.stamps.clear();
            // The old quorum may have confirmed a stamp that a read under the new map has missed.
            if let Some(stamp) = reports.confirmed.take() {
                let change = KeyChange { key: key.clone(), stamp, op: None, expiry: None };
                out.push(CacheStep::Invalidate(change));
            }
        }
    }

    /// Whether a client that starts to track should wait, because a feed is about to start and
    /// would flush its cache.
    #[must_use]
    pub fn is_starting(&self, is_running: impl Fn(NodeId) -> bool) -> bool {
        self.ticks < FLUSH_TICKS && self.silent().any(is_running)
    }

    fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.feeds.iter().filter(|(_, feed)| feed.is_none()).map(|(node, _)| *node)
    }

    pub fn receive(&mut self, from: NodeId, message: Changes, out: &mut Vec<CacheStep>) {
        let Some(feed) = self.feeds.get_mut(&from) else { return };
        let last = feed.replace((message.position, self.ticks)).map(|(last, _)| last);
        let expected = last.map(|it| FeedPosition { sequence: it.sequence.wrapping_add(1), ..it });
        if expected != Some(message.position) {
            self.flush(out);
        }
        for change in message.changes {
            self.report(from, change, out);
        }
    }

    fn report(&mut self, from: NodeId, change: KeyChange, out: &mut Vec<CacheStep>) {
        let key = change.key.clone();
        let range = self.ring.locate_client_key(&key);
        // One of the two nodes has an old map if the sender is no voter.
        if self.bytes >= REPORTS_BYTES_MAX || !range.is_voter(from) {
            return out.push(CacheStep::Invalidate(change));
        }
        let known = self.keys.remove(&key).inspect(|known| self.bytes -= known.bytes(&key));
        let mut reports = KeyReports { updated: self.ticks, ..known.unwrap_or_default() };
        let size = quorum_size(self.quorum.0, self.quorum.1, range.replicas.len());
        reports.add(from, change, Quorum::new(&range.replicas, size).joint(range.joint()), out);
        let reported = reports.stamps.iter().filter(|(_, stamp)| Some(*stamp) == reports.confirmed);
        if reported.count() < range.voters().count() || !reports.unconfirmed.is_empty() {
            self.bytes += reports.bytes(&key);
            self.keys.insert(key, reports);
        }
    }

    /// The stamps of a replica that has restarted may be gone, so they must confirm nothing.
    fn flush(&mut self, out: &mut Vec<CacheStep>) {
        out.push(CacheStep::Flush);
        self.keys.values_mut().for_each(|reports| reports.stamps.clear());
    }

    /// `is_running` tells whether a node answers other requests of this node.
    pub fn tick(&mut self, is_running: impl Fn(NodeId) -> bool, out: &mut Vec<CacheStep>) {
        self.ticks += 1;
        let now = self.ticks;
        if now.is_multiple_of(RENEW_TICKS) {
            out.push(CacheStep::Subscribe);
        }
        let mut is_lost = false;
        for feed in self.feeds.values_mut() {
            is_lost |= feed.take_if(|(_, heard)| now - *heard > FEED_SILENT_TICKS).is_some();
        }
        // A running node without a feed commits unreported writes. Silent nodes that could form a
        // quorum may be cut off from only this node.
        let is_incomplete = || {
            let silent: Vec<_> = self.silent().collect();
            let has_majority =
                |range: &Range| Quorum::majority(&range.replicas).is_met_by(silent.iter().copied());
            silent.iter().any(|node| is_running(*node))
                || self.ring.map().ranges.iter().any(has_majority)
        };
        if is_lost || (now.is_multiple_of(FLUSH_TICKS) && is_incomplete()) {
            self.flush(out);
        }
        self.bytes = 0;
        self.keys.retain(|key, reports| {
            let due = reports.unconfirmed.extract_if(.., |(_, at)| now - *at >= CONFIRM_TICKS);
            out.extend(due.map(|(change, _)| CacheStep::Invalidate(change)));
            let is_kept = now - reports.updated < REMEMBER_TICKS;
            self.bytes += if is_kept { reports.bytes(key) } else { 0 };
            is_kept
        });
    }
}
