//! Peer address resolution: configured addresses, DNS names, and peers that have moved.
//!
//! A name is resolved before the first connection attempt, and again after a failure. While DNS
//! does not answer, the last result is used.
//!
//! A peer has **moved** if it answers on another host and not at its configured address
//! ([`super::dial_back`]). Both addresses are then tried, so the operator can correct the
//! configuration files later.
//!
//! The ring map may have another address than the configuration. The configured one is tried first.
//! Once an address has answered, the other is tried only after it has failed for several seconds.
//!
//! Caveat: a ring that has never changed does not store a move. After a restart this node learns it
//! again when the peer dials.

use super::net::Net;
use simpledynamo_base::settings::{
    Peer,
    address::{Address, Host},
};
use simpledynamo_protocol::ring::NodeId;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{Instant, timeout},
};

/// How long a connection attempt waits for DNS. It is part of the handshake timeout.
const LOOK_UP_TIME: Duration = Duration::from_millis(400);
const LOOK_UP_EVERY: Duration = Duration::from_secs(1);
/// The failed attempts in a row after which an address that has answered before is given up.
const FAILURES_BEFORE_SWITCH: usize = 100;

#[derive(Default)]
pub(super) struct PeerAddresses(RefCell<BTreeMap<NodeId, PeerLocation>>);

struct PeerLocation {
    /// The address that is being tried.
    address: Address,
    /// The peer's addresses in this node's configuration, and in the ring map.
    configured: Option<Address>,
    announced: Option<Address>,
    /// The last DNS result.
    found: Vec<SocketAddr>,
    /// The last DNS error.
    why: String,
    resolved_at: Option<Instant>,
    /// A lookup is in flight. Each lookup blocks a thread, so only one runs at a time.
    is_resolving: bool,
    /// The name is unresolved, or a connection attempt has failed since the last lookup.
    is_stale: bool,
    /// The host that the peer has moved to.
    moved: Option<IpAddr>,
    /// Failed attempts. Each failure advances to the next address.
    failures: usize,
    /// The value of `failures` when the address last answered.
    answered_at: Option<usize>,
}

impl PeerLocation {
    fn new(address: Address) -> PeerLocation {
        PeerLocation {
            address,
            configured: None,
            announced: None,
            found: Vec::new(),
            why: "DNS has not answered yet".to_owned(),
            resolved_at: None,
            is_resolving: false,
            is_stale: true,
            moved: None,
            failures: 0,
            answered_at: None,
        }
    }

    /// Continues with another address.
    fn switch_to(&mut self, address: Address) {
        if self.address != address {
            let PeerLocation { configured, announced, .. } = *self;
            *self = PeerLocation { configured, announced, ..PeerLocation::new(address) };
        }
    }

    fn needs_lookup(&self) -> bool {
        matches!(self.address.host, Host::Name(_))
            && self.is_stale
            && !self.is_resolving
            && self.resolved_at.is_none_or(|at| at.elapsed() >= LOOK_UP_EVERY)
    }

    /// The candidate addresses, with the host that the peer has moved to first.
    fn sockets(&self) -> Vec<(SocketAddr, Host)> {
        let port = self.address.port;
        let configured = match self.address.host {
            Host::Ip(ip) => vec![SocketAddr::new(ip, port)],
            Host::Name(_) => self.found.clone(),
        };
        let moved = self.moved.map(|ip| SocketAddr::new(ip, port));
        moved.into_iter().chain(configured).map(|socket| (socket, self.address.host)).collect()
    }
}

impl PeerAddresses {
    /// Adds a peer, or updates its address from the ring map. Returns whether the peer is new.
    pub(super) fn add(
        &self,
        peer: NodeId,
        configured: Option<Address>,
        announced: Option<Address>,
    ) -> bool {
        let mut addresses = self.0.borrow_mut();
        if let Some(location) = addresses.get_mut(&peer) {
            location.announced = announced;
            if let Some(address) = announced.filter(|_| location.configured.is_none()) {
                location.switch_to(address);
            }
            return false;
        }
        let Some(address) = configured.or(announced) else { return false };
        addresses
            .insert(peer, PeerLocation { configured, announced, ..PeerLocation::new(address) });
        true
    }

    pub(super) fn remove(&self, peer: NodeId) {
        self.0.borrow_mut().remove(&peer);
    }

    pub(super) fn renew(&self, peers: &[Peer]) {
        let mut addresses = self.0.borrow_mut();
        for peer in peers {
            if let Some(location) = addresses.get_mut(&peer.id)
                && location.configured.replace(peer.address) != Some(peer.address)
            {
                location.switch_to(peer.address);
            }
        }
    }

    pub(super) fn address(&self, peer: NodeId) -> Option<Address> {
        self.0.borrow().get(&peer).map(|location| location.address)
    }

    /// Formats the peer's addresses for the log.
    pub(super) fn name(&self, peer: NodeId) -> String {
        let addresses = self.0.borrow();
        let Some(PeerLocation { address, moved, .. }) = addresses.get(&peer) else {
            return String::new();
        };
        let moved = moved
            .map_or_else(String::new, |ip| format!(" or {}", SocketAddr::new(ip, address.port)));
        format!("{address}{moved}")
    }

    /// Returns the address for the next connection attempt, and the host name to verify there.
    pub(super) async fn next<N: Net>(
        self: &Rc<Self>,
        net: &N,
        peer: NodeId,
    ) -> io::Result<(SocketAddr, Host)> {
        let needs_lookup = self.0.borrow().get(&peer).is_some_and(PeerLocation::needs_lookup);
        if needs_lookup {
            let (addresses, net) = (self.clone(), net.clone());
            // The lookup runs in its own task, so that a DNS answer after the timeout still serves
            // the next connection attempt.
            let looking = spawn_local(async move { addresses.look_up(&net, peer).await });
            let _ = timeout(LOOK_UP_TIME, looking).await;
        }
        let addresses = self.0.borrow();
        let location = addresses.get(&peer).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let sockets = location.sockets();
        let next = location.failures.checked_rem(sockets.len()).and_then(|at| sockets.get(at));
        next.copied().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, location.why.clone()))
    }

    async fn look_up<N: Net>(&self, net: &N, peer: NodeId) {
        let Some(address) = self.address(peer) else { return };
        if let Some(location) = self.0.borrow_mut().get_mut(&peer) {
            (location.resolved_at, location.is_resolving) = (Some(Instant::now()), true);
        }
        let found = net.look_up(address).await;
        let mut addresses = self.0.borrow_mut();
        let Some(location) =
            addresses.get_mut(&peer).filter(|location| location.address == address)
        else {
            return;
        };
        location.is_resolving = false;
        match found {
            Ok(mut found) => {
                // DNS may rotate the order. Sorting also puts IPv4 first, which is where peers
                // listen.
                found.sort_unstable();
                location.is_stale = false;
                if location.found != found {
                    (location.found, location.moved, location.failures) = (found, None, 0);
                }
            }
            Err(error) => location.why = error.to_string(),
        }
    }

    pub(super) fn answered(&self, peer: NodeId) {
        if let Some(location) = self.0.borrow_mut().get_mut(&peer) {
            location.answered_at = Some(location.failures);
        }
    }

    pub(super) fn failed(&self, peer: NodeId) {
        if let Some(location) = self.0.borrow_mut().get_mut(&peer) {
            location.is_stale = true;
            location.failures += 1;
            let mut known = location.configured.into_iter().chain(location.announced);
            let other = known.find(|address| *address != location.address);
            let limit = location
                .answered_at
                .map_or(location.sockets().len(), |at| at + FAILURES_BEFORE_SWITCH);
            if let Some(other) = other.filter(|_| location.failures >= limit) {
                location.switch_to(other);
            }
        }
    }

    /// If `ip` is not one of the peer's addresses, returns where the peer would listen after moving
    /// there. The host name stays, because the peer keeps its certificate.
    pub(super) fn elsewhere(&self, peer: NodeId, ip: IpAddr) -> Option<(SocketAddr, Host)> {
        let addresses = self.0.borrow();
        let location = addresses.get(&peer)?;
        let ip = ip.to_canonical();
        let is_known =
            location.sockets().iter().any(|(socket, _)| socket.ip().to_canonical() == ip);
        let Address { host, port } = location.address;
        (!is_known).then(|| (SocketAddr::new(ip, port), host))
    }

    /// Remembers that the peer has answered at `ip`.
    pub(super) fn moved(&self, peer: NodeId, ip: IpAddr) {
        if let Some(location) = self.0.borrow_mut().get_mut(&peer) {
            (location.moved, location.failures) = (Some(ip), 0);
        }
    }
}
