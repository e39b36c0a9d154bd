//! Network abstraction: tokio TCP in production, a simulated network in tests.
//!
//! The type parameter is needed only to listen, dial and start a node. Other code uses
//! [`super::BridgeHandle`].

use simpledynamo_base::{
    common::open_files::with_reserve,
    platform,
    settings::address::{Address, Host},
};
use socket2::{SockRef, TcpKeepalive};
use std::{
    future::{Future, poll_fn},
    io,
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
};

/// How long TCP may take to connect. It allows a round trip of 1 s, and is short because the kernel
/// doubles its pauses between attempts, which would delay the end of a partition.
const CONNECT_TIME_MAX: Duration = Duration::from_millis(1_500);

/// Limits the time in which a transport connects, before TLS and the handshake.
pub async fn connect_in_time<T>(connect: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(CONNECT_TIME_MAX, connect).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// How long sent bytes may stay unacknowledged before the connection is closed
/// (`TCP_USER_TIMEOUT`). The kernel's default is 15 minutes, with up to two minutes between
/// retransmissions. After a partition, a new connection recovers much sooner.
pub const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(3);

/// The most bytes that wait in the kernel for their first transmission (`TCP_NOTSENT_LOWAT`). The
/// rest waits in the link's queue, which limits its delay.
pub const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Idle time before TCP keepalive probes start, as in Redis. A host that has vanished is detected
/// after twice this time.
pub const KEEPALIVE: Duration = Duration::from_mins(5);

/// Enables TCP keepalive. Accepted connections inherit it from the listening socket.
pub fn keep_alive<'a>(socket: impl Into<SockRef<'a>>) -> io::Result<()> {
    const PROBES: u32 = 3;
    let often = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / PROBES);
    socket.into().set_tcp_keepalive(&often.with_retries(PROBES))
}

/// The listen backlog, capped by `net.core.somaxconn`. With the 128 of `TcpListener::bind`, a burst
/// of a few hundred clients loses SYN packets, and those clients wait a second to retransmit.
const BACKLOG: u32 = 4_096;

/// Returns the address to [`listen`] on. A name may resolve to either IP version, so it gets a
/// dual-stack socket unless the kernel lacks IPv6.
#[must_use]
pub fn bind_address(address: Address) -> SocketAddr {
    match address.host {
        Host::Name(_) if TcpSocket::new_v6().is_ok() => {
            (Ipv6Addr::UNSPECIFIED, address.port).into()
        }
        _ => address.listen_address(),
    }
}

fn socket_for(address: SocketAddr) -> io::Result<TcpSocket> {
    with_reserve(if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 })
}

/// Accepts a connection even if only reserved descriptors are free. The caller must limit its
/// connections.
pub async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    poll_fn(|context| with_reserve(|| listener.poll_accept(context))).await
}

/// `[::]` includes IPv4, whatever the system's default is.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket_for(address)?;
    if address.is_ipv6() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    keep_alive(&socket)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Converts an IPv4-mapped address, as a dual-stack socket reports it, to IPv4.
#[must_use]
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

pub trait Net: Clone + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + 'static;
    type Listener: 'static;

    /// Whether frames are sent in batches. A simulated network needs single frames for its faults.
    const BATCHES: bool = true;

    /// Listens at `at`, and returns the bound address. With port 0 the system picks a port.
    fn bind(
        &self,
        at: SocketAddr,
    ) -> impl Future<Output = io::Result<(Self::Listener, SocketAddr)>>;

    fn accept(
        &self,
        listener: &mut Self::Listener,
    ) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>>;

    /// Dials `to`. With TLS, the other end's certificate must be valid for `host`.
    fn connect(&self, to: SocketAddr, host: Host)
    -> impl Future<Output = io::Result<Self::Stream>>;

    /// Resolves an address to at least one socket address.
    fn look_up(&self, address: Address) -> impl Future<Output = io::Result<Vec<SocketAddr>>> {
        address.look_up()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Net for Tcp {
    type Stream = TcpStream;
    type Listener = TcpListener;

    async fn bind(&self, at: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
        let listener = listen(at)?;
        let at = listener.local_addr()?;
        Ok((listener, at))
    }

    async fn accept(&self, listener: &mut TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, from) = accept(listener).await?;
        // A handshake packet would otherwise wait a round trip behind the session tickets of TLS.
        // This fails only for a broken connection, which the first read reports.
        stream.set_nodelay(true).ok();
        Ok((stream, canonical(from)))
    }

    async fn connect(&self, to: SocketAddr, _: Host) -> io::Result<TcpStream> {
        let stream = connect_in_time(socket_for(to)?.connect(to)).await?;
        // The link already batches frames, so the kernel must not delay them.
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        platform::limit_unacknowledged_time(&SockRef::from(&stream), UNACKNOWLEDGED_TIME_MAX)?;
        // A sandbox may lack the option. The link then works with a longer queue in the kernel.
        platform::limit_unsent_bytes(&SockRef::from(&stream), UNSENT_BYTES_MAX).ok();
        Ok(stream)
    }
}
