//! A listener that keeps the number of open connections bounded.
//!
//! Browsers, proxies and scrapers keep connections open between requests. So a connection that comes when all
//! places are taken gets the place of an idle one: of those that wait for no answer, the one that has been
//! silent the longest is closed. Its client connects again when it has the next question. Where every
//! connection waits for an answer, the new one waits until one of them has it.
//!
//! Caveat: an unfinished request counts as idle after [`REQUEST_TIME`], and so does a request without an answer.

use crate::tls::{MaybeTlsStream, TlsPort};
use axum::serve::Listener;
use futures::task::AtomicWaker;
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

/// From the last byte of a request to the first of its answer: more than a node takes that answers at all.
const REQUEST_TIME: Duration = Duration::from_secs(5);

/// Accepts connections and makes room for them.
pub(super) struct Door {
    listener: TcpListener,
    acceptor: Option<TlsPort>,
    most: usize,
    accepted: u64,
    places: Arc<Places>,
}

/// The open connections, by the order in which they came.
#[derive(Default)]
struct Places {
    taken: Mutex<BTreeMap<u64, Place>>,
    /// A place is free, or a connection has become idle.
    changed: Notify,
}

struct Place {
    /// The client has sent something and has no answer yet.
    asks: bool,
    /// When a byte last went either way.
    heard: Instant,
    end: Arc<End>,
}

/// How a connection is told to end.
#[derive(Default)]
struct End {
    told: AtomicBool,
    reader: AtomicWaker,
}

impl Door {
    /// Connections are encrypted where there is an `acceptor`.
    pub(super) fn new(listener: TcpListener, acceptor: Option<TlsPort>, most: usize) -> Door {
        Door { listener, acceptor, most, accepted: 0, places: Arc::default() }
    }

    /// Waits until there is a place, and takes it.
    async fn place(&mut self) -> (u64, Arc<End>) {
        while !self.places.make_room(self.most) {
            // The sleep finds requests that have become too old.
            tokio::select! {
                () = self.places.changed.notified() => {}
                () = sleep(REQUEST_TIME) => {}
            }
        }
        self.accepted += 1;
        let end = Arc::new(End::default());
        let place = Place { asks: false, heard: Instant::now(), end: Arc::clone(&end) };
        self.places.taken().insert(self.accepted, place);
        (self.accepted, end)
    }
}

impl Places {
    fn taken(&self) -> MutexGuard<'_, BTreeMap<u64, Place>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether one more may come in; closes an idle connection for it if need be.
    fn make_room(&self, most: usize) -> bool {
        let mut taken = self.taken();
        if taken.len() < most {
            return true;
        }
        let idle = taken.iter().filter(|(_, place)| place.is_idle());
        let longest = idle.min_by_key(|(_, place)| place.heard).map(|(number, _)| *number);
        let Some(place) = longest.and_then(|number| taken.remove(&number)) else { return false };
        place.end.told.store(true, Ordering::Release);
        place.end.reader.wake();
        true
    }

    /// A byte went to or came from the client of this connection.
    fn heard(&self, number: u64, asks: bool) {
        if let Some(place) = self.taken().get_mut(&number) {
            (place.asks, place.heard) = (asks, Instant::now());
        }
        if !asks {
            self.changed.notify_one();
        }
    }
}

impl Place {
    fn is_idle(&self) -> bool {
        !self.asks || self.heard.elapsed() >= REQUEST_TIME
    }
}

impl Listener for Door {
    type Io = Visitor;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Visitor, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let stream = match &self.acceptor {
            Some(acceptor) => acceptor.accept(stream),
            None => MaybeTlsStream::Plain(stream),
        };
        let (number, end) = self.place().await;
        (Visitor { stream, number, end, places: Arc::clone(&self.places) }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection and the place it takes.
pub(super) struct Visitor {
    stream: MaybeTlsStream,
    number: u64,
    end: Arc<End>,
    places: Arc<Places>,
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.places.taken().remove(&self.number);
        self.places.changed.notify_one();
    }
}

impl AsyncRead for Visitor {
    /// A connection that is to end reads as one that its client has closed.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.end.reader.register(context.waker());
        if self.end.told.load(Ordering::Acquire) {
            return Poll::Ready(Ok(()));
        }
        let before = to.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, to);
        if to.filled().len() > before {
            self.places.heard(self.number, true);
        }
        read
    }
}

impl AsyncWrite for Visitor {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if matches!(written, Poll::Ready(Ok(1..))) {
            self.places.heard(self.number, false);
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

    /// A client that has asked, and the connection as the server has it.
    async fn asks(door: &mut Door) -> (TcpStream, Visitor) {
        let mut client = TcpStream::connect(door.local_addr().unwrap()).await.unwrap();
        let (mut visitor, _) = door.accept().await;
        client.write_all(b"?").await.unwrap();
        assert_eq!(visitor.read_u8().await.unwrap(), b'?');
        (client, visitor)
    }

    #[tokio::test]
    async fn who_waits_for_an_answer_keeps_its_place_and_who_has_it_gives_way() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut door = Door::new(listener, None, 2);
        let (_first, mut answered) = asks(&mut door).await;
        let (_second, mut unanswered) = asks(&mut door).await;
        let _third = TcpStream::connect(door.local_addr().unwrap()).await.unwrap();
        let _admitted = {
            let mut accept = std::pin::pin!(door.accept());
            assert!((&mut accept).now_or_never().is_none());
            tokio::select! {
                biased;
                _ = &mut accept => panic!("both wait for their answers"),
                () = async { answered.write_all(b"!").await.unwrap() } => {}
            }
            accept.await
        };
        assert_eq!(answered.read(&mut [0]).await.unwrap(), 0, "it is told to end");
        assert!(unanswered.read(&mut [0]).now_or_never().is_none(), "it goes on");
        assert_eq!(door.places.taken().len(), 2);
    }
}
