//! Where a node is reached: a machine and a port. A machine has an IP address, or a name that whoever connects looks up.
//!
//! Names are for machines whose IP addresses change, as those of containers do.
//!
//! Caveat: each name that a process reads stays in its memory. A process reads the names of its ring.

use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    fmt, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};
use tokio::net::lookup_host;

/// Characters of a name, and of a part between two dots.
const NAME_CHARS_MAX: usize = 253;
const LABEL_CHARS_MAX: usize = 63;

/// All names that were read.
static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// By its IP address.
    Ip(IpAddr),
    /// By its name, in lower case.
    Name(&'static str),
}

impl Host {
    /// Reads an IP address or a name. `localhost` is 127.0.0.1 on every machine.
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
        // Digits at the end would be an IP address, and this is none.
        let last = name.rsplit('.').next().unwrap_or_default();
        let is_name = name.len() <= NAME_CHARS_MAX
            && name.split('.').all(is_label)
            && !last.chars().all(|it| it.is_ascii_digit());
        is_name.then(|| Host::Name(kept(&name)))
    }
}

/// The one copy of this name that stays.
fn kept(name: &str) -> &'static str {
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

/// A machine and a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The machine.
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
    /// Reads `IP:port`, `[IPv6]:port` or `name:port`.
    #[must_use]
    pub fn read(text: &str) -> Option<Address> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Some(address.into());
        }
        let (host, port) = text.rsplit_once(':')?;
        // An IPv6 address without brackets would lose its last part.
        let host = Host::read(host).filter(|host| !matches!(host, Host::Ip(IpAddr::V6(_))))?;
        Some(Address { host, port: port.parse().ok()? })
    }

    /// Where its own node listens: a machine with a name does so at all its IPv4 addresses, and need not look itself up.
    #[must_use]
    pub fn listened(self) -> SocketAddr {
        let ip = match self.host {
            Host::Ip(ip) => ip,
            Host::Name(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, self.port)
    }

    /// Only processes of the same machine can connect to it.
    #[must_use]
    pub fn is_loopback(self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.to_canonical().is_loopback())
    }

    /// It stands for all addresses of a machine, and nobody can connect to it.
    #[must_use]
    pub fn is_unspecified(self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.is_unspecified())
    }

    /// The IP addresses of the machine; a name has at least one.
    ///
    /// # Errors
    /// The name is not known.
    pub async fn look_up(self) -> io::Result<Vec<SocketAddr>> {
        let name = match self.host {
            Host::Ip(ip) => return Ok(vec![SocketAddr::new(ip, self.port)]),
            Host::Name(name) => name,
        };
        let unknown = |why: String| {
            io::Error::new(io::ErrorKind::NotFound, format!("{name} cannot be looked up: {why}"))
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
    fn addresses_are_read_as_people_type_them() {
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
    fn a_name_is_kept_once() {
        let (Some(Host::Name(one)), Some(Host::Name(other))) =
            (Host::read("Once.example"), Host::read("once.EXAMPLE"))
        else {
            panic!("they are names")
        };
        assert!(std::ptr::eq(one, other));
    }
}
