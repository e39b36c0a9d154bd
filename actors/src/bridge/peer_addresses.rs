//! Where the peers are.
//!
//! A peer is at the address that this node's configuration has for it. A name is looked up before the first attempt to
//! connect, and again after one that failed. While a name server is silent, the address that it gave last is used.
//!
//! A peer may also have **moved**: it dials from another machine, and answers there, while nobody answers at its
//! configured address. It is believed if it proves a secret and has the store under which this node knows it
//! ([`super::dial_back`]). From then on it is looked for at both places. Other machines' configurations may be corrected
//! later, then.
//!
//! Caveat: where a peer has moved to is forgotten when this node stops. The peer dials it again and is believed again.

use super::net::Net;
use crate::settings::{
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

/// Time for which an attempt to connect waits for a name server: a part of what the whole attempt may take.
const LOOK_UP_TIME: Duration = Duration::from_millis(400);
/// A name is looked up again after this at the earliest.
const LOOK_UP_EVERY: Duration = Duration::from_secs(1);

/// Where each peer is.
pub(super) struct PeerAddresses(RefCell<BTreeMap<NodeId, Place>>);

struct Place {
    address: Address,
    /// What the name server gave last, for a name.
    found: Vec<SocketAddr>,
    /// Why it gave nothing.
    why: String,
    /// When the name was looked up last.
    looked: Option<Instant>,
    /// The name server has not answered yet. Each question keeps a thread until then, so there is one at a time.
    is_asked: bool,
    /// An attempt to connect has failed since.
    doubtful: bool,
    /// Another machine where the peer has answered.
    moved: Option<IpAddr>,
    /// Attempts that failed: each is followed by one at the next place.
    failures: usize,
}

impl Place {
    fn new(address: Address) -> Place {
        Place {
            address,
            found: Vec::new(),
            why: "the name server has not answered yet".to_owned(),
            looked: None,
            is_asked: false,
            doubtful: true,
            moved: None,
            failures: 0,
        }
    }

    /// Whether the name is to be looked up before the next attempt.
    fn must_look(&self) -> bool {
        matches!(self.address.host, Host::Name(_))
            && self.doubtful
            && !self.is_asked
            && self.looked.is_none_or(|at| at.elapsed() >= LOOK_UP_EVERY)
    }

    /// The latest news first.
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
    pub(super) fn new(peers: &[Peer]) -> PeerAddresses {
        let places = peers.iter().map(|peer| (peer.id, Place::new(peer.address)));
        PeerAddresses(RefCell::new(places.collect()))
    }

    /// The configuration has changed.
    pub(super) fn renew(&self, peers: &[Peer]) {
        let mut places = self.0.borrow_mut();
        for peer in peers {
            if let Some(place) = places.get_mut(&peer.id)
                && place.address != peer.address
            {
                *place = Place::new(peer.address);
            }
        }
    }

    /// The configured address.
    pub(super) fn address(&self, peer: NodeId) -> Option<Address> {
        self.0.borrow().get(&peer).map(|place| place.address)
    }

    /// The same for the log, with the other machine where the peer has answered.
    pub(super) fn name(&self, peer: NodeId) -> String {
        let places = self.0.borrow();
        let Some(Place { address, moved, .. }) = places.get(&peer) else { return String::new() };
        let moved = moved
            .map_or_else(String::new, |ip| format!(" or {}", SocketAddr::new(ip, address.port)));
        format!("{address}{moved}")
    }

    /// Where the next attempt to connect goes, and who must answer there.
    pub(super) async fn next<N: Net>(
        self: &Rc<Self>,
        net: &N,
        peer: NodeId,
    ) -> io::Result<(SocketAddr, Host)> {
        let must_look = self.0.borrow().get(&peer).is_some_and(Place::must_look);
        if must_look {
            let (places, net) = (self.clone(), net.clone());
            // An answer that comes later serves the next attempt.
            let looking = spawn_local(async move { places.look_up(&net, peer).await });
            let _ = timeout(LOOK_UP_TIME, looking).await;
        }
        let places = self.0.borrow();
        let place = places.get(&peer).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let sockets = place.sockets();
        let next = place.failures.checked_rem(sockets.len()).and_then(|at| sockets.get(at));
        next.copied().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, place.why.clone()))
    }

    async fn look_up<N: Net>(&self, net: &N, peer: NodeId) {
        let Some(address) = self.address(peer) else { return };
        if let Some(place) = self.0.borrow_mut().get_mut(&peer) {
            (place.looked, place.is_asked) = (Some(Instant::now()), true);
        }
        let found = net.look_up(address).await;
        let mut places = self.0.borrow_mut();
        let Some(place) = places.get_mut(&peer).filter(|place| place.address == address) else {
            return;
        };
        place.is_asked = false;
        match found {
            Ok(mut found) => {
                // A name server may give them in another order each time. IPv4 comes first: there the peer listens.
                found.sort_unstable();
                place.doubtful = false;
                if place.found != found {
                    (place.found, place.moved, place.failures) = (found, None, 0);
                }
            }
            Err(error) => place.why = error.to_string(),
        }
    }

    /// The attempt has failed.
    pub(super) fn failed(&self, peer: NodeId) {
        if let Some(place) = self.0.borrow_mut().get_mut(&peer) {
            place.doubtful = true;
            place.failures += 1;
        }
    }

    /// Whether a connection from `ip` may be one of a peer that has moved: it is none of the places where the peer is
    /// looked for. Then where the peer would listen there, and as whom: it took its certificate along.
    pub(super) fn elsewhere(&self, peer: NodeId, ip: IpAddr) -> Option<(SocketAddr, Host)> {
        let places = self.0.borrow();
        let place = places.get(&peer)?;
        let ip = ip.to_canonical();
        let is_known = place.sockets().iter().any(|(socket, _)| socket.ip().to_canonical() == ip);
        let Address { host, port } = place.address;
        (!is_known).then(|| (SocketAddr::new(ip, port), host))
    }

    /// The peer has answered at this machine.
    pub(super) fn moved(&self, peer: NodeId, ip: IpAddr) {
        if let Some(place) = self.0.borrow_mut().get_mut(&peer) {
            (place.moved, place.failures) = (Some(ip), 0);
        }
    }
}
