//! The server side of a TLS connection on a nonblocking socket, for the client port.

use super::{FIRST_BYTE, TlsPort, log_failed_handshake};
use rustls::ServerConnection;
use std::io::{self, Read, Write};
use tokio::net::TcpStream;

/// The limit on rustls's buffers of outgoing plaintext and ciphertext.
const BUFFERED_BYTES: usize = 64 * 1024;

pub struct TlsSession {
    tls: ServerConnection,
    has_more: bool,
}

/// Adapts a function that reads or writes the socket to the traits that rustls needs.
struct CiphertextIo<F>(F);

impl<F: FnMut(&mut [u8]) -> io::Result<usize>> Read for CiphertextIo<F> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0(to)
    }
}

impl<F: FnMut(&[u8]) -> io::Result<usize>> Write for CiphertextIo<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TlsPort {
    /// Starts a session. Returns `None` if the port also allows plaintext and the first byte is not
    /// a TLS handshake.
    pub async fn start_session(&self, stream: &TcpStream) -> io::Result<Option<Box<TlsSession>>> {
        if self.plain {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first != [FIRST_BYTE] {
                return Ok(None);
            }
        }
        let mut tls = ServerConnection::new(self.config.clone()).map_err(io::Error::other)?;
        tls.set_buffer_limit(Some(BUFFERED_BYTES));
        Ok(Some(Box::new(TlsSession { tls, has_more: false })))
    }
}

impl TlsSession {
    /// Whether the last read filled its buffer, so that more plaintext may be pending.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Whether ciphertext is waiting to be sent.
    pub fn has_unsent(&self) -> bool {
        self.tls.wants_write()
    }

    /// Reads the available plaintext, and gets ciphertext with `receive`. Returns 0 if the client
    /// has closed the connection.
    pub fn read(
        &mut self,
        stream: &TcpStream,
        buffer: &mut [u8],
        receive: impl Fn(&TcpStream, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            self.has_more = false;
            match self.tls.reader().read(buffer) {
                Ok(count) => {
                    self.has_more = count == buffer.len();
                    return Ok(count);
                }
                // Many clients close without a TLS `close_notify`.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            self.tls.read_tls(&mut CiphertextIo(|to: &mut [u8]| receive(stream, to)))?;
            if let Err(error) = self.tls.process_new_packets() {
                // Best effort: send the TLS alert.
                let _ = self.send(stream);
                let error = io::Error::new(io::ErrorKind::InvalidData, error);
                if self.tls.is_handshaking() {
                    log_failed_handshake(stream.peer_addr().ok(), &error);
                }
                return Err(error);
            }
        }
    }

    pub fn write(&mut self, stream: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        let taken = self.tls.writer().write(bytes)?;
        self.flush(stream)?;
        if taken == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(taken)
    }

    /// Sends as much pending ciphertext as the kernel accepts.
    pub fn flush(&mut self, stream: &TcpStream) -> io::Result<()> {
        while self.tls.wants_write() {
            match self.send(stream) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends the TLS `close_notify`.
    pub fn close(&mut self, stream: &TcpStream) {
        self.tls.send_close_notify();
        // Best effort: the connection closes in any case.
        let _ = self.flush(stream);
    }

    fn send(&mut self, stream: &TcpStream) -> io::Result<usize> {
        self.tls.write_tls(&mut CiphertextIo(|bytes: &[u8]| stream.try_write(bytes)))
    }
}
