//! Client socket: hides the difference between plain TCP and TLS.
//!
//! Reads and writes never block. The connection waits for readiness separately.

use crate::state::READ_BYTES;
use bytes::BytesMut;
use simpledynamo_config::tls::{TlsPort, TlsSession};
use socket2::SockRef;
use std::{
    future::poll_fn,
    io::{self, Read},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::TcpStream,
};

/// How long, and for how many bytes, a closing connection is drained. Closing with unread input
/// makes the kernel send a reset, and the client would never see the final error.
const LINGER: (Duration, usize) = (Duration::from_millis(500), 1024 * 1024);

/// The byte stream of a connection: a [`Socket`], or a pipe in a simulation.
pub(crate) trait ClientTransport {
    /// Switches to TLS, unless the port also allows plaintext and the first byte is not a TLS
    /// handshake.
    async fn start_tls(&mut self, acceptor: &TlsPort) -> io::Result<()>;

    async fn readable(&self) -> io::Result<()>;

    async fn writable(&self) -> io::Result<()>;

    /// Whether ciphertext is waiting to be sent.
    fn has_unsent(&self) -> bool;

    /// Reads the available bytes. Returns 0 if the client has closed the connection.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize>;

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Sends as much pending ciphertext as the kernel accepts.
    fn flush(&mut self) -> io::Result<()>;

    /// Shuts down the sending side, and discards what the client still sends.
    async fn linger(self);
}

pub(super) struct Socket {
    stream: TcpStream,
    session: Option<Box<TlsSession>>,
}

impl Socket {
    pub(super) fn plain(stream: TcpStream) -> Socket {
        Socket { stream, session: None }
    }
}

impl ClientTransport for Socket {
    async fn start_tls(&mut self, acceptor: &TlsPort) -> io::Result<()> {
        self.session = acceptor.start_session(&self.stream).await?;
        Ok(())
    }

    async fn readable(&self) -> io::Result<()> {
        match &self.session {
            Some(session) if session.has_more() => Ok(()),
            _ => poll_fn(|cx| self.stream.poll_read_ready(cx)).await,
        }
    }

    async fn writable(&self) -> io::Result<()> {
        self.stream.writable().await
    }

    fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.has_unsent())
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => session.read(&self.stream, buffer, read_plain),
            None => read_plain(&self.stream, buffer),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => session.write(&self.stream, bytes),
            None => self.stream.try_write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.session.as_mut().map_or(Ok(()), |session| session.flush(&self.stream))
    }

    async fn linger(self) {
        let (time, max) = LINGER;
        let Socket { mut stream, mut session } = self;
        if let Some(session) = &mut session {
            session.close(&stream);
        }
        let read = async {
            let _ = stream.shutdown().await;
            let mut input = BytesMut::with_capacity(READ_BYTES);
            let mut left = max;
            while let Ok(count @ 1..) = stream.read_buf(&mut input).await {
                left = left.saturating_sub(count);
                if left == 0 {
                    return;
                }
                input.clear();
            }
        };
        // Best effort: the connection is dropped in any case.
        let _ = tokio::time::timeout(time, read).await;
    }
}

/// Reads from the socket once. After a short read the socket is empty, so tokio is told
/// `WouldBlock`. That clears its readiness flag, and saves a system call that would find nothing.
fn read_plain(stream: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let mut outcome = Err(io::ErrorKind::WouldBlock.into());
    let _ = stream.try_io(Interest::READABLE, || {
        outcome = (&*SockRef::from(stream)).read(buffer);
        match &outcome {
            Ok(count) if *count == buffer.len() => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        }
    });
    outcome
}
