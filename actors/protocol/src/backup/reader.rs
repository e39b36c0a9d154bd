//! Cut reader: reads the keys and pages of the cluster from the snapshots of a cut.
//!
//! Two quorums may disagree on a write that was in flight, and the loss of a snapshot changes the
//! quorum. A transaction must be decided by one record of each key, so the reader resolves all keys
//! that are in doubt at any snapshot before it reads the others, and keeps the results.
//!
//! The newest ring map of any snapshot says which snapshots have a range.

use super::{
    Cut, RowDetail, SnapshotRead, SnapshotReply, SnapshotRow,
    intents::{self, KeyStates},
    sources::{RangeSources, excludes_later_map, newest_of_quorum},
};
use crate::{
    pages::PageName,
    record::{Datum, Key, Value, ballot::Stamp},
    ring::{NodeId, RangeId, Ring, quorum::quorum_size},
    time::WallMillis,
};
use simpledynamo_data::value::database::is_reserved;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

/// The size of a request's keys or page names, unless the nodes allow less.
const REQUEST_BYTES: usize = 32 * 1024;

/// The most bytes that a key's length and a page's name take in a request.
const ITEM_BYTES: usize = 40;

/// A part ends once the records that needed a further request have this size.
const FETCHED_BYTES_MAX: usize = 1024 * 1024;

/// Access to the snapshots of one cut.
pub trait SnapshotNodes {
    /// Executes the reads concurrently. `None` stands for a node that does not answer.
    fn read_all(
        &self,
        reads: Vec<(NodeId, SnapshotRead)>,
    ) -> impl Future<Output = Vec<Option<SnapshotReply>>>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutError {
    /// Too few of the range's replicas have a usable snapshot.
    NoQuorum { replicas: Vec<NodeId> },
    /// No remaining snapshot has a page of the key. With `is_final`, every replica was asked.
    PageLost { key: Key, is_final: bool },
}

/// A part of the ring that a cut covers without a quorum.
#[derive(Debug, PartialEq)]
pub struct CutGap {
    pub replicas: Vec<NodeId>,
    /// The nodes from which the keys are read. If there is none, the keys are missing.
    pub sources: Vec<NodeId>,
    /// The fraction of the ring.
    pub share: f64,
}

/// The keys of an interval of the ring, in ring order.
#[derive(Debug)]
pub struct CutPart {
    /// Only clients' keys with a value, and without transaction state.
    pub keys: Vec<(Key, Datum)>,
    /// The position at which the requested interval continues.
    pub next: Option<u64>,
}

/// A key after its ring position, so that keys sort in ring order.
type RingKey = (u64, Key);
type RingStates = BTreeMap<RingKey, Option<Datum>>;

fn ring_key(mut key: Key) -> RingKey {
    key.cache_prefix();
    (key.prefix(), key)
}

pub struct CutReader<N> {
    nodes: N,
    ring: Ring,
    wall: WallMillis,
    request_bytes: usize,
    sources: BTreeMap<RangeId, RangeSources>,
    /// The members that have answered every request. The set only shrinks: a snapshot that was not
    /// searched for keys in doubt must never be read.
    usable: RefCell<BTreeSet<NodeId>>,
    resolved: RingStates,
}

impl<N: SnapshotNodes> CutReader<N> {
    /// Checks that the cut covers every range, and decides its interrupted transactions.
    pub async fn open(nodes: N, cut: &Cut) -> Result<CutReader<N>, CutError> {
        CutReader::open_with(nodes, cut, false).await
    }

    /// Like [`CutReader::open`]. With `allows_gaps`, a range without a quorum is read from any of
    /// its nodes, and is listed by [`CutReader::gaps`].
    pub async fn open_with(
        nodes: N,
        cut: &Cut,
        allows_gaps: bool,
    ) -> Result<CutReader<N>, CutError> {
        let reads = cut.members.iter().map(|node| (*node, SnapshotRead::State)).collect();
        let replies = nodes.read_all(reads).await.into_iter().zip(&cut.members);
        let mut newest: Option<Ring> = None;
        let state = |(reply, node): (_, &NodeId)| match reply {
            Some(SnapshotReply::State(state)) if state.node == *node => Some(state),
            Some(SnapshotReply::MappedState(state, ring)) if state.node == *node => {
                newest = newest.take().into_iter().chain([ring]).max_by_key(Ring::epoch);
                Some(state)
            }
            _ => None,
        };
        let states: Vec<_> = replies.filter_map(state).collect();
        let ring = newest.unwrap_or_else(|| Ring::new(cut.nodes.iter().copied(), cut.replicas));
        let ranges = ring.map().ranges.iter();
        if let Some(range) =
            ranges.clone().find(|range| !allows_gaps && !excludes_later_map(range, &states))
        {
            return Err(CutError::NoQuorum { replicas: range.joint().to_vec() });
        }
        let sources = ranges.map(|range| {
            let size =
                cut.read_quorum.map(|it| quorum_size(it, cut.replicas, range.replicas.len()));
            let sources = RangeSources::of(range, size, &states);
            let is_covered =
                sources.consult(|_| false).is_some() && excludes_later_map(range, &states);
            if is_covered || !allows_gaps {
                return (range.id, sources);
            }
            let holders = states.iter().map(|it| it.node).filter(|node| range.is_holder(*node));
            (range.id, RangeSources::Remaining(holders.collect()))
        });
        let (sources, resolved) = (sources.collect(), BTreeMap::new());
        let usable = RefCell::new(states.iter().map(|state| state.node).collect());
        let (wall, request_bytes) = (cut.wall, cut.request_bytes.min(REQUEST_BYTES));
        let mut reader = CutReader { nodes, ring, wall, request_bytes, sources, usable, resolved };
        reader.ring.ranges().try_for_each(|range| reader.consult(range).map(drop))?;
        reader.resolved = reader.resolve_intents().await?;
        Ok(reader)
    }

    /// The ranges without a quorum, grouped by their replicas.
    pub fn gaps(&self) -> Vec<CutGap> {
        let mut shares = BTreeMap::<_, f64>::new();
        for (range, sources) in &self.sources {
            if let RangeSources::Remaining(nodes) = sources {
                let replicas = BTreeSet::from_iter(self.ring.preference_list(*range));
                *shares.entry((replicas, nodes.clone())).or_default() += self.ring.width(*range);
            }
        }
        let gap = |((replicas, sources), share)| CutGap {
            replicas: Vec::from_iter(replicas),
            sources,
            share,
        };
        shares.into_iter().map(gap).collect()
    }

    fn no_quorum(&self, range: RangeId) -> CutError {
        CutError::NoQuorum { replicas: self.ring.preference_list(range) }
    }

    fn consult(&self, range: RangeId) -> Result<(Vec<NodeId>, usize), CutError> {
        let usable = self.usable.borrow();
        let sources = self.sources.get(&range);
        let consulted = sources.and_then(|it| it.consult(|node| !usable.contains(node)));
        consulted.ok_or_else(|| self.no_quorum(range))
    }

    /// Returns the reply of each node, and gives up the snapshots whose reply `parse` rejects.
    async fn ask<T>(
        &self,
        reads: Vec<(NodeId, SnapshotRead)>,
        parse: impl Fn(SnapshotReply) -> Option<T>,
    ) -> Vec<Option<T>> {
        let asked: Vec<_> = reads.iter().map(|(node, _)| *node).collect();
        let mut replies = self.nodes.read_all(reads).await.into_iter();
        let parse = |node| {
            let parsed = replies.next().flatten().and_then(&parse);
            if parsed.is_none() {
                self.usable.borrow_mut().remove(node);
            }
            parsed
        };
        asked.iter().map(parse).collect()
    }

    /// Sends one read to several nodes. Returns `None` if any of them has failed.
    async fn ask_each<T>(
        &self,
        nodes: &[NodeId],
        read: SnapshotRead,
        parse: impl Fn(SnapshotReply) -> Option<T>,
    ) -> Option<Vec<T>> {
        let reads = nodes.iter().map(|node| (*node, read.clone())).collect();
        self.ask(reads, parse).await.into_iter().collect()
    }

    /// The first items that fit into one request, at least one.
    fn one_request<T>(&self, items: impl Iterator<Item = T>, key: impl Fn(&T) -> &Key) -> Vec<T> {
        let mut bytes = 0;
        let fits = |item: &T| {
            let is_first = bytes == 0;
            bytes += ITEM_BYTES + key(item).len();
            is_first || bytes <= self.request_bytes
        };
        items.take_while(fits).collect()
    }

    async fn keys_in_doubt(&self) -> Vec<Key> {
        let mut cursors: Vec<_> = self.usable.borrow().iter().map(|node| (*node, 0)).collect();
        let mut keys = Vec::new();
        while !cursors.is_empty() {
            let read = |from| SnapshotRead::Rows { from, to: u64::MAX, detail: RowDetail::InDoubt };
            let reads = cursors.iter().map(|(node, from)| (*node, read(*from))).collect();
            let replies = self.ask(reads, rows_of).await;
            for ((node, _), reply) in std::mem::take(&mut cursors).into_iter().zip(replies) {
                let Some((rows, next)) = reply else { continue };
                keys.extend(rows.into_iter().map(|row| row.key));
                cursors.extend(next.map(|next| (node, next)));
            }
        }
        keys
    }

    async fn resolve_intents(&self) -> Result<RingStates, CutError> {
        let (mut states, mut wanted) = (KeyStates::new(), self.keys_in_doubt().await);
        while !wanted.is_empty() {
            let mut by_range: BTreeMap<RangeId, Vec<Key>> = BTreeMap::new();
            for key in BTreeSet::from_iter(wanted) {
                by_range.entry(self.ring.range_of_key(&key)).or_default().push(key);
            }
            for (range, keys) in by_range {
                let mut keys = keys.as_slice();
                while !keys.is_empty() {
                    states.extend(self.take_records(range, &mut keys).await?);
                }
            }
            wanted = intents::missing_keys(&states);
        }
        Ok(intents::resolve(&states).map(|(key, datum)| (ring_key(key.clone()), datum)).collect())
    }

    /// Reads the first of `keys`, at least one, and removes them from the slice.
    async fn take_records(
        &self,
        range: RangeId,
        keys: &mut &[Key],
    ) -> Result<Vec<(Key, Option<Datum>)>, CutError> {
        let asked = self.one_request(keys.iter().cloned(), |key| key);
        let parse = |reply| match reply {
            SnapshotReply::Records(records) if !records.is_empty() => Some(records.into_iter()),
            _ => None,
        };
        loop {
            let (nodes, size) = self.consult(range)?;
            let read = SnapshotRead::Records(asked.clone());
            let Some(mut replies) = self.ask_each(&nodes, read, parse).await else { continue };
            let mut found = Vec::new();
            while let Some(records) = replies.iter_mut().map(Iterator::next).collect()
                && let Some(key) = keys.split_off_first()
            {
                let stamp = |record: &Option<(Stamp, Datum)>| record.as_ref().map(|it| it.0);
                let record = newest_of_quorum(records, size, stamp).flatten();
                found.push((key.clone(), record.map(|(_, datum)| datum)));
            }
            return Ok(found);
        }
    }

    /// Reads the first keys between two ring positions, inclusive.
    pub async fn read(&self, from: u64, to: u64) -> Result<CutPart, CutError> {
        let segment = self.ring.segments().into_iter().find(|(_, end, _)| *end >= from);
        let Some((_, end, range)) = segment.filter(|_| from <= to) else {
            return Ok(CutPart { keys: Vec::new(), next: None });
        };
        let (mut end, mut found, differing) = loop {
            if let Some(compared) = self.compare(range, from, end.min(to)).await? {
                break compared;
            }
        };
        let (mut differing, mut bytes) = (differing.as_slice(), 0);
        let mut position = from;
        while let Some(first) = differing.first() {
            // Keys with one position must be in one part.
            if bytes >= FETCHED_BYTES_MAX && first.prefix() > position {
                end = first.prefix() - 1;
                break;
            }
            for (key, datum) in self.take_records(range, &mut differing).await? {
                (position, bytes) = (key.prefix(), bytes + datum.as_ref().map_or(0, Datum::size));
                found.insert(ring_key(key), datum);
            }
        }
        let resolved = self.resolved.range((from, Key::from(""))..);
        let resolved = resolved.take_while(|((position, _), _)| *position <= end);
        found.extend(resolved.map(|(key, datum)| (key.clone(), datum.clone())));
        let live = |((position, key), datum): (RingKey, Option<Datum>)| {
            let datum = datum.as_ref()?.committed();
            let is_live = datum.value().is_some() && !datum.expired(self.wall);
            (position <= end && is_live && !is_reserved(&key)).then(|| (key, datum.clone()))
        };
        let keys = found.into_iter().filter_map(live).collect();
        Ok(CutPart { keys, next: end.checked_add(1).filter(|next| *next <= to) })
    }

    /// Reads records from one snapshot, and their stamps from the others. Returns the last position
    /// that all have covered, the records to use, and the keys whose record is at another snapshot.
    /// Returns `None` after the loss of a snapshot.
    async fn compare(
        &self,
        range: RangeId,
        from: u64,
        to: u64,
    ) -> Result<Option<(u64, RingStates, Vec<Key>)>, CutError> {
        let (mut others, size) = self.consult(range)?;
        if others.is_empty() {
            return Ok(Some((to, RingStates::new(), Vec::new())));
        }
        // Positions are random, so this spreads the reads of values over the replicas.
        let turn = usize::try_from(from % others.len().max(1) as u64).unwrap_or(0);
        let source = [others.swap_remove(turn)];
        let (mut end, mut listings) = (to, Vec::new());
        for (nodes, detail) in [(&source[..], RowDetail::Contents), (&others, RowDetail::Stamps)] {
            let read = SnapshotRead::Rows { from, to: end, detail };
            let Some(replies) = self.ask_each(nodes, read, rows_of).await else { return Ok(None) };
            for (rows, next) in replies {
                end = next.map_or(end, |next| end.min(next.saturating_sub(1)));
                listings.push(rows);
            }
        }
        let (snapshots, mut copies) = (listings.len(), BTreeMap::<_, Vec<_>>::new());
        for SnapshotRow { key, stamp, datum } in listings.into_iter().flatten() {
            copies.entry(ring_key(key)).or_default().push((Some(stamp), datum));
        }
        let (mut found, mut differing) = (BTreeMap::new(), Vec::new());
        for (key, mut copies) in copies.into_iter().take_while(|(key, _)| key.0 <= end) {
            copies.resize(snapshots, (None, None));
            let stamps = copies.iter().map(|(stamp, _)| *stamp).collect();
            let Some(stamp) = newest_of_quorum(stamps, size, |it| *it).flatten() else { continue };
            match copies.into_iter().find_map(|(of, datum)| datum.filter(|_| of == Some(stamp))) {
                Some(datum) => drop(found.insert(key, Some(datum))),
                None => differing.push(key.1),
            }
        }
        Ok(Some((end, found, differing)))
    }

    /// Reads pages of keys that are all in one range, in the given order. No single snapshot need
    /// have all of them.
    pub async fn pages(&self, wanted: &[(Key, PageName)]) -> Result<Vec<Value>, CutError> {
        let Some((first, _)) = wanted.first() else { return Ok(Vec::new()) };
        let replicas = &Vec::from_iter(self.ring.locate(first).voters());
        let mut found: Vec<Option<Value>> = vec![None; wanted.len()];
        let parse = |reply| match reply {
            SnapshotReply::Pages(pages) if !pages.is_empty() => Some(pages),
            _ => None,
        };
        for node in replicas {
            let missing = found.iter_mut().zip(wanted).filter(|(page, _)| page.is_none());
            let (mut slots, names): (Vec<_>, Vec<_>) = missing.unzip();
            let mut done = 0;
            while done < names.len() && self.usable.borrow().contains(node) {
                let rest = names.iter().skip(done).copied().cloned();
                let read = SnapshotRead::Pages(self.one_request(rest, |(key, _)| key));
                let pages = self.ask_each(&[*node], read, parse).await.into_iter().flatten();
                for (slot, page) in slots.iter_mut().skip(done).zip(pages.flatten()) {
                    (**slot, done) = (page, done + 1);
                }
            }
        }
        let is_final = replicas.iter().all(|node| self.usable.borrow().contains(node));
        let page = |(page, (key, _)): (Option<Value>, &(Key, PageName))| {
            page.ok_or_else(|| CutError::PageLost { key: key.clone(), is_final })
        };
        found.into_iter().zip(wanted).map(page).collect()
    }
}

fn rows_of(reply: SnapshotReply) -> Option<(Vec<SnapshotRow>, Option<u64>)> {
    match reply {
        SnapshotReply::Rows { rows, next } => Some((rows, next)),
        _ => None,
    }
}
