//! Dial-back: verifies that a connecting peer is the process at the peer's configured address.
//!
//! Any process that knows the cluster id and the secret can connect under a peer's id. A second
//! cluster does so by accident if its configuration contains an address of this one. Such a process
//! must not change what this node has recorded about the peer. So before accepting a new
//! incarnation, this node dials the peer's configured address and checks that the same incarnation
//! answers. An incarnation that has answered once, here or on a [link](super::link), is not checked
//! again.
//!
//! **A peer that has moved** answers on the host that it dials from, and not at its configured
//! address. It is accepted if the cluster has a secret and the peer has its known store id, which a
//! second cluster does not have. This node starts to use the new address only after the peer has
//! proved the secret on its own connection, which a mere relay cannot do.
//!
//! Caveat: a peer that this node cannot reach is refused. It could not be answered anyway.

use super::{
    PeerIdentity,
    handshake::{HANDSHAKE_TIME_MAX, HandshakeError, identify, with_timeout},
    hello::Credentials,
    net::Net,
    peer_addresses::PeerAddresses,
};
use futures::future::{Either, select};
use simpledynamo_base::settings::address::Host;
use simpledynamo_protocol::ring::NodeId;
use std::{
    cell::RefCell, collections::BTreeMap, io, net::SocketAddr, pin::pin, rc::Rc, time::Duration,
};
use tokio::{task::spawn_local, time::timeout};

/// How long the listener waits for its dial-back to the connecting peer: half of that peer's
/// handshake timeout, so that the log can name the dial-back as the slow step.
const WAIT: Duration = Duration::from_secs(HANDSHAKE_TIME_MAX.as_secs() / 2);

/// The incarnations that have answered at the peers' addresses.
pub(super) struct DialBack {
    credentials: Rc<Credentials>,
    addresses: Rc<PeerAddresses>,
    answered: RefCell<BTreeMap<NodeId, PeerIdentity>>,
}

#[derive(Clone, Copy)]
pub(super) struct Dialer {
    pub(super) peer: PeerIdentity,
    pub(super) from: SocketAddr,
    /// Whether the dialer's store id is the one that this node has recorded for it.
    pub(super) is_known: bool,
    /// Whether the dialer has proved on its own connection that it knows the secret.
    pub(super) has_proved: bool,
}

impl DialBack {
    pub(super) fn new(credentials: Rc<Credentials>, addresses: Rc<PeerAddresses>) -> DialBack {
        DialBack { credentials, addresses, answered: RefCell::default() }
    }

    /// Whether `peer` is a node of the cluster.
    pub(super) fn knows(&self, peer: NodeId) -> bool {
        self.addresses.address(peer).is_some()
    }

    /// Remembers that the incarnation `peer` has answered at its address.
    pub(super) fn note(&self, peer: PeerIdentity) {
        self.answered.borrow_mut().insert(peer.id, peer);
    }

    /// Checks that the dialer's incarnation answers at its address. Fails with
    /// [`HandshakeError::Elsewhere`] or [`HandshakeError::DialBackFailed`].
    pub(super) async fn check<N: Net>(
        self: &Rc<Self>,
        net: &N,
        dialer: Dialer,
    ) -> Result<(), HandshakeError> {
        let peer = dialer.peer;
        if self.answered.borrow().get(&peer.id) == Some(&peer) {
            return Ok(());
        }
        let address = self.addresses.address(peer.id);
        let address = address.ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?;
        let (dial_back, net) = (self.clone(), net.clone());
        // A separate task, so that a late answer is still recorded for the dialer's next attempt.
        let lookup = spawn_local(async move { dial_back.find(&net, dialer).await });
        let answerer = match timeout(WAIT, lookup).await {
            Ok(answerer) => answerer.unwrap_or_else(|error| Err(io::Error::other(error).into())),
            Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        };
        match answerer {
            Ok(answerer) if answerer == peer => Ok(()),
            Ok(_) => Err(HandshakeError::Elsewhere { peer: peer.id, address }),
            Err(why) => {
                Err(HandshakeError::DialBackFailed { peer: peer.id, address, why: why.to_string() })
            }
        }
    }

    /// Checks in the background whether an authenticated peer has moved to another address.
    pub(super) fn follow<N: Net>(self: &Rc<Self>, net: &N, dialer: Dialer) {
        if self.elsewhere(dialer).is_some() {
            let (dial_back, net) = (self.clone(), net.clone());
            let dialer = Dialer { has_proved: true, ..dialer };
            spawn_local(async move { dial_back.find(&net, dialer).await });
        }
    }

    /// The address at which the dialer would listen if it has moved. `None` if this node already
    /// uses that address, or would not trust the dialer.
    fn elsewhere(&self, Dialer { peer, from, is_known, .. }: Dialer) -> Option<(SocketAddr, Host)> {
        let elsewhere = self.addresses.elsewhere(peer.id, from.ip());
        elsewhere.filter(|_| is_known && self.credentials.has_secret())
    }

    /// Identifies the process at the peer's configured address, or at its new address.
    async fn find<N: Net>(&self, net: &N, dialer: Dialer) -> Result<PeerIdentity, HandshakeError> {
        let peer = dialer.peer;
        let next = self.addresses.next(net, peer.id).await;
        let configured = async { with_timeout(self.identify_at(net, next?, peer.id)).await };
        let Some(elsewhere) = self.elsewhere(dialer) else {
            let answerer = configured.await?;
            self.note(answerer);
            return Ok(answerer);
        };
        // Dial both addresses in parallel, because the configured one may time out. An answer from
        // the configured address wins immediately: a host with several addresses may dial from one
        // on which it does not listen.
        let configured = pin!(configured);
        let moved = pin!(with_timeout(self.identify_at(net, elsewhere, peer.id)));
        let (configured, moved) = match select(configured, moved).await {
            Either::Left((Ok(answerer), _)) => (Ok(answerer), None),
            Either::Left((failed, moved)) => (failed, moved.await.ok()),
            Either::Right((moved, configured)) => (configured.await, moved.ok()),
        };
        let answerer = match (configured, moved) {
            (Err(_), Some(moved)) if moved == peer => {
                if dialer.has_proved {
                    log::info!("node {} has moved: it authenticated at {}", peer.id, elsewhere.0);
                    self.addresses.moved(peer.id, elsewhere.0.ip());
                }
                moved
            }
            (configured, _) => configured?,
        };
        self.note(answerer);
        Ok(answerer)
    }

    async fn identify_at<N: Net>(
        &self,
        net: &N,
        (socket, host): (SocketAddr, Host),
        peer: NodeId,
    ) -> Result<PeerIdentity, HandshakeError> {
        let mut stream = net.connect(socket, host).await?;
        identify(&mut stream, &self.credentials, peer).await
    }
}
