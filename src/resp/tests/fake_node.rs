//! A fake node that stores all keys in one map. It answers immediately, or when the test releases a
//! request.

use crate::resp::wall_millis;
use actix::{Actor, Context, Handler, MessageResult};
use simpledynamo_actors::{
    common::peer_status::PeerStatuses,
    flow::Reader,
    messages::{
        AskChosen, AskStatus, AskTable, AskTraffic, ChosenPage, Completed, CountKeys, Execute,
        LocalGet, LocalPage, LocalRows, Member, NodeHandle, Page, Phase, RequestFigures, ScanPage,
        Status, Table, TellAll, Traffic, Verdict, VoterState,
    },
};
use simpledynamo_data::value::database::Database;
use simpledynamo_protocol::{
    command::{Applied, Context as At, apply},
    message::Reason,
    record::{
        Datum, Key, Record,
        ballot::{Ballot, Stamp},
        dedup::{DedupTable, OpId},
    },
    register::counts::KeyCounts,
    ring::{NodeId, Position, Ring},
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc};
use tokio::sync::broadcast;

/// The fake node's data and behavior, which tests inspect and change.
#[derive(Default)]
pub(super) struct Shelf {
    pub(super) rows: BTreeMap<(u64, Key), Record>,
    pub(super) phase: Phase,
    /// Commands on these keys are not applied, and end with the given verdict.
    pub(super) verdicts: BTreeMap<Key, Verdict>,
    /// Whether commands are held in `waiting` instead of being executed.
    pub(super) hold: bool,
    pub(super) waiting: Vec<Execute>,
    pub(super) most_waiting: usize,
    /// The duration reported for every command.
    pub(super) takes: std::time::Duration,
    /// The channel for reporting expired keys.
    pub(super) expired: Option<broadcast::Sender<Key>>,
    operations: u64,
}

impl Shelf {
    fn live(&self, from: u64) -> impl Iterator<Item = (u64, Key)> + '_ {
        let wall = wall_millis();
        let live =
            move |record: &Record| record.datum.value().is_some() && !record.datum.expired(wall);
        let rows = self.rows.iter().filter(move |(_, record)| live(record));
        rows.filter(move |((at, _), _)| *at >= from).map(|(row, _)| row.clone())
    }

    fn execute(&mut self, execute: Execute) {
        let Execute { key, command, reply, .. } = execute;
        self.operations += 1;
        let op = OpId { router: NodeId(5554), incarnation: 1, seq: self.operations };
        if let Some(verdict) = self.verdicts.get(&key) {
            let _ = reply.send(Completed { op, verdict: verdict.clone(), took: self.takes });
            return;
        }
        let row = (Position::of(&key).prefix(), key);
        let current = self.rows.get(&row);
        let version = current.map_or(0, |record| record.stamp.version);
        let at = At { version, ..At::new(wall_millis(), 1024 * 1024) };
        let Applied { next, reply: said } =
            apply(&command, current.map(|record| &record.datum), at);
        if let Some(datum) = next {
            let version = current.map_or(0, |record| record.stamp.version) + 1;
            let stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5554) }, version };
            self.rows.insert(row, Record { stamp, datum, recent: DedupTable::default() });
        }
        let _ = reply.send(Completed { op, verdict: Verdict::Reply(said), took: self.takes });
    }

    /// Returns the number of commands executed.
    pub(super) fn operations(&self) -> u64 {
        self.operations
    }

    /// Executes the oldest `count` held commands.
    pub(super) fn release(&mut self, count: usize) {
        for execute in self.waiting.drain(..count).collect::<Vec<_>>() {
            self.execute(execute);
        }
    }
}

pub(super) struct Fake {
    shelf: Rc<RefCell<Shelf>>,
    ring: Ring,
}

impl Fake {
    pub(super) fn start(ring: Ring) -> (NodeHandle, Rc<RefCell<Shelf>>) {
        let (expired, _) = broadcast::channel(128);
        let shelf =
            Shelf { phase: Phase::Serving, expired: Some(expired.clone()), ..Shelf::default() };
        let shelf = Rc::new(RefCell::new(shelf));
        let address = Actor::start(Fake { shelf: Rc::clone(&shelf), ring });
        let peers = PeerStatuses::default();
        peers.allow(simpledynamo_protocol::message::status::CONTENTS);
        let handle = NodeHandle {
            execute: address.clone().recipient().into(),
            scan: address.clone().recipient(),
            chosen: address.clone().recipient(),
            count: address.clone().recipient(),
            local_get: address.clone().recipient(),
            local_page: address.clone().recipient(),
            table: address.clone().recipient(),
            status: address.clone().recipient(),
            traffic: address.clone().recipient(),
            tell_all: address.recipient(),
            tombstone_grace: std::time::Duration::from_secs(3_600),
            news: broadcast::channel(16).0,
            expired,
            peers,
            metrics: Arc::default(),
            flow: Reader::default(),
        };
        (handle, shelf)
    }
}

impl Actor for Fake {
    type Context = Context<Fake>;
}

impl Handler<Execute> for Fake {
    type Result = ();
    fn handle(&mut self, message: Execute, _: &mut Self::Context) {
        let mut shelf = self.shelf.borrow_mut();
        if shelf.hold {
            shelf.waiting.push(message);
            shelf.most_waiting = shelf.most_waiting.max(shelf.waiting.len());
        } else {
            shelf.execute(message);
        }
    }
}

impl Handler<TellAll> for Fake {
    type Result = ();
    fn handle(&mut self, _: TellAll, _: &mut Self::Context) {}
}

impl Handler<ScanPage> for Fake {
    type Result = Result<Page, Reason>;
    fn handle(&mut self, ScanPage { from, rows }: ScanPage, _: &mut Self::Context) -> Self::Result {
        let shelf = self.shelf.borrow();
        let mut found = shelf.live(from);
        let keys = found.by_ref().take(rows as usize).map(|(_, key)| key).collect();
        Ok(Page { keys, next: found.next().map(|(at, _)| at) })
    }
}

impl Handler<AskChosen> for Fake {
    type Result = Result<ChosenPage, Reason>;
    fn handle(&mut self, AskChosen { from, to }: AskChosen, _: &mut Self::Context) -> Self::Result {
        let shelf = self.shelf.borrow();
        let mut found = shelf.live(from).filter(|(at, _)| *at <= to).peekable();
        let (mut chosen, mut doubtful) = (Vec::new(), Vec::new());
        // Every second key is reported as doubtful.
        for (at, key) in found.by_ref().take(4) {
            if chosen.len() > doubtful.len() {
                doubtful.push(key);
            } else if let Some(record) = shelf.rows.get(&(at, key.clone())) {
                chosen.push((key, record.datum.clone()));
            }
        }
        Ok(ChosenPage { chosen, doubtful, next: found.next().map(|(at, _)| at) })
    }
}

impl Handler<CountKeys> for Fake {
    type Result = Result<KeyCounts, Reason>;
    fn handle(&mut self, _: CountKeys, _: &mut Self::Context) -> Self::Result {
        let shelf = self.shelf.borrow();
        let expires = |row: &(u64, Key)| {
            let record = shelf.rows.get(row);
            matches!(record.map(|it| &it.datum), Some(Datum::Live { expires_at: Some(_), .. }))
        };
        let mut counts = KeyCounts::default();
        for row in shelf.live(0) {
            let count = &mut counts[Database::of(&row.1).0.number()];
            count.live += 1;
            count.expiring += u64::from(expires(&row));
        }
        Ok(counts)
    }
}

impl Handler<LocalGet> for Fake {
    type Result = Option<Record>;
    fn handle(&mut self, LocalGet { key }: LocalGet, _: &mut Self::Context) -> Self::Result {
        self.shelf.borrow().rows.get(&(Position::of(&key).prefix(), key)).cloned()
    }
}

impl Handler<LocalPage> for Fake {
    type Result = MessageResult<LocalPage>;
    fn handle(&mut self, message: LocalPage, _: &mut Self::Context) -> Self::Result {
        let shelf = self.shelf.borrow();
        let mut rows = shelf.rows.iter().filter(|((at, _), _)| *at >= message.from);
        let page = rows.by_ref().take(message.rows as usize);
        let page = page.map(|((_, key), record)| (key.clone(), record.clone())).collect();
        MessageResult(LocalRows { rows: page, next: rows.next().map(|((at, _), _)| *at) })
    }
}

impl Handler<AskTable> for Fake {
    type Result = MessageResult<AskTable>;
    fn handle(&mut self, _: AskTable, _: &mut Self::Context) -> Self::Result {
        let me = NodeId(5554);
        let member = |id: NodeId| Member {
            id,
            peer: simpledynamo_actors::settings::address::Address::read("127.0.0.1:12108").unwrap(),
            position: format!("{:?}", self.ring.position(id).unwrap()),
            share: self.ring.share(id),
            standing: if id == me { VoterState::Me } else { VoterState::Trusted },
        };
        MessageResult(Table { me, nodes: self.ring.nodes().map(member).collect() })
    }
}

impl Handler<AskTraffic> for Fake {
    type Result = MessageResult<AskTraffic>;
    fn handle(&mut self, _: AskTraffic, _: &mut Self::Context) -> Self::Result {
        MessageResult(Traffic::default())
    }
}

impl Handler<AskStatus> for Fake {
    type Result = MessageResult<AskStatus>;
    fn handle(&mut self, _: AskStatus, _: &mut Self::Context) -> Self::Result {
        let shelf = self.shelf.borrow();
        MessageResult(Status {
            phase: shelf.phase,
            incarnation: 1,
            store: 0xabc,
            rows: shelf.rows.len() as u64,
            live: shelf.live(0).count() as u64,
            level: true,
            requests: RequestFigures { operations: shelf.operations, ..Default::default() },
            ..Status::default()
        })
    }
}
