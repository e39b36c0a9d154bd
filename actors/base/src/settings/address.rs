//! Network addresses: a host and a port. A host is an IP address, or a DNS name that is resolved
//! when connecting, as containers need.
//!
//! Caveat: parsed names are interned and never freed. A process parses only the names of its
//! cluster.

use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    fmt, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};
use tokio::net::lookup_host;

/// DNS limits on the length of a name and of one label.
const NAME_CHARS_MAX: usize = 253;
const LABEL_CHARS_MAX: usize = 63;

static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// An IP address or a DNS name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A DNS name, in lowercase.
    Name(&'static str),
}

impl Host {
    /// Parses an IP address or a name. `localhost` is always 127.0.0.1.
    #[must_use]
    pub fn read(text: &str) -> Option<Host> {
        if text == "localhost" {
            return Some(Host::Ip(Ipv4Addr::LOCALHOST.into()));
        }
        if let Ok(ip) = text.parse() {
            return Some(Host::Ip(ip));
        }
        let name = text.to_ascii_lowercase();
        let is_label = |label: &str| {
            let is_part = |it: char| it.is_ascii_alphanumeric() || it == '-' || it == '_';
            let length = 1..=LABEL_CHARS_MAX;
            length.contains(&label.len())
                && label.chars().all(is_part)
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        // A numeric last label means a malformed IP address.
        let last = name.rsplit('.').next().unwrap_or_default();
        let is_name = name.len() <= NAME_CHARS_MAX
            && name.split('.').all(is_label)
            && !last.chars().all(|it| it.is_ascii_digit());
        is_name.then(|| Host::Name(intern(&name)))
    }
}

fn intern(name: &str) -> &'static str {
    let mut names = NAMES.lock();
    if let Some(known) = names.get(name) {
        return known;
    }
    let known: &'static str = Box::leak(name.into());
    names.insert(known);
    known
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Ip(ip) => ip.fmt(f),
            Host::Name(name) => name.fmt(f),
        }
    }
}

/// A host and a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port.
    pub port: u16,
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address { host: Host::Ip(address.ip()), port: address.port() }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Host::Ip(ip) => SocketAddr::new(ip, self.port).fmt(f),
            Host::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

impl Address {
    /// Parses `IP:port`, `[IPv6]:port` or `name:port`.
    #[must_use]
    pub fn read(text: &str) -> Option<Address> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Some(address.into());
        }
        let (host, port) = text.rsplit_once(':')?;
        // Reject IPv6 without brackets, whose last group would be mistaken for the port.
        let host = Host::read(host).filter(|host| !matches!(host, Host::Ip(IpAddr::V6(_))))?;
        Some(Address { host, port: port.parse().ok()? })
    }

    /// Returns the address to bind. For a DNS name that is `0.0.0.0`, so a node need not resolve
    /// its own name. A node then also listens on all IPv6 addresses.
    #[must_use]
    pub fn listen_address(self) -> SocketAddr {
        let ip = match self.host {
            Host::Ip(ip) => ip,
            Host::Name(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, self.port)
    }

    /// Whether only processes on the same host can connect to it.
    #[must_use]
    pub fn is_loopback(self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.to_canonical().is_loopback())
    }

    /// Whether this is a wildcard address such as `0.0.0.0`, which peers cannot dial.
    #[must_use]
    pub fn is_unspecified(self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.is_unspecified())
    }

    /// Resolves the host to at least one socket address.
    ///
    /// # Errors
    /// If the name cannot be resolved.
    pub async fn look_up(self) -> io::Result<Vec<SocketAddr>> {
        let name = match self.host {
            Host::Ip(ip) => return Ok(vec![SocketAddr::new(ip, self.port)]),
            Host::Name(name) => name,
        };
        let unknown = |why: String| {
            io::Error::new(io::ErrorKind::NotFound, format!("cannot resolve {name}: {why}"))
        };
        let found = lookup_host((name, self.port)).await;
        let found: Vec<_> = found.map_err(|error| unknown(error.to_string()))?.collect();
        if found.is_empty() { Err(unknown("it has no address".to_owned())) } else { Ok(found) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> Option<String> {
        Address::read(text).map(|address| address.to_string())
    }

    #[test]
    fn addresses_are_parsed_and_normalized() {
        let read = [
            ("10.0.0.1:80", "10.0.0.1:80"),
            ("[::1]:80", "[::1]:80"),
            ("localhost:80", "127.0.0.1:80"),
            ("Node-1.Example.org:80", "node-1.example.org:80"),
            ("db_1:65535", "db_1:65535"),
        ];
        for (typed, expected) in read {
            assert_eq!(shown(typed).as_deref(), Some(expected));
        }
        let long = format!("{}:1", "a".repeat(64));
        let wrong = [
            "",
            ":",
            "a",
            "a:",
            ":1",
            "a:65536",
            "a:-1",
            "10.0.0.256:1",
            "10.0.0:1",
            "1:1",
            "::1:80",
            "a..b:1",
            "-a:1",
            "a-:1",
            "a b:1",
            "a/b:1",
            "ä:1",
            "a:1:2",
            &long,
        ];
        for typed in wrong {
            assert_eq!(shown(typed), None, "{typed}");
        }
    }

    #[test]
    fn names_are_interned() {
        let (Some(Host::Name(one)), Some(Host::Name(other))) =
            (Host::read("Once.example"), Host::read("once.EXAMPLE"))
        else {
            panic!("both are names")
        };
        assert!(std::ptr::eq(one, other));
    }
}
