//! Peer listener: accepts and authenticates connections, and delivers their messages.
//!
//! One task accepts, and one task per connection decodes and calls [`Inbound::deliver`]. Messages
//! are ordered within a connection, but not across connections.
//!
//! **One connection per peer.** Connections are ordered by (incarnation, connection number). A
//! larger pair replaces the active connection, whose unread messages are dropped. A smaller or
//! equal pair is refused. A peer with a new store restarts its counters, so across stores the later
//! connection wins. An old incarnation cannot be replayed, because it would have to answer a fresh
//! challenge.
//!
//! **Dial-back.** A new incarnation must also answer at the peer's configured address
//! (`super::dial_back`) before it can replace a connection.
//!
//! **Unauthenticated connections** cost a task and a small buffer for at most
//! [`HANDSHAKE_TIME_MAX`](super::handshake::HANDSHAKE_TIME_MAX). Beyond [`UNAUTHENTICATED_MAX`] the
//! oldest is closed.
//!
//! A closed connection is counted and logged, but does not affect the peer's liveness.

use super::{
    Counters, Inbound, Links, PeerIdentity,
    codec::{CodecError, Decoded, Decoder},
    dial_back::{DialBack, Dialer},
    handshake::{self, HandshakeError, IDENTIFY_ONLY, with_timeout},
    hello::{Authenticated, Credentials, Hello, RING_HAS_CHANGED, Refusal, VERSION_MAX},
    link::{CONNECTION_LOG_BURST, NO_DEADLINE},
    net::Net,
    release_check,
    saturation::Backlog,
};
use crate::flow::Recorder;
use bytes::BytesMut;
use parking_lot::Mutex;
use simpledynamo_base::common::{log_limit::LogLimiter, open_files::UNAUTHENTICATED_MAX};
use simpledynamo_protocol::{
    message::Message,
    node::{incarnation::PeerRecollection, release::ReleaseVerdict},
    ring::NodeId,
    time::WallMillis,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::Notify,
    task::AbortHandle,
};

/// Buffer space for each read: hundreds of typical messages.
const READ_BYTES: usize = 64 * 1024;
/// The capacity in bytes that an empty buffer may keep.
const IDLE_CAPACITY_MAX: usize = 1024 * 1024;
/// Pause after a failed accept. The process is out of file descriptors, and an immediate retry
/// would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const SUPERSEDED: &str = "superseded by a newer one";

#[derive(Clone)]
pub(super) struct PeerListener(Rc<Shared>);

struct Shared {
    credentials: Rc<Credentials>,
    dial_back: Rc<DialBack>,
    frame_bytes: usize,
    request_lifetime: Duration,
    inbound: Rc<dyn Inbound>,
    links: Links,
    counters: Arc<Mutex<Counters>>,
    recorder: Recorder,
    active: RefCell<ActiveConnections>,
    open: RefCell<OpenConnections>,
    refusals: LogLimiter,
    bad_hellos: LogLimiter,
    failures: LogLimiter,
    logs: RefCell<BTreeMap<NodeId, Rc<ConnectionLogs>>>,
}

struct ConnectionLogs {
    connected: LogLimiter,
    ended: LogLimiter,
}

impl Default for ConnectionLogs {
    fn default() -> ConnectionLogs {
        ConnectionLogs {
            connected: LogLimiter::of(CONNECTION_LOG_BURST),
            ended: LogLimiter::of(CONNECTION_LOG_BURST),
        }
    }
}

/// Connection tasks by their order of arrival.
#[derive(Default)]
struct OpenConnections {
    count: u64,
    tasks: BTreeMap<u64, AbortHandle>,
    unauthenticated: BTreeSet<u64>,
}

impl PeerListener {
    pub(super) fn new(
        credentials: Rc<Credentials>,
        dial_back: Rc<DialBack>,
        (frame_bytes, request_lifetime): (usize, Duration),
        inbound: Rc<dyn Inbound>,
        links: Links,
        counters: Arc<Mutex<Counters>>,
        recorder: Recorder,
    ) -> PeerListener {
        PeerListener(Rc::new(Shared {
            credentials,
            dial_back,
            frame_bytes,
            request_lifetime,
            inbound,
            links,
            counters,
            recorder,
            active: RefCell::default(),
            open: RefCell::default(),
            refusals: LogLimiter::default(),
            bad_hellos: LogLimiter::default(),
            failures: LogLimiter::default(),
            logs: RefCell::default(),
        }))
    }

    pub(super) async fn run<N: Net>(self, net: N, mut listener: N::Listener) {
        loop {
            match net.accept(&mut listener).await {
                Ok((stream, from)) => self.open(&net, stream, from),
                Err(error) => {
                    self.0.failures.warn(|| format!("cannot accept peers: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    pub(super) fn close(&self) {
        // Release the borrow first: an aborted task's guard borrows `open` too.
        let tasks = std::mem::take(&mut self.0.open.borrow_mut().tasks);
        tasks.into_values().for_each(|task| task.abort());
    }

    /// Closes the connection of a node that has left the ring.
    pub(super) fn disconnect(&self, peer: NodeId) {
        if let Some(active) = self.0.active.borrow_mut().0.remove(&peer) {
            active.close.notify_one();
        }
    }

    fn open<N: Net>(&self, net: &N, stream: N::Stream, from: SocketAddr) {
        self.evict_unauthenticated();
        let mut open = self.0.open.borrow_mut();
        open.count += 1;
        let number = open.count;
        open.unauthenticated.insert(number);
        let guard = ConnectionGuard { listener: self.clone(), number };
        let task = tokio::task::spawn_local(guard.serve(net.clone(), stream, from));
        open.tasks.insert(number, task.abort_handle());
    }

    fn evict_unauthenticated(&self) {
        let mut open = self.0.open.borrow_mut();
        if open.unauthenticated.len() < UNAUTHENTICATED_MAX {
            return;
        }
        let oldest = open.unauthenticated.pop_first();
        let task = oldest.and_then(|oldest| open.tasks.remove(&oldest));
        drop(open);
        if let Some(task) = task {
            task.abort();
        }
        self.0.counters.lock().crowded_out += 1;
        self.0.bad_hellos.warn(|| {
            format!(
                "more than {UNAUTHENTICATED_MAX} unauthenticated connections: closed the oldest"
            )
        });
    }

    /// Runs the handshake and makes this the peer's active connection. Returns `None` if the peer
    /// only announces its founding id.
    async fn admit<N: Net>(
        &self,
        net: &N,
        stream: &mut N::Stream,
        dialed: SocketAddr,
    ) -> Result<Option<Admitted>, HandshakeError> {
        let shared = &self.0;
        let mut verified = Ok(());
        let mut dialer = None;
        let mut lacks_map = false;
        let remembers = async |hello: &Hello| {
            let Hello { from, store, incarnation, connection, .. } = *hello;
            if !shared.dial_back.knows(from) {
                // A single node decides its ring's first change, so it cannot have missed that map.
                lacks_map =
                    connection & RING_HAS_CHANGED != 0 && shared.inbound.ring().has_sole_founder();
                return lacks_map.then(Default::default);
            }
            let peer = PeerIdentity { id: from, store, incarnation };
            if connection != IDENTIFY_ONLY {
                let past = shared.inbound.past(from, store);
                let is_known = past.incarnation != 0 && !past.replaced;
                let dials = Dialer { peer, from: dialed, is_known, has_proved: false };
                dialer = Some(dials);
                verified = shared.dial_back.check(net, dials).await;
            }
            // Only a verified dialer is told what this node remembers about the peer. An impostor
            // would mistake the real peer's history for its own.
            let is_verified = connection != IDENTIFY_ONLY && verified.is_ok();
            let past = if is_verified {
                shared.inbound.past(from, store)
            } else {
                PeerRecollection::default()
            };
            Some((past, shared.inbound.claim(peer)))
        };
        let Authenticated { peer, connection, version, claims } =
            handshake::accept_hello(stream, &shared.credentials, remembers).await?;
        if lacks_map {
            shared.inbound.lacks_ring_map(peer.id);
            return handshake::refuse(stream, Refusal::UnknownNode).await;
        }
        if connection == IDENTIFY_ONLY {
            let dialer = Dialer { peer, from: dialed, is_known: false, has_proved: true };
            verified = shared.dial_back.check(net, dialer).await;
        }
        if let Err(error) = verified {
            let _ = handshake::refuse::<_, ()>(stream, Refusal::UnknownNode).await;
            return Err(error);
        }
        if let Err(refusal) = shared.inbound.check_claims(peer, claims) {
            return handshake::refuse(stream, refusal).await;
        }
        if connection == IDENTIFY_ONLY {
            return handshake::welcome(stream).await.map(|()| None);
        }
        if let Some(incarnation) = shared.inbound.newer_incarnation(peer) {
            return handshake::refuse(stream, Refusal::Stale { incarnation, connection: 0 }).await;
        }
        if let ReleaseVerdict::Refuse(why) = release_check::verdict(&*shared.inbound, peer, version)
        {
            // The peer logs this as a request to upgrade it.
            let sent = Refusal::Version { min: VERSION_MAX, max: VERSION_MAX };
            let _ = handshake::refuse::<_, ()>(stream, sent).await;
            return Err(HandshakeError::Release(why));
        }
        let taken = shared.active.borrow_mut().take(peer, connection);
        let current = match taken {
            Ok(Registered { close, superseded }) => {
                shared.counters.lock().superseded += u64::from(superseded);
                close
            }
            Err(refusal) => return handshake::refuse(stream, refusal).await,
        };
        // The incarnation must be recorded durably before any of its messages is delivered.
        shared.inbound.admitted(peer);
        if let Some(dialer) = dialer {
            shared.dial_back.follow(net, dialer);
        }
        // The peer may send from the next line on, even if this process is paused meanwhile.
        let since = shared.recorder.clock().steady();
        handshake::welcome(stream).await?;
        let held = tokio::select! {
            biased;
            () = current.notified() => return Err(io::Error::other(SUPERSEDED).into()),
            held = release_check::hold_back(stream, &*shared.inbound, peer, version) => held?,
        };
        Ok(Some(Admitted { peer, close: current, since, held }))
    }

    fn log_rejection(&self, from: SocketAddr, error: &HandshakeError) {
        match error {
            HandshakeError::Refused(_)
            | HandshakeError::Refusing(_)
            | HandshakeError::Release(_)
            | HandshakeError::Elsewhere { .. }
            | HandshakeError::DialBackFailed { .. } => {
                self.0.counters.lock().refused += 1;
                self.0.refusals.warn(|| format!("peer connection from {from}: {error}"));
            }
            // The peer gave up first, for example while this process was paused.
            HandshakeError::Io(_) => log::debug!("peer connection from {from}: {error}"),
            HandshakeError::TooSlow
            | HandshakeError::ForeignProtocol(_)
            | HandshakeError::TooLong(_)
            | HandshakeError::Unreadable => {
                self.0.counters.lock().unauthenticated += 1;
                self.0.bad_hellos.warn(|| format!("closed a connection from {from}: {error}"));
            }
        }
    }

    /// Delivers the peer's messages until the connection ends.
    async fn read<S: AsyncRead + Unpin>(
        &self,
        mut stream: S,
        Admitted { peer, close, since, held }: Admitted,
    ) -> io::Result<()> {
        let decoder = Decoder::new(self.0.frame_bytes);
        let mut received = held;
        let lifetime = self.0.request_lifetime.as_millis();
        let lifetime = u64::try_from(lifetime).unwrap_or(u64::MAX);
        let first_deadline = since.saturating_add(lifetime);
        let mut backlog = Backlog::default();
        let mut superseded = std::pin::pin!(close.notified());
        let receive = |received: &mut BytesMut, read: usize| {
            self.0.recorder.turn();
            self.0.counters.lock().bytes_in += read as u64;
            self.0.inbound.heard(peer.id);
            self.deliver(&decoder, received, peer, first_deadline).map_err(|error| {
                self.0.counters.lock().damaged += 1;
                io::Error::new(io::ErrorKind::InvalidData, error)
            })
        };
        if let held @ 1.. = received.len() {
            receive(&mut received, held)?;
        }
        loop {
            if received.is_empty() && received.capacity() > IDLE_CAPACITY_MAX {
                received = BytesMut::new();
            }
            received.reserve(READ_BYTES);
            let read = tokio::select! {
                biased;
                () = &mut superseded => return Err(io::Error::other(SUPERSEDED)),
                read = stream.read_buf(&mut received) => match read {
                    // TLS reports a missing close_notify as an error, but frames delimit
                    // themselves.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                    read => read?,
                },
            };
            if read == 0 {
                return Ok(());
            }
            receive(&mut received, read)?;
            if received.is_empty() {
                backlog.end();
            } else if backlog.persists()
                && let Some(link) = self.0.links.0.read().get(&peer.id)
            {
                link.mark_saturated();
            }
        }
    }

    /// Delivers all complete frames. A request has no deadline if the peer sent it before it knew
    /// this node's clock. Such a request gets `first_deadline`.
    fn deliver(
        &self,
        decoder: &Decoder,
        received: &mut BytesMut,
        peer: PeerIdentity,
        first_deadline: WallMillis,
    ) -> Result<(), CodecError> {
        loop {
            let before = received.len();
            let Some(decoded) = decoder.decode(received)? else { return Ok(()) };
            let (mut message, trace, epoch) = match decoded {
                Decoded::Message(message) => (message, None, 0),
                Decoded::Traced(message, trace) => (message, Some(trace), 0),
                Decoded::Stamped(message, trace, epoch) => (message, trace, epoch),
                Decoded::Unknown(_) => {
                    self.0.counters.lock().unknown_tags += 1;
                    continue;
                }
            };
            if let Message::Request(request) = &mut message
                && request.expires == NO_DEADLINE
            {
                request.expires = first_deadline;
            }
            // Unlock the counters before delivery: the receiver may send, which locks them too.
            self.0.counters.lock().frames_in += 1;
            let PeerIdentity { id, incarnation, .. } = peer;
            let bytes = before - received.len();
            let cause = self.0.recorder.received(id, incarnation, &message, trace, bytes);
            self.0.inbound.deliver(id, message, epoch, cause);
        }
    }
}

struct Admitted {
    peer: PeerIdentity,
    /// Notified when a newer connection of the peer replaces this one.
    close: Rc<Notify>,
    /// A time of the steady clock before which the peer has sent no message.
    since: WallMillis,
    /// The bytes that have arrived during the release check.
    held: BytesMut,
}

/// Removes a connection from [`OpenConnections`] when its task ends.
struct ConnectionGuard {
    listener: PeerListener,
    number: u64,
}

impl ConnectionGuard {
    async fn serve<N: Net>(self, net: N, mut stream: N::Stream, from: SocketAddr) {
        let listener = &self.listener;
        let admitted = with_timeout(listener.admit(&net, &mut stream, from)).await;
        listener.0.open.borrow_mut().unauthenticated.remove(&self.number);
        let admitted = match admitted {
            Ok(Some(admitted)) => admitted,
            Ok(None) => return,
            Err(error) => return listener.log_rejection(from, &error),
        };
        let peer = admitted.peer;
        listener.0.counters.lock().accepts += 1;
        let lines = Rc::clone(listener.0.logs.borrow_mut().entry(peer.id).or_default());
        lines.connected.info(|| format!("node {} connected from {from}", peer.id));
        listener.0.inbound.met(peer);
        let end = listener.read(stream, admitted).await;
        let end = end.map_or_else(|error| error.to_string(), |()| "the peer closed it".to_owned());
        lines.ended.info(|| format!("connection from node {} ended: {end}", peer.id));
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut open = self.listener.0.open.borrow_mut();
        open.tasks.remove(&self.number);
        open.unauthenticated.remove(&self.number);
    }
}

#[derive(Default)]
struct ActiveConnections(BTreeMap<NodeId, ActiveConnection>);

struct ActiveConnection {
    peer: PeerIdentity,
    connection: u64,
    close: Rc<Notify>,
}

#[derive(Debug)]
struct Registered {
    close: Rc<Notify>,
    superseded: bool,
}

impl ActiveConnections {
    /// Makes this the peer's active connection and closes the previous one. The entry outlives its
    /// connection, so that older connections are still refused.
    fn take(&mut self, peer: PeerIdentity, connection: u64) -> Result<Registered, Refusal> {
        let old = self.0.get(&peer.id);
        if let Some(old) = old.filter(|old| old.peer.store == peer.store) {
            let (incarnation, latest) = (old.peer.incarnation, old.connection);
            if (peer.incarnation, connection) <= (incarnation, latest) {
                return Err(Refusal::Stale { incarnation, connection: latest });
            }
        }
        let close = Rc::new(Notify::new());
        let current = ActiveConnection { peer, connection, close: close.clone() };
        let old = self.0.insert(peer.id, current);
        // The old connection is still open if its reader task holds a second reference to `close`.
        let superseded = old.as_ref().is_some_and(|old| Rc::strong_count(&old.close) > 1);
        if let Some(old) = old {
            old.close.notify_one();
        }
        Ok(Registered { close, superseded })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn peer(store: u64, incarnation: u64) -> PeerIdentity {
        PeerIdentity { id: NodeId(1), store, incarnation }
    }

    #[test]
    fn newer_connection_closes_the_older() {
        let mut active = ActiveConnections::default();
        let first = active.take(peer(1, 3), 1).unwrap();
        assert!(!first.superseded);
        assert!(first.close.notified().now_or_never().is_none());
        let second = active.take(peer(1, 3), 2).unwrap();
        assert!(second.superseded);
        assert!(first.close.notified().now_or_never().is_some());
        drop(second);
        let restarted = active.take(peer(1, 4), 1).unwrap();
        assert!(!restarted.superseded, "the previous connection had ended");
    }

    #[test]
    fn older_or_equal_connection_is_refused_even_after_the_newer_ended() {
        let mut active = ActiveConnections::default();
        drop(active.take(peer(1, 3), 5).unwrap());
        for (incarnation, connection) in [(3, 5), (3, 4), (2, 9), (0, 0)] {
            let refused = active.take(peer(1, incarnation), connection).unwrap_err();
            assert_eq!(refused, Refusal::Stale { incarnation: 3, connection: 5 });
        }
        assert!(active.take(peer(1, 3), 6).is_ok());
    }

    #[test]
    fn a_new_store_restarts_the_connection_numbers() {
        let mut active = ActiveConnections::default();
        let before = active.take(peer(1, 30), 5).unwrap();
        assert!(active.take(peer(2, 1), 1).is_ok());
        assert!(before.close.notified().now_or_never().is_some());
        assert!(active.take(peer(2, 1), 1).is_err());
    }
}
