//! A stream that is either plain TCP or TLS.
//!
//! For an accepted connection, detection by the first byte and the handshake happen on first use,
//! so the accept loop never waits for a peer.

use super::{FIRST_BYTE, log_failed_handshake};
use std::{
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{Accept, TlsAcceptor, TlsStream};

pub enum MaybeTlsStream {
    Plain(TcpStream),
    /// A TLS stream, or a stream whose first byte has not yet shown whether it uses TLS.
    Encrypted(Box<Encrypted>),
}

pub enum Encrypted {
    /// The first byte will show whether the peer uses TLS.
    Unknown(TcpStream, TlsAcceptor),
    /// The handshake with this peer is in progress.
    Handshake(Accept<TcpStream>, Option<SocketAddr>),
    Open(TlsStream<TcpStream>),
    Failed,
}

impl Encrypted {
    fn handshake(stream: TcpStream, acceptor: &TlsAcceptor) -> Encrypted {
        let peer = stream.peer_addr().ok();
        Encrypted::Handshake(acceptor.accept(stream), peer)
    }
}

impl MaybeTlsStream {
    pub(super) fn either(stream: TcpStream, acceptor: TlsAcceptor) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::Unknown(stream, acceptor)))
    }

    pub(super) fn accepted(stream: TcpStream, acceptor: &TlsAcceptor) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::handshake(stream, acceptor)))
    }

    pub(super) fn encrypted(stream: TlsStream<TcpStream>) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::Open(stream)))
    }

    /// Drives detection and the handshake, then returns the usable stream.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Open<'_>>> {
        while let MaybeTlsStream::Encrypted(encrypted) = self {
            match &mut **encrypted {
                Encrypted::Open(_) => break,
                Encrypted::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                Encrypted::Unknown(stream, _) => {
                    let mut first = [0];
                    let mut seen = ReadBuf::new(&mut first);
                    ready!(stream.poll_peek(context, &mut seen))?;
                    let is_encrypted = seen.filled().first() == Some(&FIRST_BYTE);
                    let unknown = std::mem::replace(&mut **encrypted, Encrypted::Failed);
                    let Encrypted::Unknown(stream, acceptor) = unknown else { continue };
                    if is_encrypted {
                        **encrypted = Encrypted::handshake(stream, &acceptor);
                    } else {
                        *self = MaybeTlsStream::Plain(stream);
                    }
                }
                Encrypted::Handshake(accept, peer) => {
                    let result = ready!(Pin::new(accept).poll(context));
                    let result = result.inspect_err(|error| log_failed_handshake(*peer, error));
                    **encrypted = Encrypted::Failed;
                    **encrypted = Encrypted::Open(result?.into());
                }
            }
        }
        Poll::Ready(match self {
            MaybeTlsStream::Plain(stream) => Ok(Open::Plain(stream)),
            MaybeTlsStream::Encrypted(encrypted) => match &mut **encrypted {
                Encrypted::Open(stream) => Ok(Open::Encrypted(stream)),
                _ => Err(io::ErrorKind::NotConnected.into()),
            },
        })
    }
}

enum Open<'a> {
    Plain(&'a mut TcpStream),
    Encrypted(&'a mut TlsStream<TcpStream>),
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_open(context))? {
            Open::Plain(stream) => Pin::new(stream).poll_read(context, to),
            Open::Encrypted(stream) => Pin::new(stream).poll_read(context, to),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_open(context))? {
            Open::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Open::Encrypted(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.poll_open(context))? {
            Open::Plain(stream) => Pin::new(stream).poll_flush(context),
            Open::Encrypted(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.poll_open(context))? {
            Open::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Open::Encrypted(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
