//! Outbound link: the connection and send buffer for this node's messages to one peer.
//!
//! Links are one-way. The peer's messages arrive on the connection that the peer dialed
//! ([`super::listen`]).
//!
//! Senders encode directly into the link's [queue](super::send_queue). One task per peer writes it,
//! so under load many messages share a system call and a checksum. Sending never blocks: a message
//! that does not fit, or has waited too long, is dropped and counted.
//!
//! **Without a connection**, messages are queued during a connection attempt. If it fails they are
//! dropped, as are messages sent during the backoff. A late message is of little use because its
//! sender has tried another node, and a returning peer must not start with a backlog. Correctness
//! never depends on delivery.
//!
//! **A connection ends** when it fails, when a write makes no progress, when another incarnation of
//! the peer dials this node, and when the peer stays silent (`silence.rs`).
//!
//! **Memory.** Queued and unwritten bytes together stay within `peer_bytes`. The buffers may take
//! twice that, and are freed after a burst. A message above the limit is sent alone.
//!
//! Caveat: "written" means accepted by the kernel. When a connection breaks, all frames of the
//! unfinished write count as lost, even those that the peer received.

use super::{
    Counters, Inbound, LinkStats, PeerIdentity, codec,
    dial_back::DialBack,
    handshake::{self, HandshakeError},
    hello::{Credentials, Refusal},
    net::Net,
    peer_addresses::PeerAddresses,
    release_check,
    saturation::Backlog,
    send_queue::{Dropped, FrameKind, FrameNumber, SendQueue},
    silence::Silence,
};
use crate::flow::{Origin, Recorder, Trace};
use bytes::BytesMut;
use futures::future::{FutureExt, poll_immediate};
use parking_lot::{Mutex, MutexGuard};
use simpledynamo_base::common::{
    log_limit::LogLimiter,
    metrics::{Histogram, HistogramSnapshot},
};
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    message::{AcceptIf, Message, MessageClass, Request},
    ring::NodeId,
    routing::STALL_MAX,
    time::WallMillis,
};
use std::{
    future::poll_fn,
    io,
    pin::pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::{Instant, sleep},
};

pub const BACK_OFF_MIN: Duration = Duration::from_millis(20);
/// The longest backoff before redialing. Requests wait for a returning peer meanwhile, so this is
/// no longer than a request timeout.
pub const BACK_OFF_MAX: Duration = Duration::from_millis(100);
/// A connection that lasted this long is redialed without backoff. A peer that accepts and
/// immediately closes must not make this node spin.
const STABLE_AFTER: Duration = Duration::from_millis(500);
/// A connection whose write blocks this long is closed. TCP's slow start needs four round trips to
/// send the kernel's unsent bytes.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(5);
/// How long an attempt may continue after the peer has dialed this node. It may wait at an address
/// or a proxy that the peer has left.
const ATTEMPT_TIME_AFTER_PEER: Duration = Duration::from_secs(1);
/// Connections that are logged before the rate limit applies: enough for a few restarts.
pub(super) const CONNECTION_LOG_BURST: u32 = 4;
/// How often the link's task yields before a write, so that more messages share the write. One
/// message can wake three tasks in sequence: a reader, a router and a coordinator.
const TURNS: usize = 3;
/// The reason in the flow record of a frame that a queue drops.
const FULL: &str = "too much waits for that node";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// Queued for the network. Delivery is not guaranteed.
    Queued,
    /// Dropped: the send buffer is full.
    Full,
    /// Dropped: the link is backing off after a failed connection.
    Unconnected,
    /// Dropped: larger than the largest frame.
    TooLarge,
    /// Dropped: the request has expired.
    TooLate,
    NoSuchPeer,
}

pub(super) struct LinkConfig {
    pub peer: NodeId,
    pub peer_bytes: usize,
}

/// The sending end. Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub(super) struct Link(Arc<Shared>);

struct Shared {
    config: LinkConfig,
    queue: Mutex<Queue>,
    wake: Notify,
    /// The peer has dialed this node, so it is probably reachable again.
    redial: Notify,
    /// Another peer has connected, so a partition may have healed.
    others: Notify,
    counters: Arc<Mutex<Counters>>,
    logs: LinkLogs,
    connections: AtomicU64,
    /// This link's dropped frames and ended connections.
    losses: AtomicU64,
    /// Whether either direction was saturated and has moved bytes since [`Link::take_saturated`].
    is_saturated: AtomicBool,
    batches: Histogram,
}

struct LinkLogs {
    connected: LogLimiter,
    ended: LogLimiter,
    unreachable: LogLimiter,
    too_large: LogLimiter,
}

impl Default for LinkLogs {
    fn default() -> LinkLogs {
        LinkLogs {
            connected: LogLimiter::of(CONNECTION_LOG_BURST),
            ended: LogLimiter::of(CONNECTION_LOG_BURST),
            unreachable: LogLimiter::default(),
            too_large: LogLimiter::default(),
        }
    }
}

#[derive(Default)]
struct Queue {
    waiting: SendQueue,
    /// Messages queued so far, per [`MessageClass`].
    sent: [u64; MessageClass::ALL.len()],
    /// Bytes of the current write that are still unwritten. `writing_frames` counts all its frames.
    writing_bytes: usize,
    writing_frames: u64,
    state: State,
    silence: Silence,
    backlog: Backlog,
    drops: Drops,
    /// The peer's steady clock is at least this many milliseconds ahead of this node's.
    clock_ahead: Option<i64>,
    /// An incarnation of the peer and its first measured clock offset, in milliseconds. Steady
    /// clocks are never set, so the offset should stay constant.
    first_ahead: Option<(u64, i64)>,
    /// The earliest expiry of the queued requests that carry [`NO_DEADLINE`].
    first_expiry: Option<WallMillis>,
}

/// The deadline of a request that is sent before the receiver's clock is known. The receiver then
/// counts the request's lifetime from the start of the connection.
pub(super) const NO_DEADLINE: WallMillis = u64::MAX;

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Dialing,
    Connected(PeerIdentity),
    /// The link's task is about to close the connection for this reason, and to dial again.
    Closing(&'static str),
    BackingOff,
}

/// Whether the peer has yet to learn that a full or slow queue has dropped accepts.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Drops {
    #[default]
    None,
    /// There were some since the last call of [`Link::take_drops`].
    Continuing,
    Ended,
}

struct QueuedFrame {
    bytes: usize,
    number: Option<FrameNumber>,
    /// Whether the queue was empty before.
    is_first: bool,
}

impl Link {
    pub(super) fn new(config: LinkConfig, counters: Arc<Mutex<Counters>>) -> Link {
        Link(Arc::new(Shared {
            config,
            queue: Mutex::default(),
            wake: Notify::new(),
            redial: Notify::new(),
            others: Notify::new(),
            counters,
            logs: LinkLogs::default(),
            connections: AtomicU64::new(0),
            losses: AtomicU64::new(0),
            is_saturated: AtomicBool::new(false),
            batches: Histogram::default(),
        }))
    }

    /// Queues or drops `message`, without blocking. `recorder` belongs to the calling thread. A
    /// frame that may have to wait gets a number for [`Link::withdraw`].
    pub(super) fn send(
        &self,
        message: &Message,
        epoch: u64,
        origin: Origin,
        recorder: &Recorder,
    ) -> (Sent, Option<FrameNumber>) {
        let mut sent = Sent::Queued;
        let mut number = None;
        let mut is_first = false;
        recorder.send(self.0.config.peer, message, origin, |trace| {
            let mut bytes = 0;
            match self.queue(message, trace, epoch, recorder) {
                Ok(queued) => QueuedFrame { bytes, number, is_first } = queued,
                Err(dropped) => sent = dropped,
            }
            match sent {
                Sent::Queued => Ok(bytes),
                Sent::Full => Err(FULL),
                Sent::Unconnected => Err("no connection"),
                Sent::TooLarge => Err("larger than a frame may be"),
                Sent::TooLate => Err("its time is up"),
                Sent::NoSuchPeer => Err("no such node"),
            }
        });
        // Outside the locks, because waking another thread is a system call.
        if is_first {
            self.0.wake.notify_one();
        }
        if sent == Sent::TooLarge {
            let (name, peer) = (message.name(), self.0.config.peer);
            self.0
                .logs
                .too_large
                .warn(|| format!("dropped {name} for node {peer}: it is larger than any frame"));
        }
        (sent, number)
    }

    /// Encodes `message` into the queue.
    fn queue(
        &self,
        message: &Message,
        trace: Option<Trace>,
        epoch: u64,
        recorder: &Recorder,
    ) -> Result<QueuedFrame, Sent> {
        let mut queue = self.0.queue.lock();
        if matches!(queue.state, State::BackingOff) {
            self.count_losses(1).dropped_unconnected += 1;
            return Err(Sent::Unconnected);
        }
        let waiting = queue.waiting.bytes() + queue.writing_bytes;
        // An empty buffer takes a frame of any valid size, because a value that was stored under a
        // larger size limit must still reach the peer.
        let limit = if waiting == 0 {
            codec::FRAME_BYTES_MAX
        } else {
            self.0.config.peer_bytes.saturating_sub(waiting)
        };
        let is_first = queue.waiting.is_empty();
        let timed = match message {
            Message::Request(request) => {
                if request.expires < recorder.clock().steady() {
                    // Drop the expired request. If the peer's clock is unknown, it would be sent
                    // with `NO_DEADLINE` and get a new lifetime.
                    return Err(Sent::TooLate);
                }
                let expires = queue
                    .clock_ahead
                    .map_or(NO_DEADLINE, |by| request.expires.saturating_add_signed(by));
                if expires == NO_DEADLINE {
                    let first = queue.first_expiry.get_or_insert(request.expires);
                    *first = request.expires.min(*first);
                }
                Some(Request { expires, ..request.clone() }.into())
            }
            Message::AcceptIf(request) => {
                // Unlike a request, the message must not get a new lifetime, so it is sent as
                // expired while the peer's clock is unknown.
                let expires =
                    queue.clock_ahead.map_or(0, |by| request.expires.saturating_add_signed(by));
                Some(AcceptIf { expires, ..request.clone() }.into())
            }
            _ => None,
        };
        let message = timed.as_ref().unwrap_or(message);
        let encode = |out: &mut BytesMut| {
            codec::encode_without_checksum(message, trace.as_ref(), epoch, out, limit)
        };
        let kind = FrameKind::of(message);
        let (bytes, number) = match queue.waiting.push(kind, encode) {
            Ok(pushed) => pushed,
            Err(_) if waiting > 0 => {
                if kind == FrameKind::Proposal {
                    queue.drops = Drops::Continuing;
                }
                self.count_losses(1).dropped_full += 1;
                return Err(Sent::Full);
            }
            Err(_) => {
                self.count_losses(1).dropped_large += 1;
                return Err(Sent::TooLarge);
            }
        };
        if let Some(count) = queue.sent.get_mut(message.class() as usize) {
            *count += 1;
        }
        Ok(QueuedFrame { bytes, number, is_first })
    }

    pub(super) fn withdraw(&self, number: FrameNumber) {
        self.0.queue.lock().waiting.withdraw(number);
    }

    /// Handles a new connection from the peer, whose incarnation may have replaced the one at the
    /// other end of this link.
    pub(super) fn dialed_by(&self, peer: PeerIdentity) {
        let mut queue = self.0.queue.lock();
        queue.silence.restart();
        if matches!(queue.state, State::Connected(known) if known != peer) {
            queue.silence = Silence::default();
            queue.close("the peer has restarted");
            self.0.wake.notify_one();
        }
        self.redial();
    }

    /// Counts a status poll, and ends the connection if too many have no answer.
    pub(super) fn count_poll(&self) {
        let mut queue = self.0.queue.lock();
        let is_connected = matches!(queue.state, State::Connected(_));
        if is_connected && queue.silence.poll() {
            queue.close("the peer does not answer");
            self.0.wake.notify_one();
        }
    }

    /// Returns true once after dropped accepts, when there has been none since the last call.
    pub(super) fn take_drops(&self) -> bool {
        let mut queue = self.0.queue.lock();
        let before = queue.drops;
        queue.drops = match before {
            Drops::Continuing => Drops::Ended,
            Drops::None | Drops::Ended => Drops::None,
        };
        before == Drops::Ended
    }

    /// Skips the current or next backoff, so that a peer that has just started is reached sooner.
    pub(super) fn redial(&self) {
        self.0.redial.notify_one();
    }

    /// Shortens the backoff to its minimum after another peer was reached. The backoff is not
    /// skipped, so that peers which accept and close do not make this node spin.
    pub(super) fn redial_soon(&self) {
        self.0.others.notify_one();
    }

    /// Notes that the steady clock of the peer's `incarnation` is at least `by` ms ahead. `exact`
    /// means that the round trip was short. Returns whether the local clock must have been
    /// suspended since the first measurement.
    pub(super) fn update_peer_clock(&self, incarnation: u64, by: i64, exact: bool) -> bool {
        let mut queue = self.0.queue.lock();
        if !matches!(queue.state, State::Connected(peer) if peer.incarnation == incarnation) {
            return false;
        }
        queue.silence.answered();
        let baseline = queue.first_ahead.filter(|(first, _)| *first == incarnation);
        if baseline.is_none() && exact {
            queue.first_ahead = Some((incarnation, by));
        }
        let most = i64::try_from(STALL_MAX.as_millis()).unwrap_or(i64::MAX);
        if baseline.is_some_and(|(_, first)| by.saturating_sub(first) > most) {
            return true;
        }
        queue.clock_ahead = Some(by);
        false
    }

    pub(super) fn identity(&self) -> Option<PeerIdentity> {
        match self.0.queue.lock().state {
            State::Connected(peer) => Some(peer),
            State::Dialing | State::Closing(_) | State::BackingOff => None,
        }
    }

    pub(super) fn supports_conditional_accepts(&self) -> bool {
        let queue = self.0.queue.lock();
        matches!(queue.state, State::Connected(_)) && queue.clock_ahead.is_some()
    }

    pub(super) fn waiting(&self) -> usize {
        let queue = self.0.queue.lock();
        queue.waiting.bytes() + queue.writing_bytes
    }

    pub(super) fn stats(&self) -> LinkStats {
        LinkStats {
            peer: self.0.config.peer,
            connected: self.identity().is_some(),
            waiting: self.waiting(),
            sent: self.0.queue.lock().sent,
        }
    }

    pub(super) fn losses(&self) -> u64 {
        self.0.losses.load(Ordering::Relaxed)
    }

    pub(super) fn mark_saturated(&self) {
        self.0.is_saturated.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_saturated(&self) -> bool {
        self.0.is_saturated.swap(false, Ordering::Relaxed)
    }

    /// Returns the counters of all links, in which the caller counts the cause.
    fn count_losses(&self, losses: u64) -> MutexGuard<'_, Counters> {
        self.0.losses.fetch_add(losses, Ordering::Relaxed);
        self.0.counters.lock()
    }

    pub(super) fn frames_per_write(&self) -> HistogramSnapshot {
        self.0.batches.read()
    }

    /// The link's task: dials, writes and redials until it is aborted.
    pub(super) async fn run<N: Net>(
        self,
        net: N,
        (credentials, dial_back, addresses): (Rc<Credentials>, Rc<DialBack>, Rc<PeerAddresses>),
        inbound: Rc<dyn Inbound>,
        recorder: Recorder,
    ) {
        let peer = self.0.config.peer;
        let mut failures = 0;
        loop {
            self.0.queue.lock().dial();
            let began = Instant::now();
            let dialing = self.dial(&net, &credentials, &addresses, &*inbound);
            let dialed = self.attempt(dialing).await;
            match dialed {
                Ok((stream, identity)) => {
                    dial_back.note(identity);
                    addresses.answered(peer);
                    let logs = &self.0.logs;
                    logs.connected
                        .info(|| format!("connected to node {peer} at {}", addresses.name(peer)));
                    let since = Instant::now();
                    self.0.queue.lock().waiting.set_handshake_time(since - began);
                    self.connected(identity, &recorder);
                    inbound.met(identity);
                    let end = self.write_frames(stream, N::BATCHES, &recorder).await;
                    self.0.logs.ended.info(|| format!("connection to node {peer} ended: {end}"));
                    self.lost();
                    failures = if since.elapsed() >= STABLE_AFTER { 0 } else { failures + 1 };
                }
                Err(error) => {
                    failures += 1;
                    self.0.counters.lock().dial_failures += 1;
                    // Logged as `info`, not as a warning: peers routinely start and stop, and the
                    // failure detector warns if a request times out.
                    let line =
                        || format!("cannot reach node {peer} at {}: {error}", addresses.name(peer));
                    self.0.logs.unreachable.info(line);
                    addresses.failed(peer);
                }
            }
            if failures > 0 {
                self.back_off(&recorder);
                let seed = u64::from(credentials.me.id.0) << 32 | u64::from(peer.0);
                let soon = async {
                    sleep(BACK_OFF_MIN).await;
                    self.0.others.notified().await;
                };
                tokio::select! {
                    biased;
                    () = sleep(pause(failures, seed)) => {}
                    () = self.0.redial.notified() => {}
                    () = soon => {}
                }
            }
        }
    }

    /// Limits the time of a connection attempt.
    async fn attempt<T>(
        &self,
        dialing: impl Future<Output = Result<T, HandshakeError>>,
    ) -> Result<T, HandshakeError> {
        // This attempt serves the earlier requests to redial.
        self.0.redial.notified().now_or_never();
        let outdated = async {
            self.0.redial.notified().await;
            self.redial();
            sleep(ATTEMPT_TIME_AFTER_PEER).await;
        };
        tokio::select! {
            biased;
            dialed = handshake::with_timeout(dialing) => dialed,
            () = outdated => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        }
    }

    async fn dial<N: Net>(
        &self,
        net: &N,
        credentials: &Credentials,
        addresses: &Rc<PeerAddresses>,
        inbound: &dyn Inbound,
    ) -> Result<(N::Stream, PeerIdentity), HandshakeError> {
        let peer = self.0.config.peer;
        let flag = if inbound.ring().epoch() > 0 { super::hello::RING_HAS_CHANGED } else { 0 };
        let number = (self.0.connections.fetch_add(1, Ordering::Relaxed) + 1) | flag;
        let (socket, host) = addresses.next(net, peer).await?;
        let mut stream = net.connect(socket, host).await?;
        let dialed = handshake::dial(&mut stream, credentials, peer, number, inbound).await;
        let (identity, version) = dialed?;
        // The peer has restarted from an outdated data directory.
        if let Some(incarnation) = inbound.newer_incarnation(identity) {
            return Err(HandshakeError::Refusing(Refusal::Stale { incarnation, connection: 0 }));
        }
        release_check::poll(&mut stream, inbound, identity, version).await?;
        Ok((stream, identity))
    }

    /// Writes queued frames until the connection ends. Returns the reason.
    async fn write_frames<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: S,
        sends_batches: bool,
        recorder: &Recorder,
    ) -> io::Error {
        let mut batch = BytesMut::new();
        loop {
            let frames = match self.take(&mut batch, recorder) {
                Ok(frames) => frames,
                Err(closing) => return closing,
            };
            if frames > 0 {
                if sends_batches && frames > 1 {
                    codec::wrap_in_batch(&mut batch);
                } else {
                    codec::write_checksums(&mut batch);
                }
                if let Err(error) = self.write(&mut stream, &batch).await {
                    return error;
                }
                continue;
            }
            let mut byte = [0];
            tokio::select! {
                biased;
                () = self.0.wake.notified() => end_of_turn().await,
                read = stream.read(&mut byte) => return match read {
                    Ok(0) => io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed it"),
                    Ok(_) => io::Error::new(io::ErrorKind::InvalidData, "unexpected data on an outbound connection"),
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        io::Error::new(error.kind(), "the peer closed it")
                    }
                    Err(error) => error,
                },
            }
        }
    }

    /// Moves the next frames into `batch`, and returns their number. Fails if the connection must end.
    fn take(&self, batch: &mut BytesMut, recorder: &Recorder) -> io::Result<u64> {
        let mut queue = self.0.queue.lock();
        queue.check_open()?;
        let mut dropped = Dropped::default();
        let frames = queue.waiting.pop(batch, self.0.config.peer_bytes, &mut dropped);
        if queue.waiting.is_empty() {
            queue.first_expiry = None;
        }
        if frames == 0 {
            queue.backlog.end();
        }
        queue.writing_bytes = batch.len();
        queue.writing_frames = frames;
        if dropped.has_proposal {
            queue.drops = Drops::Continuing;
        }
        if dropped.frames > 0 {
            drop(queue);
            record_dropped(&dropped, FULL, recorder);
            self.count_losses(dropped.frames).dropped_full += dropped.frames;
        }
        Ok(frames)
    }

    /// Completes a write or a flush. The kernel nearly always accepts the bytes immediately.
    async fn complete<T>(&self, output: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut output = pin!(output);
        if let Some(result) = poll_immediate(&mut output).await {
            return result;
        }
        self.0.queue.lock().fall_behind();
        let mut stalled = pin!(sleep(STALL_TIME_MAX));
        loop {
            self.0.queue.lock().check_open()?;
            tokio::select! {
                biased;
                result = &mut output => {
                    // The other end reads, so the polls only wait behind other frames.
                    let mut queue = self.0.queue.lock();
                    queue.silence.restart();
                    if result.is_ok() && queue.backlog.persists() {
                        self.mark_saturated();
                    }
                    return result;
                }
                () = &mut stalled => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not read"));
                }
                () = self.0.wake.notified() => {}
            }
        }
    }

    async fn write<S: AsyncWrite + Unpin>(&self, stream: &mut S, batch: &[u8]) -> io::Result<()> {
        let mut left = batch;
        while !left.is_empty() {
            let taken = self.complete(stream.write(left)).await?;
            if taken == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            left = left.get(taken..).unwrap_or_default();
            self.0.queue.lock().writing_bytes = left.len();
            let mut counters = self.0.counters.lock();
            counters.writes += 1;
            counters.bytes_out += taken as u64;
        }
        let frames = std::mem::take(&mut self.0.queue.lock().writing_frames);
        self.0.counters.lock().frames_out += frames;
        self.0.batches.record(frames);
        self.complete(stream.flush()).await
    }

    fn connected(&self, identity: PeerIdentity, recorder: &Recorder) {
        let mut queue = self.0.queue.lock();
        queue.state = State::Connected(identity);
        queue.silence.restart();
        // The new connection would give an expired request a new lifetime.
        let has_expired = queue.first_expiry.is_some_and(|at| at < recorder.clock().steady());
        let dropped = has_expired.then(|| queue.take_frames());
        drop(queue);
        if let Some(dropped) = dropped {
            self.count_unconnected(&dropped, "its time is up", recorder);
        }
        self.0.counters.lock().connects += 1;
    }

    /// Counts the unfinished write as lost. Queued frames stay for the next connection.
    fn lost(&self) {
        let mut queue = self.0.queue.lock();
        queue.writing_bytes = 0;
        queue.backlog.end();
        let mut counters = self.count_losses(1);
        counters.disconnects += 1;
        counters.lost += std::mem::take(&mut queue.writing_frames);
    }

    /// Drops the queued messages, and new ones until the next attempt.
    fn back_off(&self, recorder: &Recorder) {
        let mut queue = self.0.queue.lock();
        queue.state = State::BackingOff;
        let dropped = queue.take_frames();
        drop(queue);
        self.count_unconnected(&dropped, "no connection", recorder);
    }

    fn count_unconnected(&self, dropped: &Dropped, why: &'static str, recorder: &Recorder) {
        record_dropped(dropped, why, recorder);
        self.count_losses(dropped.frames).dropped_unconnected += dropped.frames;
    }
}

/// Call it with the queue unlocked, because senders lock the recorder first and the queue second.
fn record_dropped(dropped: &Dropped, why: &'static str, recorder: &Recorder) {
    if !dropped.traces.is_empty() {
        recorder.record_dropped(&dropped.traces, why);
    }
}

impl Queue {
    /// Starts a connection attempt. Forgets the peer's clock offset, as the peer may have
    /// restarted.
    fn dial(&mut self) {
        self.state = State::Dialing;
        self.clock_ahead = None;
        self.waiting.fall_behind();
    }

    /// Keeps the queued and the following frames for the next connection.
    fn close(&mut self, why: &'static str) {
        self.state = State::Closing(why);
        self.clock_ahead = None;
    }

    fn fall_behind(&mut self) {
        self.waiting.fall_behind();
        self.backlog.persists();
    }

    fn check_open(&self) -> io::Result<()> {
        match self.state {
            State::Closing(why) => Err(io::Error::other(why)),
            State::Dialing | State::Connected(_) | State::BackingOff => Ok(()),
        }
    }

    fn take_frames(&mut self) -> Dropped {
        self.first_expiry = None;
        self.waiting.clear()
    }
}

/// Yields to the ready tasks and the tasks that they wake, so that their messages share one write.
async fn end_of_turn() {
    for _ in 0..TURNS {
        let mut yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}

/// Returns the exponential backoff, scaled to 50 to 100 % so that nodes do not redial in step. The
/// jitter depends only on the arguments, which keeps simulations deterministic.
fn pause(failures: u32, seed: u64) -> Duration {
    let doubled = 1u32.checked_shl(failures.saturating_sub(1).min(16)).unwrap_or(u32::MAX);
    let full = BACK_OFF_MIN.saturating_mul(doubled).min(BACK_OFF_MAX);
    let part = u32::try_from(splitmix::nth(seed, failures.into()) % 512).unwrap_or(0);
    full / 2 + full * part / 1024
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_base::common::clock::Clock;
    use simpledynamo_protocol::{
        command::Command,
        record::{Datum, Record, dedup::OpId},
    };

    #[test]
    fn an_expired_request_does_not_reach_a_new_connection() {
        let (peer, recorder) = (NodeId(2), Recorder::off(Clock::system()));
        let config = LinkConfig { peer, peer_bytes: 1 << 20 };
        let link = Link::new(config, Arc::default());
        let send = |lifetime| {
            let request = Request {
                op: OpId { router: NodeId(1), incarnation: 1, seq: 1 },
                attempt: 1,
                done_below: 1,
                record: false,
                key: "k".into(),
                command: Command::Get,
                timeout_ms: 1,
                expires: recorder.clock().steady() + lifetime,
            };
            link.send(&request.into(), 0, Origin::default(), &recorder).0
        };
        let connect = || {
            link.connected(PeerIdentity { id: peer, store: 1, incarnation: 1 }, &recorder);
            link.waiting()
        };
        assert_eq!(send(3_600_000), Sent::Queued);
        assert!(connect() > 0);
        while send(0) == Sent::TooLate {}
        let sent = recorder.clock().steady();
        while recorder.clock().steady() == sent {
            std::thread::yield_now();
        }
        assert_eq!(connect(), 0);
    }

    #[test]
    fn a_link_counts_only_its_own_losses() {
        let (counters, recorder) = (Arc::default(), Recorder::off(Clock::system()));
        let [dead, healthy] = [2, 3].map(NodeId).map(|peer| {
            let config = LinkConfig { peer, peer_bytes: 1 << 20 };
            Link::new(config, Arc::clone(&counters))
        });
        dead.lost();
        dead.back_off(&recorder);
        let message = simpledynamo_protocol::message::Missed {}.into();
        for link in [&dead, &healthy] {
            link.send(&message, 0, Origin::default(), &recorder);
        }
        assert_eq!((dead.losses(), healthy.losses()), (2, 0));
    }

    #[test]
    fn a_conditional_accept_expires_by_the_peers_clock() {
        let (peer, recorder) = (NodeId(2), Recorder::off(Clock::system()));
        let config = LinkConfig { peer, peer_bytes: 1 << 20 };
        let link = Link::new(config, Arc::default());
        let sent_expiry = || {
            let record =
                Record::new(Default::default(), Datum::Tombstone { at: 1 }, Default::default());
            let request = AcceptIf { key: "k".into(), base: None, record, expires: 5_000 };
            link.send(&request.into(), 0, Origin::default(), &recorder);
            let mut frames = BytesMut::new();
            link.take(&mut frames, &recorder).unwrap();
            codec::write_checksums(&mut frames);
            match codec::Decoder::new(1024).decode(&mut frames) {
                Ok(Some(codec::Decoded::Message(Message::AcceptIf(sent)))) => sent.expires,
                other => panic!("{other:?}"),
            }
        };
        let identity = PeerIdentity { id: peer, store: 1, incarnation: 1 };
        link.connected(identity, &recorder);
        assert_eq!((link.supports_conditional_accepts(), sent_expiry()), (false, 0));
        link.update_peer_clock(1, -2_000, true);
        assert_eq!((link.supports_conditional_accepts(), sent_expiry()), (true, 3_000));
    }

    #[test]
    fn backoff_grows_to_its_limit_with_jitter() {
        for seed in [0, 1, 5554 << 32 | 5556, u64::MAX] {
            for failures in 1..100 {
                let pause = pause(failures, seed);
                assert!(pause >= BACK_OFF_MIN / 2 && pause < BACK_OFF_MAX, "{pause:?}");
            }
            assert!(pause(1, seed) < BACK_OFF_MIN);
            assert!(pause(9, seed) >= BACK_OFF_MAX / 2);
        }
        assert_ne!(pause(9, 5554 << 32 | 5556), pause(9, 5556 << 32 | 5554));
        assert_eq!(pause(u32::MAX, 3), pause(u32::MAX, 3));
    }
}
