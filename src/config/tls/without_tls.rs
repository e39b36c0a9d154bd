//! The replacement for the module `tls` in a build without that Cargo feature.
//!
//! Loading any TLS settings fails, and the types that would hold them have no values. A connection
//! that is configured for TLS therefore cannot fall back to plaintext.

pub mod files;

pub use files::TlsFiles;

use simpledynamo_actors::{
    bridge::net::Tcp,
    settings::address::{Address, Host},
};
use std::{
    io,
    path::Path,
    pin::Pin,
    task::{Context, Poll},
    time::SystemTime,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

const REFUSAL: &str = "TLS is not available: this program was built without the Cargo feature \
                       `tls` of simpledynamo";

pub type Dialer = NoTls;
pub type TlsPort = NoTls;
pub type TlsPorts = NoTlsPorts;
pub type MaybeTlsStream = PlainStream;
pub type TlsSession = NoTls;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoTls {}

impl NoTls {
    pub fn load(_: &TlsFiles) -> Result<Dialer, String> {
        Err(REFUSAL.to_owned())
    }

    pub fn for_other_servers(
        _: Option<&Path>,
        _: Option<(&Path, &Path)>,
    ) -> Result<Dialer, String> {
        Err(REFUSAL.to_owned())
    }

    pub async fn encrypt_for(&self, _: TcpStream, _: &str) -> io::Result<PlainStream> {
        match *self {}
    }

    pub fn expiry(&self) -> (SystemTime, Option<String>) {
        match *self {}
    }

    pub fn accept(&self, _: TcpStream) -> PlainStream {
        match *self {}
    }

    pub async fn start_session(&self, _: &TcpStream) -> io::Result<Option<Box<NoTls>>> {
        match *self {}
    }

    pub fn has_more(&self) -> bool {
        match *self {}
    }

    pub fn has_unsent(&self) -> bool {
        match *self {}
    }

    pub fn read<F>(&self, _: &TcpStream, _: &mut [u8], _: F) -> io::Result<usize> {
        match *self {}
    }

    pub fn write(&self, _: &TcpStream, _: &[u8]) -> io::Result<usize> {
        match *self {}
    }

    pub fn flush(&self, _: &TcpStream) -> io::Result<()> {
        match *self {}
    }

    pub fn close(&self, _: &TcpStream) {
        match *self {}
    }
}

pub struct NoTlsPorts {
    pub clients: NoTls,
    pub peers: NoTls,
    pub http: NoTls,
}

impl NoTlsPorts {
    pub fn load(_: &TlsFiles) -> Result<TlsPorts, String> {
        Err(REFUSAL.to_owned())
    }
}

pub fn peer_network(acceptor: &TlsPort, _: &Dialer) -> Tcp {
    match *acceptor {}
}

pub fn check_files(_: &TlsFiles, _: &[Vec<Host>]) -> Result<Vec<String>, String> {
    Err(REFUSAL.to_owned())
}

pub mod authority {
    use super::{Host, Path, REFUSAL, io};

    pub fn create(_: &Path, _: &[Host]) -> io::Result<()> {
        Err(io::Error::other(REFUSAL))
    }

    pub fn sign(_: &Path, _: &Path, _: &[Host]) -> Result<(), String> {
        Err(REFUSAL.to_owned())
    }
}

pub async fn connect(_: Option<&Dialer>, address: Address) -> io::Result<PlainStream> {
    Ok(PlainStream::Plain(TcpStream::connect(&*address.look_up().await?).await?))
}

pub async fn connect_as(_: Option<&Dialer>, address: Address, _: Host) -> io::Result<PlainStream> {
    connect(None, address).await
}

pub enum PlainStream {
    Plain(TcpStream),
}

impl PlainStream {
    fn tcp(self: Pin<&mut Self>) -> Pin<&mut TcpStream> {
        let PlainStream::Plain(stream) = self.get_mut();
        Pin::new(stream)
    }
}

impl AsyncRead for PlainStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.tcp().poll_read(context, to)
    }
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.tcp().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp().poll_shutdown(context)
    }
}
