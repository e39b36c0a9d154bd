//! Resolution of the addresses on the command line.

use std::{
    io,
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    time::Duration,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Resolves `HOST:PORT` once, so that no lookup delays a reconnect during the run.
pub fn resolve(text: &str) -> io::Result<SocketAddr> {
    let addresses: Vec<_> = text.to_socket_addrs()?.collect();
    choose(&addresses).ok_or_else(|| io::Error::other("the host name has no address"))
}

/// Prefers an address that accepts connections, because `localhost` also has an IPv6 address, on
/// which few servers listen.
fn choose(addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let accepts = |it: &&SocketAddr| TcpStream::connect_timeout(it, CONNECT_TIMEOUT).is_ok();
    match addresses {
        [only] => Some(*only),
        _ => addresses.iter().find(accepts).or(addresses.first()).copied(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn a_name_with_two_addresses_yields_the_one_that_listens() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // A bound socket that does not listen refuses connections, and keeps its port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = socket.local_addr().unwrap();
        assert_eq!(choose(&[closed, open]), Some(open));
        assert_eq!(choose(&[closed, closed]), Some(closed));
        assert_eq!(choose(&[]), None);
    }
}
