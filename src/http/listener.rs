//! A listener with a limit on open connections.
//!
//! Browsers, proxies and scrapers keep connections open between requests. At the limit, a new
//! connection evicts the one that has been idle longest, whose client reconnects when needed. If no
//! connection is idle, the new one waits.
//!
//! A connection with an incomplete or unanswered request counts as idle after [`REQUEST_TIMEOUT`].

use crate::tls::{MaybeTlsStream, TlsPort};
use axum::serve::Listener;
use futures::task::AtomicWaker;
use simpledynamo_actors::bridge::net;
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    sync::Notify,
    time::{Instant, sleep},
};

/// How long an unanswered request protects its connection from eviction. The server starts every
/// response within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an error, which would otherwise repeat at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct BoundedListener {
    listener: TcpListener,
    acceptor: Option<TlsPort>,
    limit: usize,
    accepted: u64,
    slots: Arc<ConnectionSlots>,
}

/// The open connections, keyed by accept order.
#[derive(Default)]
struct ConnectionSlots {
    taken: Mutex<BTreeMap<u64, ConnectionSlot>>,
    /// Signaled when a connection closes or becomes idle.
    changed: Notify,
}

struct ConnectionSlot {
    /// The client has sent bytes since the last response bytes.
    in_request: bool,
    /// When a byte was last read or written.
    last_active: Instant,
    eviction: Arc<Eviction>,
}

/// Tells a connection that it was evicted.
#[derive(Default)]
struct Eviction {
    evicted: AtomicBool,
    reader: AtomicWaker,
}

impl BoundedListener {
    pub(super) fn new(
        listener: TcpListener,
        acceptor: Option<TlsPort>,
        limit: usize,
    ) -> BoundedListener {
        BoundedListener { listener, acceptor, limit, accepted: 0, slots: Arc::default() }
    }

    /// Waits for a free slot and takes it.
    async fn slot(&mut self) -> (u64, Arc<Eviction>) {
        while !self.slots.free_slot(self.limit) {
            // Also wake periodically, because a request that times out sends no notification.
            tokio::select! {
                () = self.slots.changed.notified() => {}
                () = sleep(REQUEST_TIMEOUT) => {}
            }
        }
        self.accepted += 1;
        let eviction = Arc::new(Eviction::default());
        let slot = ConnectionSlot {
            in_request: false,
            last_active: Instant::now(),
            eviction: Arc::clone(&eviction),
        };
        self.slots.taken().insert(self.accepted, slot);
        (self.accepted, eviction)
    }
}

impl ConnectionSlots {
    fn taken(&self) -> MutexGuard<'_, BTreeMap<u64, ConnectionSlot>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts the longest-idle connection if `limit` is reached. Returns whether a slot is free.
    fn free_slot(&self, limit: usize) -> bool {
        let mut taken = self.taken();
        if taken.len() < limit {
            return true;
        }
        let idle = taken.iter().filter(|(_, slot)| slot.is_idle());
        let longest = idle.min_by_key(|(_, slot)| slot.last_active).map(|(number, _)| *number);
        let Some(slot) = longest.and_then(|number| taken.remove(&number)) else { return false };
        slot.eviction.evicted.store(true, Ordering::Release);
        slot.eviction.reader.wake();
        true
    }

    /// Marks a connection as active now. `in_request` is true after a read, false after a write.
    fn touch(&self, number: u64, in_request: bool) {
        if let Some(slot) = self.taken().get_mut(&number) {
            (slot.in_request, slot.last_active) = (in_request, Instant::now());
        }
        if !in_request {
            self.changed.notify_one();
        }
    }
}

impl ConnectionSlot {
    fn is_idle(&self) -> bool {
        !self.in_request || self.last_active.elapsed() >= REQUEST_TIMEOUT
    }
}

impl Listener for BoundedListener {
    type Io = TrackedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TrackedStream, SocketAddr) {
        // A liveness probe must not fail because the program has used up its descriptors.
        let (stream, address) = loop {
            match net::accept(&self.listener).await {
                Ok(accepted) => break accepted,
                Err(_) => sleep(ACCEPT_PAUSE).await,
            }
        };
        let stream = match &self.acceptor {
            Some(acceptor) => acceptor.accept(stream),
            None => MaybeTlsStream::Plain(stream),
        };
        let (number, eviction) = self.slot().await;
        (TrackedStream { stream, number, eviction, slots: Arc::clone(&self.slots) }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that holds a slot.
pub(super) struct TrackedStream {
    stream: MaybeTlsStream,
    number: u64,
    eviction: Arc<Eviction>,
    slots: Arc<ConnectionSlots>,
}

impl Drop for TrackedStream {
    fn drop(&mut self) {
        self.slots.taken().remove(&self.number);
        self.slots.changed.notify_one();
    }
}

impl AsyncRead for TrackedStream {
    /// An evicted connection reads as end of stream.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.eviction.reader.register(context.waker());
        if self.eviction.evicted.load(Ordering::Acquire) {
            return Poll::Ready(Ok(()));
        }
        let before = to.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, to);
        if to.filled().len() > before {
            self.slots.touch(self.number, true);
        }
        read
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if matches!(written, Poll::Ready(Ok(1..))) {
            self.slots.touch(self.number, false);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    /// Connects a client that has sent a request. Returns both ends.
    async fn connect_with_request(bounded: &mut BoundedListener) -> (TcpStream, TrackedStream) {
        let mut client = TcpStream::connect(bounded.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = bounded.accept().await;
        client.write_all(b"?").await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), b'?');
        (client, stream)
    }

    #[tokio::test]
    async fn idle_connection_is_evicted_and_busy_one_is_kept() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut bounded = BoundedListener::new(listener, None, 2);
        let (_first, mut answered) = connect_with_request(&mut bounded).await;
        let (_second, mut unanswered) = connect_with_request(&mut bounded).await;
        let _third = TcpStream::connect(bounded.local_addr().unwrap()).await.unwrap();
        let _admitted = {
            let mut accept = std::pin::pin!(bounded.accept());
            assert!((&mut accept).now_or_never().is_none());
            tokio::select! {
                biased;
                _ = &mut accept => panic!("both connections await a response"),
                () = async { answered.write_all(b"!").await.unwrap() } => {}
            }
            accept.await
        };
        assert_eq!(answered.read(&mut [0]).await.unwrap(), 0, "the idle connection is evicted");
        assert!(unanswered.read(&mut [0]).now_or_never().is_none(), "the busy one stays open");
        assert_eq!(bounded.slots.taken().len(), 2);
    }
}
