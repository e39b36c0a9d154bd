//! Client socket: hides the difference between plain TCP and TLS.
//!
//! Reads and writes never block. The connection waits for readiness separately.

use crate::tls::{TlsPort, TlsSession};
use socket2::SockRef;
use std::{
    future::poll_fn,
    io::{self, Read},
};
use tokio::{io::Interest, net::TcpStream};

pub(super) struct Socket {
    stream: TcpStream,
    session: Option<Box<TlsSession>>,
}

impl Socket {
    pub(super) fn plain(stream: TcpStream) -> Socket {
        Socket { stream, session: None }
    }

    /// Switches to TLS, unless the port also allows plaintext and the first byte is not a TLS
    /// handshake.
    pub(super) async fn start_tls(&mut self, acceptor: &TlsPort) -> io::Result<()> {
        self.session = acceptor.start_session(&self.stream).await?;
        Ok(())
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        match &self.session {
            Some(session) if session.has_more() => Ok(()),
            _ => poll_fn(|cx| self.stream.poll_read_ready(cx)).await,
        }
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.stream.writable().await
    }

    /// Whether ciphertext is waiting to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.has_unsent())
    }

    /// Reads the available bytes. Returns 0 if the client has closed the connection.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => session.read(&self.stream, buffer, read_plain),
            None => read_plain(&self.stream, buffer),
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => session.write(&self.stream, bytes),
            None => self.stream.try_write(bytes),
        }
    }

    /// Sends as much pending ciphertext as the kernel accepts.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.session.as_mut().map_or(Ok(()), |session| session.flush(&self.stream))
    }

    /// Sends the TLS `close_notify`, and returns the underlying stream.
    pub(super) fn end(mut self) -> TcpStream {
        if let Some(session) = &mut self.session {
            session.close(&self.stream);
        }
        self.stream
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
