//! Socket ends: the addresses that tell a client on this host from others.

use std::net::SocketAddr;

/// The addresses of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub struct SocketEnds {
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

impl SocketEnds {
    /// A connection to one of the host's own addresses has that address as its source.
    pub(super) fn are_on_one_host(self) -> bool {
        let peer = self.peer.ip().to_canonical();
        peer.is_loopback() || peer == self.local.ip().to_canonical()
    }
}
