//! The dial back: whether the life that dials is the one that answers at its configured address.
//!
//! Whoever knows the cluster's identity, and its secret where there is one, can dial under a peer's name. A second ring
//! does so by mistake when its file names an address of this one. Such a stranger must change nothing that this node
//! knows of the peer. So before a new life of a peer counts, this node dials the address that its own configuration has
//! for the peer, and asks who is there. Only the life that answers there is let in.
//!
//! A life that has answered once, to this question or to a [link](super::link), is not asked about again.
//!
//! **A peer that has moved** answers on the machine from which it dials, and nobody answers at its configured address. It
//! is let in if it has the store under which this node knows the peer: a second ring has another. Without a secret it is
//! not, for then it proves nothing. This node looks for the peer at the new place only after the peer has proved the secret
//! on its own connection: whoever merely hands on what the peer says cannot do that.
//!
//! Caveat: a peer that this node cannot reach is not let in. It could not be answered either.

use super::{
    PeerIdentity,
    handshake::{HandshakeError, in_time, who_is_there},
    hello::Credentials,
    net::Net,
    peer_addresses::PeerAddresses,
};
use crate::settings::address::Host;
use futures::future::{Either, select};
use simpledynamo_protocol::ring::NodeId;
use std::{
    cell::RefCell, collections::BTreeMap, io, net::SocketAddr, pin::pin, rc::Rc, time::Duration,
};
use tokio::{task::spawn_local, time::timeout};

/// Time for which a dialer waits for the answer: half of what its own hello may take, so that the log names what was slow.
const WAIT: Duration = Duration::from_millis(500);

/// Who answers at the peers' addresses.
pub(super) struct DialBack {
    credentials: Rc<Credentials>,
    places: Rc<PeerAddresses>,
    answered: RefCell<BTreeMap<NodeId, PeerIdentity>>,
}

/// Who dials.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub(super) peer: PeerIdentity,
    pub(super) from: SocketAddr,
    /// This node knows the peer under this store.
    pub(super) is_known: bool,
    /// It has proved the secret on its connection.
    pub(super) has_proved: bool,
}

impl DialBack {
    pub(super) fn new(credentials: Rc<Credentials>, places: Rc<PeerAddresses>) -> DialBack {
        DialBack { credentials, places, answered: RefCell::default() }
    }

    /// This life has answered at the peer's address.
    pub(super) fn note(&self, peer: PeerIdentity) {
        self.answered.borrow_mut().insert(peer.id, peer);
    }

    /// Whether the life that dials is at home.
    ///
    /// # Errors
    /// [`HandshakeError::Elsewhere`] or [`HandshakeError::NotAtHome`].
    pub(super) async fn check<N: Net>(
        self: &Rc<Self>,
        net: &N,
        caller: Caller,
    ) -> Result<(), HandshakeError> {
        let peer = caller.peer;
        if self.answered.borrow().get(&peer.id) == Some(&peer) {
            return Ok(());
        }
        let address = self.places.address(peer.id);
        let address = address.ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?;
        let (homes, net) = (self.clone(), net.clone());
        // The answer may come after the dialer has given up. A task of its own takes it in for the next attempt.
        let asked = spawn_local(async move { homes.find(&net, caller).await });
        let there = match timeout(WAIT, asked).await {
            Ok(there) => there.unwrap_or_else(|error| Err(io::Error::other(error).into())),
            Err(_) => Err(HandshakeError::TooSlow),
        };
        match there {
            Ok(there) if there == peer => Ok(()),
            Ok(_) => Err(HandshakeError::Elsewhere { peer: peer.id, address }),
            Err(why) => {
                Err(HandshakeError::NotAtHome { peer: peer.id, address, why: why.to_string() })
            }
        }
    }

    /// A peer has proved itself. Its machine may have got another address: then this node finds that out in the background.
    pub(super) fn follow<N: Net>(self: &Rc<Self>, net: &N, caller: Caller) {
        if self.elsewhere(caller).is_some() {
            let (homes, net) = (self.clone(), net.clone());
            let caller = Caller { has_proved: true, ..caller };
            spawn_local(async move { homes.find(&net, caller).await });
        }
    }

    /// Where a peer that has moved would answer. None where this node looks for the peer on the caller's machine anyway, or
    /// would not believe the caller.
    fn elsewhere(&self, Caller { peer, from, is_known, .. }: Caller) -> Option<(SocketAddr, Host)> {
        let elsewhere = self.places.elsewhere(peer.id, from.ip());
        elsewhere.filter(|_| is_known && self.credentials.has_secret())
    }

    /// Who answers where the peer is configured to be, or where it has moved to.
    async fn find<N: Net>(&self, net: &N, caller: Caller) -> Result<PeerIdentity, HandshakeError> {
        let peer = caller.peer;
        let next = self.places.next(net, peer.id).await;
        let at_home = async { in_time(self.ask(net, next?, peer.id)).await };
        let Some(elsewhere) = self.elsewhere(caller) else {
            let there = at_home.await?;
            self.note(there);
            return Ok(there);
        };
        // Nobody need answer at home, and that takes its time. An answer from there decides at once: a machine with several
        // addresses may dial from one at which nobody answers.
        let at_home = pin!(at_home);
        let moved = pin!(in_time(self.ask(net, elsewhere, peer.id)));
        let (at_home, moved) = match select(at_home, moved).await {
            Either::Left((Ok(there), _)) => (Ok(there), None),
            Either::Left((nobody, moved)) => (nobody, moved.await.ok()),
            Either::Right((moved, at_home)) => (at_home.await, moved.ok()),
        };
        let there = match (at_home, moved) {
            (Err(_), Some(moved)) if moved == peer => {
                if caller.has_proved {
                    log::info!(
                        "node {} has moved: it has proved itself at {}",
                        peer.id,
                        elsewhere.0
                    );
                    self.places.moved(peer.id, elsewhere.0.ip());
                }
                moved
            }
            (at_home, _) => at_home?,
        };
        self.note(there);
        Ok(there)
    }

    async fn ask<N: Net>(
        &self,
        net: &N,
        (socket, host): (SocketAddr, Host),
        peer: NodeId,
    ) -> Result<PeerIdentity, HandshakeError> {
        let mut stream = net.connect(socket, host).await?;
        who_is_there(&mut stream, &self.credentials, peer).await
    }
}
