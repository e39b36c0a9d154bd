//! Subscription filters: in a large ring, a message goes only to the nodes that may have a
//! subscriber for its channel.
//!
//! A node appends the hash of each new channel to its [`SubscriptionLog`], and sends the new entries
//! to each peer until the peer acknowledges them. The peer keeps them in [`PeerFilters`]. A filter may
//! match too much: the log drops ended subscriptions only when it starts a new *generation*, and a
//! node with patterns or very many channels matches everything.

use crate::{message::FilterUpdate, ring::NodeId};
use simpledynamo_data::common::splitmix;
use std::collections::{BTreeMap, BTreeSet};

/// A node with at most this many channels has a filter. With twice as many it gets all messages.
const CHANNELS_MAX: usize = 50_000;
/// The log is rebuilt when it has this many entries more than twice the number of channels.
const SURPLUS_MAX: usize = 256;

fn hash(channel: &[u8]) -> u32 {
    let add = |sum: u64, chunk: &[u8]| {
        splitmix::nth(chunk.iter().fold(sum, |sum, byte| sum.rotate_left(8) ^ u64::from(*byte)), 1)
    };
    channel.chunks(8).fold(channel.len() as u64, add) as u32
}

/// A generation of a log, and a number of its entries.
pub type LogPosition = (u64, usize);

/// This node's filter, and how much of it each peer has acknowledged.
#[derive(Debug, Default)]
pub struct SubscriptionLog {
    generation: u64,
    entries: Vec<u32>,
    known: BTreeSet<u32>,
    matches_all: bool,
    acknowledged: BTreeMap<NodeId, LogPosition>,
}

impl SubscriptionLog {
    /// Notes a new subscription: to a channel, or with `None` to a pattern.
    pub fn add(&mut self, channel: Option<&[u8]>) {
        match channel.map(hash) {
            _ if self.matches_all => {}
            Some(hash) if self.known.contains(&hash) => {}
            Some(hash) if self.entries.len() < 2 * CHANNELS_MAX => {
                self.known.insert(hash);
                self.entries.push(hash);
            }
            _ => self.begin_generation(true),
        }
    }

    /// Drops ended subscriptions, if there are many. `channels` are the `count` current ones.
    pub fn compact<'a>(
        &mut self,
        has_patterns: bool,
        count: usize,
        channels: impl Iterator<Item = &'a [u8]>,
    ) {
        let is_due = self.matches_all || self.entries.len() > 2 * count + SURPLUS_MAX;
        if is_due && !has_patterns && count <= CHANNELS_MAX {
            self.begin_generation(false);
            channels.for_each(|channel| self.add(Some(channel)));
        }
    }

    fn begin_generation(&mut self, matches_all: bool) {
        (self.generation, self.matches_all) = (self.generation + 1, matches_all);
        (self.entries, self.known) = Default::default();
    }

    #[must_use]
    pub fn end(&self) -> LogPosition {
        (self.generation, self.entries.len())
    }

    /// The part of the log that `peer` has not acknowledged, if any. `incarnation` is this node's.
    #[must_use]
    pub fn update_for(&self, peer: NodeId, incarnation: u64) -> Option<FilterUpdate> {
        let acknowledged = self.acknowledged.get(&peer);
        let from = acknowledged.filter(|it| it.0 == self.generation).map_or(0, |it| it.1);
        (acknowledged != Some(&self.end())).then(|| FilterUpdate {
            generation: (incarnation, self.generation),
            from: from as u64,
            hashes: self.entries.get(from..).unwrap_or_default().to_vec(),
            matches_all: self.matches_all,
        })
    }

    /// Notes how much of the log `peer` has. With `None`, it gets the whole log again.
    pub fn acknowledge(&mut self, peer: NodeId, position: Option<LogPosition>) {
        match position {
            Some(position) => drop(self.acknowledged.insert(peer, position)),
            None => drop(self.acknowledged.remove(&peer)),
        }
    }
}

#[derive(Debug, Default)]
struct PeerFilter {
    generation: (u64, u64),
    hashes: BTreeSet<u32>,
    matches_all: bool,
}

/// The filters of the other nodes.
#[derive(Debug, Default)]
pub struct PeerFilters(BTreeMap<NodeId, PeerFilter>);

impl PeerFilters {
    /// Applies an update. Returns false if it continues entries that this node lacks.
    pub fn apply(&mut self, from: NodeId, update: FilterUpdate) -> bool {
        let FilterUpdate { generation, from: first, hashes, matches_all } = update;
        if first == 0 && self.0.get(&from).is_none_or(|filter| filter.generation < generation) {
            self.0.insert(from, PeerFilter { generation, matches_all, ..PeerFilter::default() });
        }
        let filter = self.0.get_mut(&from).filter(|filter| filter.generation == generation);
        let filter = filter.filter(|filter| first <= filter.hashes.len() as u64);
        filter.map(|filter| filter.hashes.extend(hashes)).is_some()
    }

    /// Drops the filters of nodes that have restarted. `incarnation` gives a peer's latest.
    pub fn retain_current(&mut self, incarnation: impl Fn(NodeId) -> Option<u64>) {
        self.0.retain(|peer, it| incarnation(*peer).is_none_or(|now| now <= it.generation.0));
    }

    /// Returns a test of whether a peer may have a subscriber of `channel`.
    pub fn matcher(&self, channel: &[u8]) -> impl Fn(&NodeId) -> bool {
        let hash = if self.0.is_empty() { 0 } else { hash(channel) };
        move |peer| self.0.get(peer).is_none_or(|it| it.matches_all || it.hashes.contains(&hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBSCRIBER: NodeId = NodeId(1);
    const PUBLISHER: NodeId = NodeId(2);

    fn synchronize(log: &mut SubscriptionLog, filters: &mut PeerFilters, incarnation: u64) {
        while let Some(update) = log.update_for(PUBLISHER, incarnation) {
            log.acknowledge(PUBLISHER, filters.apply(SUBSCRIBER, update).then(|| log.end()));
        }
    }

    #[test]
    fn an_acknowledged_filter_matches_all_subscriptions_despite_late_updates_and_restarts() {
        for mut rng in 0..20 {
            let mut below = |bound: u64| splitmix::next(&mut rng) % bound;
            let (mut log, mut filters) = <(SubscriptionLog, PeerFilters)>::default();
            let (mut channels, mut delayed) = (BTreeSet::new(), Vec::new());
            let mut incarnation = 1;
            for _ in 0..3_000 {
                let channel = below(1_000).to_string().into_bytes();
                match below(1_000) {
                    0 => {
                        (log, channels, incarnation) =
                            (SubscriptionLog::default(), BTreeSet::new(), incarnation + 1);
                    }
                    1..3 => filters = PeerFilters::default(),
                    3..5 => log.add(None),
                    5..10 => channels.clear(),
                    10..50 => {
                        log.compact(false, channels.len(), channels.iter().map(Vec::as_slice))
                    }
                    50..200 => delayed.extend(log.update_for(PUBLISHER, incarnation)),
                    200..300 if !delayed.is_empty() => {
                        let update = delayed.swap_remove(below(delayed.len() as u64) as usize);
                        // A restarted publisher gets no message of its earlier connections.
                        if !filters.0.is_empty() {
                            filters.apply(SUBSCRIBER, update);
                        }
                    }
                    300..400 => {
                        synchronize(&mut log, &mut filters, incarnation);
                        assert!(channels.iter().all(|it| filters.matcher(it)(&SUBSCRIBER)));
                    }
                    _ => {
                        log.add(Some(&channel));
                        channels.insert(channel);
                    }
                }
            }
        }
    }

    #[test]
    fn a_filter_matches_no_other_channel_until_its_node_restarts() {
        let (mut log, mut filters) = <(SubscriptionLog, PeerFilters)>::default();
        log.add(None);
        synchronize(&mut log, &mut filters, 7);
        assert!(filters.matcher(b"other")(&SUBSCRIBER));
        log.compact(false, 1, [&b"news"[..]].into_iter());
        synchronize(&mut log, &mut filters, 7);
        filters.retain_current(|_| Some(7));
        assert!(filters.matcher(b"news")(&SUBSCRIBER) && !filters.matcher(b"other")(&SUBSCRIBER));
        filters.retain_current(|_| Some(8));
        assert!(filters.matcher(b"other")(&SUBSCRIBER));
    }

    #[test]
    fn a_node_with_very_many_channels_matches_everything() {
        let mut log = SubscriptionLog::default();
        (0..3 * CHANNELS_MAX).for_each(|number| log.add(Some(&number.to_le_bytes())));
        let update = log.update_for(PUBLISHER, 1).unwrap();
        assert!(update.matches_all && update.hashes.is_empty());
    }
}
