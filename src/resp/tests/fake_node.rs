//! A fake node that stores all keys in one map. It answers immediately, or when the test releases a
//! request.

use actix::{Actor, Context, Handler, MessageResult};
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_actors::{
    common::{admission::AdmissionControl, current_ring::CurrentRing, peer_status::PeerStatuses},
    flow::Reader,
    messages::{
        AcquireLease, AddJobWorker, AskRingProgress, AskSnapshot, AskStatus, AskTable, AskTraffic,
        Broadcast, ChangeRing, ClientLinks, Completed, CountKeys, Entry, Execute, ExportKeys,
        ExportPage, Liveness, LocalGet, LocalPage, LocalRows, Member, MessageBatch, MessageBatcher,
        NodeHandle, Page, Phase, ProbePeers, RequestStats, RingError, RingLinks, RingPlan,
        RouteNotification, ScanPage, SendToPeers, Status, Submission, Table, Traffic,
        TransactionDeps, Verdict,
    },
};
use simpledynamo_config::catalog::{decode, encode};
use simpledynamo_data::value::database::is_reserved;
use simpledynamo_data::value::{database::Database, field_expiry::Expiration, intent::TxnId};
use simpledynamo_protocol::{
    backup::SnapshotReply,
    command::{Applied, Command, Context as At, TxnReply, apply},
    message::{Envelope, Message, News, Reason},
    node::catalog_lease::{CatalogLease, CatalogReport},
    overload::admission::Decision,
    record::{
        Datum, Key, Record,
        ballot::{Ballot, Stamp},
        dedup::{DedupTable, OpId},
    },
    register::counts::KeyCounts,
    ring::{NodeId, Position, Ring, progress::RingProgress},
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc};
use tokio::sync::{broadcast, mpsc};

/// The fake node's data and behavior, which tests inspect and change.
#[derive(Default)]
pub(super) struct FakeState {
    pub(super) rows: BTreeMap<(u64, Key), Record>,
    pub(super) phase: Phase,
    /// Commands on these keys are not applied, and end with the given verdict.
    pub(super) verdicts: BTreeMap<Key, Verdict>,
    /// Whether commands are held in `waiting` instead of being executed.
    pub(super) hold: bool,
    /// Whether every key looks locked to commands that are no steps of a transaction.
    pub(super) takes_only_transactions: bool,
    pub(super) waiting: Vec<Execute>,
    pub(super) max_waiting: usize,
    /// The duration reported for every command.
    pub(super) takes: std::time::Duration,
    pub(super) expired: Option<broadcast::Sender<(Key, Expiration)>>,
    /// Delivers messages of other nodes.
    pub(super) inbound: Option<broadcast::Sender<Arc<Envelope>>>,
    /// The messages for other nodes.
    pub(super) sent: Vec<(NodeId, Message)>,
    operations: u64,
    /// The reserved keys. They are never held, refused or counted.
    pub(super) reserved: BTreeMap<Key, Datum>,
    /// Whether the peers report a catalog with users, of which this node can read no copy.
    pub(super) peers_have_other_users: bool,
}

impl FakeState {
    fn live(&self, from: u64) -> impl Iterator<Item = (u64, Key)> + '_ {
        let wall = Clock::system().wall();
        // A real scan waits for the transaction of a locked key, which commits in these tests.
        let live = move |record: &Record| {
            let written = match &record.datum {
                Datum::Locked(locked) => locked.intents.iter().find(|it| !it.finished),
                _ => None,
            };
            let datum = written.and_then(|it| it.write.as_ref()).unwrap_or(&record.datum);
            datum.value().is_some() && !datum.expired(wall)
        };
        let rows = self.rows.iter().filter(move |(_, record)| live(record));
        rows.filter(move |((at, _), _)| *at >= from).map(|(row, _)| row.clone())
    }

    fn execute(&mut self, execute: Execute) {
        let Execute { key, command, reply, .. } = execute;
        self.operations += 1;
        let op = OpId { router: NodeId(5554), incarnation: 1, seq: self.operations };
        let is_locked = self.takes_only_transactions && !matches!(command, Command::Step(_));
        let busy = TxnReply::Busy { txn: TxnId(0, 0), primary: key.clone() };
        let locked = is_locked.then(|| Verdict::Reply(busy.into()));
        if let Some(verdict) = self.verdicts.get(&key).cloned().or(locked) {
            let _ = reply.send(Completed { op, verdict, took: self.takes });
            return;
        }
        let row = (Position::of(&key).prefix(), key);
        let current = self.rows.get(&row);
        let version = current.map_or(0, |record| record.stamp.version);
        let at = At { version, ..At::new(Clock::system().wall(), 1024 * 1024) };
        let Applied { next, reply: result } =
            apply(&command, current.map(|record| &record.datum), at);
        if let Some(datum) = next {
            let version = current.map_or(0, |record| record.stamp.version) + 1;
            let stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5554) }, version };
            self.rows
                .insert(row, Record { stamp, datum, dedup: DedupTable::default(), pages: None });
        }
        let _ = reply.send(Completed { op, verdict: Verdict::Reply(result), took: self.takes });
    }

    fn execute_reserved(&mut self, Execute { key, command, reply, .. }: Execute) {
        if self.peers_have_other_users {
            return;
        }
        let applied = apply(&command, self.reserved.get(&key), At::new(0, 1024 * 1024));
        self.reserved.extend(applied.next.map(|datum| (key, datum)));
        let op = OpId { router: NodeId(5554), incarnation: 1, seq: 0 };
        let _ =
            reply.send(Completed { op, verdict: Verdict::Reply(applied.reply), took: self.takes });
    }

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

pub(super) struct FakeNode {
    state: Rc<RefCell<FakeState>>,
    ring: Ring,
    notifications: broadcast::Sender<News>,
    admission: AdmissionControl,
}

impl FakeNode {
    pub(super) fn start(ring: Ring) -> (NodeHandle, Rc<RefCell<FakeState>>) {
        let mut expirations =
            simpledynamo_actors::common::expiration_feed::ExpirationFeed::default();
        expirations.sender = broadcast::channel(128).0;
        let (inbound, _) = broadcast::channel(1_024);
        let state = FakeState {
            inbound: Some(inbound.clone()),
            phase: Phase::Serving,
            expired: Some(expirations.sender.clone()),
            ..FakeState::default()
        };
        let state = Rc::new(RefCell::new(state));
        let (notifications, current) = (broadcast::channel(16).0, CurrentRing::new(ring.clone()));
        let admission = AdmissionControl::idle();
        let node = FakeNode {
            state: Rc::clone(&state),
            ring,
            notifications: notifications.clone(),
            admission: admission.clone(),
        };
        let address = Actor::start(node);
        let peers = PeerStatuses::default();
        let handle = NodeHandle {
            waiting: std::sync::Arc::new(Default::default),
            oldest_jobs: std::sync::Arc::new(Default::default),
            execute: address.clone().recipient().into(),
            commands: MessageBatcher::new(address.clone().recipient()).into(),
            admission,
            command_log: Default::default(),
            delegator: Default::default(),
            is_any_disk_full: Arc::new(|| false),
            transactions: TransactionDeps {
                pages: None,
                claimer: None,
                spans: Default::default(),
                execute: address.clone().recipient().into(),
                leases: address.clone().recipient(),
                deadline: std::time::Duration::from_secs(60),
                requests: 8_192,
            },
            scan: address.clone().recipient(),
            chosen: address.clone().recipient(),
            count: address.clone().recipient(),
            snapshots: address.clone().recipient(),
            local_get: address.clone().recipient(),
            local_page: address.clone().recipient(),
            table: address.clone().recipient(),
            status: address.clone().recipient(),
            probe: address.clone().recipient(),
            traffic: address.clone().recipient(),
            clients: ClientLinks {
                incarnation: 1,
                quorum: 2,
                send: address.clone().recipient(),
                inbound,
                subscribe: mpsc::channel(1).0,
            },
            remote: simpledynamo_actors::messages::RemoteLink {
                requests: mpsc::unbounded_channel().0,
                inboxes: Arc::default(),
            },
            ring: RingLinks {
                current,
                change: address.clone().recipient(),
                progress: address.clone().recipient(),
            },
            broadcast: address.clone().recipient(),
            notify: address.clone().recipient(),
            add_job_worker: address.recipient(),
            tombstone_grace: std::time::Duration::from_secs(3_600),
            durability: simpledynamo_actors::settings::Durability::Sync,
            notifications,
            expirations,
            peers,
            metrics: Arc::default(),
            flow: Reader::default(),
        };
        (handle, state)
    }
}

impl Actor for FakeNode {
    type Context = Context<FakeNode>;
}

impl Handler<MessageBatch<Submission>> for FakeNode {
    type Result = ();
    fn handle(&mut self, batch: MessageBatch<Submission>, ctx: &mut Self::Context) {
        for Submission { execute, entry, .. } in batch.take(Default::default()) {
            if let Entry::Awaited(Decision { permits: Some(permits), .. }) = entry {
                self.admission.finish(permits, None);
            }
            self.handle(execute, ctx);
        }
    }
}

impl Handler<Execute> for FakeNode {
    type Result = ();
    fn handle(&mut self, message: Execute, _: &mut Self::Context) {
        let mut state = self.state.borrow_mut();
        if is_reserved(&message.key) {
            state.execute_reserved(message);
        } else if state.hold {
            state.waiting.push(message);
            state.max_waiting = state.max_waiting.max(state.waiting.len());
        } else {
            state.execute(message);
        }
    }
}

impl Handler<AcquireLease> for FakeNode {
    type Result = ();
    fn handle(&mut self, request: AcquireLease, _: &mut Self::Context) {
        let _ = request.granted.send(false);
    }
}

impl Handler<RouteNotification> for FakeNode {
    type Result = ();
    fn handle(&mut self, _: RouteNotification, _: &mut Self::Context) {}
}

impl Handler<AddJobWorker> for FakeNode {
    type Result = ();
    fn handle(&mut self, _: AddJobWorker, _: &mut Self::Context) {}
}

impl Handler<Broadcast> for FakeNode {
    type Result = ();
    /// Every peer confirms a catalog report.
    fn handle(&mut self, Broadcast(news): Broadcast, _: &mut Self::Context) {
        let report = decode::<CatalogReport>(&news.body).filter(|_| is_reserved(&news.name));
        let Some(report) = report else { return };
        for node in self.ring.nodes().filter(|node| *node != report.node) {
            let mut peer = CatalogLease::new(node, 0, self.ring.nodes());
            let has_users = self.state.borrow().peers_have_other_users;
            peer.applied(report.version + u64::from(has_users), has_users);
            peer.receive(report.clone());
            let body = encode(&peer.report(0, false)).into();
            let _ = self.notifications.send(News { body, ..news.clone() });
        }
    }
}

impl Handler<SendToPeers> for FakeNode {
    type Result = ();
    fn handle(&mut self, SendToPeers(peers, message): SendToPeers, _: &mut Self::Context) {
        self.state.borrow_mut().sent.extend(peers.into_iter().map(|to| (to, message.clone())));
    }
}

impl Handler<ProbePeers> for FakeNode {
    type Result = ();
    fn handle(&mut self, _: ProbePeers, _: &mut Self::Context) {}
}

impl Handler<ScanPage> for FakeNode {
    type Result = Result<Page, Reason>;
    fn handle(&mut self, request: ScanPage, _: &mut Self::Context) -> Self::Result {
        let ScanPage { from, rows, scope } = request;
        let state = self.state.borrow();
        let mut found = state.live(from).filter(|(at, _)| scope.iter().any(|it| it.contains(at)));
        let keys = found.by_ref().take(rows as usize).map(|(_, key)| key).collect();
        Ok(Page { keys, next: found.next().map(|(at, _)| at) })
    }
}

impl Handler<AskSnapshot> for FakeNode {
    type Result = MessageResult<AskSnapshot>;
    fn handle(&mut self, _: AskSnapshot, _: &mut Self::Context) -> Self::Result {
        MessageResult(SnapshotReply::Released)
    }
}

impl Handler<ChangeRing> for FakeNode {
    type Result = Result<RingPlan, RingError>;
    fn handle(&mut self, request: ChangeRing, _: &mut Self::Context) -> Self::Result {
        Err(RingError::Refused(format!("{:?}", request.change)))
    }
}

impl Handler<AskRingProgress> for FakeNode {
    type Result = MessageResult<AskRingProgress>;
    fn handle(&mut self, _: AskRingProgress, _: &mut Self::Context) -> Self::Result {
        let ring = super::ring();
        MessageResult(RingProgress::of(ring.map(), &ring, &Default::default(), 0))
    }
}

impl Handler<ExportKeys> for FakeNode {
    type Result = Result<ExportPage, Reason>;
    fn handle(
        &mut self,
        ExportKeys { from, to }: ExportKeys,
        _: &mut Self::Context,
    ) -> Self::Result {
        let state = self.state.borrow();
        let mut found = state.live(from).filter(|(at, _)| *at <= to).peekable();
        let (mut chosen, mut needs_quorum_read) = (Vec::new(), Vec::new());
        // Every second key is reported as if its replicas disagreed, so that the caller must read
        // it separately.
        for (at, key) in found.by_ref().take(4) {
            if chosen.len() > needs_quorum_read.len() {
                needs_quorum_read.push(key);
            } else if let Some(record) = state.rows.get(&(at, key.clone())) {
                chosen.push((key, record.datum.clone()));
            }
        }
        Ok(ExportPage { chosen, needs_quorum_read, next: found.next().map(|(at, _)| at) })
    }
}

impl Handler<CountKeys> for FakeNode {
    type Result = Result<KeyCounts, Reason>;
    fn handle(&mut self, _: CountKeys, _: &mut Self::Context) -> Self::Result {
        let state = self.state.borrow();
        let expires = |row: &(u64, Key)| {
            let record = state.rows.get(row);
            matches!(record.map(|it| &it.datum), Some(Datum::Live { expires_at: Some(_), .. }))
        };
        let mut counts = KeyCounts::default();
        for row in state.live(0) {
            let count = &mut counts[Database::of(&row.1).0.number()];
            count.live += 1;
            count.expiring += u64::from(expires(&row));
        }
        Ok(counts)
    }
}

impl Handler<LocalGet> for FakeNode {
    type Result = Option<Record>;
    fn handle(&mut self, LocalGet { key }: LocalGet, _: &mut Self::Context) -> Self::Result {
        let state = self.state.borrow();
        if let Some(datum) = state.reserved.get(&key) {
            let stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5554) }, version: 1 };
            return Some(Record::new(stamp, datum.clone(), DedupTable::default()));
        }
        state.rows.get(&(Position::of(&key).prefix(), key)).cloned()
    }
}

impl Handler<LocalPage> for FakeNode {
    type Result = MessageResult<LocalPage>;
    fn handle(&mut self, message: LocalPage, _: &mut Self::Context) -> Self::Result {
        let state = self.state.borrow();
        let mut rows = state.rows.iter().filter(|((at, _), _)| *at >= message.from);
        let page = rows.by_ref().take(message.rows as usize);
        let page = page.map(|((_, key), record)| (key.clone(), record.clone())).collect();
        MessageResult(LocalRows { rows: page, next: rows.next().map(|((at, _), _)| *at) })
    }
}

impl Handler<AskTable> for FakeNode {
    type Result = MessageResult<AskTable>;
    fn handle(&mut self, _: AskTable, _: &mut Self::Context) -> Self::Result {
        let me = NodeId(5554);
        let member = |id: NodeId| Member {
            id,
            peer: simpledynamo_actors::settings::address::Address::read("127.0.0.1:12108").unwrap(),
            position: format!("{:?}", self.ring.position(id).unwrap()),
            share: self.ring.share(id),
            liveness: if id == me { Liveness::Me } else { Liveness::Trusted },
        };
        MessageResult(Table { me, nodes: self.ring.nodes().map(member).collect() })
    }
}

impl Handler<AskTraffic> for FakeNode {
    type Result = MessageResult<AskTraffic>;
    fn handle(&mut self, _: AskTraffic, _: &mut Self::Context) -> Self::Result {
        MessageResult(Traffic::default())
    }
}

impl Handler<AskStatus> for FakeNode {
    type Result = MessageResult<AskStatus>;
    fn handle(&mut self, _: AskStatus, _: &mut Self::Context) -> Self::Result {
        let state = self.state.borrow();
        MessageResult(Status {
            phase: state.phase,
            incarnation: 1,
            store: 0xabc,
            rows: state.rows.len() as u64,
            live: state.live(0).count() as u64,
            in_sync: true,
            requests: RequestStats { operations: state.operations, ..Default::default() },
            ..Status::default()
        })
    }
}
