//! Writer thread: applies queued operations to the store, with group commit.
//!
//! The writer takes a batch of at most [`BATCH_OPERATIONS`] or [`BATCH_BYTES`] from its queue. The
//! protocol decides each operation in order, seeing the store plus the batch's earlier writes. The
//! writer then commits once, and only then sends the answers, including refusals. There is no
//! batching timer: the next batch accumulates during the sync. A failed commit is never retried,
//! and stops the node.
//!
//! Listings and digests are answered here too, after the preceding writes are committed. Between
//! two batches the writer may [hold](super::hold) its commits for a backup.

use super::members;
use super::{
    Committed, HoldRequest, PendingAnswer, PendingWalks, Replica, ReplicaSnapshot,
    fence::{self, Admission},
    handle::no_vote,
    listing,
    overlay::{BatchRows, Overlay},
    protocol::ReplicaProtocol,
    prune,
    queue::{Queue, QueueReceiver, Shared, Work},
    scan_batches::ScanBatches,
    startup_scan, waited,
};
use super::{
    lister::{Lister, Listing},
    sweep_index::SharedSweepIndex,
};
use crate::common::expiration_feed::{ExpirationFeed, PendingExpiration};
use crate::common::metrics::LARGEST_GROUPS;
use crate::storage::ListedRow;
use crate::{
    common::{
        admission::AdmissionControl,
        claim_feed::ClaimFeed,
        clock::Clock,
        context::NodeContext,
        current_ring::CurrentRing,
        log_limit::LogLimiter,
        metrics::Metrics,
        threads::{STACK_BYTES, claim_thread},
    },
    flow::{Cause, Origin},
    messages::{Inventory, Prune, WritePages},
    replica::{change_feed::ChangeQueue, timer_index::TimerIndex, watchers::WatchedKeys},
    settings::Durability,
    storage::{
        CachedStore, Store, StoreError,
        fatal::Fatal,
        space::{DiskStatus, FullDisks},
    },
};
use actix::Addr;
use simpledynamo_data::value::database::is_reserved;
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_protocol::pages::PageStore;
use simpledynamo_protocol::record::Datum;
use simpledynamo_protocol::{
    backup::ReplicaRole,
    effect::{Effect, Effects, PageWrite, Write},
    message::{
        self, AskCounts, AskDigests, Message, RangeCounts, Reason, RingEpoch, RpcId, callers,
    },
    node::headroom::Headroom,
    record::{Key, Record, Value, stamp_of},
    register::{acceptor::VoterState, digest::Digests},
    ring::{
        NodeId, RangeId, Ring,
        map::{self, Range},
        quorum::quorum_size,
    },
    time::{Now, WallMillis},
};
use simpledynamo_protocol::{
    message::{AskGrid, AskLists, AskRows, Listed},
    register::sweep::Due,
};
use std::{
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

pub(super) const BATCH_OPERATIONS: usize = 1_024;
pub(super) const BATCH_BYTES: usize = 4 * 1024 * 1024;

const DISK_USAGE_EVERY: Duration = Duration::from_secs(1);
/// Chain changes logged before the rate limit applies: enough for a node's start or failure.
const CHANGE_LOG_BURST: u32 = 32;

pub struct WriterDeps {
    pub node: NodeContext,
    /// The zero point of the timestamps in trace records. `None` if tracing is off.
    pub time_from: Option<Instant>,
    pub full_disks: FullDisks,
    /// The configured write quorum, and the number of replicas for which it is configured.
    pub write_quorum: (usize, usize),
    /// The limit on the records in the queue.
    pub queue_bytes: usize,
    pub due: TimerIndex,
    pub(crate) sweep_index: SharedSweepIndex,
    pub(crate) pages: Arc<dyn PageStore>,
    /// Receives the keys whose value or hash fields were deleted because they had expired.
    pub(crate) watched: WatchedKeys,
    pub(crate) feed: ChangeQueue,
    pub walks: PendingWalks,
}

pub struct Writer {
    me: NodeId,
    protocol: Box<dyn ReplicaProtocol>,
    store: Arc<CachedStore<Arc<dyn Store>>>,
    durability: Durability,
    current: CurrentRing,
    /// The map by which the writer decides. It changes only between two operations.
    ring: Ring,
    digests: Digests,
    shared: Arc<Shared>,
    receiver: QueueReceiver,
    clock: Clock,
    /// With chains, the time at which the current work was queued. With quorums, only the steady
    /// clock is set, for conditional accepts.
    now: Now,
    fatal: Fatal,
    batch: Batch,
    metrics: Arc<Metrics>,
    admission: AdmissionControl,
    measured_at: Option<Instant>,
    changes: LogLimiter,
    time_from: Option<Instant>,
    full_disks: FullDisks,
    write_quorum: (usize, usize),
    due: TimerIndex,
    sweep_index: SharedSweepIndex,
    pages: Arc<dyn PageStore>,
    /// `None` in a simulation.
    lister: Option<Lister>,
    scan_batches: ScanBatches,
    expirations: ExpirationFeed,
    claims: ClaimFeed,
    pending_expiration: Option<PendingExpiration>,
    watched: WatchedKeys,
    feed: ChangeQueue,
    walks: PendingWalks,
}

#[derive(Default)]
struct Batch {
    expirations: Expirations,
    claims: Vec<(Key, Value)>,
    overlay: Overlay,
    effects: Effects,
    out: Vec<PendingAnswer>,
    /// Listings that are answered after the commit.
    reads: Vec<PendingAnswer>,
    inventories: Vec<oneshot::Sender<Inventory>>,
    /// The callers that wait for pruning, each with its result.
    pruned: Vec<(oneshot::Sender<bool>, bool)>,
    operations: u64,
    /// The trace context of the batch's last traced work. The messages that a chain sends once per
    /// batch are attributed to it.
    latest: Origin,
    /// The callers that wait for their work. They are notified after the commit.
    settled: Vec<oneshot::Sender<()>>,
    /// When the batch was started, on the clock of the trace records.
    gathered: u64,
}

impl Writer {
    /// Creates a writer and its queue. Reads the whole store to build the digests.
    pub fn new(
        protocol: Box<dyn ReplicaProtocol>,
        store: Arc<CachedStore<Arc<dyn Store>>>,
        durability: Durability,
        fatal: Fatal,
        deps: WriterDeps,
    ) -> Result<(Writer, Queue, Arc<Shared>), StoreError> {
        let NodeContext {
            me, clock, ring: current, metrics, admission, expirations, claims, ..
        } = deps.node;
        let ring = current.get();
        let digests = startup_scan::read(&*store, ring.clone(), &|listed: &ListedRow| {
            let row = &listed.row;
            deps.due.add_listed(listed);
            deps.sweep_index.change(
                &ring,
                &row.key,
                None,
                Due::of((row.expires_at, row.deleted_at)),
            );
        })?;
        deps.due.load_unread(&*store)?;
        let (queue, shared, receiver) =
            Queue::new(protocol.needs_time().then(|| clock.clone()), deps.queue_bytes);
        metrics.memory.add("writer_queue", deps.queue_bytes, &shared, |shared| {
            shared.waiting.load(Ordering::Relaxed) as u64
        });
        let batch = Batch { overlay: Overlay::new(deps.queue_bytes / 2), ..Batch::default() };
        let mut writer = Writer {
            me,
            protocol,
            store,
            durability,
            current,
            ring,
            digests,
            shared: shared.clone(),
            receiver,
            clock,
            now: Now::default(),
            fatal,
            batch,
            metrics,
            admission,
            measured_at: None,
            changes: LogLimiter::of(CHANGE_LOG_BURST),
            time_from: deps.time_from,
            full_disks: deps.full_disks,
            write_quorum: deps.write_quorum,
            due: deps.due,
            sweep_index: deps.sweep_index,
            pages: deps.pages,
            lister: None,
            scan_batches: ScanBatches::default(),
            expirations,
            claims,
            pending_expiration: None,
            watched: deps.watched,
            feed: deps.feed,
            walks: deps.walks,
        };
        writer.publish();
        writer.publish_votes();
        Ok((writer, queue, shared))
    }

    /// Spawns the thread, which runs until every [`Queue`] is dropped or a commit fails.
    pub fn spawn(mut self, replica: Addr<Replica>) -> std::io::Result<JoinHandle<()>> {
        self.lister = Some(Lister::spawn(
            self.store.clone(),
            self.current.clone(),
            self.metrics.clone(),
            self.fatal.clone(),
            replica.clone(),
        )?);
        let inherit_log = log::inheritance();
        // The head of a chain runs handlers on this thread.
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        thread.name("writer".to_owned()).spawn(move || {
            claim_thread();
            inherit_log();
            while futures::executor::block_on(self.receiver.wait()) {
                // Yield, so that runnable threads can add to the batch. This saves a quarter of the
                // syncs on busy cores, and costs nothing on idle ones.
                std::thread::yield_now();
                crate::common::turn_budget::end_turn();
                let result = self.gather().and_then(|()| self.settle(&replica));
                if let Err(error) = result.and_then(|()| self.hold_blocking()) {
                    return self.fatal.store(&error);
                }
            }
        })
    }

    /// Runs the writer as a task of a simulated node. `sync` is given each commit's writes, and
    /// simulates its latency.
    #[cfg(feature = "harness")]
    pub(crate) async fn run(mut self, replica: Addr<Replica>, mut sync: impl AsyncFnMut(&[Write])) {
        while self.receiver.wait().await {
            if let Err(error) = self.gather() {
                return self.fatal.store(&error);
            }
            if !self.batch.overlay.writes().is_empty() {
                let began = self.clock.mono();
                sync(self.batch.overlay.writes()).await;
                self.admission.note_sync(self.clock.mono().since(began));
            }
            if let Err(error) = self.settle(&replica) {
                return self.fatal.store(&error);
            }
            if let Some(request) = self.requested_hold()
                && let Err(error) = request.serve(|| self.snapshot()).await
            {
                return self.fatal.store(&error);
            }
        }
    }

    fn requested_hold(&self) -> Option<HoldRequest> {
        self.shared.hold.lock().take()
    }

    /// Serves a requested hold. Its timer runs on this thread, so no other thread can prolong it.
    fn hold_blocking(&self) -> Result<(), StoreError> {
        let Some(request) = self.requested_hold() else { return Ok(()) };
        match tokio::runtime::Builder::new_current_thread().enable_time().build() {
            Ok(runtime) => runtime.block_on(request.serve(|| self.snapshot())),
            Err(error) => {
                log::warn!("no snapshot is taken, because its timer cannot start: {error}");
                Ok(())
            }
        }
    }

    fn snapshot(&self) -> Result<Option<ReplicaSnapshot>, StoreError> {
        let state = ReplicaRole::new(self.me, self.protocol.voter_state(), self.store.chains()?);
        let (store, ring) = (Arc::clone(self.store.inner()).snapshot(), self.current.get());
        Ok(store.map(|store| ReplicaSnapshot { store, state, ring }))
    }

    /// Takes one batch from the queue, and runs the protocol on it.
    fn gather(&mut self) -> Result<(), StoreError> {
        let disk = self.full_disks.own().measure();
        self.protocol.set_headroom(disk.headroom);
        let (mut operations, mut bytes) = (0, 0);
        self.batch.gathered = self.time();
        self.batch.latest = Origin::from(Cause::NONE);
        while operations < BATCH_OPERATIONS
            && bytes < BATCH_BYTES
            && !self.batch.overlay.is_full()
            && let Some(queued) = self.receiver.pop()
        {
            // Keep the time monotonic: a thread may be preempted between reading its clock and
            // queuing its work.
            self.now.mono = self.now.mono.max(queued.now.mono);
            self.now.steady = self.now.steady.max(queued.now.steady);
            (self.now.wall, self.now.micros) = (queued.now.wall, queued.now.micros);
            (operations, bytes) = (operations + 1, bytes + queued.bytes);
            if disk.headroom == Headroom::Low
                && let Work::Message { message, .. } = &queued.work
                && let Some(proposal) = message.proposal()
            {
                self.protocol.set_headroom(self.headroom_for(proposal, disk));
            }
            // The clock is read here, because an earlier operation may have collected a tombstone.
            if let Work::Message { message: Message::AcceptIf(_), .. } = &queued.work {
                self.now.steady = self.clock.steady();
            }
            self.step(queued.work)?;
        }
        self.receiver.release(operations, bytes);
        self.decide((self.batch.latest, 0), |protocol, now, rows, out| {
            protocol.flush(now, rows, out)
        })?;
        self.batch.operations = operations as u64;
        Ok(())
    }

    /// The headroom by which a nearly full replica decides on a record.
    fn headroom_for(&self, (key, record): (&Key, &Record), disk: DiskStatus) -> Headroom {
        let (replicas, (size, of)) = (self.ring.replicas_of_key(key), self.write_quorum);
        let needed = quorum_size(size, of, replicas.len());
        let is_refused = !self.full_disks.preventing_quorum(replicas, needed).is_empty();
        let may_drain = is_refused && disk.usage.allows_draining(record);
        // The catalog is small, and a nearly full disk must not prevent the revocation of a user.
        if may_drain || is_reserved(key) { Headroom::Scarce } else { disk.headroom }
    }

    /// Commits the batch and sends its answers.
    fn settle(&mut self, replica: &Addr<Replica>) -> Result<(), StoreError> {
        self.commit()?;
        self.report_chosen();
        self.batch.overlay.clear();
        let reads = std::mem::take(&mut self.batch.reads);
        for PendingAnswer { to, message, origin, epoch } in reads {
            match self.read(to, message, epoch)? {
                Some(Message::Listed(listed)) if listed.rpc.caller == callers::SCAN => {
                    self.scan_batches.push(to, listed);
                }
                Some(message) => self.batch.out.push(PendingAnswer { to, message, origin, epoch }),
                None => {}
            }
        }
        self.scan_batches.flush(&mut self.batch.out);
        // `append` keeps the batch's allocation for the next batch.
        let mut out = Vec::with_capacity(self.batch.out.len());
        out.append(&mut self.batch.out);
        if self.time_from.is_some() {
            let handling = waited(self.batch.gathered, self.time());
            out.iter_mut().for_each(|out| out.origin.handling = handling);
        }
        self.publish_votes();
        replica.do_send(Committed { out, in_sync: self.protocol.is_in_sync() });
        for done in std::mem::take(&mut self.batch.settled) {
            let _ = done.send(());
        }
        for (done, has_removed) in self.batch.pruned.drain(..) {
            let _ = done.send(has_removed);
        }
        // The old replicas delete their rows on the strength of an inventory.
        let is_joint = |range: &Range| !range.joint().is_empty() && range.is_voter(self.me);
        if self.durability == Durability::Os
            && !self.batch.inventories.is_empty()
            && self.ring.map().ranges.iter().any(is_joint)
        {
            let durability = Durability::Sync;
            #[cfg(feature = "broken-rules")]
            let durability =
                crate::broken::ring::durability(crate::broken::Rule::MoveSynced, durability);
            self.store.commit(&[], durability)?;
        }
        for done in std::mem::take(&mut self.batch.inventories) {
            let _ = done.send(self.inventory());
        }
        Ok(())
    }

    fn inventory(&self) -> Inventory {
        let rows = self.ring.ranges().map(|range| (range, self.digests.rows(range)));
        Inventory {
            ring: self.ring.clone(),
            votes: self.protocol.voter_state() == VoterState::Voter,
            ceiling: self.protocol.ceiling(),
            ready: self.protocol.ready_ranges(),
            rows: rows.filter(|(_, rows)| *rows > 0).collect(),
            paged_bytes: self.digests.paged_bytes(),
        }
    }

    /// Tells a peer whose stamp was refused this node's epoch. One of the two then gets a newer map.
    fn send_epoch(&mut self, to: NodeId) {
        if to != self.me {
            let (message, origin) =
                (RingEpoch { epoch: self.ring.epoch() }.into(), Origin::default());
            self.batch.out.push(PendingAnswer { to, message, origin, epoch: 0 });
        }
    }

    /// Counts the records that a chain copies for ranges that move to this node.
    fn count_moved(&self, body: &message::Records) {
        let is_moving = |key| self.ring.locate(key).newcomers().any(|node| node == self.me);
        let moved = body.records.iter().filter(|(key, _)| is_moving(key));
        let bytes: usize = moved.map(|(key, record)| key.len() + record.bytes()).sum();
        self.metrics.moved_bytes.add(bytes);
    }

    fn prune(&mut self, request: Prune, done: oneshot::Sender<bool>) -> Result<(), StoreError> {
        let role = (self.me, self.protocol.voter_state());
        let keys = prune::next_keys(&*self.store, &self.digests, &self.ring, role, request)?;
        self.batch.pruned.push((done, !keys.is_empty()));
        for key in keys {
            if !self.batch.overlay.is_full() {
                self.persist(Write::Remove(key))?;
            }
        }
        Ok(())
    }

    /// The current time for trace records, in microseconds, or 0 if tracing is off.
    fn time(&self) -> u64 {
        let micros = self.time_from.map_or(0, |from| from.elapsed().as_micros());
        u64::try_from(micros).unwrap_or(u64::MAX)
    }

    fn step(&mut self, work: Work) -> Result<(), StoreError> {
        let cause = work.cause();
        let origin = Origin { cause, queue: waited(cause.at, self.batch.gathered), handling: 0 };
        if cause != Cause::NONE {
            self.batch.latest = origin;
        }
        if self.current.refresh(&mut self.ring) {
            let ring = self.ring.clone();
            self.digests.adopt(ring.clone());
            self.decide((origin, 0), |protocol, now, rows, out| {
                protocol.adopt_ring(now, ring, rows, out)
            })?;
        }
        let epoch = work.epoch();
        match fence::check(&self.ring, self.me, &work) {
            Admission::Admitted { floor } => self.protocol.set_range_floor(floor),
            Admission::Refused => {
                if let Some((to, message)) = no_vote(self.me, &work, Reason::NotReplica) {
                    self.batch.out.push(PendingAnswer { to, message, origin, epoch });
                }
                if let Work::Message { from, .. } = work {
                    self.send_epoch(from);
                }
                return Ok(());
            }
        }
        let work = match work {
            Work::Prune(request, done) => return self.prune(request, done),
            // Neither the store nor the index has the writes of this batch yet.
            Work::RefillTimers(done) => {
                let _ = done.send(self.due.refill(&*self.store)?);
                return Ok(());
            }
            Work::Message { message: Message::Collect(request), .. }
                if self.shared.open_pages.contain(&request.key) =>
            {
                return Ok(());
            }
            Work::Message {
                from,
                message:
                    message @ (Message::AskCounts(_) | Message::AskRows(_) | Message::AskGrid(_)),
                ..
            } => {
                self.batch.reads.push(PendingAnswer { to: from, message, origin, epoch });
                return Ok(());
            }
            Work::Message { from, message: Message::AskLists(AskLists { requests }), .. } => {
                // Each request takes the path of a single one, so a tail confirms its epoch first.
                for (request, epoch) in requests {
                    self.step(Work::Message { from, message: request.into(), cause, epoch })?;
                }
                return Ok(());
            }
            Work::Pages { write: WritePages::Discard(key, _), done }
                if self.ring.locate(&key).is_holder(self.me) =>
            {
                Work::Pages { write: WritePages::Flush, done }
            }
            work => work,
        };
        if let Work::Message { message: Message::Records(body), .. } = &work {
            self.count_moved(body);
        }
        let (mut settled, mut inventory) = (None, None);
        self.decide((origin, epoch), |protocol, now, rows, out| match work {
            Work::Message { from, message, .. } => protocol.message(now, from, message, rows, out),
            Work::Begin { key, above, .. } => protocol.begin(&key, above, rows, out),
            Work::Install { key, record, is_transfer } => {
                protocol.install((key, record), is_transfer, rows, out);
            }
            Work::Inventory(done) => inventory = Some(done),
            Work::Prune(..) | Work::RefillTimers(_) => {}
            Work::RoleChange { change, done } => {
                settled = Some(done);
                protocol.change_role(now, change, out);
            }
            Work::Pages { write, done } => {
                settled = Some(done);
                out.extend(page_write(write, rows).map(Effect::Persist));
            }
            Work::Tick => protocol.tick(now, rows, out),
            Work::Resend(node) => protocol.resend(now, node, rows, out),
            Work::Forget { node, done } => {
                settled = Some(done);
                protocol.forget(node);
            }
        })?;
        self.batch.settled.extend(settled);
        self.batch.inventories.extend(inventory);
        Ok(())
    }

    /// Runs one step of the protocol, and adds its effects to the batch.
    fn decide(
        &mut self,
        (origin, epoch): (Origin, u64),
        step: impl FnOnce(&mut dyn ReplicaProtocol, Now, &mut BatchRows<'_>, &mut Effects),
    ) -> Result<(), StoreError> {
        let mut effects = std::mem::take(&mut self.batch.effects);
        let mut rows =
            BatchRows { overlay: &mut self.batch.overlay, store: &self.store, failed: None };
        step(&mut *self.protocol, self.now, &mut rows, &mut effects);
        if let Some(error) = rows.failed {
            return Err(error);
        }
        for effect in effects.drain(..) {
            match effect {
                Effect::Persist(write) => self.persist(write)?,
                Effect::Send { to, message } => {
                    let range = fence::stamped_chain_range(&message);
                    let epoch = range.map_or(epoch, |range| self.ring.range(range).since);
                    self.batch.out.push(PendingAnswer { to, message, origin, epoch })
                }
                Effect::List { to, request } => {
                    self.batch.reads.push(PendingAnswer { to, message: request, origin, epoch });
                }
                Effect::Expired(keys) => self.batch.expirations.extend(keys),
                Effect::Claimed(entity, header) => self.batch.claims.push((entity, header)),
                // Only a coordinator's state machine produces these effects, so the replica ignores
                // them.
                Effect::Begin { .. } | Effect::Note(_) => {}
            }
        }
        self.batch.effects = effects;
        Ok(())
    }

    fn persist(&mut self, write: Write) -> Result<(), StoreError> {
        if let Write::MemberState(range, member) = &write {
            self.changes.info(|| format!("range {range}: the chain is {}", member.config));
        }
        self.batch
            .overlay
            .add(write, &self.store, |key, old, new| self.walks.replace(key, old, new))
    }

    /// Reports the claims and the expirations of a committed batch.
    fn report_chosen(&mut self) {
        for (entity, header) in self.batch.claims.drain(..) {
            self.claims.report(&entity, &header);
        }
        self.expirations.report(self.batch.expirations.drain(..));
        let is_pending = self.expirations.is_draining() && self.protocol.awaits_expirations();
        self.pending_expiration = is_pending.then(|| self.expirations.pending());
    }

    /// Makes the batch durable, and updates digests and counters.
    fn commit(&mut self) -> Result<(), StoreError> {
        if self.batch.overlay.writes().is_empty() {
            return Ok(());
        }
        let (mut deleted, mut durability) = (0, self.durability);
        let mut page_bytes = 0;
        for (key, old, new) in self.batch.overlay.changes() {
            // The rows of a range that is being copied or pruned are no news for clients.
            let is_voter = self.ring.epoch() == 0 || self.ring.locate(key).is_voter(self.me);
            // A lost vote for a ring map could give its epoch to another map.
            if is_reserved(key) && *key == map::key() {
                durability = Durability::Sync;
            }
            self.digests.change(key, old, new);
            self.sweep_index.change(&self.ring, key, sweep_due(old), sweep_due(new));
            if !is_voter && new.is_none() {
                self.full_disks.own().note_given_away();
            }
            page_bytes += new.map_or(0, Record::new_page_bytes);
            deleted += bytes_of(old).saturating_sub(bytes_of(new));
        }
        #[cfg(feature = "broken-rules")]
        let durability =
            crate::broken::ring::durability(crate::broken::Rule::MapVoteSynced, durability);
        let began = Instant::now();
        self.store.commit(self.batch.overlay.writes(), durability)?;
        let took = began.elapsed();
        self.metrics.commit_time.record_time(took);
        // A simulated writer has no lister, and its sync precedes the commit.
        if self.lister.is_some() {
            self.admission.note_sync(took);
        }
        if page_bytes > 0 {
            for write in self.batch.overlay.writes() {
                if let Write::Put(key, record) = write {
                    self.pages.committed(key, record.new_pages());
                }
            }
        }
        // The outbox reads an entity as soon as it is due, so reads must see the commit.
        for (key, old, new) in self.batch.overlay.changes() {
            let stored = new.map(|record| &record.datum);
            self.due.change(key, due_at(old), due_at(new), stored);
            self.due.leases().change(key, old.map(|record| &record.datum), stored);
        }
        self.metrics.commit_operations.record(self.batch.operations);
        let is_voter =
            |key: &Key| self.ring.epoch() == 0 || self.ring.locate(key).is_voter(self.me);
        self.feed.committed(&self.batch.overlay, &self.pages, is_voter);
        if !self.ring.groups().is_empty() {
            let batch = &self.batch.overlay;
            members::notify(&self.pages, batch, is_voter, &self.watched);
        }
        self.watched.committed(self.batch.overlay.changes().filter(|(key, ..)| is_voter(key)));
        self.full_disks.own().note_deleted(deleted);
        self.full_disks.own().note_written(page_bytes);
        self.shared.commits.fetch_add(1, Ordering::Relaxed);
        self.shared.committed.fetch_add(self.batch.operations, Ordering::Relaxed);
        self.publish();
        Ok(())
    }

    fn publish_votes(&self) {
        let votes = self.protocol.voter_state() == VoterState::Voter;
        self.shared.votes.store(votes, Ordering::SeqCst);
    }

    fn publish(&mut self) {
        let (rows, live) = self.digests.totals();
        self.shared.ceiling.store(self.protocol.ceiling(), Ordering::SeqCst);
        self.shared.last_commit.store(self.store.last_commit(), Ordering::SeqCst);
        self.shared.rows.store(rows, Ordering::Relaxed);
        self.shared.live.store(live, Ordering::Relaxed);
        let (expiring, tombstones) = self.digests.sweep_totals();
        self.shared.expiring.store(expiring, Ordering::Relaxed);
        self.shared.tombstones.store(tombstones, Ordering::Relaxed);
        if !self.ring.groups().is_empty() {
            *self.metrics.largest_groups.lock() =
                self.digests.groups().take(LARGEST_GROUPS).cloned().collect();
        }
        if self.measured_at.is_none_or(|measured_at| measured_at.elapsed() >= DISK_USAGE_EVERY) {
            self.measured_at = Some(Instant::now());
            self.shared.disk_bytes.store(self.store.disk_bytes(), Ordering::Relaxed);
        }
    }

    /// Whether this node's listing of a range counts toward a quorum of the map of `epoch`.
    fn admits_listing(&mut self, from: NodeId, (range, rpc): (RangeId, RpcId), epoch: u64) -> bool {
        // A chain's member knows by its own state whether its rows count for a copy or a scan.
        let is_admitted = (epoch == 0 && self.ring.epoch() == 0)
            || (self.ring.map().has_chains
                && [callers::CHAIN, callers::SCAN].contains(&rpc.caller))
            || fence::admits(&self.ring, self.ring.range(range), self.me, epoch);
        if !is_admitted {
            self.send_epoch(from);
        }
        is_admitted
    }

    fn digests_of(
        &mut self,
        from: NodeId,
        request: &AskDigests,
        epoch: u64,
    ) -> Option<message::Digests> {
        let votes = self.admits_listing(from, (request.range, request.rpc), epoch)
            && self.protocol.votes(request.range, request.rpc);
        listing::digests(&self.digests, request, votes, self.clock.now().wall)
    }

    fn read(
        &mut self,
        from: NodeId,
        message: Message,
        epoch: u64,
    ) -> Result<Option<Message>, StoreError> {
        match message {
            Message::AskDigests(request) => {
                Ok(self.digests_of(from, &request, epoch).map(Message::from))
            }
            Message::AskCounts(AskCounts { requests }) => {
                let answer = |(request, epoch): &(_, u64)| self.digests_of(from, request, *epoch);
                let responses = requests.iter().filter_map(answer).collect();
                Ok(Some(RangeCounts { responses }.into()))
            }
            Message::AskList(request) => {
                let votes = self.admits_listing(from, (request.range, request.rpc), epoch)
                    && self.protocol.votes(request.range, request.rpc);
                let absent_floor = self.protocol.absent_floor();
                // Most ranges of a small database have no row, and need no read of the store.
                if request.rpc.caller == callers::SCAN && self.digests.rows(request.range) == 0 {
                    let (rpc, rows) = (request.rpc, Vec::new());
                    return Ok(Some(Listed { rpc, rows, next: None, votes, absent_floor }.into()));
                }
                // The listings of chains and moves are ordered with the writer's other answers.
                let is_unordered =
                    [callers::CATCH_UP, callers::SWEEP].contains(&request.rpc.caller);
                let ring = self.ring.clone();
                let listing = Listing { to: from, request, ring, votes, absent_floor };
                match self.lister.as_ref().filter(|_| is_unordered) {
                    Some(lister) => {
                        lister.enqueue(listing);
                        Ok(None)
                    }
                    None => Ok(Some(listing.read(&*self.store, &self.metrics)?.into())),
                }
            }
            Message::Fetch(request) => listing::fetch(&self.store, &request).map(Some),
            Message::AskRows(AskRows { rpc, range, keys }) => {
                let votes = self.admits_listing(from, (range, rpc), epoch)
                    && self.protocol.votes(range, rpc);
                let is_open = keys.iter().any(|key| self.shared.open_pages.contain(key));
                let absent_floor = if is_open { 0 } else { self.protocol.absent_floor() };
                let rows = listing::rows(&self.store, keys)?;
                Ok(Some(Listed { rpc, rows, next: None, votes, absent_floor }.into()))
            }
            Message::AskGrid(AskGrid(request)) => {
                let digests = self.digests_of(from, &request, epoch);
                Ok(digests.map(|it| {
                    message::Digests { buckets: self.digests.grid(it.range), ..it }.into()
                }))
            }
            other => {
                log::debug!("not for a replica: {other}");
                Ok(None)
            }
        }
    }
}

fn page_write(write: WritePages, rows: &mut BatchRows<'_>) -> Option<Write> {
    match write {
        WritePages::Write(key, write) | WritePages::Discard(key, write) => {
            Some(Write::Pages(key, write))
        }
        WritePages::Unlist(key, stamp) => {
            (stamp_of(rows.read(&key)) == stamp).then_some(Write::Pages(key, PageWrite::Unlist))
        }
        WritePages::Flush => None,
    }
}

fn bytes_of(record: Option<&Record>) -> u64 {
    let value = record.and_then(|record| record.datum.value());
    value.map_or(0, |value| value.len() as u64)
}

fn due_at(record: Option<&Record>) -> Option<WallMillis> {
    record.and_then(|record| record.datum.due_at())
}

#[inline]
fn sweep_due(record: Option<&Record>) -> Option<Due> {
    match &record?.datum {
        Datum::Live { expires_at: None, .. } => None,
        datum => Due::of(datum.listed()),
    }
}
