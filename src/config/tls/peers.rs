//! The encrypted network between nodes.

use super::{Dialer, MaybeTlsStream, TlsPort};
use simpledynamo_actors::{
    bridge::net::{Net, Tcp},
    settings::address::Host,
};
use std::{io, net::SocketAddr};
use tokio::net::TcpListener;

#[derive(Clone)]
pub struct EncryptedNet {
    acceptor: TlsPort,
    dialer: &'static Dialer,
}

pub fn peer_network(acceptor: &TlsPort, dialer: &'static Dialer) -> EncryptedNet {
    EncryptedNet { acceptor: acceptor.clone(), dialer }
}

impl Net for EncryptedNet {
    type Stream = MaybeTlsStream;
    type Listener = TcpListener;

    async fn bind(&self, at: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
        Tcp.bind(at).await
    }

    async fn accept(&self, listener: &mut TcpListener) -> io::Result<(MaybeTlsStream, SocketAddr)> {
        let (stream, from) = Tcp.accept(listener).await?;
        Ok((self.acceptor.accept(stream), from))
    }

    async fn connect(&self, to: SocketAddr, host: Host) -> io::Result<MaybeTlsStream> {
        match self.dialer.encrypt(Tcp.connect(to, host).await?, host).await {
            Err(_) if self.dialer.plain => Ok(MaybeTlsStream::Plain(Tcp.connect(to, host).await?)),
            other => other,
        }
    }
}
