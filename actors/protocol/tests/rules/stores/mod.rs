//! Three in-memory replicas that answer anti-entropy requests. Each has the production acceptor and
//! digests, and a map ordered by ring position.

use crate::fixtures::{NODES, ring, row};
use simpledynamo_protocol::register::sweep::{Due, SweepIndex};
use simpledynamo_protocol::{
    effect::{Effect, Effects, Write},
    message::{self, Listed, Message, Records},
    record::{
        Datum, Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    },
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        digest::Digests,
    },
    ring::{NodeId, Position},
};
use std::collections::BTreeMap;

pub const A: NodeId = NODES[0];
pub const B: NodeId = NODES[1];
pub const C: NodeId = NODES[2];

pub fn stamp(round: u64, version: u64) -> Stamp {
    Stamp { ballot: Ballot { round, node: B }, version }
}

pub fn live(round: u64, version: u64) -> Record {
    let datum = Datum::Live { value: Value::from("v"), expires_at: None };
    Record { stamp: stamp(round, version), datum, dedup: DedupTable::default(), pages: None }
}

pub fn tombstone(round: u64, version: u64, at: u64) -> Record {
    Record { datum: Datum::Tombstone { at }, ..live(round, version) }
}

pub struct Store {
    rows: BTreeMap<(u64, Key), Record>,
    pub acceptor: Acceptor,
    digests: Digests,
    pub index: SweepIndex,
    /// The rows of all listings of intervals.
    pub listed: usize,
    /// Limits on the rows per listing, and on the records per answer to a fetch.
    pub rows_max: usize,
    pub records_max: usize,
}

impl Store {
    fn new(id: NodeId) -> Store {
        Store {
            rows: BTreeMap::new(),
            acceptor: Acceptor::new(id, AcceptorState::default(), VoterState::Voter),
            digests: Digests::new(ring()),
            index: SweepIndex::new(1 << 16),
            listed: 0,
            rows_max: usize::MAX,
            records_max: usize::MAX,
        }
    }

    pub fn get(&self, key: &Key) -> Option<&Record> {
        self.rows.get(&(Position::of(key).prefix(), key.clone()))
    }

    pub fn set(&mut self, key: &Key, new: Option<Record>) {
        let position = (Position::of(key).prefix(), key.clone());
        let old = self.rows.remove(&position);
        self.digests.change(key, old.as_ref(), new.as_ref());
        let [before, after] = [&old, &new].map(|it| Due::of(it.as_ref()?.datum.listed()));
        if before != after {
            self.index.change(key, before, after);
        }
        if let Some(new) = new {
            self.rows.insert(position, new);
        }
    }

    pub fn install(&mut self, key: &Key, record: Record) {
        let (stored, mut out) = (self.get(key).cloned(), Effects::new());
        self.acceptor.install(key.clone(), record, stored.as_ref(), &mut out);
        self.persist(out);
    }

    fn persist(&mut self, out: Effects) {
        for effect in out {
            match effect {
                Effect::Persist(Write::Put(key, record)) => self.set(&key, Some(record)),
                Effect::Persist(Write::Remove(key)) => self.set(&key, None),
                _ => {}
            }
        }
    }

    fn list(&self, request: &message::AskList) -> Listed {
        let limit = self.rows_max.min(request.rows as usize);
        let (mut rows, mut next, mut last) = (Vec::new(), None, None);
        for ((prefix, key), record) in &self.rows {
            let within = (request.from..=request.to).contains(prefix)
                && ring().range_of(key) == request.range;
            if !within {
                continue;
            }
            if rows.len() >= limit && last != Some(*prefix) {
                next = Some(*prefix);
                break;
            }
            last = Some(*prefix);
            rows.push(row(key, record));
        }
        let votes = self.acceptor.voter_state() == VoterState::Voter;
        Listed { rpc: request.rpc, rows, next, votes, absent_floor: self.acceptor.absent_floor() }
    }

    pub fn answer(&mut self, message: &Message) -> Option<Message> {
        match message {
            Message::AskDigests(request) => {
                let digest = self.digests.of(request.range)?;
                let votes = self.acceptor.voter_state() == VoterState::Voter;
                let (rpc, range, live) = (request.rpc, request.range, digest.live);
                let buckets = digest.buckets.clone();
                Some(message::Digests { rpc, range, buckets, votes, live }.into())
            }
            Message::AskList(request) => {
                let listed = self.list(request);
                self.listed += listed.rows.len();
                Some(listed.into())
            }
            Message::Fetch(request) => {
                let entry = |key: &Key| Some((key.clone(), self.get(key)?.clone()));
                let records =
                    request.keys.iter().filter_map(entry).take(self.records_max).collect();
                Some(Records { rpc: request.rpc, records }.into())
            }
            Message::Collect(request) => {
                let (stored, mut out) = (self.get(&request.key).cloned(), Effects::new());
                self.acceptor.collect(request, stored.as_ref(), &mut out);
                self.persist(out);
                None
            }
            &Message::AskGrid(message::AskGrid(message::AskDigests { rpc, range })) => {
                let votes = self.acceptor.voter_state() == VoterState::Voter;
                let (buckets, live) = (self.digests.grid(range), self.digests.of(range)?.live);
                Some(message::Digests { rpc, range, buckets, votes, live }.into())
            }
            &Message::AskRows(message::AskRows { rpc, ref keys, .. }) => {
                let votes = self.acceptor.voter_state() == VoterState::Voter;
                let rows = keys.iter().filter_map(|key| Some(row(key, self.get(key)?))).collect();
                Some(
                    Listed {
                        rpc,
                        rows,
                        next: None,
                        votes,
                        absent_floor: self.acceptor.absent_floor(),
                    }
                    .into(),
                )
            }
            other => panic!("unexpected request: {other}"),
        }
    }
}

pub type Stores = BTreeMap<NodeId, Store>;

pub fn stores() -> Stores {
    [A, B, C].into_iter().map(|id| (id, Store::new(id))).collect()
}

/// Stores the record at the given replicas.
pub fn hold(stores: &mut Stores, ids: &[NodeId], key: &Key, record: &Record) {
    for id in ids {
        stores.get_mut(id).expect("one of three").set(key, Some(record.clone()));
    }
}
