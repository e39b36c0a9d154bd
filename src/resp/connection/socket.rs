//! Client socket: hides the difference between plain TCP and TLS.
//!
//! Reads and writes never block. The connection waits for readiness separately.

use crate::tls::{FIRST_BYTE, TlsPort, log_failed_handshake};
use rustls::ServerConnection;
use socket2::SockRef;
use std::{
    future::poll_fn,
    io::{self, Read, Write},
};
use tokio::{io::Interest, net::TcpStream};

/// The limit on rustls's buffers of outgoing plaintext and ciphertext.
const BUFFERED_BYTES: usize = 64 * 1024;

pub(super) struct Socket {
    stream: TcpStream,
    session: Option<Box<TlsSession>>,
}

struct TlsSession {
    tls: ServerConnection,
    /// Whether the last read filled its buffer, so that more plaintext may be pending.
    has_more: bool,
}

/// Adapts the nonblocking TCP stream to the `Read` and `Write` traits that rustls needs.
struct CiphertextIo<'a>(&'a TcpStream);

impl Read for CiphertextIo<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        read_plain(self.0, to)
    }
}

impl Write for CiphertextIo<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Socket {
    pub(super) fn plain(stream: TcpStream) -> Socket {
        Socket { stream, session: None }
    }

    /// Switches to TLS, unless the port also allows plaintext and the first byte is not a TLS
    /// handshake.
    pub(super) async fn start_tls(&mut self, acceptor: &TlsPort) -> io::Result<()> {
        if acceptor.plain {
            let mut first = [0];
            self.stream.peek(&mut first).await?;
            if first != [FIRST_BYTE] {
                return Ok(());
            }
        }
        let mut tls = ServerConnection::new(acceptor.config.clone()).map_err(io::Error::other)?;
        tls.set_buffer_limit(Some(BUFFERED_BYTES));
        self.session = Some(Box::new(TlsSession { tls, has_more: false }));
        Ok(())
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        match &self.session {
            Some(session) if session.has_more => Ok(()),
            _ => poll_fn(|cx| self.stream.poll_read_ready(cx)).await,
        }
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.stream.writable().await
    }

    /// Whether ciphertext is waiting to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.tls.wants_write())
    }

    /// Reads the available bytes. Returns 0 if the client has closed the connection.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return read_plain(&self.stream, buffer) };
        loop {
            session.has_more = false;
            match session.tls.reader().read(buffer) {
                Ok(count) => {
                    session.has_more = count == buffer.len();
                    return Ok(count);
                }
                // Many clients close without a TLS `close_notify`.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            session.tls.read_tls(&mut CiphertextIo(&self.stream))?;
            if let Err(error) = session.tls.process_new_packets() {
                // Best effort: send the TLS alert.
                let _ = session.tls.write_tls(&mut CiphertextIo(&self.stream));
                let error = io::Error::new(io::ErrorKind::InvalidData, error);
                if session.tls.is_handshaking() {
                    log_failed_handshake(self.stream.peer_addr().ok(), &error);
                }
                return Err(error);
            }
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.stream.try_write(bytes) };
        let taken = session.tls.writer().write(bytes)?;
        self.flush()?;
        if taken == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(taken)
    }

    /// Sends as much pending ciphertext as the kernel accepts.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(session) = &mut self.session else { return Ok(()) };
        while session.tls.wants_write() {
            match session.tls.write_tls(&mut CiphertextIo(&self.stream)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends the TLS `close_notify`, and returns the underlying stream.
    pub(super) fn end(mut self) -> TcpStream {
        if let Some(session) = &mut self.session {
            session.tls.send_close_notify();
            // Best effort: the connection closes in any case.
            let _ = self.flush();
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
