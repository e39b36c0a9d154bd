//! Flow recorder: creates records, and decides which are written to disk.
//!
//! A record costs tens of nanoseconds, and waits only for a reader on another thread (in
//! production, only the panic hook). With flow records off, each call is one comparison. Records
//! are filled in in memory, and those to be written are copied to the writer thread
//! ([`super::files`]).
//!
//! Mode `All` writes everything. Mode `Sampled` writes:
//! - One request in `one_in`, and the requests of connections that ask for it. Their `keep` flag
//!   travels with every message that they cause.
//! - Requests that turn out slow, failed or retried. The router writes its records of the request,
//!   and sends [`Keep`](simpledynamo_protocol::message::Keep) to the key's replicas, which write
//!   their records of the key from that period. Records that were already overwritten are missing.
//! - Node-wide events: starts, suspicions and anti-entropy passes.
//!
//! Unless a request is kept from its start, mode `Sampled` does not even record:
//! - A request to the local replica ([`Recorder::local_request`]). Its answer is recorded.
//! - A receipt that the next records imply by naming it as their cause ([`Recorder::receipt`]).
//! - The quorum of a router's own read. The reply's record carries its type and stamp.

use super::{
    biased_lock::{self, BiasedLock, BufferGuard},
    delivery::{self, Route},
    files,
    intern::RecordRef,
    message_log::{self, MessageLog},
    packed::{Draft, Packed},
    record::{Actor, Cause, Event, Record, RecordId, ShortKey},
    ring_buffer::{ANCHOR_EVERY, Counts, Filter, RecordBuffer},
    span_log::{SpanLog, SpanSampling},
    trace::{Trace, WireCause},
    write_queue::WriteQueue,
};
use simpledynamo_base::{
    common::clock::Clock,
    settings::{Flow, FlowMode},
};
use simpledynamo_protocol::{
    message::Message,
    record::{Key, dedup::OpId},
    ring::NodeId,
    time::Time,
};
use std::{
    cell::Cell,
    io::{self, Write},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

/// How long a crashing node waits for the record buffer's lock.
const CRASH_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    pub(super) buffer: BiasedLock,
    pub(super) write_queue: Arc<WriteQueue>,
    pub(super) directory: Option<PathBuf>,
}

impl Shared {
    #[cold]
    fn show_newest(&self, buffer: &RecordBuffer) {
        if let Some((observer, record)) = delivery::observer().zip(buffer.newest()) {
            let id = RecordId { node: self.node, incarnation: self.incarnation, seq: record.seq };
            observer.recorded(id, &record);
        }
    }
}

/// The cause and timings of an outgoing message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    pub cause: Cause,
    /// Microseconds that the cause waited in a queue.
    pub queue: u32,
    /// Microseconds spent processing the cause.
    pub handling: u32,
}

impl From<Cause> for Origin {
    fn from(cause: Cause) -> Origin {
        Origin { cause, queue: 0, handling: 0 }
    }
}

/// A deferred receipt record, and the sequence number of the last record before it.
pub struct Receipt {
    record: Packed,
    after: u64,
}

/// One thread's recorder. Other threads use [`Recorder::for_other_thread`]. It is a single pointer,
/// because every coordinator holds a clone.
#[derive(Clone)]
pub struct Recorder(Rc<Inner>);

struct Inner {
    common: Common,
    /// Whether this recorder is on a worker thread instead of the main thread.
    is_worker: bool,
    requests: Cell<u64>,
    /// The cached timestamp: see [`Recorder::turn`].
    time: Cell<u64>,
}

/// The state that the recorders of all a node's threads have in common.
#[derive(Clone)]
pub(super) struct Common {
    pub(super) shared: Option<Arc<Shared>>,
    pub(super) clock: Clock,
    pub(super) all: bool,
    is_logged: bool,
    pub(super) slow: u64,
    pub(super) one_in: u64,
    spans: SpanLog,
}

impl Common {
    fn open(self, is_worker: bool) -> Recorder {
        let (requests, time) = (Cell::default(), Cell::default());
        Recorder(Rc::new(Inner { common: self, is_worker, requests, time }))
    }
}

/// A `Send` handle from which another thread creates its recorder.
#[derive(Clone)]
pub struct RecorderHandle(Common);

impl RecorderHandle {
    #[must_use]
    pub fn open(self) -> Recorder {
        self.0.open(true)
    }
}

impl Recorder {
    #[must_use]
    pub fn off(clock: Clock) -> Recorder {
        Recorder::without_records(clock, 0)
    }

    /// Span ids are still needed, because they also identify dead letters.
    fn without_records(clock: Clock, seed: u64) -> Recorder {
        let spans = SpanLog::with(seed, None, None);
        Common {
            shared: None,
            clock,
            all: false,
            is_logged: false,
            slow: u64::MAX,
            one_in: 0,
            spans,
        }
        .open(false)
    }

    /// Starts the recorder and its writer thread. Without a directory, records stay in memory and
    /// there is no writer. While the message log is on, everything is recorded.
    ///
    /// # Errors
    /// If the directory or the thread cannot be created.
    pub fn start(
        node: NodeId,
        incarnation: u64,
        settings: &Flow,
        directory: Option<&Path>,
        clock: Clock,
        is_disk_short: impl Fn() -> bool + Send + 'static,
    ) -> io::Result<(Recorder, Option<JoinHandle<()>>)> {
        let is_logged = directory.is_some() && message_log::is_enabled();
        let seed = u64::from(node.0) << 44 ^ incarnation.rotate_left(13);
        if settings.mode == FlowMode::Off && !is_logged {
            return Ok((Recorder::without_records(clock, seed), None));
        }
        let write_queue = Arc::new(WriteQueue::default());
        let shared = Arc::new(Shared {
            node,
            incarnation,
            buffer: BiasedLock::new(RecordBuffer::new(
                node,
                incarnation,
                settings.memory_bytes,
                directory.map(|_| write_queue.clone()),
            )),
            write_queue,
            directory: directory.filter(|_| settings.mode != FlowMode::Off).map(Path::to_path_buf),
        });
        let all = settings.mode == FlowMode::All || is_logged;
        let gather = if all { files::GATHER_ALL } else { files::GATHER };
        let bytes = settings.file_bytes;
        let message_log = is_logged.then(|| MessageLog::new(node, incarnation));
        let writer = directory
            .map(|_| files::spawn(shared.clone(), message_log, bytes, gather, is_disk_short));
        let slow = u64::try_from(settings.slow.as_micros()).unwrap_or(u64::MAX);
        let one_in = settings.one_in;
        let write_queue = directory.map(|_| shared.write_queue.clone());
        let spans = SpanLog::with(seed, Some(SpanSampling { all, one_in, slow }), write_queue);
        let recorder =
            Common { shared: Some(shared), clock, all, is_logged, slow, one_in, spans }.open(false);
        recorder.turn();
        recorder.record(|record| {
            record.event(Event::Start);
            record.keep(true);
        });
        Ok((recorder, writer.transpose()?))
    }

    /// Returns a handle for another thread, and turns off the bias of the buffer's lock.
    #[must_use]
    pub fn for_other_thread(&self) -> RecorderHandle {
        if let Some(shared) = &self.0.common.shared {
            shared.buffer.share();
        }
        RecorderHandle(self.0.common.clone())
    }

    /// A reader for HTTP, the panic hook and shutdown.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader(self.0.common.shared.clone())
    }

    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.common.shared.is_some()
    }

    #[must_use]
    pub fn spans(&self) -> &SpanLog {
        &self.0.common.spans
    }

    pub(super) fn common(&self) -> &Common {
        &self.0.common
    }

    pub(super) fn is_logged(&self) -> bool {
        self.0.common.is_logged
    }

    pub(super) fn shared(&self) -> Option<&Shared> {
        self.0.common.shared.as_deref()
    }

    /// Fills in a record without adding it. `fill` also gets this node's id.
    pub(super) fn preview(&self, fill: impl FnOnce(&mut Draft<'_>, NodeId)) -> Option<Record> {
        let shared = self.shared()?;
        let mut buffer = shared.buffer.lock();
        let mut packed = Packed::at(self.now());
        fill(&mut Draft { packed: &mut packed, interner: buffer.interner() }, shared.node);
        Some(packed.unpack(0, buffer.interner(), 0))
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.0.common.clock
    }

    /// Reads the clock once for all records of this event-loop turn. Call it when input reaches the
    /// thread: bytes, a command, a commit or a timer.
    pub fn turn(&self) {
        if self.is_on() {
            self.turn_at(self.0.common.clock.mono());
        }
    }

    /// Refreshes the cached timestamp ([`Recorder::turn`]), but only on a worker thread, whose
    /// input arrives as actor messages.
    pub fn turn_if_worker(&self) {
        if self.0.is_worker {
            self.turn();
        }
    }

    /// Like [`Recorder::turn`], with a time that the caller has already read.
    pub fn turn_at(&self, now: Time) {
        self.0.time.set(now.0);
    }

    /// The timestamp cached for this event-loop turn, in microseconds since the node's start.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.0.time.get()
    }

    pub fn record(&self, fill: impl FnOnce(&mut Draft<'_>)) -> RecordRef {
        let Some(shared) = &self.0.common.shared else { return RecordRef::NONE };
        RecordRef::own(self.record_at(shared, |record, _| fill(record)))
    }

    pub(super) fn record_at(&self, shared: &Shared, fill: impl FnOnce(&mut Draft<'_>, u64)) -> u64 {
        let (mut buffer, seq) = self.open(shared);
        if let Some(mut draft) = buffer.draft() {
            fill(&mut draft, seq);
        }
        self.close(shared, buffer);
        seq
    }

    #[inline(never)]
    fn open(&self, shared: &Shared) -> (BufferGuard, u64) {
        let mono = self.now();
        let mut buffer = shared.buffer.take();
        if mono >= buffer.anchored {
            buffer.anchored = mono + ANCHOR_EVERY;
            // The offset needs fresh readings of both clocks. The cached timestamp may be
            // milliseconds old, which would skew trace diagrams that span several nodes.
            let clock = &self.0.common.clock;
            buffer.offset = clock.wall_micros().wrapping_sub(clock.mono().0);
        }
        let seq = buffer.open(mono);
        (buffer, seq)
    }

    #[inline(never)]
    fn close(&self, shared: &Shared, mut buffer: BufferGuard) {
        buffer.close(self.0.common.all);
        if delivery::is_observed() {
            shared.show_newest(&buffer);
        }
        shared.buffer.keep(buffer);
    }

    /// Releases the buffer's lock for readers. Call it every few milliseconds, because an idle node
    /// would otherwise keep the lock.
    pub fn rest(&self) {
        if self.is_on() {
            biased_lock::release();
        }
    }

    /// Calls `transmit` with the message's trace context, and records its result: the frame size,
    /// or why the message was dropped.
    pub fn send(
        &self,
        to: NodeId,
        message: &Message,
        Origin { cause, queue, handling }: Origin,
        transmit: impl FnOnce(Option<Trace>) -> Result<usize, &'static str>,
    ) -> Cause {
        let Some(shared) = &self.0.common.shared else {
            let _ = transmit(None);
            return Cause::NONE;
        };
        let keep = cause.keep;
        let seq = self.record_at(shared, |record, seq| {
            record.describe(shared.node, to, message);
            record.message(RecordRef::own(seq));
            record.cause(cause.id);
            record.keep(keep);
            record.queue(queue.into());
            record.handling(handling.into());
            match transmit(Some(Trace { seq, keep, cause: record.interner.to_wire(cause.id) })) {
                Ok(bytes) => record.bytes(bytes as u64),
                Err(why) => {
                    record.event(Event::Drop);
                    record.reason(why);
                }
            }
        });
        Cause { id: RecordRef::own(seq), keep, at: self.now() }
    }

    /// Records a message to an actor of this node.
    pub fn local(&self, message: &Message, origin: Origin) -> Cause {
        let Some(shared) = &self.0.common.shared else { return Cause::NONE };
        self.send(shared.node, message, origin, |_| Ok(0))
    }

    /// Traces a request to the local replica, but only in mode `All` or if the request has the
    /// `keep` flag. Otherwise the trace record of the replica's answer carries the timings and the
    /// request's cause, which saves a record that no diagram would show.
    pub fn local_request(&self, message: &Message, origin: Origin) -> Cause {
        if self.records_all(origin.cause.keep) {
            return self.local(message, origin);
        }
        Cause { at: self.now(), ..origin.cause }
    }

    /// Adds a `drop` record for each queued message. `send_seqs` identifies their send records.
    pub fn record_dropped(&self, send_seqs: &[u64], why: &'static str) {
        let Some(shared) = &self.0.common.shared else { return };
        for seq in send_seqs {
            let sent = shared.buffer.lock().find(*seq);
            self.record_at(shared, |record, _| {
                if let Some(sent) = sent {
                    record.copy_from(sent);
                }
                record.message(RecordRef::own(*seq));
                record.event(Event::Drop);
                record.reason(why);
            });
        }
    }

    /// Records the receipt of a peer's message, unless that is deferred. Returns the cause for the
    /// work that follows.
    pub fn received(
        &self,
        from: NodeId,
        incarnation: u64,
        message: &Message,
        trace: Option<Trace>,
        bytes: usize,
    ) -> Cause {
        let Some(shared) = &self.0.common.shared else { return Cause::NONE };
        let theirs = |seq| RecordId { node: from, incarnation, seq };
        let (id, cause, keep) = match trace {
            None => (RecordId::NONE, RecordId::NONE, false),
            Some(Trace { seq, keep, cause }) => match cause {
                WireCause::Nothing => (theirs(seq), RecordId::NONE, keep),
                WireCause::Own(cause) => (theirs(seq), theirs(cause), keep),
                WireCause::Other(cause) => (theirs(seq), cause, keep),
            },
        };
        if self.defers_receipt(message, keep) {
            let mut buffer = shared.buffer.take();
            let id = buffer.interner().name(id);
            shared.buffer.keep(buffer);
            return Cause { id, keep, at: self.now() };
        }
        let mut name = RecordRef::NONE;
        self.record_at(shared, |record, _| {
            record.describe(from, shared.node, message);
            // Add the request id: at a node in the middle of a chain, no other trace record has it.
            if self.0.common.all
                && let Message::Forward(forward) = message
                && let Some(answer) = forward.answers.first()
            {
                record.request(answer.op, answer.attempt);
            }
            record.event(Event::Receive);
            name = record.interner.name(id);
            record.message(name);
            let cause = record.interner.name(cause);
            record.cause(cause);
            record.keep(keep);
            record.bytes(bytes as u64);
        });
        if self.is_logged() {
            self.record_chain_copies(from, message);
        }
        Cause { id: name, keep, at: self.now() }
    }

    /// Names the keys that a chain's replica copies. With quorums, anti-entropy's messages do.
    #[cold]
    fn record_chain_copies(&self, from: NodeId, message: &Message) {
        if let Message::Records(copied) = message
            && message.receiver() == Actor::Replica
        {
            for (key, _) in &copied.records {
                let route = Route::new(Actor::Replica, Actor::Replica).key(key);
                self.record_local(route, "Install", |record| record.peer(from));
            }
        }
    }

    /// Whether the message's `receive` record is deferred to [`Recorder::receipt`], which may omit
    /// it. That applies to the frequent messages of reads and uncontended writes.
    fn defers_receipt(&self, message: &Message, keep: bool) -> bool {
        let frequent = matches!(
            message,
            Message::Request(_)
                | Message::Answer(_)
                | Message::Query(_)
                | Message::State(_)
                | Message::Accepted(_)
        );
        frequent && !self.records_all(keep)
    }

    /// Whether a request with this `keep` flag is traced in full, including the trace records that
    /// are otherwise omitted to save time.
    #[must_use]
    pub fn records_all(&self, keep: bool) -> bool {
        keep || self.0.common.all
    }

    /// Prepares a deferred receipt. Call it before handling a peer's message, and
    /// [`Recorder::finish_receipt`] afterward. Returns `None` if the receipt is already recorded,
    /// or recording is off.
    #[must_use]
    pub fn receipt(&self, from: NodeId, message: &Message, cause: Cause) -> Option<Receipt> {
        let shared = self.0.common.shared.as_ref()?;
        if from == shared.node || !self.defers_receipt(message, cause.keep) {
            return None;
        }
        let mut buffer = shared.buffer.take();
        let mut record = Packed::at(0);
        let mut draft = Draft { packed: &mut record, interner: buffer.interner() };
        draft.describe(from, shared.node, message);
        draft.event(Event::Receive);
        draft.message(cause.id);
        let after = buffer.seq();
        shared.buffer.keep(buffer);
        Some(Receipt { record, after })
    }

    /// Adds the deferred `receive` record, unless a newer trace record names the message as its
    /// cause and so already implies its arrival.
    pub fn finish_receipt(&self, receipt: Option<Receipt>) {
        let (Some(shared), Some(receipt)) = (&self.0.common.shared, receipt) else { return };
        let buffer = shared.buffer.take();
        let is_implied = buffer.names_since(receipt.after, receipt.record.message);
        shared.buffer.keep(buffer);
        if !is_implied {
            self.record_at(shared, |record, _| record.copy_from(receipt.record));
        }
    }

    /// Records the deferred receipt of a message that is discarded, or is handled later.
    pub fn record_receipt(&self, from: NodeId, message: &Message, cause: Cause) {
        self.finish_receipt(self.receipt(from, message, cause));
    }

    /// Whether to sample the request that is starting.
    #[must_use]
    pub fn sample(&self) -> bool {
        if self.0.common.shared.is_none() || self.0.common.one_in == 0 {
            return false;
        }
        let requests = self.0.requests.get();
        self.0.requests.set(requests + 1);
        requests.is_multiple_of(self.0.common.one_in)
    }

    #[must_use]
    pub fn is_slow(&self, micros: u64) -> bool {
        micros >= self.0.common.slow
    }

    /// Writes to disk the buffered trace records of `request` and `key` from the time `since` on.
    /// Returns true if the caller must ask the key's replicas to write theirs, and false if the
    /// rate limit applies or everything is written anyway.
    pub fn keep(&self, request: OpId, key: &Key, since: u64) -> bool {
        let Some(shared) = self.0.common.shared.as_ref().filter(|_| !self.0.common.all) else {
            return false;
        };
        let now = self.now();
        let mut buffer = shared.buffer.lock();
        let may = buffer.may_keep(now);
        if may {
            buffer.keep(request, ShortKey::of(key), since);
        }
        may
    }

    /// Records a node-wide event, which is always written.
    pub fn node_event(
        &self,
        event: Event,
        about: NodeId,
        fill: impl FnOnce(&mut Draft<'_>),
    ) -> RecordRef {
        self.record(|record| {
            record.event(event);
            record.keep(true);
            record.to(about, Actor::Router);
            fill(record);
        })
    }
}

/// Read access to the records in memory, from any thread.
#[derive(Clone, Default)]
pub struct Reader(Option<Arc<Shared>>);

impl Reader {
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// The records that match `filter`, as JSON lines, oldest first.
    #[must_use]
    pub fn lines(&self, filter: &Filter) -> Vec<u8> {
        let Some(shared) = &self.0 else { return Vec::new() };
        let records = shared.buffer.lock().filtered(filter, shared.incarnation);
        let mut out = Vec::new();
        for record in &records {
            super::json::write(record, shared.node.0, shared.incarnation, &mut out);
        }
        out
    }

    /// The newest `most` command and reply records, as JSON lines, oldest first.
    #[must_use]
    pub fn requests(&self, most: usize) -> Vec<u8> {
        let Some(shared) = &self.0 else { return Vec::new() };
        let wanted = |record: &Record| matches!(record.event, Event::Command | Event::Reply);
        let records = shared.buffer.lock().select(most, wanted);
        let mut out = Vec::new();
        for record in &records {
            super::json::write(record, shared.node.0, shared.incarnation, &mut out);
        }
        out
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.0.as_ref().map_or_else(Counts::default, |shared| shared.buffer.lock().counts())
    }

    /// Dumps all records in memory to `crash-INCARNATION.jsonl`, followed by the reason. Gives up
    /// if the buffer stays locked.
    pub fn crash(&self, why: &'static str) {
        let Some(shared) = &self.0 else { return };
        let Some(directory) = &shared.directory else { return };
        let Some(mut buffer) = shared.buffer.try_lock(CRASH_LOCK_TIMEOUT) else { return };
        let mut crash = Record { mono: buffer.last_mono(), reason: why, ..Record::BLANK };
        let text = buffer.dump(shared.node, shared.incarnation, &mut crash);
        let path = directory.join(format!("crash-{:020}.jsonl", shared.incarnation));
        let written = std::fs::File::create(&path).and_then(|mut file| file.write_all(&text));
        if let Err(error) = written {
            log::error!("flow records cannot be written to {}: {error}", path.display());
        }
    }

    /// Stops the writer once it has drained its queue.
    pub fn close(&self) {
        let Some(shared) = &self.0 else { return };
        shared.write_queue.close();
    }
}
