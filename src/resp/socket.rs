//! A client's socket: the one place of the client protocol that knows whether it is encrypted.
//!
//! Nothing here waits. Bytes are read and written as far as they are there or fit, and the connection waits for the
//! socket to become ready.

use crate::tls::{FIRST_BYTE, TlsPort, log_failed_handshake};
use rustls::ServerConnection;
use socket2::SockRef;
use std::{
    future::poll_fn,
    io::{self, Read, Write},
};
use tokio::{io::Interest, net::TcpStream};

/// Plain bytes that may wait to be encrypted, and encrypted ones that may wait to be sent.
const BUFFERED_BYTES: usize = 64 * 1024;

/// The connection with one client.
pub(super) struct Socket {
    stream: TcpStream,
    session: Option<Box<TlsSession>>,
}

struct TlsSession {
    tls: ServerConnection,
    /// The last read has filled its buffer, and the session may have more.
    has_more: bool,
}

/// The encrypted bytes of a session, as far as the system has or takes them.
struct EncryptedBytes<'a>(&'a TcpStream);

impl Read for EncryptedBytes<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        read_plain(self.0, to)
    }
}

impl Write for EncryptedBytes<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Socket {
    /// A connection that is not encrypted.
    pub(super) fn plain(stream: TcpStream) -> Socket {
        Socket { stream, session: None }
    }

    /// Becomes an encrypted one where the port encrypts, unless the first byte tells otherwise and that is allowed.
    pub(super) async fn encrypt(&mut self, acceptor: &TlsPort) -> io::Result<()> {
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

    /// Ends when there may be something to read.
    pub(super) async fn readable(&self) -> io::Result<()> {
        match &self.session {
            Some(session) if session.has_more => Ok(()),
            _ => poll_fn(|cx| self.stream.poll_read_ready(cx)).await,
        }
    }

    /// Ends when the system takes bytes.
    pub(super) async fn writable(&self) -> io::Result<()> {
        self.stream.writable().await
    }

    /// Whether encrypted bytes wait to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.tls.wants_write())
    }

    /// Reads what is there. 0 bytes: the client has ended the connection.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return read_plain(&self.stream, buffer) };
        loop {
            session.has_more = false;
            match session.tls.reader().read(buffer) {
                Ok(count) => {
                    session.has_more = count == buffer.len();
                    return Ok(count);
                }
                // It ended without a word of farewell, as many clients do.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            session.tls.read_tls(&mut EncryptedBytes(&self.stream))?;
            if let Err(error) = session.tls.process_new_packets() {
                // Best effort: the client is told why.
                let _ = session.tls.write_tls(&mut EncryptedBytes(&self.stream));
                let error = io::Error::new(io::ErrorKind::InvalidData, error);
                if session.tls.is_handshaking() {
                    log_failed_handshake(self.stream.peer_addr().ok(), &error);
                }
                return Err(error);
            }
        }
    }

    /// Writes as much as there is room for.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.stream.try_write(bytes) };
        let taken = session.tls.writer().write(bytes)?;
        self.flush()?;
        if taken == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(taken)
    }

    /// Sends encrypted bytes, as many as the system takes.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(session) = &mut self.session else { return Ok(()) };
        while session.tls.wants_write() {
            match session.tls.write_tls(&mut EncryptedBytes(&self.stream)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Says farewell. What comes after it is of no interest.
    pub(super) fn end(mut self) -> TcpStream {
        if let Some(session) = &mut self.session {
            session.tls.send_close_notify();
            // Best effort: the connection ends in any case.
            let _ = self.flush();
        }
        self.stream
    }
}

/// Reads once. A read that does not fill the buffer has emptied the socket. The runtime is told
/// so by "would block": it then waits for more without another call that finds nothing.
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
