//! A connection that may be encrypted. What was accepted decides that with its first byte, and shakes hands then: who
//! accepts waits for nobody.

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

/// A connection: bytes in order, both ways.
pub enum MaybeTlsStream {
    /// As TCP carries them.
    Plain(TcpStream),
    /// Encrypted, or about to be.
    Encrypted(Box<Encrypted>),
}

/// How far an encrypted connection is.
pub enum Encrypted {
    /// The first byte will tell whether it is one.
    Unknown(TcpStream, TlsAcceptor),
    /// The handshake with this peer is under way.
    Greeting(Accept<TcpStream>, Option<SocketAddr>),
    /// It is open.
    Open(TlsStream<TcpStream>),
    /// The handshake has failed.
    Failed,
}

impl Encrypted {
    fn greeting(stream: TcpStream, acceptor: &TlsAcceptor) -> Encrypted {
        let peer = stream.peer_addr().ok();
        Encrypted::Greeting(acceptor.accept(stream), peer)
    }
}

impl MaybeTlsStream {
    pub(super) fn either(stream: TcpStream, acceptor: TlsAcceptor) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::Unknown(stream, acceptor)))
    }

    pub(super) fn accepted(stream: TcpStream, acceptor: &TlsAcceptor) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::greeting(stream, acceptor)))
    }

    pub(super) fn encrypted(stream: TlsStream<TcpStream>) -> MaybeTlsStream {
        MaybeTlsStream::Encrypted(Box::new(Encrypted::Open(stream)))
    }

    /// The connection, once it is known whether it is encrypted, and the handshake is over.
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
                        **encrypted = Encrypted::greeting(stream, &acceptor);
                    } else {
                        *self = MaybeTlsStream::Plain(stream);
                    }
                }
                Encrypted::Greeting(accept, peer) => {
                    let greeted = ready!(Pin::new(accept).poll(context));
                    let greeted = greeted.inspect_err(|error| log_failed_handshake(*peer, error));
                    **encrypted = Encrypted::Failed;
                    **encrypted = Encrypted::Open(greeted?.into());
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

/// A connection that carries bytes.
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
